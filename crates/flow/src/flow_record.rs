//! The replicated record of a flow, and the order that decides between two records.

use core::cmp::Ordering;

use crate::key::TCP;
use crate::{BackendId, FlowEntry, FlowFlags, FlowKey, FlowState, Handshake, Method};

/// A flow as members replicate it. Unlike a [`FlowEntry`], it has a backend id instead of an index, and an idle time
/// instead of clock readings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record {
    /// The flow.
    pub key: FlowKey,
    /// The backend that has the connection.
    pub backend: BackendId,
    /// The record's creation time, from a hybrid logical clock. 0 means that it has no timestamp yet, and sorts as the
    /// newest. See [`FlowEntry::created_at`].
    pub created_at: u64,
    /// The number of state changes since the record was created. See [`FlowEntry::update`].
    pub update: u32,
    /// The flow's state.
    pub state: FlowState,
    /// Bits of [`FlowFlags`]. Those in [`FlowFlags::LOCAL`] are ignored when received.
    pub flags: FlowFlags,
    /// The milliseconds since the record's sender last saw a packet of the flow.
    pub idle_ms: u32,
    /// With source NAT, the [block](crate::position::Position::block) that the server has acknowledged last. It changes
    /// without a new version.
    pub block: u16,
}

impl Record {
    /// The fields that order this record among the records of its flow.
    pub const fn version(&self) -> Version {
        Version {
            tcp: self.key.protocol == TCP,
            recovered: self.flags.has(FlowFlags::RECOVERED),
            state: self.state,
            created_at: self.created_at,
            update: self.update,
        }
    }

    /// Whether the connection is [dormant](FlowFlags::DORMANT).
    pub const fn is_dormant(&self) -> bool {
        self.flags.has(FlowFlags::DORMANT)
    }

    /// Whether the flow is established and not dormant.
    pub const fn is_active(&self) -> bool {
        matches!(self.state, FlowState::Established) && !self.is_dormant()
    }

    /// Whether the client of a flow with source NAT has sent its FIN, and the server is not known to have finished. The
    /// record may be dormant.
    pub const fn is_half_closed(&self) -> bool {
        matches!(self.state, FlowState::Closing) && self.backend.uses(Method::Snat)
    }

    /// Whether the flow is active or [half-closed](Self::is_half_closed), and so becomes dormant instead of expiring.
    pub const fn may_become_dormant(&self) -> bool {
        self.is_active() || self.is_half_closed() && !self.is_dormant()
    }

    /// The version that follows this one, as the daemon stores it when it changes the record.
    #[must_use]
    pub const fn next_version(&self) -> Self {
        Self { update: self.update.wrapping_add(1), flags: self.flags.with(FlowFlags::LOCAL, false), ..*self }
    }

    /// The [next version](Self::next_version), as a packet of the client would leave it: neither idle nor dormant.
    #[must_use]
    pub const fn refreshed(&self) -> Self {
        let next = self.next_version();
        Self { flags: next.flags.with(FlowFlags::DORMANT, false), idle_ms: 0, ..next }
    }

    /// How far the connection's handshake has come.
    pub const fn handshake(&self) -> Handshake {
        Handshake::of(self.state, self.update, self.backend.uses(Method::Snat))
    }

    /// Whether this record is replaced by `incoming`, a record of the same flow.
    pub fn is_replaced_by(&self, incoming: &Self) -> bool {
        self.version().is_replaced_by(incoming.version(), self.backend.cmp(&incoming.backend))
    }
}

/// The result of inserting a record into a flow table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Upserted {
    /// The flow table now has the record.
    Applied,
    /// The flow table has the same record or a newer one ([`Version`]); nothing changed.
    Stale,
    /// The flow table is full and the flow was not in it; nothing changed.
    Full,
    /// The member does not know the record's backend; nothing changed.
    UnknownBackend,
}

/// The fields that order two records of one flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Version {
    /// The flow begins with a handshake, so a different creation time means that the tuple was reused.
    pub tcp: bool,
    /// The record is a guess: no first packet created it.
    pub recovered: bool,
    /// The flow's state.
    pub state: FlowState,
    /// The creation time, from a hybrid logical clock. 0: no timestamp yet.
    pub created_at: u64,
    /// The number of state changes since the record was created.
    pub update: u32,
}

impl Version {
    /// The version of `entry`, which belongs to the flow `key`.
    #[inline(always)]
    pub const fn of(key: &FlowKey, entry: &FlowEntry) -> Self {
        let (recovered, state) = (entry.flags.has(FlowFlags::RECOVERED), entry.flow_state());
        Self {
            tcp: key.protocol == TCP,
            recovered,
            state,
            created_at: entry.created_at,
            update: entry.update,
        }
    }

    /// Whether `incoming` replaces this record of the same flow. All members reach the same result for any two records.
    ///
    /// The criteria are, in this order: a record created by a SYN beats a guess; the creation time; the lower backend;
    /// the later update; and, if two members updated the record concurrently, the more advanced state.
    ///
    /// Of two records created by SYNs the later one wins: the client has reused the tuple, and a member that still has
    /// the earlier connection has missed that. Of two guesses or UDP records the earlier one wins, because it has
    /// forwarded packets for longer.
    ///
    /// There is one exception: a guess that is newer than an ended connection replaces it, because the tuple was reused
    /// and that record was lost. Together with a third, earlier record that is still live, this forms a cycle. The
    /// cycle ends when the live record meets the ended one.
    ///
    /// `backends` is this record's [`BackendId`] compared with the incoming one's. Indexes cannot be compared, because
    /// they are local.
    pub fn is_replaced_by(self, incoming: Self, backends: Ordering) -> bool {
        // A record without a timestamp (0) is the newest: the subtraction wraps it to the largest value.
        let by_creation_time = incoming.created_at.wrapping_sub(1).cmp(&self.created_at.wrapping_sub(1));
        let has_ended = |record: Self| record.tcp && !record.state.is_live();
        match (self.recovered, incoming.recovered) {
            (false, true) => return has_ended(self) && by_creation_time == Ordering::Greater,
            (true, false) => return !has_ended(incoming) || by_creation_time != Ordering::Less,
            _ => {}
        }
        match (by_creation_time, backends) {
            (Ordering::Greater, _) => self.tcp && !self.recovered,
            (Ordering::Less, _) => !self.tcp || self.recovered,
            (Ordering::Equal, Ordering::Equal) => {
                (incoming.update, incoming.state) > (self.update, self.state)
            }
            (Ordering::Equal, backends) => backends == Ordering::Greater,
        }
    }
}
