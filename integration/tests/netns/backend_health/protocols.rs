//! UDP and gRPC checks, and TCP checks that expect a reply, with each method. Needs Debian's `redis-server`,
//! `python3-grpcio`, `etcd-server` and `openssl`.

use std::io::Write as _;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::process::{Command, Stdio};
use std::time::Duration;

use phalanx_integration::server::Server;
use phalanx_integration::{KillOnDrop, Site, program, stdout_of, until};
use phalanx_lab::network::Host;

/// A service, and the reason why its second backend fails. The first one passes.
struct Case {
    protocol: &'static str,
    port: u16,
    check: &'static str,
    /// `None` if the second backend passes too.
    reason: Option<&'static str>,
}

const fn tcp(port: u16, check: &'static str, reason: Option<&'static str>) -> Case {
    Case { protocol: "tcp", port, check, reason }
}

const fn udp(port: u16, check: &'static str, reason: Option<&'static str>) -> Case {
    Case { protocol: "udp", port, check, reason }
}

const PING: &str = r#"kind = "tcp", send = "PING\r\n", expect = "+PONG""#;
const WRONG_SOURCE: Option<&str> = Some("instead of the VIP");

const CASES: [Case; 10] = [
    tcp(6379, PING, Some(r#"reply lacks "+PONG" (34 bytes: "-NOAUTH"#)),
    tcp(25, r#"kind = "tcp", expect = "220 ""#, Some(r#"reply lacks "220 " (10 bytes: "421 busy\r\n")"#)),
    tcp(50051, r#"kind = "grpc", grpc_service = "a.B""#, Some("gRPC status NOT_SERVING")),
    tcp(50052, r#"kind = "grpc", grpc_service = "a.B", tls = true"#, Some("gRPC status NOT_SERVING")),
    udp(514, r#"kind = "udp""#, Some("ICMP error: port unreachable")),
    udp(515, r#"kind = "udp", send = "?""#, None),
    udp(516, r#"kind = "udp", expect_reply = true"#, Some("no response within")),
    udp(123, r#"kind = "udp", send_hex = "00ff", expect_hex = "x0 ff 01""#, Some("(3 bytes: 00 ff 02)")),
    udp(7, r#"kind = "udp""#, WRONG_SOURCE),
    udp(53, r#"kind = "dns""#, WRONG_SOURCE),
];

fn start(host: &Host, command: &mut Command) -> KillOnDrop {
    KillOnDrop(host.netns.spawn(command.stdout(Stdio::null()).stderr(Stdio::null())).expect("a server"))
}

fn until_listening(host: &Host, address: SocketAddr) {
    until(&format!("a server listens on {address}"), || {
        host.netns.connect(address, Duration::from_secs(1)).is_ok()
    });
}

fn start_redis(site: &Site, host: &Host, address: IpAddr, password: &str) -> KillOnDrop {
    let mut command = Command::new("redis-server");
    command.args([
        "--save",
        "",
        "--protected-mode",
        "no",
        "--requirepass",
        password,
        "--bind",
        &address.to_string(),
    ]);
    let server = start(host, command.current_dir(site.directory.path()));
    until_listening(host, SocketAddr::new(address, 6379));
    server
}

/// Answers each datagram with the result of `respond`, if there is one.
fn serve_udp(host: &Host, address: SocketAddr, respond: impl Fn(&[u8]) -> Option<Vec<u8>> + Send + 'static) {
    let socket = host.netns.enter(|| UdpSocket::bind(address)).expect("enter").expect("bind");
    std::thread::spawn(move || {
        let mut request = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut request) {
            if let Some(reply) = respond(&request[..length]) {
                let _ = socket.send_to(&reply, client);
            }
        }
    });
}

/// Starts the servers of all [`CASES`] on `address`.
fn start_servers(site: &Site, host: &Host, address: IpAddr, is_good: bool) -> [KillOnDrop; 2] {
    let at = |port| SocketAddr::new(address, port);
    let number = if is_good { 1 } else { 2 };
    let mut grpc = Command::new("/usr/bin/python3");
    grpc.args(["-c", include_str!("grpc_server.py"), &number.to_string()]);
    grpc.args([at(50051).to_string(), at(50052).to_string()]).args(["tls.key", "tls.crt"]);
    let grpc = start(host, grpc.current_dir(site.directory.path()));
    let redis = start_redis(site, host, address, if is_good { "" } else { "secret" });

    let greeting = if is_good { "220-mail.example.org\r\n220 ready\r\n" } else { "421 busy\r\n" };
    Server::start(&host.netns, at(25), move |mut stream| stream.write_all(greeting.as_bytes())).detach();

    if is_good {
        serve_udp(host, at(514), |_| None);
    }
    serve_udp(host, at(515), |_| None);
    serve_udp(host, at(516), move |_| is_good.then(Vec::new));
    serve_udp(host, at(123), move |request| Some([request, &[number]].concat()));
    let any = if address.is_ipv4() { IpAddr::from([0; 4]) } else { IpAddr::from([0_u8; 16]) };
    let bound = if is_good { address } else { any };
    serve_udp(host, SocketAddr::new(bound, 7), |request| Some(request.to_vec()));
    serve_udp(host, SocketAddr::new(bound, 53), |query| {
        Some([&query[..2], &[0x81, 0], &query[4..]].concat())
    });
    until_listening(host, at(50052));
    [grpc, redis]
}

fn service(site: &Site, case: &Case) -> String {
    let Case { protocol, port, check, .. } = case;
    site.service(&format!("s{port}"), *port, &format!("protocol = \"{protocol}\"\nhealth = {{ {check} }}"))
}

/// Waits until the first backend of a service is healthy, and the second is too or fails for `reason`.
fn until_verdict(site: &Site, name: &str, reason: Option<&str>) {
    until(&format!("the first backend of {name} passes, and the second has the reason {reason:?}"), || {
        let services = site.ask(1, "/v1/services");
        let mut services = services["services"].as_array().expect("a list").iter();
        let backends = &services.find(|service| service["name"] == name).expect("the service")["backends"];
        let found = backends[1]["reason"].as_str().unwrap_or_default();
        backends[0]["health"] == "healthy"
            && reason.map_or(backends[1]["health"] == "healthy", |reason| found.contains(reason))
    });
}

fn checks_tell_good_from_bad(method: &str, ipv6: bool) {
    let mut site = Site::builder(1).ipv6(ipv6).build();
    let mut openssl = Command::new("openssl");
    openssl.args("req -x509 -nodes -subj /CN=test -newkey rsa:2048 -keyout tls.key -out tls.crt".split(' '));
    stdout_of(site.client(), openssl.current_dir(site.directory.path()));
    let mut processes = Vec::new();
    for (host, is_good) in site.world.backends.iter().zip([true, false]) {
        let address = if method == "nat" { host.address(ipv6) } else { site.vip(0).ip() };
        processes.extend(start_servers(&site, host, address, is_good));
        if ["ipip", "gue"].contains(&method) {
            processes.push(start(host, Command::new(program()).arg("decap")));
        }
    }
    let services: String = CASES.iter().map(|case| service(&site, case)).collect();
    let file = site.directory.path().join("services.toml");
    let apply = ["apply", file.to_str().expect("UTF-8")];
    std::fs::write(&file, services.replace("\"l2\"", &format!("{method:?}"))).expect("write");
    site.start("");
    site.run_ok(1, &apply);
    for case in &CASES {
        // With NAT, a check goes to the address from which a server on all addresses replies.
        let reason = if method == "nat" && case.reason == WRONG_SOURCE { None } else { case.reason };
        until_verdict(&site, &format!("s{}", case.port), reason);
    }

    let tag = || site.ask(1, "/v1/services")["catalog"]["etag"].take();
    let before = tag();
    std::fs::write(&file, site.run_ok(1, &["export"])).expect("write");
    site.run_ok(1, &apply);
    assert!(before.is_string() && tag() == before);
}

macro_rules! tests {
    ($($name:ident($method:literal, $ipv6:literal);)+) => {$(
        #[test]
        fn $name() {
            checks_tell_good_from_bad($method, $ipv6);
        }
    )+};
}

tests! {
    checks_work_with_l2_over_ipv4("l2", false);
    checks_work_with_l2_over_ipv6("l2", true);
    checks_work_with_ipip_over_ipv4("ipip", false);
    checks_work_with_ipip_over_ipv6("ipip", true);
    checks_work_with_gue_over_ipv4("gue", false);
    checks_work_with_gue_over_ipv6("gue", true);
    checks_work_with_nat_over_ipv4("nat", false);
    checks_work_with_nat_over_ipv6("nat", true);
}

#[test]
fn hung_server_fails_only_a_check_that_expects_a_reply() {
    let mut site = Site::builder(1).build();
    let servers = [0, 1].map(|index| start_redis(&site, &site.world.backends[index], site.vip(0).ip(), ""));
    let services = [tcp(6379, PING, None), tcp(1, r#"kind = "tcp", port = 6379"#, None)]
        .map(|case| service(&site, &case));
    site.start(&services.concat());
    until_verdict(&site, "s6379", None);
    stdout_of(site.client(), Command::new("kill").args(["-STOP", &servers[1].0.id().to_string()]));
    until_verdict(&site, "s6379", Some("no response within"));
    assert_eq!(site.backend_status(1, 1, 1)["health"], "healthy");
}

#[test]
fn grpc_check_asks_etcd() {
    let mut site = Site::builder(1).build();
    let url = format!("http://{}", site.vip(2379));
    let mut etcd = Command::new("etcd");
    etcd.args(["--listen-client-urls", &url, "--advertise-client-urls", &url])
        .current_dir(site.directory.path());
    let _server = start(&site.world.backends[0], &mut etcd);
    let checks = [r#"kind = "grpc", port = 2379"#, r#"kind = "grpc", port = 2379, grpc_service = "a.B""#];
    site.start(&(service(&site, &tcp(1, checks[0], None)) + &service(&site, &tcp(2, checks[1], None))));
    until_verdict(&site, "s1", Some("refused"));
    until("etcd does not know the service", || {
        site.backend_status(1, 1, 0)["reason"].as_str().is_some_and(|reason| reason.contains("(NOT_FOUND)"))
    });
}

#[test]
fn udp_check_of_a_dead_hosts_own_address_fails() {
    let mut site = Site::builder(1).build();
    for host in &site.world.backends {
        serve_udp(host, SocketAddr::new(host.v4, 514), |_| None);
    }
    site.world.backends[1].cut().expect("link down");
    // The kernel reports the error when its three ARP requests have gone unanswered.
    site.start(&service(
        &site,
        &udp(514, r#"kind = "udp", target = "backend", timeout = "4s", fall = 1"#, None),
    ));
    until_verdict(&site, "s514", Some("host unreachable"));
}
