//! Tells the site of a backend whose definition names none, as after an import.
//!
//! The answer is a guess. It decides what members report, test and wait for, and never where connections go.

use std::collections::HashMap;
use std::net::IpAddr;

use ipnet::IpNet;

use crate::{BackendSpec, ServiceSpec};

/// The prefix lengths of the usual LAN.
const IPV4_LAN: u8 = 24;
const IPV6_LAN: u8 = 64;

/// The LANs of the sites, as their VIPs and source prefixes show them.
#[derive(Debug, Default)]
pub struct BackendSites<'a>(HashMap<IpNet, Option<&'a str>>);

impl<'a> BackendSites<'a> {
    /// Reads the services of all sites. A LAN in which several sites have addresses belongs to none.
    pub fn new(services: &'a [ServiceSpec]) -> Self {
        let mut lans = HashMap::new();
        for service in services {
            let Some(site) = service.only_site() else { continue };
            for address in service.sources().map(|prefix| prefix.addr()).chain([service.address]) {
                let known = lans.entry(lan_of(address)).or_insert(Some(site));
                if *known != Some(site) {
                    *known = None;
                }
            }
        }
        Self(lans)
    }

    /// Returns the backend's `site`, or else the site in whose LAN it is.
    pub fn of(&self, backend: &'a BackendSpec) -> Option<&'a str> {
        if backend.site.is_empty() { *self.0.get(&lan_of(backend.address))? } else { Some(&backend.site) }
    }
}

fn lan_of(address: IpAddr) -> IpNet {
    IpNet::new_assert(address, if address.is_ipv4() { IPV4_LAN } else { IPV6_LAN }).trunc()
}
