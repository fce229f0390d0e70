//! What a hand-off tells beside the packet, in as many bits as its header has: [`Arrival::meta`], and in [`Arrival::wire_version`] when the
//! connection began. A fragment's ports have the place of the latter, so that it tells of no record.
//!
//! ```text
//!  |       32       |   6   |   6    |   2   |    1    |  1   |    4    |   4    |     4      |     4     |
//!  | backend's name | asked | unable | state | renewed | said | silence | update | its entry  | its row's |
//! ```
//! The last two are sites: where the packet entered, and the one whose row the connection has: the record's.
//! Without a record the update says which sites were asked.

use super::records::Met;
use crate::WireVersion;
use crate::decide::Arrival;
use crate::entry::{FlowFlags, FlowState, TIMESTAMP_MS_BITS};
use crate::learn::FRESH_MS;

/// Births are given in steps of 2 ms: a header has so many bits for them.
const STEP: u64 = 1 << (TIMESTAMP_MS_BITS + 1);
const STEPS: u64 = 1 << 30;
/// So far ahead of ours the clocks of others may be, in steps; what seems to be born later is 24 days older.
const AHEAD: u64 = STEPS / 24;

/// The silence of a record is told in sixteenths of [`FRESH_MS`], and this means any longer one.
const SILENT: u8 = 15;
const SIXTEENTH_MS: u64 = FRESH_MS / 16;

/// More changes of a record than these are not told.
const MAX_UPDATE: u32 = 15;

/// See the module's doc.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub(super) struct Carried {
    /// The newest record met: the backend by name; 0: there is none.
    pub(super) backend: u32,
    /// Its birth.
    pub(super) created_at: u32,
    /// Places that were asked, each as a bit.
    pub(super) asked: u8,
    /// Those of them that cannot say more: without a lease, or without the record's backend.
    pub(super) unable: u8,
    /// Of the record: a [`FlowState`].
    pub(super) state: u8,
    /// Changes since birth.
    pub(super) update: u8,
    pub(super) silence: u8,
    /// It was not made by a first packet.
    pub(super) guessed: bool,
    /// The packet is a SYN, and the record that of its connection.
    pub(super) renewed: bool,
    /// Said by a member that decides by these rules: others say less ([`super::elders`]).
    pub(super) said: bool,
    /// Where the packet entered, by the number of the site; 0: sites do not count.
    pub(super) entry: u8,
    /// The site whose row its sender went by: where the record's connection began.
    pub(super) site: u8,
}

impl Carried {
    /// Of a packet from the wire.
    pub(super) const NOTHING: Self = Self {
        backend: 0,
        created_at: 0,
        asked: 0,
        unable: 0,
        state: 0,
        update: 0,
        silence: SILENT,
        guessed: false,
        renewed: false,
        said: false,
        entry: 0,
        site: 0,
    };

    /// What a packet carries that came like this.
    #[inline(always)]
    pub(super) fn of(arrival: &Arrival) -> Self {
        let (told, wire_version) = (arrival.meta, arrival.wire_version.0);
        if told == 0 {
            return Self::NOTHING;
        }
        let bits = |from: u32, mask: u8| (told >> from) as u8 & mask;
        Self {
            backend: if arrival.ports.is_some() { 0 } else { (told >> 32) as u32 },
            created_at: wire_version & WireVersion::CREATED_AT,
            asked: bits(26, 63),
            unable: bits(20, 63),
            state: bits(18, 3),
            update: bits(8, 15),
            silence: bits(12, 15),
            guessed: wire_version & WireVersion::RECOVERED != 0,
            renewed: bits(17, 1) != 0,
            said: true,
            entry: bits(4, 15),
            site: bits(0, 15),
        }
    }

    /// The two numbers that tell it.
    #[inline(always)]
    pub(super) const fn told(&self) -> (u64, WireVersion) {
        let has_ended = match FlowState::from_u8(self.state) {
            Some(state) => !state.is_live(),
            None => false,
        };
        let told = (self.backend as u64) << 32
            | (self.asked as u64) << 26
            | (self.unable as u64) << 20
            | (self.state as u64) << 18
            | (self.renewed as u64) << 17
            | 1 << 16
            | (self.silence as u64) << 12
            | (self.update as u64) << 8
            | (self.entry as u64) << 4
            | self.site as u64;
        let guessed = if self.guessed { WireVersion::RECOVERED } else { 0 };
        let ended = if has_ended { WireVersion::ENDED } else { 0 };
        (told, WireVersion(self.created_at | guessed | ended))
    }

    /// The same with a record, whose backend has this name.
    #[inline(always)]
    pub(super) fn with_record(self, backend: u32, met: &Met) -> Self {
        #[expect(clippy::cast_possible_truncation, reason = "cut to what there is room for")]
        Self {
            backend,
            created_at: (met.entry.created_at / STEP % STEPS) as u32,
            state: met.entry.flow_state() as u8,
            update: told_update(met.entry.update) as u8,
            silence: met.idle_time_ms.div_ceil(SIXTEENTH_MS).min(u64::from(SILENT)) as u8,
            guessed: met.entry.flags.has(FlowFlags::RECOVERED),
            ..self
        }
    }

    /// The birth of its record, without the site. `now` is that of what begins now.
    #[inline(always)]
    pub(super) fn born(&self, now: u64) -> u64 {
        let now = (now / STEP).wrapping_add(AHEAD);
        now.saturating_sub(now.wrapping_sub(u64::from(self.created_at)) % STEPS).wrapping_mul(STEP)
    }

    /// The silence of its record.
    #[inline(always)]
    pub(super) fn idle_time_ms(&self) -> u64 {
        if self.silence == SILENT { u64::MAX } else { u64::from(self.silence).wrapping_mul(SIXTEENTH_MS) }
    }
}

/// A birth as hand-offs tell it.
#[inline(always)]
pub(super) const fn whole(created_at: u64) -> u64 {
    created_at & !STEP.wrapping_sub(1)
}

/// As many changes as hand-offs tell.
#[inline(always)]
pub(super) fn told_update(update: u32) -> u32 {
    update.min(MAX_UPDATE)
}

/// A birth of `now` that is later than `other`, by a step at the least.
#[inline(always)]
pub(super) fn later_timestamp(now: u64, other: u64) -> u64 {
    whole(now).max(whole(other).wrapping_add(STEP))
}

/// The last birth before that one.
#[inline(always)]
pub(super) const fn earlier_timestamp(created_at: u64) -> u64 {
    whole(created_at).wrapping_sub(STEP)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_700_000_000_000 << TIMESTAMP_MS_BITS;
    const MS: u64 = 1 << TIMESTAMP_MS_BITS;

    fn arrived(created_at: u64, idle_time_ms: u64) -> Carried {
        let mut met = Met::NOTHING;
        (met.entry.created_at, met.idle_time_ms) = (created_at, idle_time_ms);
        let (told, wire_version) = Carried::NOTHING.with_record(7, &met).told();
        Carried::of(&Arrival { meta: told, wire_version, ..Arrival::WIRE })
    }

    #[test]
    fn a_birth_arrives_as_it_was_for_23_days_and_from_clocks_that_are_ahead() {
        let day = 86_400_000 * MS;
        for created_at in [NOW, NOW - 2 * MS, NOW - day, NOW - 23 * day, NOW + 1_000 * MS, NOW + day / 2] {
            assert_eq!(arrived(created_at, 0).born(NOW), whole(created_at));
        }
        assert_ne!(arrived(NOW - 25 * day, 0).born(NOW), whole(NOW - 25 * day));
    }

    #[test]
    fn all_that_is_carried_arrives() {
        let carried = Carried {
            backend: u32::MAX,
            created_at: 0x2aaa_aaaa,
            asked: 0b10_1010,
            unable: 0b01_0101,
            state: FlowState::Reset as u8,
            update: 9,
            silence: 6,
            guessed: true,
            renewed: true,
            said: true,
            entry: 15,
            site: 9,
        };
        let (told, wire_version) = carried.told();
        let arrival = Arrival { meta: told, wire_version, ..Arrival::WIRE };
        assert_eq!(Carried::of(&arrival), carried);
        assert_eq!(Carried::of(&Arrival::WIRE), Carried::NOTHING);
        let of_fragment = Carried::of(&Arrival { ports: Some([[1; 2]; 2]), ..arrival });
        assert_eq!((of_fragment.backend, of_fragment.asked), (0, carried.asked));
    }

    #[test]
    fn a_silence_never_arrives_shorter_than_it_was() {
        for idle_time_ms in [0, 1, 125, 126, 1_750] {
            let arrived = arrived(NOW, idle_time_ms).idle_time_ms();
            assert!(
                (idle_time_ms..idle_time_ms + SIXTEENTH_MS).contains(&arrived),
                "{idle_time_ms}: {arrived}"
            );
        }
        for idle_time_ms in [1_751, FRESH_MS, 1 << 40] {
            assert_eq!(arrived(NOW, idle_time_ms).idle_time_ms(), u64::MAX);
        }
    }

    #[test]
    fn births_are_later_by_a_step_whatever_the_clock_says() {
        assert_eq!(later_timestamp(NOW, 0), whole(NOW));
        assert_eq!(later_timestamp(NOW, NOW + MS), whole(NOW + MS) + STEP);
        assert!(earlier_timestamp(NOW) < whole(NOW));
    }
}
