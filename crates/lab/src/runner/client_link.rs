//! Cuts a member's client-side link, and verifies that another member takes over the VIP.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};

use super::super::fault_injection::LinkFault;
use super::Lab;

/// The time limit for a failover of the VIP. The kernel may take a second to report the loss of carrier. Without this
/// limit, a cut that is too short to break a connection would pass even if no member took over.
const FAILOVER_WITHIN: Duration = Duration::from_secs(4);

impl Lab {
    /// Cuts the client-side link of a member, or of the one that answers ARP if `None`.
    pub(super) fn cut_client_link(&mut self, id: Option<u32>, length: Duration) -> Result<()> {
        if self.options.uses_fabric() {
            bail!("members of the fabric topology have no client-side link: use --shut-uplink");
        }
        let vip = self.world.service();
        if !self.options.uses_arp() {
            let Some(id) = id else {
                bail!(
                    "no member answers ARP in this topology: name a member as in 2@5s, or use --topology arp"
                );
            };
            let (index, _) = self.member(id)?;
            let bgp_peer = self.birds.is_some().then(|| self.world.members[index].gateway(vip.is_ipv6()));
            return self.begin_link_fault(LinkFault::NoClients { vip, bgp_peer }, Some(id), length);
        }
        let answering = self.world.answering_member(vip)?;
        let id = id.or(answering).context("no member answers ARP for the VIP")?;
        self.member(id)?;
        self.begin_link_fault(LinkFault::NoCarrier, Some(id), length)?;
        if answering == Some(id) {
            self.print_progress(&format!("member {id}, which answers ARP, lost its client-side carrier"));
            if length > FAILOVER_WITHIN {
                self.failovers.push((Instant::now() + FAILOVER_WITHIN, id));
            }
        }
        Ok(())
    }

    /// Reports a problem for each failover that is overdue.
    pub(super) fn check_failovers(&mut self, now: Instant) -> Result<()> {
        for (_, id) in self.failovers.extract_if(.., |(due, _)| *due <= now).collect::<Vec<_>>() {
            if self.world.answering_member(self.world.service())?.is_none_or(|answering| answering == id) {
                let problem = format!(
                    "no member took over the VIP within {} s after member {id} lost its client-side carrier",
                    FAILOVER_WITHIN.as_secs()
                );
                self.print_progress(&problem);
                self.problems.push(problem);
            }
        }
        Ok(())
    }
}
