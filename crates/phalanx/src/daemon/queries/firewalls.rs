//! Asks the firewalls of all members about the same clients, for `phalanx apply`, `doctor` and `explain`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use phalanx_config::ServiceSpec;
use phalanx_doctor::FirewallDisagreement;
use phalanx_flow::MemberId;
use phalanx_forwarder::ServiceKey;
use phalanx_host::firewall::{Firewall, Probe};
use phalanx_membership::Release;
use phalanx_status::named;
use serde::{Deserialize, Serialize};

use super::MemberHandle;
use crate::daemon::firewall_tests::{Neighbourhood, recorded_clients};
use crate::daemon::peer_rpc::{self, Limits, Responder};

/// The most probes for one command. Each may add a line to the log of every member's firewall.
const MAX_PROBES: usize = 1024;

/// One client of a service, which need not exist yet. This is a wire format.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::daemon) struct Trial {
    /// The service's name, which `forwarder.bypass_firewall` may list.
    name: String,
    service: ServiceKey,
    client: IpAddr,
}

impl Trial {
    pub(in crate::daemon) fn new(name: &str, Probe { service, client }: Probe) -> Self {
        Self { name: name.to_owned(), service, client }
    }
}

impl MemberHandle {
    /// Answers a peer's [`peer_rpc::FirewallAdmits`] in the background.
    pub(in crate::daemon) fn answer_firewall_admits(
        &self,
        trials: Vec<Trial>,
        reply: Responder<Option<Vec<bool>>>,
    ) {
        let firewall = self.shared.firewall.clone();
        self.runtime.spawn_blocking(move || reply.send(&admits(&firewall, &trials)));
    }

    /// Returns a warning for each of these new services to which a member's firewall would admit nobody.
    pub(super) async fn closed_port_warnings(&self, services: &[ServiceSpec]) -> Vec<String> {
        let trials = self.made_up_trials(services);
        let answers = self.ask_firewalls(&trials).await;
        let warning = |spec: &ServiceSpec| {
            let admits_none = |answers: &[bool]| {
                let mut own =
                    trials.iter().zip(answers).filter(|(trial, _)| trial.service == spec.key()).peekable();
                own.peek().is_some() && own.all(|(_, is_admitted)| !is_admitted)
            };
            let closed: Vec<MemberId> =
                answers.iter().filter(|(_, one)| admits_none(one)).map(|(id, _)| *id).collect();
            (!closed.is_empty()).then(|| {
                format!(
                    "the firewall of {} admits none of the made-up clients that were tried for service {}: open {} for its \
                     clients, unless it is open for their networks already",
                    name_members(&closed),
                    spec.name,
                    spec.firewall_port()
                )
            })
        };
        services.iter().filter_map(warning).collect()
    }

    /// Returns a client of each service that this member's firewall refuses, and a peer's admits.
    pub(super) async fn firewall_disagreements(&self) -> Vec<FirewallDisagreement> {
        if !self.shared.firewall.is_asked() {
            return Vec::new();
        }
        let status = self.shared.status.load_full();
        let services = status.configured.outside_kubernetes();
        let mut trials = self.trials_of_admitted_clients(services).await;
        trials.extend(self.made_up_trials(services));
        trials.extend(self.trials_of_recorded_clients().await);
        trials.truncate(MAX_PROBES);
        let answers = self.ask_firewalls(&trials).await;
        let refused =
            (0..).zip(&trials).filter(|(at, _)| answers.get(&self.local).is_some_and(|own| !own[*at]));
        let mut seen = BTreeSet::new();
        let disagreement = |(at, trial): (usize, &Trial)| {
            let (peer, _) = answers.iter().find(|(_, answers)| answers[at])?;
            let found = FirewallDisagreement {
                service: trial.name.clone(),
                client: trial.client,
                admitted_by: *peer,
            };
            seen.insert(trial.service).then_some(found)
        };
        refused.filter_map(disagreement).collect()
    }

    /// Says which members' firewalls refuse a client's new flow to this port of a service, if any does.
    pub(super) async fn firewall_refusal(
        &self,
        spec: &ServiceSpec,
        client: IpAddr,
        port: u16,
    ) -> Option<String> {
        if spec.on_members.is_some() {
            return None;
        }
        let trial = Trial { name: spec.name.clone(), service: ServiceKey { port, ..spec.key() }, client };
        let answers = self.ask_firewalls(&[trial]).await;
        let refusing: Vec<MemberId> =
            answers.iter().filter(|(_, answers)| !answers[0]).map(|(id, _)| *id).collect();
        (!refusing.is_empty()).then(|| {
            format!(
                "the firewall of {} refuses this client's new flows that enter there",
                name_members(&refusing)
            )
        })
    }

    /// Returns the real clients that the peers have admitted. A rule for a routed subnet matches no made-up client.
    async fn trials_of_admitted_clients(&self, services: &[ServiceSpec]) -> Vec<Trial> {
        let reports = self.peers.ask_all(self.firewall_peers(), peer_rpc::Firewall(), Limits::DEFAULT).await;
        let trial = |(service, client): (ServiceKey, IpAddr)| {
            let spec = services.iter().find(|spec| spec.key() == service && spec.port != 0)?;
            Some(Trial { name: spec.name.clone(), service, client })
        };
        let reports = reports.into_iter().filter_map(|(_, report)| report.ok());
        reports.flat_map(|report| report.admitted).filter_map(trial).collect()
    }

    /// Returns some clients whose connections this member has records of, wherever they have entered.
    async fn trials_of_recorded_clients(&self) -> Vec<Trial> {
        let (status, forwarder) = (self.shared.status.load_full(), Arc::clone(&self.forwarder));
        let find = move || {
            let services = status.configured.outside_kubernetes().iter();
            let services: Vec<&ServiceSpec> = services.filter(|spec| spec.on_members.is_none()).collect();
            let mut clients = recorded_clients(&*forwarder, &services, &Neighbourhood::read(&status));
            let trials = |spec: &&ServiceSpec| {
                let name = spec.name.clone();
                clients.remove(&spec.key()).into_iter().flatten().map(move |probe| Trial::new(&name, probe))
            };
            services.iter().flat_map(trials).collect()
        };
        self.runtime.spawn_blocking(find).await.unwrap_or_default()
    }

    fn made_up_trials(&self, services: &[ServiceSpec]) -> Vec<Trial> {
        let neighbourhood = Neighbourhood::read(&self.shared.status.load());
        let trials = |spec: &ServiceSpec| {
            let trial = |client| Trial { name: spec.name.clone(), service: spec.key(), client };
            neighbourhood.made_up_clients(spec).into_iter().map(trial).collect::<Vec<_>>()
        };
        services.iter().filter(|spec| spec.on_members.is_none()).flat_map(trials).take(MAX_PROBES).collect()
    }

    /// The peers that can answer for their firewalls. A member of 0.9 cannot.
    fn firewall_peers(&self) -> Vec<MemberId> {
        let view = Arc::clone(&self.shared.status.load().view);
        let peers = view.members.iter().filter(|peer| {
            peer.id != self.local && !peer.predates(Release::V0_10) && !peer.is_unresponsive()
        });
        peers.map(|peer| peer.id).collect()
    }

    /// Returns for each member that has answered whether it admits each trial.
    async fn ask_firewalls(&self, trials: &[Trial]) -> BTreeMap<MemberId, Vec<bool>> {
        if trials.is_empty() {
            return BTreeMap::new();
        }
        let request = peer_rpc::FirewallAdmits(trials.to_vec());
        let (firewall, own_trials) = (self.shared.firewall.clone(), trials.to_vec());
        let (own, replies) = tokio::join!(
            self.runtime.spawn_blocking(move || admits(&firewall, &own_trials)),
            self.peers.ask_all(self.firewall_peers(), request, Limits::DEFAULT)
        );
        let replies = replies.into_iter().map(|(id, reply)| (id, reply.ok())).chain([(self.local, own.ok())]);
        let answers = replies.filter_map(|(id, reply)| Some((id, reply??)));
        answers.filter(|(_, answers)| answers.len() == trials.len()).collect()
    }
}

/// Returns whether this member admits each trial, or `None` if it cannot tell. Blocks.
fn admits(firewall: &Firewall, trials: &[Trial]) -> Option<Vec<bool>> {
    let probe = |trial: &Trial| {
        firewall.applies_to(&trial.name).then_some(Probe { service: trial.service, client: trial.client })
    };
    let probes: Vec<Option<Probe>> = trials.iter().take(MAX_PROBES).map(probe).collect();
    let admitted = firewall.probe(&probes.iter().flatten().copied().collect::<Vec<_>>()).ok()?;
    Some(probes.iter().map(|probe| probe.is_none_or(|probe| admitted.contains(&probe))).collect())
}

fn name_members(members: &[MemberId]) -> String {
    let names: Vec<String> = members.iter().map(|id| named(*id).to_string()).collect();
    format!("member{} {}", if names.len() == 1 { "" } else { "s" }, names.join(", "))
}
