//! Peer discovery: the hello handshake, refusals, and rejoining after a partition.

use std::{
    collections::VecDeque,
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use foca::State;
use phalanx_flow::MemberId;
use rand::RngExt;

use super::{GossipPath, Membership, Task};
use crate::{
    cluster_signs::{ClusterSigns, Sign},
    config::SharedField,
    crypto::ENCRYPTION_OVERHEAD,
    digest::Digest,
    event::{Event, Warning},
    identity::{self, Identity},
    incompatible_peers::Incompatibility,
    item::MemberState,
    wire::{Contact, Greeting, JoinRefusal, KnownAs, MAX_DATAGRAM_BYTES, PREFIX_BYTES},
};

/// The number of recent hellos whose replies are accepted. A reply takes one round trip, and at most ten hellos are
/// sent per second.
const NONCES_KEPT: usize = 32;

/// A joiner whose first hello found no cluster retries this many times faster than a member that is alone. It must find
/// the cluster within `bootstrap_wait`, even under heavy loss.
const JOINER_SPEEDUP: u32 = 5;

/// The maximum number of state datagrams in reply to one hello. That covers a few hundred members, and push-pull
/// delivers the rest.
const MAX_STATE_DATAGRAMS: usize = 16;

/// The maximum number of former members that get a hello, in addition to the seeds, while this member is alone.
const FORMER_MEMBERS_TRIED: usize = 3;

/// A member that is alone starts a new session after this many unanswered hellos, in case peers drop its datagrams as
/// stale.
const HELLOS_PER_SESSION: u32 = 10;

#[derive(Debug, Default)]
pub(super) struct Joining {
    nonces: VecDeque<u64>,
    /// When this member met the first active one, unless none is left.
    pub(super) met_active: Option<Instant>,
    pub(super) signs: ClusterSigns,
    reported_refusal: Option<JoinRefusal>,
    id_in_use_since: Option<Instant>,
    pub(super) may_answer_stale: bool,
    pub(super) is_table_reserved: bool,
    /// See [`Membership::set_awaits_health_checks`].
    pub(super) awaits_checks_since: Option<Instant>,
    /// The number of hellos sent since a peer was last known.
    hellos_alone: u32,
}

impl Joining {
    pub(super) fn new(now: Instant, awaits_health_checks: bool) -> Self {
        Self { awaits_checks_since: awaits_health_checks.then_some(now), ..Self::default() }
    }

    /// Extends the running waits by the length of a pause.
    pub(super) fn postpone(&mut self, by: Duration) {
        for since in [&mut self.met_active, &mut self.id_in_use_since].into_iter().flatten() {
            *since += by;
        }
        self.signs.postpone(by);
    }
}

impl Membership {
    pub(super) fn handle_hello(&mut self, now: Instant, from: SocketAddr, hello: &Greeting) {
        let peer = hello.identity;
        self.joining.signs.record_greeting(now, from, hello.state);
        if self.refuses(&peer) {
            return self.handle_old_hello(now, hello);
        }
        if let Some(field) = self.difference(hello) {
            if self.is_member(peer.id) {
                self.warn_shared(peer.id, field);
            } else {
                self.counters.refused += 1;
                self.record_incompatible(now, from, Incompatibility::Differs(field));
                // If two joiners differ, the one with the higher ID is refused.
                if self.state != MemberState::Joining || self.config.id < peer.id {
                    let (nonce, by, reason) = (hello.nonce, self.config.id, JoinRefusal::Differs(field));
                    self.send_contact(peer.address, &Contact::Refused { nonce, by, reason });
                }
                return;
            }
        }
        if from.ip() == peer.address.ip() || self.is_member(peer.id) {
            self.incompatible_peers.record_valid(now, from);
        } else {
            // If the peer's own address is reachable too, the welcome and its gossip end both reports.
            self.record_incompatible(now, from, Incompatibility::BehindNat(peer.address.ip()));
            self.send_contact(from, &Contact::Translated { nonce: hello.nonce, source: from.ip() });
        }
        self.reconcile_identity(now, hello.you);
        let welcome = Contact::Welcome(self.greeting(hello.nonce, peer.address, Some(peer.id)));
        self.send_contact(peer.address, &welcome);
        if hello.state == MemberState::Joining || !self.is_member(peer.id) {
            self.send_state(peer);
        }
    }

    pub(super) fn handle_welcome(&mut self, now: Instant, from: SocketAddr, welcome: &Greeting) {
        if !self.joining.nonces.contains(&welcome.nonce) {
            self.counters.stale += 1;
            return;
        }
        self.incompatible_peers.record_reply(from);
        if self.refuses(&welcome.identity) {
            self.record_old(now, welcome.identity.id, Some(welcome.identity.address), welcome.state);
            return;
        }
        self.record_path(welcome.identity.id, GossipPath::BothWays);
        if let Some(field) = self.difference(welcome) {
            if !self.is_member(welcome.identity.id) {
                self.record_incompatible(now, from, Incompatibility::Differs(field));
                return;
            }
            self.warn_shared(welcome.identity.id, field);
        }
        self.incompatible_peers.record_valid(now, from);
        self.reconcile_identity(now, welcome.you);
        self.joining.signs.record_greeting(now, from, welcome.state);
        let known = self.swim.0.iter_members().any(|member| *member.id() == welcome.identity);
        if !known {
            self.drive(now, |swim, io| swim.announce(welcome.identity, io));
        }
    }

    pub(super) fn handle_translated(&mut self, now: Instant, from: SocketAddr, nonce: u64, source: IpAddr) {
        if self.joining.nonces.contains(&nonce) {
            self.record_incompatible(now, from, Incompatibility::SeesTranslated(source));
        } else {
            self.counters.stale += 1;
        }
    }

    pub(super) fn handle_refused(
        &mut self,
        now: Instant,
        from: SocketAddr,
        nonce: u64,
        by: MemberId,
        reason: JoinRefusal,
    ) {
        if !self.joining.nonces.contains(&nonce) {
            self.counters.stale += 1;
            return;
        }
        self.incompatible_peers.record_reply(from);
        if let JoinRefusal::Differs(field) = reason
            && !self.is_member(by)
        {
            self.record_incompatible(now, from, Incompatibility::Differs(field));
        }
        self.joining.signs.record(now, Sign::Greeting(from));
        if self.state != MemberState::Joining {
            if let JoinRefusal::Differs(field) = reason {
                self.warn_shared(by, field);
            }
            return;
        }
        if let JoinRefusal::IdInUse(_) = reason {
            // The other process may be our predecessor at another address, which will soon be confirmed down.
            let since = *self.joining.id_in_use_since.get_or_insert(now);
            if now.saturating_duration_since(since) < self.config.timing.confirm_after * 2 {
                return;
            }
        }
        if self.joining.reported_refusal != Some(reason) {
            self.joining.reported_refusal = Some(reason);
            self.events.push_back(Event::Refused { by, reason });
        }
    }

    /// Sends hellos to seeds that are not members, or else to a random member, so that separate clusters merge.
    pub(super) fn send_hellos(&mut self, now: Instant) {
        let alone = self.swim.0.num_members() == 0;
        let joining = self.state == MemberState::Joining;
        let own = self.config.address;
        let member_at =
            |address: &SocketAddr| self.view.members.iter().any(|member| member.address == *address);
        let mut targets: Vec<_> = self
            .config
            .seeds
            .iter()
            .filter(|seed| **seed != own && (alone || !member_at(seed)))
            .copied()
            .collect();
        // Joiners that know only each other keep searching, because a whole site may have started at once.
        let is_searching = joining && (alone || self.joining.met_active.is_none() && !targets.is_empty());
        let pick = |rng: &mut rand::rngs::StdRng, from: &[SocketAddr]| match from.len() {
            0 => None,
            length => Some(from[rng.random_range(0..length)]),
        };
        if alone {
            let former: Vec<_> = self.known_addresses.values().copied().filter(|at| *at != own).collect();
            for _ in 0..FORMER_MEMBERS_TRIED {
                targets.extend(pick(&mut self.rng, &former));
            }
        } else {
            // A cluster member tries one absent seed at a time. A joiner also asks a member for missing items.
            if !is_searching {
                targets = pick(&mut self.rng, &targets).into_iter().collect();
            }
            if joining || targets.is_empty() {
                let members: Vec<_> =
                    self.view.members.iter().map(|member| member.address).filter(|at| *at != own).collect();
                targets.extend(pick(&mut self.rng, &members));
            }
        }
        targets.extend(self.old_addresses(now));
        targets.sort_unstable();
        targets.dedup();
        self.joining.hellos_alone = if alone { self.joining.hellos_alone + 1 } else { 0 };
        if self.joining.hellos_alone == HELLOS_PER_SESSION {
            self.joining.hellos_alone = 0;
            self.renew_session(now, 0);
        }

        let nonce = self.new_nonce();
        for target in targets {
            if self.config.seeds.contains(&target) {
                self.incompatible_peers.record_hello(now, target);
            }
            let hello = Contact::Hello(self.greeting(nonce, target, None));
            self.send_contact(target, &hello);
        }
        let timing = &self.config.timing;
        let interval =
            if is_searching && now.saturating_duration_since(self.started) >= timing.hello_alone / 2 {
                timing.hello_alone / JOINER_SPEEDUP
            } else if alone || joining {
                timing.hello_alone
            } else {
                timing.hello_others
            };
        let next = self.jitter(interval);
        self.schedule(now + next, Task::Hello);
    }

    /// Returns a nonce for hellos, and accepts the replies that have it.
    pub(super) fn new_nonce(&mut self) -> u64 {
        let nonce = self.rng.random();
        self.joining.nonces.push_back(nonce);
        if self.joining.nonces.len() > NONCES_KEPT {
            self.joining.nonces.pop_front();
        }
        nonce
    }

    pub(super) fn greeting(&self, nonce: u64, to: SocketAddr, id: Option<MemberId>) -> Greeting {
        let you = self
            .swim
            .0
            .iter_membership_state()
            .find(|member| id.map_or(member.id().address == to, |id| member.id().id == id))
            // A refused member is down only here, and must not renew its identity because of that.
            .filter(|member| !self.refuses(member.id()))
            .map(|member| KnownAs {
                boot: member.id().boot,
                generation: member.id().generation,
                down: member.state() == State::Down,
            });
        Greeting {
            nonce,
            identity: self.identity(),
            state: self.state,
            shared: self.config.shared.clone(),
            services: Digest::default(),
            timing: self.timing_digest,
            you,
            admits_other_services: true,
        }
    }

    /// Sends the members' items, and that of the receiver's previous process, which it may have to supersede.
    fn send_state(&mut self, to: Identity) {
        const CAPACITY: usize = MAX_DATAGRAM_BYTES - ENCRYPTION_OVERHEAD - PREFIX_BYTES - 8;
        let mut batches = vec![Vec::new()];
        let mut space = CAPACITY;
        let items = self.items.lock();
        for item in items.iter().filter(|item| item.head.id == to.id || self.view.get(item.head.id).is_some())
        {
            // Each metadata item has a length prefix of at most two bytes.
            let length = item.bytes.len() + 2;
            if length > space {
                if batches.len() == MAX_STATE_DATAGRAMS {
                    break;
                }
                batches.push(Vec::new());
                space = CAPACITY;
            }
            space = space.saturating_sub(length);
            if let Some(batch) = batches.last_mut() {
                batch.push(item.bytes.to_vec());
            }
        }
        drop(items);
        for batch in batches {
            self.send_contact(to.address, &Contact::State(batch));
        }
    }

    fn difference(&self, greeting: &Greeting) -> Option<SharedField> {
        let timing = (greeting.timing != self.timing_digest).then_some(SharedField::Timing);
        let release = (!greeting.admits_other_services).then_some(SharedField::Release);
        release.or(self.config.shared.first_difference(&greeting.shared)).or(timing)
    }

    fn warn_shared(&mut self, id: MemberId, field: SharedField) {
        if self.warned_shared.insert(id, field) != Some(field) {
            self.events.push_back(Event::Warning(Warning::SharedDiffers { id, field }));
        }
    }

    /// Renews this member's identity if a peer knows a later one, or considers the current one down.
    fn reconcile_identity(&mut self, now: Instant, you: Option<KnownAs>) {
        let Some(you) = you else { return };
        let own = self.identity();
        let same_boot = you.boot == own.boot
            && (you.generation > own.generation || you.down && you.generation == own.generation);
        if same_boot {
            self.counters.renewals += 1;
            self.change_identity(now, own.renewed_beyond(you.generation));
        }
        self.supersede_boot(now, you.boot);
    }

    /// Continues above `known`, if a peer knows that later boot of this member and would ignore the current one. Either
    /// the clock ran backwards, or the adopted flow table predates that boot and is useless.
    pub(super) fn supersede_boot(&mut self, now: Instant, known: u64) {
        if known > self.config.boot && !self.departed {
            self.config.boot = identity::boot_after(known);
            self.config.resume = false;
            self.change_identity(now, Identity { boot: self.config.boot, generation: 0, ..self.identity() });
            self.publish(now);
        }
    }

    pub(super) fn hello_soon(&mut self, now: Instant) {
        let known = self.tasks.iter().find(|(_, task)| matches!(task, Task::Hello)).map(|(key, _)| *key);
        if let Some(key) = known {
            self.tasks.remove(&key);
        }
        self.schedule(now, Task::Hello);
    }
}
