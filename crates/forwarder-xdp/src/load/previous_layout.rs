//! Imports the pinned maps of release 0.9, whose flow entries have no position.
//!
//! The maps of the forwarding plan have the same layout, so both directories pin the same ones, except for two that
//! are converted. The flows are copied twice:
//! while the previous programs still forward, and again once they are replaced, for what they have changed meanwhile.
//! Nothing of 0.9's is written until then, so a start that fails can be repeated with either release.

use std::cmp::Ordering;
use std::collections::{BTreeSet, HashMap};
use std::io;
use std::path::Path;
use std::sync::atomic;

use aya::maps::MapData;
use phalanx_flow::position::Position;
use phalanx_flow::source_nat::SourcePool;
use phalanx_flow::{FlowEntry, FlowKey, Version};

use crate::abi::half_open_set::SET_FLOWS;
use crate::abi::{Key4, NO_BLOCK, SERVICE_KEYS, SLOTS, ServiceMapKey, ServiceValue, VALUES_PER_WORD};
use crate::load::{checkpoint, pins};
use crate::maps::array_mapping::ArrayMapping;
use crate::maps::plan::slot_table;
use crate::maps::plan::slot_table::SlotMap;
use crate::maps::plan::slot_table::block::Encoded;
use crate::maps::syscalls::{Map, Plain};
use crate::maps::{CACHE, Maps, PINNED_MAPS, syscalls};

/// The directory of 0.9's maps.
const DIRECTORY: &str = "v7";

/// The pinned maps whose layout has changed.
const CHANGED_MAPS: [&str; 8] =
    ["FLOWS4", "FLOWS6", "HALF_OPEN", CACHE, "EVENTS", "COUNTERS", slot_table::NAME, SOURCE_POOLS];

/// A hash map in 0.9, with the same keys.
const SOURCE_POOLS: &str = "SOURCE_POOLS";

/// The words of a block of 0.9's slot table, each with the values of four hash slots.
const BLOCK_WORDS: usize = (SLOTS / VALUES_PER_WORD) as usize;

/// The map that gives a flow's backend index its meaning.
const BACKENDS: &str = "BACKENDS";

/// A flow entry of 0.9: the fields of [`FlowEntry`] before its position.
type Entry = [u64; 5];

/// A set of 0.9's half-open table.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
struct HalfOpenSet {
    header: [u32; 4],
    /// 0 for an empty position.
    numbers: [u32; SET_FLOWS],
    tags: [u16; SET_FLOWS],
    flows: [HalfOpenFlow; SET_FLOWS],
}

#[derive(Clone, Copy, Debug)]
#[repr(C)]
struct HalfOpenFlow {
    key: FlowKey,
    entry: Entry,
}

const _: () = assert!(size_of::<HalfOpenSet>() == 11 * 64);

// SAFETY: it is `#[repr(C)]`, consists of integers without padding, and is valid for any bit pattern.
unsafe impl Plain for HalfOpenSet {}

/// The flow tables that 0.9 has pinned.
pub(crate) struct PreviousFlows {
    flows4: Map<Key4, Entry>,
    flows6: Map<FlowKey, Entry>,
    half_open: Map<u32, HalfOpenSet>,
    /// The creation time and update counter of each flow that was copied.
    copied: HashMap<FlowKey, (u64, u32)>,
}

impl PreviousFlows {
    /// Opens 0.9's flow tables in `pins` if they have these sizes, and pins its other maps in the current directory too.
    /// `has_own_maps` says that this directory is complete, as it is after a start that failed.
    pub(crate) fn open(pins: &Path, sizes: &[(&str, u32)], has_own_maps: bool) -> io::Result<Option<Self>> {
        let previous = pins.join(DIRECTORY);
        let current = pins::tables(pins);
        if !pins::are_adoptable(&previous, sizes) {
            if previous.exists() && !has_own_maps {
                pins::warn_of_discard(&previous);
            }
            return Ok(None);
        }
        if !has_own_maps {
            let unchanged = PINNED_MAPS.into_iter().filter(|name| !CHANGED_MAPS.contains(name));
            for name in unchanged.chain([checkpoint::NAME]).filter(|name| previous.join(name).exists()) {
                syscalls::pin_at(&syscalls::open_path(&previous.join(name))?, &current.join(name))?;
            }
        }
        let backends = |directory: &Path| pins::info(&directory.join(BACKENDS)).map(|info| info.id());
        if backends(&previous) != backends(&current) {
            return Ok(None);
        }
        let map = |name| MapData::from_pin(previous.join(name)).map_err(io::Error::other);
        let slots = convert_slots(&Map::new(&map(slot_table::NAME)?)?, &Map::new(&map("SERVICES")?)?)?;
        pins::replace(slots.fd(), &current.join(slot_table::NAME))?;
        let pools = convert_pools(&Map::new(&map(SOURCE_POOLS)?)?)?;
        pins::replace(pools.fd(), &current.join(SOURCE_POOLS))?;
        Ok(Some(Self {
            flows4: Map::new(&map("FLOWS4")?)?,
            flows6: Map::new(&map("FLOWS6")?)?,
            half_open: Map::new(&map("HALF_OPEN")?)?,
            copied: HashMap::new(),
        }))
    }

    /// Copies the flows that are new or have changed since the last call, unless `maps` has a newer record.
    pub(crate) fn copy_to(&mut self, maps: &Maps) -> io::Result<()> {
        let mut copy = |key: &FlowKey, entry: &Entry| {
            let entry = with_position(*entry);
            let version = (entry.created_at, entry.update);
            if self.copied.insert(*key, version) == Some(version) {
                return;
            }
            let known = maps.entry(key);
            let is_newer =
                |known| Version::of(key, known).is_replaced_by(Version::of(key, &entry), Ordering::Equal);
            if known.as_ref().is_none_or(|(known, _)| is_newer(known)) {
                // The tables have the same capacity, so this fails only if the new programs have just filled one.
                maps.put(key, &entry, known.map(|(_, kind)| kind));
            }
        };
        // A flow moves from the half-open table to the main one, so this order cannot miss it.
        self.half_open.each(&mut |_, set| {
            for (flow, _) in set.flows.iter().zip(set.numbers).filter(|(_, number)| *number != 0) {
                copy(&flow.key, &flow.entry);
            }
        })?;
        self.flows4.each(&mut |key, entry| copy(&key.flow(), entry))?;
        self.flows6.each(&mut copy)
    }
}

/// Returns a slot table with the blocks that `services` name, under the same numbers.
fn convert_slots(previous: &SlotMap, services: &Map<ServiceMapKey, ServiceValue>) -> io::Result<SlotMap> {
    let mut numbers = BTreeSet::new();
    services.each(&mut |_, service| numbers.extend([service.block, service.earlier]))?;
    numbers.remove(&NO_BLOCK);
    let encode = |number: u32| {
        let block = ArrayMapping::open(previous, number as usize * BLOCK_WORDS, BLOCK_WORDS)?;
        let words = block.words().iter().map(|word| word.load(atomic::Ordering::Relaxed));
        let values =
            words.flat_map(|word| (0..VALUES_PER_WORD).map(move |at| (word >> (at * u16::BITS)) as u16));
        io::Result::Ok(Encoded::new(values.collect()))
    };
    // Each block is encoded twice, because all of them at once could take hundreds of megabytes.
    let mut size = numbers.last().map_or(1, |last| last + 1);
    let mut blocks = Vec::new();
    for number in numbers {
        let further = size..size + encode(number)?.pages() as u32 - 1;
        size = further.end;
        blocks.push([number].into_iter().chain(further).collect::<Vec<_>>());
    }
    let table = slot_table::create(size)?;
    blocks.iter().try_for_each(|pages| encode(pages[0])?.write(&table, pages))?;
    Ok(table)
}

fn convert_pools(previous: &Map<u32, SourcePool>) -> io::Result<Map<u32, SourcePool>> {
    let pools = Map::create(syscalls::ARRAY, SOURCE_POOLS, SERVICE_KEYS, 0)?;
    for key in previous.keys()? {
        pools.put(&key, &previous.get(&key)?.unwrap_or(SourcePool::NONE))?;
    }
    Ok(pools)
}

/// Converts an entry. Its block is unknown, so the server's next reply sets it.
const fn with_position(entry: Entry) -> FlowEntry {
    #[repr(C)]
    struct Grown(Entry, Position);
    const { assert!(std::mem::offset_of!(FlowEntry, position) == size_of::<Entry>()) };
    // SAFETY: both types have the position at the same offset, and the fields before it are valid for any bit pattern.
    unsafe { std::mem::transmute::<Grown, FlowEntry>(Grown(entry, Position::UNKNOWN)) }
}
