use std::io;
use std::sync::OnceLock;

use phalanx_config::ExpectedResponse;
use phalanx_decisions::backends::{BackendCheck, Checks, Health, OwnAddress};
use phalanx_status::{Problems, Severity};
use phalanx_testkit::config::checked;
use tokio::io::DuplexStream;

use super::*;

/// What happens to a connection to the VIP.
#[derive(Clone, Copy)]
enum Vip {
    /// A connection to the VIP is accepted, and closed at once.
    Accepts,
    Silent,
    Fails(i32),
}

struct Mock {
    vip: Mutex<Vip>,
    own_address: OwnAddress,
    connected_at: Mutex<Option<std::time::Instant>>,
    /// `None` if the checks cannot be hidden from the firewall.
    hidden_at: Option<OnceLock<std::time::Instant>>,
    connections: Mutex<u64>,
    is_host_silent: AtomicBool,
}

impl Network for Mock {
    type Stream = DuplexStream;

    async fn connect(&self) -> io::Result<DuplexStream> {
        *lock(&self.connected_at) = Some(std::time::Instant::now());
        *lock(&self.connections) += 1;
        let vip = *lock(&self.vip);
        match vip {
            Vip::Accepts => Ok(tokio::io::duplex(1).0),
            Vip::Silent => std::future::pending().await,
            Vip::Fails(number) => Err(io::Error::from_raw_os_error(number)),
        }
    }

    async fn exchange(&self, _: &[u8], _: impl Fn(&[u8]) -> bool + Send) -> Result<Vec<u8>, CheckFailure> {
        std::future::pending().await
    }

    fn is_host_silent(&self) -> bool {
        self.is_host_silent.load(Ordering::Relaxed)
    }

    async fn probe_own_address(&self) -> OwnAddress {
        self.own_address
    }

    fn hide_from_firewall(&self) -> Result<std::time::Instant, String> {
        Ok(*self.hidden_at.as_ref().ok_or("no nftables")?.get_or_init(std::time::Instant::now))
    }
}

fn mock(vip: Vip) -> Mock {
    Mock {
        vip: Mutex::new(vip),
        own_address: OwnAddress::Silent,
        connected_at: Mutex::default(),
        hidden_at: Some(OnceLock::new()),
        connections: Mutex::default(),
        is_host_silent: AtomicBool::new(false),
    }
}

/// The state of one service's backend, which was in use before it got a check with `rise = 2`.
struct Status {
    checks: Checks,
    subscriber: Subscriber,
}

impl Status {
    fn new(fall: u32) -> Self {
        let mut file = checked();
        let mut checks = Checks::new(file.member.address);
        let mut health = file.services[0].health.take().unwrap();
        checks.reload(&file.services, false);
        health.rise = 2;
        health.fall = fall;
        file.services[0].health = Some(health);
        let (_, mut subscribers) = checks.reload(&file.services, false).checks.remove(0);
        Self { checks, subscriber: subscribers.remove(0) }
    }

    fn get(&self) -> BackendCheck {
        self.checks.statuses().remove(0)
    }
}

/// A running task, with `rise = 2` and `fall = 3`. It ends with the test's runtime.
struct Running {
    network: Arc<Mock>,
    status: Status,
    subscribers: Arc<Subscribers>,
    changes: mpsc::UnboundedReceiver<HealthChange>,
    problems: Problems,
}

impl Running {
    fn start(network: Mock, kind: HealthKind) -> Self {
        Self::with_interval(network, kind, Duration::from_millis(20))
    }

    fn with_interval(network: Mock, kind: HealthKind, interval: Duration) -> Self {
        Self::with_retries(network, kind, interval, interval)
    }

    fn with_retries(network: Mock, kind: HealthKind, interval: Duration, retry_interval: Duration) -> Self {
        let service = checked().services.remove(0);
        let key = CheckKey {
            kind,
            interval,
            retry_interval,
            timeout: interval.min(retry_interval),
            connect_timeout: interval.min(retry_interval),
            ..service.check_key(&service.backends[0]).unwrap()
        };
        let (status, subscribers) = (Status::new(3), Arc::new(Subscribers::default()));
        subscribers.replace(vec![status.subscriber.clone()]);
        let (network, problems, (sender, changes)) =
            (Arc::new(network), Problems::default(), mpsc::unbounded_channel());
        let task = Task {
            key: Arc::new(key),
            schedule: Arc::new(Schedule::new(Instant::now())),
            network: Arc::clone(&network),
            subscribers: Arc::clone(&subscribers),
            scripts: Scripts::default(),
            changes: sender,
            local_errors: Arc::new(LocalErrorReporter::new(&problems)),
            send_error: LastSendError::default(),
        };
        tokio::spawn(task.run(Duration::ZERO));
        Self { network, status, subscribers, changes, problems }
    }

    async fn change(&mut self) -> HealthChange {
        loop {
            let change = self.changes.recv().await.unwrap();
            if change.before != change.after {
                return change;
            }
        }
    }
}

#[tokio::test]
async fn each_change_is_reported_with_its_reason_and_time() {
    let mut running = Running::start(mock(Vip::Accepts), HealthKind::Tcp);
    let change = running.change().await;
    assert_eq!((change.before, change.after), (Health::Unknown { in_use: true }, Health::Healthy));
    let status = running.status.get();
    assert!(
        status.last_success_at.is_some() && status.last_success_at <= *lock(&running.network.connected_at)
    );

    *lock(&running.network.vip) = Vip::Fails(libc::ECONNREFUSED);
    let change = running.change().await;
    assert!(
        change.after == Health::Unhealthy && change.reason.starts_with("connection failed"),
        "{change:?}"
    );
    let status = running.status.get();
    assert!(status.bad >= 3 && status.down_since.is_some() && status.reason() == Some(change.reason));

    *lock(&running.network.vip) = Vip::Accepts;
    assert!(running.change().await.after == Health::Healthy);
    let status = running.status.get();
    assert_eq!((status.down_since, status.reason()), (None, None));
}

#[tokio::test]
async fn silence_passes_a_udp_check_only_while_the_host_answers_arp() {
    let mut running = Running::start(mock(Vip::Silent), HealthKind::Udp(phalanx_config::Exchange::default()));
    assert_eq!(running.change().await.after, Health::Healthy);

    running.network.is_host_silent.store(true, Ordering::Relaxed);
    let change = running.change().await;
    assert!(change.after == Health::Unhealthy && change.reason.contains("ARP"), "{change:?}");

    running.network.is_host_silent.store(false, Ordering::Relaxed);
    assert_eq!(running.change().await.after, Health::Healthy);
}

#[tokio::test]
async fn reason_names_the_vip_if_the_own_address_answers() {
    for (own_address, is_named) in [(OwnAddress::Accepts, true), (OwnAddress::Silent, false)] {
        let change =
            Running::start(Mock { own_address, ..mock(Vip::Silent) }, HealthKind::Tcp).change().await;
        assert!(change.reason.starts_with("no response within 20ms"), "{change:?}");
        assert_eq!(change.reason.contains("phalanx backend-setup"), is_named, "{change:?}");
    }
}

#[tokio::test]
async fn interrupted_check_is_repeated_once_or_names_the_firewall() {
    let http = HealthKind::Http {
        tls: false,
        method: phalanx_config::HttpMethod::Get,
        path: "/".into(),
        host: None,
        expect: ExpectedResponse::default(),
    };
    let mut running = Running::start(mock(Vip::Accepts), http.clone());
    assert!(!running.change().await.reason.contains("firewall"));
    assert_eq!(*lock(&running.network.connections), running.status.get().bad + 1);
    let change = Running::start(Mock { hidden_at: None, ..mock(Vip::Accepts) }, http).change().await;
    assert!(change.reason.contains("firewall") && change.reason.contains("no nftables"), "{change:?}");
}

#[tokio::test]
async fn local_error_does_not_change_backend_health() {
    let mut running = Running::start(mock(Vip::Fails(libc::EMFILE)), HealthKind::Tcp);
    while *lock(&running.network.connections) < 4 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    running.changes.try_recv().unwrap_err();
    assert_eq!(running.status.get().bad, 0);
    assert!(running.problems.of(Severity::Warning)[0].contains("file descriptor"));
    // Negative control: a connection that the backend refuses does make the backend unhealthy.
    *lock(&running.network.vip) = Vip::Fails(libc::ECONNREFUSED);
    assert!(running.change().await.after == Health::Unhealthy);
}

#[tokio::test]
async fn services_that_share_a_check_keep_their_own_thresholds() {
    let mut running = Running::start(
        Mock { own_address: OwnAddress::Accepts, ..mock(Vip::Fails(libc::ECONNREFUSED)) },
        HealthKind::Tcp,
    );
    let patient = Status::new(30);
    running.subscribers.replace(vec![running.status.subscriber.clone(), patient.subscriber.clone()]);
    assert!(running.change().await.after == Health::Unhealthy);
    assert_eq!([&running.status, &patient].map(|status| status.get().health().is_usable()), [false, true]);
    assert!(running.change().await.reason.contains("not on the VIP"), "both get the diagnosis");
    let connections = *lock(&running.network.connections);
    assert_eq!([&running.status, &patient].map(|status| status.get().bad), [connections; 2]);
}

#[tokio::test]
async fn service_that_joins_a_check_does_not_wait_for_its_interval() {
    let mut running = Running::with_interval(mock(Vip::Accepts), HealthKind::Tcp, Duration::from_secs(600));
    running.change().await;
    // Negative control: a reload that adds no service causes no check.
    running.subscribers.replace(vec![running.status.subscriber.clone()]);
    tokio::time::sleep(FIRST_CHECK_WITHIN).await;
    assert_eq!(*lock(&running.network.connections), 1);
    let joined = Status::new(3);
    running.subscribers.replace(vec![running.status.subscriber.clone(), joined.subscriber.clone()]);
    tokio::time::timeout(FIRST_CHECK_WITHIN * 20, running.change()).await.unwrap();
    assert_eq!((joined.get().good, *lock(&running.network.connections)), (1, 2));
}

#[tokio::test]
async fn request_starts_one_check_in_an_interval() {
    let mut running = Running::with_interval(mock(Vip::Accepts), HealthKind::Tcp, Duration::from_secs(600));
    running.change().await;
    for _ in 0..3 {
        running.subscribers.request_check();
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert_eq!(*lock(&running.network.connections), 2);
    }
}

#[tokio::test]
async fn results_that_differ_from_the_state_are_repeated_at_the_retry_interval() {
    let interval = Duration::from_secs(600);
    for (retry_interval, checks) in [(Duration::from_millis(100), 3), (interval, 1)] {
        let refusing = mock(Vip::Fails(libc::ECONNREFUSED));
        let mut running = Running::with_retries(refusing, HealthKind::Tcp, interval, retry_interval);
        if checks > 1 {
            let change = tokio::time::timeout(FIRST_CHECK_WITHIN * 20, running.change()).await.unwrap();
            assert_eq!(change.after, Health::Unhealthy);
        }
        // A result that confirms the state is not repeated early.
        tokio::time::sleep(FIRST_CHECK_WITHIN).await;
        assert_eq!(*lock(&running.network.connections), checks);
    }
}

#[tokio::test]
async fn rejection_by_a_firewall_counts_against_the_backend() {
    let mut running = Running::start(mock(Vip::Fails(libc::EACCES)), HealthKind::Tcp);
    assert_eq!(running.change().await.after, Health::Unhealthy);
    assert_eq!(running.problems.of(Severity::Warning), [""; 0]);
}

#[tokio::test]
async fn restart_abandons_a_check_that_waits_for_its_timeout() {
    let mut running = Running::with_interval(mock(Vip::Silent), HealthKind::Tcp, Duration::from_secs(600));
    while *lock(&running.network.connections) == 0 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    *lock(&running.network.vip) = Vip::Accepts;
    running.subscribers.restart(Duration::ZERO);
    let change = tokio::time::timeout(FIRST_CHECK_WITHIN * 20, running.change()).await.unwrap();
    assert_eq!((change.after, running.status.get().bad), (Health::Healthy, 0));
}
