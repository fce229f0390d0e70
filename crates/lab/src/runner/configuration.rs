//! Writes the members' configuration files.

use anyhow::Result;

use super::super::member::{self, ClusterFile};
use super::super::{bird, frr};
use super::{Lab, WEIGHT, method_name};

impl Lab {
    pub(super) fn configure_all(&self) -> Result<()> {
        (0..self.members.len()).try_for_each(|index| self.configure(index))
    }

    /// Writes the configuration file of the member at `index`.
    pub(super) fn configure(&self, index: usize) -> Result<()> {
        let (member, file) = (&self.members[index], self.cluster_file(index));
        let key = self.directory.path.join(self.key_file_of(member.id));
        let weight = if self.drained.contains(&member.id) { 0 } else { WEIGHT };
        let text = file.settings_toml(member.id, self.world.members[index].v4, weight, &key);
        let text = if self.options.uses_bgp() && !self.options.uses_member_bird() {
            text + &bird::speaker_section(&self.world)
        } else if self.options.uses_fabric() && !self.options.member_frr {
            text + &frr::speaker_section(self.options.bfd)
        } else {
            text
        };
        let text = if self.options.uses_catalog() {
            member.with_state_dir(&text)
        } else if self.options.checks_problems
            || !self.options.drawn.is_empty()
            || self.options.upgrade_from.is_some()
        {
            member.with_state_dir(&text) + &file.services_toml() + &self.drawn_services_toml()
        } else {
            text + &file.services_toml()
        };
        member.configure(&member.with_socket(&text))
    }

    /// Returns the current settings and services of the member at `index`.
    pub(super) fn cluster_file(&self, index: usize) -> ClusterFile {
        let (member, host) = (&self.members[index], &self.world.members[index]);
        let routes = if self.options.uses_member_bird() {
            bird::MEMBER_LINES
        } else if self.options.member_frr {
            frr::MEMBER_LINES
        } else {
            ""
        };
        let answers = self.options.uses_arp() || self.options.answers_for_sources();
        let arp = if answers { member::ANSWER_ARP } else { "" };
        let initial = self.world.members.iter().take(self.options.members as usize);
        let (seeds, remote): (Vec<_>, Vec<_>) =
            initial.partition(|seed| seed.site == host.site || !self.options.has_local_sites());
        let remote: Vec<String> = remote.iter().map(|seed| seed.v4.to_string()).collect();
        let remote_seeds =
            if remote.is_empty() { String::new() } else { format!("remote_seeds = {remote:?}\n") };
        ClusterFile {
            seeds: seeds.iter().map(|seed| seed.v4).collect(),
            replication: self.options.replication,
            scoring: self.options.scoring.clone(),
            cache: self.options.cache.clone(),
            method: method_name(self.options.method()).to_owned(),
            service: self.world.service(),
            name: self.services.name(),
            added_services: self.services.added(self.world.target()),
            backends: self.backends.clone(),
            site: if self.options.sites > 1 { member::site_name(host.site) } else { member::SITE.to_owned() },
            profile: self.options.profile(),
            member_lines: [&remote_seeds, routes, arp].concat(),
            service_lines: self.options.service_lines(&self.services),
            cluster_lines: self.options.cluster_lines(),
            forwarder: self.options.forwarder_of(member.id),
            interfaces: host.interfaces(),
            forwarder_lines: self.options.forwarder_lines.clone(),
            pin_dir: self.pins.as_ref().map(|pins| pins.of(member.id)),
            protocol: if self.options.udp { "udp" } else { "tcp" },
            log_level: self.options.log_level.clone(),
        }
    }
}
