//! Implements `phalanx explain`: where a flow's packets go, and why.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use phalanx_admin::{Explain, FlowQuery, Holder};
use phalanx_config::{BackendSpec, ServiceSpec};
use phalanx_control::overrides::{OverrideSubject, Overrides};
use phalanx_flow::{FlowKey, FlowState, MemberId, Method};
use phalanx_forwarder::BackendKey;
use phalanx_forwarder::engine::FlowSnapshot;
use tokio::sync::oneshot;

use super::MemberHandle;
use super::explain_decision;
use crate::daemon::operator_request::Request;
use crate::daemon::peer_rpc::{self, HeldFlow};

fn flow_state_name(state: u8) -> &'static str {
    phalanx_status::connection_state(FlowState::from_u8(state).unwrap_or(FlowState::HalfOpen)).as_str()
}

pub(super) async fn explain_flow(handle: &MemberHandle, flow: FlowQuery) -> Explain {
    let mut explain = Explain {
        source: flow.source,
        destination: flow.destination,
        protocol: flow.protocol_name().to_owned(),
        service: None,
        ports: None,
        source_allowed: None,
        source_denial: None,
        affinity: None,
        hash: String::new(),
        row: 0,
        site: None,
        ranking: Vec::new(),
        owner: None,
        backup: None,
        second_backup: None,
        acting_owner: None,
        slot: None,
        consistent_backend: None,
        recorded_backend: None,
        deviates: false,
        spares: Vec::new(),
        translated_to: None,
        translated_from: None,
        previous: None,
        holders: Vec::new(),
        silent: Vec::new(),
        verdict: "no such flow: the source and destination have different address families".to_owned(),
    };
    let Some(key) = FlowKey::new(
        flow.protocol,
        (flow.source.ip(), flow.source.port()),
        (flow.destination.ip(), flow.destination.port()),
    ) else {
        return explain;
    };
    let (reply, facts) = oneshot::channel();
    let _ = handle.requests.send(Request::Explain(key, reply)).await;
    let Ok(facts) = facts.await else {
        explain.verdict = "the daemon is shutting down".to_owned();
        return explain;
    };
    let own = handle.forwarder.get(&key).map(|record| HeldFlow::of(&record));
    let view = Arc::clone(&handle.shared.status.load().view);
    let asked: Vec<MemberId> =
        view.members.iter().map(|member| member.id).filter(|id| *id != handle.local).collect();
    let (held, silent) = query_members(handle, flow, asked).await;
    let mut held: BTreeMap<MemberId, HeldFlow> = held;
    held.extend(own.map(|own| (handle.local, own)));
    let role = |id: MemberId| {
        if facts.owner == Some(id) {
            "owner"
        } else if facts.backup == Some(id) {
            "backup"
        } else if facts.second_backup == Some(id) {
            "second backup"
        } else {
            "former"
        }
    };
    explain.holders = held
        .iter()
        .map(|(id, held)| Holder {
            member: id.0,
            role: role(*id).to_owned(),
            backend: held.backend,
            state: flow_state_name(held.state).to_owned(),
            recovered: held.recovered,
            // The record keeps its flag when the last backup fails.
            protected: held.protected && facts.backup.is_some(),
            dormant: held.dormant,
            idle_ms: u64::from(held.idle_ms),
        })
        .collect();
    explain.silent = silent.into_iter().map(|id| id.0).collect();
    let recorded = [facts.owner, facts.backup, facts.second_backup, facts.previous_owner]
        .into_iter()
        .flatten()
        .chain(held.keys().copied())
        .find_map(|id| held.get(&id));
    let (recorded, source_number) =
        (recorded.map(|held| held.backend), recorded.map_or(0, |held| held.source));
    explain.recorded_backend = recorded;
    explain.deviates = recorded.is_some() && recorded != facts.consistent;
    let status = handle.shared.status.load_full();
    let service = status.services.iter().find(|service| Some(&service.name) == facts.service.as_ref());
    let reading = handle.forwarder.read(&key);
    explain.verdict = explain_decision::describe(
        &reading,
        &key,
        !held.is_empty(),
        service.and_then(ServiceSpec::previous_id),
    );
    if let Some(backend) = recorded.filter(|_| !held.contains_key(&handle.local)) {
        explain.verdict.push_str(&format!("; the recorded backend is {backend}"));
    }
    let idle_times = held.values().map(|held| held.idle_ms);
    explain.verdict.extend(explain_decision::idle_remark(idle_times));
    if !held.is_empty() && held.values().all(|held| held.dormant) {
        let or_gone = if service.is_some_and(|service| service.method == Method::Snat) {
            ", or its server seems to have closed it"
        } else {
            ""
        };
        explain.verdict.push_str(&format!(
            "; the record is dormant, because the connection has outlasted idle_timeout{or_gone}; the client's next \
             packet wakes it"
        ));
    }
    if let Some(service) = service {
        for remark in balance_remarks(&status, service, &facts, held.is_empty()) {
            explain.verdict.push_str(&format!("; {remark}"));
        }
    }
    explain.service = facts.service;
    explain.hash = format!("{:016x}", facts.hash);
    explain.row = facts.row;
    explain.site = facts.site;
    explain.ranking = facts.ranking;
    explain.owner = facts.owner.map(|id| id.0);
    explain.backup = facts.backup.map(|id| id.0);
    explain.second_backup = facts.second_backup.map(|id| id.0);
    explain.acting_owner = explain_decision::acting_owner(&reading, &key).or(facts.owner).map(|id| id.0);
    explain.slot = facts.slot;
    explain.consistent_backend = facts.consistent;
    if let Some(service) = service {
        add_settings(&mut explain, service, &reading, &key);
        explain.translated_from = reading.plan.socket_of_source(&key, source_number);
        // The source is chosen when the SYN arrives.
        explain.translated_to.take_if(|_| service.method == Method::Snat && recorded.is_none());
        if explain.source_allowed == Some(false) {
            explain.source_denial = denial(&status.overrides, service, flow.source.ip());
        }
        if let Some(denial) = &explain.source_denial {
            explain.verdict = format!("packets are dropped: {denial}");
        }
        let is_of_kubernetes =
            status.configured.kubernetes_services().iter().any(|one| one.key() == service.key());
        if explain.source_allowed != Some(false)
            && !is_of_kubernetes
            && let Some(refusal) =
                handle.firewall_refusal(service, flow.source.ip(), flow.destination.port()).await
        {
            explain.verdict = format!("{refusal}; otherwise, {}", explain.verdict);
        }
    }
    explain
}

/// Asks members for their records of a flow. Returns the records, and the members that did not reply.
async fn query_members(
    handle: &MemberHandle,
    flow: FlowQuery,
    members: Vec<MemberId>,
) -> (BTreeMap<MemberId, HeldFlow>, Vec<MemberId>) {
    let request = peer_rpc::Flow(flow.source, flow.destination, flow.protocol);
    let (mut held, mut silent) = (BTreeMap::new(), Vec::new());
    for (id, reply) in handle.peers.ask_all(members, request, peer_rpc::Limits::DEFAULT).await {
        match reply {
            Ok(flow) => held.extend(flow.map(|flow| (id, flow))),
            Err(_) => silent.push(id),
        }
    }
    (held, silent)
}

/// Names the entry of `denied_sources` or else the block that covers a client.
fn denial(overrides: &Overrides, service: &ServiceSpec, client: IpAddr) -> Option<String> {
    if let Some(prefix) = service.denied_sources.iter().find(|prefix| prefix.contains(&client)) {
        return Some(format!("{prefix} is in denied_sources"));
    }
    let now = Instant::now();
    let blocks = overrides.blocks(now).filter(|(block, _)| {
        block.prefix.contains(&client) && block.service.is_none_or(|key| key == service.key())
    });
    // The block that lasts longest says when the client can return.
    let (block, set) = blocks.max_by_key(|(_, set)| (set.ends.is_none(), set.ends))?;
    let left = set.ends.map(|ends| Duration::from_secs(ends.saturating_duration_since(now).as_secs()));
    let until =
        left.map(|left| format!(", for another {}", humantime::format_duration(left))).unwrap_or_default();
    Some(format!("{} has blocked {}{until}", set.author, overrides.describe(&OverrideSubject::Block(block))))
}

/// Describes what else than the hash chooses the backend. `is_new`: no member has a record of the flow.
fn balance_remarks(
    status: &super::Status,
    service: &ServiceSpec,
    facts: &crate::daemon::operator_request::FlowFacts,
    is_new: bool,
) -> Vec<String> {
    let mut remarks = Vec::new();
    if service.balance == phalanx_config::Balance::LeastConnections {
        remarks.push(if is_new {
            "the service balances by least connections, so the backend is provisional: the owner picks it when the SYN arrives"
        } else {
            "the service balances by least connections, so the backend need not be the hashed one"
        }
        .to_owned());
    }
    if let Some((left, backend)) = facts.pinned_for.zip(facts.consistent) {
        let left = phalanx_admin::rough_duration(left.as_millis() as u64);
        remarks.push(format!(
            "affinity_timeout keeps the client on {backend} for another {left}, or while it is connected"
        ));
    }
    for backend in service.backends.iter().filter(|_| is_new) {
        if let Some(percent) = status.slow_start.get(&(service.key(), service.backend_id(backend))) {
            remarks.push(format!("{} is in slow start, at {percent} % of its weight", backend.key()));
        }
    }
    remarks
}

/// Adds the effects that the optional settings of the flow's service have on it.
fn add_settings(explain: &mut Explain, service: &ServiceSpec, reading: &FlowSnapshot, key: &FlowKey) {
    explain.ports = (service.last_port != service.port).then(|| service.ports_text());
    explain.affinity = service
        .affinity
        .and_then(|length| IpNet::new(explain.source.ip(), length).ok())
        .map(|prefix| prefix.trunc());
    explain.spares = service.backends.iter().filter(|backend| backend.spare).map(BackendSpec::key).collect();
    let is_refused = explain_decision::is_refused(reading, key);
    explain.source_allowed = (is_refused || !service.allowed_sources.is_empty()).then_some(!is_refused);
    let backend = explain.recorded_backend.or(explain.consistent_backend).filter(|_| !is_refused);
    explain.translated_to =
        backend.and_then(|BackendKey { address, port }| Some(SocketAddr::new(address, port?)));
    explain.previous = service.previous.map(|previous| previous.address);
    // Without its record, such a connection would go to the previous load balancer again.
    explain.deviates &= explain.recorded_backend != explain.previous.map(BackendKey::from);
}
