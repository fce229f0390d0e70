//! Health checks on real interfaces. Replies come directly from the VIP, even to hosts whose kernel would reject them.

use std::io::{Read as _, Write as _};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use phalanx_config::keys::KeyFileError;
use phalanx_config::{ClusterKey, Config, Environment, ServiceSpec};
use phalanx_decisions::backends::{BackendCheck, Checks, Health, HealthChange};
use phalanx_flow::BackendId;
use phalanx_forwarder::SendError;
use phalanx_health::{HealthDriver, HealthError, ProbeSender};
use phalanx_integration::server::Server;
use phalanx_lab::netns::Netns;
use phalanx_linux::{Address, FrameSender, Mac, Netlink, Veth};
use phalanx_status::Problems;
use tokio::sync::mpsc;
use tokio::time::timeout;

/// The MAC addresses of the veth pair's two ends.
const MEMBER: [u8; 6] = [2, 0, 0, 0, 0, 1];
const BACKEND: [u8; 6] = [2, 0, 0, 0, 0, 2];

/// The TCP flags of a connection's first packet.
const SYN: u8 = 0x02;

struct PermissiveEnvironment;

impl Environment for PermissiveEnvironment {
    fn interface_exists(&self, _: &str) -> bool {
        true
    }

    fn read_keys(&self, _: &Path) -> Result<Vec<ClusterKey>, KeyFileError> {
        Ok(vec![ClusterKey([0; 32])])
    }
}

/// A stub forwarder that delivers probes to one backend and drops those for any other.
struct Link {
    backend: IpAddr,
    interface: u32,
    frames: FrameSender,
    /// The number of IPv4 SYNs to any backend.
    syns: AtomicU64,
}

impl ProbeSender for Link {
    fn is_host_silent(&self, _: BackendId) -> bool {
        false
    }

    fn send_probe(&self, backend: BackendId, ip_packet: &[u8]) -> Result<(), SendError> {
        self.syns.fetch_add(u64::from(ip_packet[33] == SYN), Ordering::Relaxed);
        if backend.ip() == self.backend {
            let ethertype = if ip_packet[0] >> 4 == 4 { [0x08, 0x00] } else { [0x86, 0xdd] };
            let frame = [&BACKEND[..], &MEMBER, &ethertype, ip_packet].concat();
            self.frames.send(self.interface, &frame)?;
        }
        Ok(())
    }
}

fn ip(text: &str) -> IpAddr {
    text.parse().expect("an address")
}

fn config(backends: &[&str], kind: &str) -> Config {
    config_of("port = 80", backends, kind)
}

fn config_of(service: &str, backends: &[&str], kind: &str) -> Config {
    let mut text = format!(
        r#"
        [member]
        id = 1
        address = "10.0.0.1"
        [cluster]
        name = "test"
        key_file = "x"
        hash_seed = "00112233445566778899aabbccddeeff"
        [forwarder]
        interfaces = ["eth0"]
        [[service]]
        name = "web"
        address = "192.0.2.1"
        {service}
        method = "l2"
        [service.health]
        {kind}
        interval = "100ms"
        timeout = "100ms"
        rise = 2
        fall = 3
        "#
    );
    for backend in backends {
        text.push_str(&format!("[[service.backend]]\naddress = \"{backend}\"\n"));
    }
    Config::parse(Path::new("test.toml"), &text, &PermissiveEnvironment)
        .unwrap_or_else(|errors| panic!("{errors:?}"))
}

/// A member's namespace and a backend's, joined by a veth pair. The backend has 192.0.2.1.
fn pair() -> (Netns, Netns) {
    let member = Netns::new("member").expect("a namespace: these tests need root");
    let backend = Netns::new("backend").expect("a namespace");
    // As on real backends, ARP requests must not use the VIP as their source.
    backend.sysctl(&[("net/ipv4/conf/all/arp_announce", "2")]).expect("sysctl");
    member
        .enter(|| {
            use std::os::fd::AsFd as _;
            let mut netlink = Netlink::open().expect("open");
            let veth = Veth {
                name: "eth0",
                peer: "eth0",
                peer_netns: Some(backend.as_fd()),
                mtu: None,
                mac: Some(Mac(MEMBER)),
                peer_mac: Some(Mac(BACKEND)),
            };
            netlink.create_veth(&veth).expect("veth");
            let index = netlink.link("eth0").expect("eth0").index;
            netlink.add_address(&Address { index, address: ip("10.0.0.1"), prefix: 24 }).expect("address");
            netlink.set_up(index).expect("up");
        })
        .expect("enter");
    backend
        .enter(|| {
            let mut netlink = Netlink::open().expect("open");
            let index = netlink.link("eth0").expect("eth0").index;
            let loopback = netlink.link("lo").expect("lo").index;
            netlink.add_address(&Address { index, address: ip("10.0.0.2"), prefix: 24 }).expect("address");
            let vip = Address { index: loopback, address: ip("192.0.2.1"), prefix: 32 };
            netlink.add_address(&vip).expect("service address");
            netlink.set_up(loopback).expect("up");
            netlink.set_up(index).expect("up");
        })
        .expect("enter");
    (member, backend)
}

/// Serves HTTP on the VIP until the test ends. The status is 200 while `good` is set, and 503 otherwise.
fn serve(backend: &Netns, good: Arc<AtomicBool>) {
    Server::start(backend, ([192, 0, 2, 1], 80).into(), move |mut stream| {
        stream.set_read_timeout(Some(Duration::from_secs(1)))?;
        let _ = stream.read(&mut [0; 1024]);
        let line = if good.load(Ordering::Relaxed) { "200 OK" } else { "503 Busy" };
        stream.write_all(format!("HTTP/1.1 {line}\r\ncontent-length: 0\r\n\r\n").as_bytes())
    })
    .detach();
}

fn in_runtime<T: Send>(member: &Netns, body: impl AsyncFnOnce() -> T + Send) -> T {
    let run = || {
        // Use a single thread, because only this thread is known to be in the namespace.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("runtime");
        runtime.block_on(body())
    };
    member.enter(run).expect("enter")
}

fn link(backend: &str) -> Arc<Link> {
    let interface = Netlink::open().expect("open").link("eth0").expect("eth0").index;
    let frames = FrameSender::open().expect("a packet socket");
    Arc::new(Link { backend: ip(backend), interface, frames, syns: AtomicU64::new(0) })
}

/// Returns the number of RSTs that the kernel has sent in the calling thread's namespace.
fn resets() -> u64 {
    let text = std::fs::read_to_string("/proc/thread-self/net/snmp").expect("counters");
    let mut tcp = text.lines().filter_map(|line| line.strip_prefix("Tcp: "));
    let (names, values) = (tcp.next().expect("names"), tcp.next().expect("values"));
    let place = names.split(' ').position(|name| name == "OutRsts").expect("OutRsts");
    values.split(' ').nth(place).expect("a value").parse().expect("a number")
}

/// Returns the next change, that begins or ends a failure.
async fn next(changes: &mut mpsc::UnboundedReceiver<HealthChange>) -> HealthChange {
    loop {
        let change = timeout(Duration::from_secs(5), changes.recv())
            .await
            .expect("a change in time")
            .expect("a change");
        if (change.after == Health::Unhealthy) != (change.before == Health::Unhealthy) {
            return change;
        }
    }
}

/// The running checks of a member, and their results.
struct Running {
    driver: HealthDriver,
    checks: Checks,
}

impl Running {
    fn reload(&mut self, config: &Config) -> Result<(), HealthError> {
        self.driver.run(self.checks.reload(&config.services, false))
    }

    fn statuses(&self) -> Vec<BackendCheck> {
        self.checks.statuses()
    }
}

fn start_checks(
    config: &Config,
    link: Arc<dyn ProbeSender>,
    changes: mpsc::UnboundedSender<HealthChange>,
) -> Result<Running, HealthError> {
    let mut driver = HealthDriver::new(config.member.address, link, changes, &Problems::default());
    let mut checks = Checks::new(config.member.address);
    driver.run(checks.reload(&config.services, true))?;
    Ok(Running { driver, checks })
}

fn is_healthy(check: &BackendCheck) -> bool {
    check.health() == Health::Healthy
}

#[test]
fn check_reaches_only_its_own_backend_through_the_forwarder() {
    let (member, backend) = pair();
    let good = Arc::new(AtomicBool::new(true));
    serve(&backend, Arc::clone(&good));
    in_runtime(&member, async || {
        let http = "kind = \"http\"\npath = \"/up\"";
        let (sender, mut changes) = mpsc::unbounded_channel();
        let mut driver =
            start_checks(&config(&["10.0.0.2", "10.0.0.3"], http), link("10.0.0.2"), sender).expect("start");

        // 10.0.0.3 receives no probes and becomes unhealthy. 10.0.0.2 stays healthy, so it causes no change.
        let change = next(&mut changes).await;
        assert_eq!((change.backend.ip(), change.after), (ip("10.0.0.3"), Health::Unhealthy), "{change:?}");
        assert!(change.reason.contains("no response"), "{change:?}");
        let statuses = driver.statuses();
        assert!(is_healthy(&statuses[0]) && statuses[0].good > 0 && statuses[0].bad == 0, "{statuses:?}");
        assert!(!is_healthy(&statuses[1]) && statuses[1].good == 0, "{statuses:?}");

        // A wrong status makes the backend unhealthy, and the right one makes it healthy again.
        good.store(false, Ordering::Relaxed);
        let change = next(&mut changes).await;
        assert_eq!((change.backend.ip(), change.after), (ip("10.0.0.2"), Health::Unhealthy), "{change:?}");
        assert_eq!(change.reason, "status 503 instead of 200");
        good.store(true, Ordering::Relaxed);
        let change = next(&mut changes).await;
        assert_eq!((change.backend.ip(), change.after), (ip("10.0.0.2"), Health::Healthy), "{change:?}");

        // A reload with a different check keeps the backend in use, and forgets removed backends.
        driver.reload(&config(&["10.0.0.2"], "kind = \"tcp\"")).expect("reload");
        let statuses = driver.statuses();
        assert_eq!(statuses.len(), 1);
        assert_eq!(statuses[0].health(), Health::Unknown { in_use: true });
        until(|| is_healthy(&driver.statuses()[0])).await;
        assert_eq!(resets(), 0, "the kernel must not reset the checks");
    });
}

/// Checks a live backend and a dead one, and asserts that only the dead one becomes unhealthy.
async fn assert_only_dead_backend_fails() {
    let (sender, mut changes) = mpsc::unbounded_channel();
    let config = config(&["10.0.0.2", "10.0.0.3"], "kind = \"tcp\"");
    let start = || start_checks(&config, link("10.0.0.2"), sender.clone());
    // Two members on one host must not interfere with each other.
    let drivers = [start().expect("start"), start().expect("start")];
    for _ in &drivers {
        let change = next(&mut changes).await;
        assert_eq!((change.backend.ip(), change.after), (ip("10.0.0.3"), Health::Unhealthy), "{change:?}");
    }
    for driver in &drivers {
        let [living, dead] = &driver.statuses()[..] else { panic!("two backends") };
        assert!(is_healthy(living) && living.good > 0 && living.bad == 0, "{living:?}");
        assert!(!is_healthy(dead) && dead.good == 0, "{dead:?}");
    }
    assert_eq!(resets(), 0, "the kernel must not reset the checks");
}

/// Polls until `done` returns true.
async fn until(done: impl Fn() -> bool) {
    let wait = async {
        while !done() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(Duration::from_secs(20), wait).await.expect("in time");
}

#[test]
fn udp_service_is_checked_on_a_tcp_port() {
    let (member, backend) = pair();
    serve(&backend, Arc::new(AtomicBool::new(true)));
    in_runtime(&member, async || {
        let dns = "port = 53\nprotocol = \"udp\"";
        let (sender, _changes) = mpsc::unbounded_channel();
        let mut driver = start_checks(
            &config_of(dns, &["10.0.0.2"], "kind = \"http\"\nport = 80"),
            link("10.0.0.2"),
            sender,
        )
        .expect("start");
        until(|| driver.statuses()[0].good >= 2).await;
        // No server listens on port 81.
        driver.reload(&config_of(dns, &["10.0.0.2"], "kind = \"tcp\"\nport = 81")).expect("reload");
        until(|| driver.statuses()[0].last_bad.contains("refused")).await;
    });
}

#[test]
fn services_share_a_check_only_on_the_same_vip() {
    let (member, backend) = pair();
    serve(&backend, Arc::new(AtomicBool::new(true)));
    // Returns the SYNs on the wire, and the results of three services that check port 80 of `vips`.
    let run = |vips: [&str; 3]| {
        in_runtime(&member, async || {
            let mut config = config(&["10.0.0.2"], "kind = \"tcp\"");
            let web = config.services.remove(0);
            for (vip, port) in vips.into_iter().zip(1000..) {
                config.services.push(ServiceSpec { address: ip(vip), ..web.clone().with_port(port) });
            }
            let (link, (sender, _changes)) = (link("10.0.0.2"), mpsc::unbounded_channel());
            let driver = start_checks(&config, link.clone(), sender).expect("start");
            let board = driver.checks.board();
            until(|| board.statuses().iter().all(|check| check.good + check.bad >= 10)).await;
            drop(driver);
            (link.syns.load(Ordering::Relaxed), board.statuses())
        })
    };
    let (syns, checks) = run(["192.0.2.1"; 3]);
    for check in &checks {
        // One more check may have been under way at the end.
        assert!(check.good > 0 && (0..=1).contains(&(syns - check.good - check.bad)), "{syns} {check:?}");
    }
    // Negative control: the backend lacks the other VIPs, which only checks of their own can show.
    let (syns, checks) = run(["192.0.2.1", "192.0.2.2", "192.0.2.3"]);
    assert!(syns >= 30, "{syns}");
    assert_eq!(checks.iter().map(|check| check.good > 0).collect::<Vec<_>>(), [true, false, false]);
}

/// Serves HTTPS on the VIP until the test ends. The status is 200 only if the SNI is `www.example.org`.
fn serve_tls(backend: &Netns) {
    let own = rcgen::generate_simple_self_signed(["other.example.org".to_owned()]).expect("a certificate");
    let key = rustls::pki_types::PrivatePkcs8KeyDer::from(own.signing_key.serialize_der());
    let settings =
        rustls::ServerConfig::builder_with_provider(rustls::crypto::ring::default_provider().into())
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_no_client_auth()
            .with_single_cert(vec![own.cert.der().clone()], key.into())
            .expect("settings");
    let settings = Arc::new(settings);
    Server::start(backend, ([192, 0, 2, 1], 443).into(), move |mut stream| {
        stream.set_read_timeout(Some(Duration::from_secs(1)))?;
        let mut tls = rustls::ServerConnection::new(Arc::clone(&settings)).expect("a connection");
        let _ = rustls::Stream::new(&mut tls, &mut stream).read(&mut [0; 1024]);
        let line = if tls.server_name() == Some("www.example.org") { "200 OK" } else { "404 Who" };
        let answer = format!("HTTP/1.1 {line}\r\ncontent-length: 0\r\n\r\n");
        rustls::Stream::new(&mut tls, &mut stream).write_all(answer.as_bytes())
    })
    .detach();
}

#[test]
fn https_check_sends_sni() {
    let (member, backend) = pair();
    serve_tls(&backend);
    in_runtime(&member, async || {
        let (sender, _changes) = mpsc::unbounded_channel();
        let kind = |host: &str| format!("kind = \"https\"\nport = 443\nhost = \"{host}\"");
        let config = |host: &str| config(&["10.0.0.2"], &kind(host));
        let mut driver = start_checks(&config("www.example.org"), link("10.0.0.2"), sender).expect("start");
        until(|| driver.statuses()[0].good >= 2).await;
        driver.reload(&config("other.example.org")).expect("reload");
        until(|| driver.statuses()[0].last_bad == "status 404 instead of 200").await;
    });
}

#[test]
fn checks_work_when_the_member_has_the_vip() {
    let (member, backend) = pair();
    serve(&backend, Arc::new(AtomicBool::new(true)));
    in_runtime(&member, async || {
        let mut netlink = Netlink::open().expect("open");
        let index = netlink.link("lo").expect("lo").index;
        netlink.set_up(index).expect("up");
        netlink.add_address(&Address { index, address: ip("192.0.2.1"), prefix: 32 }).expect("address");
        assert_only_dead_backend_fails().await;
    });
}

#[test]
fn checks_work_with_strict_reverse_path_filter() {
    let (member, backend) = pair();
    serve(&backend, Arc::new(AtomicBool::new(true)));
    member.sysctl(&[("net/ipv4/conf/all/rp_filter", "1")]).expect("sysctl");
    in_runtime(&member, async || assert_only_dead_backend_fails().await);
}
