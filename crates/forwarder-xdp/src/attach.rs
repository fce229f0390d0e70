//! Attaches the programs to the configured interfaces, and reattaches them when necessary.
//!
//! The kernel attaches a program to an interface index. Restarting a bond, a VLAN or a NIC driver creates a new
//! interface with the old name and no program, so attachments are tracked by name. An operator may also detach the
//! program or remove its pin.

pub(crate) mod attached_program;
pub(crate) mod bpf_link;
pub(crate) mod bypass;
pub(crate) mod egresses;
pub(crate) mod interfaces;
mod order;
pub(crate) mod pass_all_program;
pub(crate) mod receive_offloads;
pub(crate) mod tc_filter;

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::{Path, PathBuf};

use phalanx_forwarder::{FaultCause, InterfaceFault};
use phalanx_linux::{Netdev, Netlink, NetworkLink as Interface, has_checksum_offload};

use crate::attach::bpf_link::Link;
use crate::attach::egresses::Egresses;
use crate::attach::tc_filter::Filters;
use crate::load::pins;
use crate::load::programs::Programs;
use crate::{Config, Hook, StartError};

/// The attachments of all interfaces, in configuration order.
#[derive(Debug)]
pub(crate) struct Attachments {
    /// The hook of the interfaces that support it. The others get tc.
    preferred: Hook,
    pins: Option<PathBuf>,
    filters: Filters,
    pub(crate) netlink: Netlink,
    /// `None` if the kernel is too old to report XDP features.
    netdev: Option<Netdev>,
    all: Vec<Attachment>,
}

/// The program on one interface.
#[derive(Debug)]
struct Attachment {
    name: String,
    /// The interface's index when the program was attached.
    index: u32,
    hook: Hook,
    /// `None` while the program is not attached.
    holder: Option<Holder>,
    /// The tc programs that were in front of it when it last moved there itself.
    displaced: Vec<String>,
}

/// What keeps a program attached.
#[derive(Debug)]
enum Holder {
    Link(Link),
    /// A clsact filter, which runs this program.
    Filter(OwnedFd),
}

impl Holder {
    /// Returns what is pinned, and where.
    fn pin(&self, pins: &Path, interface: &str) -> (&OwnedFd, PathBuf) {
        match self {
            Self::Link(link) => (link.fd(), pins::link_pin(pins, interface)),
            Self::Filter(program) => (program, pins::filter_pin(pins, interface)),
        }
    }
}

impl Attachments {
    /// Attaches a program to every interface. One that an earlier process left is replaced without a gap.
    pub(crate) fn open(
        config: &Config,
        handoff_port: u16,
        programs: &mut Programs,
    ) -> Result<Self, StartError> {
        let failed = |error| StartError::system("query the network interfaces", io::Error::other(error));
        let mut netlink = Netlink::open().map_err(failed)?;
        let netdev = Netdev::open().map_err(failed)?;
        // Check all interfaces first. If one is unusable, the previous program stays attached to the others.
        let mut usable = Vec::new();
        for name in &config.interfaces {
            let interface = netlink.link(name).map_err(|error| {
                if error.is_not_found() { StartError::NoInterface(name.clone()) } else { failed(error) }
            })?;
            if !interface.ethernet {
                return Err(StartError::NotEthernet(name.clone()));
            }
            let pinned = config.pins.as_deref().and_then(|pins| Link::open(&pins::link_pin(pins, name)).ok());
            if config.hook == Hook::Xdp {
                refuse_if_occupied(&interface, pinned.as_ref())?;
            }
            usable.push((interface, pinned));
        }
        let mut opened = Self {
            preferred: config.hook,
            pins: config.pins.clone(),
            filters: Filters::of(handoff_port),
            netlink,
            netdev,
            all: Vec::new(),
        };
        for (interface, pinned) in usable {
            let attachment = opened.attach(programs, &interface, pinned)?;
            opened.all.push(attachment);
        }
        let with_filter =
            opened.all.iter().filter(|attachment| matches!(attachment.holder, Some(Holder::Filter(_))));
        let kept: Vec<u32> = with_filter.map(|attachment| attachment.index).collect();
        opened.filters.remove(&mut opened.netlink, &kept);
        Ok(opened)
    }

    /// The paths at which the attachments are pinned.
    pub(crate) fn pins(&self) -> Vec<PathBuf> {
        let pin = |attachment: &Attachment| {
            Some(attachment.holder.as_ref()?.pin(self.pins.as_deref()?, &attachment.name).1)
        };
        self.all.iter().filter_map(pin).collect()
    }

    /// Reattaches the program wherever it was detached, and returns the interfaces that cannot receive packets.
    pub(crate) fn follow(&mut self, programs: &mut Programs) -> Vec<InterfaceFault> {
        let mut faults = Vec::new();
        for mut attachment in std::mem::take(&mut self.all) {
            if let Err(why) = self.follow_one(programs, &mut attachment) {
                faults.push(InterfaceFault { interface: attachment.name.clone(), why });
            }
            self.all.push(attachment);
        }
        faults
    }

    /// Queries on which interfaces XDP can transmit, whichever interface a packet arrives on.
    pub(crate) fn egresses(&mut self) -> Egresses {
        Egresses {
            hooks: self.all.iter().map(|attachment| (attachment.name.clone(), attachment.hook)).collect(),
            known: if self.preferred == Hook::Xdp { self.accepts_xdp_frames() } else { None },
            only: match &self.all[..] {
                [only] => Some(only.index),
                _ => None,
            },
        }
    }

    /// Detaches all programs at once.
    pub(crate) fn detach(&mut self) {
        for mut attachment in std::mem::take(&mut self.all) {
            self.detach_one(&mut attachment);
        }
    }

    fn detach_one(&mut self, attachment: &mut Attachment) {
        match attachment.holder.take() {
            Some(Holder::Link(link)) => drop(link.detach()),
            Some(Holder::Filter(_)) => self.filters.remove_from(&mut self.netlink, attachment.index),
            None => {}
        }
    }

    fn follow_one(&mut self, programs: &mut Programs, attachment: &mut Attachment) -> Result<(), FaultCause> {
        let interface = self.netlink.link(&attachment.name).map_err(|error| {
            if error.is_not_found() { FaultCause::Gone } else { FaultCause::Unusable(error.to_string()) }
        })?;
        let unusable = |error: StartError| FaultCause::Unusable(error.to_string());
        if self.is_attached(attachment, &interface) {
            self.renew_pin(attachment);
            if attachment.hook == Hook::Tc {
                receive_offloads::prepare(&mut self.netlink, &interface).map_err(unusable)?;
            }
        } else {
            let previous = match attachment.holder.take() {
                Some(Holder::Link(link)) => Some(link),
                // An interface that was renamed still has its filter.
                Some(Holder::Filter(_)) => {
                    self.filters.remove_from(&mut self.netlink, attachment.index);
                    None
                }
                None => None,
            };
            *attachment = self.attach(programs, &interface, previous).map_err(unusable)?;
            tracing::info!(interface = attachment.name, index = interface.index, "BPF program reattached");
        }
        match interface {
            Interface { up: false, .. } => Err(FaultCause::Down),
            Interface { running: false, .. } => Err(FaultCause::NoCarrier),
            _ => Ok(()),
        }
    }

    /// Returns true if the program is attached to the interface, at a hook that still works there.
    fn is_attached(&mut self, attachment: &Attachment, interface: &Interface) -> bool {
        match &attachment.holder {
            None => false,
            Some(Holder::Filter(_)) => {
                attachment.index == interface.index
                    && self.filters.find(&mut self.netlink, interface.index).is_some()
            }
            Some(Holder::Link(link)) => match link.hook_on(interface.index) {
                None => false,
                Some(Hook::Tc) => true,
                Some(Hook::Xdp) => self.veth_obstacle(interface).is_none(),
            },
        }
    }

    fn renew_pin(&self, attachment: &Attachment) {
        let (Some(holder), Some(pins)) = (&attachment.holder, &self.pins) else { return };
        let (fd, pin) = holder.pin(pins, &attachment.name);
        if pin.exists() {
            return;
        }
        match pins::replace(fd, &pin) {
            Ok(()) => tracing::warn!(pin = %pin.display(), "BPF link pin was removed; pinned it again"),
            Err(error) => tracing::debug!(%error, pin = %pin.display(), "cannot pin BPF link"),
        }
    }

    /// Attaches a program to the interface. `previous` is detached afterwards, unless it gets the new program.
    fn attach(
        &mut self,
        programs: &mut Programs,
        interface: &Interface,
        mut previous: Option<Link>,
    ) -> Result<Attachment, StartError> {
        let name = &interface.name;
        let native = match self.preferred {
            Hook::Xdp => Some(self.attach_native(programs, interface, &mut previous)?),
            Hook::Tc => None,
        };
        let (hook, holder) = match native {
            Some(Ok(link)) => (Hook::Xdp, Holder::Link(link)),
            refused => {
                if let Some(Err(reason)) = refused {
                    tracing::warn!(
                        interface = name,
                        reason,
                        "native XDP is unavailable, so the interface uses the tc hook"
                    );
                }
                (Hook::Tc, self.attach_tc(programs, interface, &mut previous)?)
            }
        };
        if let Some(previous) = previous {
            // This fails if it is detached already.
            let _ = previous.detach();
        }
        if let Some(pins) = &self.pins {
            let (fd, path) = holder.pin(pins, name);
            pins::replace(fd, &path).map_err(|source| StartError::Pin { path, source })?;
        }
        Ok(Attachment {
            name: name.clone(),
            index: interface.index,
            hook,
            holder: Some(holder),
            displaced: Vec::new(),
        })
    }

    /// The inner error is the reason why the interface cannot use native XDP.
    fn attach_native(
        &mut self,
        programs: &mut Programs,
        interface: &Interface,
        previous: &mut Option<Link>,
    ) -> Result<Result<Link, String>, StartError> {
        let Interface { name, index, .. } = interface;
        refuse_if_occupied(interface, previous.as_ref())?;
        if let Some(obstacle) = self.veth_obstacle(interface) {
            return Ok(Err(obstacle.to_owned()));
        }
        let program = programs.entry(Hook::Xdp)?;
        if let Some(link) = reuse(previous, &program, Hook::Xdp, interface) {
            return Ok(Ok(link));
        }
        let error = match Link::create(program.as_fd(), *index, Hook::Xdp) {
            Ok(link) => return Ok(Ok(link)),
            Err(error) => error,
        };
        match error.raw_os_error() {
            Some(libc::EPERM | libc::EACCES) => Err(StartError::Permission(error.to_string())),
            Some(libc::EBUSY | libc::EEXIST) => Err(StartError::Occupied {
                name: name.clone(),
                other: attached_program::of(*index)
                    .unwrap_or_else(|| "possibly offloaded to the NIC".to_owned()),
            }),
            _ => Ok(Err(match self.netlink.native_xdp_refusal(*index, program.as_fd()) {
                Some(reason) => format!("{reason}: {error}"),
                None => format!("{error}; the driver may have logged the reason (dmesg)"),
            })),
        }
    }

    fn attach_tc(
        &mut self,
        programs: &mut Programs,
        interface: &Interface,
        previous: &mut Option<Link>,
    ) -> Result<Holder, StartError> {
        let program = programs.entry(Hook::Tc)?;
        receive_offloads::prepare(&mut self.netlink, interface)?;
        if let Some(link) = reuse(previous, &program, Hook::Tc, interface) {
            return Ok(Holder::Link(link));
        }
        // Linux has tcx from 6.6 on.
        if let Ok(link) = Link::create(program.as_fd(), interface.index, Hook::Tc) {
            return Ok(Holder::Link(link));
        }
        match self.filters.attach(&mut self.netlink, interface.index, &program) {
            Ok(()) => Ok(Holder::Filter(program)),
            Err(error) if error.is_permission() => Err(StartError::Permission(error.to_string())),
            Err(error) => {
                Err(StartError::Attach { name: interface.name.clone(), source: io::Error::other(error) })
            }
        }
    }

    /// Returns why native XDP would not work on a veth, which accepts a program regardless.
    fn veth_obstacle(&mut self, interface: &Interface) -> Option<&'static str> {
        if interface.kind.as_deref() != Some("veth") {
            return None;
        }
        // The setting of the peer matters, but that is usually in another network namespace, and has the same one.
        if has_checksum_offload(&interface.name) {
            return Some(
                "the veth has transmit checksum offload on, and XDP would forward incomplete checksums",
            );
        }
        // The kernel reports this in the veth's features (`veth_set_xdp_features` in drivers/net/veth.c).
        if self.accepts_xdp_frames().is_some_and(|known| known.get(&interface.index) != Some(&true)) {
            return Some("the veth's peer drops the frames that XDP sends");
        }
        None
    }

    /// Returns by index whether each interface supports XDP transmission, or `None` if the kernel does not report it.
    fn accepts_xdp_frames(&mut self) -> Option<HashMap<u32, bool>> {
        let asked = self.netdev.as_mut()?.accepts_xdp_frames();
        asked
            .inspect_err(
                |error| tracing::debug!(%error, "cannot query which interfaces support XDP transmit"),
            )
            .ok()
    }
}

/// Without pins, nothing outlives the forwarder.
impl Drop for Attachments {
    fn drop(&mut self) {
        if self.pins.is_none() {
            self.detach();
        }
    }
}

/// Takes the previous link and replaces its program atomically, if it is at `hook` of this interface.
fn reuse(previous: &mut Option<Link>, program: &OwnedFd, hook: Hook, interface: &Interface) -> Option<Link> {
    let link = previous.take_if(|link| link.hook_on(interface.index) == Some(hook))?;
    if link.replace(program.as_fd()).is_err() {
        let _ = link.detach();
        return None;
    }
    tracing::info!(interface = interface.name, "attached BPF program replaced");
    Some(link)
}

/// Fails if the interface has an XDP program that is not that of the member's `own` link.
fn refuse_if_occupied(interface: &Interface, own: Option<&Link>) -> Result<(), StartError> {
    if own.and_then(|link| link.hook_on(interface.index)) == Some(Hook::Xdp) {
        return Ok(());
    }
    match attached_program::of(interface.index) {
        Some(other) => Err(StartError::Occupied { name: interface.name.clone(), other }),
        None => Ok(()),
    }
}
