//! Writes `SOURCES`, the trie of the clients that each service allows.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use ipnet::IpNet;
use phalanx_forwarder::PlanService;

use crate::abi::Prefix;
use crate::maps::Maps;
use crate::mirror::TrieMirror;
use crate::prefixes::network;

/// A service's position in the forwarding plan, whether its VIP is an IPv4 address, and its allowed sources.
type List = (u16, bool, Arc<[IpNet]>);

/// What each of the two forwarding plans has in `SOURCES`.
#[derive(Debug, Default)]
pub(crate) struct AllowedSources {
    trie: TrieMirror<u32>,
    /// The lists in the trie, if they are known. A failover need not hash long lists that have not changed.
    lists: [Option<Vec<List>>; 2],
}

impl AllowedSources {
    pub(crate) fn adopt(maps: &Maps) -> io::Result<Self> {
        Ok(Self { trie: TrieMirror::adopt(&maps.sources)?, ..Self::default() })
    }

    pub(crate) fn write(&mut self, maps: &Maps, services: &[PlanService], plan: u32) -> io::Result<()> {
        let lists: Vec<List> = (0..)
            .zip(services)
            .filter(|(_, service)| !service.allowed_sources.is_empty())
            .map(|(index, service)| (index, service.address.is_ipv4(), Arc::clone(&service.allowed_sources)))
            .collect();
        if self.lists[plan as usize].take().as_ref() != Some(&lists) {
            let mut entries = HashMap::new();
            for (service, is_ipv4, sources) in &lists {
                // An IPv6 prefix such as ::/0 would match IPv4-mapped addresses.
                let sources = sources.iter().filter(|source| source.addr().is_ipv4() == *is_ipv4);
                entries
                    .extend(sources.map(|source| (Prefix { service: *service, ..network(plan, source) }, 1)));
            }
            self.trie.0[plan as usize].write(&maps.sources, &entries)?;
        }
        self.lists[plan as usize] = Some(lists);
        Ok(())
    }
}
