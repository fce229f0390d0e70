//! Servers that scripts deploy, replace and remove. Needs root.

use std::process::{Command, Output};
use std::thread::sleep;
use std::time::Duration;

use phalanx_integration::{Site, ip, nft, text, until};
use serde_json::Value;

/// Starts one member without services.
fn start() -> Site {
    let mut site = Site::builder(1).api_only().state_dirs().build();
    site.start("");
    site
}

/// Writes a file into the site's directory, and returns its path.
fn write(site: &Site, name: &str, content: &str) -> String {
    let path = site.directory.path().join(name);
    std::fs::write(&path, content).expect("write");
    path.display().to_string()
}

fn apply(site: &Site, services: &str) -> Output {
    site.phalanx(1, &["apply", &write(site, "services.toml", services)])
}

#[track_caller]
fn assert_outcome(output: &Output, status: i32, words: &str) {
    assert_eq!(output.status.code(), Some(status), "{output:?}");
    assert!((text(&output.stdout) + &text(&output.stderr)).contains(words), "{words}: {output:?}");
}

#[test]
fn actions_say_whether_they_changed_something() {
    let site = start();
    let backend = site.backend_address(1);
    site.configure(1, &site.web());
    let changed = |line: &str| {
        let words: Vec<&str> = line.split(' ').chain(["--json"]).collect();
        serde_json::from_slice::<Value>(&site.phalanx(1, &words).stdout).expect("JSON")["changed"].as_bool()
    };
    for line in
        ["reload", "drain B", "weight 5 B", "undrain B --wait", "block 203.0.113.9", "unblock 203.0.113.9"]
    {
        let line = line.replace('B', &backend);
        assert_eq!([changed(&line), changed(&line)], [Some(true), Some(false)], "{line}");
    }
    for line in [
        &format!("drain {backend} --dry-run"),
        "drain --member 1",
        "undrain --member 1 --wait",
        "rebalance web",
    ] {
        assert_eq!(changed(line), Some(false), "{line}");
    }
}

#[test]
fn undrain_waits_until_the_server_is_back() {
    let site = start();
    let [first, second] = [1, 2].map(|number| site.backend_address(number));
    let server = site.listen(0, site.vip(80));
    site.serve(1, 80);
    apply(&site, &site.service("web", 80, "health = { kind = \"tcp\", interval = \"500ms\" }"));
    site.until_health(1, 0, ["healthy", "healthy"]);
    site.run_ok(1, &["drain", &first]);
    drop(server);
    // The checks have not noticed the stop yet.
    assert_outcome(&site.phalanx(1, &["undrain", &first, "--wait", "--timeout", "4s"]), 1, "is unhealthy");
    site.run_refused(1, &["drain", &second]);
    site.serve(0, 80);
    site.run_ok(1, &["undrain", "--host", &first, "--wait"]);
    site.run_ok(1, &["drain", &second]);
}

#[test]
fn drain_of_a_removed_server_is_listed_and_named_when_its_address_returns() {
    let site = start();
    let on = |backends| apply(&site, &site.service_on(backends, "web", 80, ""));
    let first = site.backend_address(1);
    on(0..2);
    site.run_ok(1, &["drain", &first]);
    assert_outcome(&on(1..2), 0, "1 backend removed");
    assert_outcome(&site.phalanx(1, &["status"]), 0, &format!("web {first} (absent): drain"));
    assert_outcome(&on(0..2), 0, "has an earlier override (drain, set by alice)");
    assert_outcome(&on(0..1), 1, "only drained backends");
    site.run_ok(1, &["undrain", "web", &first]);
    assert_outcome(&on(0..1), 0, "1 backend removed");
}

#[test]
fn commands_resolve_a_backends_host_name() {
    let site = start();
    let [first, second] = [1, 2].map(|number| site.backend_address(number));
    let hosts = write(&site, "hosts", &format!("{first} app1\n{second} app2\n"));
    let switch = write(&site, "nsswitch.conf", "hosts: files\n");
    let run = |words: &[&str]| {
        let script =
            format!("mount --bind {hosts} /etc/hosts; mount --bind {switch} /etc/nsswitch.conf; exec \"$@\"");
        let inner = site.command(1, words);
        let mut command = Command::new("unshare");
        command
            .args(["--mount", "--net", "sh", "-ec", &script, "sh"])
            .arg(inner.get_program())
            .args(inner.get_args());
        command.output().expect("unshare")
    };
    let apply_as = |name| {
        run(&[
            "apply",
            &write(&site, "web.toml", &site.service_on(0..1, "web", 80, "").replace(&first, name)),
        ])
    };
    assert_outcome(&apply_as("app1"), 0, &format!("resolved app1 to {first}"));
    assert_outcome(&run(&["backend", "add", "web", "app2"]), 0, &format!("resolved app2 to {second}"));
    assert_outcome(&apply_as("app3"), 2, "cannot resolve app3");
    assert_outcome(&run(&["backend", "add", "web", "app3"]), 1, "nothing was changed");
    // The name now stands for a new machine, beside the old one.
    write(&site, "hosts", "10.0.1.99 app2\n");
    assert_outcome(&run(&["backend", "add", "web", "app2"]), 2, "already has a backend named app2");
    assert_eq!([0, 1].map(|backend| site.backend_status(1, 0, backend)["name"].take()), ["app1", "app2"]);
}

#[test]
fn probes_of_vanished_servers_stay_within_the_arp_limit() {
    const SECONDS: u64 = 6;
    let site = start();
    let gone: Vec<String> =
        (130..170).map(|last| format!("[[service.backend]]\naddress = \"10.0.1.{last}\"\n")).collect();
    assert!(apply(&site, &(site.web() + &gone.concat())).status.success());
    let host = &site.host(1).netns;
    until("the first attempts have failed", || ip(host, "neighbour show 10.0.1.169").contains("FAILED"));
    nft(host, "table arp count {\nchain out { type filter hook output priority 0; counter; }\n}\n");
    sleep(Duration::from_secs(SECONDS));
    let listing = nft(host, "list table arp count");
    let sent: u64 = listing
        .split(' ')
        .skip_while(|word| *word != "packets")
        .nth(1)
        .expect("a counter")
        .parse()
        .expect("a number");
    assert!((SECONDS..=15 * SECONDS).contains(&sent), "{sent}");
}

#[test]
fn deployment_keeps_a_weight_and_another_users_drain() {
    let mut site = Site::builder(2).api_only().state_dirs().build();
    site.start("");
    assert!(apply(&site, &(site.web() + &site.service("api", 81, ""))).status.success());
    let first = site.backend_address(1);
    let as_deployer = |line: &str| {
        let line = line.replace('B', &first);
        let words: Vec<&str> = line.split(' ').collect();
        site.command(2, &words).env("SUDO_USER", "deployer").output().expect("phalanx")
    };
    let overrides = |member| {
        let says = |service: &Value| service["backends"][0]["overridden"]["says"].as_str().map(str::to_owned);
        let services = site.ask(member, "/v1/services");
        let mut all: Vec<String> =
            services["services"].as_array().expect("a list").iter().filter_map(says).collect();
        all.sort();
        all
    };
    site.run_ok(1, &["weight", "5", "web", &first]);
    site.run_ok(1, &["drain", "api", &first]);
    assert_outcome(
        &as_deployer("drain --host B --keep-others --deadline 1m --wait"),
        0,
        "was drained by alice",
    );
    assert_eq!(overrides(2), ["drain", "drain"]);
    let undrain = as_deployer("undrain --host B --keep-others --keep-weight --wait --timeout 10s");
    assert_outcome(&undrain, 0, "except for 1 backend that stays drained");
    until("the weight is back", || overrides(1) == ["drain", "weight 5"]);

    assert!(!text(&as_deployer("drain web B --for 2s").stderr).contains("will not return"));
    until("the drain is in force", || overrides(1) == ["drain", "drain"]);
    until("the weight is back on both", || [1, 2].map(overrides) == [["drain", "weight 5"]; 2]);
    assert_outcome(&as_deployer("undrain --host B"), 0, "weight 5 (set by alice) is cleared too");
}

#[test]
fn wait_that_times_out_says_what_has_changed() {
    let site = start();
    let first = site.backend_address(1);
    apply(&site, &site.web());
    // Without a connection, a fast machine finishes the wait within the timer's resolution.
    let _connections = site.open_many();
    for (line, is_changed) in [("drain B", true), ("drain B", false), ("backend remove web B", true)] {
        let line = line.replace('B', &first) + " --wait --timeout 0s --json";
        let output = site.phalanx(1, &line.split(' ').collect::<Vec<_>>());
        assert_outcome(&output, 1, "has not finished after 0s");
        assert_eq!(
            serde_json::from_slice::<Value>(&output.stdout).expect("one object")["changed"],
            is_changed
        );
    }
}
