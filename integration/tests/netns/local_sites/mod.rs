//! Operating a cluster with `owner_site = "local"`. `fault_table` has the faults of the WAN.

mod changes;
mod displays;
mod dns;
pub(crate) mod network;
mod recipe;
mod remote_backends;

use std::net::TcpStream;
use std::process::Command;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use phalanx_integration::{Daemons, KillOnDrop, SiteDirectory, ip, nft, program, text};
use serde_json::Value;

use self::network::{ANYCAST, Router, Sites, answer, connect, eventually, service, settings};

const VIP_A: &str = "10.1.0.100:80";
const VIP_B: &str = "10.2.0.100:80";
const SOURCES: &str = "site_sources = { a = '10.1.0.224/29', b = '10.2.0.224/29' }";

fn web_a() -> String {
    service("web-a", VIP_A, "snat", &[1], "sites = ['a']\nsource = '10.1.0.224/29'")
}

fn web_b() -> String {
    service("web-b", VIP_B, "snat", &[2], "sites = ['b']\nsource = '10.2.0.224/29'")
}

#[track_caller]
fn assert_answered(streams: &[TcpStream], site: char) {
    assert!(streams.iter().all(|stream| answer(stream) == Some(site)), "a connection to site {site} broke");
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "{text}");
}

fn json(sites: &Sites, id: u32, words: &[&str]) -> Value {
    serde_json::from_str(&sites.daemons.run_ok(id, &[words, &["--json"]].concat())).expect("JSON")
}

#[test]
fn cluster_gains_a_second_and_a_third_site_without_a_failed_connection() {
    let mut sites = Sites::build(3);
    let one_site = |text: String| text.replace("owner_site = 'local'", "");
    for id in 1..=2 {
        sites.configure(id, |text| one_site(text).replace("site = 'a'", ""));
        sites.daemons.spawn(id);
    }
    sites.settle();
    sites.apply(1, &web_a().replace("sites = ['a']", ""));
    let pool = sites.open(1, VIP_A, 'a');
    let (stop, stopped) = mpsc::channel::<()>();
    let client = sites.client(1);
    let short = std::thread::spawn(move || {
        let mut answers = Vec::new();
        while stopped.recv_timeout(Duration::from_millis(50)) == Err(mpsc::RecvTimeoutError::Timeout) {
            answers.push(connect(&client, VIP_A).as_ref().and_then(answer));
        }
        answers
    });
    let assert_refused = |sites: &Sites, reason: &str| {
        sites.configure(1, |text| text);
        let output = sites.daemons.phalanx(1, &["reload"]);
        assert!(!output.status.success());
        assert_has(&text(&[output.stdout, output.stderr].concat()), reason);
    };

    for (id, reason) in [(1, "first change member.site"), (2, "is not at site a")] {
        assert_refused(&sites, reason);
        sites.daemons.run_ok(id, &["leave", "--wait"]);
        sites.daemons.kill(id);
        sites.configure(id, one_site);
        sites.daemons.spawn(id);
        sites.settle();
    }
    assert_refused(&sites, "one source prefix");
    sites.apply(1, &web_a());
    for id in 1..=2 {
        sites.configure(id, |text| text);
        sites.daemons.run_ok(id, &["reload"]);
    }

    for (site, name) in [(2, 'b'), (3, 'c')] {
        sites.spawn(site * 2 - 1);
        sites.spawn(site * 2);
        sites.settle();
        let vip = format!("10.{site}.0.100:80");
        let source = format!("site_sources = {{ {name} = '10.{site}.0.224/29' }}");
        sites.apply(1, &service(&format!("web-{name}"), &vip, "snat", &[site], &source));
        sites.open(site, &vip, name);
    }
    assert_eq!(sites.daemons.run_ok(6, &["export"]), sites.daemons.run_ok(1, &["export"]));
    drop(stop);
    let answers = short.join().expect("the client");
    assert!(answers.len() > 20 && answers.iter().all(|site| *site == Some('a')), "{answers:?}");
    assert_answered(&pool, 'a');
}

#[test]
fn each_method_and_balance_serves_locally_and_survives_a_crash_in_a_cut() {
    let mut sites = Sites::start();
    let mut decapsulators = Vec::new();
    for (site, backend) in [1, 1, 2, 2].into_iter().zip(&sites.backends) {
        ip(&backend.netns, &format!("address add {ANYCAST}/32 dev lo"));
        ip(&backend.netns, &format!("route add 10.{site}.9.0/24 via 10.{site}.0.9 table 9"));
        ip(&backend.netns, "rule add ipproto tcp sport 83 table 9");
        decapsulators
            .push(KillOnDrop(backend.netns.spawn(Command::new(program()).arg("decap")).expect("decap")));
    }
    let kinds = [
        (80, "l2", "slow_start = '5s'".to_owned()),
        (81, "gue", "affinity = 'client'\naffinity_timeout = '1m'".to_owned()),
        (82, "ipip", "affinity = 'client'".to_owned()),
        (83, "nat", "site_gateways = { a = '10.1.0.9', b = '10.2.0.9' }".to_owned()),
        (84, "snat", format!("{SOURCES}\nbalance = 'least_connections'")),
    ];
    let socket = |port: u16| format!("{ANYCAST}:{port}");
    let services = kinds.each_ref().map(|(port, method, lines)| {
        service(method, &socket(*port), method, &[1, 2], &format!("sites = ['a', 'b']\n{lines}"))
    });
    sites.daemons.run_clean(3, &["apply", &sites.file(&services.concat())]);
    let open_all = |sites: &Sites, site, name| -> Vec<TcpStream> {
        kinds.iter().flat_map(|(port, ..)| sites.open(site, &socket(*port), name)).collect()
    };
    let at_a = open_all(&sites, 1, 'a');
    let at_b = open_all(&sites, 2, 'b');
    sites.settle();

    sites.cut();
    sites.daemons.kill(2);
    assert_answered(&at_a, 'a');
    assert_answered(&at_b, 'b');
    open_all(&sites, 1, 'a');
    sites.heal();
    eventually("the sites have merged", || {
        sites.daemons.ask(3, "/v1/members")["members"].as_array().map(Vec::len) == Some(3)
    });
    assert_answered(&at_a, 'a');
    assert_answered(&at_b, 'b');

    // Site b loses its backends, and uses those of site a where the method allows it.
    sites.servers.truncate(2);
    for port in [81, 82, 84] {
        sites.open(2, &socket(port), 'a');
    }
}

#[test]
fn member_reports_and_changes_the_service_of_another_site() {
    let mut sites = Sites::start();
    let taken = sites.file(&web_b().replace("10.2.0.100", "10.2.0.1"));
    assert_has(&sites.daemons.run_refused(1, &["apply", &taken]), "site b: ");
    sites.apply(1, &(web_a() + &web_b()));
    let pool = sites.open(2, VIP_B, 'b');

    eventually("site a counts the connections and knows the health", || {
        let services = sites.daemons.ask(1, "/v1/services");
        let web = &services["services"][1];
        services["coverage"]["complete"] == true
            && web["usage"]["active"] == pool.len()
            && web["backends"][0]["health"] == "healthy"
            && web["answered_by"].as_u64() > Some(2)
    });
    assert!(json(&sites, 1, &["members"])["members"][3]["rows_owned"].as_u64() > Some(0));
    let client = pool[0].local_addr().expect("an address").to_string();
    let explained = json(&sites, 1, &["explain", &client, VIP_B]);
    assert_eq!(explained["site"], "b");
    assert!(explained["owner"].as_u64() > Some(2) && !explained["recorded_backend"].is_null());
    assert_has(&sites.daemons.run_ok(1, &["connections", "--service", "web-b"]), &client);
    assert_has(&sites.daemons.run_ok(1, &["rebalance", "web-b", "--dry-run"]), "site b: ");
    // While new addresses are announced, the ARP limit leaves some untested, which is status 4.
    eventually("the doctor has tested everything", || {
        let status = sites.daemons.phalanx(1, &["doctor"]).status;
        assert!(matches!(status.code(), Some(0 | 4)));
        status.success()
    });

    let busy = json(&sites, 1, &["connections"])["connections"][0]["backend"]["address"].clone();
    let busy = busy.as_str().expect("a backend");
    let waited = sites.daemons.phalanx(1, &["drain", busy, "--wait", "--timeout", "2s"]);
    assert_eq!(waited.status.code(), Some(1));
    assert_has(&text(&waited.stderr), "it stays in force");
    assert_eq!(json(&sites, 1, &["undrain", busy])["changed"], true);

    sites.daemons.run_ok(1, &["drain", "--member", "3", "--wait"]);
    sites.daemons.run_refused(1, &["drain", "--member", "4"]);
    sites.daemons.run_ok(1, &["undrain", "--member", "3"]);
    assert_answered(&pool, 'b');

    sites.servers[3] = None;
    eventually("site a knows of the failed backend", || {
        sites.daemons.backend_status(1, 1, 1)["health"] == "unhealthy"
    });
    assert_has(&sites.daemons.run_refused(1, &["drain", "10.2.0.21"]), "site b: ");
    sites.daemons.run_ok(1, &["drain", "10.2.0.22"]);
    assert_eq!(sites.daemons.backend_status(4, 1, 1)["drain"], true);
}

#[test]
fn cut_hides_no_connection_and_a_leave_in_it_is_no_failure() {
    let mut sites = Sites::start();
    sites.apply(1, &(web_a() + &web_b()));
    let pool = sites.open(2, VIP_B, 'b');
    let lost = |sites: &Sites, id| sites.daemons.ask(id, "/v1/members")["lost"].as_array().map(Vec::len);
    sites.cut();
    eventually("site a has lost site b", || lost(&sites, 1) == Some(2));
    assert_has(&sites.daemons.run_refused(1, &["service", "remove", "web-b"]), "cannot be counted");
    assert!(sites.daemons.backend_status(1, 1, 0)["usage"].is_null());
    assert_has(&sites.daemons.run_refused(1, &["drain", "10.2.0.21"]), "may be its last usable backend");
    assert_has(&sites.daemons.run_ok(1, &["explain", "10.2.9.2:1", VIP_B]), "site b");
    let drained = sites.daemons.phalanx(1, &["drain", "10.1.0.21", "--wait"]);
    assert!(drained.status.success());
    assert_has(&text(&drained.stderr), "site b is unreachable");
    assert!(!sites.daemons.phalanx(1, &["doctor"]).status.success());
    sites.daemons.run_ok(4, &["leave", "--wait"]);

    sites.heal();
    eventually("no member is lost", || (1..=3).all(|id| lost(&sites, id) == Some(0)));
    eventually("the drain reaches site b", || sites.daemons.backend_status(3, 0, 0)["drain"] == true);
    let alone = sites.daemons.ask(3, "/healthz");
    assert!(alone["ready"] == true && alone["safe_to_lose"] == false, "{alone}");

    sites.daemons.kill(2);
    eventually("both sites have lost member 2", || [1, 3].iter().all(|id| lost(&sites, *id) == Some(1)));
    sites.daemons.run_ok(3, &["forget", "2"]);
    assert_eq!([lost(&sites, 1), lost(&sites, 3)], [Some(0); 2]);
    assert_answered(&pool, 'b');
}

#[test]
fn site_withdraws_its_route_when_it_is_drained_or_another_serves_better() {
    let mut sites = Sites::start();
    let vip = format!("{ANYCAST}:80");
    sites.apply(1, &service("web", &vip, "snat", &[1, 2], &format!("{SOURCES}\nall_down = 'withdraw'")));
    let until_routed_by = |sites: &Sites, members: &[u32]| {
        eventually(&format!("members {members:?} have the route"), || {
            let services = sites.daemons.ask(1, "/v1/services");
            services["vips"]
                .as_array()
                .into_iter()
                .flatten()
                .any(|vip| vip["address"] == ANYCAST && vip["routed_by"] == Value::from(members))
        });
    };
    until_routed_by(&sites, &[1, 2, 3, 4]);
    let pool = sites.open(2, &vip, 'b');
    eventually("the connections are counted", || {
        sites.daemons.ask(1, "/v1/services")["services"][0]["usage"]["active"] == pool.len()
    });
    assert_has(
        &sites.daemons.run_refused(1, &["drain", "--site", "b"]),
        "10 connections of site b may break",
    );
    assert_has(
        &sites.daemons.run_ok(1, &["drain", "--site", "b", "--force", "--wait"]),
        "advertises no routes",
    );
    until_routed_by(&sites, &[1, 2]);
    // The test's router keeps its static route.
    assert_answered(&pool, 'b');
    sites.daemons.run_ok(3, &["undrain", "--site", "b"]);
    until_routed_by(&sites, &[1, 2, 3, 4]);
    sites.servers.truncate(2);
    until_routed_by(&sites, &[1, 2]);
}

/// A service of site a, with a primary and a spare at these sites.
fn database(port: u16, primary: (u32, char), spare: (u32, char)) -> String {
    let backend = |(number, name): (u32, char)| format!("address = '10.{number}.0.21', site = '{name}'");
    format!(
        "[[service]]\nname = 'db{port}'\naddress = '10.1.0.100'\nport = {port}\nmethod = 'snat'\nsites = ['a']\nsource = '10.1.0.224/29'\n\
         all_down = 'refuse'\nhealth = {{ kind = 'tcp', on_recovery = 'manual' }}\nbackend = [{{ {} }}, {{ {}, spare = true }}]\n",
        backend(primary),
        backend(spare)
    )
}

#[test]
fn healed_cut_returns_the_unreplaced_remote_backends_of_one_sites_service() {
    let sites = Sites::start();
    sites.apply(1, &(database(80, (1, 'a'), (2, 'b')) + &database(81, (2, 'b'), (1, 'a'))));
    for (id, service) in [(1, 0), (1, 1), (2, 0), (2, 1)] {
        sites.daemons.until_health(id, service, ["healthy"; 2]);
    }
    let drained = || sites.daemons.ask(1, "/v1/status")["overrides"].as_array().map(Vec::len);
    sites.cut();
    sites.daemons.until_health(1, 0, ["healthy", "unhealthy"]);
    eventually("the remote primary is drained, but not the idle spare", || {
        // Regular backends are listed before spares.
        let primary = sites.daemons.backend_status(1, 1, 0);
        drained() == Some(1) && primary["address"] == "10.2.0.21" && primary["drain"] == true
    });
    sites.heal();
    eventually("the drain is cleared", || drained() == Some(0));
    sites.open(1, "10.1.0.100:81", 'b');
}

#[test]
fn failover_after_a_cold_start_in_a_cut_keeps_the_primary_drained() {
    let mut sites = Sites::start();
    sites.apply(1, &database(80, (2, 'b'), (1, 'a')));
    (1..=2).for_each(|id| sites.daemons.kill(id));
    sites.cut();
    (1..=2).for_each(|id| sites.daemons.spawn(id));
    sites.open(1, VIP_A, 'a');
    eventually("the primary is drained", || sites.problems(1).contains("backend_stays_drained"));
    sites.heal();
    sites.settle();
    sites.daemons.until_health(1, 0, ["healthy"; 2]);
    sites.open(1, VIP_A, 'a');
}

#[test]
fn seed_of_another_site_is_refused_with_advice() {
    let mut sites = Sites::build(2);
    sites.spawn(1);
    sites.settle();
    sites.configure(3, |text| text.replace("'10.2.0.12'", "'10.1.0.11'"));
    sites.daemons.spawn(3);
    eventually("the log names the setting", || {
        sites.daemons.log(3).contains("in member.remote_seeds, and not in member.seeds")
    });
    assert_eq!(sites.daemons.ask(1, "/healthz")["ready"], true);
}

#[test]
fn two_sites_that_answer_for_one_vip_are_a_problem() {
    let sites = Sites::start();
    let shared = service("web", VIP_A, "gue", &[1, 2], "interface = 'eth0'");
    sites.apply(1, &shared);
    eventually("the conflict is reported", || sites.problems(1).contains("vip_conflict"));
    sites.apply(1, &(shared + "sites = ['a']"));
    eventually("the conflict has ended", || !sites.problems(1).contains("vip_conflict"));
}

/// Prints the figure of docs/contributing/benchmarks.md. `PHALANX_SITES` sets the number of sites, each of two members.
#[test]
fn idle_sites_exchange_only_gossip_and_quic() {
    let count: u32 = std::env::var("PHALANX_SITES").map_or(3, |count| count.parse().expect("a number"));
    let router = Router::new();
    let hosts = (1..=count).flat_map(|site| [11, 12].map(|number| router.add_host(site, 0, number).netns));
    let mut daemons = Daemons::new(hosts.collect(), &program(), SiteDirectory::temporary());
    for id in daemons.ids() {
        daemons.member(id).configure(&settings(&daemons, id)).expect("write");
        daemons.spawn(id);
        eventually("the member runs", || daemons.get(id, "/healthz").is_ok());
    }
    eventually("the first member lists all", || {
        let list = daemons.ask(1, "/v1/members");
        list["members"].as_array().into_iter().flatten().filter(|member| member["state"] == "active").count()
            == count as usize * 2
    });
    std::thread::sleep(Duration::from_secs(20));

    let rules = "ip saddr != 10.2.0.0/16 accept; ip daddr 10.2.0.0/16 accept; udp dport 7946 counter accept; udp dport 7947 counter accept; counter;";
    nft(
        &router.0,
        &format!("table ip wan {{ chain sent {{ type filter hook forward priority 0; {rules} }}; }}"),
    );
    let began = Instant::now();
    std::thread::sleep(Duration::from_secs(60));
    let listing = nft(&router.0, "list table ip wan");
    let bytes: Vec<u64> = listing
        .split(" bytes ")
        .skip(1)
        .filter_map(|rest| rest.split_whitespace().next()?.parse().ok())
        .collect();
    let [gossip, quic, other] = bytes[..] else { panic!("{listing}") };
    let rate = |bytes: u64| bytes * 8 / began.elapsed().as_millis() as u64;
    println!(
        "{count} sites: one site sends {} kbit/s of gossip and {} kbit/s of QUIC",
        rate(gossip),
        rate(quic)
    );
    assert!(gossip > 0 && quic > 0 && other == 0, "{listing}");
}

#[test]
fn site_that_has_stopped_stays_a_problem_after_the_other_has_restarted() {
    let mut sites = Sites::start();
    sites.apply(1, &(web_a() + &web_b()));
    sites.open(2, VIP_B, 'b');
    for id in 3..=4 {
        sites.daemons.run_ok(id, &["leave", "--wait", "--force"]);
    }
    eventually("site b's VIP is reported", || sites.problems(1).contains("vip_not_advertised"));
    (1..=2).for_each(|id| sites.daemons.kill(id));
    (1..=2).for_each(|id| sites.daemons.spawn(id));
    sites.open(1, VIP_A, 'a');
    eventually("site b is reported", || sites.problems(1).contains("site_unreachable"));

    sites.daemons.run_ok(1, &["service", "remove", "web-b", "--force"]);
    eventually("site b is removed", || !sites.problems(1).contains("site_unreachable"));
}
