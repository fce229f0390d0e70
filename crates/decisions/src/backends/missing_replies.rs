//! Finds the UDP services with NAT whose replies pass no member.
//!
//! UDP has no handshake, and many services never reply. A service is therefore judged only if a health check shows that its
//! backends reply on the port that the clients use.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use phalanx_config::{BackendSpec, Protocol, ServiceSpec};
use phalanx_flow::Method;
use phalanx_forwarder::{ServiceKey, Totals, TwoWayTraffic};

use crate::backends::{Health, HealthTable};
use crate::condition;
use crate::problems::{Code, Condition, Severity, Subject};

/// Requests must stay unanswered in this many samples, so that a few datagrams that a server ignores are no problem.
const MIN_SAMPLES: usize = 5;

/// The first and the last of those samples must be this far apart, which a failover of the gateway does not reach.
const LASTS: Duration = Duration::from_secs(8);

/// An unanswered request counts for this long.
const COUNTS_FOR: Duration = Duration::from_secs(30);

/// Members take their samples at different times, so a peer's reply can seem older than its request by this much.
const SAMPLING_ERROR: Duration = Duration::from_secs(2);

/// The requests and replies that this member has forwarded, for each UDP service with NAT.
#[derive(Debug, Default)]
pub struct ReplyWatch(BTreeMap<ServiceKey, Watched>);

#[derive(Debug, Default)]
struct Watched {
    /// The totals of the latest sample.
    totals: TwoWayTraffic,
    replied_at: Option<Instant>,
    /// The times of the samples with new requests since the last known reply, oldest first.
    unanswered: VecDeque<Instant>,
}

impl ReplyWatch {
    /// Takes a sample of the forwarder's totals. Call it about once per second.
    pub fn handle_sample(
        &mut self,
        now: Instant,
        services: &[ServiceSpec],
        health: &HealthTable,
        totals: &Totals,
    ) {
        let mut before = std::mem::take(&mut self.0);
        for service in
            services.iter().filter(|one| one.protocol == Protocol::Udp && one.method == Method::Nat)
        {
            let totals = totals.service(&service.key());
            let mut watched =
                before.remove(&service.key()).unwrap_or_else(|| Watched { totals, ..Watched::default() });
            if totals.replies.since(watched.totals.replies).packets > 0 {
                watched.replied_at = Some(now);
                watched.unanswered.clear();
            } else if !service.backends.iter().any(|backend| is_known_to_reply(service, backend, health)) {
                // Silence is no sign of a fault unless a check shows that the servers reply.
                watched.unanswered.clear();
            } else if totals.requests.since(watched.totals.requests).packets > 0 {
                watched.unanswered.push_back(now);
            }
            watched.unanswered.retain(|at| now < *at + COUNTS_FOR);
            watched.totals = totals;
            self.0.insert(service.key(), watched);
        }
    }

    /// Returns the services whose requests have had no reply, as far as this member knows. Its peers must be asked about them.
    pub fn suspects(&self) -> BTreeSet<ServiceKey> {
        self.0.iter().filter(|(_, watched)| watched.lacks_replies()).map(|(service, _)| *service).collect()
    }

    /// Returns how long ago this member forwarded a reply, for each of the `services` that has had one.
    pub fn reply_ages(&self, now: Instant, services: &BTreeSet<ServiceKey>) -> Vec<(ServiceKey, Duration)> {
        let age = |service: &ServiceKey| {
            let replied_at = self.0.get(service)?.replied_at?;
            Some((*service, now.saturating_duration_since(replied_at)))
        };
        services.iter().filter_map(age).collect()
    }

    /// Takes the peers' [`Self::reply_ages`]. `None` means that a peer has not answered, which may be the one with the replies.
    pub fn handle_peers(&mut self, now: Instant, ages: Option<Vec<(ServiceKey, Duration)>>) {
        let Some(ages) = ages else {
            self.0.values_mut().for_each(|watched| watched.unanswered.clear());
            return;
        };
        for (service, age) in ages {
            if let Some(watched) = self.0.get_mut(&service) {
                // The peer forwarded a reply `age` ago, so only the requests that are clearly newer still lack one.
                let is_after_reply = |requested_at: &Instant| {
                    now.saturating_duration_since(*requested_at) + SAMPLING_ERROR < age
                };
                watched.unanswered.retain(is_after_reply);
            }
        }
    }

    /// Returns a condition for each service without replies. Call [`Self::handle_peers`] first if there are suspects.
    pub fn conditions(&self, services: &[ServiceSpec]) -> Vec<Condition> {
        let mut conditions = Vec::new();
        for spec in services.iter().filter(|spec| self.0.get(&spec.key()).is_some_and(Watched::lacks_replies))
        {
            let service = &spec.name;
            let detail = format!(
                "clients send datagrams to service {service}, but no reply passes a member, although its backends reply to \
                 health checks; likely causes: the backends' route to the clients bypasses the members; the network filters \
                 source addresses; the servers or their firewalls ignore these clients"
            );
            let about = (Code::ServiceRepliesMissing, Subject::service(service));
            conditions.push(
                condition!(about, Severity::Warning, "replies of service are missing", detail, %service),
            );
        }
        conditions
    }
}

impl Watched {
    fn lacks_replies(&self) -> bool {
        let span = self.unanswered.front().zip(self.unanswered.back());
        self.unanswered.len() >= MIN_SAMPLES && span.is_some_and(|(first, last)| *last >= *first + LASTS)
    }
}

/// Returns true if a backend takes new flows, and passes a check that needs a reply from the clients' port.
fn is_known_to_reply(service: &ServiceSpec, backend: &BackendSpec, health: &HealthTable) -> bool {
    let expects_reply = service.health_of(backend).is_some_and(|check| {
        check.kind.needs_reply()
            && check.kind.protocol() == Some(Protocol::Udp)
            && Some(check.port_of(backend)) == backend.port
    });
    expects_reply
        && backend.effective_weight() > 0
        && health.get(service.key(), service.backend_id(backend)) == Some(Health::Healthy)
}
