//! Delays the first election of an added VIP until all members have decided whether they offer it (sans-io).
//!
//! Otherwise the member that decides first would advertise the VIP, until the offer of a better one arrives.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use phalanx_flow::MemberId;

use crate::vip_offer::Member;

/// The longest wait from the first offer of a VIP. It covers the first health checks, which start within a second.
const PATIENCE: Duration = Duration::from_millis(1500);

/// The VIPs and gateways that were added while this member was active, and that no member has had yet.
#[derive(Debug, Default)]
pub(crate) struct FirstElections {
    /// Each has the time since which a member offers it.
    pending: BTreeMap<IpAddr, Option<Duration>>,
    known: BTreeSet<IpAddr>,
}

impl FirstElections {
    /// Takes the current addresses, and ends the waits that are over. `members` has this member's current offer,
    /// and `active_as` is its ID while it is ready and active.
    /// `is_expected` tells whether a member that lacks an address is about to have it.
    pub(crate) fn update(
        &mut self,
        now: Duration,
        active_as: Option<MemberId>,
        addresses: BTreeSet<IpAddr>,
        members: &[Member],
        is_expected: impl Fn(&Member, IpAddr) -> bool,
    ) {
        // A joining member's VIPs have a holder already, and so has one that a peer offers.
        if let Some(local) = active_as {
            let is_new = |address: &&IpAddr| {
                !members.iter().any(|peer| peer.id != local && peer.can_answer(**address))
            };
            self.pending
                .extend(addresses.difference(&self.known).filter(is_new).map(|address| (*address, None)));
        }
        self.known = addresses;
        let eligible = || members.iter().filter(|member| member.eligible);
        self.pending.retain(|&address, offered_since| {
            if offered_since.is_none() && eligible().any(|member| member.can_answer(address)) {
                *offered_since = Some(now);
            }
            let is_undecided = |member: &Member| match (&member.offer, member.vip(address)) {
                (Some(offer), Some(vip)) => !vip.agreed || offer.undecided.contains(&address),
                (Some(_), None) => !member.defers() && is_expected(member, address),
                (None, _) => false,
            };
            self.known.contains(&address)
                && offered_since.is_none_or(|since| now < since + PATIENCE && eligible().any(is_undecided))
        });
    }

    /// Returns true if no member is to be elected for `address` yet.
    pub(crate) fn waits(&self, address: IpAddr) -> bool {
        self.pending.get(&address).is_some_and(Option::is_some)
    }

    /// Returns true if a wait ends by the passing of time.
    pub(crate) fn has_timer(&self) -> bool {
        self.pending.values().any(Option::is_some)
    }
}
