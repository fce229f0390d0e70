//! Tests whether the network lets this member send with a source address that is not its own, as `l2` and `nat` need.
//!
//! A peer on the same LAN is the witness. It gets two datagrams that differ only in their source: this member's own
//! address, and a documentation address that stands for a client's. Only the loss of the second alone is a fault.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use phalanx_admin::Subject;
use phalanx_config::source_address::outside;
use phalanx_flow::Method;
use phalanx_linux::FrameSender;

use crate::Facts;
use crate::findings::Findings;
use crate::packets::udp_packet;
use crate::rounds::MAX_TARGETS;
use crate::routes::Routes;
use crate::witness::{self, Path, ProbeKind, Watch, Witness};

const BY_HAND: &str =
    "send a request to a service from a client, which fails if the network filters source addresses";

pub(crate) fn check(facts: &Facts, witness: &dyn Witness, findings: &mut Findings) -> anyhow::Result<()> {
    let mut routes = Routes::open()?;
    let neighbours = neighbours(facts, &mut routes);
    let unchanged =
        facts.backends().filter(|(service, _)| matches!(service.method, Method::L2 | Method::Nat));
    let backends: BTreeSet<_> =
        unchanged.map(|(service, backend)| (backend.address, service.address.is_ipv6())).collect();
    // Each interface and address family on which clients' packets leave with their own source address.
    let needed: BTreeSet<(u32, bool)> = (backends.into_iter().take(MAX_TARGETS))
        .filter_map(|(backend, is_ipv6)| Some((routes.hop(backend)?.index, is_ipv6)))
        .collect();
    // Without such packets, the result still tells the operator which methods could be used.
    let optional =
        neighbours.first().filter(|_| needed.is_empty()).map(|one| (one.index, one.peer.address().is_ipv6()));
    let (sender, routes, neighbours) = (&FrameSender::open()?, &routes, &neighbours);
    let results = std::thread::scope(|scope| {
        let test = |(index, is_ipv6): (u32, bool)| {
            let neighbour = neighbours.iter().find(|neighbour| neighbour.index == index);
            let run = move || probe(facts, neighbour?, is_ipv6, routes, sender, witness);
            (index, is_ipv6, neighbour.is_some(), scope.spawn(run))
        };
        let tests: Vec<_> = needed.iter().copied().chain(optional).map(test).collect();
        let results = tests.into_iter().map(|(a, b, c, thread)| (a, b, c, thread.join().ok().flatten()));
        results.collect::<Vec<_>>()
    });
    for (index, is_ipv6, has_witness, arrived) in results {
        let interface = routes.link(index).map_or("", |link| &link.name);
        let (subject, family) = (Subject::interface(interface), if is_ipv6 { "IPv6" } else { "IPv4" });
        let packets =
            format!("{family} packets that this member sends on {interface} with a foreign source address");
        match (arrived, optional.is_some()) {
            (Some([_, true]), _) => findings.pass(subject, format!("the network passes {packets}")),
            (Some([true, false]), true) => findings
                .pass(subject, format!("the network drops {packets}, which does not matter with gue and ipip; with snat, the filter must allow the VIPs and the source prefix")),
            (Some([true, false]), false) => findings.fail(
                subject,
                format!("the network drops {packets}, so clients' packets do not reach l2 and nat backends"),
                "turn the filter off on the members' ports (port security, IP filter or source/destination check), or use \
                 method = \"gue\"",
            ),
            (_, true) => {}
            (_, false) if has_witness => {
                let detail = format!("the peer on {interface} reported no {family} probe, whatever its source address");
                findings.untested(subject, detail, BY_HAND);
            }
            (_, false) => {
                let detail = format!("no member that replies has its address on the LAN of {interface}, to receive a probe");
                findings.untested(subject, detail, BY_HAND);
            }
        }
    }
    Ok(())
}

/// Lists the possible witnesses that share a LAN with this member.
fn neighbours<'a>(facts: &'a Facts, routes: &mut Routes) -> Vec<Path<'a>> {
    let on_link = witness::candidates(facts).filter_map(|peer| {
        let hop = routes.hop(peer.address()).filter(|hop| hop.gateway.is_none())?;
        Some(Path { peer, index: hop.index, mac: routes.next_mac(&hop, peer.address())? })
    });
    on_link.collect()
}

/// Sends the datagrams to the witness's QUIC port, which firewalls pass and which ignores them.
fn probe(
    facts: &Facts,
    path @ Path { peer, index, .. }: &Path<'_>,
    is_ipv6: bool,
    routes: &Routes,
    sender: &FrameSender,
    witness: &dyn Witness,
) -> Option<[bool; 2]> {
    let (own, to) = if is_ipv6 == peer.address().is_ipv6() {
        (facts.config.member.address, peer.address())
    } else {
        // The witness's address in the other family is unknown. The frame still goes to its MAC address alone.
        let all: IpAddr = if is_ipv6 {
            Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1).into()
        } else {
            Ipv4Addr::BROADCAST.into()
        };
        (routes.own_address(*index, all)?, all)
    };
    let watch = Watch::new(is_ipv6, peer.member.metadata.transfer_address?.port());
    let control = udp_packet(own, to, watch.port, watch.tokens[0])?;
    let foreign = udp_packet(outside(to), to, watch.port, watch.tokens[1])?;
    path.probe(sender, witness, ProbeKind::Datagrams, watch, [control, foreign])
}
