//! The recipes for several sites under faults of the WAN. Each site has clients of every kind, and a backend.
//!
//! With `"local"`, a cell passes if no client's packet enters the WAN and no connection breaks. A problem must name a cut, and
//! none may be false. At a site whose members all run, no client may wait for a retransmission timer or lose a datagram.
//! With `"entry"`, no connection may break, and the other findings are the negative control. In both modes the cluster must
//! recover, its alarms must be right, and its problems must end.

mod faults;

use std::ops::Range;
use std::thread::sleep;
use std::time::{Duration, Instant};

use phalanx_integration::clients::Traffic;
use phalanx_integration::wan::network::{self, CUT};
use phalanx_integration::wan::{PERIOD, Recipe, Sites};
use phalanx_integration::within;
use phalanx_lab::OwnerSite;
use phalanx_lab::netns::Netns;

use self::faults::{FAULTS, Fault};
use super::alarms::{self, Watch};
use super::{LONGEST_FAULT, LONGEST_RECOVERY, WARM_UP, is_selected};

/// The length of a fault, in which the sites confirm each other's loss.
const FAULT_SECONDS: u32 = 20;

/// The part of [`Fault::ColdStartInCut`] in which its site serves nobody. docs/reference/failures.md has up to 10 s.
const COLD_START: Range<Duration> = Duration::from_secs(3)..Duration::from_secs(14);

const PROBLEMS_STAY: &str = "problems stay";

#[test]
fn two_local_sites_with_arp() {
    assert_eq!(run(Recipe::two_sites(OwnerSite::Local)), [""; 0]);
}

#[test]
fn three_local_sites_with_bgp() {
    assert_eq!(run(Recipe::three_sites(OwnerSite::Local)), [""; 0]);
}

#[test]
fn two_entry_sites_with_arp() {
    assert_depends_on_the_wan(&run(Recipe::two_sites(OwnerSite::Entry)));
}

#[test]
fn three_entry_sites_with_bgp() {
    assert_depends_on_the_wan(&run(Recipe::three_sites(OwnerSite::Entry)));
}

/// Ten starts of each recipe. The one with BGP alternates between a pair and a single member.
#[test]
fn twenty_cold_starts_in_a_cut_all_serve() {
    for recipe in [Recipe::two_sites, Recipe::three_sites].map(|recipe| recipe(OwnerSite::Local)) {
        let mut sites = Sites::start(recipe);
        sites.network.wan.set_qualities(|_, _| CUT);
        for site in recipe.sites().rev().take(2).cycle().take(10) {
            sites.cold_start(site);
            let began = Instant::now();
            within(LONGEST_FAULT, PERIOD, "the site serves", || sites.is_served(site));
            println!("site {} of {} serves after {:.1?}", site + 1, recipe.sizes.len(), began.elapsed());
        }
        Fault::Cut.repair(&mut sites);
        sites.until_settled();
    }
}

fn assert_depends_on_the_wan(findings: &[String]) {
    let blames_firewall =
        |finding: &str| finding.starts_with("Delay") && finding.contains("handoffs_blocked");
    let is_wrong = |finding: &String| {
        [" broke: ", alarms::FAILURE, PROBLEMS_STAY].iter().any(|words| finding.contains(words))
            || blames_firewall(finding)
    };
    assert!(!findings.iter().any(is_wrong), "{findings:?}");
    assert!(findings.iter().any(|finding| finding.contains("entered the WAN")), "{findings:?}");
}

/// Returns the findings of all cells.
fn run(recipe: Recipe) -> Vec<String> {
    let mut sites = Sites::start(recipe);
    let mut all = Vec::new();
    for fault in FAULTS.into_iter().filter(is_selected).filter(|fault| fault.applies(recipe)) {
        let cell = format!("| {} sites | {:?} | {fault:?} |", recipe.sizes.len(), recipe.owner_site);
        let findings = run_cell(&mut sites, fault, &cell);
        println!("{cell} {}", findings.join("; "));
        all.extend(findings.into_iter().map(|finding| format!("{fault:?}: {finding}")));
        let repaired = Instant::now();
        while let codes = sites.daemons.problem_codes()
            && !codes.is_empty()
        {
            if repaired.elapsed() >= LONGEST_RECOVERY {
                all.push(format!("{fault:?}: {PROBLEMS_STAY}: {codes:?}"));
                break;
            }
            sleep(2 * PERIOD);
        }
    }
    all
}

fn run_cell(sites: &mut Sites, fault: Fault, cell: &str) -> Vec<String> {
    let recipe = sites.recipe;
    // A site that loses all members loses its connections, and its router sends new ones elsewhere.
    let watched =
        recipe.sites().filter(|site| !(fault == Fault::ColdStartInCut && fault.stops_members_of(*site)));
    let start = |site: usize| {
        let client = &sites.network.sites[site].client;
        let member = &sites.network.members_at(site).next().unwrap().netns;
        (site, Losses::of(client), Traffic::start(client, member, recipe.vip(site), true))
    };
    let crossed_before = sites.network.wan.crossed();
    let clients: Vec<_> = watched.map(start).collect();
    sleep(WARM_UP);

    let mut findings = Vec::new();
    let watch = Watch::start(sites.network.members.iter().map(|member| member.netns.clone()));
    let injected = inject(sites, fault);
    for site in recipe.sites().filter(|site| !sites.is_served(*site)) {
        findings.push(format!("site {} is not served", network::name(site)));
    }

    let repaired = Instant::now();
    fault.repair(sites);
    sites.until_settled();
    let alarms = watch.finish();
    let mut reported = alarms.codes(&injected);
    findings
        .extend(fault.cause().filter(|cause| !reported.contains(*cause)).map(|cause| format!("no {cause}")));
    reported.retain(|code| !fault.explains(code));
    if !reported.is_empty() {
        findings.push(format!("false problems: {reported:?}"));
    }

    let mut failures = Vec::new();
    if fault == Fault::ColdStartInCut {
        failures.push(injected.start + COLD_START.start..injected.start + COLD_START.end);
    }
    for (site, before, traffic) in clients {
        let outcome = traffic.finish();
        failures.extend(outcome.failures(None));
        let name = network::name(site);
        println!("{cell} {name}: {}", outcome.stalls(None, repaired));
        let mut found = outcome.broken(None, |_| false);
        if outcome.not_opened() > 0 {
            found.push(format!("{} not opened", outcome.not_opened()));
        }
        let losses = Losses::of(&sites.network.sites[site].client).since(before);
        if losses != Losses::default() && !fault.stops_members_of(site) {
            found.push(format!("{losses:?}"));
        }
        findings.extend(found.into_iter().map(|finding| format!("{name}: {finding}")));
    }
    findings.extend(alarms.judge(cell, failures, None));
    let crossed = sites.network.wan.crossed() - crossed_before;
    if crossed > 0 {
        findings.push(format!("{crossed} packets of clients entered the WAN"));
    }
    findings
}

/// Applies a fault for its length, and returns that time.
fn inject(sites: &mut Sites, fault: Fault) -> Range<Instant> {
    let began = Instant::now();
    for second in 0..FAULT_SECONDS {
        fault.advance(sites, second);
        sleep(Duration::from_secs(1));
    }
    began..Instant::now()
}

/// What a host's kernel has counted. Unlike the length of a stall, it does not depend on the machine's load.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Losses {
    tcp_timeouts: i64,
    unanswered_datagrams: i64,
}

impl Losses {
    fn of(host: &Netns) -> Self {
        let read = |file| std::fs::read_to_string(format!("/proc/thread-self/net/{file}")).unwrap();
        let text = host.enter(|| read("snmp") + &read("netstat")).unwrap();
        let counter = |group: &str, name: &str| -> i64 {
            let mut lines = text.lines().filter(|line| line.starts_with(group)).map(str::split_whitespace);
            let mut fields = lines.next().unwrap().zip(lines.next().unwrap());
            fields.find(|(field, _)| *field == name).unwrap().1.parse().unwrap()
        };
        let udp = |name| counter("Udp:", name);
        Self {
            tcp_timeouts: counter("TcpExt:", "TCPTimeouts"),
            unanswered_datagrams: udp("OutDatagrams") - udp("InDatagrams"),
        }
    }

    const fn since(self, before: Self) -> Self {
        Self {
            tcp_timeouts: self.tcp_timeouts - before.tcp_timeouts,
            unanswered_datagrams: self.unanswered_datagrams - before.unanswered_datagrams,
        }
    }
}
