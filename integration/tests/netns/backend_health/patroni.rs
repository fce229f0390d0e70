//! The manual's services for Patroni, in front of a real cluster of two servers.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use phalanx_integration::postgresql::{PORT, as_postgres, programs};
use phalanx_integration::{KillOnDrop, SOON, Site, open_directory, output, text, until, within};
use phalanx_lab::netns::Netns;

use super::postgresql::Session;

const MANUAL: &str = include_str!("../../../../docs/set-up/shared-machines.md");
const POLL: Duration = Duration::from_millis(500);

/// Patroni and its server. Both end when this is dropped.
struct Node {
    patroni: KillOnDrop,
    file: PathBuf,
    data: PathBuf,
}

impl Node {
    fn start(netns: &Netns, directory: &Path, name: &str, address: IpAddr, etcd: IpAddr) -> Self {
        let data = directory.join(name);
        let settings = serde_json::json!({
            "scope": "test",
            "name": name,
            "restapi": { "listen": "0.0.0.0:8008", "connect_address": format!("{address}:8008") },
            "etcd3": { "host": format!("{etcd}:2379") },
            "bootstrap": {
                "dcs": { "loop_wait": 2 },
                "initdb": ["no-sync"],
                "pg_hba": ["local all all trust", "host all all all trust", "host replication all all trust"],
            },
            "postgresql": {
                "listen": format!("0.0.0.0:{PORT}"),
                "connect_address": format!("{address}:{PORT}"),
                "data_dir": data,
                "bin_dir": programs(),
                "pgpass": directory.join(format!("{name}.pgpass")),
                "authentication": { "superuser": { "username": "postgres" }, "replication": { "username": "replicator" } },
                "parameters": { "fsync": "off", "unix_socket_directories": "" },
                "basebackup": { "checkpoint": "fast" },
            },
            "watchdog": { "mode": "off" },
        });
        let file = directory.join(format!("{name}.yml"));
        std::fs::write(&file, settings.to_string()).expect("Patroni's file");
        let mut patroni = as_postgres("/usr/bin/patroni");
        patroni.arg(&file).current_dir(directory).stdout(Stdio::null()).stderr(Stdio::null());
        Self { patroni: KillOnDrop(netns.spawn(&mut patroni).expect("Patroni starts")), file, data }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // Patroni would start the server again.
        let _ = self.patroni.0.kill();
        let _ = self.patroni.0.wait();
        let mut stop = as_postgres(programs().join("pg_ctl"));
        let _ = stop
            .args(["stop", "--silent", "--mode=immediate", "-D"])
            .arg(&self.data)
            .current_dir("/")
            .status();
    }
}

fn start_etcd(netns: &Netns, directory: &Path, address: IpAddr) -> KillOnDrop {
    let url = format!("http://{address}:2379");
    let mut etcd = Command::new("etcd");
    etcd.args(["--listen-client-urls", &url, "--advertise-client-urls", &url, "--data-dir"])
        .arg(directory.join("etcd"));
    KillOnDrop(netns.spawn(etcd.stderr(Stdio::null())).expect("etcd starts"))
}

/// Returns the manual's services with the site's addresses, and without their third server.
fn services(site: &Site) -> String {
    let recipe =
        MANUAL.split("```toml\n").nth(1).and_then(|rest| rest.split("```").next()).expect("the recipe");
    let lines: Vec<&str> = recipe.lines().filter(|line| !line.contains("\"db3\"")).collect();
    (lines.join("\n") + "\n")
        .replace("port = 5000", &format!("port = {PORT}"))
        .replace("\"10.0.1.100\"", &format!("\"{}\"", site.vip(PORT).ip()))
        .replace("\"10.0.1.11\"", &format!("\"{}\"", site.backend_address(1)))
        .replace("\"10.0.1.12\"", &format!("\"{}\"", site.backend_address(2)))
}

#[test]
fn healthy_cluster_has_no_problem_before_and_after_a_switchover() {
    let mut site = Site::builder(2).on_link().build();
    site.file.member_lines = "answer_arp = true".to_owned();
    let directory = open_directory();
    let hosts = [0, 1].map(|index| site.world.backends[index].netns.try_clone().expect("the namespace"));
    let addresses = [0, 1].map(|index| site.world.backends[index].address(false));
    let _etcd = start_etcd(&hosts[0], directory.path(), addresses[0]);
    let start = |index: usize, name| {
        Node::start(&hosts[index], directory.path(), name, addresses[index], addresses[0])
    };
    let is_writable = |netns: &Netns, server: IpAddr| {
        let session = Session::open(netns, SocketAddr::new(server, PORT));
        session.and_then(|mut session| session.run("CREATE TEMPORARY TABLE written ()")).is_ok()
    };
    let first = start(0, "pg1");
    within(4 * SOON, POLL, "the first server is the primary", || is_writable(&hosts[0], addresses[0]));
    let second = start(1, "pg2");

    let vip = site.vip(PORT).ip();
    let services = services(&site);
    site.start(&services);
    let until_primary_is = |index: usize| {
        within(4 * SOON, POLL, "both members know the roles", || {
            let is_healthy = |member, service, backend| {
                site.backend_status(member, service, backend)["health"] == "healthy"
            };
            let is_unhealthy = |member, service, backend| {
                site.backend_status(member, service, backend)["health"] == "unhealthy"
            };
            site.ids().all(|member| {
                is_healthy(member, 0, index)
                    && is_unhealthy(member, 0, 1 - index)
                    && is_healthy(member, 1, 1 - index)
                    && is_unhealthy(member, 1, index)
            })
        });
    };
    let problems = || text(&site.phalanx(1, &["problems", "--json"]).stdout);
    let assert_is_well = || {
        assert!(is_writable(site.client(), vip));
        until("there is no problem", || site.phalanx(1, &["problems"]).status.success());
        site.run_ok(1, &["doctor"]);
        site.run_ok(1, &["problems"]);
    };
    until_primary_is(0);
    assert_is_well();

    // Negative control.
    site.ids().for_each(|member| site.reload(member, &services.replace("_only = true", "_only = false")));
    until("the failed checks are problems", || problems().contains("backend_unhealthy"));
    assert!(text(&site.phalanx(1, &["doctor"]).stdout).contains("FAILED backends"));
    site.ids().for_each(|member| site.reload(member, &services));

    let mut switchover = Command::new("patronictl");
    switchover.arg("-c").arg(&first.file).args(["switchover", "--force", "--candidate", "pg2"]);
    let switched = output(&hosts[0], &mut switchover);
    assert!(switched.status.success(), "{switched:?}");
    until_primary_is(1);
    assert_is_well();

    drop((first, second));
    until("the lack of a primary is a problem", || {
        problems().contains("service primary has no usable backend")
    });
}
