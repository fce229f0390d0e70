//! The outcomes of handshakes, their problems, and ejection. The fault is a backend's missing route to some clients.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use phalanx_integration::{FLOWS, SOON, Site, answers, ip, nft, until, within};
use serde_json::{Value, json};
use socket2::{Domain, Socket, Type};

const PORT: u16 = 8080;

/// The subnet of the [`Clients`].
const SUBNET: &str = "198.19.1.0/24";

/// How long clients wait: for one retransmission, or for none.
const PATIENT: Duration = Duration::from_millis(2500);
const HASTY: Duration = Duration::from_millis(700);

/// The time within which a problem must end.
const ENDS_WITHIN: Duration = Duration::from_secs(90);

fn site(lines: &str) -> Site {
    let mut site = Site::builder(2).build();
    (0..2).for_each(|backend| site.serve(backend, PORT));
    site.start(&site.service("web", PORT, lines));
    site
}

/// Removes or restores a backend's route to the [`Clients`].
fn set_route(site: &Site, backend: usize, works: bool) {
    let verb = if works { "del" } else { "add" };
    ip(&site.world.backends[backend].netns, &format!("route {verb} blackhole {SUBNET}"));
}

/// The problems about handshakes that member 1 lists.
fn problems(site: &Site) -> Vec<Value> {
    let all = site.ask(1, "/v1/problems")["problems"].as_array().cloned().expect("a list of problems");
    all.into_iter()
        .filter(|one| one["code"].as_str().is_some_and(|code| code.contains("handshakes")))
        .collect()
}

/// The code and the subject of each of the [`problems`].
fn culprits(site: &Site) -> Vec<Value> {
    problems(site).iter().map(|problem| json!([problem["code"], problem["subject"]])).collect()
}

fn first_backend(site: &Site) -> Value {
    json!(["backend_handshakes_fail", { "service": "web", "backend": site.backend_address(1) }])
}

fn usage(site: &Site) -> Value {
    site.ask(2, "/v1/services")["services"][0]["usage"].clone()
}

fn is_ejected(site: &Site, expected: [bool; 2]) -> bool {
    site.ids().all(|member| (0..2).all(|one| site.backend_status(member, 0, one)["ejected"] == expected[one]))
}

/// Clients in [`SUBNET`] that connect in turn, and give up after `patience`.
struct Clients<'a> {
    site: &'a Site,
    addresses: VecDeque<IpAddr>,
    patience: Duration,
    open: VecDeque<(Instant, Socket)>,
}

impl<'a> Clients<'a> {
    fn new(site: &'a Site, count: u16, patience: Duration) -> Self {
        Self { site, addresses: site.add_clients(1, count).into(), patience, open: VecDeque::new() }
    }

    fn begin(&mut self) {
        let open = || Socket::new(Domain::IPV4, Type::STREAM.nonblocking(), None);
        let socket = self.site.client().enter(open).expect("enter").expect("a socket");
        self.addresses.rotate_left(1);
        socket.bind(&SocketAddr::new(self.addresses[0], 0).into()).expect("bind");
        socket.connect(&self.site.vip(PORT).into()).expect_err("the handshake is in progress");
        self.open.push_back((Instant::now(), socket));
    }

    /// Begins about four connections per second until `done`.
    #[track_caller]
    fn until(&mut self, limit: Duration, what: &str, mut done: impl FnMut() -> bool) {
        within(limit, Duration::from_millis(200), what, || {
            self.open.retain(|(began, _)| began.elapsed() < self.patience);
            self.begin();
            done()
        });
    }

    /// Like [`Self::until`], and calls `check` for this long.
    fn during(&mut self, time: Duration, mut check: impl FnMut()) {
        let start = Instant::now();
        self.until(time + SOON, "the time has passed", || {
            check();
            start.elapsed() >= time
        });
    }
}

#[test]
fn outcomes_are_counted_once_for_the_cluster() {
    let site = site("");
    let served = site.connect(PORT);
    assert!(answers(&served).iter().all(Option::is_some));
    (0..2).for_each(|backend| set_route(&site, backend, false));
    let mut clients = Clients::new(&site, 1, PATIENT);
    (0..5).for_each(|_| clients.begin());
    clients.open.clear();
    // These retransmit several times.
    (0..7).for_each(|_| clients.begin());
    let expected = json!({ "completed": FLOWS, "retried": 7, "abandoned": 5 });
    until("the half-open connections are not active", || {
        let usage = usage(&site);
        usage["half_open"].as_u64() >= Some(7) && usage["active"] == FLOWS
    });
    until("all outcomes are counted", || usage(&site)["handshakes"] == expected);
    std::thread::sleep(Duration::from_secs(5));
    assert_eq!(usage(&site)["handshakes"], expected);
    let metric = |id| site.metric(id, "phalanx_backend_handshakes_total", "retried") as u64;
    assert_eq!(site.ids().map(metric).sum::<u64>(), 7);
    assert!(site.run_ok(1, &["services"]).contains("half-open  completed  retried  abandoned"));
    assert!(culprits(&site).is_empty(), "one burst is no problem");
}

fn backend_without_a_reply_route_is_a_problem_until_it_has_one(patience: Duration) {
    let site = site("");
    let mut clients = Clients::new(&site, 2, patience);
    clients.during(Duration::from_secs(5), || assert!(culprits(&site).is_empty()));
    set_route(&site, 0, false);
    clients.until(SOON, "the backend is a problem", || culprits(&site) == [first_backend(&site)]);
    assert!(problems(&site)[0]["detail"].to_string().contains("no route to the clients"));
    clients.during(Duration::from_secs(3), || assert!(is_ejected(&site, [false; 2]), "ejection is optional"));
    let has_severity = |severity: &str| problems(&site).iter().any(|one| one["severity"] == severity);
    clients.until(SOON, "the problem is critical", || has_severity("critical"));
    set_route(&site, 0, true);
    clients.until(SOON, "the problem is only a warning", || {
        has_severity("warning") && !has_severity("critical")
    });
    clients.until(ENDS_WITHIN, "the problem ends", || culprits(&site).is_empty());
}

#[test]
fn failing_backend_is_a_problem_with_hasty_clients() {
    backend_without_a_reply_route_is_a_problem_until_it_has_one(HASTY);
}

#[test]
fn failing_backend_is_a_problem_with_patient_clients() {
    backend_without_a_reply_route_is_a_problem_until_it_has_one(PATIENT);
}

#[test]
fn service_whose_backends_all_fail_is_a_problem_and_ejects_none() {
    for patience in [PATIENT, HASTY] {
        let site = site("eject_for = \"1m\"");
        (0..2).for_each(|backend| set_route(&site, backend, false));
        let mut clients = Clients::new(&site, 2, patience);
        let service = json!(["service_handshakes_fail", { "service": "web" }]);
        clients.until(SOON, "the service is a problem", || culprits(&site).contains(&service));
        clients.during(Duration::from_secs(3), || assert!(is_ejected(&site, [false; 2])));
    }
}

#[test]
fn failures_through_one_member_name_that_member() {
    let site = site("");
    let links = ip(&site.host(2).netns, "-o link show type veth");
    let mac =
        links.split_whitespace().skip_while(|word| *word != "link/ether").nth(1).expect("a MAC address");
    let rules = format!(
        "add table ip t; add chain ip t c {{ type filter hook input priority 0; }}; add rule ip t c ether saddr {mac} ip saddr {SUBNET} drop"
    );
    site.world.backends.iter().for_each(|backend| drop(nft(&backend.netns, &rules)));
    Clients::new(&site, 2, PATIENT).until(SOON, "the member's path is a problem", || {
        let is_of_member = |one: &Value| {
            one["seen_by"] == json!([2]) && one["detail"].to_string().contains(" through member ")
        };
        problems(&site).iter().any(is_of_member)
    });
}

#[test]
fn syns_that_get_no_reply_from_any_backend_are_no_problem_while_clients_are_served() {
    let site = site("eject_for = \"1m\"");
    (0..2).for_each(|backend| set_route(&site, backend, false));
    let mut flood = Clients::new(&site, 200, Duration::ZERO);
    let start = Instant::now();
    while start.elapsed() < Duration::from_secs(20) {
        (0..50).for_each(|_| flood.begin());
        flood.open.clear();
        site.client().connect(site.vip(PORT), SOON).expect("a connection");
        assert_eq!(problems(&site), [Value::Null; 0]);
        std::thread::sleep(Duration::from_millis(500));
    }
    assert!(usage(&site)["handshakes"]["abandoned"].as_u64() > Some(200));
}

#[test]
fn ejected_backend_is_tried_again() {
    let site = site("eject_for = \"10s\"");
    set_route(&site, 0, false);
    let mut clients = Clients::new(&site, 2, PATIENT);
    clients.until(SOON, "the backend is ejected", || is_ejected(&site, [true, false]));
    clients.open.clear();
    until("all clients are served", || {
        (0..FLOWS).all(|_| site.try_connect_from(clients.addresses[0], PORT, HASTY).is_ok())
    });
    assert!(culprits(&site).contains(&first_backend(&site)));
    set_route(&site, 0, true);
    until("the backend is used again", || answers(&site.connect(PORT)).contains(&Some(0)));
}

#[test]
fn ejection_yields_to_an_override_and_ends_when_no_other_backend_is_left() {
    let site = site("eject_for = \"1h\"");
    let first = site.backend_address(1);
    let second = site.backend_address(2);
    site.run_ok(1, &["weight", "90", "web", &first]);
    set_route(&site, 0, false);
    let mut clients = Clients::new(&site, 2, PATIENT);
    clients.until(SOON, "the backend is a problem", || culprits(&site).contains(&first_backend(&site)));
    clients.during(Duration::from_secs(5), || assert!(is_ejected(&site, [false; 2])));
    site.run_ok(1, &["undrain", "web", &first]);
    clients.until(SOON, "the backend is ejected", || is_ejected(&site, [true, false]));
    site.run_ok(1, &["drain", "--force", "web", &second]);
    until("the last backend is used again", || is_ejected(&site, [false; 2]));
    assert_eq!(site.backend_status(2, 0, 0)["drain"], false);
}
