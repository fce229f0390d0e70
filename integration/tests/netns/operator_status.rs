//! What an operator sees: `status`, `reload`, connection counts and `--wait`. Needs root.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, UdpSocket};
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

use phalanx_integration::{MANY, Site, backends, program, stdout_of, text, until};
use serde_json::Value;

/// Runs a read-only command on a member's host, and returns its output.
fn query(site: &Site, member: u32, words: &[&str]) -> String {
    stdout_of(&site.host(member).netns, Command::new(program()).args(words))
}

fn query_json(site: &Site, member: u32, command: &str) -> Value {
    serde_json::from_str(&query(site, member, &[command, "--json"])).expect("JSON")
}

/// The cluster's active and closing connections, as a member reports them once its count is complete.
fn counts(site: &Site, member: u32) -> Option<(u64, u64)> {
    let status = query_json(site, member, "status");
    let counts = status["usage"]["active"].as_u64().zip(status["usage"]["closing"].as_u64());
    counts.filter(|_| status["coverage"]["complete"] == true)
}

#[test]
fn connections_are_counted_once_as_active_or_closing() {
    let mut site = Site::builder(3).start();
    let mut open = site.open_many();
    let all = MANY as u64;
    for member in 1..=3 {
        until("each member counts all connections", || counts(&site, member) == Some((all, 0)));
    }
    // Negative control: the members' own tables have every connection at least twice.
    until("the backups have their records", || {
        let flows = |member| {
            let backends = &site.ask(member, "/v1/services")["services"][0]["backends"];
            [0, 1].iter().filter_map(|index| backends[index]["flows"].as_u64()).sum::<u64>()
        };
        (1..=3).map(flows).sum::<u64>() >= 2 * all
    });

    open.truncate(MANY - 10);
    until("closed connections are not active", || counts(&site, 2) == Some((all - 10, 10)));
    let first = open.iter().filter(|connection| connection.backend == 1).count();
    assert_eq!(query_json(&site, 2, "services")["services"][0]["backends"][0]["usage"]["active"], first);
    let status = query_json(&site, 3, "status");
    assert!((0..3).all(|index| status["members"][index]["uptime_ms"].as_u64() > Some(0)), "{status}");
    until("the history has the traffic", || {
        let history = query_json(&site, 3, "status")["history"].as_array().cloned().unwrap_or_default();
        history.iter().any(|rates| rates["packets_per_second"].as_f64() > Some(0.0))
    });

    site.route(&[1, 2]);
    site.kill(3);
    until("the backups count for the lost member", || {
        counts(&site, 1).is_some_and(|(active, _)| active == all - 10)
    });
    until("the status shows it", || query(&site, 1, &["status"]).contains("LOST"));
}

#[test]
fn drain_waits_for_active_connections_only() {
    let site = Site::builder(3).start();
    let mut open = site.open_many();
    assert_eq!(backends(&open), [1, 2].into());
    let (mut drained, _others): (Vec<_>, Vec<_>) =
        open.drain(..).partition(|connection| connection.backend == 1);
    let (count, mut last) = (drained.len(), drained.pop().expect("a connection"));
    let mut command = site.command(1, &["drain", "--wait", &site.backend_address(1)]);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("run");
    drop(drained);
    sleep(Duration::from_secs(3));
    assert!(child.try_wait().expect("poll").is_none(), "one connection is still active");
    assert!(
        query(&site, 2, &["status"]).contains(&format!("web {}: drain, set by", site.backend_address(1)))
    );

    // The client has sent its FIN, but the download continues.
    last.client.shutdown(Shutdown::Write).expect("FIN");
    for _ in 0..35 {
        last.server.write_all(b"x").expect("the server writes");
        last.client.read_exact(&mut [0]).expect("the client reads");
        sleep(Duration::from_millis(100));
    }
    assert!(child.try_wait().expect("poll").is_none(), "a half-closed connection still carries data");

    drop(last);
    until("the command returns", || child.try_wait().expect("poll").is_some());
    let output = child.wait_with_output().expect("its output");
    assert!(output.status.success(), "{output:?}");
    assert!(text(&output.stderr).contains(": 1 active"), "{output:?}");
    assert!(
        text(&output.stdout).contains(&format!("has no active connections ({count} closing)")),
        "{output:?}"
    );
}

#[test]
fn backend_removal_waits_for_its_connections_after_a_move_to_the_catalog() {
    let site = Site::builder(3).start();
    let mut open = site.open_many();
    let exported = site.directory.path().join("services.toml");
    fs::write(&exported, site.phalanx(1, &["export", "--source", "file"]).stdout).expect("write");
    site.run_ok(1, &["apply", &exported.to_string_lossy()]);
    assert!(query(&site, 2, &["status"]).contains("service conflicts: 1"));
    for id in site.ids() {
        site.configure(id, "");
        site.run_ok(id, &["reload"]);
    }
    assert_eq!(query_json(&site, 3, "services")["services"][0]["source"], "api");

    let mut command = site.command(1, &["backend", "remove", "web", &site.backend_address(1), "--wait"]);
    let mut child = command.stdout(Stdio::piped()).spawn().expect("run");
    until("the backend is removed", || query(&site, 2, &["services"]).contains("removed"));
    sleep(Duration::from_secs(3));
    assert!(child.try_wait().expect("poll").is_none(), "the backend still has connections");
    open.retain(|connection| connection.backend != 1);
    until("the command returns", || child.try_wait().expect("poll").is_some());
    let output = child.wait_with_output().expect("its output");
    assert!(
        output.status.success() && text(&output.stdout).contains("has no active connections"),
        "{output:?}"
    );
}

#[test]
fn waiting_drain_and_leave_return_when_the_member_is_done() {
    let mut site = Site::builder(3).start();
    let _open = site.open_many();
    let drained = site.phalanx(2, &["drain", "--member", "3", "--wait"]);
    assert!(drained.status.success(), "{drained:?}");
    assert_eq!(site.ask(2, "/v1/members")["members"][2]["rows_owned"], 0);

    site.route(&[2, 3]);
    let host = site.host(1);
    let address = host.v4;
    let free_ports = || {
        let bind = move || {
            let udp = [7946, 7947].map(|port| UdpSocket::bind((address, port)).is_ok());
            [udp[0], udp[1], TcpListener::bind("127.0.0.1:7980").is_ok()]
        };
        host.netns.enter(bind).expect("the namespace")
    };
    assert_eq!(free_ports(), [false; 3], "negative control");
    let left = site.phalanx(1, &["leave", "--wait"]);
    assert_eq!(free_ports(), [true; 3]);
    assert!(left.status.success(), "{left:?}");
}

#[test]
fn reload_reports_its_result_and_status_shows_it() {
    let site = Site::builder(3).start();
    let file = site.config_path(1);
    let good = fs::read_to_string(&file).expect("the file");
    let status = query(&site, 1, &["status"]);
    assert!(status.contains(": ready") && status.contains("last reload: none"), "{status}");

    fs::write(&file, good.replacen("[member]", "[member]\nwieght = 1", 1)).expect("write");
    let line = 2 + good.lines().position(|line| line == "[member]").expect("the section");
    let error = format!("{}:{line}: member.wieght: unknown field", file.display());
    let refused = site.phalanx(1, &["reload"]);
    assert_eq!(refused.status.code(), Some(2), "{refused:?}");
    assert!(text(&refused.stderr).contains(&error), "{refused:?}");
    let status = query(&site, 1, &["status"]);
    assert!(status.contains("last reload: REFUSED") && status.contains(&error), "{status}");

    let changed = good.replacen("name = \"web\"", "name = \"www\"", 1).replacen(":7980", ":7981", 1);
    fs::write(&file, changed).expect("write");
    let applied = site.phalanx(1, &["reload"]);
    assert!(applied.status.success(), "{applied:?}");
    assert!(text(&applied.stderr).contains("not applied until a restart: admin.listen\n"), "{applied:?}");
    assert_eq!(query_json(&site, 1, "services")["services"][0]["name"], "www");
    until("the pending restart is a problem", || site.problem_codes().contains("restart_required"));
    fs::write(&file, &good).expect("write");
    site.run_ok(1, &["reload"]);
    until("reverting the setting ends it", || !site.problem_codes().contains("restart_required"));

    fs::write(&file, "[member").expect("write");
    site.member(1).reload().expect("SIGHUP");
    until("the signal's result is recorded", || {
        let last = &query_json(&site, 1, "status")["last_reload"];
        last["trigger"] == "signal" && last["applied"] == false
    });
}
