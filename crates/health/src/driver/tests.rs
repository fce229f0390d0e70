use std::sync::atomic::{AtomicBool, Ordering};

use tokio::net::{TcpListener, TcpStream};

use super::*;
use phalanx_config::{HealthKind, OnFailure};
use phalanx_status::Severity;

fn target(interval_ms: u64, rise: u32, fall: u32) -> Target {
    Target {
        service: "web".into(),
        socket: "192.0.2.1:80".parse().unwrap(),
        backend: BackendId::new("10.0.2.21".parse().unwrap(), phalanx_flow::Method::IpIp, 0),
        health: HealthSpec {
            kind: HealthKind::Tcp,
            port: 80,
            interval: Duration::from_millis(interval_ms),
            timeout: Duration::from_millis(interval_ms),
            rise,
            fall,
            on_failure: OnFailure::Keep,
        },
    }
}

fn status(target: &Target) -> Arc<Mutex<BackendCheck>> {
    Arc::new(Mutex::new(BackendCheck {
        service: target.service.clone(),
        backend: target.backend,
        healthy: true,
        good: 0,
        bad: 0,
        last_bad: String::new(),
        last_success_at: None,
        failing_since: None,
    }))
}

#[tokio::test]
async fn backend_failure_and_recovery_are_each_reported() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let alive = Arc::new(AtomicBool::new(true));
    let target = target(5, 2, 3);
    let status = status(&target);
    let (sender, mut changes) = mpsc::unbounded_channel();
    let connect = {
        let alive = Arc::clone(&alive);
        move || {
            let alive = Arc::clone(&alive);
            async move {
                if alive.load(Ordering::Relaxed) {
                    TcpStream::connect(address).await
                } else {
                    Err(io::ErrorKind::ConnectionRefused.into())
                }
            }
        }
    };
    let health = Health::healthy(2, 3);
    let reports = Reports {
        status: Arc::clone(&status),
        changes: sender,
        local_errors: Arc::default(),
        send_error: LastSendError::default(),
    };
    let task = tokio::spawn(run(target, health, reports, connect));

    // No change is reported while the backend is up.
    while lock(&status).good < 2 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    changes.try_recv().unwrap_err();
    assert!(lock(&status).healthy);

    alive.store(false, Ordering::Relaxed);
    let change = changes.recv().await.unwrap();
    assert!(!change.healthy && change.reason.starts_with("connection failed"), "{change:?}");
    assert!(!lock(&status).healthy && lock(&status).bad >= 3);

    alive.store(true, Ordering::Relaxed);
    let change = changes.recv().await.unwrap();
    assert!(change.healthy, "{change:?}");

    task.abort();
}

#[tokio::test]
async fn last_success_time_is_the_start_of_the_check() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let target = target(200, 1, 1);
    let status = status(&target);
    let began = Arc::new(Mutex::new(None));
    let connect = {
        let began = Arc::clone(&began);
        move || {
            *lock(&began) = Some(std::time::Instant::now());
            async move {
                tokio::time::sleep(Duration::from_millis(20)).await;
                TcpStream::connect(address).await
            }
        }
    };
    let (changes, _receiver) = mpsc::unbounded_channel();
    let reports = Reports {
        status: Arc::clone(&status),
        changes,
        local_errors: Arc::default(),
        send_error: LastSendError::default(),
    };
    let task = tokio::spawn(run(target, Health::healthy(1, 1), reports, connect));
    while lock(&status).good == 0 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let last_success_at = lock(&status).last_success_at;
    assert!(last_success_at.is_some() && last_success_at <= *lock(&began));
    task.abort();
}

#[tokio::test]
async fn driver_without_checks_opens_no_socket() {
    struct Nowhere;
    impl ProbeSender for Nowhere {
        fn send_probe(&self, _: BackendId, _: &[u8]) -> Result<(), phalanx_forwarder::SendError> {
            panic!("no probe should be sent");
        }
    }
    let text = include_str!("../../../../docs/operating/phalanx.toml");
    let text: String = text.replace("[service.health]", "[service.gone]");
    let gone = text.find("[service.gone]").unwrap();
    let end = text[gone..].find("[[service.backend]]").unwrap();
    let text = format!("{}{}", &text[..gone], &text[gone + end..]);
    let config = Config::parse("phalanx.toml".as_ref(), &text, &phalanx_config::fixtures::FakeHost).unwrap();
    let (changes, _) = mpsc::unbounded_channel();
    let driver = HealthDriver::start(&config, Arc::new(Nowhere), changes, Notices::default()).unwrap();
    assert!(driver.receivers.is_empty());
    assert_eq!(driver.statuses(), []);
}

#[test]
fn jitter_stays_within_a_tenth() {
    let mut random = StdRng::from_seed([1; 32]);
    let second = Duration::from_secs(1);
    let all: Vec<Duration> = (0..1000).map(|_| jittered(second, &mut random)).collect();
    assert!(all.iter().all(|time| (0.9..=1.1).contains(&time.as_secs_f64())));
    assert!(all.iter().any(|time| *time < second.mul_f64(0.92)));
    assert!(all.iter().any(|time| *time > second.mul_f64(1.08)));
}

#[tokio::test]
async fn local_error_does_not_change_backend_health() {
    let target = target(5, 1, 1);
    let status = status(&target);
    let (sender, mut changes) = mpsc::unbounded_channel();
    let notices = Notices::default();
    let left = Arc::new(AtomicBool::new(false));
    let connect = {
        let left = Arc::clone(&left);
        move || {
            let number = if left.load(Ordering::Relaxed) { libc::ECONNREFUSED } else { libc::EMFILE };
            std::future::ready(Err::<TcpStream, _>(io::Error::from_raw_os_error(number)))
        }
    };
    let reports = Reports {
        status: Arc::clone(&status),
        changes: sender,
        local_errors: Arc::new(LocalErrorReporter::new(notices.clone())),
        send_error: LastSendError::default(),
    };
    let task = tokio::spawn(run(target, Health::healthy(1, 1), reports, connect));
    while notices.of(Severity::Warning).is_empty() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    changes.try_recv().unwrap_err();
    assert!(lock(&status).healthy && lock(&status).bad == 0);
    assert!(notices.of(Severity::Warning)[0].contains("file descriptor"));
    // Negative control: a refusal by the backend does make it unhealthy.
    left.store(true, Ordering::Relaxed);
    assert!(!changes.recv().await.unwrap().healthy);
    task.abort();
}

#[test]
fn check_source_is_member_address_when_families_match() {
    let backend = BackendId::new([127, 0, 0, 1].into(), phalanx_flow::Method::IpIp, 0);
    let service = "192.0.2.1:80".parse().unwrap();
    let member = "10.0.1.11".parse().unwrap();
    assert_eq!(source(member, service, backend).unwrap(), member);
    assert_eq!(source("fd00::11".parse().unwrap(), service, backend).unwrap(), backend.ip());
}
