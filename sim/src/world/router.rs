//! The ECMP router in front of the members, and the two balancers that Phalanx is compared with.

use std::borrow::Cow;
use std::time::Duration;

use phalanx_flow::FlowKey;
use rand::RngExt as _;

use super::World;
use super::event::{Event, Kind, Packet};
use super::traffic::Flow;
use crate::settings::{Balancer, Rehash};

/// The range of times that the router takes to detect a dead next hop.
const DETECTION: [Duration; 2] = [Duration::from_millis(300), Duration::from_millis(900)];

/// The range of times that the router takes to start using a new next hop.
const ANNOUNCED: [Duration; 2] = [Duration::from_millis(50), Duration::from_millis(600)];

/// The router's flow hash, which is independent of the members'. It ends with SplitMix64's finaliser.
pub(super) fn mix(key: &FlowKey, salt: u64) -> u64 {
    let mut state = salt;
    for part in [&key.source[12..], &key.destination[12..], &key.source_port, &key.destination_port] {
        for byte in part {
            state = (state ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
    }
    let mut z = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// Picks one of `choices` by rendezvous hashing.
fn best(key: &FlowKey, salt: u64, choices: impl Iterator<Item = usize>) -> Option<usize> {
    choices.max_by_key(|choice| mix(key, salt ^ (*choice as u64 + 1).wrapping_mul(0x2545_f491_4f6c_dd1d)))
}

impl World {
    /// Schedules the router's detection that `node` is up or down. It is ignored if the node's `life` changes first.
    pub(super) fn announce_to_router(&mut self, node: usize, up: bool, life: u64) {
        let [least, most] = if up { ANNOUNCED } else { DETECTION };
        let late = self.network.random_range(least..=most);
        self.push_in(late, Event::RouterSees { node, up, life });
    }

    pub(super) fn router_sees(&mut self, node: usize, up: bool, life: u64) {
        let entry = &self.nodes[node];
        if entry.life != life {
            return;
        }
        // Ignore the event if the node's state has changed again since it was scheduled.
        let answers = self.carries(node);
        if up != answers {
            return;
        }
        let there = self.next_hops.contains(&node);
        if up && !there {
            self.next_hops.push(node);
            self.next_hops.sort_unstable();
        } else if !up && there {
            self.next_hops.retain(|hop| *hop != node);
        } else {
            return;
        }
        let verb = if up { "adds" } else { "removes" };
        self.log(|| format!("the router {verb} m{}", node + 1));
    }

    /// Returns true if a next hop replies to the router's probes.
    fn carries(&self, node: usize) -> bool {
        let entry = &self.nodes[node];
        if self.settings.balancer != Balancer::Phalanx {
            return entry.life > 1 && !entry.leaving && entry.stalled.is_none();
        }
        if self.settings.chaos.is_some() {
            return entry.runs() && !entry.is_unplugged;
        }
        let has_withdrawn = self.settings.coordination && entry.leaving;
        entry.forwarder.is_some() && entry.stalled.is_none() && !has_withdrawn
    }

    /// Returns the next hops at the flow's entry site. That is the client's own site, or for one flow in four another
    /// site until routes change. If the site has no next hop, the following site is used.
    fn next_hops_of(&self, Flow { key, detoured, .. }: &Flow) -> Cow<'_, [usize]> {
        let sites = self.settings.sites as u64;
        if sites == 1 {
            return Cow::Borrowed(&self.next_hops);
        }
        let route = mix(key, !self.salt);
        let moved = if route.is_multiple_of(4) { 1 + (route >> 2) % (sites - 1) } else { 0 };
        let site = (mix(key, 0) + moved + u64::from(*detoured)) % sites;
        let there = |site: u64| {
            self.next_hops.iter().copied().filter(move |hop| *hop as u64 % sites == site).collect::<Vec<_>>()
        };
        let found = (0..sites).map(|far| there((site + far) % sites)).find(|hops| !hops.is_empty());
        Cow::Owned(found.unwrap_or_default())
    }

    /// Handles a client's packet at the router.
    pub(super) fn at_router(&mut self, packet: Packet) {
        let key = self.flows[packet.flow].key;
        if self.settings.balancer == Balancer::Ecmp {
            let usable: Vec<usize> = (0..self.backends.len())
                .filter(|backend| self.backends[*backend].usable && self.backends[*backend].alive)
                .collect();
            if !usable.is_empty() {
                let backend = match self.settings.rehash {
                    Rehash::Modulo => Some(usable[(mix(&key, self.salt) % usable.len() as u64) as usize]),
                    Rehash::Resilient => best(&key, self.salt, usable.into_iter()),
                };
                if let Some(backend) = backend {
                    let late = self.latency();
                    self.push_in(late, Event::AtBackend { backend, packet });
                }
            }
            return;
        }
        // An ICMP error has another source address, so ECMP may send it to any member.
        let salt = match packet.kind {
            Kind::IcmpError => self.salt ^ u64::from(packet.sequence),
            _ if self.settings.sprays => self.salt ^ self.network.random::<u64>(),
            _ => self.salt,
        };
        let next_hops = self.next_hops_of(&self.flows[packet.flow]);
        let hop = match self.settings.rehash {
            _ if next_hops.is_empty() => None,
            Rehash::Modulo => {
                let at = mix(&key, salt) % next_hops.len() as u64;
                Some(next_hops[at as usize])
            }
            Rehash::Resilient => best(&key, salt, next_hops.iter().copied()),
        };
        if let Some(node) = hop.filter(|node| !self.nodes[*node].is_unplugged) {
            self.pass_to_member(node, packet);
        }
    }

    /// Handles a packet at a member of [`Balancer::LocalTables`].
    pub(super) fn at_local_table(&mut self, node: usize, packet: Packet) {
        if !self.carries(node) {
            return;
        }
        let key = self.flows[packet.flow].key;
        let salt = self.settings.seed;
        let known =
            self.local_tables[node].get(&key).copied().filter(|backend| self.backends[*backend].alive);
        let known = if packet.kind == Kind::Syn { None } else { known };
        let usable = (0..self.backends.len())
            .filter(|backend| self.backends[*backend].usable && self.backends[*backend].alive);
        let Some(backend) = known.or_else(|| best(&key, salt, usable)) else { return };
        self.local_tables[node].insert(key, backend);
        let late = self.latency();
        self.push_in(late, Event::AtBackend { backend, packet });
    }
}
