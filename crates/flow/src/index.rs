//! The index: where packets of a connection went within the last second, found in one cache line.
//!
//! ```text
//!  a line: 8 words of    |        42         |    1    |   13    |  8   |
//!                        | connection's tag  | learned | backend | time |
//! ```
//! What was forwarded by a record a second ago is right by rule 1 (docs/design/decision.md), so nobody need keep a word up to date. It ends by
//! itself, and then the next packet asks the tables, as all must now and then: there it is seen that the connection lives, and what else has
//! changed. A new plan makes all words nobody's.
//!
//! What begins or ends a connection, or was handed off, takes its word away. Tags are bits of a keyed hash: one new connection in 6 × 10¹¹
//! meets another's word.

use crate::BackendIndex;
use crate::decide::{Action, Arrival, Decision, Outcome};
use crate::entry::FlowState;
use crate::packet::{Fragment, Packet, PacketKind, tcp_flags};

/// Words of a line.
pub const PLACES: usize = 8;

/// A cache line of the index. Zeroes are an empty one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C, align(64))]
pub struct Line(pub [u64; PLACES]);

/// Where the parts of a word begin.
const BACKEND: u32 = 8;
const LEARNED: u32 = 21;
const TAG: u32 = 22;
/// Backends that have room in a word.
const BACKENDS: u32 = 1 << (LEARNED - BACKEND);

/// Time is counted in steps of 64 ms, of which a word has the low bits; the others are in its tag.
const STEP: u32 = 6;
const TIMES: u64 = (1 << BACKEND) - 1;
/// A word counts for so many steps.
const LIFE: u64 = 16;

/// Where a connection is looked for, among `1 << bits` lines.
#[inline(always)]
pub const fn line_of(hash: u64, bits: u8) -> u32 {
    ((hash >> 32) << (bits & 31) >> 32) as u32
}

/// A connection at one moment: its word, but for the backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sought(u64);

/// What the index says of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Found {
    /// To whom; [`BackendIndex::NONE`]: it says nothing.
    pub backend: BackendIndex,
    /// By a record that was learned, and not by the flow table's.
    pub is_learned: bool,
}

impl Sought {
    /// The connection with this hash, while so many plans have been in force.
    #[inline(always)]
    pub const fn new(hash: u64, plans: u32, now_ms: u64) -> Self {
        let steps = now_ms >> STEP;
        let tag = hash ^ (steps >> BACKEND) ^ (plans as u64) << 20;
        Self(tag << TAG | steps & TIMES)
    }

    #[inline(always)]
    const fn is_in(self, word: u64) -> bool {
        (word ^ self.0) >> TAG == 0
    }

    #[inline(always)]
    const fn is_fresh(self, word: u64) -> bool {
        self.0.wrapping_sub(word) & TIMES < LIFE
    }

    /// What the line says of it.
    #[inline(always)]
    pub fn find(self, line: &Line) -> Found {
        let mut found = 0;
        for word in line.0 {
            if self.is_in(word) {
                found = word;
                break;
            }
        }
        if found != 0 && self.is_fresh(found) { Found::of(found) } else { Found::NOTHING }
    }

    /// Notes that a packet went this way now. In a line that is full of connections in use it finds no room.
    #[inline(always)]
    pub fn note(self, line: &mut Line, to: Found) {
        if to.backend.0 >= BACKENDS {
            return;
        }
        let new = self.0 | (to.backend.0 as u64) << BACKEND | (to.is_learned as u64) << LEARNED;
        for word in &mut line.0 {
            if self.is_in(*word) {
                *word = new;
                return;
            }
        }
        for word in &mut line.0 {
            if !self.is_fresh(*word) || *word == 0 {
                *word = new;
                return;
            }
        }
    }

    /// Takes it out of the line.
    #[inline(always)]
    pub fn forget(self, line: &mut Line) {
        for word in &mut line.0 {
            if self.is_in(*word) {
                *word = 0;
            }
        }
    }
}

impl Found {
    /// Nothing.
    pub const NOTHING: Self = Self { backend: BackendIndex::NONE, is_learned: false };

    #[inline(always)]
    const fn of(word: u64) -> Self {
        let backend = (word >> BACKEND) as u32 & (BACKENDS - 1);
        Self { backend: BackendIndex(backend), is_learned: word >> LEARNED & 1 != 0 }
    }

    /// Whether it says anything.
    #[inline(always)]
    pub const fn is_some(self) -> bool {
        self.backend.0 != BackendIndex::NONE.0
    }
}

/// Whether the index can answer for such a packet from the wire: one that neither begins nor ends anything.
#[inline(always)]
pub const fn answers(packet: &Packet) -> bool {
    let goes_on = match packet.kind {
        PacketKind::Tcp { flags } => flags & (tcp_flags::FIN | tcp_flags::RST) == 0,
        PacketKind::Datagram => true,
        _ => false,
    };
    goes_on && matches!(packet.fragment, Fragment::Whole)
}

/// Whether it can for the next one, after this was decided of the last. Where others hand packets of the connection off as well, its record
/// has to see each.
#[inline(always)]
pub const fn is_noted(packet: &Packet, arrival: &Arrival, decision: &Decision) -> bool {
    answers(packet)
        && arrival.hops == 0
        && matches!(decision.outcome, Outcome::Hit | Outcome::CacheHit)
        && matches!(decision.action, Action::Update | Action::UpdateCache)
        && decision.event.is_none()
        && decision.entry.state == FlowState::Established as u8
        && !decision.entry.has_learner()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TO: Found = Found { backend: BackendIndex(8191), is_learned: true };
    const NOW_MS: u64 = 1_234_567_890;

    fn noted() -> Line {
        let mut line = Line::default();
        Sought::new(77, 5, NOW_MS).note(&mut line, TO);
        line
    }

    #[test]
    fn a_connection_is_found_for_a_second_and_never_again() {
        let line = noted();
        assert_eq!(Sought::new(77, 5, NOW_MS).find(&line), TO);
        assert_eq!(Sought::new(77, 5, NOW_MS + 900).find(&line), TO);
        // Its time comes round every 16 s.
        for later_ms in (1_024..60_000).step_by(32) {
            assert!(!Sought::new(77, 5, NOW_MS + later_ms).find(&line).is_some(), "{later_ms} ms");
        }
        assert!(!Sought::new(78, 5, NOW_MS).find(&line).is_some(), "another one");
        assert!(!Sought::new(77, 6, NOW_MS).find(&line).is_some(), "another plan");
    }

    #[test]
    fn a_connection_has_one_word_until_it_is_forgotten() {
        let mut line = noted();
        let sought = Sought::new(77, 5, NOW_MS);
        let other = Found { backend: BackendIndex(3), is_learned: false };
        sought.note(&mut line, other);
        assert_eq!(sought.find(&line), other);
        assert_eq!(line.0.iter().filter(|word| **word != 0).count(), 1);
        sought.forget(&mut line);
        assert_eq!(line, Line::default());
    }

    #[test]
    fn a_full_line_takes_a_new_connection_once_one_of_its_own_is_not_used() {
        let mut line = Line::default();
        for hash in 0..9 {
            Sought::new(hash, 0, NOW_MS).note(&mut line, TO);
        }
        let known = |line: &Line, now_ms| {
            (0..10).filter(|hash| Sought::new(*hash, 0, now_ms).find(line).is_some()).count()
        };
        assert_eq!(known(&line, NOW_MS), PLACES);
        Sought::new(9, 0, NOW_MS + 2_000).note(&mut line, TO);
        assert_eq!(known(&line, NOW_MS + 2_000), 1);
    }

    #[test]
    fn a_backend_without_room_in_a_word_is_not_noted() {
        let mut line = Line::default();
        Sought::new(77, 5, NOW_MS)
            .note(&mut line, Found { backend: BackendIndex(BACKENDS), is_learned: false });
        assert_eq!(line, Line::default());
    }
}
