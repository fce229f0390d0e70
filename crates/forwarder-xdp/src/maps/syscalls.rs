//! BPF map access through `bpf(2)`, including the batch operations that `aya` lacks.

use std::ffi::{CStr, CString};
use std::io;
use std::marker::PhantomData;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use aya::maps::{Map as AyaMap, MapData};
use phalanx_flow::source_nat::{SourceKey, SourcePool};
use phalanx_flow::syn_flood::SynMeter;
use phalanx_flow::{FlowEntry, FlowKey, Row};

use crate::abi::backend_stats::{BackendStats, Pair, RowStarts};
use crate::abi::{
    Backend, BackendName, ClientRoute, CpuCounters, CpuSyns, FailedKey, FirewallAnswers, FragmentPorts,
    FrontReply, FrontService, Header, HeaderExtension, Key4, MemberEntry, MemberKey, NamedKey, Picks, Prefix,
    ReplySource, ResolvedHop, ServiceMapKey, ServiceValue,
};

/// Commands of `bpf(2)` (`include/uapi/linux/bpf.h`).
const MAP_CREATE: libc::c_int = 0;
const OBJ_PIN: libc::c_int = 6;
const OBJ_GET: libc::c_int = 7;
const MAP_BY_ID: libc::c_int = 14;
const OBJ_INFO: libc::c_int = 15;
/// `BPF_MAP_TYPE_ARRAY`.
pub(crate) const ARRAY: u32 = 2;
/// `BPF_MAP_TYPE_PERCPU_ARRAY`.
pub(crate) const PER_CPU_ARRAY: u32 = 6;
/// `BPF_F_MMAPABLE`.
pub(crate) const MMAPABLE: u32 = 1 << 10;
const LOOKUP: libc::c_int = 1;
const UPDATE: libc::c_int = 2;
const DELETE: libc::c_int = 3;
const NEXT_KEY: libc::c_int = 4;
const LOOKUP_BATCH: libc::c_int = 24;
const UPDATE_BATCH: libc::c_int = 26;
/// `BPF_EXIST`.
const EXIST: u64 = 2;

/// The number of elements in one batch. A batch cannot split a hash bucket, but buckets are far smaller than this.
const BATCH: usize = 4096;

/// A map key or value that can be copied as raw bytes.
///
/// # Safety
/// The type must be an integer or `#[repr(C)]`, have no implicit padding, and be valid for any bit pattern.
pub(crate) unsafe trait Plain: Copy {}

// SAFETY: an integer has no padding and is valid for any bit pattern.
unsafe impl Plain for u32 {}
// SAFETY: an integer has no padding and is valid for any bit pattern.
unsafe impl Plain for u64 {}
// SAFETY: an array of such elements has no padding and is valid for any bit pattern.
unsafe impl<T: Plain, const N: usize> Plain for [T; N] {}
// SAFETY: this is a `#[repr(C)]` struct of three words.
unsafe impl Plain for SynMeter<u64> {}

macro_rules! plain {
    ($($name:ident)*) => {
        $(
            // SAFETY: these are `#[repr(C)]` structs of integers and integer arrays, with explicit padding.
            unsafe impl Plain for $name {}
        )*
    };
}
plain!(FlowKey FlowEntry Row Backend BackendName NamedKey CpuCounters CpuSyns FailedKey FrontService Header Key4 MemberEntry MemberKey FragmentPorts ServiceMapKey ServiceValue RowStarts BackendStats Pair);
plain!(ClientRoute FirewallAnswers FrontReply HeaderExtension ResolvedHop Picks Prefix ReplySource SourceKey SourcePool);

#[repr(C)]
#[derive(Default)]
struct ElementAttr {
    map: u32,
    pad: u32,
    key: u64,
    value: u64,
    flags: u64,
}

#[repr(C)]
#[derive(Default)]
struct BatchAttr {
    in_batch: u64,
    out_batch: u64,
    keys: u64,
    values: u64,
    count: u32,
    map: u32,
    element_flags: u64,
    flags: u64,
}

/// A typed descriptor of a BPF map.
#[derive(Debug)]
pub(crate) struct Map<K, V> {
    fd: OwnedFd,
    types: PhantomData<fn() -> (K, V)>,
}

/// Runs a `bpf(2)` command that returns nothing.
pub(crate) fn bpf<T>(command: libc::c_int, attribute: &mut T) -> io::Result<()> {
    call(command, attribute).map(drop)
}

fn call<T>(command: libc::c_int, attribute: &mut T) -> io::Result<RawFd> {
    // SAFETY: `attribute` outlives the call. Callers are responsible for the pointers in it.
    let result =
        unsafe { libc::syscall(libc::SYS_bpf, command, std::ptr::from_mut(attribute), size_of::<T>()) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result as RawFd) }
}

/// Runs a `bpf(2)` command that returns a descriptor.
pub(crate) fn open<T>(command: libc::c_int, attribute: &mut T) -> io::Result<OwnedFd> {
    // SAFETY: the kernel has just created the descriptor, so nothing else owns it.
    call(command, attribute).map(|fd| unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Creates an array map.
pub(crate) fn create_array(key_size: u32, value_size: u32, entries: u32) -> io::Result<OwnedFd> {
    let mut attribute = [ARRAY, key_size, value_size, entries, 0];
    open(MAP_CREATE, &mut attribute)
}

#[repr(C)]
#[derive(Default)]
struct ObjectAttr {
    path: u64,
    fd: u32,
    flags: u32,
}

/// Opens a pinned map or link.
pub(crate) fn open_pin(path: &CStr) -> io::Result<OwnedFd> {
    open(OBJ_GET, &mut ObjectAttr { path: address(path.as_ptr()), ..ObjectAttr::default() })
}

/// Pins a map or link.
pub(crate) fn pin(fd: &OwnedFd, path: &CStr) -> io::Result<()> {
    let fd = fd.as_raw_fd().cast_unsigned();
    bpf(OBJ_PIN, &mut ObjectAttr { path: address(path.as_ptr()), fd, flags: 0 })
}

/// Reads the kernel's description of a program or link into `info`, which may be the beginning of its structure.
pub(crate) fn read_info<T: Plain>(fd: &OwnedFd, info: &mut T) -> io::Result<()> {
    #[repr(C)]
    struct InfoAttr {
        fd: u32,
        length: u32,
        info: u64,
    }
    let fd = fd.as_raw_fd().cast_unsigned();
    bpf(
        OBJ_INFO,
        &mut InfoAttr { fd, length: size_of::<T>() as u32, info: address(std::ptr::from_mut(info)) },
    )
}

/// Returns a program's id.
pub(crate) fn program_id(program: &OwnedFd) -> io::Result<u32> {
    // `struct bpf_prog_info` begins with the type and the id.
    let mut info = [0_u32; 2];
    read_info(program, &mut info)?;
    Ok(info[1])
}

/// Returns the ids of the maps that a program uses. aya opens the program by its id for that, which needs `CAP_SYS_ADMIN`.
pub(crate) fn maps_of_program(program: &OwnedFd) -> io::Result<Vec<u32>> {
    /// The beginning of `struct bpf_prog_info`.
    #[derive(Clone, Copy)]
    #[repr(C)]
    struct Info {
        other_fields: [u32; 13],
        nr_map_ids: u32,
        map_ids: u64,
    }
    // SAFETY: it has only integers, and no padding.
    unsafe impl Plain for Info {}

    /// `MAX_USED_MAPS` in include/linux/bpf_verifier.h.
    const MAX_MAPS: u32 = 64;

    let mut ids = vec![0_u32; MAX_MAPS as usize];
    let mut info = Info { other_fields: [0; 13], nr_map_ids: MAX_MAPS, map_ids: address(ids.as_mut_ptr()) };
    read_info(program, &mut info)?;
    ids.truncate(info.nr_map_ids as usize);
    Ok(ids)
}

/// Pins the map with this id. Needs `CAP_SYS_ADMIN`.
pub(crate) fn pin_by_id(id: u32, path: &Path) -> io::Result<()> {
    // The attribute is `map_id`, `next_id` and `open_flags`.
    pin_at(&open(MAP_BY_ID, &mut [id, 0, 0])?, path)
}

/// [`pin`] for a [`Path`].
pub(crate) fn pin_at(fd: &OwnedFd, path: &Path) -> io::Result<()> {
    pin(fd, &CString::new(path.as_os_str().as_bytes())?)
}

/// [`open_pin`] for a [`Path`].
pub(crate) fn open_path(path: &Path) -> io::Result<OwnedFd> {
    open_pin(&CString::new(path.as_os_str().as_bytes())?)
}

fn address<T>(pointer: *const T) -> u64 {
    pointer as usize as u64
}

/// Returns the data of a map of any type that the program uses.
pub(crate) fn data(map: &AyaMap) -> io::Result<&MapData> {
    match map {
        AyaMap::Array(data)
        | AyaMap::HashMap(data)
        | AyaMap::LpmTrie(data)
        | AyaMap::LruHashMap(data)
        | AyaMap::PerCpuArray(data)
        | AyaMap::PerCpuHashMap(data)
        | AyaMap::ProgramArray(data)
        | AyaMap::RingBuf(data) => Ok(data),
        _ => Err(io::Error::new(io::ErrorKind::InvalidData, "the BPF map has an unexpected type")),
    }
}

impl<K: Plain, V: Plain> Map<K, V> {
    /// Duplicates a map's descriptor. Fails unless its key and value have the sizes of `K` and `V`.
    pub(crate) fn new(map: &MapData) -> io::Result<Self> {
        let info = map.info().map_err(io::Error::other)?;
        if info.key_size() as usize != size_of::<K>() || info.value_size() as usize != size_of::<V>() {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the BPF map has an unexpected key or value size",
            ));
        }
        Ok(Self { fd: map.fd().as_fd().try_clone_to_owned()?, types: PhantomData })
    }

    /// Wraps a descriptor. The caller must know that the key and value have the sizes of `K` and `V`.
    pub(crate) fn from_fd(fd: OwnedFd) -> Self {
        Self { fd, types: PhantomData }
    }

    /// Creates an empty map of type [`ARRAY`] or [`PER_CPU_ARRAY`]. The kernel keeps 15 bytes of `name`.
    pub(crate) fn create(kind: u32, name: &str, entries: u32, flags: u32) -> io::Result<Self> {
        #[repr(C)]
        struct CreateAttr {
            /// Type, key size, value size, entries, flags, inner map and NUMA node.
            numbers: [u32; 7],
            name: [u8; 16],
        }
        let numbers = [kind, size_of::<K>() as u32, size_of::<V>() as u32, entries, flags, 0, 0];
        let mut attribute = CreateAttr { numbers, name: [0; 16] };
        for (to, from) in attribute.name[..15].iter_mut().zip(name.bytes()) {
            *to = from;
        }
        open(MAP_CREATE, &mut attribute).map(Self::from_fd)
    }

    pub(crate) const fn fd(&self) -> &OwnedFd {
        &self.fd
    }

    /// Looks up a value that is too large for the stack.
    pub(crate) fn get_boxed(&self, key: &K) -> io::Result<Option<Box<V>>> {
        let mut value = Box::<V>::new_uninit();
        let mut attribute = ElementAttr {
            map: self.number(),
            key: address(key),
            value: address(value.as_mut_ptr()),
            ..ElementAttr::default()
        };
        match bpf(LOOKUP, &mut attribute) {
            // SAFETY: the kernel wrote the whole value.
            Ok(()) => Ok(Some(unsafe { value.assume_init() })),
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn number(&self) -> u32 {
        self.fd.as_raw_fd().cast_unsigned()
    }

    /// Looks up a key.
    pub(crate) fn get(&self, key: &K) -> io::Result<Option<V>> {
        let mut value = MaybeUninit::<V>::uninit();
        let mut attribute = ElementAttr {
            map: self.number(),
            key: address(key),
            value: address(value.as_mut_ptr()),
            ..ElementAttr::default()
        };
        match bpf(LOOKUP, &mut attribute) {
            // SAFETY: the kernel wrote the whole value, whose size `new` has checked.
            Ok(()) => Ok(Some(unsafe { value.assume_init() })),
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns all keys, with a system call for each. Unlike [`Self::each`] it works for tries.
    pub(crate) fn keys(&self) -> io::Result<Vec<K>> {
        let mut keys = Vec::<K>::new();
        loop {
            let mut next = MaybeUninit::<K>::uninit();
            let mut attribute = ElementAttr {
                map: self.number(),
                key: keys.last().map_or(0, |key| address(key)),
                value: address(next.as_mut_ptr()),
                ..ElementAttr::default()
            };
            match bpf(NEXT_KEY, &mut attribute) {
                // SAFETY: the kernel wrote the whole key, whose size `new` has checked.
                Ok(()) => keys.push(unsafe { next.assume_init() }),
                Err(error) if error.raw_os_error() == Some(libc::ENOENT) => return Ok(keys),
                Err(error) => return Err(error),
            }
        }
    }

    /// Inserts or overwrites a value.
    pub(crate) fn put(&self, key: &K, value: &V) -> io::Result<()> {
        self.update(key, value, 0)
    }

    /// Overwrites a value. Fails if the key does not exist.
    pub(crate) fn replace(&self, key: &K, value: &V) -> io::Result<()> {
        self.update(key, value, EXIST)
    }

    fn update(&self, key: &K, value: &V, flags: u64) -> io::Result<()> {
        let (key, value) = (address(key), address(value));
        bpf(UPDATE, &mut ElementAttr { map: self.number(), key, value, flags, ..ElementAttr::default() })
    }

    /// Deletes a key, and returns true if it existed.
    pub(crate) fn delete(&self, key: &K) -> io::Result<bool> {
        let mut attribute = ElementAttr { map: self.number(), key: address(key), ..ElementAttr::default() };
        match bpf(DELETE, &mut attribute) {
            Ok(()) => Ok(true),
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Inserts or overwrites many elements.
    pub(crate) fn put_all(&self, keys: &[K], values: &[V]) -> io::Result<()> {
        let mut done = 0;
        while done < keys.len().min(values.len()) {
            let count = (keys.len().min(values.len()) - done).min(BATCH);
            let mut attribute = BatchAttr {
                keys: address(keys[done..].as_ptr()),
                values: address(values[done..].as_ptr()),
                count: count as u32,
                map: self.number(),
                ..BatchAttr::default()
            };
            bpf(UPDATE_BATCH, &mut attribute)?;
            done += count;
        }
        Ok(())
    }

    /// Reads one batch of a hash map, starting at `cursor` or, with `None`, at the beginning. Returns the next cursor,
    /// or `None` at the end. Elements that are inserted concurrently may be missed, and moved ones may be seen twice.
    pub(crate) fn batch(
        &self,
        cursor: Option<u32>,
        visitor: &mut dyn FnMut(&K, &V),
    ) -> io::Result<Option<u32>> {
        self.per_cpu_batch(cursor, 1, |key, values| visitor(key, &values[0]))
    }

    /// [`Self::batch`] for a map that has a value for each of `cpus`.
    pub(crate) fn per_cpu_batch(
        &self,
        cursor: Option<u32>,
        cpus: usize,
        mut visitor: impl FnMut(&K, &[V]),
    ) -> io::Result<Option<u32>> {
        let mut room = BATCH;
        loop {
            let mut keys = Vec::<K>::with_capacity(room);
            let mut values = Vec::<V>::with_capacity(room * cpus);
            let from = cursor.unwrap_or(0);
            let mut next = 0_u32;
            let mut attribute = BatchAttr {
                in_batch: if cursor.is_some() { address(&raw const from) } else { 0 },
                out_batch: address(&raw mut next),
                keys: address(keys.as_mut_ptr()),
                values: address(values.as_mut_ptr()),
                count: room as u32,
                map: self.number(),
                ..BatchAttr::default()
            };
            let ended = match bpf(LOOKUP_BATCH, &mut attribute) {
                Ok(()) => false,
                Err(error) if error.raw_os_error() == Some(libc::ENOENT) => true,
                Err(error) if error.raw_os_error() == Some(libc::ENOSPC) && room < BATCH << 8 => {
                    room *= 4;
                    continue;
                }
                Err(error) => return Err(error),
            };
            let count = (attribute.count as usize).min(room);
            // SAFETY: the kernel wrote `count` keys and values, whose sizes `new` has checked.
            unsafe {
                keys.set_len(count);
                values.set_len(count * cpus);
            }
            for (key, values) in keys.iter().zip(values.chunks_exact(cpus)) {
                visitor(key, values);
            }
            return Ok((!ended).then_some(next));
        }
    }

    /// Calls `visitor` for each element of a hash map.
    pub(crate) fn each(&self, visitor: &mut dyn FnMut(&K, &V)) -> io::Result<()> {
        let mut cursor = None;
        loop {
            cursor = self.batch(cursor, visitor)?;
            if cursor.is_none() {
                return Ok(());
            }
        }
    }
}

impl<V: Plain + Default> Map<u32, V> {
    /// Returns every CPU's value for key 0 of a per-CPU array.
    pub(crate) fn per_cpu(&self, cpus: usize) -> io::Result<Vec<V>> {
        const { assert!(size_of::<V>().is_multiple_of(8), "the kernel pads per-CPU values to eight bytes") };
        let mut values = vec![V::default(); cpus];
        let key = 0_u32;
        let mut attribute = ElementAttr {
            map: self.number(),
            key: address(&raw const key),
            value: address(values.as_mut_ptr()),
            ..ElementAttr::default()
        };
        bpf(LOOKUP, &mut attribute)?;
        Ok(values)
    }

    /// Reads `count` keys of a per-CPU array, starting at `first`. The result has `cpus` values for each key.
    pub(crate) fn per_cpu_range(&self, first: u32, count: usize, cpus: usize) -> io::Result<Vec<V>> {
        let mut values = vec![V::default(); count * cpus];
        let mut keys = vec![0_u32; count.min(BATCH)];
        // The kernel continues after the key that it is given.
        let (mut last, mut done) = (first.wrapping_sub(1), 0);
        while done < count {
            let from = last;
            let mut attribute = BatchAttr {
                in_batch: if from == u32::MAX { 0 } else { address(&raw const from) },
                out_batch: address(&raw mut last),
                keys: address(keys.as_mut_ptr()),
                values: address(values[done * cpus..].as_mut_ptr()),
                count: (count - done).min(BATCH) as u32,
                map: self.number(),
                ..BatchAttr::default()
            };
            match bpf(LOOKUP_BATCH, &mut attribute) {
                Ok(()) => done += attribute.count as usize,
                // The end of the array.
                Err(error) if error.raw_os_error() == Some(libc::ENOENT) => break,
                Err(error) => return Err(error),
            }
        }
        Ok(values)
    }
}
