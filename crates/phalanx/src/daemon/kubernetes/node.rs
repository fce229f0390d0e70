//! Keeps the host's part in step with the cluster: which nodes it reaches, the tunnel's end, and the relay of resets.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use phalanx_config::Config;
use phalanx_flow::Method;
use phalanx_host::node::{self, ResetRelay, TunnelEnd};
use phalanx_kubernetes::{Desired, NodeAddresses};
use phalanx_linux::Netlink;
use phalanx_membership::{KeyRing, MemberState, View};
use phalanx_services::Configured;
use phalanx_status::{Code, Problems, Reporter, Severity, condition};

use super::fitness::Segment;
use crate::daemon::state_snapshot::Status;

/// The interval at which routes and `rp_filter` are read again without a change of the nodes or the services.
const SURVEY_INTERVAL: Duration = Duration::from_secs(5);

/// The interval at which a relay of resets that has failed to start is tried again.
const RELAY_RETRY: Duration = Duration::from_secs(1);

pub(super) struct Node {
    netlink: Netlink,
    survey_reporter: Reporter,
    relay_reporter: Reporter,
    segment: Segment,
    /// The nodes and the file of the last survey, and its time.
    surveyed: Option<(Arc<Vec<NodeAddresses>>, Arc<Config>, Instant)>,
    /// The services and the digest of the view from which the tunnel's end has its addresses.
    accepted: Option<(Arc<Configured>, u64)>,
    tunnel_end: Option<TunnelEnd>,
    /// The services whose resets are relayed, and the file that has the cookie.
    relayed: Option<(Arc<BTreeSet<SocketAddr>>, Arc<Config>)>,
    reset_relay: Option<ResetRelay>,
    relay_failed_at: Option<Instant>,
}

impl Node {
    pub(super) fn start(file: &Config, problems: &Problems) -> anyhow::Result<Self> {
        let tunnel_end = match method(file) {
            Method::Gue if file.node_name().is_some() => {
                TunnelEnd::start().context("cannot end GUE tunnels")?
            }
            _ => None,
        };
        let (segment, surveyed, accepted, relayed, reset_relay) = Default::default();
        Ok(Self {
            netlink: Netlink::open()?,
            survey_reporter: problems.reporter(),
            relay_reporter: problems.reporter(),
            relay_failed_at: None,
            segment,
            surveyed,
            accepted,
            tunnel_end,
            relayed,
            reset_relay,
        })
    }

    pub(super) const fn segment(&self) -> &Segment {
        &self.segment
    }

    /// Returns the addresses of the members that end tunnels, unless something else on the nodes does that.
    pub(super) fn tunnel_ends(&self, view: &View) -> Option<BTreeSet<IpAddr>> {
        let active = view.members.iter().filter(|member| member.state == MemberState::Active);
        self.tunnel_end.as_ref().map(|_| active.map(|member| member.address.ip()).collect())
    }

    pub(super) fn update(&mut self, now: Instant, file: &Arc<Config>, desired: &Desired, status: &Status) {
        let is_surveyed = self.surveyed.as_ref().is_some_and(|(nodes, old, at)| {
            Arc::ptr_eq(nodes, &desired.nodes) && Arc::ptr_eq(old, file) && now < *at + SURVEY_INTERVAL
        });
        if !is_surveyed && method(file) == Method::L2 {
            self.surveyed = Some((Arc::clone(&desired.nodes), Arc::clone(file), now));
            // Until the API server has answered, the stored nodes count.
            let nodes: Vec<&[IpAddr]> = if desired.is_synced {
                desired.nodes.iter().map(|node| &node.addresses[..]).collect()
            } else {
                status.configured.kubernetes.nodes.iter().map(Vec::as_slice).collect()
            };
            self.survey(file, &nodes);
        }
        self.update_tunnel_end(status);
        let is_relayed = self.relayed.as_ref().is_some_and(|(services, old)| {
            Arc::ptr_eq(services, &desired.terminating_here) && Arc::ptr_eq(old, file)
        });
        if !is_relayed || self.relay_failed_at.is_some_and(|at| now >= at + RELAY_RETRY) {
            self.relayed = Some((Arc::clone(&desired.terminating_here), Arc::clone(file)));
            self.relay_resets(now, file, &desired.terminating_here);
        }
    }

    fn survey(&mut self, file: &Config, nodes: &[&[IpAddr]]) {
        let netlink = &mut self.netlink;
        let addresses = nodes.iter().copied().flatten().copied();
        let behind_router: BTreeSet<IpAddr> =
            addresses.filter(|address| node::is_behind_router(netlink, *address)).collect();
        let own_family = |address: &&IpAddr| address.is_ipv4() == file.member.address.is_ipv4();
        let reached = nodes.iter().filter_map(|addresses| addresses.iter().find(own_family));
        let reach = reached.filter(|address| !behind_router.contains(address)).count() as u32;
        let mut ranges =
            file.kubernetes.iter().flat_map(|settings| &settings.pools).flat_map(|pool| &pool.addresses);
        let has_pool_subnet = ranges.any(|range| node::is_on_link(netlink, range.bounds().1));
        // A member that reaches no node has a fault of its own, which the unreachable backends report.
        let behind_router = if reach == 0 { BTreeSet::new() } else { behind_router };
        self.segment = Segment { behind_router, has_pool_subnet, reach, own: Some(file.member.address) };

        let error = file.node_name().and_then(|_| node::accept_forwarded_clients(netlink, file).err());
        let failure = error.map(|error| {
            let detail = format!(
                "this node may drop the packets that other members forward to it: {error}; set rp_filter to 2 on the \
                 interface that has its address"
            );
            condition!(Code::HostSetup, Severity::Warning, "local delivery is incomplete", detail)
        });
        self.survey_reporter.report(Instant::now(), failure);
    }

    fn update_tunnel_end(&mut self, Status { configured, view, .. }: &Status) {
        let Some(tunnel_end) = &self.tunnel_end else { return };
        if self
            .accepted
            .as_ref()
            .is_none_or(|(old, digest)| !Arc::ptr_eq(old, configured) || *digest != view.digest.0)
        {
            self.accepted = Some((Arc::clone(configured), view.digest.0));
            let members = view.members.iter().map(|member| member.address.ip());
            let senders = configured.kubernetes.nodes.iter().flatten().copied().chain(members);
            tunnel_end.accept(
                senders.collect(),
                configured.services.iter().map(|service| service.address).collect(),
            );
        }
    }

    fn relay_resets(&mut self, now: Instant, file: &Config, services: &BTreeSet<SocketAddr>) {
        let keys = KeyRing::new(file.cluster.keys.iter().map(|key| key.0).collect());
        let cookie = keys.ok().and_then(|keys| keys.cookies().next()).filter(|_| !services.is_empty());
        let started = cookie.map(|cookie| ResetRelay::start(file, cookie, services)).transpose();
        let failure = started.as_ref().err().map(|error| {
            let detail = format!("clients that reuse the port of a connection that a terminating pod has reset may fail to connect: {error}");
            condition!(Code::HostSetup, Severity::Warning, "cannot watch the resets of terminating pods", detail, %error)
        });
        self.relay_failed_at = failure.is_some().then_some(now);
        self.relay_reporter.report(now, failure);
        self.reset_relay = started.ok().flatten();
    }
}

fn method(file: &Config) -> Method {
    file.kubernetes.as_ref().map_or(Method::L2, |settings| settings.method)
}
