//! Outgoing transfer tables, and the rate limit that they share.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_flow::position::UNKNOWN_BLOCK;
use phalanx_flow::{MemberId, Record};

use super::aged;
use super::tombstones::CreationTimes;
use crate::codec::{MAX_ITEMS, encode_chunk};

/// Maximum number of unacknowledged chunks per peer: enough for 3 million records per second on a 10 ms path.
pub(super) const CHUNK_WINDOW: usize = 32;
/// A chunk has at most a twentieth of a second's records, so that pacing is smooth.
const CHUNKS_PER_SECOND: u32 = 20;
/// Maximum number of records in a chunk, so that the buffers that process it fit in the CPU's L2 cache.
const MAX_CHUNK: u32 = 1024;
const _: () = assert!(MAX_CHUNK as usize <= MAX_ITEMS);

/// The progress of a transfer to one member, in records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransferProgress {
    /// The receiver.
    pub to: MemberId,
    /// Sent at least once.
    pub sent: usize,
    /// Applied in the receiver's forwarder, or refused by it.
    pub acked: usize,
    /// Of `acked`, those the receiver refused (its flow table is full, or it cannot reach the backend).
    pub refused: usize,
    /// All records of the transfer.
    pub total: usize,
}

/// Records to send. They stay in place until all of them are acknowledged.
#[derive(Debug)]
struct Table {
    records: Vec<Record>,
    /// When their idle times were read.
    at: Instant,
    /// For the receiver's flow cache instead of its flow table.
    cache: bool,
}

/// A part of a transfer table that was sent.
#[derive(Debug)]
pub(super) struct Chunk {
    table: Arc<Table>,
    /// Indexes into the transfer table's records.
    indexes: Vec<u32>,
}

impl Chunk {
    pub(super) fn len(&self) -> usize {
        self.indexes.len()
    }

    /// The chunk's records for the flow table, in order. Empty if the chunk is for a flow cache.
    pub(super) fn records(&self) -> impl Iterator<Item = &Record> {
        let indexes = if self.table.cache { &[][..] } else { &self.indexes[..] };
        indexes.iter().map(|index| &self.table.records[*index as usize])
    }

    /// The records that the receiver has stored, given the indexes that it refused.
    pub(super) fn held(&self, refused: &BTreeSet<u16>) -> impl Iterator<Item = &Record> {
        (0_u16..).zip(self.records()).filter(|(index, _)| !refused.contains(index)).map(|(_, record)| record)
    }

    fn encode(&self, id: u64, now: Instant, carries_blocks: bool) -> Vec<u8> {
        let Table { records, at, cache } = &*self.table;
        let passed_ms = aged(0, *at, now);
        let records = self.indexes.iter().map(|index| {
            let mut record = records[*index as usize];
            record.idle_ms = record.idle_ms.saturating_add(passed_ms);
            if !carries_blocks {
                record.block = UNKNOWN_BLOCK;
            }
            (record, *cache)
        });
        encode_chunk(id, records)
    }
}

/// An encoded chunk.
pub(super) struct Encoded {
    pub(super) bytes: Vec<u8>,
    pub(super) records: usize,
}

/// The transfer table for one peer.
#[derive(Debug, Default)]
pub(super) struct Transfer {
    /// Transfer tables with unsent records. `next` is the index of the first unsent record in the first table.
    queue: VecDeque<Arc<Table>>,
    next: usize,
    inflight: BTreeMap<u64, Chunk>,
    resend: BTreeSet<u64>,
    /// The peer is not a backup of any of these records in the current row table.
    is_ahead: bool,
    sent: usize,
    acked: usize,
    refused: usize,
    total: usize,
}

impl Transfer {
    pub(super) fn new() -> Self {
        Self { is_ahead: true, ..Self::default() }
    }

    /// Adds records. `is_ahead` means that the peer is not a backup of any of them in the current row table.
    pub(super) fn add(&mut self, at: Instant, records: Vec<Record>, cache: bool, is_ahead: bool) {
        self.total += records.len();
        self.is_ahead &= is_ahead;
        self.queue.push_back(Arc::new(Table { records, at, cache }));
    }

    /// Handles a switch to another row table.
    pub(super) fn handle_switch(&mut self) {
        self.is_ahead = false;
    }

    /// Whether all acknowledgements of this transfer come ahead of a switch.
    pub(super) fn is_ahead(&self) -> bool {
        self.is_ahead
    }

    pub(super) fn is_done(&self) -> bool {
        self.queue.is_empty() && self.inflight.is_empty()
    }

    /// The unacknowledged records for the peer's flow table.
    pub(super) fn records(&self) -> impl Iterator<Item = &Record> {
        let begins = std::iter::once(self.next).chain(std::iter::repeat(0));
        let queued = self.queue.iter().zip(begins).filter(|(table, _)| !table.cache);
        let queued = queued.flat_map(|(table, begin)| &table.records[begin..]);
        queued.chain(self.inflight.values().flat_map(Chunk::records))
    }

    /// Records not acknowledged yet.
    pub(super) fn remaining(&self) -> usize {
        self.total - self.acked
    }

    pub(super) fn progress(&self, to: MemberId) -> TransferProgress {
        TransferProgress { to, sent: self.sent, acked: self.acked, refused: self.refused, total: self.total }
    }

    /// Marks all chunks in flight for retransmission.
    pub(super) fn handle_disconnected(&mut self) {
        self.resend.extend(self.inflight.keys());
    }

    /// The number of unsent records in the first transfer table. A chunk never spans two tables.
    fn available(&self) -> usize {
        self.queue.front().map_or(0, |table| table.records.len() - self.next)
    }

    /// Takes up to `max` records from the first transfer table, skipping flows that have ended.
    fn take(&mut self, max: usize, ended: &CreationTimes) -> Option<Chunk> {
        let table = Arc::clone(self.queue.front()?);
        let mut indexes = Vec::with_capacity(max.min(self.available()));
        while indexes.len() < max
            && let Some(record) = table.records.get(self.next)
        {
            let seen = || {
                let idle = Duration::from_millis(record.idle_ms.into());
                table.at.checked_sub(idle).unwrap_or(table.at)
            };
            if !ended.is_empty() && ended.rejects(&record.key, record.created_at, seen()).is_some() {
                self.sent += 1;
                self.acked += 1;
            } else {
                // The cast is lossless in practice: a transfer table of 2^32 records would take 344 GB.
                indexes.push(self.next as u32);
            }
            self.next += 1;
        }
        if self.next == table.records.len() {
            self.queue.pop_front();
            self.next = 0;
        }
        (!indexes.is_empty()).then_some(Chunk { table, indexes })
    }

    /// Whether there is a chunk to send, ignoring the rate limit.
    pub(super) fn wants_to_send(&self) -> bool {
        !self.resend.is_empty() || (!self.queue.is_empty() && self.inflight.len() < CHUNK_WINDOW)
    }

    /// The next chunk, or `None` if there is none or the rate limit is reached. A new chunk takes its id from
    /// `next_id`.
    pub(super) fn poll_chunk(
        &mut self,
        now: Instant,
        pace: &mut Pacer,
        next_id: &mut u64,
        ended: &CreationTimes,
        carries_blocks: bool,
    ) -> Option<Encoded> {
        if let Some(&id) = self.resend.first() {
            let chunk = self.inflight.get(&id)?;
            if !pace.take(now, chunk.len()) {
                return None;
            }
            self.resend.remove(&id);
            return Some(Encoded { bytes: chunk.encode(id, now, carries_blocks), records: chunk.len() });
        }
        // Loop, because all remaining flows of a transfer table may have ended.
        while self.wants_to_send() && pace.take(now, pace.chunk().min(self.available())) {
            let Some(chunk) = self.take(pace.chunk(), ended) else { continue };
            let id = *next_id;
            *next_id += 1;
            self.sent += chunk.len();
            let encoded = Encoded { bytes: chunk.encode(id, now, carries_blocks), records: chunk.len() };
            self.inflight.insert(id, chunk);
            return Some(encoded);
        }
        None
    }

    /// Handles the acknowledgement of a chunk. Returns the chunk, or `None` if it is not in flight.
    pub(super) fn handle_ack(&mut self, id: u64, refused: &BTreeSet<u16>) -> Option<Chunk> {
        let chunk = self.inflight.remove(&id)?;
        self.resend.remove(&id);
        self.acked += chunk.len();
        self.refused += refused.len().min(chunk.len());
        Some(chunk)
    }
}

/// A token bucket over all transfers of one member, in records.
#[derive(Debug)]
pub(super) struct Pacer {
    rate: u32,
    /// Records that may be sent, in billionths.
    tokens: u128,
    at: Instant,
}

/// One record in the unit of [`Pacer::tokens`]: a rate in records per second times nanoseconds gives it exactly.
const RECORD: u128 = 1_000_000_000;

impl Pacer {
    pub(super) fn new(now: Instant, rate: NonZeroU32) -> Self {
        let mut pace = Self { rate: rate.get(), tokens: 0, at: now };
        // Start with a twentieth of a second's records, but at most one full frame.
        pace.tokens = u128::from((rate.get() / CHUNKS_PER_SECOND).clamp(1, MAX_ITEMS as u32)) * RECORD;
        pace
    }

    /// Records in one chunk.
    pub(super) fn chunk(&self) -> usize {
        (self.rate / CHUNKS_PER_SECOND).clamp(1, MAX_CHUNK) as usize
    }

    /// The bucket size: two chunks, or the tokens that accrue while the caller sleeps for a twentieth of a second.
    fn capacity(&self) -> u128 {
        (2 * self.chunk() as u128).max(u128::from(self.rate / CHUNKS_PER_SECOND)) * RECORD
    }

    fn refill(&mut self, now: Instant) {
        let passed = now.saturating_duration_since(self.at).as_nanos();
        self.at = self.at.max(now);
        self.tokens = (self.tokens + passed * u128::from(self.rate)).min(self.capacity());
    }

    fn take(&mut self, now: Instant, records: usize) -> bool {
        self.refill(now);
        let cost = records as u128 * RECORD;
        if self.tokens < cost {
            return false;
        }
        self.tokens -= cost;
        true
    }

    /// The time when the bucket has tokens for a whole chunk.
    pub(super) fn next_timeout(&self) -> Instant {
        let missing = (self.chunk() as u128 * RECORD).saturating_sub(self.tokens);
        let wait = missing.div_ceil(u128::from(self.rate));
        self.at + Duration::from_nanos(u64::try_from(wait).unwrap_or(u64::MAX / 2))
    }
}
