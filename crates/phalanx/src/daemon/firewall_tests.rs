//! Tests the services against this host's firewall, and tells the advertiser about those whose port was never opened.
//!
//! [`FirewallTests`] decides. This task collects the clients, sends the probes, and asks the peers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use phalanx_advertise::ClosedVips;
use phalanx_config::ServiceSpec;
use phalanx_decisions::member::firewall::{
    FirewallResult, FirewallTests, HostSetup, MAX_CLIENTS, PeerAnswer, is_banned, made_up_clients,
};
use phalanx_flow::key::TCP;
use phalanx_flow::{FlowState, MemberId, Record};
use phalanx_forwarder::{Forwarder, ScanCursor, ServiceKey};
use phalanx_host::firewall::{Firewall, Probe};
use phalanx_linux::Netlink;
use phalanx_membership::Release;
use serde::{Deserialize, Serialize};

use super::peer_rpc::{self, Limits};
use super::peers::Peers;
use super::queries::firewalls::Trial;
use super::state_snapshot::{DaemonState, Status};

/// The interval at which the task looks for work, and the shorter one while a starting member waits for its first test.
const ROUND_EVERY: Duration = Duration::from_secs(1);
const START_POLL: Duration = Duration::from_millis(20);

/// A starting member advertises nothing while it waits for its peers' replies.
const PEER_LIMITS: Limits = Limits { timeout: Duration::from_millis(500), ..Limits::DEFAULT };

/// The most slices of the flow table that one search for clients reads. Each has a few thousand records.
const MAX_SLICES: usize = 64;

/// Some clients that the cluster has served, for each service.
type KnownClients = BTreeMap<ServiceKey, BTreeSet<Probe>>;

/// What a member tells its peers about its firewall. This is a wire format.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct FirewallReport {
    /// The VIPs that the member leaves to its peers.
    closed: BTreeSet<IpAddr>,
    /// A client that it has admitted to each of some services.
    pub(super) admitted: Vec<(ServiceKey, IpAddr)>,
    /// The services whose port it has found open.
    open: BTreeSet<ServiceKey>,
}

/// What this host's firewall did with the clients of one service.
struct Tested {
    name: String,
    service: ServiceKey,
    /// The cluster has served these clients. Otherwise they are made up.
    are_known: bool,
    admitted: usize,
    refused: BTreeSet<Probe>,
}

impl Tested {
    fn result(&self) -> FirewallResult {
        if self.are_known {
            FirewallResult::of_known(self.admitted, self.refused.len())
        } else {
            FirewallResult::of_made_up(self.admitted)
        }
    }
}

pub(super) struct FirewallTester {
    pub(super) local: MemberId,
    pub(super) forwarder: Arc<dyn Forwarder>,
    pub(super) shared: Arc<DaemonState>,
    pub(super) peers: Peers,
}

impl FirewallTester {
    /// Starts the task. If the host has a filter, the member advertises nothing until the first test has ended.
    pub(super) fn spawn(self) {
        // A new member has no service yet, if it gets them from its peers.
        self.shared.advertiser.set_awaits_firewall_test(self.shared.firewall.is_obeyed());
        tokio::spawn(async move {
            // Only a member that has joined has its peers' records.
            while self.shared.firewall.is_obeyed() && !self.shared.readiness.current().obstacles.is_empty() {
                tokio::time::sleep(START_POLL).await;
            }
            let reporter = self.shared.problems.reporter();
            let mut tests = FirewallTests::default();
            let mut known = KnownClients::new();
            loop {
                self.round(&mut tests, &mut known).await;
                self.shared.advertiser.set_awaits_firewall_test(false);
                let setup = if self.shared.firewall.is_incomplete() {
                    HostSetup::Incomplete
                } else {
                    HostSetup::Complete
                };
                reporter.report(Instant::now(), tests.conditions(&self.shared.status.load().services, setup));
                phalanx_status::next_tick(ROUND_EVERY).await;
            }
        });
    }

    async fn round(&self, tests: &mut FirewallTests, known: &mut KnownClients) {
        let services = self.shared.firewall.services();
        known.retain(|service, _| services.contains(service));
        let cluster = Arc::clone(&self.shared.status.load().cluster);
        let answers = |service| {
            // A firewall may well admit the members and nobody else.
            let mut answers = self.forwarder.firewall_answers(service);
            answers
                .admitted
                .take_if(|client| cluster.members.iter().any(|member| member.address.ip() == *client));
            answers
        };
        let due = tests.update(Instant::now(), &services, self.shared.firewall.is_asked().then_some(answers));
        if !due.is_empty() {
            let reports = self.ask_peers().await;
            let (firewall, forwarder) = (self.shared.firewall.clone(), Arc::clone(&self.forwarder));
            let status = self.shared.status.load_full();
            let mut clients = std::mem::take(known);
            let run = move || {
                (test(&firewall, &*forwarder, &status, &due, &reports, &mut clients), clients, reports)
            };
            let (mut tested, clients, reports) = tokio::task::spawn_blocking(run).await.unwrap_or_default();
            *known = clients;
            self.leave_bans_out(&mut tested, &reports).await;
            for one in tested {
                tests.handle_outcome(
                    one.service,
                    one.result(),
                    one.refused.first().map(|probe| probe.client),
                );
            }
        }
        let closed: BTreeSet<IpAddr> = if self.shared.firewall.is_incomplete() {
            services.iter().map(|service| service.address).collect()
        } else {
            tests.handicaps().map(|service| service.address).collect()
        };
        // Published before the question, so that of two members that close at once, at least one knows of the other.
        let report = FirewallReport {
            closed: closed.clone(),
            admitted: tests.admitted_clients().collect(),
            open: tests.open_services().collect(),
        };
        self.shared.firewall_report.store(Arc::new(report));
        let reports = if closed.is_empty() { BTreeMap::new() } else { self.ask_peers().await };
        let closed_peers =
            |vip| reports.iter().filter(move |(_, report)| report.closed.contains(&vip)).map(|(id, _)| *id);
        let vips: ClosedVips = closed.into_iter().map(|vip| (vip, closed_peers(vip).collect())).collect();
        self.shared.advertiser.set_closed_vips(vips);
    }

    /// Takes the banned clients out of the tests that have admitted some clients, and would fail for the others.
    async fn leave_bans_out(&self, tested: &mut [Tested], reports: &BTreeMap<MemberId, FirewallReport>) {
        let mut doubtful: Vec<&mut Tested> =
            tested.iter_mut().filter(|one| one.result() == FirewallResult::RefusedMany).collect();
        let trials: Vec<Trial> = doubtful
            .iter()
            .flat_map(|one| one.refused.iter().map(|probe| Trial::new(&one.name, *probe)))
            .collect();
        if trials.is_empty() {
            return;
        }
        let request = peer_rpc::FirewallAdmits(trials);
        let replies = self.peers.ask_all(reports.keys().copied().collect(), request, PEER_LIMITS).await;
        let replies: Vec<(MemberId, Vec<bool>)> =
            replies.into_iter().filter_map(|(id, reply)| Some((id, reply.ok()??))).collect();
        let mut trial = 0;
        for Tested { service, refused, .. } in &mut doubtful {
            refused.retain(|_| {
                let answer = |(id, admits): &(MemberId, Vec<bool>)| {
                    let is_port_open = reports.get(id)?.open.contains(service);
                    Some(PeerAnswer { is_port_open, admits: *admits.get(trial)? })
                };
                let answers: Vec<PeerAnswer> = replies.iter().filter_map(answer).collect();
                trial += 1;
                !is_banned(&answers)
            });
        }
    }

    /// A member of 0.9 has no report, and admits everyone.
    async fn ask_peers(&self) -> BTreeMap<MemberId, FirewallReport> {
        let view = Arc::clone(&self.shared.status.load().view);
        let peers =
            view.members.iter().filter(|peer| peer.id != self.local && !peer.predates(Release::V0_10));
        let replies =
            self.peers.ask_all(peers.map(|peer| peer.id).collect(), peer_rpc::Firewall(), PEER_LIMITS).await;
        replies.into_iter().filter_map(|(id, reply)| Some((id, reply.ok()?))).collect()
    }
}

/// The addresses around this host, from which clients are made up.
pub(super) struct Neighbourhood {
    subnets: Vec<IpNet>,
    /// The addresses that are no clients': those of this host, of the members and of the services.
    taken: BTreeSet<IpAddr>,
}

impl Neighbourhood {
    pub(super) fn read(status: &Status) -> Self {
        let own = Netlink::open().and_then(|mut netlink| netlink.addresses()).unwrap_or_default();
        let members = status.cluster.members.iter().map(|member| member.address.ip());
        let served =
            status.services.iter().flat_map(|service| service.source_addresses().chain([service.address]));
        let subnets = own.iter().filter(|own| !own.address.is_loopback());
        Self {
            subnets: subnets
                .filter_map(|own| Some(IpNet::new(own.address, own.prefix).ok()?.trunc()))
                .collect(),
            taken: own.iter().map(|own| own.address).chain(members).chain(served).collect(),
        }
    }

    pub(super) fn made_up_clients(&self, service: &ServiceSpec) -> Vec<IpAddr> {
        made_up_clients(service, &self.subnets, &self.taken)
    }
}

/// Tests the `due` services. One that cannot be tested has no result.
fn test(
    firewall: &Firewall,
    forwarder: &dyn Forwarder,
    status: &Status,
    due: &[ServiceKey],
    reports: &BTreeMap<MemberId, FirewallReport>,
    known: &mut KnownClients,
) -> Vec<Tested> {
    let neighbourhood = Neighbourhood::read(status);
    let taken = &neighbourhood.taken;
    let services: Vec<&ServiceSpec> =
        status.services.iter().filter(|service| due.contains(&service.key())).collect();
    let mut recent = recorded_clients(forwarder, &services, &neighbourhood);
    for (service, client) in reports.values().flat_map(|report| &report.admitted) {
        if service.port != 0 && !taken.contains(client) {
            recent.entry(*service).or_default().insert(Probe { service: *service, client: *client });
        }
    }
    // A service without recent clients keeps its earlier ones, because a made-up client may pass where they do not.
    known.extend(recent);
    let trial = |spec: &&ServiceSpec| {
        let service = spec.key();
        let made_up = || {
            neighbourhood.made_up_clients(spec).into_iter().map(|client| Probe { service, client }).collect()
        };
        let probes: BTreeSet<Probe> = known.get(&service).cloned().unwrap_or_else(made_up);
        (!probes.is_empty()).then(|| (spec.name.clone(), service, probes))
    };
    let trials: Vec<(String, ServiceKey, BTreeSet<Probe>)> = services.iter().filter_map(trial).collect();
    let probes: Vec<Probe> = trials.iter().flat_map(|(.., probes)| probes).copied().collect();
    let admitted = match firewall.probe(&probes) {
        Ok(admitted) => admitted,
        // Real clients fail too.
        Err(_) if firewall.is_incomplete() => BTreeSet::new(),
        Err(error) => {
            tracing::debug!(error = format!("{error:#}"), "cannot test the host's firewall");
            return Vec::new();
        }
    };
    let tested = |(name, service, probes): (String, ServiceKey, BTreeSet<Probe>)| {
        let refused = &probes - &admitted;
        Tested {
            name,
            service,
            are_known: known.contains_key(&service),
            admitted: probes.len() - refused.len(),
            refused,
        }
    };
    trials.into_iter().map(tested).collect()
}

/// Returns some clients of each service that has records in the flow table, except those that `neighbourhood` has taken.
pub(super) fn recorded_clients(
    forwarder: &dyn Forwarder,
    services: &[&ServiceSpec],
    neighbourhood: &Neighbourhood,
) -> KnownClients {
    let mut by_vip: BTreeMap<(IpAddr, u8), Vec<&ServiceSpec>> = BTreeMap::new();
    for service in services {
        by_vip.entry((service.address, service.key().protocol)).or_default().push(service);
    }
    let mut found = KnownClients::new();
    let mut visit = |Record { key, state, .. }: &Record| {
        // The sources of a SYN flood would outnumber the clients.
        if key.protocol == TCP && *state == FlowState::HalfOpen {
            return;
        }
        let (client, port) = (key.source_address(), u16::from_be_bytes(key.destination_port));
        let candidates = by_vip.get(&(key.destination_address(), key.protocol)).into_iter().flatten();
        let service =
            candidates.filter(|service| service.ports().contains(&port)).min_by_key(|one| one.ports().len());
        if let Some(service) = service.filter(|_| !neighbourhood.taken.contains(&client)) {
            let probes = found.entry(service.key()).or_default();
            if probes.len() < MAX_CLIENTS {
                probes.insert(Probe { service: ServiceKey { port, ..service.key() }, client });
            }
        }
    };
    let mut cursor = ScanCursor::default();
    for _ in 0..MAX_SLICES {
        let Some(next) = forwarder.visit_slice(cursor, &mut visit) else { break };
        cursor = next;
    }
    found
}
