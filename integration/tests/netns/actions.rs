//! Operator commands: one that is sent to any member takes effect on all of them, and breaks no connection. Needs root.

use std::io::ErrorKind;
use std::os::unix::net::UnixStream;
use std::process::Output;
use std::time::{Duration, Instant};

use phalanx_integration::{Connection, MANY, Site, backends, http, text, until};
use serde_json::Value;

/// Returns the override of the first backend, as a member reports it.
fn overridden(site: &Site, member: u32) -> Value {
    site.backend_status(member, 0, 0)["overridden"].take()
}

#[test]
fn backend_drain_applies_to_all_members_until_undrained() {
    let mut site = Site::builder(3).start();
    let mut old = site.open_many();
    assert_eq!(backends(&old), [1, 2].into(), "both take connections before");
    let first = site.backend_address(1);
    let message = site.run_clean(1, &["drain", &first]);
    assert!(message.contains("no member sends it new connections"), "{message}");
    old.extend(site.open_many());
    assert_eq!(backends(&old[MANY..]), [2].into());
    old.iter_mut().for_each(Connection::assert_works);
    for member in site.ids() {
        until("every member shows it", || overridden(&site, member)["author"] == "alice");
    }

    // A restarted member learns the override from its peers, and a reload does not clear it.
    site.route(&[1, 3]);
    site.kill(2);
    site.spawn(2);
    site.converge();
    assert_eq!(overridden(&site, 2)["says"], "drain");
    site.member(1).reload().expect("SIGHUP");
    until("the log says so", || {
        site.ask(1, "/v1/changes").to_string().contains("takes precedence over the configuration file")
    });
    assert_eq!(site.backends_in_use(), [2].into());

    // A refused action changes nothing.
    let message = site.run_refused(3, &["drain", "web", &site.backend_address(2)]);
    assert!(
        message.contains("the last usable backend of service web") && message.contains("--force"),
        "{message}"
    );
    let message = site.run_refused(3, &["drain", "10.9.9.9"]);
    assert!(message.contains(&format!("web {first}")), "{message}");
    assert_eq!(site.backends_in_use(), [2].into());

    // A different member clears the override.
    site.run_clean(3, &["undrain", &first]);
    assert_eq!(site.backends_in_use(), [1, 2].into());
    old.iter_mut().for_each(Connection::assert_works);
}

/// A busy machine only delays both timers, so this asserts that neither fires early. The tests of `phalanx_control::overrides`
/// show in virtual time that they fire on time.
#[test]
fn timed_drain_expires_and_resets_connections_at_its_deadline() {
    /// The members count whole milliseconds on coarse clocks.
    const CLOCK_ERROR: Duration = Duration::from_millis(100);
    let site = Site::builder(3).start();
    let old = site.open_many();
    assert_eq!(backends(&old), [1, 2].into());
    let (mut drained, mut kept): (Vec<_>, Vec<_>) =
        old.into_iter().partition(|connection| connection.backend == 1);
    let begin = Instant::now();
    site.run_clean(2, &["drain", &site.backend_address(1), "--deadline", "3s", "--for", "8s"]);
    assert_eq!(site.backends_in_use(), [2].into());
    let is_reset = |connection: &Connection| {
        let error = connection.client.take_error().expect("the socket's error");
        error.inspect(|error| assert_eq!(error.kind(), ErrorKind::ConnectionReset)).is_some()
    };
    until("the drained backend's connections are reset", || {
        let resets = drained.extract_if(.., |connection| is_reset(connection)).count();
        assert!(resets == 0 || begin.elapsed() + CLOCK_ERROR >= Duration::from_secs(3), "a reset came early");
        drained.is_empty()
    });
    kept.iter_mut().for_each(Connection::assert_works);
    until("the drain has expired", || site.backends_in_use() == [1, 2].into());
    assert!(begin.elapsed() + CLOCK_ERROR >= Duration::from_secs(8), "it expired early");
    assert_eq!(site.backends_in_use(), [1, 2].into());
}

#[test]
fn member_drain_moves_all_rows_and_is_refused_for_the_last_owner() {
    let site = Site::builder(3).start();
    let mut old = site.open_many();
    let owned = |member: usize| site.ask(1, "/v1/members")["members"][member - 1]["rows_owned"].as_u64();
    assert!(owned(3) > Some(0));
    site.run_clean(1, &["drain", "--member", "3"]);
    until("member 3 owns nothing", || owned(3) == Some(0));
    let output = site.phalanx(1, &["drain", "--member", "2"]);
    assert!(output.status.success() && text(&output.stderr).contains("have no backup"), "{output:?}");
    let message = site.run_refused(2, &["drain", "--member", "1"]);
    assert!(message.contains("the last member that owns connections"), "{message}");
    site.run_clean(2, &["undrain", "--member", "3"]);
    until("member 3 has its share again", || owned(3) > Some(0));
    old.iter_mut().for_each(Connection::assert_works);
}

/// Browsers reach the socket through a tunnel, and any web page can point its own host name at the tunnel's local end.
#[test]
fn admin_socket_rejects_foreign_hosts_and_origins() {
    let site = Site::builder(3).start();
    let backend = site.backend_address(1);
    let ask = |headers: &str| {
        let body = format!("{{\"backend\": \"{backend}\"}}");
        let stream = UnixStream::connect(site.member(1).socket()).expect("connects");
        http::exchange(stream, &format!("POST /v1/drain HTTP/1.1\r\n{headers}"), &body).expect("a response").0
    };
    assert_eq!(ask("host: phalanx.example:7980\r\norigin: http://phalanx.example:7980"), 421);
    assert_eq!(ask("host: localhost:7980\r\norigin: http://phalanx.example"), 403);
    assert_eq!(overridden(&site, 1), Value::Null);
    assert_eq!(ask("host: localhost:7980\r\norigin: http://localhost:7980"), 200);
    until("the backend is drained", || overridden(&site, 1) != Value::Null);
}

/// Opens connections, makes member 1 leave, and returns the command's output.
fn leave(replication: bool) -> (Site, Vec<Connection>, Output) {
    let mut site = Site::builder(3).build();
    site.file.replication = replication;
    site.start(&site.web());
    let old = site.open_many();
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
        site.member_mut(1).poll_exit().expect("poll");
        !site.member(1).has_process()
    });
    old.iter_mut().for_each(Connection::assert_works);
}

#[test]
fn leave_without_replication_reports_broken_connections() {
    let (_site, _old, output) = leave(false);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(text(&output.stdout).contains("connections broke because"), "{output:?}");
}
