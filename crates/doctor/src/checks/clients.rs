//! Checks the routes by which replies leave this host. The clients are unknown, so it compares the host with its peers.

use std::collections::BTreeSet;
use std::net::IpAddr;

use phalanx_admin::{Code, Subject};
use phalanx_linux::Family;
use phalanx_status::named;

use crate::findings::Findings;
use crate::routes::Routes;
use crate::{Facts, Peer, Quic};

/// The check's name.
pub(crate) const NAME: &str = "clients";

pub(crate) fn check(facts: &Facts, findings: &mut Findings) -> anyhow::Result<()> {
    facts
        .problems(&[Code::ClientsUnreachable, Code::ServiceRepliesMissing])
        .for_each(|problem| findings.fail_by(problem));
    if findings.has_failed() {
        return Ok(());
    }
    let own = default_routes()?;
    let services = facts.config.services.iter().filter(|service| service.replies_through_members());
    for version in services.map(|service| version_of(service.address)).collect::<BTreeSet<_>>() {
        let has_route = |peer: &&Peer| {
            peer.member.metadata.site == facts.config.member.site
                && matches!(&peer.quic, Quic::Replied { host, .. } if host.default_routes.contains(&version))
        };
        let route = format!("IPv{version} default route");
        if own.contains(&version) {
            findings.pass(Subject::default(), format!("the host has an {route}"));
        } else if let Some(peer) = facts.peers.iter().find(has_route) {
            let detail =
                format!("this host has no {route}, although member {} has one", named(peer.member.id));
            findings.fail(Subject::default(), detail, "give all members the same routes to the clients");
        } else {
            findings.pass(
                Subject::default(),
                format!("the host has no {route}, and no recent client has needed one"),
            );
        }
    }
    Ok(())
}

/// Returns the IP versions for which this host has a default route.
pub(crate) fn default_routes() -> phalanx_linux::Result<BTreeSet<u8>> {
    let mut routes = Routes::open()?;
    let destinations = [Family::V4, Family::V6].map(|family| routes.netlink.default_destination(family));
    Ok(destinations.into_iter().filter(|to| routes.hop(*to).is_some()).map(version_of).collect())
}

const fn version_of(address: IpAddr) -> u8 {
    if address.is_ipv4() { 4 } else { 6 }
}
