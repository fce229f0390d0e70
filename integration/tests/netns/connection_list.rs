//! `phalanx connections` against real members. Needs root.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use phalanx_integration::{Connection, MANY, Site, until};
use serde_json::Value;

#[test]
fn each_connection_is_listed_once() {
    let mut site = Site::builder(3).pinned().start();
    let mut open = site.open_many();
    let expected = backends_by_port(&site, &open);
    for member in site.ids() {
        until("each member lists all connections", || {
            let all = list(&site, member, "--state established");
            listed(&all) == expected && all["coverage"]["complete"] == true
        });
    }
    // With a limit, the total is the sum of the members' counts, and would show a connection that two of them report.
    let replicated = || site.ids().all(|id| site.ask(id, "/healthz")["safe_to_lose"] == true);
    until("the backups have their records", || replicated() && records(&site) >= 2 * MANY as u64);
    let first = list(&site, 1, "--limit 5");
    assert_eq!((listed(&first), &first["matched"]), (expected[..5].to_vec(), &MANY.into()));

    let entry = &first["connections"][0];
    let client = open[0].client.local_addr().expect("an address").ip();
    let explained =
        site.ask(2, &format!("/v1/explain?src={client}:{}&dst={}", expected[0].0, site.world.target()));
    assert_eq!((&entry["owner"], &entry["backup"]), (&explained["owner"], &explained["backup"]));
    let table = site.run_clean(3, &["connections", "--limit", "1"]);
    let cells: Vec<&str> = table.lines().nth(1).expect("a row").split_whitespace().collect();
    let source = format!("{client}:{}", expected[0].0);
    let target = site.world.target().to_string();
    assert_eq!(cells[..6], ["tcp", &source, "web", &target, &expected[0].1, "established"]);
    assert!(table.contains(&format!("1 of {MANY} connections")), "{table}");

    let count = |filters: &str| {
        list(&site, 2, &format!("--limit 0 {filters}"))["matched"].as_u64().expect("a number") as usize
    };
    let at_first = open.iter().filter(|connection| connection.backend == 1).count();
    assert_eq!(count(&format!("--service web --backend {}", site.backend_address(1))), at_first);
    assert_eq!(count(&format!("--client {client}")), MANY);
    assert_eq!((count(&format!("--client {client}/24")), count("--client 203.0.113.0/24")), (MANY, 0));
    let owned = [1, 2, 3].map(|id| count(&format!("--member {id}")));
    assert!(owned.iter().sum::<usize>() == MANY && !owned.contains(&0), "{owned:?}");
    assert!(site.run_refused(1, &["connections", "--service", "wbe"]).contains("there is no service"));
    assert_eq!(site.phalanx(1, &["connections", "--limit", "10001"]).status.code(), Some(2));

    let closed = backends_by_port(&site, &open.split_off(MANY - 10));
    until("closed connections have another state", || {
        listed(&list(&site, 1, "--state closing,reset")) == closed
    });

    until("the ends have reached the backups", || {
        closed.iter().all(|(port, _)| {
            let explain = format!("/v1/explain?src={client}:{port}&dst={target}");
            site.ids().all(|id| !site.ask(id, &explain)["holders"].to_string().contains("established"))
        })
    });

    // The first listing begins before member 3 is suspected, and has to ask the others again.
    let expected = backends_by_port(&site, &open);
    site.member_mut(3).pause().expect("SIGSTOP");
    let without = list(&site, 1, "--state established");
    assert_eq!(listed(&without), expected);
    assert_eq!(without["coverage"]["missing"], serde_json::json!([3]));
    site.route(&[1, 2]);
    site.kill(3);
    until("the remaining members have all connections", || {
        let all = list(&site, 2, &format!("--state established --limit {}", expected.len()));
        listed(&all) == expected && all["matched"] == expected.len() && all["coverage"]["complete"] == true
    });
}

#[test]
fn busy_connection_is_not_idle_whichever_member_its_packets_pass() {
    const AGE: Duration = Duration::from_secs(6);
    let mut site = Site::builder(3).start();
    let mut open = site.open_many();
    let opened = Instant::now();
    // Member 1 is the owner of some connections, the backup of others, and caches the rest.
    site.route(&[1]);
    let mut last_round = opened;
    while opened.elapsed() < AGE {
        std::thread::sleep(Duration::from_millis(200));
        last_round = Instant::now();
        open.iter_mut().for_each(Connection::assert_works);
    }
    let all = list(&site, 2, "--limit 1000");
    let longest_silence = last_round.elapsed() + Duration::from_secs(1);
    let connections = all["connections"].as_array().expect("a list");
    assert!(connections.len() == MANY && connections.iter().any(|one| one["backup"] == 1), "{all}");
    for one in connections {
        let [idle, age] =
            ["idle_ms", "age_ms"].map(|field| Duration::from_millis(one[field].as_u64().expect(field)));
        assert!(idle <= longest_silence && age >= AGE, "{one}");
    }
}

#[test]
fn list_is_incomplete_if_an_absent_member_has_no_backups() {
    let mut site = Site::builder(3).build();
    site.file.replication = false;
    site.start(&site.web());
    let _open = site.open_many();
    site.member_mut(3).pause().expect("SIGSTOP");
    let without = list(&site, 1, "");
    assert!(without["coverage"]["complete"] == false && listed(&without).len() < MANY, "{without}");
    let warning = "member 3 did not report its connections; some of its connections are not included";
    assert_eq!(without["coverage"]["warnings"][0], warning);
}

fn list(site: &Site, member: u32, options: &str) -> Value {
    let words: Vec<&str> = ["connections", "--json"].into_iter().chain(options.split_whitespace()).collect();
    serde_json::from_str(&site.run_clean(member, &words)).expect("JSON")
}

/// The client's port and the backend of each listed connection.
fn listed(list: &Value) -> Vec<(u64, String)> {
    let entry = |entry: &Value| {
        Some((entry["client"]["port"].as_u64()?, entry["backend"]["address"].as_str()?.to_owned()))
    };
    list["connections"]
        .as_array()
        .expect("a list")
        .iter()
        .map(|value| entry(value).expect("fields"))
        .collect()
}

/// What [`listed`] has to return for these connections, according to their sockets.
fn backends_by_port(site: &Site, connections: &[Connection]) -> Vec<(u64, String)> {
    let entry = |connection: &Connection| {
        let port = connection.client.local_addr().expect("an address").port();
        (port.into(), site.backend_address(connection.backend))
    };
    connections.iter().map(entry).collect::<BTreeMap<_, _>>().into_iter().collect()
}

/// The number of records in all members' flow tables.
fn records(site: &Site) -> u64 {
    let members = site.ask(1, "/v1/members");
    members["members"].as_array().into_iter().flatten().filter_map(|member| member["flows"].as_u64()).sum()
}
