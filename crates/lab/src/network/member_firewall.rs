//! A stateful input firewall on the members' hosts, with the defaults of ufw.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use super::World;
use crate::topology::GUE_PORT;

impl World {
    /// Makes each member's host drop all input except the lab's services, the members' own ports, tunnels, BGP and BFD.
    pub(crate) fn add_member_firewalls(&self) -> Result<()> {
        let services = "80-99, 8080-8082";
        let ruleset = format!(
            "table inet lab {{ chain input {{ type filter hook input priority 0; policy drop; \
             iifname lo accept; ct state established,related accept; \
             meta l4proto {{ icmp, ipv6-icmp }} accept; ct state invalid drop; meta l4proto {{ 4, 41 }} accept; \
             tcp dport {{ {services}, 179 }} accept; udp dport {{ {services}, 3784, {GUE_PORT}, 6081, 7946, 7947 }} accept; }}; }}"
        );
        for host in &self.members {
            let output = host.netns.enter(|| Command::new("nft").arg(&ruleset).output())?;
            let output = output.context("cannot run nft, which --member-firewall needs")?;
            let error = String::from_utf8_lossy(&output.stderr);
            ensure!(output.status.success(), "nft failed on member {}: {}", host.number, error.trim());
        }
        Ok(())
    }
}
