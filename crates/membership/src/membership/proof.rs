//! Whether others hear us: the lease that follows from their answers, and another life where our datagrams may look old to them.

use std::time::Instant;

use phalanx_flow::MemberId;
use rand::RngExt;

use super::{HEARD, Membership, SLOW_ANSWERS};
use crate::echoes;
use crate::event::{Event, Warning};

impl Membership {
    /// Takes up fresh randomness from the operating system; to be called as often as the driver wakes.
    ///
    /// A machine that is put back to a snapshot, twice perhaps, has the memory of that time, our generator included. What is drawn from it
    /// alone would come out again, and with it the keys of datagrams.
    pub fn stir(&mut self, random: u64) {
        self.stirred = random;
    }

    /// Goes on under other datagram keys: this process may have been put back to an earlier time, as a clock that was set can mean.
    pub fn renew(&mut self, now: Instant) {
        self.catch_up(now);
        self.renew_life(now, 0);
        self.update(now);
    }

    /// A probe was answered: proof that others hear us, as of when it was sent.
    pub(super) fn answered(&mut self, now: Instant, number: foca::ProbeNumber, from: MemberId) {
        let Some(at) = self.pings.iter().position(|ping| ping.number == number && ping.to == from) else {
            return;
        };
        let Some(ping) = self.pings.remove(at) else { return };
        let lease = ping.at + self.config.timing.lease;
        self.lease = Some(self.lease.map_or(lease, |until| until.max(lease)));
        self.proven = self.proven.max(Some(ping.at));
        self.unheard = false;
        let round_trip = now.saturating_duration_since(ping.at);
        let apart = self.config.timing.probe_period / 2;
        let (slow, last) = self.slow_answers.entry(from).or_default();
        let counts = last.is_none_or(|last| now.saturating_duration_since(last) >= apart);
        if round_trip <= self.config.timing.probe_timeout / 2 {
            *slow = 0;
        } else if *slow <= SLOW_ANSWERS && counts {
            // A member that was stopped answers all at once what it was asked meanwhile: that is one slow answer, and no slow path.
            *last = Some(now);
            *slow += 1;
            if *slow == SLOW_ANSWERS {
                self.events.push_back(Event::Warning(Warning::SlowPath {
                    id: from,
                    round_trip,
                    probe_timeout: self.config.timing.probe_timeout,
                    profile: self.config.timing.name.clone(),
                }));
            }
        }
    }

    /// An echo was answered. In a site that is cut off most probes go to waste, so that a neighbour's echo keeps the lease going.
    /// It begins none: forwarders answer members that are held to be down, too.
    pub(super) fn echoed(&mut self, now: Instant, by: MemberId) {
        let (own, view) = (self.config.id, &self.view);
        if let Some(until) = self.lease.as_mut().filter(|until| now < **until)
            && view.are_neighbours(own, by)
            && !view.distrusts_itself
            && view.doubts_half(own)
        {
            *until = (*until).max(now + self.config.timing.lease.saturating_sub(echoes::TIMEOUT));
        }
    }

    pub(super) fn notice_unheard(&mut self, now: Instant) {
        let renewed_late = |until| now + self.config.timing.lease / 2 >= until;
        if !self.unheard && self.lease.is_some_and(renewed_late) {
            self.unheard = true;
            self.events.push_back(Event::Unheard);
            // If that is because our datagrams look like old ones they do so no more.
            self.renew_life(now, 0);
        }
    }

    /// Whether others answer us.
    fn is_heard(&self, now: Instant) -> bool {
        let lately = self.config.timing.probe_period * HEARD;
        self.proven.is_some_and(|at| now.saturating_duration_since(at) < lately)
    }

    /// Goes on under a life of which nobody has heard, later than `newest` and than the one before: with other datagram keys, and items that
    /// win over those that others have of us.
    pub(super) fn renew_life(&mut self, now: Instant, newest: u64) {
        let session = newest.max(self.seal.sealer.life().session).saturating_add(1);
        // No two processes that go on from one snapshot come here after the same number of nanoseconds.
        let passed = now.saturating_duration_since(self.started).as_nanos() as u64;
        let salt = self.rng.random::<u64>() ^ self.stirred ^ passed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.seal.renew(session, salt);
        self.publish(now);
    }

    /// Continues above a session of ours that others have seen.
    ///
    /// If it is the present one they have seen later datagrams of it than those we send: our machine was put back to a snapshot. Who says so
    /// may also be answering an old datagram that somebody has sent again; so it counts only while nobody hears us.
    pub(super) fn outlive(&mut self, now: Instant, newest: u64) {
        let session = self.seal.sealer.life().session;
        if newest > session || newest == session && !self.is_heard(now) {
            self.renew_life(now, newest);
            // What was sent under the old session was dropped.
            self.hello_soon(now);
        }
    }
}
