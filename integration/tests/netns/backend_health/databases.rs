//! The checks of kind `mysql` and `postgres`, against real servers.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use phalanx_integration::postgresql::{self, Server, as_postgres};
use phalanx_integration::{KillOnDrop, SOON, Site, open_directory, output, stdout_of, until, within};

use super::postgresql::Session;

const MYSQL_PORT: u16 = 3306;
const INTERVAL: Duration = Duration::from_millis(100);

/// Renders a service on the first backend for each check, and for each of its targets.
fn services(site: &Site, port: u16, checks: &[&str]) -> String {
    let checks = checks.iter().flat_map(|check| ["vip", "backend"].map(|target| (check, target)));
    let service = |(number, (check, target))| {
        let health = format!(
            "health = {{ {check}, target = \"{target}\", port = {port}, interval = \"{INTERVAL:?}\", timeout = \"10s\" }}"
        );
        site.service_on(0..1, &format!("db{number}"), port + number, &health)
    };
    (0..).zip(checks).map(service).collect()
}

/// Waits until the first `count` services find their backend healthy, or else unhealthy for this reason.
fn until_all(site: &Site, count: usize, reason: Option<&str>) {
    until(&format!("the checks' result is {reason:?}"), || {
        (0..count).map(|service| site.backend_status(1, service, 0)).all(|status| match reason {
            Some(reason) => status["reason"].as_str().is_some_and(|found| found.contains(reason)),
            None => status["health"] == "healthy",
        })
    });
}

/// Returns what a server adds to its log during 30 rounds of checks.
fn logged_meanwhile(log: &Path) -> String {
    let before = std::fs::read_to_string(log).expect("the log").len();
    std::thread::sleep(30 * INTERVAL);
    std::fs::read_to_string(log).expect("the log").split_off(before)
}

#[test]
fn mariadb_neither_logs_nor_blocks_a_mysql_check() {
    let mut site = Site::builder(1).build();
    let directory = open_directory();
    let path = |name: &str| directory.path().join(name).display().to_string();
    let netns = site.world.backends[0].netns.try_clone().expect("the namespace");
    let data = ["--no-defaults", "--user=root", &format!("--datadir={}", path("data"))];
    stdout_of(&netns, Command::new("mariadb-install-db").args(data).arg("--skip-test-db"));
    // The server counts a host's errors only if it can look its name up.
    std::fs::write(path("hosts"), format!("{} member\n", site.host(1).v4)).expect("write");
    let socket = format!("--socket={}", path("socket"));
    let mut server = Command::new("unshare");
    server.args(["--mount", "sh", "-c", "mount --bind \"$0\" /etc/hosts && exec \"$@\"", &path("hosts")]);
    server.arg("mariadbd").args(data).args([&socket, "--bind-address=0.0.0.0", "--max-connect-errors=10"]);
    server.arg(format!("--log-error={}", path("server.log"))).stderr(Stdio::null());
    let _server = KillOnDrop(netns.spawn(&mut server).expect("MariaDB starts"));
    let run = |statement: &str| {
        output(&netns, Command::new("mariadb").args(["--no-defaults", &socket, "-e", statement]))
            .status
            .success()
    };
    within(2 * SOON, 3 * INTERVAL, "the account exists", || run("CREATE USER phalanx"));

    site.start(&services(&site, MYSQL_PORT, &["kind = \"mysql\", user = \"phalanx\""]));
    until_all(&site, 2, None);
    assert_eq!(logged_meanwhile(Path::new(&path("server.log"))), "");
    until_all(&site, 2, None);

    assert!(run("ALTER USER phalanx ACCOUNT LOCK"));
    until_all(&site, 2, Some("account is locked"));
    assert!(run("ALTER USER phalanx ACCOUNT UNLOCK"));
    until_all(&site, 2, None);

    // Negative control.
    site.reload(1, &services(&site, MYSQL_PORT, &["kind = \"tcp\", expect = \"MariaDB\""]));
    until_all(&site, 2, Some("is blocked"));
}

#[test]
fn postgresql_logs_no_postgres_check_and_fails_it_while_it_refuses_sessions() {
    const RULES: &str = "host all postgres all trust\nhostnossl all plain all scram-sha-256\nhostssl all secure all scram-sha-256\n";
    const CHECKS: [&str; 4] = [
        "kind = \"postgres\"",
        "kind = \"postgres\", tls = true",
        "kind = \"postgres\", user = \"plain\"",
        "kind = \"postgres\", user = \"secure\", database = \"shop\", tls = true",
    ];
    let mut site = Site::builder(1).build();
    let directory = open_directory();
    let netns = site.world.backends[0].netns.try_clone().expect("the namespace");
    let request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=db -keyout key -out certificate";
    stdout_of(&netns, as_postgres("openssl").args(request.split(' ')).current_dir(directory.path()));
    let tls = ["--ssl=on", "--ssl-key-file=../key", "--ssl-cert-file=../certificate"];
    let server = Server::with_rules(&netns, directory.path(), RULES, &tls);
    let log = directory.path().join("postgres.log");

    site.start(&services(&site, postgresql::PORT, &CHECKS));
    until_all(&site, 2 * CHECKS.len(), None);
    assert_eq!(logged_meanwhile(&log), "");

    // Negative control.
    site.reload(1, &services(&site, postgresql::PORT, &["kind = \"tcp\""]));
    assert!(logged_meanwhile(&log).contains("Connection reset by peer"));

    site.reload(1, &services(&site, postgresql::PORT, &["kind = \"postgres\", user = \"secure\""]));
    until_all(&site, 2, Some("no pg_hba.conf entry"));
    site.reload(1, &services(&site, postgresql::PORT, &CHECKS));
    until_all(&site, 2 * CHECKS.len(), None);
    let direct = SocketAddr::new(site.world.backends[0].address(false), postgresql::PORT);
    let _session = Session::open(&netns, direct).expect("a session that delays the shutdown");
    server.begin_shutdown();
    until_all(&site, 2 * CHECKS.len(), Some("57P03"));
}
