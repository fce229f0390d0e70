//! Keeps dropping VIP traffic after the member has left, because routers go on sending for a while.
//!
//! Otherwise the kernel would route these packets back, or reset their connections if the host has the VIP. Other
//! members now serve those connections. A client retransmits a dropped packet, but a reset is final. The same
//! holds for the replies of NAT backends, which the kernel would route untranslated.
//!
//! A host that is an `l2` backend must go on receiving from members, including those that join later. Their frames look
//! like a router's, and their addresses are unknown. The routers' addresses are known, however: a router has resolved
//! this host's address, which put it into the neighbour table. Such a host therefore drops by sender.
//!
//! On a Kubernetes node, kube-proxy can serve these packets, and nobody is left to remove the filter when Phalanx is
//! uninstalled. There it lasts seconds, and the process waits to remove it.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use phalanx_config::Config;
use phalanx_forwarder::{NextHops, Plan};
use phalanx_forwarder_rawsock::{drop_after_leaving, drop_senders_after_leaving};
use phalanx_linux::{Neighbour, Netlink, Reachability};

use crate::next_hops::local_addresses;

/// The longest that routers may take to notice. The default BGP hold time is 90 to 240 seconds.
const DROP_DURATION: Duration = Duration::from_secs(300);

/// The time for which an `l2` backend also drops frames from unknown senders. Those are clients on the LAN, which
/// follow the next member's gratuitous ARP.
const UNKNOWN_SENDER_DURATION: Duration = Duration::from_secs(3);

/// The time for which a Kubernetes node drops packets to VIPs that it has advertised by a route.
const NODE_ROUTE_DURATION: Duration = Duration::from_secs(10);

/// Installs the filter of a Kubernetes node, and returns the time after which to call [`remove_drop_filter`].
pub fn install_brief_drop_filter(
    config: &Config,
    plan: &Plan,
    l2_peers: Option<BTreeSet<[u8; 6]>>,
) -> Duration {
    let duration = if config.advertises_routes() { NODE_ROUTE_DURATION } else { UNKNOWN_SENDER_DURATION };
    let (hand_off, peers) =
        ((config.member.address, config.cluster.handoff_port), l2_peers.into_iter().flatten());
    match drop_after_leaving(
        &config.forwarder.interfaces,
        plan.addresses(),
        None,
        hand_off,
        peers.collect(),
        duration,
    ) {
        Ok(()) => duration,
        Err(error) => {
            warn_of_missing_filter(&error);
            Duration::ZERO
        }
    }
}

/// Installs a filter that drops VIP traffic and expires by itself. If this host is an `l2` backend, `l2_peers` has the
/// MAC addresses of the members that are known to send to it.
pub fn install_drop_filter(config: &Config, plan: &Plan, l2_peers: Option<BTreeSet<[u8; 6]>>) {
    let services = || plan.addresses();
    let local_addresses =
        Netlink::open().and_then(|mut netlink| local_addresses(&mut netlink)).unwrap_or_default();
    let next_hops = NextHops { local_addresses, ..NextHops::default() };
    let nat = Some((plan, &next_hops));
    let hand_off = (config.member.address, config.cluster.handoff_port);
    let interfaces = &config.forwarder.interfaces;
    let drop_by_sender = |peers: &BTreeSet<[u8; 6]>| -> anyhow::Result<()> {
        let seeds: Vec<IpAddr> = config.member.seeds.iter().map(|seed| seed.address.ip()).collect();
        let senders = possible_routers(&Netlink::open()?.neighbours()?, peers, &seeds);
        Ok(drop_senders_after_leaving(interfaces, services(), nat, hand_off, &senders, DROP_DURATION)?)
    };
    let duration = match l2_peers.as_ref().map(drop_by_sender) {
        Some(Ok(())) => UNKNOWN_SENDER_DURATION,
        Some(Err(error)) => {
            tracing::warn!(
                %error,
                "cannot drop VIP traffic by sender; new members may not reach this host's server until `phalanx detach`"
            );
            DROP_DURATION
        }
        None => DROP_DURATION,
    };
    match drop_after_leaving(
        interfaces,
        services(),
        nat,
        hand_off,
        l2_peers.into_iter().flatten().collect(),
        duration,
    ) {
        Ok(()) => tracing::info!(
            duration = %humantime::format_duration(DROP_DURATION),
            "left the cluster; temporarily dropping VIP traffic that routers still send here, so that the kernel resets no connections (undo with `phalanx detach`)"
        ),
        Err(error) => warn_of_missing_filter(&error),
    }
}

fn warn_of_missing_filter(error: &std::io::Error) {
    tracing::warn!(
        %error,
        "cannot install the temporary drop filter, which needs CAP_BPF; this host may reset connections while \
         routers still send it VIP traffic"
    );
}

/// Removes the filter, as the member does when it starts again.
pub fn remove_drop_filter(config: &Config) {
    if let Err(error) = phalanx_forwarder_rawsock::cancel_drop_after_leaving((
        config.member.address,
        config.cluster.handoff_port,
    )) {
        tracing::warn!(%error, "cannot remove the temporary drop filter of the previous run; it stays until it expires");
    }
}

/// The MAC addresses of the neighbours that are neither members nor seeds.
fn possible_routers(neighbours: &[Neighbour], peers: &BTreeSet<[u8; 6]>, seeds: &[IpAddr]) -> Vec<[u8; 6]> {
    let macs = |seeds_only: bool| -> BTreeSet<[u8; 6]> {
        let hosts = neighbours.iter().filter(|neighbour| neighbour.state != Reachability::NoArp);
        let chosen = hosts.filter(|neighbour| !seeds_only || seeds.contains(&neighbour.address));
        chosen.filter_map(|neighbour| Some(neighbour.mac?.0)).collect()
    };
    (&(&macs(false) - &macs(true)) - peers).into_iter().collect()
}

#[cfg(test)]
mod tests {
    use phalanx_linux::Mac;

    use super::*;

    #[test]
    fn members_and_seeds_are_not_routers_under_any_of_their_addresses() {
        let mac = |last| [2, 0, 0, 0, 0, last];
        let neighbours = [
            ("10.0.0.1", 1, Reachability::Stale),
            ("fe80::1", 1, Reachability::Reachable),
            ("10.0.0.11", 11, Reachability::Reachable),
            ("10.0.0.12", 12, Reachability::Stale),
            ("fe80::12", 12, Reachability::Stale),
            ("224.0.0.1", 99, Reachability::NoArp),
        ]
        .map(|(address, last, state)| Neighbour {
            index: 2,
            address: address.parse().unwrap(),
            mac: Some(Mac(mac(last))),
            state,
        });
        let seeds = ["10.0.0.12".parse().unwrap()];
        assert_eq!(possible_routers(&neighbours, &[mac(11)].into(), &seeds), [mac(1)]);
        assert_eq!(possible_routers(&neighbours, &BTreeSet::new(), &[]), [1, 11, 12].map(mac));
    }
}
