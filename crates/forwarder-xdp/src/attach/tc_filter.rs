//! Attachments by a clsact filter, for kernels without tcx (before Linux 6.6).
//!
//! Unlike a link, a filter stays until it is deleted. One that has lost its tail call table passes all new connections to
//! the host.

use std::os::fd::OwnedFd;

use phalanx_linux::{Filter, Netlink, Result};

/// The upper half of a filter's handle, "PT" in ASCII. The lower half is the hand-off port, in which members on one host
/// differ.
const HANDLE_TAG: u32 = 0x5054_0000;
/// The bit in which the handle of a stand-in differs.
const STAND_IN: u32 = 0x0001_0000;
/// The last priority that is tried. The filters for a backend on this host follow.
const LAST_PRIORITY: u16 = 0x5048;

/// One member's filters.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Filters {
    handle: u32,
}

impl Filters {
    pub(crate) const fn of(handoff_port: u16) -> Self {
        Self { handle: HANDLE_TAG | handoff_port as u32 }
    }

    /// Attaches the program before all other filters that allow it, or replaces the member's previous one atomically.
    pub(crate) fn attach(self, netlink: &mut Netlink, index: u32, program: &OwnedFd) -> Result<()> {
        netlink.ensure_clsact(index)?;
        let mut priority = self.find(netlink, index).map_or(1, |previous| previous.priority);
        while let Err(error) = netlink.replace_loaded_filter(index, priority, self.handle, program) {
            if !error.is_priority_taken() || priority == LAST_PRIORITY {
                return Err(error);
            }
            priority += 1;
        }
        Ok(())
    }

    /// The same member's filters that stand in while its program moves to the front.
    pub(crate) const fn stand_in(self) -> Self {
        Self { handle: self.handle ^ STAND_IN }
    }

    /// Describes the filters that run before the member's, except those of other members on this host.
    pub(crate) fn predecessors(self, netlink: &mut Netlink, index: u32) -> Vec<String> {
        let filters = netlink.filters(index).unwrap_or_default();
        let before = filters.iter().take_while(|filter| filter.handle != self.handle);
        // The entry with handle 0 stands for a whole priority. All handles of Phalanx begin with "P".
        let foreign = before.filter(|filter| filter.handle != 0 && filter.handle >> 24 != HANDLE_TAG >> 24);
        let describe = |filter: &Filter| {
            let program = filter.program_id.map(|id| format!(" (program id {id})")).unwrap_or_default();
            format!("the tc filter of kind {} with priority {}{program}", filter.kind, filter.priority)
        };
        foreign.map(describe).collect()
    }

    pub(crate) fn find(self, netlink: &mut Netlink, index: u32) -> Option<Filter> {
        netlink.filters(index).ok()?.into_iter().find(|filter| filter.handle == self.handle)
    }

    /// Deletes the filter from one interface, if it has one.
    pub(crate) fn remove_from(self, netlink: &mut Netlink, index: u32) {
        if let Some(filter) = self.find(netlink, index) {
            let _ = netlink.delete_bpf_filter(index, filter.priority, filter.handle);
        }
    }

    /// Deletes the filter from all interfaces but `kept`. Returns true if there was any.
    pub(crate) fn remove(self, netlink: &mut Netlink, kept: &[u32]) -> bool {
        remove_if(netlink, |index, filter| {
            filter.handle == self.handle && !kept.contains(&index) || filter.handle == self.stand_in().handle
        })
    }
}

/// Deletes the filters that run the program with this id.
pub(crate) fn remove_program(id: u32) {
    if let Ok(mut netlink) = Netlink::open() {
        remove_if(&mut netlink, |_, filter| filter.program_id == Some(id));
    }
}

/// Deletes the clsact filters of a member that does not run, also if nothing is pinned. Returns true if there were any.
pub fn remove_filters(handoff_port: u16) -> bool {
    Netlink::open().is_ok_and(|mut netlink| Filters::of(handoff_port).remove(&mut netlink, &[]))
}

fn remove_if(netlink: &mut Netlink, is_selected: impl Fn(u32, &Filter) -> bool) -> bool {
    let mut removed = false;
    for link in netlink.links().unwrap_or_default() {
        for filter in netlink.filters(link.index).unwrap_or_default() {
            if is_selected(link.index, &filter) {
                removed |= netlink.delete_bpf_filter(link.index, filter.priority, filter.handle).is_ok();
            }
        }
    }
    removed
}
