//! tcx (Linux 6.6 and later): BPF programs that run on a link's ingress before all clsact filters.
//!
//! A program stays attached until it is detached, even after the process that attached it has exited. One that is attached
//! by a [`TcxLink`] lasts as long as that, and needs no `CAP_SYS_ADMIN`.

mod cbpf_to_ebpf;

use std::fs::File;
use std::io;
use std::os::fd::{AsFd as _, AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use rustix::time::{ClockId, clock_gettime};

use crate::Mac;
use crate::classic_bpf::BpfInstruction;

/// Commands and constants of `bpf(2)`, from include/uapi/linux/bpf.h.
const PROG_LOAD: libc::c_int = 5;
const PROG_ATTACH: libc::c_int = 8;
const PROG_DETACH: libc::c_int = 9;
const PROG_GET_FD_BY_ID: libc::c_int = 13;
const OBJ_GET_INFO_BY_FD: libc::c_int = 15;
const PROG_QUERY: libc::c_int = 16;
const LINK_CREATE: libc::c_int = 28;
/// `BPF_PROG_TYPE_SCHED_CLS`.
const CLASSIFIER: u32 = 3;
/// `BPF_TCX_INGRESS`.
const INGRESS: u32 = 46;
/// `BPF_TCX_EGRESS`.
const EGRESS: u32 = 47;
/// `BPF_F_BEFORE`. Without a relative program it attaches before all others.
const BEFORE: u32 = 1 << 3;
/// `BPF_MPROG_MAX`: the most programs that a link can have.
const MAX_PROGRAMS: usize = 64;
/// `BPF_OBJ_NAME_LEN`, which includes the terminating NUL.
const NAME: usize = 16;
const OWN_NAMESPACE: &str = "/proc/thread-self/ns/net";

/// A program that the kernel has verified and loaded. The kernel unloads it when the last reference is gone.
#[derive(Debug)]
pub struct LoadedProgram(OwnedFd);

/// Keeps a program attached until it is dropped, or the process ends.
#[derive(Debug)]
pub struct TcxLink {
    _link: OwnedFd,
    /// The kernel's id of the program.
    pub program: u32,
}

/// A program that is attached to a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AttachedProgram {
    /// The kernel's id of the program.
    pub id: u32,
    /// The name, at most 15 characters long. Empty if the program has none, or the caller lacks `CAP_SYS_ADMIN`.
    pub name: String,
}

impl LoadedProgram {
    /// Translates and loads a classic program, under a name of at most 15 letters, digits and underscores.
    ///
    /// Once `lifetime` has passed, the program passes every packet on to the next one. It thus disables itself even if
    /// no process is left to detach it.
    pub fn load(name: &str, program: &[BpfInstruction], lifetime: Option<Duration>) -> io::Result<Self> {
        let end = lifetime.map(|lifetime| monotonic_now().saturating_add(lifetime).as_nanos() as u64);
        let program = cbpf_to_ebpf::translate(program, end).ok_or_else(|| {
            io::Error::new(
                io::ErrorKind::InvalidInput,
                "the classic BPF program cannot be translated to eBPF",
            )
        })?;
        Self::load_instructions(name, &program)
    }

    /// Loads a program that makes the network stack accept frames for `mac` as if they had the interface's address.
    pub fn accepting(name: &str, mac: Mac) -> io::Result<Self> {
        Self::load_instructions(name, &cbpf_to_ebpf::accepting(mac.0))
    }

    fn load_instructions(name: &str, program: &[cbpf_to_ebpf::Instruction]) -> io::Result<Self> {
        #[repr(C)]
        struct Attributes {
            kind: u32,
            count: u32,
            instructions: u64,
            license: u64,
            log_level: u32,
            log_size: u32,
            log: u64,
            kernel_version: u32,
            flags: u32,
            name: [u8; NAME],
        }
        let mut attributes = Attributes {
            kind: CLASSIFIER,
            count: program.len() as u32,
            instructions: program.as_ptr() as u64,
            license: c"Apache-2.0".as_ptr() as u64,
            log_level: 0,
            log_size: 0,
            log: 0,
            kernel_version: 0,
            flags: 0,
            name: [0; NAME],
        };
        for (to, from) in attributes.name[..NAME - 1].iter_mut().zip(name.bytes()) {
            *to = from;
        }
        // SAFETY: `attributes` has the layout that the command expects, and the program and the licence outlive the
        // call.
        let fd = unsafe { bpf(PROG_LOAD, &mut attributes)? };
        // SAFETY: the descriptor was just created and has no other owner.
        Ok(Self(unsafe { OwnedFd::from_raw_fd(fd) }))
    }

    /// The kernel's id of the program.
    pub fn id(&self) -> io::Result<u32> {
        Ok(info(&self.0)?.id)
    }
}

impl AsRawFd for LoadedProgram {
    fn as_raw_fd(&self) -> std::os::fd::RawFd {
        self.0.as_raw_fd()
    }
}

/// Manages the tcx programs of the links in the network namespace in which it was opened.
#[derive(Debug)]
pub struct Tcx {
    /// `bpf(2)` resolves links in the calling thread's namespace, which may differ from that of the thread that opened
    /// this.
    namespace: File,
}

impl Tcx {
    /// Opens the calling thread's network namespace. A kernel without tcx fails only at the first operation.
    pub fn open() -> io::Result<Self> {
        Ok(Self { namespace: File::open(OWN_NAMESPACE)? })
    }

    /// Attaches a program to a link's ingress, before all other programs and filters.
    ///
    /// Fails without `CAP_SYS_ADMIN`, because the caller could then not find the program again to detach it.
    pub fn attach_first(&self, link: u32, program: &LoadedProgram) -> io::Result<()> {
        open(program.id()?)?;
        self.in_namespace(|| {
            let program = program.as_raw_fd() as u32;
            let mut attributes =
                Attachment { link, program, kind: INGRESS, flags: BEFORE, ..Attachment::default() };
            // SAFETY: `attributes` has the layout that the command expects, and contains no pointers.
            unsafe { bpf(PROG_ATTACH, &mut attributes) }.map(drop)
        })
    }

    /// Attaches a program before all other programs and filters, for as long as the result lives.
    pub fn link_first(&self, link: u32, program: &LoadedProgram) -> io::Result<TcxLink> {
        let id = program.id()?;
        self.in_namespace(|| {
            // The program, the interface, the attach type and the flags. No relative program or revision follows.
            let mut attributes = [program.as_raw_fd() as u32, link, INGRESS, BEFORE];
            // SAFETY: `attributes` has the layout that the command expects, and contains no pointers.
            let fd = unsafe { bpf(LINK_CREATE, &mut attributes) }?;
            // SAFETY: the descriptor was just created and has no other owner.
            Ok(TcxLink { _link: unsafe { OwnedFd::from_raw_fd(fd) }, program: id })
        })
    }

    /// The programs attached to a link, in the order in which they run.
    pub fn programs(&self, link: u32) -> io::Result<Vec<AttachedProgram>> {
        let ids = self.in_namespace(|| attached(link, INGRESS))?;
        let name =
            |id| open(id).and_then(|program| info(&program)).map(|info| info.name()).unwrap_or_default();
        Ok(ids.into_iter().map(|id| AttachedProgram { id, name: name(id) }).collect())
    }

    /// Detaches a program from a link.
    pub fn detach(&self, link: u32, id: u32) -> io::Result<()> {
        let program = open(id)?;
        self.in_namespace(|| {
            let program = program.as_raw_fd() as u32;
            let mut attributes = Attachment { link, program, kind: INGRESS, ..Attachment::default() };
            // SAFETY: `attributes` has the layout that the command expects, and contains no pointers.
            unsafe { bpf(PROG_DETACH, &mut attributes) }.map(drop)
        })
    }

    /// Runs `operation` in the namespace. If the caller is in another namespace, a temporary thread runs it.
    fn in_namespace<T: Send>(&self, operation: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        let (ours, callers) = (self.namespace.metadata()?, std::fs::metadata(OWN_NAMESPACE)?);
        if (ours.dev(), ours.ino()) == (callers.dev(), callers.ino()) {
            return operation();
        }
        let enter = || {
            move_into_link_name_space(self.namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
            operation()
        };
        std::thread::scope(|scope| scope.spawn(enter).join())
            .unwrap_or_else(|_| Err(io::Error::other("the thread in the namespace panicked")))
    }
}

/// Returns true if a link of the calling thread's namespace has a tcx program on its egress. False without tcx.
pub fn has_tcx_on_egress(link: u32) -> bool {
    attached(link, EGRESS).is_ok_and(|ids| !ids.is_empty())
}

fn attached(link: u32, kind: u32) -> io::Result<Vec<u32>> {
    #[repr(C)]
    #[derive(Default)]
    struct Attributes {
        link: u32,
        kind: u32,
        query_flags: u32,
        attach_flags: u32,
        programs: u64,
        count: u32,
        padding: u32,
        program_flags: u64,
        links: u64,
        link_flags: u64,
        revision: u64,
    }
    let mut ids = vec![0_u32; MAX_PROGRAMS];
    let mut attributes = Attributes {
        link,
        kind,
        programs: ids.as_mut_ptr() as u64,
        count: MAX_PROGRAMS as u32,
        ..Attributes::default()
    };
    // SAFETY: `attributes` has the layout that the command expects, and `ids` has room for the `count` ids that it may
    // write.
    match unsafe { bpf(PROG_QUERY, &mut attributes) } {
        Ok(_) => ids.truncate(attributes.count as usize),
        // No program was ever attached to the link.
        Err(error) if error.raw_os_error() == Some(libc::ENOENT) => ids.clear(),
        Err(error) => return Err(error),
    }
    Ok(ids)
}

/// The attributes of `BPF_PROG_ATTACH` and `BPF_PROG_DETACH`.
#[repr(C)]
#[derive(Default)]
struct Attachment {
    link: u32,
    program: u32,
    kind: u32,
    flags: u32,
    replaced: u32,
    relative: u32,
    revision: u64,
}

/// The beginning of `struct bpf_prog_info`.
#[repr(C)]
#[derive(Default)]
struct Info {
    kind: u32,
    id: u32,
    tag: [u8; 8],
    lengths: [u32; 2],
    programs: [u64; 2],
    load_time: u64,
    user: u32,
    maps: u32,
    map_ids: u64,
    name: [u8; NAME],
}

impl Info {
    fn name(&self) -> String {
        let length = self.name.iter().position(|byte| *byte == 0).unwrap_or(NAME);
        String::from_utf8_lossy(&self.name[..length]).into_owned()
    }
}

fn info(program: &OwnedFd) -> io::Result<Info> {
    #[repr(C)]
    struct Attributes {
        program: u32,
        length: u32,
        info: u64,
    }
    let mut info = Info::default();
    let mut attributes = Attributes {
        program: program.as_raw_fd() as u32,
        length: size_of::<Info>() as u32,
        info: (&raw mut info) as u64,
    };
    // SAFETY: `attributes` has the layout that the command expects, and `info` has room for the `length` bytes that it
    // may write.
    unsafe { bpf(OBJ_GET_INFO_BY_FD, &mut attributes) }?;
    Ok(info)
}

fn open(id: u32) -> io::Result<OwnedFd> {
    let mut attributes = [id, 0, 0];
    // SAFETY: `attributes` has the layout that the command expects, and contains no pointers.
    let fd = unsafe { bpf(PROG_GET_FD_BY_ID, &mut attributes)? };
    // SAFETY: the descriptor was just created and has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// # Safety
/// `attributes` must have the layout that `command` expects, as far as the kernel reads it. Any memory that it points
/// to must be valid during the call.
unsafe fn bpf<T>(command: libc::c_int, attributes: &mut T) -> io::Result<libc::c_int> {
    // SAFETY: the caller guarantees the layout and the validity of `attributes`.
    let result =
        unsafe { libc::syscall(libc::SYS_bpf, command, std::ptr::from_mut(attributes), size_of::<T>()) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result as libc::c_int) }
}

/// The monotonic clock, which BPF programs read with `bpf_ktime_get_ns`.
fn monotonic_now() -> Duration {
    let now = clock_gettime(ClockId::Monotonic);
    Duration::new(now.tv_sec.unsigned_abs(), now.tv_nsec as u32)
}
