//! Unchanged PostgreSQL servers under `pgbench`, while the machine with the VIP loses power: with source NAT, and with
//! HAProxy and keepalived for comparison.

use std::net::IpAddr;
use std::process::{Command, Stdio};
use std::time::Duration;

use phalanx_integration::ip;
use phalanx_integration::network::Family;
use phalanx_integration::postgresql::{Server, create_pgbench_tables, pgbench};
use phalanx_integration::{KillOnDrop, open_directory, text, until};
use tempfile::TempDir;

use super::{MEMBERS, NatSite};
use crate::floating_ip::haproxy::keepalived_on;

const CLIENTS: usize = 20;

/// The length of a run in seconds, and the time of the failure.
const SECONDS: &str = "15";
const FAILURE_AFTER: Duration = Duration::from_secs(4);

fn backends() -> [IpAddr; 2] {
    [Family::V4.near(), Family::V4.far()]
}

/// Starts a server with pgbench's tables on each backend.
fn start_servers(site: &NatSite) -> Vec<(Server, TempDir)> {
    let start = |(host, address)| {
        let directory = open_directory();
        let server = Server::start(host, directory.path());
        create_pgbench_tables(host, address);
        (server, directory)
    };
    [&site.network.near, &site.network.far].into_iter().zip(backends()).map(start).collect()
}

/// Runs pgbench, and cuts the power of the machine `holder` meanwhile. Returns the number of clients that abort.
fn aborted_clients(site: &mut NatSite, holder: u32, stop: impl FnOnce(&mut NatSite)) -> usize {
    let clients = CLIENTS.to_string();
    let mut command =
        pgbench(Family::V4.vip(), &["--no-vacuum", "--progress=1", "--client", &clients, "--time", SECONDS]);
    let run = site.network.client.spawn(command.stdout(Stdio::piped()).stderr(Stdio::piped())).unwrap();
    std::thread::sleep(FAILURE_AFTER);
    for interface in ["eth0", "eth1"] {
        ip(&site.network.members[holder as usize - 1], &format!("link set {interface} down"));
    }
    stop(site);
    let result = run.wait_with_output().unwrap();
    let log = text(&result.stderr) + &text(&result.stdout);
    println!("{log}");
    assert!(log.contains("progress: 3.0 s"), "the run has begun");
    let aborted =
        log.lines().filter(|line| line.contains("error: client") && line.contains("aborted")).count();
    assert_eq!(result.status.success(), aborted == 0);
    aborted
}

#[test]
fn no_client_aborts() {
    let mut site = NatSite::new();
    let vip = Family::V4.vip();
    let [near, far] = backends();
    let _servers = start_servers(&site);
    let service = format!(
        "[[service]]\nname = \"db\"\naddress = \"{vip}\"\nport = 5432\nmethod = \"snat\"\nsource = \"10.0.2.224/28\"\n\
         health = {{ kind = \"tcp\" }}\nbackend = [{{ address = \"{near}\" }}, {{ address = \"{far}\" }}]\n"
    );
    site.start("answer_arp = true", &service);
    site.until_healthy(2);
    let holder = site.answering(1, vip).expect("a member has the VIP");
    assert_eq!(aborted_clients(&mut site, holder, |site| site.kill(holder)), 0);
}

/// The comparison in the README. It also shows that aborted clients are counted.
#[test]
fn all_clients_abort_with_haproxy_and_keepalived() {
    let mut site = NatSite::new();
    let vip = Family::V4.vip();
    let [near, far] = backends();
    let _servers = start_servers(&site);
    let file = site.directory.path().join("haproxy.cfg");
    let proxy = format!(
        "global\n maxconn 100\ndefaults\n mode tcp\n timeout connect 5s\n timeout client 1m\n timeout server 1m\n\
         listen db\n bind :5432\n server near {near}:5432 check\n server far {far}:5432 check\n"
    );
    std::fs::write(&file, proxy).unwrap();
    let mut machines = MEMBERS.map(|id| {
        let host = &site.network.members[id as usize - 1];
        let priority = 200 - 50 * id;
        let vrrp = format!(
            "vrrp_instance db {{\n interface eth0\n virtual_router_id 51\n priority {priority}\n virtual_ipaddress {{\n  {vip}\n }}\n}}\n"
        );
        let haproxy = KillOnDrop(host.spawn(Command::new("haproxy").arg("-db").arg("-f").arg(&file)).expect("HAProxy"));
        Some((haproxy, keepalived_on(host, site.directory.path(), id, &vrrp)))
    });
    until("the first machine has the VIP", || {
        ip(&site.network.members[0], "address").contains(&vip.to_string())
    });
    assert_eq!(aborted_clients(&mut site, 1, |_| machines[0] = None), CLIENTS);
}
