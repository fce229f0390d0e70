//! Turns unheard members, partitions and conflicting hosts into conditions.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use phalanx_flow::MemberId;
use phalanx_linux::{Mac, Neighbour, Netlink};
use phalanx_membership::View;
use phalanx_status::{Code, Condition, Severity, Subject, condition, named};

use super::conflict_detection::{Claimant, ConflictDetector};
use super::split::Split;
use crate::Advertisements;

/// Members also cede addresses to a peer that returns from a pause, or that is about to step aside because its hand-offs are
/// lost. That ends within this time.
const SPLIT_DELAY: Duration = Duration::from_secs(10);

/// Names the hosts that claim a VIP.
#[derive(Debug, Default)]
pub(super) struct Warnings {
    /// The address of every member seen so far, to recognize one that is partitioned and sends no hellos.
    members: BTreeMap<MemberId, IpAddr>,
    /// The reported hosts. The kernel may forget a host's address while it is still reported.
    claimants: BTreeMap<Mac, Claimant>,
}

impl Warnings {
    pub(super) fn handle_view(&mut self, view: &View) {
        self.members.extend(view.members.iter().map(|member| (member.id, member.address.ip())));
    }

    /// Returns a condition for each host that claims one of the addresses in `all`.
    pub(super) fn conflicts(
        &mut self,
        now: Instant,
        detector: &mut ConflictDetector,
        netlink: &mut Netlink,
        all: &Advertisements,
    ) -> Vec<Condition> {
        // Without the neighbour table, a host is still named by its MAC address.
        let mut neighbours =
            if detector.is_empty() { Vec::new() } else { netlink.neighbours().unwrap_or_default() };
        neighbours.retain(|neighbour| !all.vips.contains_key(&neighbour.address));
        let conflicts = detector.poll_conflicts(now, |mac| match self.claimants.get(&mac) {
            None | Some(Claimant::Host(None)) => self.identify(mac, &neighbours),
            Some(known) => *known,
        });
        let mut conditions = Vec::new();
        for conflict in &conflicts {
            let (summary, detail) = conflict.describe(all.role(conflict.vip));
            let about = (conflict.code(), Subject::vip(conflict.vip));
            let condition = condition!(about, Severity::Warning, summary, detail, vip = %conflict.vip, mac = %conflict.mac);
            conditions.push(match (conflict.code(), conflict.claimant) {
                (Code::SplitBrain, Claimant::Member(peer)) => condition.with_peer(peer),
                _ => condition,
            });
        }
        self.claimants = conflicts.iter().map(|conflict| (conflict.mac, conflict.claimant)).collect();
        conditions
    }

    fn identify(&self, mac: Mac, neighbours: &[Neighbour]) -> Claimant {
        let addresses: BTreeSet<IpAddr> = neighbours
            .iter()
            .filter(|neighbour| neighbour.mac == Some(mac))
            .map(|found| found.address)
            .collect();
        let member = self.members.iter().find(|(_, address)| addresses.contains(address));
        member.map_or_else(|| Claimant::Host(addresses.first().copied()), |(id, _)| Claimant::Member(*id))
    }
}

/// Returns a condition for each interface on which members are unheard.
pub(super) fn unheard(unheard: BTreeMap<String, BTreeSet<MemberId>>) -> impl Iterator<Item = Condition> {
    unheard.into_iter().filter(|(_, members)| !members.is_empty()).map(|(interface, members)| {
        let members = members.iter().map(|id| format!("member {id}", id = named(id))).collect::<Vec<_>>().join(", ");
        let detail = format!(
            "ARP broadcasts do not pass between this member and {members} on {interface}, although gossip does, so each \
             side advertises the VIPs of that LAN; check the VLAN and the state of the members' switch ports"
        );
        let about = (Code::MemberNotOnLan, Subject::interface(&interface));
        condition!(about, Severity::Warning, "member not heard on the LAN", detail, %interface, members)
    })
}

/// Returns a condition for each lost peer that this member has ceded addresses to, or that has ceded some of `held`.
pub(super) fn split(
    now: Instant,
    split: &Split,
    mut held: impl Iterator<Item = IpAddr>,
    all: &Advertisements,
) -> Vec<Condition> {
    let mut ceded: BTreeMap<MemberId, Vec<IpAddr>> = BTreeMap::new();
    for (address, peer) in split.ceded() {
        ceded.entry(*peer).or_default().push(*address);
    }
    let mut effects = Vec::new();
    for (peer, addresses) in ceded {
        let names = all.name_some(addresses.iter().copied());
        effects.push((peer, addresses[0], format!("this member leaves {names} to it")));
    }
    if let Some(first) = held.next() {
        let effect = "it leaves its addresses on this LAN to this member's side";
        effects.extend(split.probers(now).map(|peer| (peer, first, effect.to_owned())));
    }
    let condition = |(member, vip, effect): (MemberId, IpAddr, String)| {
        let detail = format!(
            "member {} is on the LAN although this member has lost contact with it, so the members are partitioned (split brain), and \
             {effect}; check that gossip and hand-offs pass between them in both directions, and that they have the same \
             cluster key",
            named(member)
        );
        let about = (Code::SplitBrain, Subject::member(member.0));
        condition!(about, Severity::Warning, "one side of a partition has ceded its addresses", detail, %vip, %member)
            .with_peer(member)
            .raise_after(SPLIT_DELAY)
            .while_clients_are_served()
    };
    effects.into_iter().map(condition).collect()
}
