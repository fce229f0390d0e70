//! What a configuration names on the machine it is read on.

use std::cell::{OnceCell, RefCell};
use std::collections::HashMap;
use std::net::IpAddr;
use std::path::Path;

use phalanx_netlink::{Lookup, Netlink, RouteKind};

use crate::keys::{self, ClusterKey, KeyFileError};

/// The machine, as far as a configuration names parts of it.
pub trait Environment {
    /// Whether there is a network interface of this name in the current network namespace.
    fn interface_exists(&self, name: &str) -> bool;
    /// The keys in a key file.
    fn read_keys(&self, path: &Path) -> Result<Vec<ClusterKey>, KeyFileError>;
    /// Its network; `None` where nobody can say.
    fn network(&self) -> Option<&dyn Network> {
        None
    }
}

/// The network as this machine sees it now. It may be another one the next moment, so nothing in here alone refuses a file that may have
/// worked before; what would cut the machine off does.
pub trait Network {
    /// The way that packets from here to `destination` take; `None`: there is none.
    fn way(&self, destination: IpAddr) -> Option<Way>;
}

/// A way that packets take.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Way {
    /// By which interface they leave.
    pub interface: String,
    /// By which router; `None`: the destination is on the interface's own segment.
    pub gateway: Option<IpAddr>,
    /// The address that this machine speaks from.
    pub source: Option<IpAddr>,
    /// What becomes of them.
    pub kind: RouteKind,
}

/// This machine.
#[derive(Default)]
pub struct System {
    kernel: OnceCell<Option<Kernel>>,
}

impl Environment for System {
    fn interface_exists(&self, name: &str) -> bool {
        let socket = {
            use rustix::net::{AddressFamily, SocketType, socket};
            socket(AddressFamily::INET, SocketType::DGRAM, None)
        };
        socket.is_ok_and(|socket| rustix::net::netdevice::name_to_index(socket, name).is_ok())
    }

    fn read_keys(&self, path: &Path) -> Result<Vec<ClusterKey>, KeyFileError> {
        keys::read(path)
    }

    fn network(&self) -> Option<&dyn Network> {
        self.kernel.get_or_init(Kernel::open).as_ref().map(|kernel| kernel as &dyn Network)
    }
}

/// No machine at all.
pub(super) struct Nowhere;

impl Environment for Nowhere {
    fn interface_exists(&self, _: &str) -> bool {
        false
    }

    fn read_keys(&self, _: &Path) -> Result<Vec<ClusterKey>, KeyFileError> {
        Err(KeyFileError::Empty)
    }
}

/// What the kernel says, each thing asked for once: a file may name a backend thousands of times.
struct Kernel {
    netlink: RefCell<Netlink>,
    /// Names of the interfaces by their numbers.
    links: HashMap<u32, String>,
    ways: RefCell<HashMap<IpAddr, Option<Way>>>,
}

impl Kernel {
    fn open() -> Option<Self> {
        let mut netlink = Netlink::open().ok()?;
        let links = netlink.links().ok()?.into_iter().map(|link| (link.index, link.name)).collect();
        Some(Self { netlink: RefCell::new(netlink), links, ways: RefCell::default() })
    }

    fn ask(&self, destination: IpAddr) -> Option<Way> {
        let hop = self.netlink.borrow_mut().lookup(&Lookup::to(destination)).ok()?;
        Some(Way {
            interface: self.links.get(&hop.index).cloned().unwrap_or_default(),
            gateway: hop.gateway,
            source: hop.source,
            kind: hop.kind,
        })
    }
}

impl Network for Kernel {
    fn way(&self, destination: IpAddr) -> Option<Way> {
        let known = self.ways.borrow().get(&destination).cloned();
        known.unwrap_or_else(|| {
            let way = self.ask(destination);
            self.ways.borrow_mut().insert(destination, way.clone());
            way
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_machine_is_asked_about_itself() {
        let system = System::default();
        assert!(system.interface_exists("lo") && !system.interface_exists("nothere0"));
        let network = system.network().expect("a network");
        let way = network.way(IpAddr::from([127, 0, 0, 1])).expect("a way");
        assert_eq!((way.interface.as_str(), way.kind, way.gateway), ("lo", RouteKind::Local, None));
        // The twin: an address that is no host's.
        assert!(
            network.way(IpAddr::from([255, 255, 255, 255])).is_none_or(|way| way.kind != RouteKind::Unicast)
        );
    }
}
