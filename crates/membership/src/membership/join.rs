//! Peer discovery: the hello handshake, refusals, cluster bootstrap, and rejoining after a partition.

use std::{
    collections::{BTreeSet, VecDeque},
    net::SocketAddr,
    time::{Duration, Instant},
};

use foca::State;
use phalanx_flow::MemberId;
use rand::RngExt;

use super::{Membership, Task};
use crate::{
    config::SharedField,
    crypto::ENCRYPTION_OVERHEAD,
    event::{Event, Warning},
    identity::Identity,
    incompatible_peers::Incompatibility,
    item::MemberState,
    wire::{Contact, Greeting, KnownAs, MAX_DATAGRAM_BYTES, PREFIX_BYTES, Refusal},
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

/// A joiner does not bootstrap for this long after a refusal or an active member's welcome, since a cluster exists.
const BOOTSTRAP_HOLD_OFF: Duration = Duration::from_secs(10);

/// The number of gossip rounds that a resuming member waits after finding its first peer, to learn about the others.
const RESUME_ROUNDS: u32 = 4;

/// How long a joiner waits for missing metadata of other members before it proceeds.
const METADATA_WAIT: Duration = Duration::from_secs(1);

/// How long a joiner waits for its flow table memory to be reserved. Kernels zero at least 400 MB, or two million
/// flows, per second.
const TABLE_MEMORY_WAIT: Duration = Duration::from_secs(10);

/// A member that is alone starts a new session after this many unanswered hellos, in case peers drop its datagrams as
/// stale.
const HELLOS_PER_SESSION: u32 = 10;

#[derive(Debug, Default)]
pub(super) struct Joining {
    nonces: VecDeque<u64>,
    met_active: Option<Instant>,
    answered: Option<Instant>,
    reported_refusal: Option<Refusal>,
    id_in_use_since: Option<Instant>,
    pub(super) may_answer_stale: bool,
    is_table_reserved: bool,
    /// The number of hellos sent since a peer was last known.
    hellos_alone: u32,
    /// The peers whose latest greeting admitted other services.
    pub(super) admits_other_services: BTreeSet<SocketAddr>,
}

impl Joining {
    /// Extends the running waits by the length of a pause.
    pub(super) fn postpone(&mut self, by: Duration) {
        for since in
            [&mut self.met_active, &mut self.answered, &mut self.id_in_use_since].into_iter().flatten()
        {
            *since += by;
        }
    }
}

impl Membership {
    pub(super) fn handle_hello(&mut self, now: Instant, from: SocketAddr, hello: &Greeting) {
        let peer = hello.identity;
        self.note_tolerance(hello);
        if let Some(field) = self.difference(hello) {
            if self.is_member(peer.id) {
                self.warn_shared(peer.id, field);
            } else {
                self.counters.refused += 1;
                self.record_incompatible(now, from, Incompatibility::Differs(field));
                // If two joiners differ, the one with the higher ID is refused.
                if self.state != MemberState::Joining || self.config.id < peer.id {
                    let (nonce, by, reason) = (hello.nonce, self.config.id, Refusal::Differs(field));
                    self.send_contact(peer.address, &Contact::Refused { nonce, by, reason });
                }
                return;
            }
        }
        self.incompatible_peers.record_valid(from);
        self.reconcile_identity(now, hello.you);
        let welcome = Contact::Welcome(self.greeting(hello.nonce, peer.address, Some(peer.id)));
        self.send_contact(peer.address, &welcome);
        if hello.state == MemberState::Joining || !self.is_member(peer.id) {
            self.send_state(peer.address);
        }
    }

    pub(super) fn handle_welcome(&mut self, now: Instant, from: SocketAddr, welcome: &Greeting) {
        if !self.joining.nonces.contains(&welcome.nonce) {
            self.counters.stale += 1;
            return;
        }
        self.incompatible_peers.record_reply(from);
        self.note_tolerance(welcome);
        if let Some(field) = self.difference(welcome) {
            if !self.is_member(welcome.identity.id) {
                self.record_incompatible(now, from, Incompatibility::Differs(field));
                return;
            }
            self.warn_shared(welcome.identity.id, field);
        }
        self.incompatible_peers.record_valid(from);
        self.reconcile_identity(now, welcome.you);
        if welcome.state == MemberState::Active {
            // Delay the bootstrap, because the following datagrams may be lost.
            self.joining.answered = Some(now);
        }
        let known = self.swim.0.iter_members().any(|member| *member.id() == welcome.identity);
        if !known {
            self.drive(now, |swim, io| swim.announce(welcome.identity, io));
        }
    }

    pub(super) fn handle_refused(
        &mut self,
        now: Instant,
        from: SocketAddr,
        nonce: u64,
        by: MemberId,
        reason: Refusal,
    ) {
        if !self.joining.nonces.contains(&nonce) {
            self.counters.stale += 1;
            return;
        }
        self.incompatible_peers.record_reply(from);
        if let Refusal::Differs(field) = reason
            && !self.is_member(by)
        {
            self.record_incompatible(now, from, Incompatibility::Differs(field));
        }
        self.joining.answered = Some(now);
        if self.state != MemberState::Joining {
            if let Refusal::Differs(field) = reason {
                self.warn_shared(by, field);
            }
            return;
        }
        if let Refusal::IdInUse(_) = reason {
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
        targets.sort_unstable();
        targets.dedup();
        self.joining.hellos_alone = if alone { self.joining.hellos_alone + 1 } else { 0 };
        if self.joining.hellos_alone == HELLOS_PER_SESSION {
            self.joining.hellos_alone = 0;
            self.renew_session(now, 0);
        }

        let nonce = self.rng.random();
        self.joining.nonces.push_back(nonce);
        if self.joining.nonces.len() > NONCES_KEPT {
            self.joining.nonces.pop_front();
        }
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

    pub(super) fn greeting(&self, nonce: u64, to: SocketAddr, id: Option<MemberId>) -> Greeting {
        let you = self
            .swim
            .0
            .iter_membership_state()
            .find(|member| id.map_or(member.id().address == to, |id| member.id().id == id))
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
            timing: self.timing_digest,
            you,
            admits_other_services: self.admits_other_services(),
        }
    }

    fn send_state(&mut self, to: SocketAddr) {
        const CAPACITY: usize = MAX_DATAGRAM_BYTES - ENCRYPTION_OVERHEAD - PREFIX_BYTES - 8;
        let mut batches = vec![Vec::new()];
        let mut space = CAPACITY;
        let items = self.items.lock();
        for item in items.iter().filter(|item| self.view.get(item.head.id).is_some()) {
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
            self.send_contact(to, &Contact::State(batch));
        }
    }

    fn difference(&self, greeting: &Greeting) -> Option<SharedField> {
        let timing = (greeting.timing != self.timing_digest).then_some(SharedField::Timing);
        let ignores_services = greeting.admits_other_services && self.admits_other_services();
        let field = self.config.shared.first_difference(&greeting.shared);
        field.filter(|field| *field != SharedField::Services || !ignores_services).or(timing)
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
        } else if you.boot > own.boot && self.state == MemberState::Joining {
            // An earlier start had a higher boot number. Either the clock ran backwards, or the adopted flow table
            // predates that start and is useless.
            self.config.boot = you.boot.saturating_add(1);
            self.config.resume = false;
            self.change_identity(now, Identity { boot: self.config.boot, generation: 0, ..own });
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

    /// Reports that flow table memory is reserved for the records that peers will transfer. See
    /// [`crate::Config::waits_for_table_memory`].
    pub fn report_table_reserved(&mut self, now: Instant) {
        if !std::mem::replace(&mut self.joining.is_table_reserved, true) {
            self.update(now);
        }
    }

    /// Requests to join, or bootstraps a cluster, if it is time. Returns true if anything changed.
    pub(super) fn advance_join(&mut self, now: Instant) -> bool {
        if self.state != MemberState::Joining
            || self.config.hold_joining
            || self.frozen.is_some()
            || self.departed
        {
            return false;
        }
        let own = self.config.id;
        let others = || self.view.members.iter().filter(|member| member.id != own);
        let all_known = others().all(|member| member.known);
        // The joiner with the lowest ID bootstraps. A resuming member goes first, because the joiners see it as active.
        let may_bootstrap = self.is_resuming() || others().all(|member| member.id > own);
        if others().any(|member| member.known && member.state != MemberState::Joining) {
            if self.joining.met_active.is_none() {
                self.joining.met_active = Some(now);
                self.request_push_pull();
            }
            let met = self.joining.met_active.unwrap_or(now);
            let waited = now.saturating_duration_since(met);
            // A resuming member's row table covers the whole cluster, so it waits to learn about all members before
            // replacing it.
            let has_heard =
                !self.is_resuming() || waited >= self.config.timing.gossip_interval * RESUME_ROUNDS;
            if self.change_request.is_some() || !(all_known && has_heard || waited >= METADATA_WAIT) {
                return false;
            }
            if self.is_resuming() {
                // Peers already see this member as active. If they have removed it, they merge with it as with a
                // partition.
                self.activate_alone(now);
                return true;
            }
            let is_table_reserved = !self.config.waits_for_table_memory
                || self.joining.is_table_reserved
                || waited >= TABLE_MEMORY_WAIT;
            let is_ready =
                is_table_reserved && self.config.metadata.catalog.is_none_or(|own| own.has_caught_up);
            if is_ready {
                self.request_join(now);
            }
            return is_ready;
        }
        self.joining.met_active = None;
        if self.change_request.take().is_some() {
            // All active members are gone, so withdraw the join request.
            self.publish(now);
        }
        let waited = now.saturating_duration_since(self.started);
        let wait = self.config.bootstrap_wait;
        let answered = self
            .joining
            .answered
            .is_some_and(|at| now.saturating_duration_since(at) < BOOTSTRAP_HOLD_OFF.max(wait));
        // A member whose metadata is missing may be active, so wait twice as long.
        if answered || waited < wait || !all_known && waited < wait * 2 || !may_bootstrap {
            return false;
        }
        self.activate_alone(now);
        true
    }
}
