//! The metadata in a hand-off: the newest record that the packet has met, and the members that it has visited.
//!
//! [`Arrival::meta`] has this layout:
//!
//! ```text
//!  |      32      |    6    |     6     |   2   |    1    |    1    |     4     |   4    |     4      |    4     |
//!  | backend name | visited | abstained | state | renewed |    1    | idle time | update | entry site | row site |
//! ```
//! Without a record, the `update` bits hold the site cursor. [`Arrival::wire_version`] holds the record's creation time. The ports
//! of a fragment take that field's place in the header, so a fragment delivers no record.

use super::record_timestamp;
use crate::WireVersion;
use crate::cache_fill::FRESH_MS;
use crate::decide::Arrival;
use crate::entry::{FlowEntry, FlowFlags, FlowState};

/// The unit of the idle time in a hand-off's metadata.
const IDLE_UNIT_MS: u64 = FRESH_MS / 16;
/// The largest idle time, which stands for any longer one too.
const IDLE_LONG: u8 = 15;

/// The bit that every hand-off sets, so that its metadata differs from that of a packet from the wire.
const PRESENT: u64 = 1 << 16;

/// The update counter saturates at what its four bits can hold.
pub(super) const MAX_UPDATE: u32 = 15;

/// The decoded metadata of a hand-off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub(super) struct HandOffMeta {
    /// The record's backend, by its short name. 0: the hand-off has no record.
    pub(super) backend: u32,
    /// The record's creation time: see [`record_timestamp::to_wire`].
    pub(super) created_at: u32,
    /// The record's [`FlowState`].
    pub(super) state: u8,
    /// The record's update counter.
    pub(super) update: u8,
    /// The time since the flow's previous packet, in [`IDLE_UNIT_MS`].
    pub(super) idle_time: u8,
    /// The record is a guess ([`FlowFlags::RECOVERED`]): no first packet created it.
    pub(super) guessed: bool,
    /// The packet is a SYN, and the sender created the record for it (rule 6).
    pub(super) renewed: bool,
    /// The holders (owner and backups) that the packet has visited, as a bit mask of positions in the sender's rows.
    pub(super) visited: u8,
    /// The visited holders (owners or backups) that could not decide, for lack of a lease or of the record's backend.
    pub(super) abstained: u8,
    /// Rule 13 has asked the owners of all sites up to this number.
    pub(super) site_cursor: u8,
    /// The site where the packet entered the cluster. 0: rows do not depend on sites.
    pub(super) entry_site: u8,
    /// The site whose row the sender used. That is where the record's flow began. With source NAT: the record's
    /// source number.
    pub(super) row_site: u8,
}

impl HandOffMeta {
    /// The metadata of a packet that came from a router.
    pub(super) const EMPTY: Self = Self {
        backend: 0,
        created_at: 0,
        state: 0,
        update: 0,
        idle_time: IDLE_LONG,
        guessed: false,
        renewed: false,
        visited: 0,
        abstained: 0,
        site_cursor: 0,
        entry_site: 0,
        row_site: 0,
    };

    /// Unpacks the metadata of a received hand-off. The module's documentation has the layout.
    #[inline(always)]
    pub(super) fn decode(arrival: &Arrival) -> Self {
        let (meta, version) = (arrival.meta, arrival.wire_version.0);
        if meta == 0 {
            return Self::EMPTY;
        }
        let bits = |from: u32, mask: u8| (meta >> from) as u8 & mask;
        // A fragment's ports take the place of the record's creation time, so its record is unusable.
        let backend = if arrival.ports.is_some() { 0 } else { (meta >> 32) as u32 };
        let (update, site_cursor) = if backend == 0 { (0, bits(8, 15)) } else { (bits(8, 15), 0) };
        Self {
            backend,
            created_at: version & WireVersion::CREATED_AT,
            state: bits(18, 3),
            update,
            idle_time: bits(12, 15),
            guessed: version & WireVersion::RECOVERED != 0,
            renewed: bits(17, 1) != 0,
            visited: bits(26, 63),
            abstained: bits(20, 63),
            site_cursor,
            entry_site: bits(4, 15),
            row_site: bits(0, 15),
        }
    }

    /// The values of [`Arrival::meta`] and [`Arrival::wire_version`].
    #[inline(always)]
    pub(super) const fn encode(&self) -> (u64, WireVersion) {
        let has_ended = match FlowState::from_u8(self.state) {
            Some(state) => !state.is_live(),
            None => false,
        };
        let meta = (self.backend as u64) << 32
            | (self.visited as u64) << 26
            | (self.abstained as u64) << 20
            | (self.state as u64) << 18
            | (self.renewed as u64) << 17
            | PRESENT
            | (self.idle_time as u64) << 12
            | ((self.update | self.site_cursor) as u64) << 8
            | (self.entry_site as u64) << 4
            | self.row_site as u64;
        let guessed = if self.guessed { WireVersion::RECOVERED } else { 0 };
        let ended = if has_ended { WireVersion::ENDED } else { 0 };
        (meta, WireVersion(self.created_at | guessed | ended))
    }

    /// Metadata that holds only a record. `backend` is the short name of the entry's backend.
    #[inline(always)]
    pub(super) fn from_record(backend: u32, entry: &FlowEntry, idle_time_ms: u64) -> Self {
        #[expect(clippy::cast_possible_truncation, reason = "both values are capped at 15 first")]
        Self {
            backend,
            created_at: record_timestamp::to_wire(entry.created_at),
            state: entry.flow_state() as u8,
            update: entry.update.min(MAX_UPDATE) as u8,
            idle_time: idle_time_ms.div_ceil(IDLE_UNIT_MS).min(u64::from(IDLE_LONG)) as u8,
            guessed: entry.flags.has(FlowFlags::RECOVERED),
            ..Self::EMPTY
        }
    }

    /// The record's idle time, rounded up.
    #[inline(always)]
    pub(super) fn idle_time_ms(&self) -> u64 {
        if self.idle_time == IDLE_LONG {
            u64::MAX
        } else {
            u64::from(self.idle_time).wrapping_mul(IDLE_UNIT_MS)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::NO_ENTRY;

    const FULL: HandOffMeta = HandOffMeta {
        backend: u32::MAX,
        created_at: 0x2aaa_aaaa,
        state: FlowState::Reset as u8,
        update: 9,
        idle_time: 6,
        guessed: true,
        renewed: true,
        visited: 0b10_1010,
        abstained: 0b01_0101,
        site_cursor: 0,
        entry_site: 15,
        row_site: 9,
    };

    fn arrival(sent: &HandOffMeta) -> Arrival {
        let (meta, wire_version) = sent.encode();
        Arrival { meta, wire_version, ..Arrival::WIRE }
    }

    #[test]
    fn every_field_round_trips() {
        let without_record = HandOffMeta { backend: 0, update: 0, site_cursor: 5, ..FULL };
        for sent in [FULL, without_record] {
            assert_eq!(HandOffMeta::decode(&arrival(&sent)), sent);
        }
        assert_eq!(HandOffMeta::decode(&Arrival::WIRE), HandOffMeta::EMPTY);
    }

    #[test]
    fn a_fragment_delivers_its_visited_holders_but_no_record() {
        let received = HandOffMeta::decode(&Arrival { ports: Some([[1; 2]; 2]), ..arrival(&FULL) });
        assert_eq!((received.backend, received.visited), (0, FULL.visited));
    }

    #[test]
    fn the_idle_time_is_never_rounded_down() {
        let received = |idle_time_ms| {
            HandOffMeta::decode(&arrival(&HandOffMeta::from_record(7, &NO_ENTRY, idle_time_ms)))
                .idle_time_ms()
        };
        for sent in [0, 1, 125, 126, 1_750] {
            assert!((sent..sent + IDLE_UNIT_MS).contains(&received(sent)), "{sent}: {}", received(sent));
        }
        for sent in [1_751, FRESH_MS, 1 << 40] {
            assert_eq!(received(sent), u64::MAX);
        }
    }
}
