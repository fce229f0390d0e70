//! The sources that source NAT gives to flows (docs/contributing/design/source-nat.md).
//!
//! A flow's source port is the number of its row, so any member finds the holders of a reply's record. The flows of one
//! row and backend differ by their *source number*, which selects an address of the service's [`SourcePool`].

use crate::entry::{FlowEntry, FlowState, NO_ENTRY, SITES, site_of};
use crate::nat::{Endpoint, Side};
use crate::packet::{Packet, tcp_flags};
use crate::{FlowKey, FlowSeed, Handshake, MemberId, Record, flow_hash};

/// The ports below this one are privileged, and some servers trust them.
const FIRST_PORT: u16 = 1 << 10;

/// The position of an address's last byte in its little-endian number.
const LAST_BYTE_SHIFT: u32 = u128::BITS - u8::BITS;

/// The largest pool.
pub const MAX_POOL_SIZE: u8 = 16;

/// The [`FlowEntry::token`] of an unanswered record whose backend has another connection's socket at that source.
pub(crate) const OCCUPIED: u16 = 1;

/// The [`FlowEntry::token`] of an entry that [has the server's FIN](FlowEntry::has_server_fin). The tokens of cache fills
/// are odd.
const SERVER_FIN: u16 = 2;

/// The room for a copy of a SYN without data: IP and TCP headers of 60 bytes each, rounded up.
pub const SYN_COPY_BYTES: usize = 128;

/// The number of SYNs of which a forwarder keeps a copy. That covers 50 ms of 300,000 connections per second.
pub const SYN_COPIES: u32 = 1 << 14;

/// A service's source addresses, an aligned block of 8 or 16, and the segment size of its connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(C, align(8))]
pub struct SourcePool {
    /// The first address, IPv4-mapped for IPv4.
    pub first: [u8; 16],
    /// The number of addresses, or 0 if the service has no pool.
    pub size: u8,
    /// Padding, always zero.
    pub reserved: [u8; 5],
    /// The bound for [`clamp_mss`](crate::nat::clamp_mss), or 0 for none.
    pub mss: u16,
}

impl SourcePool {
    /// The pool of a service without source NAT.
    pub const NONE: Self = Self::new([0; 16], 0);

    /// The pool of `size` addresses from `first` on.
    pub const fn new(first: [u8; 16], size: u8) -> Self {
        Self { first, size, reserved: [0; 5], mss: 0 }
    }

    /// The source of the flow with this row and source number, if the pool has that number.
    ///
    /// A row that would get a privileged port uses the first address instead, and has the number in its port.
    #[inline(always)]
    pub const fn source(&self, row: u16, number: u8) -> Option<Endpoint> {
        if number == 0 || number >= self.size {
            return None;
        }
        let (offset, port) = if row < FIRST_PORT { (0, row | (number as u16) << 10) } else { (number, row) };
        // In the kernel, an address of which a single byte changes would be handled byte by byte.
        let address = (u128::from_le_bytes(self.first) | (offset as u128) << LAST_BYTE_SHIFT).to_le_bytes();
        Some(Endpoint { address, port: port.to_be_bytes() })
    }
}

/// A source on one backend, which at most one flow may use: the key of a forwarder's *source index*.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(C, align(8))]
pub struct SourceKey {
    /// The backend's address and port.
    pub backend: Endpoint,
    /// The flow's row.
    pub row: u16,
    /// The flow's source number.
    pub number: u8,
    /// Padding, always zero.
    pub reserved: [u8; 3],
}

const _: () = assert!(size_of::<SourceKey>() == 24 && size_of::<SourcePool>() == 24);

impl SourceKey {
    /// The key of this source.
    #[inline(always)]
    pub const fn new(backend: Endpoint, row: u16, number: u8) -> Self {
        Self { backend, row, number, reserved: [0; 3] }
    }

    /// The source that a reply is sent to, whose destination is in a pool of `pool_size` addresses. This inverts
    /// [`SourcePool::source`].
    #[inline(always)]
    pub const fn of_reply(reply: &FlowKey, pool_size: u8) -> Option<Self> {
        let port = u16::from_be_bytes(reply.destination_port);
        let (row, number) = match (u128::from_le_bytes(reply.destination) >> LAST_BYTE_SHIFT) as u8
            & pool_size.wrapping_sub(1)
        {
            0 => (port & (FIRST_PORT - 1), (port >> 10) as u8),
            offset => (port, offset),
        };
        if port < FIRST_PORT || number >= pool_size {
            return None;
        }
        Some(Self::new(Side::Source.of(reply), row, number))
    }
}

/// The source number in a record's creation time, or 0 if it has none. The bits are those that name a site with
/// `owner_site = "entry"`, which rules source NAT out.
#[inline(always)]
pub const fn number_of(created_at: u64) -> u8 {
    site_of(created_at)
}

/// Whether a record with this state and update counter waits for the backend to answer its SYN. Until it has, the socket at
/// the record's source may be an earlier connection's.
#[inline(always)]
pub(crate) const fn awaits_answer(state: FlowState, update: u32) -> bool {
    matches!(state, FlowState::HalfOpen) && !Handshake::of(state, update, true).is_answered()
}

/// A hash of a connection that outsiders cannot predict, because the hand-off `cookie` derives from the cluster key.
#[inline(always)]
pub fn secret_hash(FlowSeed([first, second]): FlowSeed, cookie: u64, key: &FlowKey, created_at: u64) -> u64 {
    flow_hash(FlowSeed([first ^ cookie, second ^ created_at]), key)
}

/// The sequence number of the SYN that probes the server of a connection with this [`secret_hash`].
#[inline(always)]
pub const fn probe_sequence(secret_hash: u64) -> u32 {
    (secret_hash >> u32::BITS) as u32
}

/// The bit by which a *harmless* probe's sequence number differs from the [`probe_sequence`]. Its answer never ends a
/// record. Members of 0.9 do not recognize that answer.
pub const HARMLESS_PROBE: u32 = 1;

/// The acknowledgment number of the SYN-ACK that probes the client of a connection with this [`secret_hash`]. A client
/// without a socket sends it back as the sequence number of its RST (RFC 9293 §3.10.7.1).
#[inline(always)]
pub const fn probe_acknowledgment(secret_hash: u64) -> u32 {
    secret_hash as u32
}

/// The sequence numbers that a member notes in its own entry of a flow. They are not replicated.
impl FlowEntry {
    /// Whether the entry has the sequence number of a SYN that the backend has not answered.
    #[inline(always)]
    pub const fn has_syn_sequence(&self) -> bool {
        self.state == FlowState::HalfOpen as u8 && self.requester.0 != 0 && !self.has_server_fin()
    }

    /// Whether the entry has the number that acknowledges the server's FIN. The FIN may have been forged.
    #[inline(always)]
    pub const fn has_server_fin(&self) -> bool {
        self.token == SERVER_FIN
    }

    /// The noted number. In the entry of an event [about a reply](crate::FlowEventKind::is_about_reply), the event's.
    #[inline(always)]
    pub const fn sequence(&self) -> u32 {
        self.requester.0
    }

    #[inline(always)]
    pub(crate) const fn set_sequence(&mut self, sequence: u32) {
        self.requester = MemberId(sequence);
    }

    /// Notes the server's FIN, which is in `packet`.
    #[inline(always)]
    pub(crate) const fn note_server_fin(&mut self, packet: &Packet) {
        self.token = SERVER_FIN;
        self.set_sequence(packet.tcp_sequence.wrapping_add(packet.payload_length as u32).wrapping_add(1));
    }

    /// Copies the server's FIN from another version of the same connection's entry, if that has one.
    #[inline(always)]
    pub const fn keep_server_fin(&mut self, other: &Self) {
        if other.has_server_fin() && other.created_at == self.created_at {
            self.token = SERVER_FIN;
            self.requester = other.requester;
        }
    }

    /// Whether, with the client's segment `packet`, the client has sent a FIN and has acknowledged the server's.
    #[inline(always)]
    pub(crate) const fn is_closed_by(&self, packet: &Packet) -> bool {
        let flags = packet.tcp_flags();
        self.has_server_fin()
            && flags & tcp_flags::ACK != 0
            && packet.tcp_acknowledgment == self.sequence()
            && (flags & tcp_flags::FIN != 0 || !self.flow_state().is_live() && packet.payload_length == 0)
    }
}

/// A creation time without a source number that is later than `created_at`. It is no later than the clock's `timestamp`
/// needs, because members advance their clocks to every record.
pub fn next_without_source(created_at: u64, timestamp: u64) -> u64 {
    (created_at | u64::from(SITES)).wrapping_add(1).max(timestamp)
}

/// Orders the flows that claim one source. The greater one has it: an answered flow, and of two such the later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Precedence(bool, u64);

impl Precedence {
    /// The precedence of a flow table entry.
    #[inline(always)]
    pub const fn of_entry(entry: &FlowEntry) -> Self {
        Self(!awaits_answer(entry.flow_state(), entry.update), entry.created_at)
    }

    /// The precedence of a record.
    pub const fn of_record(record: &Record) -> Self {
        Self(!awaits_answer(record.state, record.update), record.created_at)
    }
}

/// A source, and the flow that the source index names for it. It is scratch memory, like a
/// [`PacketContext`](crate::rules::PacketContext).
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub struct Claim {
    /// The source.
    pub source: SourceKey,
    /// The flow.
    pub key: FlowKey,
    /// The flow's entry in the flow table.
    pub entry: FlowEntry,
}

impl Claim {
    /// A claim that has not been looked up.
    pub const NEW: Self = Self {
        source: SourceKey::new(Endpoint { address: [0; 16], port: [0; 2] }, 0, 0),
        key: FlowKey::NONE,
        entry: NO_ENTRY,
    };
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;
    use crate::key::{TCP, mapped};

    #[test]
    fn each_source_is_unique_and_unprivileged_and_a_reply_names_it() {
        let backend = Endpoint { address: mapped([10, 0, 2, 21]), port: [0, 80] };
        for (last, size) in [(8, 8), (240, 16)] {
            let pool = SourcePool::new(mapped([10, 0, 3, last]), size);
            let mut seen = HashSet::new();
            for (row, number) in (0..=u16::MAX).flat_map(|row| (1..size).map(move |number| (row, number))) {
                let source = pool.source(row, number).unwrap();
                assert!(seen.insert(source) && u16::from_be_bytes(source.port) >= 1024);
                assert!((last..=last + (size - 1)).contains(&source.address[15]));
                let reply = FlowKey {
                    source: backend.address,
                    source_port: backend.port,
                    destination: source.address,
                    destination_port: source.port,
                    protocol: TCP,
                    ..FlowKey::NONE
                };
                assert_eq!(SourceKey::of_reply(&reply, size), Some(SourceKey::new(backend, row, number)));
                assert_eq!(SourceKey::of_reply(&reply, 0), None);
                assert_eq!(SourceKey::of_reply(&FlowKey { destination_port: [0, 22], ..reply }, size), None);
            }
            assert_eq!([0, size].map(|number| pool.source(2000, number)), [None; 2]);
        }
    }
}
