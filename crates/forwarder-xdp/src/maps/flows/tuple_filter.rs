//! Builds the tuple filter ([`crate::abi::tuple_filter`]) during a SYN flood, so that a SYN skips the lookups in the
//! main flow table and the flow cache. At other times the filter is off, and writers do not update it.
//!
//! ```text
//!  off ── the guard is active ──► filling ── all tables scanned ──► complete
//!   ▲                                                                  │
//!   └──────────────────────────── after 30 s ──────────────────────────┘
//! ```
//! Invariant: a complete filter has every key of those tables. Removed flows stay in it until it is rebuilt, so without
//! a daemon it only becomes less selective.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering, fence};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use aya::maps::MapData;
use phalanx_flow::FlowKey;
use phalanx_flow::syn_flood::period_of;
use phalanx_forwarder::engine::TableLimits;

use crate::abi::tuple_filter::{FIRST_WORD, SIZE_FOR_READERS, SIZE_FOR_WRITERS, position_of};
use crate::maps::array_mapping::ArrayMapping;
use crate::maps::grace_period::wait_for_packets;
use crate::maps::syscalls::Map;
use crate::maps::{Kind, Maps, now_ms};

/// With this many keys in a word, 3 % of unknown tuples pass the filter. A larger filter would leave the CPU's cache.
const KEYS_PER_WORD: usize = 8;
/// Limits the filter to 128 MiB.
const MAX_WORDS: usize = 1 << 24;
/// How long a filter is used. Building one takes tenths of a second for a million flows.
const LIFETIME: Duration = Duration::from_secs(30);
/// The interval between checks for a flood.
const CHECK_INTERVAL_MS: u64 = 500;

/// Returns the number of entries in `FILTER`.
pub(crate) fn entries(limits: &TableLimits) -> u32 {
    FIRST_WORD + limits.flows.saturating_add(limits.cached).div_ceil(KEYS_PER_WORD).clamp(1, MAX_WORDS) as u32
}

/// The memory-mapped filter.
#[derive(Debug)]
pub(crate) struct TupleFilter(ArrayMapping);

impl TupleFilter {
    pub(crate) fn open(map: &MapData) -> io::Result<Self> {
        let entries = map.info().map_err(io::Error::other)?.max_entries();
        ArrayMapping::open(&Map::new(map)?, 0, entries as usize).map(Self)
    }

    /// Runs `write`, which stores `key` in a table that the filter covers.
    pub(crate) fn with_key<T>(&self, key: &FlowKey, write: impl FnOnce() -> T) -> T {
        // The daemon may be preempted or killed right after the write.
        self.add(key);
        let result = write();
        // If the filter was turned on meanwhile, either its scan finds the entry or this call finds it on.
        self.add(key);
        result
    }

    fn add(&self, key: &FlowKey) {
        fence(Ordering::SeqCst);
        if self.word(SIZE_FOR_WRITERS).load(Ordering::SeqCst) != 0 {
            self.set_bits(key);
        }
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.word(SIZE_FOR_READERS).load(Ordering::SeqCst) != 0
    }

    /// Fills the filter, which must be off, and lets the program consult it.
    fn build(&self, maps: &Maps) -> io::Result<()> {
        // A packet may still be reading the previous filter.
        wait_for_packets();
        self.0.words()[FIRST_WORD as usize..].iter().for_each(|word| word.store(0, Ordering::Relaxed));
        self.word(SIZE_FOR_WRITERS).store(self.size(), Ordering::SeqCst);
        fence(Ordering::SeqCst);
        for (_, table) in maps.tables().into_iter().filter(|(kind, _)| *kind != Kind::HalfOpen) {
            table.each(&mut |key, _| self.set_bits(key))?;
        }
        self.word(SIZE_FOR_READERS).store(self.size(), Ordering::SeqCst);
        Ok(())
    }

    fn turn_off(&self) {
        self.word(SIZE_FOR_READERS).store(0, Ordering::SeqCst);
        self.word(SIZE_FOR_WRITERS).store(0, Ordering::SeqCst);
    }

    fn set_bits(&self, key: &FlowKey) {
        // SAFETY: a key has the size of five words, and no implicit padding.
        let words = unsafe { std::mem::transmute::<FlowKey, [u64; 5]>(*key) };
        let (index, bits) = position_of(words, self.size());
        self.word(index).fetch_or(bits, Ordering::SeqCst);
    }

    fn size(&self) -> u64 {
        self.0.words().len() as u64 - u64::from(FIRST_WORD)
    }

    fn word(&self, index: u32) -> &AtomicU64 {
        &self.0.words()[index as usize]
    }
}

/// Runs one thread for the lifetime of each filter.
#[derive(Debug, Default)]
pub(crate) struct FilterBuilder {
    next_check_ms: u64,
    thread: Option<JoinHandle<()>>,
    /// Dropping it ends the filter's lifetime early.
    keep: Option<Sender<()>>,
}

impl FilterBuilder {
    /// Starts to build a filter if there is none and the SYN flood guard is active.
    pub(crate) fn poll(&mut self, maps: &Arc<Maps>, cpus: usize) {
        let now_ms = now_ms();
        if now_ms < self.next_check_ms || self.thread.as_ref().is_some_and(|thread| !thread.is_finished()) {
            return;
        }
        self.next_check_ms = now_ms + CHECK_INTERVAL_MS;
        let syns = maps.cpu_syns.per_cpu(cpus).unwrap_or_default();
        if syns.iter().any(|cpu| period_of(now_ms) < cpu.active_until) {
            let (maps, (keep, ended)) = (Arc::clone(maps), channel());
            let builder = std::thread::Builder::new().name("phalanx-filter".to_owned());
            (self.thread, self.keep) = (builder.spawn(move || run(&maps, &ended)).ok(), Some(keep));
        }
    }

    /// Has the thread turn the filter off, without waiting for it.
    pub(crate) fn stop(&mut self) {
        self.keep = None;
    }
}

fn run(maps: &Maps, ended: &Receiver<()>) {
    if let Err(error) = maps.filter.build(maps) {
        tracing::warn!(%error, "cannot build the tuple filter; SYNs are looked up in the flow tables");
    }
    let _ = ended.recv_timeout(LIFETIME);
    maps.filter.turn_off();
}
