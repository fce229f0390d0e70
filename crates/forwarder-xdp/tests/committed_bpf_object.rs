//! Checks of the committed BPF object that need no privileges.

use std::path::{Path, PathBuf};

use phalanx_forwarder_xdp::Hook;
use phalanx_forwarder_xdp::abi::{ADMITTED, APPLY, ENTRY, PASS, STAGES};
use phalanx_forwarder_xdp::object::{OBJECT, OBJECT_SOURCES, bench_source_digest, source_digest};

/// The digest of the sources of the benchmark's reference programs.
const BENCH_SOURCES: &str = include_str!("../phalanx-xdp-bench.sources");

fn root() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
}

/// Returns true if the object contains `name` between NUL bytes, as its string table would.
fn has_symbol(name: &str) -> bool {
    let wanted: Vec<u8> = [&[0], name.as_bytes(), &[0]].concat();
    OBJECT.windows(wanted.len()).any(|bytes| bytes == wanted)
}

#[test]
fn objects_were_built_from_current_sources() {
    assert_eq!(source_digest(root()).unwrap(), OBJECT_SOURCES, "cargo xtask ebpf build");
    assert_eq!(bench_source_digest(root()).unwrap(), BENCH_SOURCES, "cargo xtask ebpf build");
}

/// Copies the sources that the digests cover to a temporary directory.
fn copied(name: &str) -> PathBuf {
    fn copy(from: &Path, to: &Path) {
        std::fs::create_dir_all(to).unwrap();
        for entry in std::fs::read_dir(from).unwrap() {
            let (path, to) = (entry.as_ref().unwrap().path(), to.join(entry.unwrap().file_name()));
            if path.is_dir() {
                copy(&path, &to);
            } else {
                std::fs::copy(&path, &to).unwrap();
            }
        }
    }
    let to = std::env::temp_dir().join(format!("phalanx-{name}-{}", std::process::id()));
    for part in [
        "crates/flow/src",
        "crates/forwarder-xdp/src",
        "crates/forwarder-xdp/ebpf",
        "crates/forwarder-xdp/bench",
    ] {
        copy(&root().join(part), &to.join(part));
    }
    to
}

#[test]
fn digest_covers_program_sources_but_not_tests() {
    let copy = copied("sources");
    assert_eq!(source_digest(&copy).unwrap(), OBJECT_SOURCES);
    let append = |file: &str| {
        let path = copy.join(file);
        let before = std::fs::read_to_string(&path).unwrap();
        std::fs::write(&path, format!("{before}\n")).unwrap();
        let digest = source_digest(&copy).unwrap();
        std::fs::write(&path, before).unwrap();
        digest
    };
    for file in [
        "flow/src/decide.rs",
        "flow/src/packet/parse.rs",
        "forwarder-xdp/src/abi.rs",
        "forwarder-xdp/src/abi/punted_packets.rs",
        "forwarder-xdp/src/abi/backend_stats.rs",
        "forwarder-xdp/ebpf/src/stages/entry_point.rs",
        "forwarder-xdp/ebpf/Cargo.lock",
    ] {
        assert_ne!(append(&format!("crates/{file}")), OBJECT_SOURCES, "{file}");
    }
    for file in ["flow/src/rules/tests.rs", "flow/src/rules/tests/fast_path.rs", "forwarder-xdp/src/lib.rs"] {
        assert_eq!(append(&format!("crates/{file}")), OBJECT_SOURCES, "{file}");
    }
    std::fs::remove_dir_all(copy).unwrap();
}

#[test]
fn object_has_all_programs_and_maps() {
    let of_both = STAGES
        .into_iter()
        .chain([ENTRY, PASS])
        .flat_map(|name| [Hook::Xdp, Hook::Tc].map(|hook| hook.program(name)));
    for program in of_both.chain([APPLY.to_owned(), ADMITTED.to_owned()]) {
        assert!(has_symbol(&program), "program {program}");
    }
    for map in [
        "ACTIVE",
        "LEASE",
        "SYN_METER",
        "CPU_SYNS",
        "HEADERS",
        "MEMBERS",
        "MEMBER_SLOTS",
        "BACKENDS",
        "SERVICES",
        "FRONT_SERVICES",
        "FAILED",
        "EXTENSIONS",
        "PORT_RANGES",
        "SOURCES",
        "NAT_REPLIES",
        "FRONT_REPLIES",
        "OWN_ADDRESSES",
        "SOURCE_POOLS",
        "SOURCE_INDEX",
        "SYNS",
        "NEXT_HOPS",
        "ROW_TABLE",
        "SLOT_BLOCKS",
        "FILTER",
        "PAIRS",
        "FLOWS4",
        "FLOWS6",
        "HALF_OPEN",
        "INDEX",
        "CACHE",
        "FRAGMENTS",
        "COUNTERS",
        "EVENTS",
        "PUNTS",
        "STAGES",
        "TC_STAGES",
        "PEER_MACS",
        "REMOTE_VIPS",
        "CLIENT_ROUTES",
        "INTERFACE_MACS",
        "WORK",
    ] {
        assert!(has_symbol(map), "map {map}");
    }
    assert!(!has_symbol("phalanx_nothing"), "negative control: an absent name must not be found");
}

#[test]
fn object_is_little_endian_and_has_no_build_paths() {
    assert_eq!(OBJECT.get(..6), Some(&b"\x7fELF\x02\x01"[..]));
    for path_prefix in ["/root/", "/home/", "/tmp/"] {
        assert!(
            !OBJECT.windows(path_prefix.len()).any(|bytes| bytes == path_prefix.as_bytes()),
            "{path_prefix}"
        );
    }
}

/// The functions that LLVM generates to clear and copy memory work byte by byte, which is slow.
#[test]
fn no_program_calls_a_function() {
    // `BPF_CALL` with `BPF_PSEUDO_CALL`, whose target the loader fills in (RFC 9669 §4.3.2).
    const CALL: [u8; 8] = [0x85, 0x10, 0, 0, 0xff, 0xff, 0xff, 0xff];
    assert_eq!(OBJECT.chunks(CALL.len()).filter(|instruction| *instruction == CALL).count(), 0);
}
