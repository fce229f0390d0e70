//! The MAC addresses of the receiving interfaces.

use std::net::IpAddr;

use phalanx_forwarder::{FaultCause, InterfaceFault};
use phalanx_linux::{Netlink, NetworkLink, stack};

use crate::abi::{MAX_MACS, NO_MAC};
use crate::error::StartError;

/// The last known state of the receiving interfaces.
#[derive(Debug)]
pub(crate) struct Interfaces {
    /// Bound to the network namespace in which the forwarder was started, whichever thread uses it.
    netlink: Netlink,
    all: Vec<Interface>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Interface {
    name: String,
    index: u32,
    mac: Option<[u8; 6]>,
    /// The MAC addresses of the ports of `balance-alb` bonds. See [`port_macs`].
    port_macs: Vec<[u8; 6]>,
}

impl Interfaces {
    /// Reads `interfaces` in the calling thread's network namespace.
    pub(crate) fn read(interfaces: &[String]) -> Result<Self, StartError> {
        let failed = |error| StartError::system("read MAC addresses", std::io::Error::other(error));
        let mut netlink = Netlink::open().map_err(failed)?;
        let mut all = Vec::with_capacity(interfaces.len());
        for name in interfaces {
            all.push(read(&mut netlink, name).map_err(|error| {
                if error.is_not_found() { StartError::NoInterface(name.clone()) } else { failed(error) }
            })?);
        }
        Ok(Self { netlink, all })
    }

    /// Reads the interfaces again, and returns true if their MAC addresses or indexes have changed. A missing interface keeps its
    /// last state.
    pub(crate) fn refresh(&mut self) -> bool {
        let before = (self.macs(), self.indexes());
        for link in &mut self.all {
            match read(&mut self.netlink, &link.name) {
                Ok(now) => *link = now,
                Err(error) => tracing::debug!(%error, "cannot query interface"),
            }
        }
        (self.macs(), self.indexes()) != before
    }

    /// The MAC addresses that the program accepts as a frame's destination.
    pub(crate) fn macs(&self) -> [u64; MAX_MACS] {
        self.macs_with(None)
    }

    /// Like [`Self::macs`], with a further address if there is room for it.
    pub(crate) fn macs_with(&self, further: Option<[u8; 6]>) -> [u64; MAX_MACS] {
        let mut words = [NO_MAC; MAX_MACS];
        let macs = distinct_macs(&self.all).into_iter().chain(further);
        for (word, [a, b, c, d, e, f]) in words.iter_mut().zip(macs) {
            *word = u64::from_le_bytes([a, b, c, d, e, f, 0, 0]);
        }
        words
    }

    /// The interfaces that would lose traffic because [`Self::macs`] has no room for some of their addresses.
    pub(crate) fn overflowing(&self) -> Vec<InterfaceFault> {
        overflowing(&self.all)
    }

    /// Returns a local MAC address, for building a frame that the program will accept.
    pub(crate) fn any_mac(&self) -> [u8; 6] {
        self.all.iter().find_map(|link| link.mac).unwrap_or_default()
    }

    /// Returns the interfaces' indexes, padded with zeros.
    pub(crate) fn indexes(&self) -> [u32; MAX_MACS] {
        std::array::from_fn(|position| self.all.get(position).map_or(0, |link| link.index))
    }

    /// Returns the name of a receiving interface, or `None` for any other interface.
    pub(crate) fn name(&self, index: u32) -> Option<&str> {
        self.all.iter().find(|link| link.index == index).map(|link| link.name.as_str())
    }

    /// Has the kernel verify a stale neighbour entry, as it would if it sent a packet there itself.
    pub(crate) fn verify_neighbour(&mut self, index: u32, address: IpAddr) -> phalanx_linux::Result<()> {
        match self.netlink.neighbour(index, address)? {
            Some(neighbour) if !neighbour.is_fixed() => self.netlink.resolve_neighbour(index, address),
            _ => Ok(()),
        }
    }
}

fn read(netlink: &mut Netlink, name: &str) -> phalanx_linux::Result<Interface> {
    let link = netlink.link(name)?;
    let port_macs = port_macs(&netlink.stack_candidates(&link)?, link.index);
    Ok(Interface { name: name.to_owned(), index: link.index, mac: link.mac.map(|mac| mac.0), port_macs })
}

/// The MAC addresses of the ports of each `balance-alb` bond at or below the interface `index`. Such a bond rewrites ARP replies to
/// spread its neighbours over its ports (`rlb_arp_xmit` in drivers/net/bonding/bond_alb.c). All other modes advertise one address.
fn port_macs(links: &[NetworkLink], index: u32) -> Vec<[u8; 6]> {
    let stack = stack(links, index);
    let is_alb_port =
        |port: &NetworkLink| stack.iter().any(|bond| bond.is_alb_bond && port.master == Some(bond.index));
    stack.iter().filter(|link| is_alb_port(link)).filter_map(|port| Some(port.mac?.0)).collect()
}

/// All addresses, each once. The interfaces' own come first, so they always fit.
fn distinct_macs(links: &[Interface]) -> Vec<[u8; 6]> {
    let ports = links.iter().flat_map(|link| link.port_macs.iter().copied());
    let mut distinct = Vec::new();
    for mac in links.iter().filter_map(|link| link.mac).chain(ports) {
        if !distinct.contains(&mac) {
            distinct.push(mac);
        }
    }
    distinct
}

fn overflowing(links: &[Interface]) -> Vec<InterfaceFault> {
    let all = distinct_macs(links);
    let left_out = all.get(MAX_MACS..).unwrap_or_default();
    let affected = links.iter().filter(|link| link.port_macs.iter().any(|mac| left_out.contains(mac)));
    let why = format!(
        "the interfaces and the ports of their balance-alb bonds have {} MAC addresses, and the BPF program accepts {MAX_MACS}; \
         use fewer ports, another bond mode, or forwarder.kind = \"rawsock\"",
        all.len()
    );
    affected
        .map(|link| InterfaceFault { interface: link.name.clone(), why: FaultCause::Unusable(why.clone()) })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link(name: &str, own: u8, ports: impl IntoIterator<Item = u8>) -> Interface {
        let port_macs = ports.into_iter().map(|port| [port; 6]).collect();
        Interface { name: name.to_owned(), index: own.into(), mac: Some([own; 6]), port_macs }
    }

    #[test]
    fn vlans_on_one_bond_share_its_addresses() {
        let links = [link("bond0.5", 1, 1..=8), link("bond0.6", 1, 1..=8)];
        assert_eq!(distinct_macs(&links).len(), MAX_MACS);
        assert_eq!(overflowing(&links), []);
    }

    #[test]
    fn only_the_bond_whose_ports_do_not_fit_is_reported() {
        let links = [link("bond0", 1, 1..=8), link("eth0", 20, [])];
        assert!(distinct_macs(&links)[..MAX_MACS].contains(&[20; 6]));
        let [fault] = &overflowing(&links)[..] else { panic!("expected one interface") };
        assert_eq!(fault.interface, "bond0");
        assert!(fault.to_string().contains("9 MAC addresses"), "{fault}");
    }
}
