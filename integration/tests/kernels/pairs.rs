//! Two members with a floating IP and a service with source NAT, on interfaces that change how frames reach the forwarder.

use std::process::Command;

use phalanx_lab::metrics;
use serde_json::Value;

use crate::failover::{Link, attach};
use crate::network_fixture::{Daemon, GuestSite, Host, NEIGHBOUR4, PORT, require_guest, service, within};

const FLOATING_IP: &str = "10.9.1.101";
const SOURCE_NAT_VIP: &str = "10.9.1.100";
/// With this many connections, some pass each member and each port of its bond.
const CONNECTIONS: usize = 24;

// Without `tlb_dynamic_lb`, a bond spreads the flows by their ports, and not only when it is busy.
#[test]
fn pair_serves_on_balance_tlb_bonds() {
    serves(Link::Bond("balance-tlb tlb_dynamic_lb 0 xmit_hash_policy layer3+4"));
}

#[test]
fn pair_serves_on_balance_alb_bonds() {
    serves(Link::Bond("balance-alb tlb_dynamic_lb 0 xmit_hash_policy layer3+4"));
}

#[test]
fn pair_serves_on_bridges_with_br_netfilter() {
    let _module = BridgeNetfilter::load();
    serves(Link::Bridge);
}

/// The loaded module, which turns itself on for every bridge. It is unloaded when dropped, for the sake of later tests.
struct BridgeNetfilter;

impl BridgeNetfilter {
    fn load() -> Self {
        require_guest();
        assert!(Command::new("modprobe").arg("br_netfilter").status().expect("modprobe").success());
        Self
    }
}

impl Drop for BridgeNetfilter {
    fn drop(&mut self) {
        let _ = Command::new("rmmod").arg("br_netfilter").status();
    }
}

fn serves(link: Link) {
    let site = GuestSite::new();
    let hosts = [Host::new("member1"), Host::new("member2")];
    let _servers = hosts.each_ref().map(Host::serve);
    let mut members: Vec<Daemon> =
        hosts.iter().zip(1..).map(|(host, id)| spawn(&site, host, id, link)).collect();
    for member in &mut members {
        member.wait_ready().unwrap_or_else(|error| panic!("{error}"));
    }
    within(60, "either member may fail", || {
        members.iter().all(|member| get(member, "/healthz")["safe_to_lose"] == true)
    });

    let lost_before = lost_echoes(&members);
    for vip in [FLOATING_IP, SOURCE_NAT_VIP] {
        for (name, client) in [("the client", &site.client), ("member 1", &hosts[0]), ("member 2", &hosts[1])]
        {
            within(30, &format!("{name} reaches {vip}"), || client.upload(vip, 1, 1).is_ok());
            for _ in 0..CONNECTIONS {
                client.upload(vip, 3_000, 10).unwrap_or_else(|error| panic!("from {name} to {vip}: {error}"));
            }
        }
    }
    // Each member sends several echoes per second.
    std::thread::sleep(std::time::Duration::from_secs(3));
    assert_eq!(lost_echoes(&members), lost_before);
    for member in &members {
        let log = member.log();
        assert!(!log.contains("vip_conflict") && !log.contains("handoffs_blocked"), "{log}");
    }
}

fn spawn(site: &GuestSite, host: &Host, id: u8, link: Link) -> Daemon {
    attach(site, host, link, &format!("m{id}"));
    host.address("eth0", 1, 10 + id);
    let member = format!(
        "id = {id}\naddress = \"10.9.1.1{id}\"\nseeds = [\"10.9.1.11\", \"10.9.1.12\"]\nanswer_arp = true\nstate_dir = \"\""
    );
    let floating = format!(
        "[[service]]\nname = \"floating\"\naddress = \"{FLOATING_IP}\"\nport = {PORT}\nbackends = \"members\"\n"
    );
    let source_nat = service(SOURCE_NAT_VIP, "snat", &[NEIGHBOUR4])
        .replace("method = \"snat\"", "method = \"snat\"\nsource = \"10.9.1.224/29\"");
    site.spawn(host, &site.config(&member, "tc", &["eth0"], &(floating + &source_nat)))
}

fn get(member: &Daemon, path: &str) -> Value {
    member.get(path).and_then(|(_, body)| serde_json::from_str(&body).ok()).unwrap_or_default()
}

fn lost_echoes(members: &[Daemon]) -> u64 {
    let lost_by = |member: &Daemon| {
        let (_, text) = member.get("/metrics").expect("metrics");
        let samples = metrics::samples(&text).filter(|(name, _)| name.starts_with("phalanx_echoes_lost"));
        samples.map(|(_, count)| count as u64).sum::<u64>()
    };
    members.iter().map(lost_by).sum()
}
