//! Stage 1: finds the packet's flow and service, and decodes the metadata of its hand-off.

use super::context::Env;
use super::meta::HandOffMeta;
use crate::decide::{Arrival, Decision, DropReason, Local, Outcome, Service, ServiceMatch, Tables, Verdict};
use crate::hash::flow_hash;
use crate::packet::{Fragment, Packet, PacketKind};
use crate::{FlowKey, FlowSeed, MemberSlot};

/// The result of classification.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub(super) struct Input {
    /// The flow's key. For a fragment it includes the ports.
    pub(super) key: FlowKey,
    pub(super) hash: u64,
    pub(super) local: Local,
    pub(super) service: Service,
    /// The metadata that the packet arrived with.
    pub(super) meta_in: HandOffMeta,
    /// The source and destination ports, if the packet is a fragment.
    pub(super) ports: Option<[[u8; 2]; 2]>,
    /// The [`Local::site`] of the member that received the packet from a router.
    pub(super) entry_site: u8,
}

impl Input {
    pub(super) const EMPTY: Self = Self {
        key: FlowKey::NONE,
        hash: 0,
        local: Local {
            slot: MemberSlot::NONE,
            leased: false,
            site: 0,
            seed: FlowSeed([0; 2]),
            now_ms: 0,
            learns: false,
        },
        service: Service { index: 0, idle_ms: 0, linger_ms: 0, replicate_syn: false, evict_failed: false },
        meta_in: HandOffMeta::EMPTY,
        ports: None,
        entry_site: 0,
    };

    /// Returns whether the packet belongs to a flow of a service. If it does not, `decision` is complete.
    #[inline(always)]
    pub(super) fn classify<T: Tables>(
        &mut self,
        decision: &mut Decision,
        packet: &Packet,
        arrival: &Arrival,
        tables: &T,
    ) -> bool {
        self.local = tables.local();
        self.meta_in = HandOffMeta::decode(arrival);
        self.ports = arrival.ports;
        self.entry_site =
            if self.meta_in.entry_site == 0 { self.local.site } else { self.meta_in.entry_site };
        if matches!(packet.kind, PacketKind::NeighbourDiscovery) {
            return false;
        }
        // The key of an ICMP error comes from the quoted packet, and has its ports already.
        if !matches!(packet.fragment, Fragment::Whole) && !matches!(packet.kind, PacketKind::IcmpError) {
            self.ports = Env { tables, packet, arrival, input: self }.fragment_ports(decision);
            let Some([source, destination]) = self.ports else { return false };
            decision.key.source_port = source;
            decision.key.destination_port = destination;
        }
        match tables.service(&decision.key) {
            ServiceMatch::Service(service) => self.service = service,
            ServiceMatch::Foreign => return false,
            ServiceMatch::AddressOnly => {
                answer_without_service(decision, packet);
                return false;
            }
        }
        decision.service = self.service.index;
        decision.hash = flow_hash(self.local.seed, &decision.key);
        (self.key, self.hash) = (decision.key, decision.hash);
        true
    }
}

/// Decides on a packet to a VIP that has no service for the packet's protocol and port.
#[inline(always)]
const fn answer_without_service(decision: &mut Decision, packet: &Packet) {
    decision.learn_fragment = false;
    match packet.kind {
        PacketKind::EchoRequest => decision.end(Verdict::EchoReply, Outcome::Echo),
        PacketKind::Other | PacketKind::LaterFragment => decision.refuse(DropReason::Protocol),
        _ => decision.refuse(DropReason::NoService),
    }
}
