//! The drop on tc ingress, which keeps the kernel from handling what a member handles.
//!
//! It has to go first: whatever comes before it and says "accept" gives the packet to the kernel as well. From Linux 6.6 on it is a tcx
//! program, which runs before all filters and can be put before all other programs. Where that cannot be had (older kernels, no
//! `CAP_BPF`) it is a chain of classic clsact filters with the least priority that is free.
//!
//! ```text
//!  frame ─► packet sockets ─► tcx: [ours, others'] ─► clsact: [priority 1, …] ─► netfilter ─► the host
//! ```

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use phalanx_flow::key::octets;
use phalanx_netlink::{BpfFilter, BpfInstruction, Filter, LoadedProgram, Netlink, Result, Tcx};
use socket2::{Domain, Protocol, Socket, Type};

use super::{RET, Selection, TC_NEXT, ins};

/// "PHLX", and the next number: a new filter is put beside the one before, so that there is no moment without.
const HANDLES: [u32; 2] = [0x5048_4c58, 0x5048_4c59];
/// The further filters of a chain have handles this far apart.
const HANDLE_STEP: u32 = 0x100;
/// The longest chain: twice what [`MAX_VIPS`](phalanx_forwarder::MAX_VIPS) unrelated IPv6 addresses need.
const MAX_CHAIN: u32 = 128;
/// The filter of a member that has left.
const LEFT_HANDLE: u32 = 0x5048_4c5a;
/// The last priority that is tried; 0.1 put its filter there.
const LAST_PRIORITY: u16 = 0x5048;

/// What the kernel says of a priority that has filters of another kind or protocol.
const TAKEN: [i32; 3] = [libc::EINVAL, libc::EEXIST, libc::EOPNOTSUPP];

/// The handles of the chain that starts with `first`.
fn chain(first: u32) -> impl Iterator<Item = u32> {
    (0..MAX_CHAIN).map(move |part| first + part * HANDLE_STEP)
}

/// Whether a filter with this handle belongs to the drop of a member that runs, or was killed.
fn is_member_handle(handle: u32) -> bool {
    HANDLES.into_iter().flat_map(chain).any(|ours| ours == handle)
}

/// Whose drop it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Whose {
    /// That of a member that runs, or was killed.
    Member,
    /// That of a member that has left. It ends by itself.
    Left,
}

/// Puts drops on tc ingress, finds them again, and takes them away.
#[derive(Debug)]
pub(crate) struct Ingress {
    netlink: Netlink,
    tcx: Option<Tcx>,
    /// Where the member's hand-offs go: that tells members of one host apart.
    hand_off: (IpAddr, u16),
}

impl Ingress {
    /// For the network namespace that the calling thread is in.
    pub(crate) fn open(hand_off: (IpAddr, u16)) -> Result<Self> {
        Ok(Self { netlink: Netlink::open()?, tcx: Tcx::open().ok(), hand_off })
    }

    /// Asks about the same namespace.
    pub(crate) fn netlink(&mut self) -> &mut Netlink {
        &mut self.netlink
    }

    /// Drops what `selection` selects on the interface `index`, before all others look at it, in the place of what we dropped until now.
    pub(crate) fn put(&mut self, index: u32, selection: &Selection) -> Result<()> {
        let program = selection.drop_program();
        match self.put_program(index, Whose::Member, &program, None) {
            Ok(()) => {
                // A filter of an earlier start that could not do better.
                self.delete_filters(index, |handle| is_member_handle(handle) || handle == LEFT_HANDLE)
            }
            Err(error) => {
                tracing::debug!(index, %error, "no tcx program, but a clsact filter");
                self.put_filters(index, selection.drop_filters())?;
                // A program from an earlier call would go on dropping VIPs that have been removed.
                self.detach_programs(index, &[Whose::Member]);
                Ok(())
            }
        }
    }

    /// Looks whether the drop is where it was put, and first; puts it back if not. Whoever comes before it all the same is returned.
    pub(crate) fn keep(&mut self, index: u32, selection: &Selection) -> Result<Vec<String>> {
        let before = self.before(index)?;
        if before.as_ref().is_some_and(Vec::is_empty) {
            return Ok(Vec::new());
        }
        let is_gone = before.is_none();
        self.put(index, selection)?;
        let now = self.before(index)?.unwrap_or_default();
        if is_gone {
            tracing::warn!(index, "another program had removed our drop on tc ingress; it is back");
        }
        Ok(now)
    }

    /// Takes away what [`Ingress::put`] has put there.
    pub(crate) fn take_away(&mut self, index: u32) -> Result<()> {
        self.detach_programs(index, &[Whose::Member]);
        self.delete_filters(index, is_member_handle)
    }

    /// Who looks at the interface's packets before our drop, in words. `None` if there is no drop.
    fn before(&mut self, index: u32) -> Result<Option<Vec<String>>> {
        let name = self.name(Whose::Member);
        let programs = self.tcx.as_ref().and_then(|tcx| tcx.programs(index).ok()).unwrap_or_default();
        let mut before = Vec::new();
        for program in programs {
            if program.name == name {
                return Ok(Some(before));
            }
            before.push(format!("the tcx program {} (id {})", program.name, program.id));
        }
        for filter in self.filters(index)? {
            if is_member_handle(filter.handle) {
                return Ok(Some(before));
            }
            before.push(format!("the tc filter of kind {} with priority {}", filter.kind, filter.priority));
        }
        Ok(None)
    }

    /// Puts a program before all others on tcx, then detaches ours of before.
    fn put_program(
        &self,
        index: u32,
        whose: Whose,
        program: &[BpfInstruction],
        life: Option<Duration>,
    ) -> io::Result<()> {
        let tcx = self.tcx.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        let before = tcx.programs(index)?;
        tcx.attach_first(index, &LoadedProgram::load(&self.name(whose), program, life)?)?;
        let replaced = match whose {
            Whose::Member => [Whose::Member, Whose::Left].as_slice(),
            Whose::Left => &[Whose::Left],
        };
        let names: Vec<String> = replaced.iter().map(|whose| self.name(*whose)).collect();
        for old in before.iter().filter(|old| names.contains(&old.name)) {
            tcx.detach(index, old.id)?;
        }
        Ok(())
    }

    /// Adds a chain of clsact filters beside the previous one, then deletes that. On an error the previous one stays.
    fn put_filters(&mut self, index: u32, programs: Vec<Vec<BpfInstruction>>) -> Result<()> {
        self.netlink.ensure_clsact(index)?;
        let mut previous = self.filters(index)?;
        previous.retain(|filter| is_member_handle(filter.handle));
        let first = HANDLES.into_iter().find(|handle| previous.iter().all(|filter| filter.handle != *handle));
        let (mut added, mut priority) = (Vec::new(), 1);
        for (handle, program) in chain(first.unwrap_or(HANDLES[0])).zip(programs) {
            match self.add_filter(BpfFilter { index, priority, handle, program }) {
                Ok(taken) => priority = taken,
                Err(error) => {
                    for (priority, handle) in added {
                        let _ = self.delete_filter(index, priority, handle);
                    }
                    return Err(error);
                }
            }
            added.push((priority, handle));
        }
        for old in previous.iter().filter(|old| !added.contains(&(old.priority, old.handle))) {
            self.delete_filter(index, old.priority, old.handle)?;
        }
        self.delete_filters(index, |handle| handle == LEFT_HANDLE)
    }

    /// Adds a filter at the first priority, from its own on, that is not taken by another kind, and returns that priority. The kernel puts
    /// it before the others of that priority (`cls_bpf_change` in net/sched/cls_bpf.c).
    fn add_filter(&mut self, mut filter: BpfFilter) -> Result<u16> {
        while let Err(error) = self.netlink.replace_bpf_filter(&filter) {
            let is_taken = error.errno().is_some_and(|number| TAKEN.contains(&number));
            if !is_taken || filter.priority == LAST_PRIORITY {
                return Err(error);
            }
            filter.priority += 1;
        }
        Ok(filter.priority)
    }

    fn delete_filter(&mut self, index: u32, priority: u16, handle: u32) -> Result<()> {
        match self.netlink.delete_bpf_filter(index, priority, handle) {
            // The kernel does not delete a filter that is too long for its notification (`tfilter_del_notify` in net/sched/cls_api.c),
            // as those of earlier releases may be. It does replace one.
            Err(error) if error.errno() == Some(libc::EINVAL) => {
                let program = vec![ins(RET, 0, 0, TC_NEXT)];
                self.netlink.replace_bpf_filter(&BpfFilter { index, priority, handle, program })?;
                self.netlink.delete_bpf_filter(index, priority, handle)
            }
            result => result,
        }
    }

    /// The filters of an interface, first to last, without the lines that stand for a whole priority.
    fn filters(&mut self, index: u32) -> Result<Vec<Filter>> {
        match self.netlink.filters(index) {
            Ok(filters) => Ok(filters.into_iter().filter(|filter| filter.handle != 0).collect()),
            // Without clsact there are none.
            Err(error) if error.is_not_found() || error.errno() == Some(libc::EINVAL) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    fn delete_filters(&mut self, index: u32, which: impl Fn(u32) -> bool) -> Result<()> {
        let hand_off = self.hand_off;
        let mine = |filter: &Filter| {
            // A loaded program tells nothing, and the handle must do.
            which(filter.handle)
                && filter.program.as_ref().is_none_or(|program| Selection::hands_off_to(hand_off, program))
        };
        let found: Vec<Filter> = self.filters(index)?.into_iter().filter(mine).collect();
        for filter in found {
            match self.delete_filter(index, filter.priority, filter.handle) {
                Err(error) if !error.is_not_found() => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    /// Whether there were any.
    fn detach_programs(&self, index: u32, whose: &[Whose]) -> bool {
        let Some(tcx) = &self.tcx else { return false };
        let names: Vec<String> = whose.iter().map(|whose| self.name(*whose)).collect();
        let programs = tcx.programs(index).unwrap_or_default();
        let ours = programs.iter().filter(|program| names.contains(&program.name));
        ours.fold(false, |_, program| {
            if let Err(error) = tcx.detach(index, program.id) {
                tracing::warn!(index, %error, "the drop on tc ingress stays");
            }
            true
        })
    }

    /// The name of a program: 15 characters at the most, so that the member stands there as 24 bits of a hash (FNV-1a).
    fn name(&self, whose: Whose) -> String {
        let (address, _) = octets(self.hand_off.0);
        let bytes = address.into_iter().chain(self.hand_off.1.to_be_bytes());
        let hash =
            bytes.fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
        let kind = if whose == Whose::Member { "drop" } else { "left" };
        format!("phx_{kind}_{:06x}", (hash >> 8) ^ (hash & 0xff))
    }
}

/// Has this host drop the packets of `services` for a while though the member at `hand_off` is gone: routers send them here until they have
/// noticed, and the kernel must neither route them nor answer with resets, since other members go on with these connections.
/// What `fellows` send it as a backend it goes on getting.
///
/// Needs what lets the kernel end it by itself: `CAP_BPF`.
pub fn drop_after_leaving(
    interfaces: &[String],
    services: impl IntoIterator<Item = IpAddr>,
    hand_off: (IpAddr, u16),
    fellows: Vec<[u8; 6]>,
    life: Duration,
) -> io::Result<()> {
    let program = Selection::new(services, hand_off).with_fellows(fellows).drop_program();
    let mut ingress = Ingress::open(hand_off).map_err(io::Error::other)?;
    for name in interfaces {
        // One that is gone receives nothing.
        let Ok(link) = ingress.netlink.link(name) else { continue };
        if ingress.put_program(link.index, Whose::Left, &program, Some(life)).is_err() {
            let loaded = LoadedProgram::load(&ingress.name(Whose::Left), &program, Some(life))?;
            let netlink = &mut ingress.netlink;
            netlink.ensure_clsact(link.index).map_err(io::Error::other)?;
            netlink.replace_loaded_filter(link.index, 1, LEFT_HANDLE, &loaded).map_err(io::Error::other)?;
        }
    }
    Ok(())
}

/// Ends what [`drop_after_leaving`] began, on every interface: the member is back.
pub fn forget_leaving(hand_off: (IpAddr, u16)) -> Result<()> {
    clean(hand_off, &[Whose::Left]).map(drop)
}

/// Takes away whatever the member at `hand_off` has left on tc ingress, on every interface, and returns their names.
///
/// Refused with [`io::ErrorKind::WouldBlock`] while the member runs.
pub fn detach(hand_off: (IpAddr, u16)) -> io::Result<Vec<String>> {
    if is_running(hand_off) {
        return Err(io::ErrorKind::WouldBlock.into());
    }
    clean(hand_off, &[Whose::Member, Whose::Left]).map_err(io::Error::other)
}

/// Whether a member receives hand-offs there: it has the port for as long as it lives.
fn is_running((address, port): (IpAddr, u16)) -> bool {
    let bind = || {
        let domain = if address.is_ipv4() { Domain::IPV4 } else { Domain::IPV6 };
        let socket = Socket::new(domain, Type::DGRAM, Some(Protocol::UDP))?;
        // The address may have left the host before its member did.
        if address.is_ipv4() {
            socket.set_freebind_v4(true)?
        } else {
            socket.set_freebind_v6(true)?
        }
        socket.bind(&SocketAddr::new(address, port).into())?;
        Ok(())
    };
    bind().is_err_and(|error: io::Error| error.kind() == io::ErrorKind::AddrInUse)
}

fn clean(hand_off: (IpAddr, u16), whose: &[Whose]) -> Result<Vec<String>> {
    let mut ingress = Ingress::open(hand_off)?;
    let mut cleaned = Vec::new();
    for link in ingress.netlink.links()? {
        let had_program = ingress.detach_programs(link.index, whose);
        let is_ours =
            |handle: u32| handle == LEFT_HANDLE || whose.contains(&Whose::Member) && is_member_handle(handle);
        let before = ingress.filters(link.index)?.len();
        ingress.delete_filters(link.index, is_ours)?;
        if had_program || ingress.filters(link.index)?.len() < before {
            cleaned.push(link.name);
        }
    }
    Ok(cleaned)
}
