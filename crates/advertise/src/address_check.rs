//! Finds out whether other hosts use the addresses that services are about to take (docs/reference/arp.md).
//!
//! ```text
//!   services ──► claims ──► survey: routes, ARP and NDP probes ──► verdict ──► AddressReport
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use phalanx_config::{AddressRole, Config, PeerAddress, Placement, ServiceSpec, unlimited_arp_note};
use phalanx_linux::{Family, Mac, Netlink};

use crate::l2_announcer::{AddressProbe, senders_of_hellos};
use crate::{Advertiser, ArpBudget, Placements, hooks};

mod verdict;

pub use verdict::AddressReport;
use verdict::{Claim, Survey};

/// The evidence about the addresses that are new to the cluster.
#[derive(Debug)]
pub struct AddressCheck {
    claims: BTreeMap<IpAddr, Claim>,
    survey: Survey,
    note: Option<String>,
}

/// What the daemon knows about the cluster.
#[derive(Debug)]
pub struct ClusterFacts<'a> {
    /// The member's configuration.
    pub file: &'a Config,
    /// The services that this member has in force.
    pub in_force: &'a [ServiceSpec],
    /// The addresses of the members, including the seeds and those that have failed.
    pub members: BTreeSet<IpAddr>,
    /// The routers that the BGP speaker has found.
    pub bgp_peers: BTreeSet<IpAddr>,
}

impl AddressCheck {
    /// Examines those addresses of `services` that no member has in force. It blocks while it probes them.
    pub fn run(advertiser: &Advertiser, cluster: ClusterFacts<'_>, services: &[ServiceSpec]) -> Self {
        let ClusterFacts { file, in_force, members, mut bgp_peers } = cluster;
        let current = advertiser.current();
        let own: BTreeSet<IpAddr> =
            in_force.iter().flat_map(ServiceSpec::claimed_addresses).map(|(address, _)| address).collect();
        let claims = verdict::claims(services, |address| own.contains(&address) || current.is_known(address));
        let configured = file.bgp.iter().flat_map(|bgp| &bgp.peers).filter_map(|peer| match peer.address? {
            PeerAddress::Fixed(address) => Some(address),
            PeerAddress::Gateway | PeerAddress::Gateway6 => None,
        });
        bgp_peers.extend(configured);
        let survey = Survey { members, bgp_peers, routers: current.routers().collect(), ..Survey::default() };
        let mut check = Self { claims, survey, note: None };
        if !check.claims.is_empty()
            && let answered = check.answered_addresses(file, current.peer_answers_for_vips(file.member.id))
            && let Err(error) = check.examine(file, advertiser.arp_budget(), answered)
        {
            check.survey.error = Some(format!("{error:#}"));
        }
        check
    }

    /// Returns the VIPs of the file's services for which another program answers, such as keepalived on a seed. It needs
    /// no running member, and blocks while it probes them.
    pub fn vips_of_other_programs(file: &Config) -> anyhow::Result<BTreeSet<IpAddr>> {
        let mut claims = verdict::claims(&file.own_share(&file.services), |_| false);
        claims.retain(|_, claim| claim.role == AddressRole::Vip);
        let mut check = Self { claims, survey: Survey::default(), note: None };
        let budget = ArpBudget::default();
        budget.set_limit(file.member.arp_rate_limit);
        check.examine(file, &budget, check.answered_addresses(file, false))?;

        // A router with proxy ARP answers for any address.
        let routers = check.survey.routers.clone();
        let probe = AddressProbe::plan(
            &mut Netlink::open()?,
            &file.forwarder.interfaces,
            routers,
            &Placements::new(),
        )?;
        let mut others: BTreeSet<Mac> = check.survey.answers.values().flatten().copied().collect();
        if !others.is_empty() {
            let routers = probe.run(&budget, 0)?.answers.into_values().flatten();
            check.survey.member_macs.extend(routers);
            others.retain(|mac| !check.survey.member_macs.contains(mac));
            check.survey.member_macs.extend(senders_of_hellos(&others)?);
        }
        Ok(verdict::answered_by_others(&check.claims, &check.survey))
    }

    /// Returns true if a host has answered, so that [`Self::report`] needs the peers' MAC addresses.
    pub fn has_answers(&self) -> bool {
        !self.survey.answers.is_empty()
    }

    /// Judges the evidence.
    pub fn report(
        mut self,
        advertiser: &Advertiser,
        peer_macs: impl Iterator<Item = [u8; 6]>,
    ) -> AddressReport {
        // A concurrent change may have put an address in force during the probe.
        let current = advertiser.current();
        self.claims.retain(|address, _| !current.is_known(*address));
        self.survey.member_macs.extend(peer_macs.map(Mac));
        AddressReport { note: self.note, ..verdict::judge(&self.claims, &self.survey) }
    }

    fn examine(
        &mut self,
        file: &Config,
        budget: &ArpBudget,
        answered: BTreeSet<IpAddr>,
    ) -> anyhow::Result<()> {
        let mut netlink = Netlink::open()?;
        for family in [Family::V4, Family::V6] {
            let hops = netlink.routes(family)?.into_iter().flat_map(|route| route.hops);
            self.survey.routers.extend(hops.filter_map(|hop| hop.gateway));
        }
        self.read_neighbours(&mut netlink)?;

        let interfaces = &file.forwarder.interfaces;
        let probe = AddressProbe::plan(&mut netlink, interfaces, answered, &self.placements())?;
        let added = probe.links().filter(|(address, _)| address.is_ipv4()).count();
        if added > 0 {
            self.note = unlimited_arp_note(file.member.arp_rate_limit, budget.addresses() + added);
        }
        self.survey.links.extend(probe.links());
        // A VIP on another interface, such as a DSR server's on `lo`, is there on purpose.
        let own = netlink.addresses()?.into_iter();
        let on_link = own.filter(|own| self.survey.links.get(&own.address) == Some(&own.index));
        self.survey.own_addresses = on_link.map(|own| own.address).collect();
        let found = probe.run(budget, added)?;
        self.survey.answers = found.answers;
        self.survey.unprobed = found.unprobed;
        if !self.has_answers() {
            return Ok(());
        }

        self.survey.member_macs.extend(netlink.links()?.iter().filter_map(|link| link.mac));
        let excused = verdict::excused_hosts(&self.claims, &self.survey);
        let mut probe = AddressProbe::plan(&mut netlink, interfaces, excused, &Placements::new())?;
        self.survey.links.extend(probe.links());
        probe.retain(|host| !self.survey.hosts.contains_key(&host));
        self.survey.hosts.extend(probe.run(budget, added)?.answers);
        Ok(())
    }

    fn read_neighbours(&mut self, netlink: &mut Netlink) -> phalanx_linux::Result<()> {
        for entry in netlink.neighbours()? {
            if let Some(mac) = entry.usable_mac() {
                self.survey.hosts.entry(entry.address).or_default().insert(mac);
            }
        }
        Ok(())
    }

    /// Returns the new addresses for which the cluster would answer ARP or NDP, if they are on-link.
    fn answered_addresses(&self, file: &Config, peer_answers: bool) -> BTreeSet<IpAddr> {
        let by_hook = hooks::advertised_by(&file.hooks);
        let is_answered = |address: &IpAddr, claim: &Claim| match claim.role {
            AddressRole::Gateway => file.member.advertise || peer_answers,
            _ if by_hook.contains(address) => false,
            _ => file.member.advertise && file.member.answer_arp || peer_answers,
        };
        let answered = self.claims.iter().filter(|(address, claim)| is_answered(address, claim));
        answered.map(|(address, _)| *address).collect()
    }

    fn placements(&self) -> Placements {
        let placement = |(address, claim): (&IpAddr, &Claim)| {
            Some((*address, Placement::Interfaces(vec![claim.interface.clone()?])))
        };
        self.claims.iter().filter_map(placement).collect()
    }
}
