//! Determines which health checks services can share, and warns if the distinct ones need too much CPU time or memory.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::time::Duration;

use phalanx_flow::BackendId;

use crate::{BackendSpec, CheckTarget, HealthKind, ServiceSpec};

/// The share of a CPU core above which checks get a warning. They run on one thread, which needs headroom for slower
/// CPUs and for the first checks after a reload.
const MAX_CORE_SHARE: f64 = 0.25;

/// The most bytes in the requests and expected responses of all checks. Each backend has a copy of its check, so a short
/// document could otherwise fill the memory. This is 1.5 kB for each of XDP's 32,767 backends.
const MAX_CHECK_BYTES: usize = 50_000_000;

/// Everything that determines a check's packets, timing and result. Services whose checks have equal keys share one.
///
/// A checked VIP is part of the key, because a backend may have one VIP and lack another. The thresholds and
/// actions are not, because each service applies them to the results.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CheckKey {
    /// The address and port that the check is sent to. For a script that judges the backend as a whole, the port is 0.
    pub socket: SocketAddr,
    /// Whether `socket` has the VIP or the backend's own address.
    pub target: CheckTarget,
    /// The backend and its forwarding method.
    pub backend: BackendId,
    /// The request and its success criterion.
    pub kind: HealthKind,
    /// The time between checks.
    pub interval: Duration,
    /// The time between checks after a result that differs from the backend's state.
    pub retry_interval: Duration,
    /// The time limit of a check.
    pub timeout: Duration,
    /// The part of `timeout` in which the check's TCP connection must be established.
    pub connect_timeout: Duration,
}

impl CheckKey {
    /// Returns the approximate CPU time of one check, from `cargo xtask bench checks`. UDP counts as TCP, DNS and an
    /// exchange over TCP as HTTP, and gRPC and databases as two HTTP requests. The figure for scripts is an allowance for
    /// starting a small program.
    pub const fn cost(&self) -> Duration {
        Duration::from_micros(match self.kind {
            HealthKind::Tcp | HealthKind::Udp(_) => 80,
            HealthKind::Http { tls: false, .. } | HealthKind::Dns(_) | HealthKind::TcpExchange(_) => 140,
            HealthKind::Grpc { tls: false, .. }
            | HealthKind::Mysql { .. }
            | HealthKind::Postgres { tls: false, .. } => 280,
            HealthKind::Grpc { tls: true, .. } | HealthKind::Postgres { tls: true, .. } => 870,
            HealthKind::Script { .. } => 2000,
            HealthKind::Http { tls: true, .. } => 730,
        })
    }
}

impl ServiceSpec {
    /// Returns the key of the service's check of `backend`, or `None` if the backend has no check.
    pub fn check_key(&self, backend: &BackendSpec) -> Option<CheckKey> {
        self.health_of(backend).map(|health| CheckKey {
            socket: match health.target {
                CheckTarget::Vip => SocketAddr::new(self.address, health.port_of(backend)),
                CheckTarget::Backend if health.kind.protocol().is_none() => {
                    SocketAddr::new(backend.address, 0)
                }
                CheckTarget::Backend => SocketAddr::new(backend.address, health.port_of(backend)),
            },
            target: health.target,
            backend: self.backend_id(backend),
            kind: health.kind.clone(),
            interval: health.interval,
            retry_interval: health.retry_interval,
            timeout: health.timeout,
            connect_timeout: health.connect_timeout,
        })
    }
}

/// If the checks of `services` need too much memory, returns the index of the service that needs the most, and an error.
pub(crate) fn excess_size(services: &[ServiceSpec]) -> Option<(usize, String)> {
    let size_of_service = |service: &ServiceSpec| -> usize {
        let shared = service.health.as_ref().map_or(0, |health| size(&health.kind));
        let own = |backend: &BackendSpec| backend.health.as_ref().map_or(shared, |health| size(&health.kind));
        service.backends.iter().map(own).sum()
    };
    let total: usize = services.iter().map(size_of_service).sum();
    if total <= MAX_CHECK_BYTES {
        return None;
    }
    let (index, largest) = services.iter().enumerate().max_by_key(|(_, service)| size_of_service(service))?;
    let message = format!(
        "the health checks of all backends together have more than {} MB of text: shorten those of service {}",
        MAX_CHECK_BYTES / 1_000_000,
        largest.name
    );
    Some((index, message))
}

/// Returns the bytes in the parts of a check whose length is not limited to a few hundred.
fn size(kind: &HealthKind) -> usize {
    match kind {
        HealthKind::Tcp | HealthKind::Dns(_) | HealthKind::Mysql { .. } | HealthKind::Postgres { .. } => 0,
        HealthKind::Http { path, host, expect, .. } => {
            let texts = [Some(path), host.as_ref(), expect.text.as_ref()].into_iter().flatten();
            texts.map(String::len).sum::<usize>() + size_of_val(expect.statuses.ranges())
        }
        HealthKind::TcpExchange(exchange) | HealthKind::Udp(exchange) => {
            let expected = exchange.expect.as_ref().map_or(0, |reply| {
                reply.text.as_ref().map_or(0, String::len)
                    + reply.start.as_ref().map_or(0, |start| 4 * start.length())
            });
            exchange.request().len() + expected
        }
        HealthKind::Grpc { service, host, .. } => service.len() + host.as_ref().map_or(0, String::len),
        HealthKind::Script { command, .. } => {
            command.iter().map(|word| size_of::<String>() + word.len()).sum()
        }
    }
}

/// If the checks of `services` need too much CPU time, returns the index of the service that needs the most, and a
/// warning.
pub(crate) fn excess(services: &[ServiceSpec]) -> Option<(usize, String)> {
    let (mut seen, mut per_second) = (HashSet::new(), 0.0);
    let mut shares = vec![0.0; services.len()];
    for (service, share) in services.iter().zip(&mut shares) {
        for key in service.backends.iter().filter_map(|backend| service.check_key(backend)) {
            let (cost, interval) = (key.cost(), key.interval);
            if seen.insert(key) {
                per_second += interval.as_secs_f64().recip();
                *share += cost.div_duration_f64(interval);
            }
        }
    }
    let total: f64 = shares.iter().sum();
    let (largest, _) = shares.iter().enumerate().rev().max_by(|a, b| a.1.total_cmp(b.1))?;
    let message = format!(
        "all services together need {per_second:.0} health checks per second from each member, which takes about \
         {:.0} % of a CPU core: raise the intervals until that is at most {:.0} %",
        total * 100.0,
        MAX_CORE_SHARE * 100.0
    );
    (total > MAX_CORE_SHARE).then_some((largest, message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::OnFailure;
    use crate::fixtures::{SMALL, checked, good};

    #[test]
    fn key_differs_only_if_the_check_does() {
        let key = |change: fn(&mut ServiceSpec)| {
            let mut service = checked().services.remove(0);
            change(&mut service);
            service.check_key(&service.backends[0]).unwrap()
        };
        let same: [fn(&mut ServiceSpec); _] = [
            |service| service.port += 1,
            |service| service.protocol = crate::Protocol::Udp,
            |service| service.backends[0].weight += 1,
            |service| service.health.as_mut().unwrap().rise += 1,
            |service| service.health.as_mut().unwrap().fall += 1,
            |service| service.health.as_mut().unwrap().on_failure = OnFailure::Reset,
        ];
        let different: [fn(&mut ServiceSpec); _] = [
            |service| service.address = [192, 0, 2, 2].into(),
            |service| service.method = phalanx_flow::Method::L2,
            |service| service.backends[0].address = [10, 0, 2, 22].into(),
            |service| service.health.as_mut().unwrap().port += 1,
            |service| service.health.as_mut().unwrap().target = CheckTarget::Backend,
            |service| service.health.as_mut().unwrap().interval *= 2,
            |service| service.health.as_mut().unwrap().retry_interval /= 2,
            |service| service.health.as_mut().unwrap().timeout /= 2,
            |service| service.health.as_mut().unwrap().connect_timeout /= 2,
            |service| {
                service.health.as_mut().unwrap().kind = HealthKind::Http {
                    tls: false,
                    method: crate::HttpMethod::Get,
                    path: "/".into(),
                    host: None,
                    expect: crate::ExpectedResponse::default(),
                }
            },
        ];
        same.into_iter().for_each(|change| assert_eq!(key(change), key(|_| ())));
        different.into_iter().for_each(|change| assert_ne!(key(change), key(|_| ())));
    }

    #[test]
    fn only_distinct_checks_count_towards_the_warning() {
        let warnings = |kind: &str, vips: u16| {
            let mut text = SMALL.to_owned();
            for service in 0..10 {
                text += &format!(
                    "[[service]]\nname = \"s{service}\"\naddress = \"192.0.2.{}\"\nport = {}\nmethod = \"ipip\"\n\
                     [service.health]\nkind = \"{kind}\"\nport = 81\ninterval = \"100ms\"\n",
                    1 + service % vips,
                    1000 + service
                );
                text.extend(
                    (1..=20).map(|last| format!("[[service.backend]]\naddress = \"10.0.2.{last}\"\n")),
                );
            }
            let mut warnings = good(&text).warnings;
            warnings.retain(|warning| warning.field == "service.health.interval");
            warnings
        };
        let [warning] = &warnings("https", 10)[..] else { panic!("one warning") };
        assert!(warning.message.contains("need 2000 health checks per second"), "{warning}");
        assert_eq!(warning.line, SMALL.lines().count() + 1);
        assert_eq!(warnings("https", 1), [], "the services share their checks");
        assert_eq!(warnings("tcp", 10), [], "TCP checks are cheaper");
    }
}
