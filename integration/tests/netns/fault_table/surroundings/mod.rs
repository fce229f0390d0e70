//! Members among firewalls and routers, and on hosts, that are healthy but different. Each test has a recipe, some surroundings
//! that do not interfere, and a cell each for no fault, a crash, a reboot and a clean restart.
//!
//! A cell fails if a connection breaks, a client gets another's bytes, or a problem is false. Without a fault, the VIP must stay
//! where it is. After the members' last probe, a cell uses its idle connections, and compares the members' count with the servers'.
//! If only the members' hosts differ, a cell also fails if a client stalls. While its clients run, its alarms must be right.

mod settings;

use std::collections::BTreeSet;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use phalanx_integration::clients::{Idle, LONGEST_WAIT, PORT, Traffic};
use phalanx_integration::stdout_of;
use phalanx_lab::netns::Netns;

use self::settings::Surrounding;
use super::alarms::Watch;
use super::faults::Fault;
use super::recipes::{Recipe, Site};
use super::{LEAST_FAULT, LONGEST_RECOVERY, Target, WARM_UP};

/// By this time after their start, the members have seen the router answer their pings.
const LEARNING: Duration = Duration::from_secs(3);

/// The members probe the newest connections 65 s after a change of their holders.
const LAST_PROBE: Duration = Duration::from_secs(67);

/// An owner replicates a connection's end within this time.
const REPLICATION: Duration = Duration::from_millis(100);

const IDLE: usize = 12;
const PERIOD: Duration = Duration::from_millis(500);

/// A cell's name, and its fault.
const CELLS: [(&str, Option<(Fault, Target)>); 4] = [
    ("no fault", None),
    ("crash", Some((Fault::PowerLoss, Target::Holder))),
    ("reboot", Some((Fault::PowerLoss, Target::Other))),
    ("restart", Some((Fault::Restart, Target::Holder))),
];

struct Run {
    site: Site,
    surroundings: &'static [Surrounding],
    /// The ports of the connections that closed just as a member lost its power, so that only it may have seen their FIN.
    /// Without source NAT, no member can ask the server, and they count as active until their idle timeout.
    closed_unseen: Vec<u16>,
}

fn check(recipe: Recipe, surroundings: &'static [Surrounding]) {
    let mut programs = Vec::new();
    let site = Site::start_in(recipe, |network| {
        programs.extend(surroundings.iter().flat_map(|one| one.prepare(network)));
    });
    sleep(LEARNING);
    surroundings.iter().for_each(|one| one.begin(&site));
    site.until_settled();
    let mut run = Run { site, surroundings, closed_unseen: Vec::new() };
    let mut failures = Vec::new();
    for (name, fault) in CELLS {
        let cell = format!("| {recipe:?} | {surroundings:?} | {name} |");
        let found = run.run_cell(fault, &cell);
        println!("{cell} {}", found.join("; "));
        failures.extend(found.iter().map(|failure| format!("{name}: {failure}")));
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

impl Run {
    /// Returns what has failed.
    fn run_cell(&mut self, fault: Option<(Fault, Target)>, cell: &str) -> Vec<String> {
        let holder = self.site.holder();
        let recipe = self.site.recipe;
        let next = holder % recipe.members() + 1;
        let (id, survivor) =
            if matches!(fault, Some((_, Target::Holder))) { (holder, next) } else { (next, holder) };
        let gone = fault.is_some_and(|(fault, _)| fault.takes_server(recipe)).then_some(id);
        let only_hosts_differ = self.surroundings.iter().all(|one| one.is_of_members());
        let client = &self.site.network.client;
        let traffic = Traffic::start(client, self.site.host(survivor), recipe.vip(), recipe.has_udp());
        let mut idle = Idle::open(client, recipe.vip(), IDLE);
        if let Some(server) = gone {
            idle.close_those_to(server);
        }
        traffic.until_open();
        self.bar_new_connections(true);

        let watch = Watch::start(self.site.network.members.clone());
        let mut failures = self.watch(WARM_UP, &[], Some(holder));
        let mut unreplicated = None;
        if let Some((fault, _)) = fault {
            let began = Instant::now();
            let injected = fault.inject(&mut self.site, id);
            if fault == Fault::PowerLoss && !recipe.has_source_nat() {
                unreplicated = Some(began.checked_sub(REPLICATION).unwrap()..Instant::now());
            }
            let true_problems = [fault.causes(recipe), fault.consequences(recipe)].concat();
            failures.extend(self.watch(LEAST_FAULT, &true_problems, None));
            fault.repair(&mut self.site, id, injected);
        } else {
            failures.extend(self.watch(2 * LEAST_FAULT, &[], Some(holder)));
        }
        self.site.daemons.until_settled();
        self.bar_new_connections(false);
        self.site.until_settled();
        let alarms = watch.finish();
        let outcome = traffic.finish();
        self.closed_unseen.extend(unreplicated.iter().flat_map(|period| outcome.closed_during(period)));
        failures.extend(alarms.judge(cell, outcome.failures(gone), None));
        failures.extend(outcome.broken(gone, |_| false));
        if only_hosts_differ {
            let limit = fault.map_or(LONGEST_WAIT, |(fault, _)| fault.stall_limit(recipe));
            failures.extend(outcome.stalled_beyond(gone, limit));
        }
        if !is_soon(LONGEST_RECOVERY, || self.false_problems(&[]).is_empty()) {
            failures.push(format!("problems stay: {:?}", self.false_problems(&[])));
        }
        if fault.is_some() {
            self.bar_new_connections(true);
            failures.extend(self.watch(LAST_PROBE, &[], None));
            self.bar_new_connections(false);
        }
        let broken = idle.count_broken();
        if broken > 0 {
            failures.push(format!("{broken} idle connections broke"));
        } else if !is_soon(LONGEST_RECOVERY / 3, || {
            let unseen =
                self.established_ports().into_iter().filter(|port| self.closed_unseen.contains(port));
            (idle.count()..=self.server_sockets() + unseen.count()).contains(&self.active_connections())
        }) {
            failures.push(format!(
                "{} connections count as active, and the server has {}; their ports are {:?}",
                self.active_connections(),
                self.server_sockets(),
                self.established_ports()
            ));
        }
        failures
    }

    /// Watches the problems for this long, and whether the VIP stays with its `holder`. Returns what has failed.
    fn watch(&self, length: Duration, causes: &[&str], holder: Option<u32>) -> Vec<String> {
        let mut failures = BTreeSet::new();
        let end = Instant::now() + length;
        while Instant::now() < end {
            sleep(PERIOD);
            failures.extend(self.false_problems(causes).iter().map(|code| format!("false problem {code}")));
            if holder.is_some_and(|holder| holder != self.site.holder()) {
                failures.insert("the VIP moves".to_owned());
            }
        }
        failures.into_iter().collect()
    }

    fn false_problems(&self, causes: &[&str]) -> BTreeSet<String> {
        let is_true = |code: &str| {
            causes.contains(&code) || self.surroundings.iter().any(|one| one.problems().contains(&code))
        };
        self.site.problems().into_iter().filter(|code| !is_true(code)).collect()
    }

    fn bar_new_connections(&self, is_barred: bool) {
        self.surroundings.iter().for_each(|one| one.bar_new_connections(&self.site, is_barred));
    }

    /// The server keeps a socket whose client's FIN a NAT has dropped, so it may have more than the idle ones.
    fn server_sockets(&self) -> usize {
        let Site { recipe, network, .. } = &self.site;
        let filter = if recipe.has_source_nat() {
            "dst 10.0.1.224/29".to_owned()
        } else {
            format!("src {}:{PORT}", recipe.vip().ip())
        };
        let count = |host: &Netns| {
            stdout_of(host, Command::new("ss").args(["-Htn", "state", "established"]).args(filter.split(' ')))
                .lines()
                .count()
        };
        if recipe.has_servers_on_members() {
            network.members.iter().map(|host| count(host)).sum()
        } else {
            count(&network.near)
        }
    }

    fn active_connections(&self) -> usize {
        let daemons = &self.site.daemons;
        daemons.ids().map(|id| daemons.metric(id, "phalanx_backend_active_connections", "app")).sum::<f64>()
            as usize
    }

    /// The client ports of the connections that the members list as established.
    fn established_ports(&self) -> Vec<u16> {
        let list = self.site.daemons.ask(1, "/v1/connections?service=app&state=established");
        let entries = list["connections"].as_array().expect("a list").iter();
        entries.map(|entry| entry["client"]["port"].as_u64().expect("a port") as u16).collect()
    }
}

/// Returns whether the condition holds within this time.
fn is_soon(limit: Duration, condition: impl Fn() -> bool) -> bool {
    let end = Instant::now() + limit;
    while !condition() && Instant::now() < end {
        sleep(PERIOD);
    }
    condition()
}

macro_rules! runs {
    ($($name:ident: $recipe:ident, [$($surrounding:ident),+];)*) => {$(
        #[test]
        fn $name() {
            check(Recipe::$recipe, &[$(Surrounding::$surrounding),+]);
        }
    )*};
}

runs! {
    server_behind_dnat: Pair, [Dnat, NoTimestamps, ClientNat];
    server_behind_a_strict_firewall: Pair, [StrictFirewall, SynCookies, ClientDrops];
    server_behind_a_syn_proxy: Pair, [SynProxy, ClientResets];
    server_that_rejects_new_connections: Pair, [RejectsNew];
    server_that_drops_new_connections: Pair, [DropsNew];
    router_that_ignores_all_pings: Pair, [MuteRouter, ChecksRefused];
    router_that_begins_to_drop_all_pings: Pair, [RouterDropsPings];
    router_that_ignores_one_member: Pair, [RouterIgnoresOne];
    router_that_limits_pings: Pair, [RouterLimitsPings];
    router_that_fails_over: Pair, [VrrpBackup];
    router_that_forwards_no_pings: Pair, [RouterForwardsNoPings, ChecksDropped];

    host_with_a_bridge_and_an_ingress_filter_and_source_nat: Pair, [Bridge, ForeignIngress];
    host_with_bridge_netfilter_and_source_nat: Pair, [BridgeNetfilter];
    host_with_a_default_deny_firewall_and_source_nat: Pair, [DefaultDeny];
    host_with_an_egress_filter_and_source_nat: Pair, [ForeignEgress];

    host_with_a_bridge_and_an_ingress_filter_and_shared_hosts: SharedHosts, [Bridge, ForeignIngress];
    host_with_bridge_netfilter_and_shared_hosts: SharedHosts, [BridgeNetfilter];
    host_with_an_egress_filter_and_shared_hosts: SharedHosts, [ForeignEgress];

    host_with_a_bridge_and_an_ingress_filter_and_dsr: Direct, [Bridge, ForeignIngress];
    host_with_bridge_netfilter_and_dsr: Direct, [BridgeNetfilter];
    host_with_an_egress_filter_and_dsr: Direct, [ForeignEgress];

    host_with_a_bridge_and_an_ingress_filter_and_floating_ip: FloatingIp, [Bridge, ForeignIngress];
    host_with_bridge_netfilter_and_floating_ip: FloatingIp, [BridgeNetfilter];
    host_with_an_egress_filter_and_floating_ip: FloatingIp, [ForeignEgress];
}
