//! Converts the pinned maps of earlier releases, without touching the flow tables.
//!
//! Each conversion pins a copy in one step. Programs that are still attached keep the originals, and neither is written
//! until those programs have been replaced, so a start that fails can be repeated.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use aya::maps::MapData;

use crate::abi::{BACKEND_KEYS, Backend, FailedKey, SLOTS, ServiceKey, ServiceValue};
use crate::map_syscalls::{self, ARRAY, HASH, Map, Plain};
use crate::pins::max_entries;
use crate::slot_table::{self, block};

/// The slot table of releases 0.1 and 0.2, with one hash slot in each element. Its pin stays until their programs have
/// been replaced.
pub(crate) const WIDE_SLOT_TABLE: &str = "SLOT_TABLE";

/// Brings the maps in `directory` to the current sizes and formats. `services` is the capacity of `SERVICES`.
pub(crate) fn migrate(directory: &Path, services: u32) -> io::Result<()> {
    enlarge::<ServiceKey, ServiceValue>(directory, "SERVICES", HASH, services)?;
    enlarge::<FailedKey, u32>(directory, "FAILED", HASH, BACKEND_KEYS)?;
    enlarge::<u32, Backend>(directory, "BACKENDS", ARRAY, BACKEND_KEYS)?;
    pack_slot_table(directory)
}

/// Replaces a map with a copy that has room for `entries`, if it is smaller.
fn enlarge<K: Plain, V: Plain>(directory: &Path, name: &str, kind: u32, entries: u32) -> io::Result<()> {
    if max_entries(&directory.join(name)).is_some_and(|present| present >= entries) {
        return Ok(());
    }
    let (mut keys, mut values) = (Vec::new(), Vec::new());
    open::<K, V>(directory, name)?.each(&mut |key, value| {
        keys.push(*key);
        values.push(*value);
    })?;
    let larger = Map::create(kind, name, entries, 0)?;
    larger.put_all(&keys, &values)?;
    pin(directory, name, &larger)
}

/// Copies the blocks that services refer to from a [`WIDE_SLOT_TABLE`], if there is one. It replaces any packed table,
/// which would be from before a downgrade.
fn pack_slot_table(directory: &Path) -> io::Result<()> {
    let Some(entries) = max_entries(&directory.join(WIDE_SLOT_TABLE)) else { return Ok(()) };
    let wide = open::<u32, u32>(directory, WIDE_SLOT_TABLE)?;
    let mut used = BTreeSet::new();
    open::<ServiceKey, ServiceValue>(directory, "SERVICES")?
        .each(&mut |_, service| used.extend([service.block, service.earlier]))?;
    let blocks = entries / SLOTS;
    let packed = slot_table::create(blocks)?;
    for index in used.range(..blocks) {
        // An ordinary array reads like a per-CPU one with a single CPU.
        block::write(&packed, *index as usize, &wide.per_cpu_range(index * SLOTS, SLOTS as usize, 1)?)?;
    }
    pin(directory, slot_table::NAME, &packed)
}

fn open<K: Plain, V: Plain>(directory: &Path, name: &str) -> io::Result<Map<K, V>> {
    Map::new(&MapData::from_pin(directory.join(name)).map_err(io::Error::other)?)
}

fn pin<K: Plain, V: Plain>(directory: &Path, name: &str, map: &Map<K, V>) -> io::Result<()> {
    let staged = directory.join(format!("{name}-new"));
    let _ = std::fs::remove_file(&staged);
    map_syscalls::pin_at(map.fd(), &staged)?;
    std::fs::rename(staged, directory.join(name))
}
