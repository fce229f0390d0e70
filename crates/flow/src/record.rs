//! What members tell each other of a flow, and which of two such records stays.

use core::cmp::Ordering;

use crate::key::TCP;
use crate::{BackendId, FlowEntry, FlowFlags, FlowKey, FlowState};

/// One flow as members tell each other of it: the table's entry with the backend by name and ages instead of clock readings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record {
    /// The flow.
    pub key: FlowKey,
    /// Who has the connection.
    pub backend: BackendId,
    /// As [`FlowEntry::created_at`].
    pub created_at: u64,
    /// As [`FlowEntry::update`].
    pub update: u32,
    /// How far the flow has come.
    pub state: FlowState,
    /// Bits of [`FlowFlags`]; those of [`FlowFlags::LOCAL`] are ignored from the wire.
    pub flags: FlowFlags,
    /// Milliseconds since a packet of the flow was last seen by whoever made this record.
    pub idle_ms: u32,
}

impl Record {
    /// What orders this record among those of its flow.
    pub const fn version(&self) -> Version {
        Version {
            tcp: self.key.protocol == TCP,
            recovered: self.flags.has(FlowFlags::RECOVERED),
            state: self.state,
            created_at: self.created_at,
            update: self.update,
        }
    }

    /// Whether this record is replaced by `incoming`, a record of the same flow.
    pub fn is_replaced_by(&self, incoming: &Self) -> bool {
        self.version().is_replaced_by(incoming.version(), self.backend.cmp(&incoming.backend))
    }
}

/// What became of a record that was given to a flow table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Upserted {
    /// It is in the table now.
    Applied,
    /// The table has the same record or a newer one ([`Version`]); nothing changed.
    Stale,
    /// The table is full and the flow was not in it; nothing changed.
    Full,
    /// The table's member knows no backend of that name; nothing changed.
    UnknownBackend,
}

/// What orders two records of one flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Version {
    /// The flow begins with a handshake: it has another birth only if its tuple was used again.
    pub tcp: bool,
    /// Not made by a SYN.
    pub recovered: bool,
    /// How far the flow has come.
    pub state: FlowState,
    /// Hybrid logical clock; 0: not stamped yet.
    pub created_at: u64,
    /// Changes since birth.
    pub update: u32,
}

impl Version {
    /// That of the entry of the flow `key`.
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

    /// Whether `incoming` replaces this one, when both are of one flow, from wherever they came.
    ///
    /// Of any two records the same one stays on every member: made by a SYN before recovered; then by birth; then the lower backend; of one birth
    /// and backend the later update, and of equal ones, which two members made at once, the state that is further on.
    /// But what was guessed after the birth of a connection that has ended takes that one's place: the tuple was used again, and the record of
    /// that is lost. (With a third record, from before and still alive, none of the three is the last; it goes where it meets the ended one.)
    ///
    /// Of connections that SYNs made the later birth stays: the client has used the tuple again, and whoever still has the connection
    /// before it, live or closing, has missed that. Of guesses and of datagrams, which say nothing of a beginning, the earlier one: by
    /// that one packets have been forwarded for longer.
    /// `backends` is this record's [`BackendId`] compared with the incoming one's, because indexes are local.
    pub fn is_replaced_by(self, incoming: Self, backends: Ordering) -> bool {
        // An unstamped record (0) is the newest of all: wrapping makes it the largest.
        let births = incoming.created_at.wrapping_sub(1).cmp(&self.created_at.wrapping_sub(1));
        let has_ended = |record: Self| record.tcp && !record.state.is_live();
        match (self.recovered, incoming.recovered) {
            (false, true) => return has_ended(self) && births == Ordering::Greater,
            (true, false) => return !has_ended(incoming) || births != Ordering::Less,
            _ => {}
        }
        match (births, backends) {
            (Ordering::Greater, _) => self.tcp && !self.recovered,
            (Ordering::Less, _) => !self.tcp || self.recovered,
            (Ordering::Equal, Ordering::Equal) => {
                (incoming.update, incoming.state) > (self.update, self.state)
            }
            (Ordering::Equal, backends) => backends == Ordering::Greater,
        }
    }
}
