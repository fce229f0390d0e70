//! NAT: backends reply through a member, and members pull each other's lists of reply entries.

use std::net::SocketAddr;

use phalanx_flow::key;
use phalanx_forwarder::{NatReply, ServiceKey};
use rand::seq::IndexedRandom as _;

use super::World;
use super::event::Event;
use super::node::{NAT_PORT, Process, backend_id};
use crate::faults::Fault;

/// A backend's reply at a member, as passed to the checkers.
pub struct ReplyAtMember {
    /// The member's node index.
    pub node: usize,
    /// The index of the flow.
    pub flow: usize,
    /// The number of the connection on the flow's tuple.
    pub life: u32,
    /// The backend that sent the reply.
    pub backend: usize,
    /// Whether the member's reply table maps the reply to the flow's service.
    pub is_translated: bool,
}

impl World {
    /// Routes a backend's reply through an arbitrary live member. Returns whether that member translates it.
    pub(super) fn translates_reply(&mut self, flow: usize, life: u32, backend: usize) -> bool {
        let forwards =
            |node: &usize| self.nodes[*node].silent_since.is_none() && !self.nodes[*node].is_unplugged;
        let gateways: Vec<usize> = self.next_hops.iter().copied().filter(forwards).collect();
        let Some(&node) = gateways.choose(&mut self.extras) else { return false };
        let Some(forwarder) = &self.nodes[node].forwarder else { return false };
        let key = self.flows[flow].key;
        let address = key::address(key.destination, key.family);
        let entry = NatReply {
            backend: SocketAddr::new(backend_id(&self.settings, address, backend).ip(), NAT_PORT),
            service: ServiceKey {
                address,
                port: u16::from_be_bytes(key.destination_port),
                protocol: key.protocol,
            },
        };
        let is_translated = forwarder.plan().plan.nat_replies.contains(&entry);
        let reply = ReplyAtMember { node, flow, life, backend, is_translated };
        self.check(|checker, world, findings| checker.on_nat_reply(world, &reply, findings));
        is_translated
    }

    /// Gossips a change of the member's list and requests the peers' unknown lists, as the daemon does.
    pub(super) fn exchange_nat_replies(&mut self, at: usize) {
        let (entry, is_pulling) =
            (&mut self.nodes[at], self.settings.fault != Some(Fault::NatListsNotPulled));
        let (id, life, clock) = (entry.id, entry.life, entry.clock(self.epoch, self.now));
        let Some(process) = entry.process.as_mut().filter(|_| self.settings.nat) else { return };
        let Process { nat_exchange: exchange, control, metadata, .. } = process;
        exchange.set_own(control.nat_replies());
        let others = control.view().members.iter().filter(|member| member.id != id);
        let digests: Vec<_> =
            others.filter_map(|member| Some((member.id, member.metadata.nat_replies?))).collect();
        let asked = exchange.handle_digests(clock, &digests);
        if let Some(union) = exchange.poll_union() {
            control.set_peer_nat_replies(clock, union);
        }
        if std::mem::replace(&mut metadata.nat_replies, exchange.digest()) != exchange.digest() {
            let metadata = metadata.clone();
            self.with_membership(at, |membership, clock| drop(membership.update_metadata(clock, metadata)));
        }
        for member in asked.into_iter().filter(|_| is_pulling) {
            let is_reached = |peer: &usize| self.nodes[*peer].runs() && self.linked(at, *peer);
            let Some(peer) = self.node_of(member).filter(is_reached) else { continue };
            let reply = self.nodes[peer].process.as_ref().and_then(|peer| peer.nat_exchange.own_list());
            let Some((digest, list)) = reply.map(|(digest, list)| (digest, list.to_vec())) else { continue };
            let late = self.latency_between(at, peer) * 2 + self.nodes[at].slow + self.nodes[peer].slow;
            self.push_in(late, Event::NatList { node: at, life, digest, list });
        }
    }

    /// Handles a peer's list.
    pub(super) fn nat_list(&mut self, at: usize, life: u64, digest: u32, list: Vec<NatReply>) {
        let entry = &mut self.nodes[at];
        let clock = entry.clock(self.epoch, self.now);
        let Some(process) = entry.process.as_mut().filter(|_| entry.life == life) else { return };
        process.nat_exchange.handle_list(clock, digest, list);
        self.exchange_nat_replies(at);
        self.after_control(at);
    }
}
