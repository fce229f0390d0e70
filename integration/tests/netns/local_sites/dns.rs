//! Runs the recipe for failover by DNS in docs/set-up/sites.md, with PowerDNS.

use std::collections::BTreeSet;

use super::network::Host;
use super::*;

const PAGE: &str = include_str!("../../../../docs/set-up/sites.md");

/// The clients have moved within 10 s if the answer changes within this time, because the TTL is 5 s.
const ANSWER_CHANGES_WITHIN: Duration = Duration::from_secs(5);

const BERLIN: &str = "10.1.0.100";
const PARIS: &str = "10.2.0.100";

/// Returns the page's code block that has `words`.
fn block(words: &str) -> &'static str {
    let mut blocks = PAGE.split("```").skip(1).step_by(2);
    blocks.find(|block| block.contains(words)).and_then(|block| block.split_once('\n')).expect(words).1
}

struct Recipe {
    sites: Sites,
    dns: Host,
    _server: KillOnDrop,
}

impl Recipe {
    fn start() -> Self {
        let mut sites = Sites::build(2);
        sites.servers.clear();
        let directory = sites.daemons.directory.path().to_owned();
        std::fs::create_dir(directory.join("www")).expect("a directory");
        for index in 0..4 {
            let server = web_server(&sites, index);
            sites.servers.push(Some(server));
        }
        for id in 1..=4 {
            sites.configure(id, |text| {
                text.replace("site = 'a'", "site = 'berlin'")
                    .replace("site = 'b'", "site = 'paris'")
                    .replace("route_table = 100", "")
                    .replace("[admin]\n", block("health_listen"))
            });
            sites.daemons.spawn(id);
        }
        sites.settle();
        sites.apply(1, block("name = \"web\""));
        sites.apply(1, block("name = \"health\""));

        for (name, words) in
            [("pdns.conf", "launch="), ("named.conf", "type master"), ("example.com.zone", "$ORIGIN")]
        {
            let text = block(words).replace("/etc/powerdns", &directory.to_string_lossy());
            std::fs::write(directory.join(name), text).expect("write");
        }
        let dns = sites.router.add_host(3, 0, 30);
        let mut command = Command::new("pdns_server");
        for option in ["config-dir", "socket-dir"] {
            command.arg(format!("--{option}={}", directory.display()));
        }
        // The packaged server would ask its makers for security advisories.
        command.args(["--security-poll-suffix=", "--local-address=10.3.0.30"]);
        let server = KillOnDrop(dns.netns.spawn(&mut command).expect("pdns_server"));
        Self { sites, dns, _server: server }
    }

    fn answer(&self) -> BTreeSet<String> {
        let dig = || {
            let words = ["+short", "+time=1", "+tries=2", "@10.3.0.30", "www.example.com"];
            Command::new("dig").args(words).output().expect("dig")
        };
        text(&self.dns.netns.enter(dig).expect("the DNS server's host").stdout)
            .lines()
            .map(str::to_owned)
            .collect()
    }

    /// Waits until every poll passes, and the answer has both sites for longer than the interval of the polls.
    fn until_both_serve(&self) {
        eventually("both sites serve", || {
            (1..=4).filter(|id| self.sites.daemons.member(*id).is_running()).all(|id| {
                let name = if id < 3 { "web-berlin" } else { "web-paris" };
                self.sites.daemons.ask(id, &format!("/healthz/services/{name}"))["serving"] == true
            }) && self.has_both_for(Duration::from_secs(3))
        });
    }

    fn has_both_for(&self, time: Duration) -> bool {
        let began = Instant::now();
        while began.elapsed() < time {
            if self.answer() != [BERLIN, PARIS].map(str::to_owned).into() {
                return false;
            }
            std::thread::sleep(Duration::from_millis(200));
        }
        true
    }

    #[track_caller]
    fn assert_clients_move_to_berlin(&self, event: &str) {
        let began = Instant::now();
        while self.answer() != [BERLIN.to_owned()].into() {
            assert!(began.elapsed() < ANSWER_CHANGES_WITHIN, "{event}: the answer is {:?}", self.answer());
            std::thread::sleep(Duration::from_millis(100));
        }
        println!("{event}: the answer changed after {:.1?}", began.elapsed());
        assert!(connect(&self.sites.client(2), VIP_A).is_some(), "{event}: berlin does not serve the client");
    }

    /// Cuts the power of a member at the second site.
    fn switch_off(&mut self, id: u32) {
        let unplug = format!("link set to2-0-{} down", id + 8);
        self.sites.daemons.cut_power(id, || _ = ip(&self.sites.router.0, &unplug));
    }
}

fn web_server(sites: &Sites, index: usize) -> KillOnDrop {
    let mut command = Command::new("python3");
    command.args(["-m", "http.server", "80", "--directory"]).arg(sites.daemons.directory.path().join("www"));
    command.stdout(std::process::Stdio::null()).stderr(std::process::Stdio::null());
    KillOnDrop(sites.backends[index].netns.spawn(&mut command).expect("python3"))
}

#[test]
fn clients_leave_a_failed_site_and_stay_when_one_member_fails() {
    let mut recipe = Recipe::start();
    recipe.until_both_serve();
    for (path, status) in [("/healthz", " 200 "), ("/v1/services", " 403 ")] {
        let mut stream = connect(&recipe.dns.netns, "10.1.0.11:7981").expect("the listener");
        std::io::Write::write_all(&mut stream, format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())
            .expect("write");
        assert_has(&std::io::read_to_string(stream).expect("a response"), status);
    }

    let drained = recipe.sites.daemons.phalanx(1, &["drain", "--site", "paris"]);
    recipe.assert_clients_move_to_berlin("drain");
    assert_has(&text(&drained.stderr), "only pollers");
    let last = recipe.sites.daemons.phalanx(1, &["drain", "--site", "berlin", "--dry-run"]);
    assert_has(&text(&last.stderr), "last undrained site");
    recipe.sites.daemons.run_ok(1, &["undrain", "--site", "paris"]);
    recipe.until_both_serve();

    recipe.sites.servers.truncate(2);
    recipe.assert_clients_move_to_berlin("loss of the backends");
    for index in 2..4 {
        let server = web_server(&recipe.sites, index);
        recipe.sites.servers.push(Some(server));
    }
    recipe.until_both_serve();

    for id in 3..=4 {
        recipe.sites.daemons.member_mut(id).leave().expect("SIGTERM");
        eventually("the member has left", || {
            assert!(
                recipe.has_both_for(Duration::from_millis(200)),
                "the leave of member {id} moved clients"
            );
            recipe.sites.daemons.has_left(id)
        });
        recipe.sites.daemons.spawn(id);
        assert!(recipe.has_both_for(Duration::from_secs(8)), "the restart of member {id} moved clients");
        recipe.sites.settle();
    }
    let holder = recipe.sites.daemons.ask(3, "/v1/services")["vips"]
        .as_array()
        .and_then(|vips| vips.iter().find(|vip| vip["address"] == PARIS)?["answered_by"].as_u64())
        .expect("a member has the VIP") as u32;
    recipe.switch_off(holder);
    assert!(recipe.has_both_for(Duration::from_secs(8)), "the loss of one member moved clients");

    recipe.switch_off(7 - holder);
    recipe.assert_clients_move_to_berlin("loss of power");
}

#[test]
fn rolling_restart_leaves_the_health_service_a_usable_server() {
    let mut recipe = Recipe::start();
    recipe.until_both_serve();
    let daemons = &mut recipe.sites.daemons;
    let failures = |daemons: &Daemons| {
        let events = daemons.ask(1, "/v1/events?limit=1000");
        let events = events["events"].as_array().expect("the events").iter();
        let failures = events.filter(|event| event["code"] == "service_fails_open");
        failures.filter_map(|event| event["at_ms"].as_u64()).collect::<BTreeSet<u64>>()
    };
    // The servers of a new service may all fail their first checks.
    let earlier = failures(daemons);
    for id in 3..=4 {
        daemons.member_mut(id).leave().expect("SIGTERM");
        eventually("the member has left", || daemons.has_left(id));
        daemons.spawn(id);
        daemons.run_ok(id, &["wait", "--safe", "--timeout", "1m"]);

        let services = daemons.ask(7 - id, "/v1/services");
        let mut services = services["services"].as_array().expect("the services").iter();
        let service = services.find(|service| service["name"] == "health-paris").expect("the service");
        let servers = service["backends"].as_array().expect("the servers").iter();
        assert_eq!(servers.filter(|server| server["health"] == "healthy").count(), 2, "{service}");
    }
    assert!(failures(daemons).is_subset(&earlier), "the health service has failed open");
}
