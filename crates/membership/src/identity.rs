//! The identity under which a member appears in gossip.

use std::{fmt, net::SocketAddr};

use phalanx_flow::MemberId;
use serde::{Deserialize, Serialize};

/// Serialises a [`MemberId`] as a number, because `flow` does not depend on `serde`.
pub(crate) mod member_id {
    use phalanx_flow::MemberId;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(id: &MemberId, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u32(id.0)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<MemberId, D::Error> {
        u32::deserialize(deserializer).map(MemberId)
    }
}

/// A member's ID and address, with the counters that distinguish its restarts and rejoins.
///
/// `foca` keeps one entry per [`MemberId`]. Of two identities with the same ID, the higher boot wins, then the higher
/// generation. The address breaks ties between two processes that were given the same numbers by mistake.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Identity {
    /// The member's ID, which is stable across restarts.
    #[serde(with = "member_id")]
    pub id: MemberId,
    /// The data address and gossip port. Gossip uses the same address as hand-offs, so that probes test the packet
    /// path.
    pub address: SocketAddr,
    /// Increases with every start that lost the flow table. Peers treat a new boot as a crash followed by a join.
    pub boot: u64,
    /// Increases whenever SWIM renews the identity. The member keeps its state.
    pub generation: u32,
}

impl Identity {
    /// Returns true if `self` is a later identity than `other`.
    pub fn supersedes(&self, other: &Self) -> bool {
        (self.boot, self.generation, self.address) > (other.boot, other.generation, other.address)
    }

    /// Returns this identity with a generation above both its own and `generation`.
    #[must_use]
    pub(crate) fn renewed_beyond(self, generation: u32) -> Self {
        Self { generation: self.generation.max(generation).saturating_add(1), ..self }
    }
}

/// A boot that a member chose in order to supersede another is a multiple of this: a whole second.
const CHOSEN_BOOT_STEP: u64 = 1_000_000;

/// Returns a boot above `known` that [`start_time`] does not take for a reading of the clock.
pub(crate) const fn boot_after(known: u64) -> u64 {
    (known - known % CHOSEN_BOOT_STEP).saturating_add(CHOSEN_BOOT_STEP)
}

/// Returns the time at which a member started by its own clock, in microseconds since 1970. It is unknown if the member
/// had to supersede a later boot, as after its clock was corrected.
pub const fn start_time(boot: u64) -> Option<u64> {
    if boot.is_multiple_of(CHOSEN_BOOT_STEP) { None } else { Some(boot) }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "member {} at {} (boot {}, generation {})",
            self.id, self.address, self.boot, self.generation
        )
    }
}

impl foca::Identity for Identity {
    type Addr = MemberId;

    fn renew(&self) -> Option<Self> {
        Some(self.renewed_beyond(0))
    }

    fn addr(&self) -> MemberId {
        self.id
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        self.supersedes(adversary)
    }
}
