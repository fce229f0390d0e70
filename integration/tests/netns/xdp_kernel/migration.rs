//! Pinned maps with the sizes and the slot table of releases 0.1 and 0.2 are adopted with their flows.

use std::path::Path;

use aya::maps::{Array, HashMap as BpfHashMap, Map, MapData};

use super::slot_table::{assert_picks, plan, slots};
use super::*;

/// The capacity of `BACKENDS` and `FAILED` in those releases, and the number of blocks for one service.
const BACKEND_ENTRIES: u32 = 2 * 8192;
const BLOCKS: u32 = 11;
const SLOTS: u32 = 65_536;

type Backend = [u8; 56];

/// Replaces the maps in `tables` with those that an earlier release would have pinned. The only service has three backends.
fn pin_earlier_maps(tables: &Path) {
    let take = |name: &str| {
        let map = MapData::from_pin(tables.join(name)).expect(name);
        std::fs::remove_file(tables.join(name)).expect(name);
        map
    };
    let current = Array::<_, Backend>::try_from(Map::Array(take("BACKENDS"))).expect("an array");
    let mut backends = Array::<_, Backend>::create(BACKEND_ENTRIES, 0).expect("an array");
    for index in 0..BACKEND_ENTRIES {
        backends.set(index, current.get(&index, 0).expect("read"), 0).expect("write");
    }
    backends.pin(tables.join("BACKENDS")).expect("pin");

    for added in [
        "EXTENSIONS",
        "PORT_RANGES",
        "SOURCES",
        "NAT_REPLIES",
        "FRONT_REPLIES",
        "OWN_ADDRESSES",
        "SOURCE_POOLS",
        "SOURCE_INDEX",
    ] {
        take(added);
    }

    take("FAILED");
    let failed = BpfHashMap::<_, [u32; 3], u32>::create(BACKEND_ENTRIES, 0).expect("a hash map");
    failed.pin(tables.join("FAILED")).expect("pin");

    take("SLOT_BLOCKS");
    let mut wide = Array::<_, u32>::create(BLOCKS * SLOTS, 0).expect("an array");
    let values = slots(0, 3).expand(&|backend| backend.0);
    let services = Map::HashMap(MapData::from_pin(tables.join("SERVICES")).expect("SERVICES"));
    let services = BpfHashMap::<_, [u8; 20], [u32; 7]>::try_from(services).expect("a hash map");
    let blocks: HashSet<u32> = services.iter().map(|entry| entry.expect("read").1[0]).collect();
    for block in blocks.into_iter().filter(|block| *block < BLOCKS) {
        for (key, value) in (block * SLOTS..).zip(&values) {
            wide.set(key, value, 0).expect("write");
        }
    }
    wide.pin(tables.join("SLOT_TABLE")).expect("pin");
}

#[test]
fn maps_of_earlier_releases_are_converted_and_keep_their_flows() {
    let keep = open_directory();
    let file_system = Pins::mount(keep.path()).expect("a BPF file system");
    let pins = file_system.of(1);
    let limits = TableLimits { flows: 4096, half_open: 65_536, cached: 1024 };
    let mut site = start_pinned(limits, Some(pins.clone()));
    let three = plan(&[slots(0, 3)], None);
    // Each round installs an odd number of plans, so that each half of the maps is the active one once.
    for round in 0..2 {
        site.forwarder.set_next_hops(World::default().next_hops(site.interface));
        site.forwarder.install(three.clone()).expect("a plan");
        site.forwarder.install(three.clone()).expect("a plan");
        let flows = 10_000 + round * 50..10_050 + round * 50;
        site.process(flows.clone().map(syn).chain(flows.clone().map(ack)));
        let backends_of = |site: &VethForwarder| -> Vec<_> {
            flows.clone().map(|number| site.forwarder.get(&key(number)).expect("a record").backend).collect()
        };
        let before = backends_of(&site);
        site.forwarder.leave_attached();
        pin_earlier_maps(&pins.join("v7"));

        site.forwarder = forwarder(&site.netns, limits, Some(pins.clone()));
        assert_eq!(backends_of(&site), before);
        assert_picks(&site, round, 3);
        let entries = ["BACKENDS", "FAILED", "SLOT_TABLE"].map(|name| pinned_entries(&pins, name));
        assert_eq!(entries, [Some(65_536), Some(65_536), None]);
    }
}
