//! The receive path: decrypts, filters and dispatches gossip datagrams.

use std::{borrow::Cow, net::SocketAddr, time::Instant};

use foca::State;
use phalanx_flow::MemberId;
use rand::RngExt;

use super::{
    GossipPath, Membership, Pool,
    swim::{self, UpdateVerdict},
};
use crate::{
    cluster_signs::Sign,
    config::SharedField,
    crypto::{DecryptError, Decrypted, starting_notice},
    digest::Digest,
    event::Warning,
    identity::Identity,
    incompatible_peers::{Incompatibility, IncompatiblePeer},
    item::MemberState,
    wire::{Contact, JoinRefusal, KIND_CONTACT, KIND_FOCA, PREFIX_BYTES},
};

impl Membership {
    /// Decrypts a datagram and dispatches it.
    pub(super) fn receive(&mut self, now: Instant, from: SocketAddr, datagram: &[u8]) {
        // A socket bound to the IPv6 wildcard reports IPv4 peers by their mapped addresses.
        let from = SocketAddr::new(from.ip().to_canonical(), from.port());
        match self.crypto.decrypt(datagram) {
            Ok(decrypted) => self.receive_decrypted(now, from, decrypted),
            Err(DecryptError::Foreign) => self.receive_foreign(now, from, Incompatibility::OtherProgram),
            Err(DecryptError::OtherKey) => self.receive_foreign(now, from, Incompatibility::OtherKey),
            Err(DecryptError::OtherVersion(version)) => {
                self.receive_foreign(now, from, Incompatibility::OtherVersion(version));
            }
            Err(DecryptError::Starting(sender)) => {
                self.counters.foreign += 1;
                self.handle_starting(now, from, sender);
            }
            Err(DecryptError::Damaged) => {
                self.counters.damaged += 1;
                self.record_incompatible(now, from, Incompatibility::OtherCluster);
            }
            Err(DecryptError::Replayed) => self.counters.replayed += 1,
            Err(DecryptError::Stale { sender, newest }) => {
                self.counters.stale += 1;
                // Reply at most once per tick, so that replayed datagrams cannot trigger a flood.
                if sender != self.config.id && std::mem::take(&mut self.joining.may_answer_stale) {
                    self.send_contact(from, &Contact::Stale { newest });
                }
            }
        }
    }

    fn receive_foreign(&mut self, now: Instant, from: SocketAddr, why: Incompatibility) {
        self.counters.foreign += 1;
        self.record_incompatible(now, from, why);
    }

    /// Records a datagram from an incompatible peer. If it could not be decrypted, a hello may go back, so that the
    /// peer detects the mismatch too.
    pub(super) fn record_incompatible(&mut self, now: Instant, from: SocketAddr, why: Incompatibility) {
        let is_seed = self.config.seeds.contains(&from);
        if is_seed && why.is_undecryptable() {
            self.joining.signs.record(now, Sign::Gossip(IncompatiblePeer { address: from, is_seed, why }));
        }
        if self.incompatible_peers.record_rejected(now, from, is_seed, why) {
            // Only a member that heeds the peer as a seed can promise to wait for it.
            if is_seed && self.state == MemberState::Joining && self.pool == Pool::Forwarding {
                let rank = if self.config.has_no_services { MemberId(u32::MAX) } else { self.config.id };
                self.transmit(from, starting_notice(rank));
            }
            let nonce = self.rng.random();
            let hello = Contact::Hello(self.greeting(nonce, from, None));
            self.send_contact(from, &hello);
        }
    }

    /// Returns the peers that are currently incompatible with this member, and the seeds that do not reply.
    pub fn incompatible_peers(&self, now: Instant) -> Vec<IncompatiblePeer> {
        let mut peers = self.incompatible_peers.list(now, |address| self.config.seeds.contains(address));
        peers.extend(self.old_peers(now));
        peers
    }

    /// Returns a warning for each member that currently differs in a shared setting, as during a rolling change.
    pub fn differing(&self) -> impl Iterator<Item = Warning> + '_ {
        let differs =
            |(id, field): (&MemberId, &SharedField)| Warning::SharedDiffers { id: *id, field: *field };
        self.warned_shared.iter().map(differs)
    }

    fn receive_decrypted(&mut self, now: Instant, from: SocketAddr, mut decrypted: Decrypted) {
        let sender = decrypted.session_id.sender;
        if decrypted.session_id == self.crypto.encryptor.session_id() {
            self.counters.own += 1;
            return;
        }
        let plain = std::mem::take(&mut decrypted.plain);
        let Some((prefix, body)) = plain.split_first_chunk::<PREFIX_BYTES>() else {
            self.counters.damaged += 1;
            return;
        };
        let [kind, digest @ ..] = *prefix;
        if self.id_in_use(sender, from, decrypted.is_new_session) {
            self.counters.refused += 1;
            self.record_incompatible(now, from, Incompatibility::IdInUse(sender));
            if kind == KIND_CONTACT
                && let Ok(control) = postcard::from_bytes(body)
            {
                self.handle_duplicate_id(now, from, sender, control);
            }
            return;
        }
        self.crypto.accept(&mut decrypted);
        self.record_path(sender, GossipPath::InboundOnly);
        let is_compatible = Digest(u64::from_be_bytes(digest)) == self.shared_digest;
        if is_compatible {
            self.warned_shared.remove(&sender);
        }
        match kind {
            // Existing members may differ during a rolling change. Other senders get a refusal in reply to their hello.
            KIND_FOCA if !is_compatible && !self.is_member(sender) => {
                self.counters.refused += 1;
            }
            KIND_FOCA if let Some(old) = swim::source(body).filter(|source| self.refuses(source)) => {
                self.handle_old_gossip(now, old);
            }
            KIND_FOCA => {
                let filtered = self.filter_updates(now, sender, body);
                if !self.drive(now, |swim, io| swim.handle_data(&filtered, io)) {
                    self.counters.damaged += 1;
                }
                self.incompatible_peers.record_valid(now, from);
                self.incompatible_peers.record_reply(from);
                self.notify_if_suspected(now, sender);
            }
            KIND_CONTACT => match postcard::from_bytes(body) {
                Ok(control) => self.handle_contact(now, from, sender, control),
                Err(_) => self.counters.damaged += 1,
            },
            _ => self.counters.damaged += 1,
        }
    }

    /// Handles a message from a process that uses the ID of a live member, possibly this one.
    fn handle_duplicate_id(&mut self, now: Instant, from: SocketAddr, sender: MemberId, contact: Contact) {
        match contact {
            Contact::Hello(hello) => {
                // If two joiners have the same ID, the one with the higher address is refused.
                if sender == self.config.id
                    && self.state == MemberState::Joining
                    && self.config.address > from
                {
                    return;
                }
                let at = self.view.get(sender).map_or(self.config.address, |member| member.address);
                let (nonce, by, reason) = (hello.nonce, self.config.id, JoinRefusal::IdInUse(at));
                self.send_contact(from, &Contact::Refused { nonce, by, reason });
            }
            // Accept a refusal from the process that has our ID, since there may be no other member.
            Contact::Refused { nonce, by, reason } if sender == self.config.id => {
                self.handle_refused(now, from, nonce, by, reason);
            }
            _ => {}
        }
    }

    /// Records that `sender` is reachable, and filters the membership updates in its datagram.
    ///
    /// An isolated member confirms all its peers down, and gossips that when its link returns. Accepting those updates
    /// would break up the cluster. A `Down` update is therefore dropped if its subject was heard recently, or has not
    /// been suspected long enough to be confirmed. It is downgraded to a suspicion if the subject is not suspected
    /// here. Updates about the sender itself or a leaving member are always accepted.
    fn filter_updates<'a>(&mut self, now: Instant, sender: MemberId, body: &'a [u8]) -> Cow<'a, [u8]> {
        let Some(source) = swim::source(body).filter(|source| source.id == sender) else {
            return Cow::Borrowed(body);
        };
        self.heard.insert(sender, (source, now));
        self.apply_renewed_identity(now, source);
        let recent = |at: Instant| now.saturating_duration_since(at) < self.config.timing.confirm_after / 2;
        swim::filter_message(body, |update| {
            let about = *update.id();
            if self.refuses(&about) {
                return UpdateVerdict::Drop;
            }
            let leaves =
                || self.view.get(about.id).is_some_and(|member| member.state == MemberState::Leaving);
            if update.state() == State::Alive || about.id == sender || leaves() {
                return UpdateVerdict::Accept;
            }
            let suspicion = |verdict| {
                if self.is_contradicted_by_echoes(sender, about.id) { UpdateVerdict::Drop } else { verdict }
            };
            if update.state() == State::Suspect {
                return suspicion(UpdateVerdict::Accept);
            }
            if self.heard.get(&about.id).is_some_and(|(identity, at)| *identity == about && recent(*at)) {
                return UpdateVerdict::Drop;
            }
            match self.swim.0.iter_membership_state().find(|member| *member.id() == about) {
                Some(member) if member.state() == State::Alive => suspicion(UpdateVerdict::Downgrade),
                Some(member)
                    if member.state() == State::Suspect
                        && self.suspected_since.get(&about.id).is_none_or(|since| recent(*since)) =>
                {
                    UpdateVerdict::Drop
                }
                _ => UpdateVerdict::Accept,
            }
        })
    }

    /// Applies a sender's renewed identity before foca sees the datagram.
    ///
    /// foca ignores datagrams addressed to our previous identity. Two members that renew at the same time, as after a
    /// partition, would otherwise keep addressing each other's old identities until both were confirmed down.
    fn apply_renewed_identity(&mut self, now: Instant, source: Identity) {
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

    /// Notifies a reachable peer that it is suspected (Lifeguard's "buddy system"). Gossip about the suspicion may have
    /// ended while the peer was unreachable. It would then be confirmed down although it acknowledges every probe.
    fn notify_if_suspected(&mut self, now: Instant, sender: MemberId) {
        if !self.view.get(sender).is_some_and(|member| member.suspected) {
            return;
        }
        let pause = self.config.timing.gossip_interval;
        if self.suspicion_notified.get(&sender).is_some_and(|at| now.saturating_duration_since(*at) < pause) {
            return;
        }
        let suspected =
            |member: &&foca::Member<Identity>| member.id().id == sender && member.state() == State::Suspect;
        let Some(suspected) = self.swim.0.iter_membership_state().find(suspected).cloned() else { return };
        self.suspicion_notified.insert(sender, now);
        self.send_contact(suspected.id().address, &Contact::Suspected(suspected));
    }

    /// Returns true if a datagram comes from a second process with the ID of this member or of a live peer.
    fn id_in_use(&self, sender: MemberId, from: SocketAddr, is_new_session: bool) -> bool {
        if sender == self.config.id {
            return true;
        }
        // A restart at a new address looks like a duplicate until the old process is suspected.
        is_new_session
            && self.view.get(sender).is_some_and(|member| member.address != from && !member.suspected)
    }

    fn handle_contact(&mut self, now: Instant, from: SocketAddr, sender: MemberId, contact: Contact) {
        match contact {
            Contact::Hello(hello) if hello.identity.id == sender => self.handle_hello(now, from, &hello),
            Contact::Welcome(welcome) if welcome.identity.id == sender => {
                self.handle_welcome(now, from, &welcome);
            }
            Contact::Hello(_) | Contact::Welcome(_) => self.counters.damaged += 1,
            Contact::Refused { nonce, by, reason } => {
                self.handle_refused(now, from, nonce, by, reason);
            }
            Contact::State(list) => self.receive_items(now, sender, &list),
            Contact::Translated { nonce, source } => self.handle_translated(now, from, nonce, source),
            Contact::Stale { newest } => self.supersede_session(now, newest),
            Contact::Suspected(suspected) => {
                // This message may only be about its receiver.
                if *suspected.id() == self.identity() && suspected.state() == State::Suspect {
                    self.drive(now, |swim, io| swim.apply_many(std::iter::once(suspected), false, io));
                }
            }
        }
    }
}
