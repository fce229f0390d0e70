//! Writes the tables by which the program recognises and translates the replies of NAT backends.

use std::collections::{BTreeSet, HashMap};
use std::io;

use phalanx_flow::key::octets;
use phalanx_forwarder::{NatReply, NextHops, Plan, PlanService, ServiceKey, ServiceSettings, SlowInterface};

use crate::abi::{FRONT_REPLY_ENTRIES, FrontReply, Prefix, ReplySource, exempt, front_reply_index};
use crate::attach::interfaces::Interfaces;
use crate::maps::Maps;
use crate::maps::mirror::{ArrayMirror, TrieMirror};
use crate::maps::plan::client_routes::{forwarding_setting, is_forwarding_off};
use crate::maps::prefixes::{host, network, words};

/// What each of the two forwarding plans has in `NAT_REPLIES`, `FRONT_REPLIES` and `OWN_ADDRESSES`.
#[derive(Debug, Default)]
pub(crate) struct NatReplies {
    trie: TrieMirror<ReplySource>,
    front: [ArrayMirror<FrontReply>; 2],
    own_addresses: TrieMirror<u32>,
}

impl NatReplies {
    pub(crate) fn adopt(maps: &Maps) -> io::Result<Self> {
        Ok(Self {
            trie: TrieMirror::adopt(&maps.nat_replies)?,
            own_addresses: TrieMirror::adopt(&maps.own_addresses)?,
            ..Self::default()
        })
    }

    /// Writes the tables of the forwarding plan `next`. With `keep_addresses`, the active plan's own addresses and shared
    /// VIPs stay until a restarted daemon has read the host's.
    pub(crate) fn write(
        &mut self,
        maps: &Maps,
        plan: &Plan,
        next_hops: &NextHops,
        next: u32,
        keep_addresses: bool,
    ) -> io::Result<()> {
        let index = next as usize;
        let with_direct_clients =
            || (0..).zip(&plan.services).filter(|(_, service)| !service.direct_clients.is_empty());
        let marked: BTreeSet<ServiceKey> = with_direct_clients().map(|(_, service)| service.key()).collect();
        let source = |reply: &NatReply| source(reply, marked.contains(&reply.service));
        let entries = plan.nat_replies.iter().flat_map(|reply| {
            let address = Prefix { length: Prefix::WHOLE, ..host(next, reply.backend.ip()) };
            let port_be = reply.backend.port().to_be_bytes();
            [
                (Prefix { protocol: reply.service.protocol, port_be, ..address }, source(reply)),
                (address, ReplySource::default()),
            ]
        });
        self.trie.0[index].write(&maps.nat_replies, &entries.collect())?;
        // The program reads none of the tables then.
        if plan.nat_replies.is_empty() {
            return Ok(());
        }
        let mut own: HashMap<Prefix, u32> =
            plan.cluster_addresses(next_hops).map(|address| (host(next, address), 1)).collect();
        let shared = plan.shared_vips(next_hops).into_iter();
        own.extend(shared.map(|vip| (Prefix { protocol: exempt::SHARED_VIP, ..host(next, vip) }, 1)));
        for (service, PlanService { settings: ServiceSettings { direct_clients, .. }, .. }) in
            with_direct_clients()
        {
            let key = |clients| Prefix { protocol: exempt::DIRECT_CLIENT, service, ..network(next, clients) };
            own.extend(direct_clients.iter().map(|clients| (key(clients), 1)));
        }
        if keep_addresses && next_hops.local_addresses.is_empty() {
            let kept =
                self.own_addresses.0[index ^ 1].keys().filter(|key| key.protocol != exempt::DIRECT_CLIENT);
            own.extend(kept.map(|key| (Prefix { plan: next as u8, ..*key }, 1)));
        }
        self.own_addresses.0[index].write(&maps.own_addresses, &own)?;
        let key_of = |position| next * FRONT_REPLY_ENTRIES + position;
        self.front[index].write(&maps.front_replies, key_of, front(&plan.nat_replies, source))
    }
}

/// Returns the interfaces of NAT backends on which IP forwarding is off. FIB lookups fail there (`bpf_ipv4_fib_lookup` in
/// net/core/filter.c), so the program punts every reply, unless `has_routes` for the interface and the IP version.
pub(crate) fn slow_interfaces(
    plan: &Plan,
    next_hops: &NextHops,
    links: &Interfaces,
    has_routes: impl Fn(&str, u8) -> bool,
) -> Vec<SlowInterface> {
    let backends = plan.backends.iter().zip(&next_hops.backends);
    let used: BTreeSet<(&str, u8)> = backends
        .filter(|(backend, _)| backend.id.is_translated())
        .filter_map(|(backend, hop)| Some((links.name(hop.as_ref()?.interface)?, backend.id.family)))
        .collect();
    let slow = used.into_iter().filter_map(|(name, family)| {
        let setting = forwarding_setting(name, family);
        let is_off = !has_routes(name, family) && is_forwarding_off(name, family);
        let why = format!(
            "the BPF program cannot route NAT replies that arrive on {name}, because IPv{family} forwarding is off; the daemon sends them instead, which is several times slower; turn it on (sysctl {setting}=1)"
        );
        is_off.then(|| SlowInterface { interface: name.to_owned(), why })
    });
    slow.collect()
}

fn source(reply: &NatReply, has_direct_clients: bool) -> ReplySource {
    let (address, family) = octets(reply.service.address);
    ReplySource {
        address,
        port_be: reply.service.port.to_be_bytes(),
        family,
        has_direct_clients: has_direct_clients.into(),
    }
}

fn front(replies: &[NatReply], source: impl Fn(&NatReply) -> ReplySource) -> Vec<FrontReply> {
    let mut front = vec![FrontReply::default(); FRONT_REPLY_ENTRIES as usize];
    for reply in replies {
        let (address, source) = (words(reply.backend.ip()), source(reply));
        let [high, low] = reply.backend.port().to_be_bytes();
        let rest = u32::from_ne_bytes([high, low, reply.service.protocol, source.family]);
        front[front_reply_index(address, rest) as usize] = FrontReply { address, rest, source };
    }
    front
}
