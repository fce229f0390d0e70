//! Applies overrides on this member and synchronizes them with the other members.
//!
//! Two members exchange all their overrides when they connect, when an operator sets one, and periodically in case an
//! update was missed.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_admin::ChangeLevel::{Info, Warning as Warn};
use phalanx_admin::Done;
use phalanx_flow::{BackendId, MemberId, Method};
use phalanx_forwarder::BackendKey;
use phalanx_forwarder::engine::wall_ms;
use serde::de::DeserializeOwned;
use tokio::sync::{mpsc, oneshot};
use tracing::field::{DisplayValue, display};

use super::name_lookup;
use super::{ControlDriver, PeerRequest, Reply};
use crate::daemon::peer_rpc::answer;
use crate::daemon::peers::{Peers, is_unsupported};
use phalanx_config::{Protocol, ServiceSpec};
use phalanx_control::overrides::{
    Due, Merged, OverrideRequest, OverrideValue, Overrides, Subject, WireOverride, WireOverrides,
};
use phalanx_services::format_value;

/// The interval of the periodic exchange, which goes to one peer at a time.
const EXCHANGE_EVERY: Duration = Duration::from_secs(5);

/// The result of exchanging runtime overrides (drains and weights) with one member.
enum SyncResult {
    /// The member has our overrides, and replied with its own. Holds the reason if it could not store them.
    Synced(WireOverrides, Option<String>),
    /// The member's version does not support overrides.
    Unsupported,
    /// The member sent no valid reply to the exchange of overrides.
    NoReply,
}

/// The runtime overrides (drains and weights), and the state of their synchronization with other members.
pub(super) struct OverrideSync {
    pub(super) overrides: Arc<Overrides>,
    /// Members whose version does not support overrides.
    unsupported: BTreeSet<MemberId>,
    /// The ignored overrides of version 0.2 that were last logged.
    unresolved: Vec<(String, IpAddr)>,
    turn: usize,
    synced_at: Option<Instant>,
    results: mpsc::UnboundedSender<SyncResults>,
    pub(super) inbox: mpsc::UnboundedReceiver<SyncResults>,
}

/// The results of one exchange of runtime overrides (drains and weights), by member.
pub(super) struct SyncResults(Vec<(MemberId, SyncResult)>);

impl Default for OverrideSync {
    fn default() -> Self {
        let (results, inbox) = mpsc::unbounded_channel();
        Self {
            overrides: Arc::default(),
            unsupported: BTreeSet::new(),
            unresolved: Vec::new(),
            turn: 0,
            synced_at: None,
            results,
            inbox,
        }
    }
}

impl ControlDriver {
    /// Takes over the overrides from the state directory. The configuration must already have them applied.
    pub fn restore_overrides(&mut self, overrides: Overrides) {
        let (now, overrides) = (Instant::now(), Arc::new(overrides));
        self.state.exchange.overrides = Arc::clone(&overrides);
        self.name_services();
        overrides.active(now).for_each(|(subject, _)| self.report_override(now, subject));
    }

    /// Passes the names of the configured services to the overrides. Call this at the start and after each reload.
    pub(super) fn name_services(&mut self) {
        let services = self.config.services.iter().map(|service| (service.key(), service.name.clone()));
        Arc::make_mut(&mut self.state.exchange.overrides).set_services(services);
        // Members of version 0.2 match overrides by name, so they need the new names, and theirs may now resolve.
        let now = Instant::now();
        self.state.links.keys().for_each(|peer| self.exchange_with(now, *peer));
    }

    /// Returns a service's name for messages.
    pub(super) fn service_name(&self, service: phalanx_forwarder::ServiceKey) -> &str {
        self.state.exchange.overrides.service_name(service)
    }

    /// Formats the backend or member that an override applies to, for messages.
    pub(super) fn describe(&self, subject: &Subject) -> String {
        self.state.exchange.overrides.describe(subject)
    }

    /// Sets overrides, sends them to all members, and replies when they are in force here and each has answered or
    /// timed out.
    pub(super) fn set_overrides(&mut self, requests: Vec<OverrideRequest>, mut done: Done, reply: Reply) {
        let now = Instant::now();
        let subjects: Vec<Subject> = requests.iter().map(|request| request.subject.clone()).collect();
        let overrides = Arc::make_mut(&mut self.state.exchange.overrides);
        for request in requests {
            overrides.set(now, wall_ms(), self.config.member.id, request);
        }
        self.apply_overrides(now);
        subjects.iter().for_each(|subject| self.report_override(now, subject));
        let others = self.core.view().members.iter().filter(|member| member.id != self.config.member.id);
        let others: Vec<(MemberId, String)> = others
            .map(|member| {
                (member.id, format!("{} runs version {}", self.name_of(member.id), member.metadata.version))
            })
            .collect();
        let pending = self.send_overrides(now, others.iter().map(|(id, _)| *id).collect());
        let names: Vec<String> = others.iter().map(|(id, _)| self.name_of(*id)).collect();
        let results = self.state.exchange.results.clone();
        let (in_force, saved) = (self.state.rebuilds.in_force(), self.override_store.saved());
        tokio::spawn(async move {
            let outcome = pending.await;
            in_force.await;
            if let Err(error) = saved.await {
                done.warnings.push(not_stored("this member", &error));
            }
            for (id, result) in &outcome {
                let Some(index) = others.iter().position(|(other, _)| other == id) else { continue };
                match result {
                    SyncResult::Synced(_, None) => {}
                    SyncResult::Synced(_, Some(error)) => {
                        done.warnings.push(not_stored(&names[index], error))
                    }
                    SyncResult::Unsupported => done.warnings.push(format!(
                        "{}, which does not support overrides; it keeps using its configuration file",
                        others[index].1
                    )),
                    SyncResult::NoReply => done.warnings.push(format!(
                        "{} did not respond; it will receive the change when it is reachable again",
                        names[index]
                    )),
                }
            }
            let _ = reply.send(Ok(done));
            let _ = results.send(SyncResults(outcome));
        });
    }

    /// Exchanges overrides with a member that has just connected.
    pub(super) fn sync_new_peer(&mut self, now: Instant, peer: MemberId) {
        self.state.exchange.unsupported.remove(&peer);
        self.exchange_with(now, peer);
    }

    /// Handles expiries and drain deadlines, and runs the periodic exchange. Called about once per second.
    pub(super) fn poll_overrides(&mut self, now: Instant) {
        let due = if self.state.exchange.overrides.is_empty() {
            Vec::new()
        } else {
            Arc::make_mut(&mut self.state.exchange.overrides).poll_due(now)
        };
        if !due.is_empty() {
            self.apply_overrides(now);
        }
        for (subject, due) in due {
            match due {
                Due::Ends => self.report_override(now, &subject),
                Due::Resets => {
                    let (service, backend, _) = log_fields(&self.state.exchange.overrides, &subject);
                    tracing::info!(
                        service,
                        backend,
                        "drain deadline reached; evicting remaining connections"
                    );
                    let name = self.describe(&subject);
                    self.add_to_history(
                        Info,
                        &format!("{name} reached its drain deadline; evicting its remaining connections"),
                    );
                }
            }
        }
        let exchange = &mut self.state.exchange;
        let is_due = exchange.synced_at.is_none_or(|at| now.duration_since(at) >= EXCHANGE_EVERY);
        let mut peers: Vec<MemberId> = self.state.links.keys().copied().collect();
        peers.retain(|peer| !exchange.unsupported.contains(peer));
        if !is_due || exchange.overrides.is_empty() || peers.is_empty() {
            return;
        }
        peers.sort_unstable();
        exchange.synced_at = Some(now);
        exchange.turn = exchange.turn.wrapping_add(1);
        let peer = peers[exchange.turn % peers.len()];
        self.exchange_with(now, peer);
    }

    fn exchange_with(&self, now: Instant, peer: MemberId) {
        let (pending, results) = (self.send_overrides(now, vec![peer]), self.state.exchange.results.clone());
        tokio::spawn(async move { results.send(SyncResults(pending.await)) });
    }

    /// Sends all overrides to `members`, and returns their replies.
    fn send_overrides(
        &self,
        now: Instant,
        members: Vec<MemberId>,
    ) -> impl Future<Output = Vec<(MemberId, SyncResult)>> + use<> {
        let WireOverrides { records, identities, nat } = self.state.exchange.overrides.to_wire(now);
        let body = postcard::to_stdvec(&(PeerRequest::Overrides(records), identities, nat));
        request_all(self.peers.clone(), members, body.unwrap_or_default())
    }

    /// Merges a peer's overrides, and replies with this member's once they are in force and stored. `request` is the encoded request.
    pub(super) fn handle_peer_overrides(
        &mut self,
        records: Vec<WireOverride>,
        request: &[u8],
        reply: oneshot::Sender<Vec<u8>>,
    ) {
        let now = Instant::now();
        let mut rest =
            postcard::take_from_bytes::<PeerRequest>(request).map(|(_, rest)| rest).unwrap_or_default();
        self.merge_overrides(
            now,
            WireOverrides { records, identities: take(&mut rest), nat: take(&mut rest) },
        );
        let WireOverrides { records, identities, nat } = self.state.exchange.overrides.to_wire(now);
        let (in_force, saved) = (self.state.rebuilds.in_force(), self.override_store.saved());
        tokio::spawn(async move {
            in_force.await;
            answer(reply, &(records, identities, saved.await.err(), nat));
        });
    }

    pub(super) fn handle_sync_results(&mut self, SyncResults(results): SyncResults) {
        for (member, outcome) in results {
            match outcome {
                SyncResult::Synced(records, _) => self.merge_overrides(Instant::now(), records),
                SyncResult::Unsupported => drop(self.state.exchange.unsupported.insert(member)),
                SyncResult::NoReply => {}
            }
        }
    }

    fn merge_overrides(&mut self, now: Instant, received: WireOverrides) {
        if received.is_empty() {
            return;
        }
        let overrides = Arc::make_mut(&mut self.state.exchange.overrides);
        let before: BTreeSet<Subject> = overrides.active(now).map(|(subject, _)| subject.clone()).collect();
        let Merged { changed, unresolved } = overrides.merge(now, received);
        if !unresolved.is_empty() && unresolved != self.state.exchange.unresolved {
            for (service, backend) in &unresolved {
                let detail = format!(
                    "a member of version 0.2 has an override for backend {backend} of service {service}, but this member \
                     has no service of that name; if the service was renamed, repeat the command on this member"
                );
                tracing::warn!(service, %backend, detail, "override for unknown service ignored");
                self.add_to_history(Warn, &detail);
            }
            self.state.exchange.unresolved = unresolved;
        }
        if changed.is_empty() {
            return;
        }
        self.apply_overrides(now);
        // A starting member also receives expired and cleared overrides. Those are not logged.
        let overrides = Arc::clone(&self.state.exchange.overrides);
        for subject in changed.iter().filter(|one| before.contains(one) || overrides.get(now, one).is_some())
        {
            self.report_override(now, subject);
        }
    }

    /// Returns true if the member's version does not support overrides.
    pub(super) fn is_override_unsupported(&self, member: MemberId) -> bool {
        self.state.exchange.unsupported.contains(&member)
    }

    /// Stores the overrides, recomputes the effective configuration, and applies it.
    pub(super) fn apply_overrides(&mut self, now: Instant) {
        self.override_store.save(Arc::clone(&self.state.exchange.overrides));
        self.apply_to_config(now);
        self.update_backends();
        self.publish_metadata();
    }

    pub(super) fn apply_to_config(&mut self, now: Instant) {
        let overrides = &self.state.exchange.overrides;
        self.config.services = self.configured.effective(overrides, now, &self.lost_addresses());
        self.config.member.weight = overrides.weight_of(now, self.config.member.id, self.configured.weight);
        self.state.shared_services = None;
    }

    /// Returns the service's backends whose drain deadline has passed.
    pub(super) fn overdue(&self, service: &ServiceSpec) -> Vec<BackendId> {
        let id = |BackendKey { address, port }| match port {
            Some(port) => Some(BackendId::new(address, Method::Nat, port)),
            None => (service.method != Method::Nat)
                .then(|| BackendId::new(address, service.method, service.gue_port)),
        };
        self.state
            .exchange
            .overrides
            .overdue(Instant::now(), service.key())
            .into_iter()
            .filter_map(id)
            .collect()
    }

    /// Logs the runtime override that now applies to a backend or member, and who set it.
    fn report_override(&self, now: Instant, subject: &Subject) {
        let name = self.describe(subject);
        let (service, backend, member) = log_fields(&self.state.exchange.overrides, subject);
        let active = self.state.exchange.overrides.get(now, subject);
        let Some(set) = active.filter(|set| !matches!(set.value, OverrideValue::File)) else {
            tracing::info!(service, backend, member, "override cleared");
            self.add_to_history(Info, &format!("{name} has no override; the configuration file applies"));
            return;
        };
        let (value, author, origin) = (format_value(set.value), &set.author, set.version.member);
        tracing::info!(service, backend, member, value, author, %origin, "override set");
        self.add_to_history(Info, &format!("{name}: {value}, set by {author} on member {origin}"));
    }

    /// Warns about each override that a reload leaves behind: its service keeps its name but gets another VIP, protocol
    /// or port, or its backend keeps its address but gets another port. `old` is the previous configuration.
    pub(super) fn warn_left_behind(&self, old: &[ServiceSpec]) {
        let services = &self.config.services;
        for (subject, _) in self.state.exchange.overrides.active(Instant::now()) {
            let Subject::Backend(key, backend) = subject else { continue };
            let Some(before) = old.iter().find(|one| one.key() == *key) else { continue };
            let service = &before.name;
            let change = match services.iter().find(|one| one.key() == *key) {
                None => {
                    services.iter().any(|one| one.name == *service).then_some("a new VIP, protocol or port")
                }
                Some(after) => has_new_port(*backend, before, after).then_some("a new backend port"),
            };
            if let Some(change) = change {
                let detail = format!(
                    "service {service} has {change}, so the drain or weight override of backend \
                     {backend} no longer applies; repeat the command if it is still needed"
                );
                tracing::warn!(service, %backend, detail, "override no longer applies");
                self.add_to_history(Warn, &detail);
            }
        }
    }

    /// Warns after a reload about each active override that differs from the file.
    pub(super) fn warn_overridden(&self) {
        for (subject, set) in self.state.exchange.overrides.active(Instant::now()) {
            let Some(file) = self.configured.value_of(self.config.member.id, subject) else { continue };
            let active = format_value(set.value);
            if file != active {
                let (service, backend, member) = log_fields(&self.state.exchange.overrides, subject);
                let detail = format!(
                    "{}: the override ({active}, set by {}) takes precedence over the configuration file ({file}); \
                     clear it with `phalanx undrain {}`",
                    self.describe(subject),
                    set.author,
                    name_lookup::arguments(&self.state.exchange.overrides, subject)
                );
                tracing::warn!(
                    service,
                    backend,
                    member,
                    detail,
                    "override differs from the configuration file"
                );
                self.add_to_history(Warn, &detail);
            }
        }
    }
}

/// Returns the log fields `service`, `backend` and `member` of a subject. Those that do not apply are omitted.
fn log_fields<'a>(
    overrides: &'a Overrides,
    subject: &Subject,
) -> (Option<&'a str>, Option<DisplayValue<BackendKey>>, Option<DisplayValue<u32>>) {
    match subject {
        Subject::Backend(service, backend) => {
            (Some(overrides.service_name(*service)), Some(display(*backend)), None)
        }
        Subject::Member(id) => (None, None, Some(display(*id))),
    }
}

/// Returns true if a service has lost `backend`, and gained another backend on its address.
fn has_new_port(backend: BackendKey, before: &ServiceSpec, after: &ServiceSpec) -> bool {
    let has = |service: &ServiceSpec, key| service.backends.iter().any(|one| one.key() == key);
    has(before, backend)
        && !has(after, backend)
        && after.backends.iter().any(|one| one.address == backend.address && !has(before, one.key()))
}

/// Decodes the next of the values that later versions have appended to a message. Older versions send none.
fn take<T: Default + DeserializeOwned>(bytes: &mut &[u8]) -> T {
    let value;
    (value, *bytes) = postcard::take_from_bytes(bytes).unwrap_or_default();
    value
}

fn not_stored(member: &str, error: &str) -> String {
    format!("{member} has the change in force, but not on disk: {error}")
}

/// Describes what happens to a backend's connections at its drain deadline.
pub(super) const fn deadline_effect(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Tcp => "are reset",
        Protocol::Udp => "move to other backends",
    }
}

async fn request_all(peers: Peers, members: Vec<MemberId>, body: Vec<u8>) -> Vec<(MemberId, SyncResult)> {
    let mut requests = tokio::task::JoinSet::new();
    for member in members {
        let (peers, body) = (peers.clone(), body.clone());
        requests.spawn(async move {
            let outcome = match peers.request(member, &body).await {
                // Some older versions finish the stream normally, without a reply.
                Ok(bytes) if bytes.is_empty() => SyncResult::Unsupported,
                Ok(bytes) => {
                    postcard::take_from_bytes(&bytes).map_or(SyncResult::NoReply, |(records, mut rest)| {
                        let (identities, error, nat) = (take(&mut rest), take(&mut rest), take(&mut rest));
                        SyncResult::Synced(WireOverrides { records, identities, nat }, error)
                    })
                }
                Err(error) if is_unsupported(&error) => SyncResult::Unsupported,
                Err(_) => SyncResult::NoReply,
            };
            (member, outcome)
        });
    }
    let mut outcome = requests.join_all().await;
    outcome.sort_unstable_by_key(|(member, _)| *member);
    outcome
}
