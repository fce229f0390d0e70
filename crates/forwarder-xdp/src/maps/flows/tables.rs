//! A common interface to the flow tables, whose maps have different types and keys.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use phalanx_flow::{FlowEntry, FlowKey};

use crate::abi::{Key4, Written};
use crate::lock;
use crate::maps::syscalls::Map;

/// Looking up this many flows individually is still faster than walking even an empty table.
const MAX_CACHED_KEYS: usize = 1024;

/// A map of flows, independent of its key type.
pub(crate) trait Table {
    /// Looks up a flow.
    fn get(&self, key: &FlowKey) -> io::Result<Option<FlowEntry>>;
    /// Inserts or overwrites an entry.
    fn put(&self, key: &FlowKey, entry: &FlowEntry) -> io::Result<()>;
    /// Deletes an entry, and returns true if it existed.
    fn delete(&self, key: &FlowKey) -> io::Result<bool>;
    /// Reads the next batch of entries. See [`Map::batch`].
    fn batch(
        &self,
        cursor: Option<u32>,
        visitor: &mut dyn FnMut(&FlowKey, &FlowEntry),
    ) -> io::Result<Option<u32>>;
}

impl Table for Map<FlowKey, FlowEntry> {
    fn get(&self, key: &FlowKey) -> io::Result<Option<FlowEntry>> {
        self.get(key)
    }

    fn put(&self, key: &FlowKey, entry: &FlowEntry) -> io::Result<()> {
        self.put(key, entry)
    }

    fn delete(&self, key: &FlowKey) -> io::Result<bool> {
        self.delete(key)
    }

    fn batch(
        &self,
        cursor: Option<u32>,
        visitor: &mut dyn FnMut(&FlowKey, &FlowEntry),
    ) -> io::Result<Option<u32>> {
        self.batch(cursor, visitor)
    }
}

impl Table for Map<Key4, FlowEntry> {
    fn get(&self, key: &FlowKey) -> io::Result<Option<FlowEntry>> {
        self.get(&Key4::of(key))
    }

    fn put(&self, key: &FlowKey, entry: &FlowEntry) -> io::Result<()> {
        self.put(&Key4::of(key), entry)
    }

    fn delete(&self, key: &FlowKey) -> io::Result<bool> {
        self.delete(&Key4::of(key))
    }

    fn batch(
        &self,
        cursor: Option<u32>,
        visitor: &mut dyn FnMut(&FlowKey, &FlowEntry),
    ) -> io::Result<Option<u32>> {
        self.batch(cursor, &mut |key, entry| visitor(&key.flow(), entry))
    }
}

/// The number of times that the currently loaded program has written to each flow table.
#[derive(Debug)]
pub(crate) struct Writes {
    map: Map<u32, Written>,
    cpus: usize,
    /// Until this program is attached, its predecessor writes to the flow tables and the counts are meaningless.
    attached: AtomicBool,
}

impl Writes {
    pub(crate) fn new(map: Map<u32, Written>) -> io::Result<Self> {
        let cpus = aya::util::nr_cpus().map_err(|(_, error)| error)?;
        Ok(Self { map, cpus, attached: AtomicBool::new(false) })
    }

    pub(crate) fn set_attached(&self) {
        self.attached.store(true, Ordering::Relaxed);
    }

    fn of(&self, index: usize) -> Option<u64> {
        if !self.attached.load(Ordering::Relaxed) {
            return None;
        }
        let counts = self.map.per_cpu(self.cpus).ok()?;
        Some(counts.iter().map(|counts| counts[index]).fold(0, u64::wrapping_add))
    }
}

/// A flow table. A walk takes milliseconds however few flows there are. The keys of a sparse table are therefore
/// remembered and looked up individually, until the next write to the table.
#[derive(Debug)]
pub(crate) struct Flows<T> {
    pub(crate) table: T,
    writes: Arc<Writes>,
    /// This flow table's index in [`Written`].
    index: usize,
    /// The number of writes by the daemon.
    ours: AtomicU64,
    /// The number of entries that the program's count of the table's growth does not include, wrapping.
    uncounted: AtomicU64,
    key_cache: Mutex<Option<KeyCache>>,
}

/// All keys of a flow table that has few entries.
#[derive(Clone, Debug)]
struct KeyCache {
    /// The flow table's write count before the keys were collected.
    writes: u64,
    keys: Vec<FlowKey>,
}

/// The progress of a walk through a flow table.
#[derive(Debug, Default)]
pub(crate) struct Walk {
    cursor: Option<u32>,
    found: Option<KeyCache>,
}

impl Walk {
    /// Continues a walk at a position that [`Self::position`] returned.
    pub(crate) const fn at(position: Option<u32>) -> Self {
        Self { cursor: position, found: None }
    }

    pub(crate) const fn position(&self) -> Option<u32> {
        self.cursor
    }
}

impl<T: Table> Flows<T> {
    pub(crate) fn new(table: T, writes: &Arc<Writes>, index: usize) -> Self {
        let writes = Arc::clone(writes);
        Self {
            table,
            writes,
            index,
            ours: AtomicU64::new(0),
            uncounted: AtomicU64::new(0),
            key_cache: Mutex::default(),
        }
    }

    /// The number of writes by the program and the daemon, or `None` before the program is attached.
    pub(crate) fn writes(&self) -> Option<u64> {
        Some(self.writes.of(self.index)? + self.ours.load(Ordering::Acquire))
    }

    /// The number of entries, given the index in [`Written`] at which the program counts this table's growth.
    pub(crate) fn len(&self, growth: usize) -> usize {
        let len = self.writes.of(growth).unwrap_or(0).wrapping_add(self.uncounted.load(Ordering::Relaxed));
        // Concurrent changes of one flow by the program and the daemon can leave the count slightly off.
        usize::try_from(len.cast_signed()).unwrap_or(0)
    }

    /// Sets the number of entries. `growth` is as in [`Self::len`].
    pub(crate) fn set_len(&self, growth: usize, len: i64) {
        let uncounted = len.cast_unsigned().wrapping_sub(self.writes.of(growth).unwrap_or(0));
        self.uncounted.store(uncounted, Ordering::Relaxed);
    }

    /// Counts entries that the daemon added or, if `by` is negative, removed without the program.
    pub(crate) fn add_to_len(&self, by: i64) {
        self.uncounted.fetch_add(by.cast_unsigned(), Ordering::Relaxed);
    }
}

/// The type-erased interface of [`Flows`].
pub(crate) trait AnyFlows {
    /// Looks up a flow. See [`Table::get`].
    fn get(&self, key: &FlowKey) -> io::Result<Option<FlowEntry>>;
    /// Inserts or overwrites an entry. See [`Table::put`].
    fn put(&self, key: &FlowKey, entry: &FlowEntry) -> io::Result<()>;
    /// Removes a flow. See [`Table::delete`].
    fn delete(&self, key: &FlowKey) -> io::Result<bool>;
    /// Calls `visitor` for the next batch of entries, and returns true if more remain. Entries that are inserted
    /// concurrently may be missed, and moved ones may be seen twice.
    fn next_batch(&self, walk: &mut Walk, visitor: &mut dyn FnMut(&FlowKey, &FlowEntry)) -> io::Result<bool>;

    /// Calls `visitor` for every entry.
    fn each(&self, visitor: &mut dyn FnMut(&FlowKey, &FlowEntry)) -> io::Result<()> {
        let mut walk = Walk::default();
        while self.next_batch(&mut walk, visitor)? {}
        Ok(())
    }
}

impl<T: Table> AnyFlows for Flows<T> {
    fn get(&self, key: &FlowKey) -> io::Result<Option<FlowEntry>> {
        self.table.get(key)
    }

    fn put(&self, key: &FlowKey, entry: &FlowEntry) -> io::Result<()> {
        let put = self.table.put(key, entry);
        // Count after the write, so that a reader of the count either finds the entry or sees a different count later.
        self.ours.fetch_add(1, Ordering::Release);
        put
    }

    fn delete(&self, key: &FlowKey) -> io::Result<bool> {
        self.table.delete(key)
    }

    fn next_batch(&self, walk: &mut Walk, visitor: &mut dyn FnMut(&FlowKey, &FlowEntry)) -> io::Result<bool> {
        if walk.cursor.is_none() {
            let writes = self.writes();
            let key_cache = lock(&self.key_cache).clone();
            if let Some(key_cache) = key_cache.filter(|key_cache| Some(key_cache.writes) == writes) {
                for key in &key_cache.keys {
                    if let Some(entry) = self.get(key)? {
                        visitor(key, &entry);
                    }
                }
                return Ok(false);
            }
            walk.found = writes.map(|writes| KeyCache { writes, keys: Vec::new() });
        }
        let found = &mut walk.found;
        walk.cursor = self.table.batch(walk.cursor, &mut |key, entry| {
            visitor(key, entry);
            match found {
                Some(key_cache) if key_cache.keys.len() < MAX_CACHED_KEYS => key_cache.keys.push(*key),
                _ => *found = None,
            }
        })?;
        if walk.cursor.is_none() {
            *lock(&self.key_cache) = walk.found.take();
        }
        Ok(walk.cursor.is_some())
    }
}
