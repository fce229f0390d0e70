//! The README's pair among firewalls and routers that are healthy, but different. Each test has some surroundings that do not
//! interfere, and a cell each for no fault, a crash, a reboot and a clean restart.
//!
//! A cell fails if a connection breaks, a client gets another's bytes, or a problem is false. Without a fault, the VIP must stay
//! where it is. After the members' last probe, a cell uses its idle connections, and compares the members' count with the server's.

mod settings;

use std::collections::BTreeSet;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use phalanx_integration::clients::{Idle, Traffic};
use phalanx_integration::stdout_of;

use self::settings::Surrounding;
use super::faults::Fault;
use super::recipes::{Recipe, Site};
use super::{LEAST_FAULT, LONGEST_RECOVERY, Target, WARM_UP};

/// By this time after their start, the members have seen the router answer their pings.
const LEARNING: Duration = Duration::from_secs(3);

/// The members probe the newest connections 65 s after a change of their holders.
const LAST_PROBE: Duration = Duration::from_secs(67);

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
}

fn check(surroundings: &'static [Surrounding]) {
    let site =
        Site::start_in(Recipe::Pair, |network| surroundings.iter().for_each(|one| one.prepare(network)));
    sleep(LEARNING);
    surroundings.iter().for_each(|one| one.begin(&site));
    site.until_settled();
    let mut run = Run { site, surroundings };
    let mut failures = Vec::new();
    for (name, fault) in CELLS {
        let found = run.run_cell(fault);
        println!("| {surroundings:?} | {name} | {}", found.join("; "));
        failures.extend(found.iter().map(|failure| format!("{name}: {failure}")));
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

impl Run {
    /// Returns what has failed.
    fn run_cell(&mut self, fault: Option<(Fault, Target)>) -> Vec<String> {
        let holder = self.site.holder();
        let id = if matches!(fault, Some((_, Target::Holder))) { holder } else { 3 - holder };
        let client = &self.site.network.client;
        let traffic = Traffic::start(client, self.site.host(3 - id), self.site.recipe.vip(), false);
        let idle = Idle::open(client, self.site.recipe.vip(), IDLE);
        traffic.until_open();
        self.bar_new_connections(true);

        let mut failures = self.watch(WARM_UP, &[], Some(holder));
        if let Some((fault, _)) = fault {
            let injected = fault.inject(&mut self.site, id);
            failures.extend(self.watch(LEAST_FAULT, fault.causes(Recipe::Pair), None));
            fault.repair(&mut self.site, id, injected);
        } else {
            failures.extend(self.watch(2 * LEAST_FAULT, &[], Some(holder)));
        }
        self.site.daemons.until_settled();
        self.bar_new_connections(false);
        self.site.until_settled();
        failures.extend(traffic.finish().broken(None, |_| false));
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
            (IDLE..=self.server_sockets()).contains(&self.active_connections())
        }) {
            failures.push(format!(
                "{} connections count as active, and the server has {}",
                self.active_connections(),
                self.server_sockets()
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
        let filter = ["-Htn", "state", "established", "dst", "10.0.1.224/29"];
        stdout_of(&self.site.network.near, Command::new("ss").args(filter)).lines().count()
    }

    fn active_connections(&self) -> usize {
        let daemons = &self.site.daemons;
        daemons.ids().map(|id| daemons.metric(id, "phalanx_backend_active_connections", "app")).sum::<f64>()
            as usize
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
    ($($name:ident: $($surrounding:ident),+;)*) => {$(
        #[test]
        fn $name() {
            check(&[$(Surrounding::$surrounding),+]);
        }
    )*};
}

runs! {
    server_behind_dnat: Dnat, NoTimestamps, ClientNat;
    server_behind_a_strict_firewall: StrictFirewall, SynCookies, ClientDrops;
    server_behind_a_syn_proxy: SynProxy, ClientResets;
    server_that_rejects_new_connections: RejectsNew;
    server_that_drops_new_connections: DropsNew;
    router_that_ignores_all_pings: MuteRouter, ChecksRefused;
    router_that_ignores_one_member: RouterIgnoresOne;
    router_that_limits_pings: RouterLimitsPings;
    router_that_fails_over: VrrpBackup;
    router_that_forwards_no_pings: RouterForwardsNoPings, ChecksDropped;
}
