//! The forwarder of the test run, and the check that members really use it.

use std::collections::BTreeSet;

use aya::programs::loaded_programs;
use phalanx_forwarder::ForwarderKind;
use phalanx_lab::netns::Netns;
use phalanx_linux::{Netlink, Tcx};

/// The line of `[forwarder]` for a small flow table. tc and XDP allocate the whole table when a member starts.
pub const SMALL_TABLE: &str = "max_flows = 65536";

/// The name of the tc hook's entry program.
const TC_PROGRAM: &str = "phalanx_tc";

/// Returns the forwarder of this run: `PHALANX_FORWARDER`, or tc, which a new cluster gets from `kind = "auto"`.
///
/// # Panics
/// If the variable names no forwarder.
pub fn forwarder() -> ForwarderKind {
    let Some(name) = std::env::var_os("PHALANX_FORWARDER") else { return ForwarderKind::Tc };
    name.to_str()
        .and_then(forwarder_named)
        .unwrap_or_else(|| panic!("PHALANX_FORWARDER is {name:?}: set it to tc, rawsock or xdp"))
}

/// Returns the forwarder for a value of `forwarder.kind`, or `None` for `auto` and unknown values.
pub(crate) fn forwarder_named(name: &str) -> Option<ForwarderKind> {
    [ForwarderKind::Tc, ForwarderKind::Rawsock, ForwarderKind::Xdp]
        .into_iter()
        .find(|kind| kind.as_str() == name)
}

/// Asserts that the kernel has the forwarder's hook on a member's host, and no other. Raw sockets have none.
///
/// The configuration does not show this, because a member with `kind = "xdp"` falls back to tc.
///
/// # Panics
/// If the assertion fails.
#[track_caller]
pub fn assert_hook(host: &Netns, forwarder: ForwarderKind) {
    let mut expected = BTreeSet::new();
    if forwarder.is_in_kernel() {
        expected.insert(forwarder.as_str());
    }
    let found = host.enter(hooks).expect("the member's host");
    assert_eq!(found, expected, "the hooks on {} are not those of {}", host.name(), forwarder.as_str());
}

/// Returns the hooks that have a forwarder's program, on any interface of the calling thread's namespace.
fn hooks() -> BTreeSet<&'static str> {
    let mut netlink = Netlink::open().expect("netlink");
    let mut hooks = BTreeSet::new();
    for link in netlink.links().expect("the interfaces") {
        if netlink.xdp_program(link.index).is_ok_and(|program| program.is_some()) {
            hooks.insert(ForwarderKind::Xdp.as_str());
        }
        if has_tc_program(&mut netlink, link.index) {
            hooks.insert(ForwarderKind::Tc.as_str());
        }
    }
    hooks
}

/// Linux before 6.6 has no tcx, so the program is a filter there.
fn has_tc_program(netlink: &mut Netlink, index: u32) -> bool {
    let on_tcx = Tcx::open().and_then(|tcx| tcx.programs(index)).unwrap_or_default();
    let filters = netlink.filters(index).unwrap_or_default();
    let is_tc_program = |id| {
        loaded_programs()
            .flatten()
            .any(|program| program.id() == id && program.name() == TC_PROGRAM.as_bytes())
    };
    on_tcx.iter().any(|program| program.name == TC_PROGRAM)
        || filters.iter().filter_map(|filter| filter.program_id).any(is_tc_program)
}
