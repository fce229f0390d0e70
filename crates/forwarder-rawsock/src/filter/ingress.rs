//! The drop filter on tc ingress, which keeps the kernel from handling the member's packets.
//!
//! It must run first, because an earlier program that accepts a packet gives it to the kernel as well. From Linux 6.6
//! on it is a tcx program, which runs before all filters and can be attached before all other programs. On older
//! kernels, or without `CAP_BPF`, it is a chain of classic clsact filters at the lowest free priority number.
//!
//! Only `CAP_SYS_ADMIN` lets a later process find a tcx program again. Without it the program is tied to this process, and the
//! clsact filters are installed too, so that a killed member still leaves a filter behind.
//!
//! ```text
//!  frame ─► packet sockets ─► tcx: [ours, others'] ─► clsact: [priority 1, …] ─► netfilter ─► the host
//! ```

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use phalanx_flow::key::octets;
use phalanx_forwarder::{NextHops, Plan};
use phalanx_linux::{BpfFilter, BpfInstruction, Error, Filter, LoadedProgram, Netlink, Result, Tcx, TcxLink};
use socket2::{Domain, Protocol, Socket, Type};

use super::{NatReplies, Selection};

/// "PHLX" and the next number. Updates alternate between them, so that the new filter exists before the old one is
/// deleted.
const HANDLES: [u32; 2] = [0x5048_4c58, 0x5048_4c59];
/// The distance between the handles of consecutive filters in a chain.
const HANDLE_STEP: u32 = 0x100;
/// The longest chain: twice what [`MAX_VIPS`](phalanx_forwarder::MAX_VIPS) unrelated IPv6 addresses need.
const MAX_CHAIN: u32 = 128;
/// The handles of the temporary filters that a member installs when it leaves.
const LEFT_HANDLE: u32 = 0x5048_4c5a;
const LEFT_SENDERS_HANDLE: u32 = 0x5048_4c5b;
/// The hand-off port of the control plane's static pod, which shares its interfaces with a member of the DaemonSet.
pub const STATIC_POD_HANDOFF_PORT: u16 = 7952;
/// What that member adds to its handles. The other replaces every filter with the usual ones, in all releases.
const STATIC_POD_OFFSET: u32 = 0x10;
/// The most senders in one filter, which compares them one by one. It is the kernel's default limit of neighbours
/// (`gc_thresh3`).
const MAX_SENDERS: usize = 1024;
/// The last priority that is tried.
const LAST_PRIORITY: u16 = 0x5048;

/// The handles of the chain that starts with `first`.
fn chain(first: u32) -> impl Iterator<Item = u32> {
    (0..MAX_CHAIN).map(move |part| first + part * HANDLE_STEP)
}

/// Whether this handle belongs to the drop filter of a running or killed member.
fn is_member_handle(handle: u32) -> bool {
    HANDLES.into_iter().flat_map(chain).any(|ours| ours == handle)
}

const fn is_left_handle(handle: u32) -> bool {
    matches!(handle, LEFT_HANDLE | LEFT_SENDERS_HANDLE)
}

/// The kind of a drop filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DropKind {
    /// The filter of a running or killed member.
    Member,
    /// The filter of a member that has left. It expires by itself.
    Left,
    /// The same, for the frames of certain senders.
    LeftSenders,
}

const ALL_KINDS: [DropKind; 3] = [DropKind::Member, DropKind::Left, DropKind::LeftSenders];

/// Installs, finds and removes drop filters on tc ingress.
#[derive(Debug)]
pub(crate) struct Ingress {
    netlink: Netlink,
    tcx: Option<Tcx>,
    /// The programs that are tied to this process, by interface.
    links: HashMap<u32, TcxLink>,
    /// The member's hand-off address, which distinguishes several members on one host.
    hand_off: (IpAddr, u16),
}

impl Ingress {
    /// Opens netlink and tcx in the calling thread's network namespace.
    pub(crate) fn open(hand_off: (IpAddr, u16)) -> Result<Self> {
        Ok(Self { netlink: Netlink::open()?, tcx: Tcx::open().ok(), links: HashMap::new(), hand_off })
    }

    /// The netlink socket of that namespace.
    pub(crate) fn netlink(&mut self) -> &mut Netlink {
        &mut self.netlink
    }

    /// Installs a drop filter for `selection` as the first program on the interface `index`, replacing the member's
    /// previous one. The filters of [`drop_after_leaving`] stay, because a leaving member installs them before it stops.
    pub(crate) fn install(&mut self, index: u32, selection: &Selection) -> Result<()> {
        let program = selection.drop_program();
        match self.install_program(index, DropKind::Member, &program, None) {
            Ok(()) => {
                // Delete any clsact filters from an earlier start that could not use tcx.
                self.delete_filters(index, is_member_handle)
            }
            Err(error) => {
                tracing::debug!(index, %error, "cannot attach tcx program; falling back to a clsact filter");
                self.install_filters(index, selection.drop_filters())?;
                // A program from an earlier call would go on dropping VIPs that have been removed.
                self.detach_programs(index, &[DropKind::Member]);
                self.link_program(index, &program);
                Ok(())
            }
        }
    }

    /// Attaches a program first on tcx, tied to this process, in place of the previous one. Returns false if it cannot.
    fn link_program(&mut self, index: u32, program: &[BpfInstruction]) -> bool {
        let link = self.tcx.as_ref().and_then(|tcx| {
            tcx.link_first(index, &LoadedProgram::load(&self.name(DropKind::Member), program, None).ok()?)
                .ok()
        });
        match link {
            Some(link) => self.links.insert(index, link),
            None => self.links.remove(&index),
        };
        self.links.contains_key(&index)
    }

    /// Reinstalls the drop filter if it is missing or no longer first. Returns the programs that still run before it.
    pub(crate) fn repair(&mut self, index: u32, selection: &Selection) -> Result<Vec<String>> {
        let before = self.predecessors(index)?;
        if before.as_ref().is_some_and(Vec::is_empty) {
            return Ok(Vec::new());
        }
        let is_gone = before.is_none();
        if is_gone || !self.links.contains_key(&index) || !self.link_program(index, &selection.drop_program())
        {
            self.install(index, selection)?;
        }
        let now = self.predecessors(index)?.unwrap_or_default();
        if is_gone {
            tracing::warn!(index, "tc ingress drop filter was removed by another program; reinstalled it");
        }
        Ok(now)
    }

    /// Removes the filter that [`Ingress::install`] installed.
    pub(crate) fn remove(&mut self, index: u32) -> Result<()> {
        self.links.remove(&index);
        self.detach_programs(index, &[DropKind::Member]);
        self.delete_filters(index, is_member_handle)
    }

    /// Describes the programs and filters that run before the drop filter. `None` if the drop filter is missing.
    fn predecessors(&mut self, index: u32) -> Result<Option<Vec<String>>> {
        let name = self.name(DropKind::Member);
        let programs = self.tcx.as_ref().and_then(|tcx| tcx.programs(index).ok()).unwrap_or_default();
        let mut before = Vec::new();
        // The filters of another member on this host accept no packet, so their order does not matter.
        for program in programs {
            if self.links.get(&index).is_some_and(|link| link.program == program.id) {
                let has_filter = self
                    .filters(index)?
                    .iter()
                    .any(|filter| is_member_handle(filter.handle.wrapping_sub(self.offset())));
                return Ok(has_filter.then_some(before));
            }
            if program.name == name {
                return Ok(Some(before));
            }
            if !program.name.starts_with("phx_drop_") {
                before.push(format!("the tcx program {} (id {})", program.name, program.id));
            }
        }
        for filter in self.filters(index)? {
            if is_member_handle(filter.handle.wrapping_sub(self.offset())) {
                return Ok(Some(before));
            }
            let usual = [filter.handle, filter.handle.wrapping_sub(STATIC_POD_OFFSET)];
            if !usual.into_iter().any(is_member_handle) {
                before
                    .push(format!("the tc filter of kind {} with priority {}", filter.kind, filter.priority));
            }
        }
        Ok(None)
    }

    /// Attaches a program first on tcx, then detaches the member's previous ones of that kind.
    fn install_program(
        &self,
        index: u32,
        drop_kind: DropKind,
        program: &[BpfInstruction],
        life: Option<Duration>,
    ) -> io::Result<()> {
        let tcx = self.tcx.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        let before = tcx.programs(index)?;
        let name = self.name(drop_kind);
        tcx.attach_first(index, &LoadedProgram::load(&name, program, life)?)?;
        for old in before.iter().filter(|old| old.name == name) {
            tcx.detach(index, old.id)?;
        }
        Ok(())
    }

    /// Adds a chain of clsact filters beside the previous one, then deletes that. On an error the previous one stays.
    fn install_filters(&mut self, index: u32, programs: Vec<Vec<BpfInstruction>>) -> Result<()> {
        if programs.len() > MAX_CHAIN as usize {
            return Err(Error::Kernel {
                operation: format!("add {} tc filters to link {index}", programs.len()),
                source: io::Error::from_raw_os_error(libc::E2BIG),
                hint: Some("there are too many VIPs and NAT backends with unrelated addresses".to_owned()),
            });
        }
        self.netlink.ensure_clsact(index)?;
        let mut previous = self.filters(index)?;
        previous.retain(|filter| is_member_handle(filter.handle.wrapping_sub(self.offset())));
        let handles = HANDLES.map(|handle| handle + self.offset());
        let first = handles.into_iter().find(|handle| previous.iter().all(|filter| filter.handle != *handle));
        let (mut added, mut priority) = (Vec::new(), 1);
        for (handle, program) in chain(first.unwrap_or(handles[0])).zip(programs) {
            match self.add_filter(BpfFilter { index, priority, handle, program }) {
                Ok(taken) => priority = taken,
                Err(error) => {
                    for (priority, handle) in added {
                        let _ = self.netlink.delete_bpf_filter(index, priority, handle);
                    }
                    return Err(error);
                }
            }
            added.push((priority, handle));
        }
        for old in previous.iter().filter(|old| !added.contains(&(old.priority, old.handle))) {
            self.netlink.delete_bpf_filter(index, old.priority, old.handle)?;
        }
        Ok(())
    }

    /// Adds a filter at the first priority, starting with `filter.priority`, that no other kind of filter uses, and
    /// returns that priority. The kernel puts it before the others of that priority (`cls_bpf_change` in
    /// net/sched/cls_bpf.c).
    fn add_filter(&mut self, mut filter: BpfFilter) -> Result<u16> {
        while let Err(error) = self.netlink.replace_bpf_filter(&filter) {
            if !error.is_priority_taken() || filter.priority == LAST_PRIORITY {
                return Err(error);
            }
            filter.priority += 1;
        }
        Ok(filter.priority)
    }

    /// The filters of an interface in execution order, without the entries that represent a whole priority.
    fn filters(&mut self, index: u32) -> Result<Vec<Filter>> {
        match self.netlink.filters(index) {
            Ok(filters) => Ok(filters.into_iter().filter(|filter| filter.handle != 0).collect()),
            // An interface without a clsact qdisc has no filters.
            Err(error) if error.is_not_found() || error.errno() == Some(libc::EINVAL) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    fn delete_filters(&mut self, index: u32, which: impl Fn(u32) -> bool) -> Result<()> {
        let (hand_off, offset) = (self.hand_off, self.offset());
        let mine = |filter: &Filter| {
            // The kernel does not list the instructions of an eBPF filter, so only its handle can be checked.
            which(filter.handle.wrapping_sub(offset))
                && filter.program.as_ref().is_none_or(|program| Selection::hands_off_to(hand_off, program))
        };
        let found: Vec<Filter> = self.filters(index)?.into_iter().filter(mine).collect();
        for filter in found {
            match self.netlink.delete_bpf_filter(index, filter.priority, filter.handle) {
                Err(error) if !error.is_not_found() => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    /// Detaches the member's tcx programs of these kinds. Returns whether there were any.
    fn detach_programs(&self, index: u32, drop_kind: &[DropKind]) -> bool {
        let Some(tcx) = &self.tcx else { return false };
        let names: Vec<String> = drop_kind.iter().map(|drop_kind| self.name(*drop_kind)).collect();
        let programs = tcx.programs(index).unwrap_or_default();
        let ours = programs.iter().filter(|program| names.contains(&program.name));
        ours.fold(false, |_, program| {
            if let Err(error) = tcx.detach(index, program.id) {
                tracing::warn!(index, %error, "cannot detach the tcx drop program");
            }
            true
        })
    }

    /// What this member adds to the usual handles.
    const fn offset(&self) -> u32 {
        if self.hand_off.1 == STATIC_POD_HANDOFF_PORT { STATIC_POD_OFFSET } else { 0 }
    }

    /// The name of a program. The kernel allows 15 characters, so the member is identified by a 24-bit hash (FNV-1a) of
    /// its hand-off address.
    fn name(&self, drop_kind: DropKind) -> String {
        let (address, _) = octets(self.hand_off.0);
        let bytes = address.into_iter().chain(self.hand_off.1.to_be_bytes());
        let hash =
            bytes.fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
        let label = match drop_kind {
            DropKind::Member => "drop",
            DropKind::Left => "left",
            DropKind::LeftSenders => "from",
        };
        format!("phx_{label}_{:06x}", (hash >> 8) ^ (hash & 0xff))
    }
}

/// Keeps dropping packets for `services` during `life`, after the member at `hand_off` has left.
///
/// Routers send them here until they notice the departure. The kernel must neither route them nor reply with resets,
/// because other members continue these connections. Frames from `peer_macs`, which use this host as a backend, still
/// reach the kernel. With `nat`, the member's last forwarding plan and next hops, NAT replies are dropped as well.
///
/// Needs `CAP_BPF`, for a program that expires by itself.
pub fn drop_after_leaving(
    interfaces: &[String],
    services: impl IntoIterator<Item = IpAddr>,
    nat: Option<(&Plan, &NextHops)>,
    hand_off: (IpAddr, u16),
    peer_macs: Vec<[u8; 6]>,
    life: Duration,
) -> io::Result<()> {
    let program = left_behind(services, nat, hand_off).with_peer_macs(peer_macs).drop_program();
    install_temporary(interfaces, hand_off, (DropKind::Left, LEFT_HANDLE), &program, life)
}

/// Like [`drop_after_leaving`], but drops only the frames from these MAC addresses. Both filters can be in place at once.
pub fn drop_senders_after_leaving(
    interfaces: &[String],
    services: impl IntoIterator<Item = IpAddr>,
    nat: Option<(&Plan, &NextHops)>,
    hand_off: (IpAddr, u16),
    senders: &[[u8; 6]],
    life: Duration,
) -> io::Result<()> {
    if senders.is_empty() {
        return Ok(());
    }
    if senders.len() > MAX_SENDERS {
        return Err(io::Error::other(format!("there are more than {MAX_SENDERS} senders")));
    }
    let program = left_behind(services, nat, hand_off).drop_program_for(senders);
    install_temporary(interfaces, hand_off, (DropKind::LeftSenders, LEFT_SENDERS_HANDLE), &program, life)
}

/// The frames to drop after the member has left.
fn left_behind(
    services: impl IntoIterator<Item = IpAddr>,
    nat: Option<(&Plan, &NextHops)>,
    hand_off: (IpAddr, u16),
) -> Selection {
    let nat_replies = nat.map(|(plan, next_hops)| NatReplies::of(plan, next_hops)).unwrap_or_default();
    Selection { nat_replies, ..Selection::new(services, hand_off) }
}

fn install_temporary(
    interfaces: &[String],
    hand_off: (IpAddr, u16),
    (drop_kind, handle): (DropKind, u32),
    program: &[BpfInstruction],
    life: Duration,
) -> io::Result<()> {
    let mut ingress = Ingress::open(hand_off).map_err(io::Error::other)?;
    let handle = handle + ingress.offset();
    for name in interfaces {
        // Skip an interface that no longer exists.
        let Ok(link) = ingress.netlink.link(name) else { continue };
        if ingress.install_program(link.index, drop_kind, program, Some(life)).is_err() {
            let loaded = LoadedProgram::load(&ingress.name(drop_kind), program, Some(life))?;
            let netlink = &mut ingress.netlink;
            netlink.ensure_clsact(link.index).map_err(io::Error::other)?;
            netlink.replace_loaded_filter(link.index, 1, handle, &loaded).map_err(io::Error::other)?;
        }
    }
    Ok(())
}

/// Removes the filters of [`drop_after_leaving`] from every interface, when the member starts again.
pub fn cancel_drop_after_leaving(hand_off: (IpAddr, u16)) -> Result<()> {
    clean(hand_off, &[DropKind::Left, DropKind::LeftSenders]).map(drop)
}

/// Removes the drop filter that a killed member left, when it starts again with another forwarder.
pub fn remove_drop_filter(hand_off: (IpAddr, u16)) -> Result<()> {
    clean(hand_off, &ALL_KINDS).map(drop)
}

/// Removes all tc ingress filters of the member at `hand_off`, and returns the names of the interfaces that had any.
///
/// Fails with [`io::ErrorKind::WouldBlock`] while the member is running.
pub fn detach(hand_off: (IpAddr, u16)) -> io::Result<Vec<String>> {
    if is_running(hand_off) {
        return Err(io::ErrorKind::WouldBlock.into());
    }
    clean(hand_off, &ALL_KINDS).map_err(io::Error::other)
}

/// Whether a member is running at this hand-off address. It keeps the UDP port bound until it exits.
fn is_running((address, port): (IpAddr, u16)) -> bool {
    let bind = || {
        let domain = if address.is_ipv4() { Domain::IPV4 } else { Domain::IPV6 };
        let socket = Socket::new(domain, Type::DGRAM, Some(Protocol::UDP))?;
        // The address may have been removed from the host while the member is still running.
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

fn clean(hand_off: (IpAddr, u16), drop_kind: &[DropKind]) -> Result<Vec<String>> {
    let mut ingress = Ingress::open(hand_off)?;
    let mut cleaned = Vec::new();
    for link in ingress.netlink.links()? {
        let had_program = ingress.detach_programs(link.index, drop_kind);
        let is_ours = |handle: u32| {
            is_left_handle(handle) || drop_kind.contains(&DropKind::Member) && is_member_handle(handle)
        };
        let before = ingress.filters(link.index)?.len();
        ingress.delete_filters(link.index, is_ours)?;
        if had_program || ingress.filters(link.index)?.len() < before {
            cleaned.push(link.name);
        }
    }
    Ok(cleaned)
}
