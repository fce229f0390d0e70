//! Refuses members before version 0.9, whose messages this release would misread.
//!
//! Only a member's item has its version. Once that is known, the member is taken out of SWIM without a word to the peers:
//! its gossip is dropped, and it is neither probed nor suspected, so that a cluster of older members is not disturbed.
//! Hellos still pass in both directions. They show that it runs, bring its next item after an upgrade, and keep it from
//! forming a cluster of its own.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use foca::State;
use phalanx_flow::MemberId;

use super::{JoinWait, Membership};
use crate::{
    identity::Identity,
    incompatible_peers::{Incompatibility, IncompatiblePeer},
    item::MemberState,
    wire::{Contact, Greeting},
};

/// How long a starting member stays out after the last sign of an old one, which it greets at least once per second.
const STAYS_OUT_FOR: Duration = Duration::from_secs(10);

/// How long a starting member lets an old one form the cluster. After that, the old one evidently waits for this one.
const FOUNDER_WAIT: Duration = Duration::from_secs(15);

/// The number of unanswered hellos after which an old member is forgotten.
const FORGOTTEN_AFTER_HELLOS: u32 = 3;

/// The most old members that get a hello at once.
const MAX_GREETED: usize = 8;

/// The recent signs of a refused member.
#[derive(Clone, Copy, Debug)]
pub(super) struct OldMember {
    address: Option<SocketAddr>,
    first_seen: Instant,
    last_seen: Instant,
    /// When it was last known to be in a cluster, and not to be starting.
    running_at: Option<Instant>,
    /// When a supported peer last had it in its view.
    relayed_at: Option<Instant>,
}

impl OldMember {
    /// Extends the signs by the length of a pause, during which none could be renewed.
    pub(super) fn postpone(&mut self, by: Duration) {
        let optional = [&mut self.running_at, &mut self.relayed_at].into_iter().flatten();
        optional.chain([&mut self.first_seen, &mut self.last_seen]).for_each(|at| *at += by);
    }
}

impl Membership {
    /// Returns true if this process is known to run a version before 0.9.
    pub(super) fn refuses(&self, process: &Identity) -> bool {
        self.items.lock().refused_process(process.id, process.boot).is_some()
    }

    /// Takes the members out of SWIM whose items have shown them to be too old. It runs before the view is built.
    pub(super) fn expel_old_members(&mut self, now: Instant) {
        if !self.items.lock().has_refused_any() {
            return;
        }
        let old: Vec<_> =
            self.swim.0.iter_members().filter(|member| self.refuses(member.id())).cloned().collect();
        for member in old {
            let process = *member.id();
            self.record_gossiping(now, process);
            let down = foca::Member::new(process, member.incarnation(), State::Down);
            self.drive(now, |swim, io| swim.apply_many(std::iter::once(down), false, io));
        }
    }

    /// Drops the gossip of a refused member.
    pub(super) fn handle_old_gossip(&mut self, now: Instant, sender: Identity) {
        self.counters.refused += 1;
        self.record_gossiping(now, sender);
        // The sender needs acknowledgements for its lease unless it knows that this member is only joining.
        if self.state == MemberState::Joining {
            let own = self.items.lock().get(self.config.id).map(|item| item.bytes.to_vec());
            self.send_contact(sender.address, &Contact::State(own.into_iter().collect()));
        }
    }

    /// Answers a refused member's hello with a hello, because a welcome would invite it.
    pub(super) fn handle_old_hello(&mut self, now: Instant, hello: &Greeting) {
        let peer = hello.identity;
        self.counters.refused += 1;
        self.record_old(now, peer.id, Some(peer.address), hello.state);
        let nonce = self.new_nonce();
        self.send_contact(peer.address, &Contact::Hello(self.greeting(nonce, peer.address, None)));
    }

    /// Stores the items of the members in `sender`'s view, and notes the old ones among them.
    pub(super) fn receive_items(&mut self, now: Instant, sender: MemberId, list: &[Vec<u8>]) {
        let mut items = self.items.lock();
        // An item that fails to decode does not affect the others.
        let bad = list.iter().filter(|item| items.receive(item, false).is_err()).count();
        let is_supported = items.refused(sender).is_none();
        let old = list.iter().filter_map(|bytes| items.refused_like(bytes));
        // The directory also relays the members that have left.
        let old = old.filter(|item| is_supported && item.state != MemberState::Leaving);
        let old: Vec<_> = old.map(|item| (item.head.id, item.state)).collect();
        drop(items);
        self.counters.damaged += u64::from(bad > 0);
        for (id, state) in old {
            self.record_old(now, id, None, state).relayed_at = Some(now);
        }
    }

    /// Records a sign of a refused member. `state` is `Joining` unless the sign shows another.
    pub(super) fn record_old(
        &mut self,
        now: Instant,
        id: MemberId,
        address: Option<SocketAddr>,
        state: MemberState,
    ) -> &mut OldMember {
        let kept_for = self.old_members_kept_for();
        self.old_members.retain(|_, old| now < old.last_seen + kept_for);
        let new = OldMember { address, first_seen: now, last_seen: now, running_at: None, relayed_at: None };
        let old = self.old_members.entry(id).or_insert(new);
        old.address = address.or(old.address);
        old.last_seen = now;
        if state != MemberState::Joining {
            old.running_at = Some(now);
        }
        old
    }

    /// Returns the old member beside which this starting one must neither join nor form a cluster.
    pub(super) fn wait_for_old_member(&self, now: Instant) -> Option<JoinWait> {
        let is_recent = |at: Option<Instant>| at.is_some_and(|at| now < at + STAYS_OUT_FOR);
        self.old_members.iter().find_map(|(id, old)| {
            let is_running = is_recent(old.running_at);
            // A starting one that no peer has admitted must not keep this member out of a running cluster.
            let is_in_the_way = match self.joining.met_active {
                Some(_) => is_recent(old.relayed_at),
                None => {
                    is_recent(Some(old.last_seen))
                        && now < old.first_seen + FOUNDER_WAIT
                        && !self.is_resuming()
                }
            };
            let items = self.items.lock();
            let item = items.refused(*id).filter(|_| is_running || is_in_the_way)?;
            let name = Some(item.metadata.name.clone()).filter(|name| !name.is_empty());
            Some(JoinWait::OldMember {
                name: name.unwrap_or_else(|| id.to_string()),
                release: item.refused_release?,
                is_served: is_running || self.joining.met_active.is_some(),
            })
        })
    }

    /// Returns the refused members that still run, as far as their addresses are known.
    pub(super) fn old_peers(&self, now: Instant) -> impl Iterator<Item = IncompatiblePeer> + '_ {
        let recent =
            self.old_members.iter().filter(move |(_, old)| now < old.last_seen + self.old_members_kept_for());
        recent.filter_map(|(id, old)| {
            let release = self.items.lock().refused(*id)?.refused_release?;
            let address = old.address?;
            let is_seed = self.config.seeds.contains(&address);
            Some(IncompatiblePeer { address, is_seed, why: Incompatibility::OldRelease(*id, release) })
        })
    }

    /// Returns the addresses of the refused members that get a hello.
    pub(super) fn old_addresses(&self, now: Instant) -> impl Iterator<Item = SocketAddr> + '_ {
        self.old_peers(now).map(|peer| peer.address).take(MAX_GREETED)
    }

    /// Records a refused member that takes part in gossip, and so is in the state that its item has.
    fn record_gossiping(&mut self, now: Instant, process: Identity) {
        let state = self.items.lock().get(process.id).map_or(MemberState::Joining, |item| item.state);
        self.record_old(now, process.id, Some(process.address), state);
    }

    fn old_members_kept_for(&self) -> Duration {
        self.config.timing.hello_others * FORGOTTEN_AFTER_HELLOS
    }
}
