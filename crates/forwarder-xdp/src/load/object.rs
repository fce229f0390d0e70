//! The committed BPF object, and the code that loads it into the kernel.

use std::borrow::Cow;
use std::io;
use std::path::{Path, PathBuf};

use aya::{EbpfLoader, VerifierLogLevel};
use phalanx_flow::microflow_cache;
use phalanx_flow::siphash::siphash;
use phalanx_flow::source_nat::SYN_COPIES;
use phalanx_forwarder::engine::TableLimits;

use crate::abi::PAGE_WORDS;
use crate::abi::half_open_set::SET_FLOWS;
use crate::load::load_error::{chain, is_permission};
use crate::load::previous_layout::PreviousFlows;
use crate::load::programs::{Hook, Programs};
use crate::load::{kernel_features, pins};
use crate::maps::flows::tuple_filter;
use crate::maps::plan::slot_table;
use crate::maps::{PINNED_MAPS, traffic_stats};
use crate::{Config, StartError};

/// The little-endian object file that `cargo xtask ebpf build` produces.
pub static OBJECT: &[u8] = aya::include_bytes_aligned!("../../phalanx-xdp.o");

/// The digest of the sources that [`OBJECT`] was built from, in hexadecimal.
pub const OBJECT_SOURCES: &str = include_str!("../../phalanx-xdp.sources");

/// Computes the digest of the program's sources in the repository at `root`. It equals [`OBJECT_SOURCES`] if the object
/// is current.
pub fn source_digest(root: &Path) -> io::Result<String> {
    let ours = root.join("crates/forwarder-xdp");
    let mut files = vec![
        ours.join("src/abi.rs"),
        ours.join("ebpf/Cargo.toml"),
        ours.join("ebpf/Cargo.lock"),
        ours.join("ebpf/.cargo/config.toml"),
    ];
    add_sources(&ours.join("src/abi"), &mut files)?;
    add_sources(&ours.join("ebpf/src"), &mut files)?;
    add_sources(&root.join("crates/flow/src"), &mut files)?;
    digest(root, files)
}

/// Computes the digest of the sources of the benchmark's reference programs.
pub fn bench_source_digest(root: &Path) -> io::Result<String> {
    let bench = root.join("crates/forwarder-xdp/bench");
    let mut files = ["abi.rs", "Cargo.toml", "Cargo.lock"].map(|name| bench.join(name)).to_vec();
    add_sources(&bench.join("src"), &mut files)?;
    digest(root, files)
}

fn digest(root: &Path, mut files: Vec<PathBuf>) -> io::Result<String> {
    files.sort();
    let mut text = Vec::new();
    for file in files {
        text.extend_from_slice(file.strip_prefix(root).unwrap_or(&file).to_string_lossy().as_bytes());
        text.push(0);
        text.extend(std::fs::read(&file)?);
        text.push(0);
    }
    // The digest detects a forgotten rebuild. It is no protection against tampering.
    Ok(format!("{:016x}{:016x}", siphash([1, 2], &text), siphash([3, 4], &text)))
}

fn add_sources(directory: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        let test = path.file_stem().is_some_and(|stem| stem == "tests" || stem == "samples");
        if test {
            continue;
        }
        if path.is_dir() {
            add_sources(&path, files)?;
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    Ok(())
}

/// The programs and maps after loading, before they are attached.
pub(crate) struct Loaded {
    pub(crate) programs: Programs,
    /// The object file that they came from.
    pub(crate) bytes: Cow<'static, [u8]>,
    /// The maps were pinned by an earlier process.
    pub(crate) adopted: bool,
    /// The flow tables of release 0.9, if the other maps are those that it has pinned.
    pub(crate) previous: Option<PreviousFlows>,
    /// The lock on the pin directory.
    pub(crate) lock: Option<pins::Lock>,
}

/// The maps whose size depends on the configuration, each with its `max_entries`.
pub fn map_sizes(limits: &TableLimits, slot_pages: u32) -> [(&'static str, u32); 7] {
    let limit = |number: usize| u32::try_from(number).unwrap_or(u32::MAX).max(1);
    [
        ("FLOWS4", limit(limits.flows)),
        ("FLOWS6", limit(limits.flows)),
        ("HALF_OPEN", limit(limits.half_open.div_ceil(SET_FLOWS))),
        ("CACHE", limit(limits.cached)),
        // The kernel allocates a power of two of buckets anyway.
        (
            "SOURCE_INDEX",
            limit(limits.flows.max(limits.half_open).checked_next_power_of_two().unwrap_or(usize::MAX)),
        ),
        (slot_table::NAME, slot_pages * PAGE_WORDS),
        // In each forwarding plan, a service has one key of its own and one for its VIP.
        ("SERVICES", crate::abi::PLANS * 2 * limit(phalanx_forwarder::MAX_XDP_SERVICES)),
    ]
}

/// Returns the number of lines in the microflow cache, a power of two. With two entries for each flow that the flow
/// table can hold, few lines are ever full.
fn microflow_lines(limits: &TableLimits) -> u32 {
    let lines = (2 * limits.flows).div_ceil(microflow_cache::WORDS_PER_LINE).next_power_of_two();
    u32::try_from(lines).unwrap_or(MAX_MICROFLOW_LINES).min(MAX_MICROFLOW_LINES)
}

/// Returns the sizes of the maps that hold what new flows leave for a moment. A smaller flow table sustains a lower rate.
fn queue_sizes(limits: &TableLimits) -> [(&'static str, u32); 3] {
    /// A table of up to this many flows gets the smaller sizes.
    const SMALL: usize = 1 << 18;
    let scale = if limits.flows > SMALL { 2 } else { 1 };
    [("EVENTS", scale << 21), ("LARGE_PUNTS", scale << 21), ("SYNS", SYN_COPIES / 4 * scale * scale)]
}

/// Limits the microflow cache to 1 GiB.
const MAX_MICROFLOW_LINES: u32 = 1 << 24;

/// Loads the object with the configured table sizes, and adopts pinned maps that fit. The array gives the number of
/// slot table pages and of backend counters to allocate.
pub(crate) fn load(
    config: &Config,
    [slot_pages, stats_counters]: [u32; 2],
    lock: Option<pins::Lock>,
) -> Result<Loaded, StartError> {
    kernel_features::check(config.hook)?;
    let (bytes, path): (Cow<'static, [u8]>, String) = match &config.object {
        None => (Cow::Borrowed(OBJECT), "(built in)".to_owned()),
        Some(path) => {
            let bytes = std::fs::read(path).map_err(|error| StartError::Object {
                path: path.display().to_string(),
                message: error.to_string(),
            })?;
            (Cow::Owned(bytes), path.display().to_string())
        }
    };
    let sizes = map_sizes(&config.limits, slot_pages);
    let directory = config.pins.as_deref().map(pins::tables);
    let adopted = match &directory {
        Some(directory) => pins::prepare(directory, &sizes)?,
        None => false,
    };
    let previous = match &config.pins {
        Some(pins) => PreviousFlows::open(pins, &sizes, adopted)
            .map_err(|source| StartError::Pin { path: pins.clone(), source })?,
        None => None,
    };
    let mut loader = EbpfLoader::new();
    loader.verifier_log_level(VerifierLogLevel::STATS);
    for (name, size) in sizes.into_iter().chain(queue_sizes(&config.limits)) {
        loader.map_max_entries(name, size);
    }
    loader.map_max_entries("INDEX", microflow_lines(&config.limits));
    loader.map_max_entries("FILTER", tuple_filter::entries(&config.limits));
    let cpus = aya::util::nr_cpus().map_err(|(_, error)| StartError::system("count CPUs", error))?;
    loader.map_max_entries("TALLIES", stats_counters.min(traffic_stats::max_row_counters(cpus)));
    loader.map_max_entries("PAIRS", traffic_stats::max_pairs(cpus));
    if let Some(directory) = &directory {
        for name in PINNED_MAPS {
            loader.map_pin_path(name, directory.join(name));
        }
    }
    if let Some(pins) = &config.pins {
        for hook in Hook::ALL {
            let path = pins::new_stages(pins, hook);
            let _ = std::fs::remove_file(&path);
            loader.map_pin_path(hook.table(), path);
        }
    }
    let ebpf = loader.load(&bytes).map_err(|error| {
        let message = chain(&error);
        if is_permission(&error) {
            StartError::Permission(message)
        } else {
            StartError::Object { path: path.clone(), message }
        }
    })?;
    let mut programs = Programs::new(ebpf, path);
    programs.entry(config.hook)?;
    Ok(Loaded { programs, bytes, adopted: adopted || previous.is_some(), previous, lock })
}
