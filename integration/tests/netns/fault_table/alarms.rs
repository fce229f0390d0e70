//! Compares the critical problems with what the clients have seen, in both directions.
//!
//! A *false alarm* is a critical problem while all clients are served. A *silent outage* lasts for 15 s without one. Each cell
//! prints both in a line that begins with `alarms`.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::thread::{self, JoinHandle, sleep};
use std::time::{Duration, Instant};

use phalanx_integration::clients::LONGEST_WAIT;
use phalanx_integration::http;
use phalanx_lab::netns::Netns;

/// The codes that may be critical while all clients are served (docs/reference/problems.md).
const EXCEPTIONS: [&str; 4] =
    ["failover_disputed", "flow_table_full", "service_fails_open", "several_primaries"];

/// An outage of this length must have had a critical problem.
const LASTING: Duration = Duration::from_secs(15);

/// How long a critical problem may outlast the clients' failures.
const AFTERMATH: Duration = Duration::from_secs(5);
/// The same for the problems of handshakes, which end only once clients have connected for 5 s.
const AFTERMATH_OF_HANDSHAKES: Duration = Duration::from_secs(15);

const PERIOD: Duration = Duration::from_millis(500);

/// How the failures of a cell begin that are about its alarms.
pub(super) const FAILURE: &str = "wrong alarms";

/// Polls the problems that each member lists, until it is dropped.
pub(super) struct Watch {
    alive: Arc<()>,
    pollers: Vec<JoinHandle<Vec<Listed>>>,
}

/// The problems that a [`Watch`] has seen.
pub(super) struct Alarms {
    listed: Vec<Listed>,
    /// Each side of a partition keeps a floating IP, so `split_brain` announces two active servers.
    pub(super) has_split_floating_ip: bool,
}

/// A problem in one reply.
struct Listed {
    at: Instant,
    code: String,
    is_critical: bool,
    seen_by: Vec<u32>,
}

impl Watch {
    /// Each member has its own thread, because a reply may wait for a silent peer.
    pub(super) fn start(hosts: impl IntoIterator<Item = Arc<Netns>>) -> Self {
        let alive = Arc::new(());
        let poller = |host: Arc<Netns>| {
            let owner = Arc::downgrade(&alive);
            thread::spawn(move || {
                let mut listed = Vec::new();
                sleep(PERIOD);
                while owner.strong_count() > 0 {
                    listed.extend(poll(&host));
                    sleep(PERIOD);
                }
                listed
            })
        };
        let pollers = hosts.into_iter().map(poller).collect();
        Self { alive, pollers }
    }

    /// Call it while the clients still run.
    pub(super) fn finish(self) -> Alarms {
        drop(self.alive);
        let listed = self.pollers.into_iter().flat_map(|poller| poller.join().unwrap()).collect();
        Alarms { listed, has_split_floating_ip: false }
    }
}

impl Alarms {
    /// The codes of the problems of either severity in that time.
    pub(super) fn codes(&self, time: &Range<Instant>) -> BTreeSet<String> {
        self.listed.iter().filter(|one| time.contains(&one.at)).map(|one| one.code.clone()).collect()
    }

    /// Prints both verdicts, and describes what is wrong. `failures` has the times at which clients were not served.
    ///
    /// A member that is `cut_off` from its peers and its clients cannot know whether those are served, so the problems that it
    /// alone reports count in neither direction.
    pub(super) fn judge(
        &self,
        cell: &str,
        failures: Vec<Range<Instant>>,
        cut_off: Option<u32>,
    ) -> Option<String> {
        let certain_outages = merged(failures.iter().map(certain_part).collect());
        let outages = merged(failures);
        let counts = |one: &&Listed| one.is_critical && cut_off.is_none_or(|id| one.seen_by != [id]);
        let critical = || self.listed.iter().filter(counts);

        let unfounded = critical().filter(|one| !outages.iter().any(|outage| one.follows_from(outage)));
        let is_excepted =
            |code: &&str| EXCEPTIONS.contains(code) || self.has_split_floating_ip && *code == "split_brain";
        let (excepted, false_alarms): (BTreeSet<&str>, BTreeSet<&str>) =
            unfounded.map(|one| one.code.as_str()).partition(is_excepted);

        let lasting = || certain_outages.iter().filter(|outage| outage.end - outage.start >= LASTING);
        let is_reported = |start: Instant| critical().any(|one| (start..=start + LASTING).contains(&one.at));
        let silent = lasting().filter(|outage| !is_reported(outage.start)).count();

        let verdicts = format!(
            "false_alarms={} {false_alarms:?} | silent_outages={silent} of {}",
            false_alarms.len(),
            lasting().count()
        );
        println!("alarms {cell} {verdicts} | excepted={} {excepted:?}", excepted.len());
        (!false_alarms.is_empty() || silent > 0).then(|| format!("{FAILURE}: {verdicts}"))
    }
}

impl Listed {
    fn follows_from(&self, outage: &Range<Instant>) -> bool {
        let aftermath =
            if self.code.ends_with("_handshakes_fail") { AFTERMATH_OF_HANDSHAKES } else { AFTERMATH };
        (outage.start..outage.end + aftermath).contains(&self.at)
    }
}

fn poll(host: &Netns) -> Vec<Listed> {
    let problems = http::problems(host);
    let at = Instant::now();
    let listed = |problem: serde_json::Value| Listed {
        at,
        code: problem["code"].as_str().expect("a code").to_owned(),
        is_critical: problem["severity"] == "critical",
        seen_by: serde_json::from_value(problem["seen_by"].clone()).expect("members"),
    };
    problems.into_iter().map(listed).collect()
}

/// Returns the part of a client's wait in which the service has certainly failed. TCP doubles its timeout, so the last
/// retransmission that was lost has left after half of the wait.
fn certain_part(wait: &Range<Instant>) -> Range<Instant> {
    let length = wait.end - wait.start;
    wait.start..wait.start + (length / 2).max(LONGEST_WAIT.min(length))
}

/// Joins the times that overlap.
fn merged(mut times: Vec<Range<Instant>>) -> Vec<Range<Instant>> {
    times.sort_by_key(|time| time.start);
    times.dedup_by(|later, earlier| {
        let overlaps = later.start <= earlier.end;
        if overlaps {
            earlier.end = earlier.end.max(later.end);
        }
        overlaps
    });
    times
}

#[test]
fn only_a_false_alarm_or_a_silent_outage_fails() {
    let start = Instant::now();
    let at = |second: u64| start + Duration::from_secs(second);
    // Member 1 lists a critical problem in this second, while clients fail in these.
    for (code, second, failures, cut_off, expected) in [
        ("split_brain", 3, &[][..], None, "false_alarms=1"),
        ("split_brain", 3, &[], Some(2), "false_alarms=1"),
        ("split_brain", 3, &[], Some(1), ""),
        ("several_primaries", 3, &[], None, ""),
        ("split_brain", 7, &[(0, 3)], None, ""),
        ("split_brain", 9, &[(0, 3)], None, "false_alarms=1"),
        ("split_brain", 15, &[(8, 24), (0, 18)], None, ""),
        ("split_brain", 16, &[(8, 24), (0, 18)], None, "silent_outages=1"),
        ("split_brain", 16, &[(10, 26), (0, 18)], None, ""),
        ("split_brain", 16, &[(0, 29)], None, ""),
        ("split_brain", 16, &[(0, 30)], None, "silent_outages=1"),
    ] {
        let listed = Listed { at: at(second), code: code.to_owned(), is_critical: true, seen_by: vec![1] };
        let failures = failures.iter().map(|(from, to)| at(*from)..at(*to)).collect();
        let alarms = Alarms { listed: vec![listed], has_split_floating_ip: false };
        let found = alarms.judge("| control |", failures, cut_off).unwrap_or_default();
        assert!(
            found.contains(expected) && found.is_empty() == expected.is_empty(),
            "{code} at {second}: {found}"
        );
    }
}
