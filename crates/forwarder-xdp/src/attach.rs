//! Attaches the program to the configured interfaces, and reattaches it when necessary.
//!
//! The kernel attaches a program to an interface index. Restarting a bond, a VLAN or a NIC driver creates a new
//! interface with the old name and no program, so attachments are tracked by name. An operator may also detach the
//! program or remove its pin.

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::{Path, PathBuf};

use phalanx_forwarder::{FaultCause, InterfaceFault, NextHop, NextHops, SlowInterface};
use phalanx_netlink::{Link as Interface, Netdev, Netlink, has_gro, nics};

use crate::bpf_link::{Link, Mode};
use crate::{StartError, attached_program};

/// The attachments of all interfaces, in configuration order.
#[derive(Debug)]
pub(crate) struct Attachments {
    program: OwnedFd,
    netlink: Netlink,
    /// `None` if the kernel is too old to report XDP features.
    netdev: Option<Netdev>,
    all: Vec<Attachment>,
}

/// The program on one interface.
#[derive(Debug)]
struct Attachment {
    name: String,
    pin: Option<PathBuf>,
    /// The interface's index when the program was attached.
    index: u32,
    mode: Mode,
    /// `None` while the program is not attached.
    link: Option<Link>,
}

/// The interfaces on which the program can transmit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Egresses {
    /// All attachments are in generic mode, which can transmit on any interface.
    any: bool,
    /// Support for XDP transmission, by interface index. `None` if the kernel does not report it.
    known: Option<HashMap<u32, bool>>,
    /// The receiving interface, if there is only one. Packets that leave through it use `XDP_TX` and need no redirect.
    only: Option<u32>,
}

impl Egresses {
    /// Returns true if the program can send to this next hop. It always writes an Ethernet header, which rules out some
    /// interfaces.
    pub(crate) fn takes(&self, next_hop: &NextHop) -> bool {
        next_hop.is_ethernet() && self.takes_interface(next_hop.interface)
    }

    /// Returns true if the program can transmit on this Ethernet interface.
    pub(crate) fn takes_interface(&self, interface: u32) -> bool {
        let takes = self.known.as_ref().and_then(|known| known.get(&interface)).copied();
        self.any || self.only == Some(interface) || takes.unwrap_or(false)
    }

    /// Returns true if one of the next hops uses an interface that did not exist when the kernel was queried.
    pub(crate) fn are_outdated(&self, next_hops: &NextHops) -> bool {
        let mut hops = next_hops.all();
        self.known.as_ref().is_some_and(|known| hops.any(|hop| !known.contains_key(&hop.interface)))
    }
}

impl Attachments {
    /// Attaches the program to every interface. If an earlier process left a pinned link, its program is replaced
    /// atomically. `pin` returns the pin path for an interface name.
    pub(crate) fn open(
        program: OwnedFd,
        names: &[String],
        pin: impl Fn(&str) -> Option<PathBuf>,
    ) -> Result<Self, StartError> {
        let failed = |error| StartError::system("query the network interfaces", io::Error::other(error));
        let mut netlink = Netlink::open().map_err(failed)?;
        let netdev = Netdev::open().map_err(failed)?;
        // Check all interfaces first. If one is unusable, the previous program stays attached to the others.
        let mut free = Vec::new();
        for name in names {
            let link = netlink.link(name).map_err(|error| {
                if error.is_not_found() { StartError::NoInterface(name.clone()) } else { failed(error) }
            })?;
            let pin = pin(name);
            let pinned = pin.as_deref().and_then(|pin| pinned(pin, link.index));
            if pinned.is_none() {
                refuse_if_occupied(name, link.index)?;
            }
            free.push((link, pin, pinned));
        }
        let mut opened = Self { program, netlink, netdev, all: Vec::new() };
        for (interface, pin, pinned) in free {
            let name = interface.name.clone();
            let mut attachment =
                Attachment { name, pin, index: interface.index, mode: Mode::Native, link: None };
            match pinned {
                Some(link) if link.replace(opened.program.as_fd()).is_ok() => {
                    tracing::info!(interface = interface.name, "attached XDP program replaced");
                    attachment.mode = attached_program::mode(interface.index).unwrap_or(Mode::Native);
                    attachment.link = Some(link);
                }
                _ => opened.attach(&mut attachment, &interface)?,
            }
            opened.all.push(attachment);
        }
        Ok(opened)
    }

    /// Reattaches the program wherever it was detached, and returns the interfaces that cannot receive packets.
    pub(crate) fn follow(&mut self) -> Vec<InterfaceFault> {
        let mut faults = Vec::new();
        for mut attachment in std::mem::take(&mut self.all) {
            if let Err(why) = self.follow_one(&mut attachment) {
                faults.push(InterfaceFault { interface: attachment.name.clone(), why });
            }
            self.all.push(attachment);
        }
        faults
    }

    fn follow_one(&mut self, attachment: &mut Attachment) -> Result<(), FaultCause> {
        let interface = self.netlink.link(&attachment.name).map_err(|error| {
            if error.is_not_found() { FaultCause::Gone } else { FaultCause::Unusable(error.to_string()) }
        })?;
        let on = attachment.link.as_ref().and_then(|link| link.interface().ok().flatten());
        if on != Some(interface.index) || attachment.mode == Mode::Native && !self.is_tx_delivered(&interface)
        {
            self.attach(attachment, &interface).map_err(|error| FaultCause::Unusable(error.to_string()))?;
            tracing::info!(interface = attachment.name, index = interface.index, "XDP program reattached");
        } else if let (Some(link), Some(pin)) = (&attachment.link, &attachment.pin)
            && !pin.exists()
        {
            match link.pin(pin) {
                Ok(()) => {
                    tracing::warn!(pin = %pin.display(), "XDP link pin was removed; pinned it again")
                }
                Err(error) => tracing::debug!(%error, pin = %pin.display(), "cannot pin XDP link"),
            }
        }
        match interface {
            Interface { up: false, .. } => Err(FaultCause::Down),
            Interface { running: false, .. } => Err(FaultCause::NoCarrier),
            _ => Ok(()),
        }
    }

    /// Attaches the program to the interface, replacing the attachment's previous link.
    fn attach(&mut self, attachment: &mut Attachment, interface: &Interface) -> Result<(), StartError> {
        let Attachment { name, pin, index, mode, link } = attachment;
        *link = None;
        if let Some(pin) = pin
            && pin.exists()
        {
            // The pin belongs to the previous link.
            std::fs::remove_file(&*pin).map_err(|source| StartError::Pin { path: pin.clone(), source })?;
        }
        refuse_if_occupied(name, interface.index)?;
        let is_tx_delivered = self.is_tx_delivered(interface);
        let program = self.program.as_fd();
        let generic = |reason: &str| {
            tracing::warn!(
                interface = name,
                reason,
                "XDP runs in generic mode, which is several times slower than native mode"
            );
            Link::create(program, interface.index, Mode::Generic).map(|link| (link, Mode::Generic))
        };
        let attached = match Link::create(program, interface.index, Mode::Native) {
            Ok(native) if is_tx_delivered => Ok((native, Mode::Native)),
            Ok(native) => {
                drop(native);
                refuse_if_occupied(name, interface.index)?;
                generic(
                    "the veth peer has neither GRO nor an XDP program, so it drops frames sent by native XDP; run `ethtool -K PEER gro on` and restart",
                )
            }
            Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => {
                generic("the driver does not support native XDP")
            }
            Err(error) => Err(error),
        };
        let (attached, attached_mode) =
            attached.map_err(|error| attach_error(name, interface.index, error))?;
        if let Some(pin) = pin {
            attached.pin(pin).map_err(|source| StartError::Pin { path: pin.clone(), source })?;
        }
        (*index, *mode, *link) = (interface.index, attached_mode, Some(attached));
        Ok(())
    }

    /// Returns true if frames sent with `XDP_TX` in native mode reach the other side. A veth's peer may drop all of
    /// them, which the kernel reports in the veth's features (`veth_set_xdp_features` in drivers/net/veth.c). Other
    /// drivers send to a wire.
    fn is_tx_delivered(&mut self, interface: &Interface) -> bool {
        interface.kind.as_deref() != Some("veth")
            || self.accepts_xdp_frames().is_none_or(|known| known.get(&interface.index) == Some(&true))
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

    /// Returns the receiving interfaces, and the interfaces of these next hops, whose packets take a slow path.
    pub(crate) fn slow(&mut self, egresses: &Egresses, next_hops: &NextHops) -> Vec<SlowInterface> {
        let links = self.netlink.links().unwrap_or_default();
        let mut slow = Vec::new();
        for attachment in self.all.iter().filter(|attachment| attachment.mode == Mode::Generic) {
            let ours = &attachment.name;
            slow.extend(merging(&links, attachment.index).into_iter().map(|nic| SlowInterface {
                why: format!(
                    "{nic} merges packets (GRO) before XDP sees them on {ours}, so the daemon must segment them again; turn GRO off (ethtool -K {nic} gro off)"
                ),
                interface: nic,
            }));
        }
        let mut leaving: Vec<u32> =
            next_hops.all().filter(|hop| !egresses.takes(hop)).map(|hop| hop.interface).collect();
        leaving.sort_unstable();
        leaving.dedup();
        slow.extend(leaving.into_iter().filter_map(|index| {
            let name = &links.iter().find(|link| link.index == index)?.name;
            let why = format!(
                "XDP cannot send on {name}, which is the route to members or backends; the daemon sends these packets instead, which is several times slower"
            );
            Some(SlowInterface { interface: name.clone(), why })
        }));
        slow
    }

    /// Queries on which interfaces the program can transmit, whichever interface a packet arrives on.
    pub(crate) fn egresses(&mut self) -> Egresses {
        Egresses {
            any: self.all.iter().all(|attachment| attachment.mode == Mode::Generic),
            known: self.accepts_xdp_frames(),
            only: match &self.all[..] {
                [only] => Some(only.index),
                _ => None,
            },
        }
    }
}

/// The NICs below the interface `index` that merge packets (GRO). The interface itself does not while a program is attached to it
/// (`netif_elide_gro` in include/linux/netdevice.h).
fn merging(links: &[Interface], index: u32) -> Vec<String> {
    let below = nics(links, index).into_iter().filter(|nic| nic.index != index);
    below.filter(|nic| has_gro(&nic.name)).map(|nic| nic.name.clone()).collect()
}

/// Opens the link that an earlier process pinned, if it belongs to this interface. The name may have moved to another
/// interface.
fn pinned(pin: &Path, index: u32) -> Option<Link> {
    let link = Link::open(pin).ok()?;
    (link.interface().ok()? == Some(index)).then_some(link)
}

fn refuse_if_occupied(name: &str, index: u32) -> Result<(), StartError> {
    match attached_program::of(index) {
        Some(other) => Err(StartError::Occupied { name: name.to_owned(), other }),
        None => Ok(()),
    }
}

/// Explains why the kernel did not attach the program.
fn attach_error(name: &str, index: u32, error: io::Error) -> StartError {
    let name = name.to_owned();
    match error.raw_os_error() {
        Some(libc::EPERM | libc::EACCES) => StartError::Permission(error.to_string()),
        Some(libc::EBUSY | libc::EEXIST) => StartError::Occupied {
            name,
            other: attached_program::of(index).unwrap_or_else(|| "possibly offloaded to the NIC".to_owned()),
        },
        // Native XDP needs a frame to fit in a page. veth returns ERANGE, and most drivers EINVAL or EOPNOTSUPP.
        Some(libc::ERANGE | libc::EINVAL) => StartError::Attach {
            name,
            source: io::Error::other(format!(
                "{error}; is its MTU, or that of its peer, too large for native XDP (about 3,500 bytes)?"
            )),
        },
        _ => StartError::Attach { name, source: error },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOP: NextHop =
        NextHop { interface: 3, source_mac: [2; 6], destination_mac: [4; 6], mtu: 1500, group: 0 };

    #[test]
    fn program_sends_only_on_interfaces_that_support_xdp() {
        let known = |takes: bool| Some(HashMap::from([(3, takes)]));
        let takes = |any, known, only, hop: &NextHop| Egresses { any, known, only }.takes(hop);
        assert!(takes(false, known(true), None, &HOP));
        assert!(!takes(false, known(false), None, &HOP));
        assert!(takes(true, known(false), None, &HOP), "generic mode sends by any interface");
        assert!(takes(false, known(false), Some(3), &HOP), "XDP_TX needs no redirect");
        assert!(!takes(false, None, None, &HOP), "support is not assumed if the kernel does not report it");
        let tunnel = NextHop { source_mac: [0; 6], destination_mac: [0; 6], ..HOP };
        assert!(
            !takes(true, known(true), Some(3), &tunnel),
            "XDP cannot transmit on a non-Ethernet interface"
        );
    }

    #[test]
    fn next_hop_on_new_interface_outdates_egresses() {
        let egresses = Egresses { any: false, known: Some(HashMap::from([(3, true)])), only: None };
        let next_hops = |interface| NextHops {
            members: vec![None],
            backends: vec![Some(NextHop { interface, ..HOP })],
            ..NextHops::default()
        };
        assert!(!egresses.are_outdated(&next_hops(3)));
        assert!(egresses.are_outdated(&next_hops(4)));
        assert!(
            !Egresses { known: None, ..egresses }.are_outdated(&next_hops(4)),
            "a new query would not help"
        );
    }
}
