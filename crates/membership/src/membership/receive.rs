//! From a datagram to whom it is for: opened, judged, or noted as a stranger's.

use std::{borrow::Cow, net::SocketAddr, time::Instant};

use foca::State;
use phalanx_flow::MemberId;
use rand::RngExt;

use super::{
    Membership,
    swim::{self, Credit},
};
use crate::{
    config::SharedField,
    event::Warning,
    identity::Identity,
    item::MemberState,
    seal::{Opened, Unopened},
    strangers::{Obstacle, Stranger},
    wire::{Contact, KIND_CONTACT, KIND_FOCA, PREFIX_BYTES, Refusal},
};

impl Membership {
    /// Opens a datagram and gives it to whom it is for.
    pub(super) fn receive(&mut self, now: Instant, from: SocketAddr, datagram: &[u8]) {
        // A socket bound to an IPv6 wildcard names IPv4 peers by their mapped addresses.
        let from = SocketAddr::new(from.ip().to_canonical(), from.port());
        match self.seal.open(datagram) {
            Ok(opened) => self.receive_opened(now, from, opened),
            Err(Unopened::Foreign) => self.receive_foreign(now, from, Obstacle::OtherProgram),
            Err(Unopened::OtherKey) => self.receive_foreign(now, from, Obstacle::OtherKey),
            Err(Unopened::OtherVersion(version)) => {
                self.receive_foreign(now, from, Obstacle::OtherVersion(version));
            }
            Err(Unopened::Damaged) => {
                self.counters.damaged += 1;
                self.meet_stranger(now, from, Obstacle::OtherCluster);
            }
            Err(Unopened::Replayed) => self.counters.replayed += 1,
            Err(Unopened::Stale { sender, newest }) => {
                self.counters.stale += 1;
                // At most one a tick, so that replayed datagrams cannot make us talk.
                if sender != self.config.id && std::mem::take(&mut self.joining.may_answer_stale) {
                    self.send_contact(from, &Contact::Stale { newest });
                }
            }
        }
    }

    fn receive_foreign(&mut self, now: Instant, from: SocketAddr, why: Obstacle) {
        self.counters.foreign += 1;
        self.meet_stranger(now, from, why);
    }

    /// Notes a datagram that we cannot deal with. Who sent one that we cannot open gets one that it cannot open: so both sides know.
    pub(super) fn meet_stranger(&mut self, now: Instant, from: SocketAddr, why: Obstacle) {
        let is_seed = self.config.seeds.contains(&from);
        if self.strangers.note(now, from, is_seed, why) {
            let nonce = self.rng.random();
            let hello = Contact::Hello(self.greeting(nonce, from, None));
            self.send_contact(from, &hello);
        }
    }

    /// Who should be in one cluster with this member and is not understood, and seeds that say nothing: for as long as it is so.
    pub fn strangers(&self, now: Instant) -> Vec<Stranger> {
        self.strangers.list(now, |address| self.config.seeds.contains(address))
    }

    /// The members that differ from this one in what must be equal, as happens while a change is rolled out: for as long as they do.
    pub fn differing(&self) -> impl Iterator<Item = Warning> + '_ {
        let differs =
            |(id, field): (&MemberId, &SharedField)| Warning::SharedDiffers { id: *id, field: *field };
        self.warned_shared.iter().map(differs)
    }

    fn receive_opened(&mut self, now: Instant, from: SocketAddr, mut opened: Opened) {
        let sender = opened.life.sender;
        if opened.life == self.seal.sealer.life() {
            self.counters.own += 1;
            return;
        }
        let plain = std::mem::take(&mut opened.plain);
        let Some((prefix, body)) = plain.split_first_chunk::<PREFIX_BYTES>() else {
            self.counters.damaged += 1;
            return;
        };
        let [kind, digest @ ..] = *prefix;
        if self.id_in_use(sender, from, opened.is_new_life) {
            self.counters.refused += 1;
            self.meet_stranger(now, from, Obstacle::IdInUse(sender));
            if kind == KIND_CONTACT
                && let Ok(control) = postcard::from_bytes(body)
            {
                self.contact_of_twin(now, from, sender, control);
            }
            return;
        }
        self.seal.accept(&mut opened);
        if u64::from_be_bytes(digest) == self.shared_digest.0 {
            self.warned_shared.remove(&sender);
        }
        match kind {
            // Who is a member stays one while a change is rolled out; who is not is refused when it says hello.
            KIND_FOCA if u64::from_be_bytes(digest) != self.shared_digest.0 && !self.is_member(sender) => {
                self.counters.refused += 1;
            }
            KIND_FOCA => {
                let believed = self.believed(now, sender, body);
                if !self.drive(now, |swim, io| swim.handle_data(&believed, io)) {
                    self.counters.damaged += 1;
                }
                self.strangers.understand(from);
                self.strangers.answered(from);
                self.tell_if_doubted(now, sender);
            }
            KIND_CONTACT => match postcard::from_bytes(body) {
                Ok(control) => self.contact(now, from, sender, control),
                Err(_) => self.counters.damaged += 1,
            },
            _ => self.counters.damaged += 1,
        }
    }

    /// A word of a process whose id a live member has, perhaps this one.
    fn contact_of_twin(&mut self, now: Instant, from: SocketAddr, sender: MemberId, contact: Contact) {
        match contact {
            Contact::Hello(hello) => {
                // Of two joiners with one id, the one with the higher address gives way.
                if sender == self.config.id
                    && self.state == MemberState::Joining
                    && self.config.address > from
                {
                    return;
                }
                let at = self.view.get(sender).map_or(self.config.address, |member| member.address);
                let (nonce, by, reason) = (hello.nonce, self.config.id, Refusal::IdInUse(at));
                self.send_contact(from, &Contact::Refused { nonce, by, reason });
            }
            // Whoever has our id is the one to say so, if nobody else is there.
            Contact::Refused { nonce, by, reason } if sender == self.config.id => {
                self.handle_refused(now, from, nonce, by, reason);
            }
            _ => {}
        }
    }

    /// Notes who is heard, and judges what it says of others. That somebody is down is denied if we have heard it ourselves in the meantime, or
    /// suspect it for too short a time for anybody to have confirmed it; and if we do not suspect it at all it is a suspicion.
    ///
    /// Who was cut off has confirmed everybody down, and says so as soon as its link is back. It will hear that it is wrong from those
    /// members; believed by others, it would tear the cluster apart. Who says of itself that it goes, or is known to leave, is believed.
    fn believed<'a>(&mut self, now: Instant, sender: MemberId, body: &'a [u8]) -> Cow<'a, [u8]> {
        let Some(source) = swim::source(body).filter(|source| source.id == sender) else {
            return Cow::Borrowed(body);
        };
        self.heard.insert(sender, (source, now));
        self.meet_renewed(now, source);
        let lately = |at: Instant| now.saturating_duration_since(at) < self.config.timing.confirm_after / 2;
        swim::judged(body, |news| {
            let about = *news.id();
            let leaves =
                || self.view.get(about.id).is_some_and(|member| member.state == MemberState::Leaving);
            if news.state() == State::Alive || about.id == sender || leaves() {
                return Credit::Believed;
            }
            let suspicion =
                |credit| if self.knows_better(sender, about.id) { Credit::Denied } else { credit };
            if news.state() == State::Suspect {
                return suspicion(Credit::Believed);
            }
            if self.heard.get(&about.id).is_some_and(|(identity, at)| *identity == about && lately(*at)) {
                return Credit::Denied;
            }
            match self.swim.0.iter_membership_state().find(|member| *member.id() == about) {
                Some(member) if member.state() == State::Alive => suspicion(Credit::Suspected),
                Some(member)
                    if member.state() == State::Suspect
                        && self.suspected_since.get(&about.id).is_none_or(|since| lately(*since)) =>
                {
                    Credit::Denied
                }
                _ => Credit::Believed,
            }
        })
    }

    /// Who has renewed its identity says so in each datagram; but `foca` reads none that is for who we were before. Two members that renewed
    /// theirs in one moment, because a side that was cut off held both to be down, would write to each other's former ones until they
    /// confirmed each other down.
    fn meet_renewed(&mut self, now: Instant, source: Identity) {
        let is_former = |member: &foca::Member<Identity>| {
            let known = member.id();
            known.id == source.id
                && known.boot == source.boot
                && source.supersedes(known)
                && member.state() != State::Down
        };
        if self.swim.0.iter_membership_state().any(is_former) {
            self.drive(now, |swim, io| {
                swim.apply_many(std::iter::once(foca::Member::alive(source)), true, io)
            });
        }
    }

    /// Tells a member that we hear and suspect all the same. The word of the suspicion went round while it could not be reached, and is
    /// said no more: without this it would be confirmed down though it answers every probe (Lifeguard's "buddy system").
    fn tell_if_doubted(&mut self, now: Instant, sender: MemberId) {
        if !self.view.get(sender).is_some_and(|member| member.suspected) {
            return;
        }
        let pause = self.config.timing.gossip_interval;
        if self.told_doubted.get(&sender).is_some_and(|at| now.saturating_duration_since(*at) < pause) {
            return;
        }
        let doubted =
            |member: &&foca::Member<Identity>| member.id().id == sender && member.state() == State::Suspect;
        let Some(doubted) = self.swim.0.iter_membership_state().find(doubted).cloned() else { return };
        self.told_doubted.insert(sender, now);
        self.send_contact(doubted.id().address, &Contact::Doubted(doubted));
    }

    /// Whether a datagram comes from a second process with the id of a live member, or with ours.
    fn id_in_use(&self, sender: MemberId, from: SocketAddr, is_new_life: bool) -> bool {
        if sender == self.config.id {
            return true;
        }
        // A restart that moved looks the same until the member it was is suspected.
        is_new_life && self.view.get(sender).is_some_and(|member| member.address != from && !member.suspected)
    }

    fn contact(&mut self, now: Instant, from: SocketAddr, sender: MemberId, contact: Contact) {
        match contact {
            Contact::Hello(hello) if hello.identity.id == sender => self.handle_hello(now, from, &hello),
            Contact::Welcome(welcome) if welcome.identity.id == sender => {
                self.handle_welcome(now, from, &welcome);
            }
            Contact::Hello(_) | Contact::Welcome(_) => self.counters.damaged += 1,
            Contact::Refused { nonce, by, reason } => {
                self.handle_refused(now, from, nonce, by, reason);
            }
            Contact::State(list) => {
                let mut items = self.board.lock();
                let bad = list.iter().filter(|item| items.receive(item, false).is_err()).count();
                drop(items);
                self.counters.damaged += u64::from(bad > 0);
            }
            Contact::Stale { newest } => self.outlive(now, newest),
            Contact::Doubted(doubted) => {
                // Nobody is told of others this way.
                if *doubted.id() == self.identity() && doubted.state() == State::Suspect {
                    self.drive(now, |swim, io| swim.apply_many(std::iter::once(doubted), false, io));
                }
            }
        }
    }
}
