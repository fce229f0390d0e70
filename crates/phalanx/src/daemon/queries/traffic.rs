//! Measures the traffic to backends: the forwarder's totals and their rates.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use phalanx_admin::Traffic as TrafficStatus;
use phalanx_control::are_different_sites;
use phalanx_flow::BackendId;
use phalanx_forwarder::{BackendKey, Totals, Traffic, TrafficKey};

use phalanx_status::{ServiceBackend, TakeoverMonitor, Trend, WireRates, lock};

use super::takeover::sample_takeovers;
use super::{MemberHandle, run_blocking};
use phalanx_config::ServiceSpec;
use phalanx_forwarder::ServiceKey;

/// The sampling interval of the totals, which is independent of queries.
const READ_EVERY: Duration = Duration::from_secs(1);

/// The number of intervals that rates are averaged over. One second is too noisy, and a longer window hides changes.
const READINGS: usize = 5;

/// Keeps the recent samples of the totals.
#[derive(Default)]
pub(super) struct Meter(Mutex<Samples>);

#[derive(Default)]
struct Samples {
    /// The latest readings of the traffic totals, oldest first.
    readings: VecDeque<(Instant, Arc<Totals>)>,
    /// Packets sent to backends at remote sites, up to the latest sample.
    cross_site: u64,
    trend: Trend,
    reply_trend: Trend,
}

/// The backends at remote sites, each with its service.
type RemoteBackends = HashSet<(ServiceKey, BackendId)>;

/// The current totals, and the samples from which rates are computed.
pub(super) struct Readings {
    now: Totals,
    /// The oldest and the newest sample of the traffic totals, and the time between them.
    recent: Option<(Arc<Totals>, Arc<Totals>, Duration)>,
}

/// Samples the forwarder's totals, for the rates and for the progress of takeovers.
pub(super) struct Sampler {
    member: Arc<MemberHandle>,
    pub(super) meter: Meter,
    pub(super) takeovers: Mutex<TakeoverMonitor>,
}

impl Sampler {
    /// Spawns the task that samples the totals. It ends with the runtime.
    pub(super) fn spawn(member: Arc<MemberHandle>) -> Arc<Self> {
        let sampler = Arc::new(Self { member, meter: Meter::default(), takeovers: Mutex::default() });
        tokio::spawn(Arc::clone(&sampler).run());
        sampler
    }

    async fn run(self: Arc<Self>) {
        loop {
            let sampler = Arc::clone(&self);
            run_blocking(move || sampler.sample()).await;
            phalanx_status::next_tick(READ_EVERY).await;
        }
    }

    fn sample(&self) {
        let cross_site = self.remote_backends();
        let now = Instant::now();
        let totals = self.member.forwarder.traffic();
        sample_takeovers(now, &self.member.shared, &totals, &self.takeovers);
        self.meter.add(now, totals, &cross_site);
    }

    /// Returns the number of packets sent to backends at remote sites, given the current totals.
    pub(super) fn cross_site_packets(&self, now: &Totals) -> u64 {
        self.meter.cross_site(now, &self.remote_backends())
    }

    fn remote_backends(&self) -> RemoteBackends {
        let status = self.member.shared.status.load();
        let site = status.view.get(self.member.local).map_or("", |local| &local.metadata.site);
        let of_service = |service: &ServiceSpec| {
            let cross_site =
                service.backends.iter().filter(|backend| are_different_sites(site, &backend.site));
            let key = service.key();
            cross_site.map(|backend| (key, service.backend_id(backend))).collect::<Vec<_>>()
        };
        status.services.iter().flat_map(of_service).collect()
    }
}

impl Meter {
    fn add(&self, at: Instant, totals: Totals, backends: &RemoteBackends) {
        let mut read = lock(&self.0);
        // The total of a backend that was forgotten and has returned is lower than before.
        read.cross_site = read.cross_site_until(&totals, backends).max(read.cross_site);
        read.trend.add(at, totals.all().requests);
        read.reply_trend.add(at, totals.all().replies);
        let readings = &mut read.readings;
        readings.push_back((at, Arc::new(totals)));
        if readings.len() > READINGS + 1 {
            readings.pop_front();
        }
    }

    /// Returns the number of packets sent to remote `backends`, given the current totals.
    fn cross_site(&self, now: &Totals, backends: &RemoteBackends) -> u64 {
        lock(&self.0).cross_site_until(now, backends)
    }

    /// Returns the rates over the last few seconds, by service and backend.
    pub(super) fn rates(&self) -> Vec<(ServiceBackend, WireRates)> {
        let readings = lock(&self.0).readings.clone();
        let (Some((first, old)), Some((last, new))) = (readings.front(), readings.back()) else {
            return Vec::new();
        };
        let (old, seconds) = (by_backend(old), last.duration_since(*first).as_secs_f64());
        let rates = by_backend(new).into_iter().filter_map(|(backend, new)| {
            let Traffic { packets, bytes, connections } =
                new.since(old.get(&backend).copied().unwrap_or_default());
            (packets > 0)
                .then(|| (backend, [connections, packets, bytes].map(|count| count as f64 / seconds)))
        });
        rates.collect()
    }

    /// Returns the latest sample of the totals.
    pub(super) fn latest(&self) -> Option<Arc<Totals>> {
        lock(&self.0).readings.back().map(|(_, totals)| Arc::clone(totals))
    }

    /// Returns the total rates over the last minutes.
    pub(super) fn history(&self) -> Vec<WireRates> {
        lock(&self.0).trend.history()
    }

    /// Returns the bytes per second to the clients of each service that has had replies, over the last few seconds.
    pub(super) fn reply_rates(&self) -> BTreeMap<ServiceKey, f64> {
        let Some((old, new, time)) = self.read(Totals::default()).recent else { return BTreeMap::new() };
        let with_replies = new.services().filter(|(_, traffic)| traffic.replies.packets > 0);
        let rates = with_replies.map(|(service, traffic)| {
            let bytes = traffic.replies.since(old.service(service).replies).bytes;
            (*service, bytes as f64 / time.as_secs_f64())
        });
        rates.collect()
    }

    /// Like [`Self::history`], for the replies. It is empty if there have been none.
    pub(super) fn reply_history(&self) -> Vec<WireRates> {
        let read = lock(&self.0);
        let has_replies = read.readings.back().is_some_and(|(_, totals)| totals.all().replies.packets > 0);
        if has_replies { read.reply_trend.history() } else { Vec::new() }
    }

    /// Combines the current totals with the samples of the last few seconds.
    pub(super) fn read(&self, now: Totals) -> Readings {
        let read = lock(&self.0);
        let recent = match (read.readings.front(), read.readings.back()) {
            (Some((first, old)), Some((last, new))) if last > first => {
                Some((Arc::clone(old), Arc::clone(new), last.duration_since(*first)))
            }
            _ => None,
        };
        Readings { now, recent }
    }
}

impl Samples {
    /// Adds the packets sent to `backends` since the latest sample, which may be newer than `now`. If a backend changes
    /// its site, its earlier packets stay counted as they were.
    fn cross_site_until(&self, now: &Totals, backends: &RemoteBackends) -> u64 {
        let before = self.readings.back().map(|(_, totals)| totals);
        let delta = now.iter().filter(|(route, _)| backends.contains(&(route.service(), route.backend)));
        let delta = delta.map(|(route, traffic)| {
            let before = before.map(|totals| totals.get(route)).unwrap_or_default();
            (*traffic - before).packets
        });
        delta.fold(self.cross_site, u64::wrapping_add)
    }
}

impl Readings {
    /// Returns the traffic of one service to one backend.
    pub(super) fn to(&self, service: ServiceKey, backend: BackendId) -> TrafficStatus {
        let ServiceKey { address, port, protocol } = service;
        self.show(|totals| totals.get(&TrafficKey { address, port, protocol, backend }))
    }

    /// Returns the traffic of a service to all its backends, including removed ones.
    pub(super) fn of(&self, service: ServiceKey) -> TrafficStatus {
        self.show(|totals| totals.service(&service).requests)
    }

    fn show(&self, part: impl Fn(&Totals) -> Traffic) -> TrafficStatus {
        let Traffic { packets, bytes, connections } = part(&self.now);
        let (delta, seconds) = match &self.recent {
            Some((old, new, time)) => (part(new).since(part(old)), time.as_secs_f64()),
            None => (Traffic::default(), 1.0),
        };
        let rate = |count: u64| count as f64 / seconds;
        TrafficStatus {
            packets,
            bytes,
            connections,
            packets_per_second: rate(delta.packets),
            bytes_per_second: rate(delta.bytes),
            connections_per_second: rate(delta.connections),
        }
    }
}

/// Sums the traffic per service and backend, over all methods.
pub(super) fn by_backend(totals: &Totals) -> HashMap<ServiceBackend, Traffic> {
    let mut sums: HashMap<ServiceBackend, Traffic> = HashMap::new();
    for (route, traffic) in totals.iter() {
        *sums.entry((route.service(), BackendKey::of(&route.backend))).or_default() += *traffic;
    }
    sums
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use phalanx_flow::Method;

    use super::*;

    const SERVICE: ServiceKey =
        ServiceKey { address: IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1)), port: 80, protocol: 6 };

    fn backend(last: u8) -> BackendId {
        BackendId::new([10, 0, 0, last].into(), Method::L2, 0)
    }

    fn totals(counts: &[(u8, u64)]) -> Totals {
        let mut totals = Totals::default();
        let ServiceKey { address, port, protocol } = SERVICE;
        for (last, packets) in counts {
            let route = TrafficKey { address, port, protocol, backend: backend(*last) };
            totals.add(route, Traffic { packets: *packets, bytes: 100 * packets, connections: 0 });
        }
        totals
    }

    #[test]
    fn rates_use_recent_samples_and_totals_are_current() {
        let (meter, start) = (Meter::default(), Instant::now());
        let second = |n: u64| start + Duration::from_secs(n);
        // Ten packets per second, then none.
        for n in 0..20 {
            meter.add(second(n), totals(&[(1, 10 * n.min(10)), (2, 3)]), &RemoteBackends::new());
            let shown = meter.read(totals(&[(1, 1000)])).to(SERVICE, backend(1));
            assert_eq!((shown.packets, shown.bytes), (1000, 100_000));
            let expected = if (1..=10).contains(&n) { 10.0 } else { (15 - n.clamp(10, 15)) as f64 * 2.0 };
            assert_eq!(shown.packets_per_second, if n == 0 { 0.0 } else { expected }, "second {n}");
        }
    }

    #[test]
    fn cross_site_count_survives_backend_changes() {
        let (meter, start) = (Meter::default(), Instant::now());
        let (cross_site, here) = (RemoteBackends::from([(SERVICE, backend(1))]), RemoteBackends::new());
        let first = totals(&[(1, 10), (2, 100)]);
        assert_eq!(meter.cross_site(&first, &cross_site), 10);
        meter.add(start, first, &cross_site);
        let second = totals(&[(1, 15), (2, 200)]);
        assert_eq!((meter.cross_site(&second, &cross_site), meter.cross_site(&second, &here)), (15, 10));
        meter.add(start, second, &here);
        assert_eq!(meter.cross_site(&totals(&[(1, 16)]), &cross_site), 11);
        assert_eq!(meter.cross_site(&totals(&[(1, 12)]), &cross_site), 7, "read before the latest reading");
    }

    #[test]
    fn service_traffic_is_the_sum_of_its_backends() {
        let (meter, start) = (Meter::default(), Instant::now());
        let no_remote = RemoteBackends::new();
        meter.add(start, Totals::default(), &no_remote);
        meter.add(start + Duration::from_secs(2), totals(&[(1, 10), (2, 4)]), &no_remote);
        let readings = meter.read(totals(&[(1, 10), (2, 4)]));
        let shown = readings.of(SERVICE);
        assert_eq!((shown.packets, shown.packets_per_second, shown.bytes_per_second), (14, 7.0, 700.0));
        assert_eq!(
            readings.of(ServiceKey { port: 443, ..SERVICE }),
            TrafficStatus::default(),
            "negative control"
        );
    }
}
