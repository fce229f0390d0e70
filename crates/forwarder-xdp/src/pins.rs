//! What outlives the process: links and maps in a directory of a BPF file system.
//!
//! ```text
//!  PINS/link-eth0      the attachment: as long as it stands, the kernel forwards
//!  PINS/stages         the table of tail calls of the programs that are attached
//!  PINS/v6/FLOWS4, …   the maps, by the version of their layout
//!  PINS/v6/NOTE        what the daemon remembers with them
//! ```
//! A running daemon holds a lock on the directory, so that nobody else takes over or removes what is in it.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use aya::Ebpf;
use aya::maps::{MapData, MapInfo, ProgramArray};
use aya::programs::Xdp;

use crate::abi::{CpuCounters, ENTRY, ServiceKey, ServiceValue, VERSION};
use crate::attach::Attachments;
use crate::map::Map;
use crate::maps::{CACHE, COUNTERS, KEPT};
use crate::object::Loaded;
use crate::relink::Relinker;
use crate::{Config, StartError, map, note, slot_table};

/// The map of services, which has 1,024 entries in releases 0.1 and 0.2.
const SERVICES: &str = "SERVICES";

/// Where Linux distributions have the BPF file system.
const BPF_FS: &str = "/sys/fs/bpf";
/// `BPF_FS_MAGIC` (`include/uapi/linux/magic.h`).
const BPF_FS_MAGIC: i64 = 0xcafe_4a11;

/// Where a member pins if nobody says otherwise: a directory of its own below `/sys/fs/bpf`, where the BPF file system is mounted if it is
/// not there yet. `None`: there is none, and none can be mounted.
pub fn usual_directory(name: &str) -> Option<PathBuf> {
    let root = Path::new(BPF_FS);
    if !is_bpf_fs(root) {
        // SAFETY: strings that end with a zero, and no data.
        let mounted = unsafe {
            libc::mount(c"bpf".as_ptr(), c"/sys/fs/bpf".as_ptr(), c"bpf".as_ptr(), 0, std::ptr::null())
        };
        if mounted != 0 || !is_bpf_fs(root) {
            return None;
        }
    }
    Some(root.join("phalanx").join(file_name(name)))
}

/// A name as the BPF file system takes it: without dots (`bpf_lookup` in `kernel/bpf/inode.c`).
fn file_name(name: &str) -> String {
    name.replace(['.', '/'], ":")
}

fn is_bpf_fs(path: &Path) -> bool {
    let Ok(path) = CString::new(path.as_os_str().as_bytes()) else { return false };
    // SAFETY: `statfs` is plain old data, for which zero is a value.
    let mut status: libc::statfs = unsafe { std::mem::zeroed() };
    // SAFETY: both pointers live through the call.
    let done = unsafe { libc::statfs(path.as_ptr(), &raw mut status) };
    done == 0 && status.f_type as i64 == BPF_FS_MAGIC
}

/// Held by whoever may change what is in a directory; given back when it is dropped, or with the process.
#[derive(Debug)]
pub(crate) struct Lock {
    _directory: File,
}

impl Lock {
    /// Takes it; `WouldBlock` if another process has it.
    fn take(pins: &Path) -> io::Result<Self> {
        let directory = File::open(pins)?;
        // SAFETY: the descriptor lives through the call.
        if unsafe { libc::flock(directory.as_raw_fd(), libc::LOCK_EX | libc::LOCK_NB) } != 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(Self { _directory: directory })
    }
}

/// Makes a member's directory and takes its lock; whether something is attached by links in it.
pub(crate) fn claim(pins: &Path) -> Result<(Lock, bool), StartError> {
    let failed = |source: io::Error| match source.kind() {
        io::ErrorKind::WouldBlock => StartError::PinsInUse(pins.to_owned()),
        _ => StartError::Pin { path: pins.to_owned(), source },
    };
    std::fs::create_dir_all(pins).map_err(failed)?;
    if !is_bpf_fs(pins) {
        // Only if it was made just now, and is empty.
        let _ = std::fs::remove_dir(pins);
        let source = io::Error::new(io::ErrorKind::InvalidInput, "it is not on a BPF file system");
        return Err(StartError::Pin { path: pins.to_owned(), source });
    }
    let lock = Lock::take(pins).map_err(failed)?;
    let linked = !pinned_links(pins).map_err(failed)?.is_empty();
    Ok((lock, linked))
}

/// The pinned attachments.
fn pinned_links(pins: &Path) -> io::Result<Vec<PathBuf>> {
    let mut links = Vec::new();
    for entry in std::fs::read_dir(pins)? {
        let path = entry?.path();
        if path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("link-")) {
            links.push(path);
        }
    }
    Ok(links)
}

fn link_pin(pins: &Path, interface: &str) -> PathBuf {
    pins.join(format!("link-{}", file_name(interface)))
}

/// Where the maps of this version are.
pub(crate) fn tables(pins: &Path) -> PathBuf {
    pins.join(format!("v{VERSION}"))
}

/// Where the table of stages is until its programs are attached.
pub(crate) fn new_stages(pins: &Path) -> PathBuf {
    pins.join("stages-new")
}

/// Makes the directory; whether maps are in it that can be adopted. What cannot is removed.
pub(crate) fn prepare(directory: &Path, sizes: &[(&str, u32)]) -> Result<bool, StartError> {
    let failed = |source| StartError::Pin { path: directory.to_owned(), source };
    std::fs::create_dir_all(directory).map_err(failed)?;
    let wanted = |name: &str| sizes.iter().find(|(sized, _)| *sized == name).map(|(_, size)| *size);
    let fits = |name: &str| {
        // These two can be enlarged: the services below, and the slots by the first plan.
        let any_size = [SERVICES, slot_table::NAME].contains(&name);
        max_entries(&directory.join(name))
            .is_some_and(|entries| any_size || wanted(name).is_none_or(|wanted| entries == wanted))
    };
    if KEPT.iter().filter(|name| ![CACHE, COUNTERS].contains(name)).all(|name| fits(name)) {
        if !fits(CACHE) {
            // Nobody misses what stands in it.
            let _ = std::fs::remove_file(directory.join(CACHE));
        }
        let counters = directory.join(COUNTERS);
        if info(&counters).is_some_and(|info| info.value_size() as usize != size_of::<CpuCounters>()) {
            std::fs::remove_file(counters).map_err(failed)?;
        }
        if let Some(entries) = wanted(SERVICES) {
            enlarge_services(directory, entries).map_err(failed)?;
        }
        return Ok(true);
    }
    let left: Vec<&str> =
        KEPT.into_iter().chain([note::NAME]).filter(|name| directory.join(name).exists()).collect();
    if !left.is_empty() {
        tracing::warn!(directory = %directory.display(), "pinned tables of another size are not adopted: their flows are forgotten");
    }
    for name in left {
        std::fs::remove_file(directory.join(name)).map_err(failed)?;
    }
    // The object's own slot table cannot be memory-mapped. If this fails, the loader creates that one, or reports why it cannot.
    if let Some(Ok(table)) = wanted(slot_table::NAME).map(slot_table::create) {
        map::pin_at(table.fd(), &directory.join(slot_table::NAME)).map_err(failed)?;
    }
    Ok(false)
}

/// Replaces the pin of the services by a copy with room for `entries`, if it has fewer. Programs that are still attached keep the original,
/// and nobody writes to either map until they have been replaced.
fn enlarge_services(directory: &Path, entries: u32) -> io::Result<()> {
    let (path, staged) = (directory.join(SERVICES), directory.join("SERVICES-new"));
    if max_entries(&path).is_some_and(|present| present >= entries) {
        return Ok(());
    }
    let original =
        Map::<ServiceKey, ServiceValue>::new(&MapData::from_pin(&path).map_err(io::Error::other)?)?;
    let (mut keys, mut values) = (Vec::new(), Vec::new());
    original.each(&mut |key, value| {
        keys.push(*key);
        values.push(*value);
    })?;
    let larger = Map::create(map::HASH, SERVICES, entries, 0)?;
    larger.put_all(&keys, &values)?;
    let _ = std::fs::remove_file(&staged);
    map::pin_at(larger.fd(), &staged)?;
    std::fs::rename(staged, path)
}

/// For how many entries the kernel made the map that is pinned there.
fn max_entries(pin: &Path) -> Option<u32> {
    info(pin).map(|info| info.max_entries())
}

fn info(pin: &Path) -> Option<MapInfo> {
    MapData::from_pin(pin).ok()?.info().ok()
}

/// For how many entries the kernel made a map of the forwarder that pins in `pins`; `None`: it has none of that name there.
pub fn pinned_entries(pins: &Path, map: &str) -> Option<u32> {
    max_entries(&tables(pins).join(map))
}

/// Programs that are attached.
pub(crate) struct Attached {
    ebpf: Ebpf,
    #[expect(dead_code, reason = "it forgets its programs with its last descriptor")]
    stages: ProgramArray<MapData>,
    pub(crate) interfaces: Attachments,
    pins: Option<Pins>,
    _lock: Option<Lock>,
}

/// Where things are pinned, and what.
struct Pins {
    directory: PathBuf,
    /// The kernel's numbers of the maps, by their paths.
    maps: Vec<(PathBuf, u32)>,
    /// The error is why this object cannot be relinked.
    relinker: io::Result<Relinker>,
}

impl Attached {
    pub(crate) fn program(&self, name: &str) -> io::Result<&Xdp> {
        program(&self.ebpf, name)
    }

    /// Makes the programs read another slot table. On an error they keep the previous one.
    pub(crate) fn switch_slot_table(&mut self, table: &Map<u32, u32>) -> io::Result<()> {
        let pins = self.pins.as_mut().ok_or_else(|| io::Error::other("nothing is pinned"))?;
        let relinker = pins.relinker.as_mut().map_err(|error| io::Error::other(error.to_string()))?;
        relinker.switch(&mut self.ebpf, &pins.directory, table)?;
        let path = tables(&pins.directory).join(slot_table::NAME);
        pins.maps.retain(|(known, _)| *known != path);
        pins.maps.extend(info(&path).map(|info| (path, info.id())));
        Ok(())
    }

    /// Whether maps and links are pinned, without which the slot table cannot be switched.
    pub(crate) const fn is_pinned(&self) -> bool {
        self.pins.is_some()
    }

    /// Pins again what somebody has removed: without it a daemon that dies would take its flows along.
    pub(crate) fn renew_pins(&self) {
        let Some(pins) = &self.pins else { return };
        let missing: Vec<_> = pins.maps.iter().filter(|(path, _)| !path.exists()).collect();
        if missing.is_empty() {
            return;
        }
        let renewed = std::fs::create_dir_all(tables(&pins.directory))
            .and_then(|()| missing.iter().try_for_each(|(path, id)| map::pin_by_id(*id, path)));
        match renewed {
            Ok(()) => tracing::warn!(
                directory = %pins.directory.display(),
                "{} of the pinned tables had been removed: they are pinned again", missing.len()
            ),
            Err(error) => tracing::debug!(%error, "the tables cannot be pinned again"),
        }
    }

    /// Lets go; what is pinned stays.
    pub(crate) fn keep(self) {}

    /// Detaches, and removes what is pinned.
    pub(crate) fn remove(self) {
        if let Some(pins) = &self.pins
            && let Err(error) = remove(&pins.directory)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%error, directory = %pins.directory.display(), "pins stay");
        }
    }
}

fn program<'e>(ebpf: &'e Ebpf, name: &str) -> io::Result<&'e Xdp> {
    ebpf.program(name).ok_or(io::ErrorKind::NotFound)?.try_into().map_err(io::Error::other)
}

/// Removes what a dead daemon left pinned in `pins`: the kernel stops forwarding, and forgets the flows. Whether there was something.
///
/// Refused with [`io::ErrorKind::WouldBlock`] while a daemon runs that uses them.
pub fn detach(pins: &Path) -> io::Result<bool> {
    let _lock = match Lock::take(pins) {
        Ok(lock) => lock,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(error),
    };
    if !is_bpf_fs(pins) {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "it is not on a BPF file system"));
    }
    remove(pins)?;
    Ok(true)
}

/// Removes a directory of pins.
pub(crate) fn remove(pins: &Path) -> io::Result<()> {
    // Links first: from then on nothing reads what is removed next.
    for link in pinned_links(pins)? {
        std::fs::remove_file(link)?;
    }
    std::fs::remove_dir_all(pins)
}

/// Attaches the entry to the interfaces; where an earlier process's link is, the program in it is replaced atomically.
pub(crate) fn attach(
    config: &Config,
    loaded: Loaded,
    relinker: Option<io::Result<Relinker>>,
) -> Result<Attached, StartError> {
    let Loaded { ebpf, stages, lock, .. } = loaded;
    let open = || program(&ebpf, ENTRY)?.fd().map_err(io::Error::other)?.as_fd().try_clone_to_owned();
    let entry = open().map_err(|error| StartError::system("find the program", error))?;
    let pin = |name: &str| config.pins.as_ref().map(|pins| link_pin(pins, name));
    let interfaces = Attachments::open(entry, &config.interfaces, pin)?;
    let mut pins = None;
    if let Some((directory, relinker)) = config.pins.as_ref().zip(relinker) {
        // Only now: until here the programs that were attached used the old one.
        let failed = |path: PathBuf| move |source| StartError::Pin { path, source };
        let path = directory.join("stages");
        std::fs::rename(new_stages(directory), &path).map_err(failed(path.clone()))?;
        // Tables of other versions, and interfaces that are not in the configuration any more.
        for entry in std::fs::read_dir(directory).map_err(failed(directory.clone()))?.flatten() {
            let path = entry.path();
            if path.is_dir() && path != tables(directory) {
                std::fs::remove_dir_all(&path).map_err(failed(path))?;
            }
        }
        let wanted: Vec<PathBuf> = config.interfaces.iter().map(|name| link_pin(directory, name)).collect();
        let linked = pinned_links(directory).map_err(failed(directory.clone()))?;
        for old in linked.into_iter().filter(|link| !wanted.contains(link)) {
            std::fs::remove_file(&old).map_err(failed(old))?;
        }
        let tables = KEPT.into_iter().chain([note::NAME]).map(|name| tables(directory).join(name));
        let maps = tables.chain([path]).map(|path| {
            let id = MapData::from_pin(&path).ok().and_then(|map| map.info().ok()).map(|info| info.id());
            id.map(|id| (path.clone(), id)).ok_or_else(|| failed(path)(io::ErrorKind::NotFound.into()))
        });
        pins = Some(Pins { directory: directory.clone(), maps: maps.collect::<Result<_, _>>()?, relinker });
    }
    Ok(Attached { ebpf, stages, interfaces, pins, _lock: lock })
}
