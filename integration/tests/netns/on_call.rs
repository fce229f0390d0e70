//! Problems, events, names, `drain --host`, dry runs and `top`, against real members. Needs root.

use phalanx_integration::{MANY, Site, backends, nft, until};
use serde_json::{Value, json};

#[test]
fn blocked_transfer_port_is_named_on_every_member_and_is_not_taken_for_overload() {
    let site = named_site(3, |site| site.web());
    assert_eq!(site.run_clean(1, &["problems"]), "no problems\n");
    let rule =
        "add table inet t; add chain inet t c { type filter hook input priority 0; }; add rule inet t c";
    nft(&site.host(3).netns, &format!("{rule} ip saddr {} udp dport 7947 drop", site.host(2).v4));
    let _open = site.open_many();
    // Member 1 reaches both, so it knows of the problem only from them.
    until("member 1 lists both ends of the blocked path", || {
        let ends =
            problems(&site, 1).into_iter().filter(|problem| problem["code"] == "transfer_port_blocked");
        ends.map(|problem| json!([problem["subject"]["member"], problem["seen_by"]]))
            .eq([json!([2, [3]]), json!([3, [2]])])
    });
    let listed = site.phalanx(1, &["problems"]);
    let text = String::from_utf8_lossy(&listed.stdout);
    assert!(
        listed.status.code() == Some(3)
            && text.contains("gossip reaches member lb3")
            && text.contains("port 7947"),
        "{text}"
    );
    assert!((site.metric(1, "phalanx_problems", "transfer_port_blocked") - 2.0).abs() < f64::EPSILON);
    assert_eq!(site.ask(2, "/v1/problems?wait=true")["missing"], json!([3]));

    nft(&site.host(3).netns, "delete table inet t");
    until("the problems end", || site.phalanx(1, &["problems"]).status.success());
    for id in site.ids() {
        assert!(!site.log(id).contains("add members or CPUs"), "member {id} blames the load");
    }
}

#[test]
fn crash_is_one_problem_and_its_summary_survives_a_restart_of_all_members() {
    let mut site = named_site(3, |site| site.web());
    let _open = site.open_many();
    let owned = count(&site, "--member lb3 --state established");
    site.until_settled();
    site.kill(3);
    site.route(&[1, 2]);
    let failovers = |site: &Site| json_of(site, &["events", "--kind", "failover"])["events"].clone();
    until("both members have the summary", || failovers(&site)[0]["seen_by"] == json!([1, 2]));
    let before = failovers(&site);
    assert_eq!(
        (&before[0]["summary"]["continued"], &before[0]["summary"]["hashed"]),
        (&owned.into(), &0.into())
    );
    assert!(before[0]["text"].as_str().is_some_and(|text| text.starts_with("member lb3 failed")), "{before}");
    let down: Vec<Value> =
        problems(&site, 2).into_iter().filter(|problem| problem["code"] == "member_down").collect();
    assert_eq!((down.len(), &down[0]["seen_by"]), (1, &json!([1, 2])));
    assert!(site.log(1).contains("member down member=lb3") && !site.log(1).contains("add members or CPUs"));

    until("both have stored the summary", || {
        [1, 2].iter().all(|id| has_stored(&site, *id, "continued from"))
    });
    site.restart_all();
    until("the summary is still there", || failovers(&site) == before);
    assert_eq!(json_of(&site, &["events", "--kind", "failover", "--since", "1ms"])["events"], json!([]));
    let up_to = |time| json_of(&site, &["events", "--kind", "failover", "--until", time])["events"].clone();
    assert_eq!([up_to("1ms"), up_to("1h")], [before, json!([])]);
    assert!(
        site.run_refused(1, &["events", "--since", "1h", "--until", "2h"]).contains("earlier than --since")
    );
}

#[test]
fn drain_does_not_end_a_backends_failure() {
    let site = named_site(1, |site| {
        // If the other backend failed its first check, that failure would end too.
        site.serve(1, 81);
        site.service("web", 81, "[service.health]\nkind = \"tcp\"\ninterval = \"200ms\"")
    });
    site.until_health(1, 0, ["unhealthy", "healthy"]);
    // Incidents are watched once per second.
    std::thread::sleep(std::time::Duration::from_secs(2));
    site.run_ok(1, &["drain", "web", &site.backend_address(1)]);
    std::thread::sleep(std::time::Duration::from_secs(3));
    let ended = || site.run_ok(1, &["events"]).matches("has ended").count();
    assert_eq!(ended(), 0);
    site.serve(0, 81);
    until("the recovery ends the failure", || ended() > 0);
}

#[test]
fn host_is_drained_in_all_services_by_its_name_after_a_dry_run() {
    let site = named_site(2, |site| {
        let first = format!("address = \"{}\"\n", site.backend_address(1));
        site.web().replace(&first, &format!("{first}name = \"app1\"\n")) + &site.service("api", 81, "")
    });
    let mut open = site.open_many();
    let on_first = open.iter().filter(|connection| connection.backend == 1).count();
    assert_eq!(count(&site, "--backend app1"), on_first);
    let overrides = || site.ask(2, "/v1/status")["overrides"].as_array().map(Vec::len);
    let forecast = |words: &[&str]| json_of(&site, &[words, &["--dry-run"]].concat())["forecast"].clone();
    until("the dry run counts the host's connections", || {
        forecast(&["drain", "--host", "app1"])
            == json!({"stay": on_first, "moved": 0, "broken": 0, "vips": []})
    });
    assert_eq!(forecast(&["drain", "app1", "--deadline", "1m"])["broken"], on_first);
    let owned = count(&site, "--member lb1");
    for words in [&["drain", "--member", "lb1"][..], &["leave"]] {
        assert_eq!(forecast(words), json!({"stay": 0, "moved": owned, "broken": 0, "vips": []}));
    }
    assert_eq!((overrides(), &site.ask(1, "/healthz")["ready"]), (Some(0), &true.into()));

    assert!(site.run_clean(1, &["drain", "--host", "app1"]).contains("host app1 is draining in 2 services"));
    assert_eq!((overrides(), site.backends_in_use()), (Some(2), [2].into()));
    let refusal = site.run_refused(1, &["drain", "--host", &site.backend_address(2)]);
    assert!(refusal.contains("last usable backend") && overrides() == Some(2), "{refusal}");
    assert!(backends(&open).contains(&1));
    open.clear();
    assert!(
        site.run_ok(1, &["drain", "--host", "app1", "--wait"]).contains("drained in all of its services")
    );
    assert!(site.run_clean(2, &["undrain", "--host", "app1"]).contains("2 overrides cleared"));

    site.run_clean(1, &["drain", "app1"]);
    let shortened = site.phalanx(1, &["drain", "app1", "--for", "1h"]);
    assert!(
        String::from_utf8_lossy(&shortened.stderr).contains("replaces a lasting override by alice"),
        "{shortened:?}"
    );

    let table = site.run_clean(1, &["services", "web"]);
    assert!(table.contains(" app1\n") && !table.contains("api "), "{table}");
    assert!(site.run_refused(1, &["services", "wbe"]).contains("there is no service wbe"));
    assert!(site.run_refused(1, &["drain", "--member", "lb9"]).contains("current members: lb1, lb2"));
}

#[test]
fn top_adds_up_a_clients_connections_over_all_members() {
    let site = named_site(3, |site| site.web());
    let open = site.open_many();
    let (client, others) = (open[0].client.local_addr().expect("an address").ip(), site.add_clients(1, 3));
    let _others = site.connect_from(&others, 80);
    let top = |words: &[&str]| {
        let clients = json_of(&site, &[&["top"], words].concat())["clients"].clone();
        json!([clients.as_array().map(Vec::len), clients[0]["prefix"], clients[0]["established"]])
    };
    until("the busy client is first", || top(&[]) == json!([4, format!("{client}/32"), MANY]));
    assert_eq!(top(&["--ipv4-prefix", "0", "--service", "web"]), json!([1, "0.0.0.0/0", MANY + 3]));
}

/// Starts members that are named `lb1`, `lb2` and so on.
fn named_site(members: u32, services: impl Fn(&Site) -> String) -> Site {
    let mut site = Site::builder(members).state_dirs().build();
    for id in site.ids() {
        site.configure_with(id, &services(&site), |text| {
            text.replace("[member]\n", &format!("[member]\nname = \"lb{id}\"\n"))
        });
    }
    site.restart_all();
    site
}

fn json_of(site: &Site, words: &[&str]) -> Value {
    serde_json::from_str(&site.run_ok(1, &[words, &["--json"]].concat())).expect("JSON")
}

fn problems(site: &Site, id: u32) -> Vec<Value> {
    site.ask(id, "/v1/problems?wait=true")["problems"].as_array().cloned().expect("a list")
}

fn count(site: &Site, filters: &str) -> usize {
    let words: Vec<&str> = ["connections"].into_iter().chain(filters.split(' ')).collect();
    json_of(site, &words)["matched"].as_u64().expect("a number") as usize
}

/// Returns true if a file in the member's state directory contains these words.
fn has_stored(site: &Site, id: u32, words: &str) -> bool {
    let files = std::fs::read_dir(site.member(id).state_dir()).expect("the state directory").flatten();
    files
        .filter_map(|file| std::fs::read(file.path()).ok())
        .any(|bytes| String::from_utf8_lossy(&bytes).contains(words))
}
