//! Stage 1: finds the packet's flow and service, and decodes the metadata of its hand-off.

use super::hand_off_metadata::HandOffMeta;
use crate::affinity::slot_bits;
use crate::decide::{
    Arrival, Began, Decision, DropReason, Local, Outcome, Service, ServiceMatch, Tables, Verdict,
};
use crate::hash::flow_hash;
use crate::key::UDP;
use crate::member::Liveness;
use crate::packet::{Fragment, Packet, PacketKind, tcp_flags};
use crate::row::Row;
use crate::{Affinity, BackendIndex, FlowKey, FlowSeed, MemberSlot};

/// The packet's flow, service and hand-off metadata, as stage 1 found them.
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
    /// The flow's [hash slot](Affinity::slot).
    pub(super) slot: u16,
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
            uses_cache_fill: false,
        },
        service: Service {
            index: 0,
            idle_ms: 0,
            linger_ms: 0,
            replicate_syn: false,
            evicts: false,
            is_stateless: false,
            has_picks: false,
            has_source: false,
            affinity: Affinity::NONE,
        },
        meta_in: HandOffMeta::EMPTY,
        ports: None,
        entry_site: 0,
        slot: 0,
    };

    /// Finds the packet's service, flow key and hash slot.
    ///
    /// Returns whether the packet belongs to a flow of a service that keeps records. If it does not, `decision` is
    /// complete.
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
        // A packet that comes from a router names no entry site, because it enters the cluster here.
        self.entry_site =
            if self.meta_in.entry_site == 0 { self.local.site } else { self.meta_in.entry_site };
        if matches!(packet.kind, PacketKind::NeighbourDiscovery) {
            return false;
        }
        // Only a packet's first fragment has the ports. An ICMP error needs no lookup: its key comes from the quoted
        // packet.
        if !matches!(packet.fragment, Fragment::Whole) && !matches!(packet.kind, PacketKind::IcmpError) {
            self.ports = Env { tables, packet, arrival, input: self }.fragment_ports(decision);
            let Some([source, destination]) = self.ports else { return false };
            decision.key.source_port = source;
            decision.key.destination_port = destination;
        }
        match tables.service(&decision.key) {
            ServiceMatch::Service(service) => self.service = service,
            ServiceMatch::Foreign => return false,
            ServiceMatch::Refused => {
                // A first fragment's ports are still stored, so that the other fragments are refused as well.
                decision.refuse(DropReason::SourceNotAllowed);
                return false;
            }
            ServiceMatch::AddressOnly => {
                answer_without_service(decision, packet);
                return false;
            }
        }
        (decision.service, decision.has_source) = (self.service.index, self.service.has_source);
        decision.hash = flow_hash(self.local.seed, &decision.key);
        let bits = slot_bits(decision.hash, self.service.has_source);
        decision.slot = self.service.affinity.slot(self.local.seed, &decision.key, bits);
        (self.key, self.hash, self.slot) = (decision.key, decision.hash, decision.slot);
        if self.service.is_stateless {
            forward_by_hash(decision, packet, tables);
            return false;
        }
        true
    }
}

/// Decides on a packet of a stateless service, to which no rule applies. Each datagram counts as a new flow.
#[inline(always)]
fn forward_by_hash<T: Tables>(decision: &mut Decision, packet: &Packet, tables: &T) {
    let backend = tables.hashed_choice(decision.service, decision.slot, Began::Now).backend;
    let outcome = match packet.kind {
        PacketKind::IcmpError => Outcome::IcmpSteered,
        PacketKind::LaterFragment => Outcome::Hit,
        _ => Outcome::New,
    };
    if backend == BackendIndex::NONE {
        decision.refuse(DropReason::NoBackend);
    } else {
        decision.end(Verdict::Forward(backend), outcome);
    }
}

/// Decides on a packet to a VIP that has no service for the packet's protocol and port.
#[inline(always)]
const fn answer_without_service(decision: &mut Decision, packet: &Packet) {
    decision.store_fragment_ports = false;
    match packet.kind {
        PacketKind::EchoRequest => decision.end(Verdict::EchoReply, Outcome::Echo),
        PacketKind::Other | PacketKind::LaterFragment => decision.refuse(DropReason::Protocol),
        _ => decision.refuse(DropReason::NoService),
    }
}

/// What every stage after the first one reads.
pub(super) struct Env<'a, T> {
    pub(super) tables: &'a T,
    pub(super) packet: &'a Packet,
    pub(super) arrival: &'a Arrival,
    pub(super) input: &'a Input,
}

impl<T: Tables> Env<'_, T> {
    #[inline(always)]
    pub(super) const fn is_syn(&self) -> bool {
        matches!(self.packet.kind, PacketKind::TcpSyn)
    }

    #[inline(always)]
    pub(super) const fn is_icmp_error(&self) -> bool {
        matches!(self.packet.kind, PacketKind::IcmpError)
    }

    #[inline(always)]
    pub(super) const fn is_fin_or_rst(&self) -> bool {
        self.packet.tcp_flags() & (tcp_flags::RST | tcp_flags::FIN) != 0
    }

    /// The flow is UDP. The packet itself may be an ICMP error about that flow.
    #[inline(always)]
    pub(super) const fn is_udp(&self) -> bool {
        self.packet.key.protocol == UDP
    }

    /// The packet has not reached the hop limit.
    #[inline(always)]
    pub(super) const fn has_hops_left(&self) -> bool {
        self.arrival.hops < super::MAX_HAND_OFFS
    }

    #[inline(always)]
    pub(super) const fn is_local(&self, slot: MemberSlot) -> bool {
        slot.0 == self.input.local.slot.0
    }

    /// Whether a member can decide: it is not suspected or, if it is this member, it has its lease.
    #[inline(always)]
    pub(super) fn is_alive(&self, slot: MemberSlot) -> bool {
        slot.is_some()
            && if self.is_local(slot) {
                self.input.local.leased
            } else {
                matches!(self.tables.liveness(slot), Liveness::Alive)
            }
    }

    /// The first of two members that can decide, or [`MemberSlot::NONE`].
    #[inline(always)]
    pub(super) fn first_alive(&self, [first, second]: [MemberSlot; 2]) -> MemberSlot {
        if self.is_alive(first) {
            first
        } else if self.is_alive(second) {
            second
        } else {
            MemberSlot::NONE
        }
    }

    /// The number of the flow's row at `site`. The row at site 0 is owned by the global owner.
    #[inline(always)]
    pub(super) fn row_number(&self, site: u8) -> u32 {
        self.tables.row_of(&self.input.key, self.input.hash, site)
    }

    /// The flow's row at `site`, in the current table.
    #[inline(always)]
    pub(super) fn row_at(&self, site: u8) -> Row {
        self.tables.row(self.row_number(site))
    }
}
