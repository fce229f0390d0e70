//! Operator commands: one that is sent to any member takes effect on all of them, and breaks no connection. Needs root.

use std::io::{ErrorKind, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::process::Output;
use std::thread::sleep;
use std::time::{Duration, Instant};

use phalanx_integration::until;
use serde_json::Value;

use crate::operator_site::{Connection, MANY, MEMBERS, Site, backends, text};

impl Site {
    /// Returns the override of the first backend, as a member reports it.
    fn overridden(&self, member: u32) -> Value {
        self.ask(member, "/v1/services")["services"][0]["backends"][0]["overridden"].clone()
    }
}

#[test]
fn backend_drain_applies_to_all_members_until_undrained() {
    let mut site = Site::start(true);
    let mut old = site.connect_often();
    assert_eq!(backends(&old), [1, 2].into(), "both take connections before");
    let first = site.backend(1);
    let message = site.run_ok(1, &["drain", &first]);
    assert!(message.contains("no member sends it new connections"), "{message}");
    old.extend(site.connect_often());
    assert_eq!(backends(&old[MANY..]), [2].into());
    old.iter_mut().for_each(Connection::assert_works);
    for member in 1..=MEMBERS {
        until("every member shows it", || site.overridden(member)["author"] == "alice");
    }

    // A restarted member learns the override from its peers, and a reload does not clear it.
    site.route(&[1, 3]);
    site.members[1].kill().expect("SIGKILL");
    site.members[1].start().expect("start");
    site.until_ready(&[1, 2, 3]);
    assert_eq!(site.overridden(2)["says"], "drain");
    site.members[0].reload().expect("SIGHUP");
    until("the log says so", || {
        site.ask(1, "/v1/changes").to_string().contains("takes precedence over the configuration file")
    });
    assert_eq!(backends(&site.connect_often()), [2].into());

    // A refused action changes nothing.
    let message = site.run_refused(3, &["drain", "web", &site.backend(2)]);
    assert!(
        message.contains("the last usable backend of service web") && message.contains("--force"),
        "{message}"
    );
    let message = site.run_refused(3, &["drain", "10.9.9.9"]);
    assert!(message.contains(&format!("web {first}")), "{message}");
    assert_eq!(backends(&site.connect_often()), [2].into());

    // A different member clears the override.
    site.run_ok(3, &["undrain", &first]);
    assert_eq!(backends(&site.connect_often()), [1, 2].into());
    old.iter_mut().for_each(Connection::assert_works);
}

#[test]
fn timed_drain_expires_and_resets_connections_at_its_deadline() {
    let site = Site::start(true);
    let mut old = site.connect_often();
    assert_eq!(backends(&old), [1, 2].into());
    site.run_ok(2, &["drain", &site.backend(1), "--deadline", "3s", "--for", "8s"]);
    let begin = Instant::now();
    old.iter_mut().for_each(Connection::assert_works);
    assert!(begin.elapsed() < Duration::from_secs(2), "this machine is too slow for this test");
    sleep(Duration::from_secs(5).saturating_sub(begin.elapsed()));
    for connection in &mut old {
        if connection.backend == 2 {
            connection.assert_works();
            continue;
        }
        // The RST answers the client's next packet.
        let _ = connection.client.write_all(b"ping");
        let error = connection.client.read(&mut [0]).expect_err("the drain deadline has passed");
        assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    }
    assert_eq!(backends(&site.connect_often()), [2].into());
    sleep(Duration::from_secs(10).saturating_sub(begin.elapsed()));
    assert_eq!(backends(&site.connect_often()), [1, 2].into());
}

#[test]
fn member_drain_moves_all_rows_and_is_refused_for_the_last_owner() {
    let site = Site::start(true);
    let mut old = site.connect_often();
    let owned = |member: usize| site.ask(1, "/v1/members")["members"][member - 1]["rows_owned"].as_u64();
    assert!(owned(3) > Some(0));
    site.run_ok(1, &["drain", "--member", "3"]);
    until("member 3 owns nothing", || owned(3) == Some(0));
    let output = site.phalanx(1, &["drain", "--member", "2"]);
    assert!(output.status.success() && text(&output.stderr).contains("have no backup"), "{output:?}");
    let message = site.run_refused(2, &["drain", "--member", "1"]);
    assert!(message.contains("the last member that owns connections"), "{message}");
    site.run_ok(2, &["undrain", "--member", "3"]);
    until("member 3 has its share again", || owned(3) > Some(0));
    old.iter_mut().for_each(Connection::assert_works);
}

/// Browsers reach the socket through a tunnel, and any web page can point its own host name at the tunnel's local end.
#[test]
fn admin_socket_rejects_foreign_hosts_and_origins() {
    let site = Site::start(true);
    let backend = site.backend(1);
    let ask = |headers: &str| {
        let body = format!("{{\"backend\": \"{backend}\"}}");
        let mut stream = UnixStream::connect(site.members[0].socket()).expect("connects");
        let head = format!("POST /v1/drain HTTP/1.1\r\n{headers}connection: close\r\n");
        // Send the request in one write, because a server that rejects the headers does not wait for the body.
        let request = format!("{head}content-length: {}\r\n\r\n{body}", body.len());
        stream.write_all(request.as_bytes()).expect("writes");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).expect("an answer");
        answer.split(' ').nth(1).and_then(|status| status.parse().ok()).unwrap_or(0)
    };
    assert_eq!(ask("host: phalanx.example:7980\r\norigin: http://phalanx.example:7980\r\n"), 421);
    assert_eq!(ask("host: localhost:7980\r\norigin: http://phalanx.example\r\n"), 403);
    assert_eq!(site.overridden(1), Value::Null);
    assert_eq!(ask("host: localhost:7980\r\norigin: http://localhost:7980\r\n"), 200);
    until("the backend is drained", || site.overridden(1) != Value::Null);
}

/// Opens connections, makes member 1 leave, and returns the command's output.
fn leave(replication: bool) -> (Site, Vec<Connection>, Output) {
    let mut site = Site::start(replication);
    let old = site.connect_often();
    // Take the member out of the route first, as an operator would. Without replication no member is ever safe to lose.
    site.route(&[2, 3]);
    let output = site.phalanx(1, &["leave", "--wait"]);
    (site, old, output)
}

#[test]
fn leave_with_wait_reports_that_it_was_safe() {
    let (mut site, mut old, output) = leave(true);
    assert!(output.status.success(), "{output:?}");
    assert!(text(&output.stdout).contains("has left the cluster; no connections broke"), "{output:?}");
    until("the daemon has ended", || {
        site.members[0].poll_exit().expect("poll");
        !site.members[0].has_process()
    });
    old.iter_mut().for_each(Connection::assert_works);
}

#[test]
fn leave_without_replication_reports_broken_connections() {
    let (_site, _old, output) = leave(false);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(text(&output.stdout).contains("connections broke because"), "{output:?}");
}
