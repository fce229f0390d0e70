//! Writes `SOURCES`, the trie of the clients that are allowed, denied or blocked.

use std::collections::{HashMap, HashSet};
use std::io;
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use phalanx_flow::key::octets;
use phalanx_forwarder::{Block, Plan, PlanService, ServiceKey};

use crate::abi::Prefix;
use crate::maps::Maps;
use crate::maps::mirror::TrieMirror;
use crate::maps::prefixes::network;

/// The values in the trie. The longest matching prefix decides, and a client without a match is refused.
const DENIED: u32 = 0;
const ALLOWED: u32 = 1;

/// A service's position in the forwarding plan, its identity, and its allowed and denied sources.
type List = (u16, ServiceKey, [Arc<[IpNet]>; 2]);

/// Everything that determines a forwarding plan's entries.
type Inputs = (Vec<List>, Arc<[Block]>);

/// What each of the two forwarding plans has in `SOURCES`.
#[derive(Debug, Default)]
pub(crate) struct SourceFilter {
    trie: TrieMirror<u32>,
    /// What the trie was written from, if that is known. A failover need not hash long lists that have not changed.
    written: [Option<Inputs>; 2],
}

impl SourceFilter {
    pub(crate) fn adopt(maps: &Maps) -> io::Result<Self> {
        Ok(Self { trie: TrieMirror::adopt(&maps.sources)?, ..Self::default() })
    }

    /// Writes the entries of `plan` as the forwarding plan `next`.
    pub(crate) fn write(&mut self, maps: &Maps, plan: &Plan, next: u32) -> io::Result<()> {
        let filtered = || (0..).zip(&plan.services).filter(|(_, service)| has_own_list(plan, service));
        let lists = filtered().map(|(index, service)| {
            (index, service.key(), [&service.allowed_sources, &service.denied_sources].map(Arc::clone))
        });
        let inputs = (lists.collect(), Arc::clone(&plan.blocks));
        if self.written[next as usize].take().as_ref() != Some(&inputs) {
            let block =
                |prefix: IpNet| Prefix { protocol: octets(prefix.addr()).1, ..network(next, &prefix) };
            let mut entries: HashMap<_, _> =
                plan.blocked(None).map(|prefix| (block(prefix), DENIED)).collect();
            for (index, service) in filtered() {
                let key = |prefix| Prefix { service: index, ..network(next, &prefix) };
                entries
                    .extend(verdicts(plan, service).into_iter().map(|(prefix, value)| (key(prefix), value)));
            }
            self.trie.0[next as usize].write(&maps.sources, &entries)?;
        }
        self.written[next as usize] = Some(inputs);
        Ok(())
    }
}

/// Returns true if the service has entries of its own.
pub(crate) fn has_own_list(plan: &Plan, service: &PlanService) -> bool {
    !service.allowed_sources.is_empty() || plan.denied(service).next().is_some()
}

/// Returns a service's entries. An allowed prefix within a denied one is left out, because it would be the longer match.
fn verdicts(plan: &Plan, service: &PlanService) -> Vec<(IpNet, u32)> {
    // An IPv6 prefix such as ::/0 would match IPv4-mapped addresses.
    let is_of_family = |prefix: &IpNet| prefix.addr().is_ipv4() == service.address.is_ipv4();
    let denied: HashSet<IpNet> =
        plan.denied(service).filter(is_of_family).map(|prefix| prefix.trunc()).collect();
    let is_denied = |prefix: &IpNet| {
        !denied.is_empty()
            && std::iter::successors(Some(prefix.trunc()), IpNet::supernet)
                .any(|outer| denied.contains(&outer))
    };
    let all = [IpNet::from(Ipv4Net::default()), Ipv6Net::default().into()];
    let allowed = if service.allowed_sources.is_empty() { &all[..] } else { &service.allowed_sources };
    let allowed = allowed.iter().filter(|prefix| is_of_family(prefix) && !is_denied(prefix));
    allowed.map(|prefix| (*prefix, ALLOWED)).chain(denied.iter().map(|prefix| (*prefix, DENIED))).collect()
}
