//! Finding the others: hellos, welcomes, refusals, cold start, and coming back after a time apart.

use std::{
    collections::VecDeque,
    net::SocketAddr,
    time::{Duration, Instant},
};

use foca::State;
use phalanx_flow::MemberId;
use rand::RngExt;

use super::{Membership, Task};
use crate::{
    config::SharedField,
    event::{Event, Warning},
    identity::Identity,
    item::MemberState,
    seal::SEAL_OVERHEAD,
    strangers::Obstacle,
    wire::{Contact, Greeting, KnownAs, MAX_DATAGRAM_BYTES, PREFIX_BYTES, Refusal},
};

/// Hellos whose answers are believed: an answer comes within a round trip, and a hello goes out ten times a second at most.
const NONCES_KEPT: usize = 32;

/// A joiner whose first hello met no cluster says it so many times as often as a member that is alone: it has `bootstrap_wait` to meet somebody,
/// also where many datagrams are lost.
const JOINER_HURRIES: u32 = 5;

/// Most datagrams of items in answer to one hello: enough for some hundred members; push-pull brings the rest.
const MAX_STATE_DATAGRAMS: usize = 16;

/// Most former members that are tried while alone, beside the seeds.
const ACQUAINTANCES_TRIED: usize = 3;

/// A joiner that was refused, or welcomed by who has joined, does not turn active alone for this long: the cluster it should be in is there.
const ANSWER_HOLDS: Duration = Duration::from_secs(10);

/// Rounds of gossip that a member which resumes lets pass after it has met somebody, before it is active: meanwhile it hears of the others.
const RESUMES_AFTER: u32 = 4;

/// How long a joiner waits for the metadata of members it has heard of, before it goes ahead without.
const METADATA_WAIT: Duration = Duration::from_secs(1);

/// How long a joiner waits at most for room for what it will be sent: kernels clear some 400 MB a second at least, two million flows.
const ROOM_WAIT: Duration = Duration::from_secs(10);

/// Hellos without an answer after which one that is alone goes on under a new life: those who are there may hold its datagrams to be old ones.
const HELLOS_A_LIFE: u32 = 10;

#[derive(Debug, Default)]
pub(super) struct Joining {
    nonces: VecDeque<u64>,
    met_active: Option<Instant>,
    answered: Option<Instant>,
    told: Option<Refusal>,
    id_in_use_since: Option<Instant>,
    pub(super) may_answer_stale: bool,
    has_room: bool,
    /// Hellos since anybody was there.
    hellos_alone: u32,
}

impl Joining {
    /// What is waited for takes as much longer.
    pub(super) fn put_off(&mut self, by: Duration) {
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
        if let Some(field) = self.difference(hello) {
            if self.is_member(peer.id) {
                self.warn_shared(peer.id, field);
            } else {
                self.counters.refused += 1;
                self.meet_stranger(now, from, Obstacle::Differs(field));
                // Of two joiners that differ, the one with the higher id gives way.
                if self.state != MemberState::Joining || self.config.id < peer.id {
                    let (nonce, by, reason) = (hello.nonce, self.config.id, Refusal::Differs(field));
                    self.send_contact(peer.address, &Contact::Refused { nonce, by, reason });
                }
                return;
            }
        }
        self.strangers.understand(from);
        self.heed(now, hello.you);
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
        self.strangers.answered(from);
        if let Some(field) = self.difference(welcome) {
            if !self.is_member(welcome.identity.id) {
                self.meet_stranger(now, from, Obstacle::Differs(field));
                return;
            }
            self.warn_shared(welcome.identity.id, field);
        }
        self.strangers.understand(from);
        self.heed(now, welcome.you);
        if welcome.state == MemberState::Active {
            // What comes next may be lost as well.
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
        self.strangers.answered(from);
        if let Refusal::Differs(field) = reason
            && !self.is_member(by)
        {
            self.meet_stranger(now, from, Obstacle::Differs(field));
        }
        self.joining.answered = Some(now);
        if self.state != MemberState::Joining {
            if let Refusal::Differs(field) = reason {
                self.warn_shared(by, field);
            }
            return;
        }
        if let Refusal::IdInUse(_) = reason {
            // It may be ourselves before a restart, under another address, about to be confirmed down.
            let since = *self.joining.id_in_use_since.get_or_insert(now);
            if now.saturating_duration_since(since) < self.config.timing.confirm_after * 2 {
                return;
            }
        }
        if self.joining.told != Some(reason) {
            self.joining.told = Some(reason);
            self.events.push_back(Event::Refused { by, reason });
        }
    }

    /// Says hello to the seeds that are not members, or to somebody, so that islands find each other.
    pub(super) fn hello(&mut self, now: Instant) {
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
        // Joiners that have met each other are no nearer to the cluster than one that is alone: a whole site may have started at once.
        let seeks = joining && (alone || self.joining.met_active.is_none() && !targets.is_empty());
        let pick = |rng: &mut rand::rngs::StdRng, from: &[SocketAddr]| match from.len() {
            0 => None,
            length => Some(from[rng.random_range(0..length)]),
        };
        if alone {
            let former: Vec<_> = self.acquaintances.values().copied().filter(|at| *at != own).collect();
            for _ in 0..ACQUAINTANCES_TRIED {
                targets.extend(pick(&mut self.rng, &former));
            }
        } else {
            // In a cluster one absent seed is enough at a time; a joiner also asks a member, for the items it lacks.
            if !seeks {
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
        if self.joining.hellos_alone == HELLOS_A_LIFE {
            self.joining.hellos_alone = 0;
            self.renew_life(now, 0);
        }

        let nonce = self.rng.random();
        self.joining.nonces.push_back(nonce);
        if self.joining.nonces.len() > NONCES_KEPT {
            self.joining.nonces.pop_front();
        }
        for target in targets {
            if self.config.seeds.contains(&target) {
                self.strangers.ask(now, target);
            }
            let hello = Contact::Hello(self.greeting(nonce, target, None));
            self.send_contact(target, &hello);
        }
        let timing = &self.config.timing;
        let interval = if seeks && now.saturating_duration_since(self.started) >= timing.hello_alone / 2 {
            timing.hello_alone / JOINER_HURRIES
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
        }
    }

    fn send_state(&mut self, to: SocketAddr) {
        const ROOM: usize = MAX_DATAGRAM_BYTES - SEAL_OVERHEAD - PREFIX_BYTES - 8;
        let mut batches = vec![Vec::new()];
        let mut room = ROOM;
        let items = self.board.lock();
        for item in items.iter().filter(|item| self.view.get(item.head.id).is_some()) {
            // Each is preceded by its length, two bytes at most.
            let length = item.bytes.len() + 2;
            if length > room {
                if batches.len() == MAX_STATE_DATAGRAMS {
                    break;
                }
                batches.push(Vec::new());
                room = ROOM;
            }
            room = room.saturating_sub(length);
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
        self.config.shared.first_difference(&greeting.shared).or(timing)
    }

    fn warn_shared(&mut self, id: MemberId, field: SharedField) {
        if self.warned_shared.insert(id, field) != Some(field) {
            self.events.push_back(Event::Warning(Warning::SharedDiffers { id, field }));
        }
    }

    /// Renews our identity if what a peer knows of us would win over it or is down.
    fn heed(&mut self, now: Instant, you: Option<KnownAs>) {
        let Some(you) = you else { return };
        let own = self.identity();
        let same_boot = you.boot == own.boot
            && (you.generation > own.generation || you.down && you.generation == own.generation);
        if same_boot {
            self.counters.renewals += 1;
            self.change_identity(now, own.renewed_beyond(you.generation));
        } else if you.boot > own.boot && self.state == MemberState::Joining {
            // Our clock ran backwards: an earlier start had a higher boot.
            // Or what was adopted is older than a start without it: then it is of no use.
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

    /// Says that there is room for what the others will send this member once it asks to join: see [`crate::Config::waits_for_room`].
    pub fn report_room(&mut self, now: Instant) {
        if !std::mem::replace(&mut self.joining.has_room, true) {
            self.update(now);
        }
    }

    /// Asks to join, or turns active alone, if it is time to; whether anything changed.
    pub(super) fn step(&mut self, now: Instant) -> bool {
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
        // Of joiners the lowest begins. But all of them wait for one that resumes, which they know as active.
        let begins = self.is_resuming() || others().all(|member| member.id > own);
        if others().any(|member| member.known && member.state != MemberState::Joining) {
            if self.joining.met_active.is_none() {
                self.joining.met_active = Some(now);
                self.wish_push_pull();
            }
            let met = self.joining.met_active.unwrap_or(now);
            let waited = now.saturating_duration_since(met);
            // Who resumes has a table of all who were there. It comes back to one of all who are there: who is met first names the others.
            let has_heard =
                !self.is_resuming() || waited >= self.config.timing.gossip_interval * RESUMES_AFTER;
            if self.wish.is_some() || !(all_known && has_heard || waited >= METADATA_WAIT) {
                return false;
            }
            if self.is_resuming() {
                // It is what the others know it as; if they have taken it out meanwhile, they meet it as another side.
                self.activate_alone(now);
                return true;
            }
            let has_room = !self.config.waits_for_room || self.joining.has_room || waited >= ROOM_WAIT;
            if has_room {
                self.wish_to_join(now);
            }
            return has_room;
        }
        self.joining.met_active = None;
        if self.wish.take().is_some() {
            // Whom we asked is gone.
            self.publish(now);
        }
        let waited = now.saturating_duration_since(self.started);
        let wait = self.config.bootstrap_wait;
        let answered = self
            .joining
            .answered
            .is_some_and(|at| now.saturating_duration_since(at) < ANSWER_HOLDS.max(wait));
        // Who has not said yet may be active: it is given as long again.
        if answered || waited < wait || !all_known && waited < wait * 2 || !begins {
            return false;
        }
        self.activate_alone(now);
        true
    }
}
