//! Turns unheard members and conflicting hosts into notices.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;

use phalanx_flow::MemberId;
use phalanx_membership::View;
use phalanx_netlink::{Mac, Neighbour, Netlink};
use phalanx_status::{Code, Notices, Severity, Subject, notice};

use super::conflict_detection::{Claimant, ConflictDetector};

/// The notices currently set. Call the `report_*` methods about once per second.
#[derive(Debug, Default)]
pub(super) struct Warnings {
    /// The address of every member seen so far, to recognize one that is partitioned and sends no hellos.
    members: BTreeMap<MemberId, IpAddr>,
    /// The reported hosts. The kernel may forget a host's address while it is still reported.
    claimants: BTreeMap<Mac, Claimant>,
    /// The unheard members at the previous call, by interface.
    unheard: BTreeMap<String, BTreeSet<MemberId>>,
}

impl Warnings {
    pub(super) fn handle_view(&mut self, view: &View) {
        self.members.extend(view.members.iter().map(|member| (member.id, member.address.ip())));
    }

    /// Warns about interfaces with members that were already unheard at the previous call. A member that has just
    /// regained its link is unheard for a moment.
    pub(super) fn report_unheard(
        &mut self,
        notices: &Notices,
        unheard: BTreeMap<String, BTreeSet<MemberId>>,
    ) {
        for (interface, before) in &self.unheard {
            let topic = format!("members on {interface}");
            let still = unheard.get(interface).into_iter().flat_map(|now| now.intersection(before));
            let members = still.map(|id| format!("member {id}")).collect::<Vec<_>>().join(", ");
            if members.is_empty() {
                notices.clear(&topic);
                continue;
            }
            let detail = format!(
                "ARP broadcasts do not pass between this member and {members} on {interface}, although gossip does, so \
                 each side advertises the VIPs of that LAN; check the VLAN and the state of the members' switch ports"
            );
            notice!(notices, &topic, (Code::MemberNotOnLan, Subject::interface(interface)), Severity::Warning, "member not heard on the LAN", &detail, %interface, members);
        }
        self.unheard = unheard;
    }

    /// Warns about each host that claims one of the `vips`, which also says whether each is a gateway.
    pub(super) fn report_conflicts(
        &mut self,
        notices: &Notices,
        now: Instant,
        detector: &mut ConflictDetector,
        netlink: &mut Netlink,
        vips: &BTreeMap<IpAddr, bool>,
    ) {
        // Without the neighbour table, a host is still named by its MAC address.
        let mut neighbours =
            if detector.is_empty() { Vec::new() } else { netlink.neighbours().unwrap_or_default() };
        neighbours.retain(|neighbour| !vips.contains_key(&neighbour.address));
        let conflicts = detector.poll_conflicts(now, |mac| match self.claimants.get(&mac) {
            None | Some(Claimant::Host(None)) => self.identify(mac, &neighbours),
            Some(known) => *known,
        });
        for conflict in &conflicts {
            let (summary, detail) = conflict.describe(vips.get(&conflict.vip) == Some(&true));
            let (vip, mac) = (conflict.vip, conflict.mac);
            notice!(notices, &conflict_topic(mac), (conflict.code(), Subject::vip(vip)), Severity::Warning, summary, &detail, %vip, %mac);
        }
        let claimants: BTreeMap<_, _> =
            conflicts.iter().map(|conflict| (conflict.mac, conflict.claimant)).collect();
        for mac in self.claimants.keys().filter(|mac| !claimants.contains_key(mac)) {
            notices.clear(&conflict_topic(*mac));
        }
        self.claimants = claimants;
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

fn conflict_topic(mac: Mac) -> String {
    format!("VIP conflict with {mac}")
}
