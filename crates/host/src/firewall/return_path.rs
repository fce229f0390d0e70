//! The tc filters on the egress of `lo`. Each takes the packets with one of the member's [`Marks`].
//!
//! | mark | goes to |
//! |---|---|
//! | admitted | the forwarder's program, or with raw sockets the ingress of the packet's interface |
//! | injected | the ingress of an interface, and from there to the firewall |
//! | probed | the device from which the daemon reads it |

use std::os::fd::OwnedFd;

use phalanx_forwarder::firewall::Marks;
use phalanx_linux::classic_bpf::{JEQ, LD_W_ABS, MARK, RET, instruction};
use phalanx_linux::{BpfFilter, BpfInstruction, Filter, LOOPBACK, Netlink, NetworkLink};

/// The filters' priority, by which `phalanx detach` finds them.
const PRIORITY: u16 = 0x5052;

/// How the forwarder takes an admitted packet back.
pub(super) enum Asker {
    Program(OwnedFd),
    Sockets,
}

impl From<Option<OwnedFd>> for Asker {
    fn from(program: Option<OwnedFd>) -> Self {
        program.map_or(Self::Sockets, Self::Program)
    }
}

/// What one filter does.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Run,
    ToIngress { mark: u32, index: u32 },
    ToEgress { mark: u32, index: u32 },
}

pub(super) struct ReturnPath {
    /// The hand-off port, in which members on one host differ. It is the upper half of the filters' handles.
    port: u16,
    installed: Vec<Action>,
}

impl ReturnPath {
    pub(super) const fn new(port: u16) -> Self {
        Self { port, installed: Vec::new() }
    }

    /// Installs the filters, unless they are in place. `links` are the forwarder's interfaces, each with its position.
    pub(super) fn apply(
        &mut self,
        netlink: &mut Netlink,
        asker: &Asker,
        links: &[(u8, NetworkLink)],
        device: u32,
    ) -> anyhow::Result<()> {
        let marks = Marks::of(self.port);
        let to_ingress = |mark: fn(Marks, u8) -> u32| {
            links.iter().map(move |(position, link)| Action::ToIngress {
                mark: mark(marks, *position),
                index: link.index,
            })
        };
        let mut wanted = vec![Action::ToEgress { mark: marks.probed(), index: device }];
        wanted.extend(to_ingress(Marks::injected));
        match asker {
            Asker::Program(_) => wanted.push(Action::Run),
            Asker::Sockets => wanted.extend(to_ingress(Marks::admitted)),
        }
        if self.installed == wanted && self.own(netlink.filters_on_egress(LOOPBACK)?).count() == wanted.len()
        {
            return Ok(());
        }
        self.remove(netlink);
        netlink.ensure_clsact(LOOPBACK)?;
        for (handle, action) in (u32::from(self.port) << 16 | 1..).zip(&wanted) {
            let filter =
                |mark| BpfFilter { index: LOOPBACK, priority: PRIORITY, handle, program: has_mark(mark) };
            match (*action, asker) {
                (Action::ToIngress { mark, index }, _) => {
                    netlink.replace_redirect_filter_on_egress(&filter(mark), index)?
                }
                (Action::ToEgress { mark, index }, _) => {
                    netlink.replace_diverting_filter(&filter(mark), index)?
                }
                (Action::Run, Asker::Program(program)) => {
                    netlink.replace_loaded_filter_on_egress(LOOPBACK, PRIORITY, handle, program)?;
                }
                (Action::Run, Asker::Sockets) => {}
            }
        }
        // The qdisc `ingress` takes the place of `clsact`, and attaches every filter to the ingress (`ingress_find` in
        // net/sched/sch_ingress.c).
        if self.own(netlink.filters(LOOPBACK)?).next().is_some() {
            self.remove(netlink);
            anyhow::bail!("it has the qdisc ingress, which has no egress filters");
        }
        self.installed = wanted;
        Ok(())
    }

    /// Removes the member's filters. Returns true if there were any.
    pub(super) fn remove(&mut self, netlink: &mut Netlink) -> bool {
        self.installed.clear();
        let mut has_removed = false;
        for filter in self.own(netlink.filters_on_egress(LOOPBACK).unwrap_or_default()) {
            has_removed |= netlink.delete_bpf_filter_on_egress(LOOPBACK, PRIORITY, filter.handle).is_ok();
        }
        has_removed
    }

    fn own(&self, filters: Vec<Filter>) -> impl Iterator<Item = Filter> {
        filters
            .into_iter()
            .filter(|filter| filter.priority == PRIORITY && filter.handle >> 16 == u32::from(self.port))
    }
}

fn has_mark(mark: u32) -> Vec<BpfInstruction> {
    vec![
        instruction(LD_W_ABS, 0, 0, MARK),
        instruction(JEQ, 0, 1, mark),
        instruction(RET, 0, 0, u32::MAX),
        instruction(RET, 0, 0, 0),
    ]
}
