//! Leaves the packets to a shared VIP that belong to no service to the kernel.
//!
//! The decision refuses such a packet, and only then is the VIP looked up. Fragments are examined before the decision,
//! which would hand them off to the member that collects them.

use phalanx_flow::Verdict;
use phalanx_flow::decide::DropReason;
use phalanx_flow::packet::{Fragment, PacketKind};

use super::write_flow_record::store_fragment_ports;
use crate::abi::{CpuCounters, HAS_NAT_REPLIES, Header, exempt};
use crate::decision_tables::{coarse_ms, fragment_ports};
use crate::flow_keys::in_map;
use crate::maps::{OWN_ADDRESSES, Work};
use crate::prefix_tries::Query;
use crate::services;

/// Returns true if the decision has refused a packet from the wire that belongs to the kernel.
#[inline(always)]
pub(super) fn keeps_refused(work: &Work) -> bool {
    matches!(work.decision.verdict, Verdict::Drop(DropReason::NoService | DropReason::Protocol))
        && is_to_shared_vip(work)
}

/// Returns true if the packet is a fragment that belongs to the kernel. A later one does once its first fragment has.
#[inline(always)]
pub(super) fn keeps_fragment(counters: &mut CpuCounters, header: &Header, work: &Work) -> bool {
    let packet = &work.packet;
    if header.flags & HAS_NAT_REPLIES == 0 || matches!(packet.kind, PacketKind::EchoRequest) {
        return false;
    }
    let Some(key) = packet.fragment_key() else { return false };
    if !is_to_shared_vip(work) {
        return false;
    }
    let is_first = matches!(packet.fragment, Fragment::First { .. });
    let ports = if is_first {
        [packet.key.source_port, packet.key.destination_port]
    } else {
        let Some(ports) = fragment_ports(&key, coarse_ms(counters)) else { return false };
        ports
    };
    let [a, b, c, d, tail] = in_map(&packet.key);
    let tail = tail & !0xffff_0000 | u64::from(u16::from_ne_bytes(ports[1])) << 16;
    if services::find(header, work.plan, [a, b, c, d, tail]).is_some() {
        return false;
    }
    if is_first {
        store_fragment_ports(counters, &key, ports);
    }
    true
}

#[inline(always)]
fn is_to_shared_vip(work: &Work) -> bool {
    let [_, _, c, d, _] = in_map(&work.packet.key);
    Query { protocol: exempt::SHARED_VIP, ..Query::new(work.plan, [c, d]) }.find(&OWN_ADDRESSES).is_some()
}
