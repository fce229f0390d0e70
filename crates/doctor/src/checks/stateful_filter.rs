//! Tests whether a filter between the members drops TCP segments of connections whose handshake it has not seen.
//!
//! A connection's packets pass several members, so a filter in front of one sees only some of them. The witness gets a SYN,
//! which connection tracking takes for new, and a SYN-ACK that answers none, which it takes for invalid (`tcp_conntracks` in
//! net/netfilter/nf_conntrack_proto_tcp.c). Only the loss of the second alone is a fault.

use std::ops::Range;

use phalanx_admin::Subject;
use phalanx_config::Protocol;
use phalanx_flow::FlowKey;
use phalanx_flow::encap::BareSegment;
use phalanx_flow::key::TCP;
use phalanx_flow::packet::tcp_flags::{ACK, SYN};
use phalanx_forwarder::rewrite::bare_packet;
use phalanx_linux::FrameSender;
use phalanx_status::named;

use crate::findings::Findings;
use crate::routes::Routes;
use crate::witness::{self, Path, ProbeKind, Watch, Witness};
use crate::{Facts, Peer};

/// The check's name.
pub(crate) const NAME: &str = "stateful_filter";

/// The source ports of the probes. Real connections of this host have higher ones.
const PORTS: Range<u16> = 1024..1 << 15;

const REMEDY: &str = "let invalid packets pass to and from the members, or exempt them from connection tracking; on Proxmox, set \
                      nf_conntrack_allow_invalid: 1 in each node's host.fw, and turn the firewall off on the members' NICs";

pub(crate) fn check(facts: &Facts, witness: &dyn Witness, findings: &mut Findings) -> anyhow::Result<()> {
    // A firewall that admits only some ports most likely admits a service's.
    let Some(service) = facts.config.services.iter().find(|service| service.protocol == Protocol::Tcp) else {
        return Ok(());
    };
    let port = service.last_port;
    // A firewall between sites sees only hand-offs, which are UDP.
    let is_at_this_site = |peer: &&Peer| peer.member.metadata.site == facts.config.member.site;
    let Some(peer) = witness::candidates(facts).find(is_at_this_site) else { return Ok(()) };
    let subject = Subject::member(peer.member.id.0);
    let name = format!("member {}", named(peer.member.id));
    match probe(facts, peer, port, &mut Routes::open()?, &FrameSender::open()?, witness) {
        Some([_, true]) => {
            findings.pass(subject, format!("the network passes TCP segments to {name} without their handshake"));
        }
        Some([true, false]) => findings.fail(
            subject,
            format!(
                "a stateful filter between this member and {name} drops TCP segments whose handshake it has not seen, so \
                 connections that pass several members fail"
            ),
            REMEDY,
        ),
        _ => findings.untested(
            subject,
            format!("{name} reported no TCP probe to port {port} of its own address, not even a SYN"),
            "let that port pass between the members, or check by hand that no firewall in front of them tracks connections",
        ),
    }
    Ok(())
}

fn probe(
    facts: &Facts,
    peer: &Peer,
    port: u16,
    routes: &mut Routes,
    sender: &FrameSender,
    witness: &dyn Witness,
) -> Option<[bool; 2]> {
    let to = peer.address();
    let hop = routes.hop(to)?;
    let path = Path { peer, index: hop.index, mac: routes.next_mac(&hop, to)? };
    let watch = Watch::new(to.is_ipv6(), port);
    let segment = |source_port, sequence, flags| {
        let key = FlowKey::new(TCP, (facts.config.member.address, source_port), (to, port))?;
        Some(bare_packet(&BareSegment { key, sequence, acknowledgment: u32::from(flags != SYN), flags }))
    };
    let source_port = rand::random_range(PORTS);
    let packets =
        [segment(source_port, watch.tokens[0], SYN)?, segment(source_port ^ 1, watch.tokens[1], SYN | ACK)?];
    path.probe(sender, witness, ProbeKind::Segments, watch, packets)
}
