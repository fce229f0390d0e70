//! Returns the packets that this host sends to an address that its own member holds to that member's forwarder.
//!
//! ```text
//!   server ─► neighbour entry with the interface's own MAC address ─► tc egress ─► the same interface's ingress
//! ```
//! A switch never returns a frame to its sender, so a filter does. No route changes, and the entries are ordinary ones:
//! the next holder's announcement replaces them, however this process has ended. XDP would not see a returned frame, so
//! the filter can pass it to the hairpin's device instead.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use phalanx_linux::classic_bpf::{JEQ, LD_H_ABS, LD_W_ABS, RET, instruction};
use phalanx_linux::{BpfFilter, BpfInstruction, Filter, Mac, Netlink, Reachability, has_tcx_on_egress};

/// The filters' priority, by which `phalanx detach` finds them.
const PRIORITY: u16 = 0x5051;

/// An interface's index and MAC address.
type Interface = (u32, [u8; 6]);

/// The neighbour entries and filters by which the host reaches its own forwarder.
#[derive(Debug)]
pub struct Reflector {
    /// The filters' handle. It has the hand-off port, in which members on one host differ.
    handle: u32,
    /// The interfaces that have a filter.
    filters: BTreeSet<Interface>,
    /// The device to which those filters pass the packets, if they do not return them.
    device: Option<u32>,
    /// The addresses whose packets are returned.
    entries: BTreeMap<IpAddr, Interface>,
}

impl Reflector {
    /// Changes nothing until [`Self::update`].
    pub fn new(hand_off_port: u16) -> Self {
        Self {
            handle: u32::from(hand_off_port) << 16 | 1,
            filters: BTreeSet::new(),
            device: None,
            entries: BTreeMap::new(),
        }
    }

    /// Returns true if the last update has made the packets to `address` return.
    pub fn reflects(&self, address: IpAddr) -> bool {
        self.entries.contains_key(&address)
    }

    /// Returns true if another program runs before the filter on a link's egress. If that program accepts a frame, the frame
    /// leaves for the switch, and is lost.
    pub fn is_preceded(netlink: &mut Netlink, index: u32) -> bool {
        let filters = netlink.filters_on_egress(index).unwrap_or_default();
        // The entry with handle 0 stands for a whole priority.
        has_tcx_on_egress(index) || filters.iter().any(|other| other.priority < PRIORITY && other.handle != 0)
    }

    /// Returns the packets to the `wanted` addresses, and no others, or sends them through `device`. Call it every second,
    /// because entries age and other programs remove filters. An error leaves the other interfaces' addresses in force.
    pub fn update(
        &mut self,
        netlink: &mut Netlink,
        wanted: &BTreeMap<IpAddr, Interface>,
        device: Option<u32>,
    ) -> anyhow::Result<()> {
        let mut result = Ok(());
        let mut filters = BTreeSet::new();
        for interface in wanted.values().copied().collect::<BTreeSet<_>>() {
            match self.ensure_filter(netlink, interface, device) {
                Ok(()) => _ = filters.insert(interface),
                Err(error) => result = Err(error),
            }
        }
        let mut entries = BTreeMap::new();
        for (&address, &interface) in wanted.iter().filter(|(_, interface)| filters.contains(*interface)) {
            match ensure_entry(netlink, address, interface) {
                Ok(true) => _ = entries.insert(address, interface),
                Ok(false) => {}
                Err(error) => result = Err(error.into()),
            }
        }
        for (address, interface) in &self.entries {
            if entries.get(address) != Some(interface) {
                remove_entry(netlink, *address, *interface);
            }
        }
        for (index, _) in &self.filters {
            if !filters.iter().any(|(kept, _)| kept == index) {
                let _ = netlink.delete_bpf_filter_on_egress(*index, PRIORITY, self.handle);
            }
        }
        self.filters = filters;
        self.device = device;
        self.entries = entries;
        result
    }

    fn ensure_filter(
        &self,
        netlink: &mut Netlink,
        (index, mac): Interface,
        device: Option<u32>,
    ) -> anyhow::Result<()> {
        let filter = BpfFilter { index, priority: PRIORITY, handle: self.handle, program: to_itself(mac) };
        let is_ours = |found: &Filter| {
            found.priority == PRIORITY
                && found.handle == self.handle
                && found.program.as_ref() == Some(&filter.program)
        };
        // A killed daemon's filter may lead to a device that is gone.
        let is_current = self.device == device && self.filters.contains(&(index, mac));
        if !is_current || !netlink.filters_on_egress(index)?.iter().any(is_ours) {
            netlink.ensure_clsact(index)?;
            match device {
                Some(device) => netlink.replace_diverting_filter(&filter, device)?,
                None => netlink.replace_redirect_filter_on_egress(&filter, index)?,
            }
        }
        // The qdisc `ingress` takes the place of `clsact`, and attaches every filter to the ingress (`ingress_find` in
        // net/sched/sch_ingress.c).
        if netlink.filters(index)?.iter().any(is_ours) {
            netlink.delete_bpf_filter(index, PRIORITY, self.handle)?;
            anyhow::bail!("link {index} has the qdisc ingress, which has no egress filters");
        }
        Ok(())
    }
}

/// Points the entry of `address` to the interface itself. Returns false if the operator has set a static one.
fn ensure_entry(
    netlink: &mut Netlink,
    address: IpAddr,
    (index, mac): Interface,
) -> phalanx_linux::Result<bool> {
    match netlink.neighbour(index, address)? {
        Some(entry) if entry.is_fixed() => return Ok(false),
        Some(entry) if entry.mac == Some(Mac(mac)) && entry.state == Reachability::Reachable => {}
        _ => netlink.confirm_neighbour(index, address, Mac(mac))?,
    }
    Ok(true)
}

/// Deletes the entry of `address`, unless the next holder has replaced it already.
fn remove_entry(netlink: &mut Netlink, address: IpAddr, (index, mac): Interface) {
    if let Ok(Some(entry)) = netlink.neighbour(index, address)
        && entry.mac == Some(Mac(mac))
        && !entry.is_fixed()
    {
        let _ = netlink.delete_neighbour(index, address);
    }
}

/// Removes the filters that killed members have left, and their entries. Returns true if there were any.
pub(super) fn remove(netlink: &mut Netlink) -> bool {
    let mut has_removed = false;
    for link in netlink.links().unwrap_or_default() {
        let mut filters = netlink.filters_on_egress(link.index).unwrap_or_default();
        filters.retain(|filter| filter.priority == PRIORITY && filter.handle != 0);
        let Some(Mac(mac)) = link.mac.filter(|_| !filters.is_empty()) else { continue };
        for entry in netlink.neighbours().unwrap_or_default().iter().filter(|entry| entry.index == link.index)
        {
            remove_entry(netlink, entry.address, (link.index, mac));
        }
        for filter in filters {
            has_removed |= netlink.delete_bpf_filter_on_egress(link.index, PRIORITY, filter.handle).is_ok();
        }
    }
    has_removed
}

/// Selects the IP packets that are both from and to this MAC address.
fn to_itself([a, b, c, d, e, f]: [u8; 6]) -> Vec<BpfInstruction> {
    let mut program = Vec::new();
    for (offset, bytes) in [(0, [a, b, c, d]), (4, [e, f, a, b]), (8, [c, d, e, f])] {
        program.extend([
            instruction(LD_W_ABS, 0, 0, offset),
            instruction(JEQ, 1, 0, u32::from_be_bytes(bytes)),
            instruction(RET, 0, 0, 0),
        ]);
    }
    program.extend([
        instruction(LD_H_ABS, 0, 0, 12),
        instruction(JEQ, 1, 0, 0x0800),
        instruction(JEQ, 0, 1, 0x86dd),
        instruction(RET, 0, 0, u32::MAX),
        instruction(RET, 0, 0, 0),
    ]);
    program
}
