//! The manual's recipes under ordinary faults, with several kinds of clients at once. Each test is one recipe, with the faults
//! on the member that has the VIP or on another. `PHALANX_FAULTS=Cable,Pause` selects faults.
//!
//! A cell passes if no connection breaks unless its server is gone, no client stalls beyond the cell's limit, and a problem
//! names the cause and none names another. Its [`alarms`] must be right, and all problems must end after the row's last repair.
//! A cell prints the longest stall of each kind of client, in seconds, from the fault and from the repair. Members distrust idle
//! records for about a minute after a merge, so measure a fault that follows one on its own.

mod alarms;
mod faults;
mod recipes;
mod surroundings;
mod variants;
mod wan;
mod wire;

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, Instant};

use phalanx_integration::clients::{self, Traffic};

use self::alarms::Watch;
use self::faults::{FAULTS, Fault};
use self::recipes::{Recipe, Site};

/// Every connection of the pool is idle at some fault, and is used during it.
const WARM_UP: Duration = clients::POOL_INTERVAL;
const LEAST_FAULT: Duration = Duration::from_secs(8);
/// The time by which the cause must be reported.
const LONGEST_FAULT: Duration = Duration::from_secs(25);
/// Some problems stay for a minute after their cause.
const LONGEST_RECOVERY: Duration = Duration::from_secs(90);

/// The member that gets the faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Target {
    Holder,
    Other,
}

fn is_selected(fault: &impl std::fmt::Debug) -> bool {
    std::env::var("PHALANX_FAULTS")
        .ok()
        .is_none_or(|all| all.split(',').any(|one| one == format!("{fault:?}")))
}

fn check(recipe: Recipe, target: Target) {
    let mut site = Site::start(recipe);
    let mut failures = Vec::new();
    // The first cell would take a problem of the start for a leftover.
    assert_eq!(await_end_of_problems(&site, |_| true), [].into());
    for fault in FAULTS.into_iter().filter(is_selected).filter(|fault| fault.applies(target)) {
        let cell = format!("| {recipe:?} | {target:?} | {fault:?} |");
        let (stalls, found) = run_cell(&mut site, target, fault, &cell);
        println!("{cell} {stalls} | {}", found.join("; "));
        failures.extend(found.into_iter().map(|failure| format!("{fault:?}: {failure}")));
    }
    let problems = await_end_of_problems(&site, |_| true);
    if !problems.is_empty() {
        failures.push(format!("problems stay: {problems:?}"));
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Returns the stalls, and what has failed.
fn run_cell(site: &mut Site, target: Target, fault: Fault, cell: &str) -> (String, Vec<String>) {
    let mut failures = Vec::new();
    let causes = fault.causes(site.recipe);
    // A problem from an earlier cell must not pass for this fault's.
    let stale_causes = await_end_of_problems(site, |code| causes.contains(&code));
    if !stale_causes.is_empty() {
        failures.push(format!("problems of earlier faults stay: {stale_causes:?}"));
    }

    let holder = site.holder();
    let next = holder % site.recipe.members() + 1;
    let (id, survivor) = if target == Target::Holder { (holder, next) } else { (next, holder) };
    let traffic =
        Traffic::start(&site.network.client, site.host(survivor), site.recipe.vip(), site.recipe.has_udp());
    sleep(WARM_UP);

    // What an earlier cell has left is not false, until it has ended once.
    let mut leftovers = site.problems();
    let stall_limit = fault.stall_limit(site.recipe);
    let watch = Watch::start(site.network.members.clone());
    let mut injected = fault.inject(site, id);
    let mut repetitions = [LEAST_FAULT, 2 * LEAST_FAULT].into_iter().peekable();
    let began = Instant::now();
    let mut reported = BTreeSet::new();
    let (mut has_resumed, mut is_named) = (false, false);
    while began.elapsed() < if has_resumed && is_named { LEAST_FAULT } else { LONGEST_FAULT } {
        sleep(Duration::from_millis(500));
        let problems = site.problems();
        leftovers.retain(|code| problems.contains(code));
        reported.extend(problems.difference(&leftovers).cloned());
        is_named = causes.is_empty() || causes.iter().any(|cause| reported.contains(*cause));
        if !has_resumed {
            let asked_after = began.elapsed();
            has_resumed = site.is_served();
            if !has_resumed && asked_after > stall_limit {
                break;
            }
        }
        // The member may have moved in front before the program took an echo, and then has nothing to report.
        if fault == Fault::ForeignProgram
            && !is_named
            && repetitions.next_if(|at| began.elapsed() > *at).is_some()
        {
            injected = fault.inject(site, id);
        }
    }
    if !has_resumed {
        failures.push(format!("service does not resume within {stall_limit:?}"));
    }
    if !is_named {
        failures.push(format!("no problem is one of {causes:?}"));
    }
    reported.retain(|code| !causes.contains(&&**code) && !fault.consequences(site.recipe).contains(&&**code));
    if !reported.is_empty() {
        failures.push(format!("false problems: {reported:?}"));
    }

    let repaired = Instant::now();
    fault.repair(site, id, injected);
    site.until_settled();
    let mut alarms = watch.finish();
    alarms.has_split_floating_ip = (site.recipe, fault) == (Recipe::FloatingIp, Fault::HandOffsBlocked);
    let outcome = traffic.finish();
    let gone = fault.takes_server(site.recipe).then_some(id);
    failures.extend(outcome.broken(gone, |kind| fault.may_break(site.recipe, kind)));
    failures.extend(outcome.stalled_beyond(gone, stall_limit));
    failures.extend(alarms.judge(cell, outcome.failures(gone), fault.cuts_off(site.recipe).then_some(id)));
    (outcome.stalls(gone, repaired), failures)
}

/// Waits until the problems with these codes have ended, and returns those that stay.
fn await_end_of_problems(site: &Site, is_awaited: impl Fn(&str) -> bool) -> BTreeSet<String> {
    let began = Instant::now();
    loop {
        let mut problems = site.problems();
        problems.retain(|code| is_awaited(code));
        if problems.is_empty() || began.elapsed() >= LONGEST_RECOVERY {
            return problems;
        }
        sleep(Duration::from_secs(1));
    }
}

macro_rules! rows {
    ($($name:ident: $recipe:ident, $target:ident;)*) => {$(
        #[test]
        fn $name() {
            check(Recipe::$recipe, Target::$target);
        }
    )*};
}

rows! {
    pair_with_faults_of_the_holder: Pair, Holder;
    pair_with_faults_of_the_standby: Pair, Other;
    two_nics_with_faults_of_the_holder: TwoNics, Holder;
    two_nics_with_faults_of_the_standby: TwoNics, Other;
    direct_pair_with_faults_of_the_holder: Direct, Holder;
    direct_pair_with_faults_of_the_standby: Direct, Other;
    floating_ip_with_faults_of_the_holder: FloatingIp, Holder;
    floating_ip_with_faults_of_the_standby: FloatingIp, Other;
    bgp_with_faults_of_one_of_three: Bgp, Holder;
    shared_hosts_with_faults_of_the_holder: SharedHosts, Holder;
    shared_hosts_with_faults_of_another: SharedHosts, Other;
}
