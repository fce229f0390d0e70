//! The adapter for foca, the SWIM library.

use std::{
    borrow::Cow,
    time::{Duration, Instant},
};

use foca::{Header, Member, Message, Notification, PostcardCodec, ProbeNumber, Runtime, State, Timer};
use phalanx_flow::MemberId;
use rand::{RngExt, SeedableRng, rngs::StdRng};

use crate::{
    config::Timing,
    crypto::ENCRYPTION_OVERHEAD,
    identity::Identity,
    item::SharedItems,
    wire::{KIND_FOCA, MAX_DATAGRAM_BYTES, PREFIX_BYTES},
};

use super::{Membership, PINGS_KEPT, SwimBox, Task};

pub(crate) type Swim = foca::Foca<Identity, PostcardCodec, StdRng, SharedItems>;

/// The outputs that foca produces while it handles one input.
#[derive(Debug, Default)]
pub(crate) struct Io {
    pub(crate) sends: Vec<(Identity, Vec<u8>)>,
    pub(crate) timers: Vec<(Timer<Identity>, Duration)>,
    /// Probes sent.
    pub(crate) pings: Vec<(ProbeNumber, MemberId)>,
    /// Acknowledgements received from the probed member itself.
    pub(crate) acks: Vec<(ProbeNumber, MemberId)>,
    /// Acknowledgements of indirect probes. Those begin after the probe timeout, so they show no round-trip time.
    pub(crate) forwarded_acks: Vec<(ProbeNumber, MemberId)>,
    pub(crate) failed_probes: u64,
    pub(crate) renewals: u64,
}

impl Runtime<Identity> for Io {
    fn notify(&mut self, notification: Notification<'_, Identity>) {
        match notification {
            Notification::DataSent(Header { dst, message: Message::Ping(number), .. }) => {
                self.pings.push((*number, dst.id));
            }
            Notification::DataReceived(Header { src, message: Message::Ack(number), .. }) => {
                self.acks.push((*number, src.id));
            }
            Notification::DataReceived(Header {
                message: Message::ForwardedAck { origin, probe_number },
                ..
            }) => self.forwarded_acks.push((*probe_number, origin.id)),
            Notification::ProbeFailed(..) => self.failed_probes += 1,
            Notification::Rejoin(_) => self.renewals += 1,
            // foca has no notification for suspicions, so the view is read from its state after each input.
            _ => {}
        }
    }

    fn send_to(&mut self, to: Identity, data: &[u8]) {
        self.sends.push((to, data.to_vec()));
    }

    fn submit_after(&mut self, timer: Timer<Identity>, after: Duration) {
        self.timers.push((timer, after));
    }
}

/// Works around foca 2.0.0 telling a member that it is down although it refuted the suspicion in time.
///
/// `handle_timer(ChangeSuspectToDown)` sends `TurnUndead` even if the member's incarnation has advanced, and the
/// healthy member then abandons its identity. A real confirmation notifies `MemberDown` first, so this wrapper drops
/// sends that come without that notification.
struct Guard<'a> {
    io: &'a mut Io,
    down: bool,
}

impl Runtime<Identity> for Guard<'_> {
    fn notify(&mut self, notification: Notification<'_, Identity>) {
        self.down |= matches!(notification, Notification::MemberDown(_));
        self.io.notify(notification);
    }

    fn send_to(&mut self, to: Identity, data: &[u8]) {
        if self.down {
            self.io.send_to(to, data);
        }
    }

    fn submit_after(&mut self, timer: Timer<Identity>, after: Duration) {
        self.io.submit_after(timer, after);
    }
}

pub(crate) fn handle_timer(swim: &mut Swim, io: &mut Io, timer: Timer<Identity>) -> Result<(), foca::Error> {
    if matches!(timer, Timer::ChangeSuspectToDown { .. }) {
        swim.handle_timer(timer, Guard { io, down: false })
    } else {
        swim.handle_timer(timer, io)
    }
}

/// How long a down member is remembered, so that outdated updates about it are rejected and partitions can heal.
const REMEMBER_DOWN: Duration = Duration::from_secs(24 * 3600);

pub(crate) fn new(identity: Identity, timing: &Timing, rng: StdRng, items: SharedItems) -> Swim {
    let at_least_one =
        |count: usize| std::num::NonZeroUsize::new(count).unwrap_or(std::num::NonZeroUsize::MIN);
    let periodic =
        |frequency, members| Some(foca::PeriodicParams { frequency, num_members: at_least_one(members) });
    let config = foca::Config {
        probe_period: timing.probe_period,
        probe_rtt: timing.probe_timeout,
        num_indirect_probes: at_least_one(usize::from(timing.indirect_probes)),
        max_transmissions: std::num::NonZeroU8::new(timing.max_transmissions)
            .unwrap_or(std::num::NonZeroU8::MIN),
        suspect_to_down_after: timing.confirm_after,
        remove_down_after: Some(REMEMBER_DOWN),
        max_packet_size: at_least_one(MAX_DATAGRAM_BYTES - ENCRYPTION_OVERHEAD - PREFIX_BYTES),
        // Required for partitions to heal.
        notify_down_members: true,
        periodic_announce: periodic(Duration::from_secs(30), 1),
        periodic_announce_to_down_members: periodic(timing.retry_down, 2),
        periodic_gossip: periodic(timing.gossip_interval, 3),
    };
    foca::Foca::with_custom_broadcast(identity, config, rng, PostcardCodec, items)
}

/// Returns the sender named in the header of a foca message.
pub(crate) fn source(body: &[u8]) -> Option<Identity> {
    Some(header(body)?.0.src)
}

fn header(body: &[u8]) -> Option<(Header<Identity>, &[u8])> {
    postcard::take_from_bytes(body).ok()
}

/// The filter's verdict on one membership update.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UpdateVerdict {
    /// Apply the update.
    Accept,
    /// Turn `Down` into a suspicion, which the member can refute.
    Downgrade,
    /// Drop the update.
    Drop,
}

/// Filters the membership updates in a foca message. A malformed message is returned unchanged, for foca to reject.
pub(crate) fn filter_message(
    body: &[u8],
    filter: impl Fn(&Member<Identity>) -> UpdateVerdict,
) -> Cow<'_, [u8]> {
    rewrite_message(body, filter).map_or(Cow::Borrowed(body), Cow::Owned)
}

/// Rewrites a foca message, or returns `None` if nothing changes. The layout is the header, the number of updates, the
/// updates and the broadcasts (`Foca::handle_data`).
fn rewrite_message(body: &[u8], filter: impl Fn(&Member<Identity>) -> UpdateVerdict) -> Option<Vec<u8>> {
    let (header, after_header) = header(body)?;
    if header.message == Message::Broadcast {
        return None;
    }
    let (count, mut rest) = after_header.split_first_chunk()?;
    let count = u16::from_be_bytes(*count);
    let (mut left, mut changed) = (count, false);
    let mut updates = Vec::with_capacity(rest.len());
    for _ in 0..count {
        let (member, after): (Member<Identity>, &[u8]) = postcard::take_from_bytes(rest).ok()?;
        let verdict = filter(&member);
        changed |= verdict != UpdateVerdict::Accept;
        match verdict {
            UpdateVerdict::Accept => updates.extend_from_slice(&rest[..rest.len() - after.len()]),
            UpdateVerdict::Downgrade => {
                let suspected = Member::new(*member.id(), member.incarnation(), State::Suspect);
                updates = postcard::to_extend(&suspected, updates).ok()?;
            }
            UpdateVerdict::Drop => left -= 1,
        }
        rest = after;
    }
    let head = &body[..body.len() - after_header.len()];
    changed.then(|| [head, &left.to_be_bytes(), &updates, rest].concat())
}

/// Hashes foca's member list, to detect when the view must be rebuilt.
pub(crate) fn signature(swim: &Swim) -> u64 {
    swim.iter_membership_state().fold(swim.num_members() as u64, |sum, member| {
        let id = member.id();
        let mut mixed = u64::from(id.id.0) | (member.state() as u64) << 32 | u64::from(id.generation) << 34;
        for part in [id.boot, u64::from(id.address.port()), 1] {
            mixed = (mixed ^ part).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            mixed ^= mixed >> 29;
        }
        // A sum is independent of order, and foca shuffles its list.
        sum.wrapping_add(mixed)
    })
}

/// A probe in flight. Its send time gives the round-trip time and the start of the lease.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ping {
    pub(crate) number: ProbeNumber,
    pub(crate) to: MemberId,
    pub(crate) at: Instant,
}

impl Membership {
    /// Passes one input to foca and processes its outputs. Returns false if foca reported an error.
    pub(super) fn drive(
        &mut self,
        now: Instant,
        input: impl FnOnce(&mut Swim, &mut Io) -> Result<(), foca::Error>,
    ) -> bool {
        // An error is either bad input, which the caller counts, or an interrupted probe cycle, from which foca
        // recovers.
        let before = *self.swim.0.identity();
        let good = input(&mut self.swim.0, &mut self.io).is_ok();
        if before != *self.swim.0.identity() {
            // After an identity change, foca 2.0.0 stops probing until it receives input. If all peers are dead, none
            // would come.
            drop(self.swim.0.apply_many(std::iter::empty(), false, &mut self.io));
            // foca also renews the identity by itself, and the signature covers only the other members.
            self.rebuild = true;
        }
        let io = std::mem::take(&mut self.io);
        for (number, to) in io.pings {
            // Probe numbers wrap after 256 probes. An unanswered probe must not take the acknowledgement of a later one.
            self.pings.retain(|ping| ping.number != number);
            self.pings.push_back(Ping { number, to, at: now });
            if self.pings.len() > PINGS_KEPT {
                self.pings.pop_front();
            }
        }
        for (number, from) in io.acks {
            if let Some(sent_at) = self.handle_ack(number, from) {
                self.check_round_trip(now, from, sent_at);
            }
        }
        for (number, from) in io.forwarded_acks {
            self.handle_ack(number, from);
        }
        self.counters.failed_probes += io.failed_probes;
        self.counters.renewals += io.renewals;
        for (timer, after) in io.timers {
            let epoch = self.epoch;
            self.schedule(now + after, Task::Swim { epoch, timer });
        }
        for (to, bytes) in io.sends {
            if !self.refuses(&to) {
                self.send(to.address, KIND_FOCA, &bytes);
            }
        }
        good
    }

    pub(super) fn change_identity(&mut self, now: Instant, identity: Identity) {
        self.drive(now, |swim, io| swim.change_identity(identity, io));
    }

    /// Recreates foca with the next generation after all peers are lost. The old instance would gossip that they are
    /// down when the partition heals, and force them all to rejoin.
    pub(super) fn recreate_swim(&mut self) {
        let identity = self.identity().renewed_beyond(0);
        let rng = StdRng::seed_from_u64(self.rng.random());
        self.epoch = self.epoch.wrapping_add(1);
        self.swim = SwimBox(new(identity, &self.config.timing, rng, self.items.clone()));
        self.pings.clear();
        self.rebuild = true;
    }
}
