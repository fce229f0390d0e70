//! Access to the host resources that a configuration refers to: interfaces, routes and key files.

use std::cell::{OnceCell, RefCell};
use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use phalanx_linux::{Family, Lookup, Netlink, RouteKind};
use rustix::fs::Access;

use crate::host::request_file::{self, RequestFile};
use crate::host::{source_address, uplinks};
use crate::keys::{self, ClusterKey, KeyFileError};
use crate::{Account, RunAs};

/// The host on which a configuration is validated.
pub trait Environment {
    /// Returns true if the current network namespace has an interface of this name.
    fn interface_exists(&self, name: &str) -> bool;
    /// Reads the keys in a key file.
    fn read_keys(&self, path: &Path) -> Result<Vec<ClusterKey>, KeyFileError>;
    /// Reads the file that a check's `send_file` names.
    fn read_request(&self, _path: &Path) -> io::Result<RequestFile> {
        Err(io::ErrorKind::NotFound.into())
    }
    /// Returns the host's routing state, or `None` if it is unavailable.
    fn network(&self) -> Option<&dyn Network> {
        None
    }
    /// Returns the default of `member.state_dir`.
    fn state_directory(&self) -> Option<PathBuf> {
        None
    }
    /// Checks that this process can write to a directory, or can create it in its parent.
    fn check_directory(&self, _path: &Path) -> io::Result<()> {
        Ok(())
    }
    /// Returns why the daemon cannot or should not run a program, worded to follow its path.
    fn program_problem(&self, _path: &Path) -> Option<String> {
        None
    }
    /// Returns true if the host is known to have this user.
    fn has_user(&self, _name: &str) -> bool {
        false
    }
    /// Returns why the daemon cannot run programs as this user, as a clause.
    fn user_problem(&self, _run_as: &RunAs) -> Option<String> {
        None
    }
    /// Returns true if the program has the Kubernetes controller.
    fn has_kubernetes(&self) -> bool {
        true
    }
    /// Returns the default of `kubernetes.node`.
    fn node_name(&self) -> Option<String> {
        None
    }
    /// Returns the host's name.
    fn host_name(&self) -> Option<String> {
        None
    }
}

/// The host's current routes. They can change at any moment, so they only cause a file to be rejected if it would cut
/// the host off the network.
pub trait Network {
    /// Looks up the route to `destination`. Returns `None` if there is none.
    fn route_to(&self, destination: IpAddr) -> Option<RouteInfo>;
    /// Looks up the default route in the family of `address`.
    fn default_route(&self, address: IpAddr) -> Option<RouteInfo> {
        self.route_to(source_address::outside(address))
    }
    /// Returns the host's addresses, each with its prefix length.
    fn addresses(&self) -> Vec<(IpAddr, u8)>;
    /// Returns the name of the interface that has `address`.
    fn interface_with(&self, address: IpAddr) -> Option<String>;
    /// Returns the names of the interfaces that lead to other hosts, and not to pods or into overlays.
    fn uplinks(&self) -> Vec<String> {
        Vec::new()
    }
    /// Returns the name of the bridge or bond of which `interface` is a port.
    fn master_of(&self, _interface: &str) -> Option<String> {
        None
    }
    /// Returns true if `interface` has no Ethernet headers, as WireGuard, TUN and IP-in-IP devices.
    fn is_tunnel(&self, _interface: &str) -> bool {
        false
    }
    /// Returns the name of the VRF that `interface` belongs to, or that it is.
    fn vrf_of(&self, _interface: &str) -> Option<String> {
        None
    }
}

/// The result of a route lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouteInfo {
    /// The egress interface.
    pub interface: String,
    /// The gateway, or `None` if the destination is on-link.
    pub gateway: Option<IpAddr>,
    /// The source address that the kernel selects.
    pub source: Option<IpAddr>,
    /// The route's type, such as local or unicast.
    pub kind: RouteKind,
}

/// The real host that this process runs on. It caches the addresses and routes, so create one for each validation.
#[derive(Default)]
pub struct System {
    kernel: OnceCell<Option<Kernel>>,
}

impl System {
    /// Returns this host's addresses, or none if the kernel cannot be queried.
    pub fn own_addresses() -> Vec<IpAddr> {
        let addresses = Self::default().network().map(Network::addresses).unwrap_or_default();
        addresses.into_iter().map(|(address, _)| address).collect()
    }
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

    fn read_request(&self, path: &Path) -> io::Result<RequestFile> {
        request_file::read(path)
    }

    fn network(&self) -> Option<&dyn Network> {
        self.kernel.get_or_init(Kernel::open).as_ref().map(|kernel| kernel as &dyn Network)
    }

    fn state_directory(&self) -> Option<PathBuf> {
        // systemd sets this from `StateDirectory=`, and separates several directories by colons (systemd.exec(5)).
        std::env::split_paths(&std::env::var_os("STATE_DIRECTORY")?).find(|path| path.is_absolute())
    }

    fn check_directory(&self, path: &Path) -> io::Result<()> {
        // The final dot makes the call fail for a file.
        let check = |path: &Path| rustix::fs::access(path.join("."), Access::WRITE_OK | Access::EXEC_OK);
        match (check(path), path.parent()) {
            (Err(rustix::io::Errno::NOENT), Some(parent)) => Ok(check(parent)?),
            (result, _) => Ok(result?),
        }
    }

    fn program_problem(&self, path: &Path) -> Option<String> {
        program_problem(path)
    }

    fn has_user(&self, name: &str) -> bool {
        Account::find(&RunAs { user: name.to_owned(), group: None }).is_ok()
    }

    fn user_problem(&self, run_as: &RunAs) -> Option<String> {
        match Account::find(run_as) {
            // The capabilities of an operator who checks a file say nothing about the daemon's.
            Ok(account) => {
                account.obstacle().filter(|_| rustix::process::geteuid().is_root()).map(str::to_owned)
            }
            Err(why) => Some(why),
        }
    }

    fn has_kubernetes(&self) -> bool {
        cfg!(feature = "kubernetes")
    }

    fn node_name(&self) -> Option<String> {
        std::env::var("NODE_NAME").ok()
    }

    fn host_name(&self) -> Option<String> {
        Some(std::fs::read_to_string("/proc/sys/kernel/hostname").ok()?.trim().to_owned())
    }
}

/// An environment without interfaces, keys or routes.
pub(crate) struct EmptyEnvironment;

impl Environment for EmptyEnvironment {
    fn interface_exists(&self, _: &str) -> bool {
        false
    }

    fn read_keys(&self, _: &Path) -> Result<Vec<ClusterKey>, KeyFileError> {
        Err(KeyFileError::Empty)
    }
}

/// Caches route lookups, because a file may name the same backend thousands of times.
struct Kernel {
    netlink: RefCell<Netlink>,
    /// The names of the host's interfaces, by interface index.
    links: HashMap<u32, String>,
    route_cache: RefCell<HashMap<IpAddr, Option<RouteInfo>>>,
    default_destinations: RefCell<HashMap<Family, IpAddr>>,
    /// The host's addresses, each with its prefix length and its interface's index.
    addresses: Vec<(IpAddr, u8, u32)>,
}

impl Kernel {
    fn open() -> Option<Self> {
        let mut netlink = Netlink::open().ok()?;
        let links = netlink.links().ok()?.into_iter().map(|link| (link.index, link.name)).collect();
        let addresses = netlink.addresses().unwrap_or_default();
        let addresses = addresses.into_iter().map(|own| (own.address, own.prefix, own.index)).collect();
        Some(Self {
            netlink: RefCell::new(netlink),
            links,
            route_cache: RefCell::default(),
            default_destinations: RefCell::default(),
            addresses,
        })
    }

    fn ask(&self, destination: IpAddr) -> Option<RouteInfo> {
        let hop = self.netlink.borrow_mut().lookup(&Lookup::to(destination)).ok()?;
        Some(RouteInfo {
            interface: self.links.get(&hop.index).cloned().unwrap_or_default(),
            gateway: hop.gateway,
            source: hop.source,
            kind: hop.kind,
        })
    }
}

impl Network for Kernel {
    fn route_to(&self, destination: IpAddr) -> Option<RouteInfo> {
        let known = self.route_cache.borrow().get(&destination).cloned();
        known.unwrap_or_else(|| {
            let route = self.ask(destination);
            self.route_cache.borrow_mut().insert(destination, route.clone());
            route
        })
    }

    fn default_route(&self, address: IpAddr) -> Option<RouteInfo> {
        let family = Family::of(address);
        let mut known = self.default_destinations.borrow_mut();
        self.route_to(
            *known.entry(family).or_insert_with(|| self.netlink.borrow_mut().default_destination(family)),
        )
    }

    fn addresses(&self) -> Vec<(IpAddr, u8)> {
        self.addresses.iter().map(|(address, prefix, _)| (*address, *prefix)).collect()
    }

    fn interface_with(&self, address: IpAddr) -> Option<String> {
        let holders = self.addresses.iter().filter(|(own, ..)| *own == address);
        holders.filter_map(|(.., index)| self.links.get(index)).min_by_key(|name| *name == "lo").cloned()
    }

    fn master_of(&self, interface: &str) -> Option<String> {
        let mut netlink = self.netlink.borrow_mut();
        let index = netlink.link(interface).ok()?.master?;
        let master = netlink.link_by_index(index).ok()?;
        matches!(master.kind.as_deref(), Some("bridge" | "bond")).then_some(master.name)
    }

    fn is_tunnel(&self, interface: &str) -> bool {
        self.netlink.borrow_mut().link(interface).is_ok_and(|link| !link.ethernet && !link.loopback)
    }

    fn vrf_of(&self, interface: &str) -> Option<String> {
        let mut netlink = self.netlink.borrow_mut();
        let mut link = netlink.link(interface).ok()?;
        while link.kind.as_deref() != Some("vrf") {
            link = netlink.link_by_index(link.master?).ok()?;
        }
        Some(link.name)
    }

    fn uplinks(&self) -> Vec<String> {
        let mut netlink = self.netlink.borrow_mut();
        uplinks::usable(&netlink.links().unwrap_or_default(), &netlink.addresses().unwrap_or_default())
    }
}

/// Implements [`Environment::program_problem`] for the real host.
fn program_problem(path: &Path) -> Option<String> {
    let file = match path.metadata() {
        Ok(file) => file,
        Err(error) => return Some(format!("cannot be run ({error}): install it, or correct the path")),
    };
    if !file.is_file() || rustix::fs::access(path, Access::EXEC_OK).is_err() {
        return Some("is not an executable file: run chmod +x on it, or correct the path".to_owned());
    }
    let is_foreign = file.uid() != 0 && file.uid() != rustix::process::geteuid().as_raw();
    (is_foreign || file.mode() & 0o022 != 0).then(|| {
        "runs with the daemon's privileges, but other users can change it: run chown root and chmod go-w on it"
            .to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn system_reports_interfaces_and_routes() {
        let system = System::default();
        assert!(system.interface_exists("lo") && !system.interface_exists("nothere0"));
        let network = system.network().expect("a network");
        let route = network.route_to(IpAddr::from([127, 0, 0, 1])).expect("a route");
        assert_eq!((route.interface.as_str(), route.kind, route.gateway), ("lo", RouteKind::Local, None));
        // Negative control: the broadcast address has no unicast route.
        assert!(
            network
                .route_to(IpAddr::from([255, 255, 255, 255]))
                .is_none_or(|route| route.kind != RouteKind::Unicast)
        );
    }
}
