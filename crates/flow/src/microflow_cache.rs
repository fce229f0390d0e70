//! The microflow cache: the backends of connections forwarded in the last second, found with one cache line access.
//!
//! ```text
//!  a line: 8 words of    |        42         |    1    |   15    |  6   |
//!                        | connection's tag  | cached  | backend | time |
//! ```
//! A record that was used within the last second is fresh (rule 1 in docs/contributing/design/decision.md), so words need no
//! updates. A word expires within a second. The next packet then goes through the full tables, which refreshes the
//! flow's record and picks up any changes. A new plan invalidates all words.
//!
//! A packet that starts or ends a connection, or arrives in a hand-off, removes the connection's word. Tags are bits of
//! a keyed hash: one new connection in 6 × 10¹¹ matches another connection's word.

use crate::BackendIndex;
use crate::decide::{Action, Arrival, Decision, Outcome};
use crate::entry::FlowState;
use crate::packet::{Fragment, Packet, PacketKind, tcp_flags};

/// The number of entries (one word each) in a line of the microflow cache, which is its associativity.
pub const WORDS_PER_LINE: usize = 8;

/// One set of the microflow cache, the size of a CPU cache line. An all-zero line is empty.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C, align(64))]
pub struct Line(pub [u64; WORDS_PER_LINE]);

/// Access to the words of a [`Line`]. In the kernel other CPUs change them at any time, which rules out a reference.
pub trait LineWords {
    /// Reads a word. `index` is below [`WORDS_PER_LINE`].
    fn get(&self, index: usize) -> u64;
    /// Writes a word. `index` is below [`WORDS_PER_LINE`].
    fn set(&mut self, index: usize, word: u64);
}

impl LineWords for Line {
    #[inline(always)]
    fn get(&self, index: usize) -> u64 {
        self.0.get(index).copied().unwrap_or(0)
    }

    #[inline(always)]
    fn set(&mut self, index: usize, word: u64) {
        if let Some(place) = self.0.get_mut(index) {
            *place = word;
        }
    }
}

/// The bit offsets of the fields in a microflow cache entry, which is one word.
const BACKEND_SHIFT: u32 = 6;
const CACHED_SHIFT: u32 = 21;
const TAG_SHIFT: u32 = 22;
/// A microflow cache entry can hold backend indexes below this limit.
const MAX_BACKENDS: u32 = 1 << (CACHED_SHIFT - BACKEND_SHIFT);

/// Time is counted in ticks of 256 ms. A word's time field holds the low bits, and the others are mixed into its tag.
const TICK_SHIFT: u32 = 8;
const TIME_MASK: u64 = (1 << BACKEND_SHIFT) - 1;
/// A microflow cache entry is valid for this many ticks.
const LIFETIME_TICKS: u64 = 4;

/// The line that holds a connection, in a microflow cache of `1 << bits` lines.
#[inline(always)]
pub const fn line_of(hash: u64, bits: u8) -> u32 {
    ((hash >> 32) << (bits & 31) >> 32) as u32
}

/// The lookup key for a connection at one moment: a word with only the tag and the time set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MicroflowKey(u64);

/// The result of a lookup in the microflow cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MicroflowEntry {
    /// The connection's backend, or [`BackendIndex::NONE`] for a miss.
    pub backend: BackendIndex,
    /// The backend came from a record in the flow cache, and not from the flow table.
    pub is_from_cache: bool,
}

impl MicroflowKey {
    /// The key for the connection with this flow hash. `plans` counts the forwarding plans installed so far.
    #[inline(always)]
    pub const fn new(hash: u64, plans: u32, now_ms: u64) -> Self {
        let ticks = now_ms >> TICK_SHIFT;
        let tag = hash ^ (ticks >> BACKEND_SHIFT) ^ (plans as u64) << 20;
        Self(tag << TAG_SHIFT | ticks & TIME_MASK)
    }

    #[inline(always)]
    const fn is_in(self, word: u64) -> bool {
        (word ^ self.0) >> TAG_SHIFT == 0
    }

    #[inline(always)]
    const fn is_fresh(self, word: u64) -> bool {
        self.0.wrapping_sub(word) & TIME_MASK < LIFETIME_TICKS
    }

    /// Looks the connection up in `line`.
    #[inline(always)]
    pub fn find(self, line: &impl LineWords) -> MicroflowEntry {
        let mut found = 0;
        for index in 0..WORDS_PER_LINE {
            let word = line.get(index);
            if self.is_in(word) {
                found = word;
                break;
            }
        }
        if found != 0 && self.is_fresh(found) { MicroflowEntry::of(found) } else { MicroflowEntry::MISS }
    }

    /// Stores the connection's backend with the current time. Does nothing if all words of the line are in use by other
    /// connections.
    #[inline(always)]
    pub fn insert(self, line: &mut impl LineWords, to: MicroflowEntry) {
        if to.backend.0 >= MAX_BACKENDS {
            return;
        }
        let new = self.0 | (to.backend.0 as u64) << BACKEND_SHIFT | (to.is_from_cache as u64) << CACHED_SHIFT;
        for index in 0..WORDS_PER_LINE {
            if self.is_in(line.get(index)) {
                line.set(index, new);
                return;
            }
        }
        for index in 0..WORDS_PER_LINE {
            let word = line.get(index);
            if !self.is_fresh(word) || word == 0 {
                line.set(index, new);
                return;
            }
        }
    }

    /// Removes the connection from `line`.
    #[inline(always)]
    pub fn remove(self, line: &mut impl LineWords) {
        for index in 0..WORDS_PER_LINE {
            if self.is_in(line.get(index)) {
                line.set(index, 0);
            }
        }
    }
}

impl MicroflowEntry {
    /// The result of a lookup that found nothing.
    pub const MISS: Self = Self { backend: BackendIndex::NONE, is_from_cache: false };

    #[inline(always)]
    const fn of(word: u64) -> Self {
        let backend = (word >> BACKEND_SHIFT) as u32 & (MAX_BACKENDS - 1);
        Self { backend: BackendIndex(backend), is_from_cache: word >> CACHED_SHIFT & 1 != 0 }
    }

    /// Whether the lookup was a hit.
    #[inline(always)]
    pub const fn is_some(self) -> bool {
        self.backend.0 != BackendIndex::NONE.0
    }
}

/// Whether the microflow cache may decide this packet from the wire. It may not if the packet is a fragment, or starts
/// or ends a connection.
#[inline(always)]
pub const fn is_eligible(packet: &Packet) -> bool {
    let is_mid_flow = match packet.kind {
        PacketKind::Tcp { flags } => flags & (tcp_flags::FIN | tcp_flags::RST) == 0,
        PacketKind::Datagram => true,
        _ => false,
    };
    is_mid_flow && matches!(packet.fragment, Fragment::Whole)
}

/// Whether this decision may be stored in the microflow cache. It may not if other members also hand off packets of the
/// connection, because the record must then see every packet. Nor has a word room for a source number.
#[inline(always)]
pub const fn is_cacheable(packet: &Packet, arrival: &Arrival, decision: &Decision) -> bool {
    is_eligible(packet)
        && !decision.has_source
        && arrival.hops == 0
        && matches!(decision.outcome, Outcome::Hit | Outcome::CacheHit)
        && matches!(decision.action, Action::Update | Action::UpdateCache)
        && decision.event.is_none()
        && decision.entry.state == FlowState::Established as u8
        && !decision.entry.has_requester()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TO: MicroflowEntry =
        MicroflowEntry { backend: BackendIndex(MAX_BACKENDS - 1), is_from_cache: true };
    const NOW_MS: u64 = 1_234_567_890;

    fn filled_line() -> Line {
        let mut line = Line::default();
        MicroflowKey::new(77, 5, NOW_MS).insert(&mut line, TO);
        line
    }

    #[test]
    fn connection_is_found_for_one_second_only() {
        let line = filled_line();
        assert_eq!(MicroflowKey::new(77, 5, NOW_MS).find(&line), TO);
        assert_eq!(MicroflowKey::new(77, 5, NOW_MS + 768).find(&line), TO);
        // The time field wraps every 16 s.
        for later_ms in (1_024..60_000).step_by(32) {
            assert!(!MicroflowKey::new(77, 5, NOW_MS + later_ms).find(&line).is_some(), "{later_ms} ms");
        }
        assert!(!MicroflowKey::new(78, 5, NOW_MS).find(&line).is_some(), "another connection");
        assert!(!MicroflowKey::new(77, 6, NOW_MS).find(&line).is_some(), "another plan");
    }

    #[test]
    fn connection_occupies_one_word_until_removed() {
        let mut line = filled_line();
        let key = MicroflowKey::new(77, 5, NOW_MS);
        let other = MicroflowEntry { backend: BackendIndex(3), is_from_cache: false };
        key.insert(&mut line, other);
        assert_eq!(key.find(&line), other);
        assert_eq!(line.0.iter().filter(|word| **word != 0).count(), 1);
        key.remove(&mut line);
        assert_eq!(line, Line::default());
    }

    #[test]
    fn full_line_accepts_a_connection_once_a_word_expires() {
        let mut line = Line::default();
        for hash in 0..9 {
            MicroflowKey::new(hash, 0, NOW_MS).insert(&mut line, TO);
        }
        let known = |line: &Line, now_ms| {
            (0..10).filter(|hash| MicroflowKey::new(*hash, 0, now_ms).find(line).is_some()).count()
        };
        assert_eq!(known(&line, NOW_MS), WORDS_PER_LINE);
        MicroflowKey::new(9, 0, NOW_MS + 2_000).insert(&mut line, TO);
        assert_eq!(known(&line, NOW_MS + 2_000), 1);
    }

    #[test]
    fn backend_index_too_large_for_a_word_is_not_stored() {
        let mut line = Line::default();
        MicroflowKey::new(77, 5, NOW_MS)
            .insert(&mut line, MicroflowEntry { backend: BackendIndex(MAX_BACKENDS), is_from_cache: false });
        assert_eq!(line, Line::default());
    }
}
