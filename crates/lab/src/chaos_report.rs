//! The report of a chaos run: results by kind of change, by broken connection, and over time.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use serde::Serialize;

use super::event_report::{EventReport, millis, share};
use super::limits::Limit;
use super::traffic::{Second, Window, percentile};

/// The report lists at most this many broken connections. A negative control breaks hundreds.
const MAX_LISTED: usize = 200;
/// The first steps change the backends. No connection deviates from its hashed backend before they are done.
const OPENING_STEPS: usize = 3;
/// One connection in this many may break by a documented limit. More would mean that the limits are not rare.
const ONE_BREAK_IN: u64 = 50_000;

/// The measurements of one cluster change, recorded during a chaos run.
#[derive(Clone, Debug, Default)]
pub struct ChangeNote {
    /// The index of the cluster change's measurement window in the lab's connection log.
    pub window: usize,
    /// The kind of change, or both kinds if two were applied together.
    pub kind: String,
    /// Seconds during which at least one flow was not replicated.
    pub unprotected_s: f64,
    /// Seconds until every flow had two holders again and all members had the same view.
    pub protected_after_s: Option<f64>,
    /// The number of packets passed between members (hand-offs) before the change.
    pub handed_off_before: u64,
    /// The counter of packets of unknown flows before the change.
    pub recovered_before: u64,
}

/// The state of the cluster at one point in time.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct ClusterSample {
    /// Time since all long-lived connections were open, in seconds.
    pub at_s: f64,
    /// The number of connections open at the time of the sample.
    pub live: u64,
    /// Connections that had broken by then.
    pub broken: u64,
    /// Flows that their backup had not acknowledged, summed over all members.
    pub unprotected: u64,
}

/// The connection stalls in one second of a chaos run.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct StallSecond {
    /// The start of the second, in seconds since all long-lived connections were open.
    pub at_s: f64,
    /// The longest stall of a connection that ended in this second, in milliseconds.
    pub longest_ms: f64,
    /// The number of gaps of 200 ms or more that ended in this second.
    pub stalls: u64,
}

/// A connection that broke during a chaos run.
#[derive(Clone, Debug, Default, Serialize)]
pub struct BrokenReport {
    /// The connection's ID.
    pub id: u64,
    /// The kind of connection, or `None` if it was never established.
    pub kind: Option<String>,
    /// The client's address and port.
    pub source: Option<SocketAddr>,
    /// The backend that served the connection.
    pub backend: Option<u32>,
    /// Why the connection broke.
    pub cause: String,
    /// The most recent change before the connection broke.
    pub during: String,
    /// The drawn service, or `None` for the first service.
    pub service: Option<String>,
    /// When the connection broke, in seconds since all long-lived connections were open.
    pub at_s: f64,
    /// The connection's age at that time, in seconds.
    pub age_s: f64,
    /// The time until its connect succeeded or failed, in seconds.
    pub handshake_s: f64,
    /// The faults that were in force during its handshake or its last wait.
    pub faults: Vec<String>,
    /// The hosts that have sent the reset which ended it. Empty if its client has received none.
    pub reset_by: Vec<String>,
    /// The documented limit that explains it, if any.
    pub limit: Option<Limit>,
}

impl BrokenReport {
    /// Returns the facts about the connection, and its limit.
    pub(crate) fn explanation(&self) -> String {
        let Self { at_s, age_s, handshake_s, .. } = self;
        let service = self.service.as_ref().map(|name| format!("service {name}, ")).unwrap_or_default();
        let faults = if self.faults.is_empty() { "none".to_owned() } else { self.faults.join(" + ") };
        let reset = if self.reset_by.is_empty() {
            "no reset".to_owned()
        } else {
            format!("reset by {}", self.reset_by.join(" or "))
        };
        let verdict = match self.limit {
            Some(limit) => format!("limit {} (docs/{})", limit.name(), limit.section()),
            None => "UNEXPLAINED".to_owned(),
        };
        format!(
            "{service}at {at_s:.3} s, age {age_s:.3} s, handshake {handshake_s:.3} s, {reset}, faults: {faults}; {verdict}"
        )
    }
}

/// The aggregated measurements of all cluster changes of one kind in a chaos run.
#[derive(Clone, Debug, Default, Serialize)]
pub struct KindReport {
    /// The kind of change, or both kinds if two were applied together.
    pub kind: String,
    /// The number of cluster changes of this kind.
    pub changes: u64,
    /// The number of connections that broke during changes of this kind.
    pub broken: u64,
    /// The median of the longest gap per connection and change, in milliseconds.
    pub stall_p50_ms: Option<f64>,
    /// The 99th percentile of the longest gap per connection and change, in milliseconds.
    pub stall_p99_ms: Option<f64>,
    /// The longest stall of a connection, in milliseconds.
    pub stall_max_ms: Option<f64>,
    /// The number of connections established.
    pub connects: u64,
    /// Median time to connect, in milliseconds.
    pub connect_p50_ms: Option<f64>,
    /// The 99th percentile of the time to connect, in milliseconds.
    pub connect_p99_ms: Option<f64>,
    /// The longest time to connect, in milliseconds.
    pub connect_max_ms: Option<f64>,
    /// The number of packets passed between members (hand-offs).
    pub handed_off: u64,
    /// Packets of flows that no member knew, which were sent to the hashed backend.
    pub recovered: u64,
    /// Seconds during which at least one flow was not replicated, sampled four times per second.
    pub unprotected_s: f64,
    /// The longest time until every flow had two holders again and all members had the same view, in seconds.
    pub protected_after_max_s: Option<f64>,
}

/// The report of a chaos run.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ChaosReport {
    /// The random seed of the chaos schedule.
    pub seed: u64,
    /// The number of steps applied. Each step is one or two changes.
    pub steps: u64,
    /// The smallest share (0 to 1) of connections that were not on their hashed backend, at any step after the opening
    /// ones.
    pub least_deviating_share: Option<f64>,
    /// The results by kind of cluster change.
    pub kinds: Vec<KindReport>,
    /// The connections that broke, at most 200 of them, the unexplained ones first.
    pub broken: Vec<BrokenReport>,
    /// The number of broken connections that a documented limit explains.
    pub explained: u64,
    /// The number of broken connections that no documented limit explains.
    pub unexplained: u64,
    /// The state of the cluster, sampled four times per second.
    pub samples: Vec<ClusterSample>,
    /// The connection stalls over the time of the run.
    pub stalls: Vec<StallSecond>,
}

impl ChaosReport {
    /// Builds the report. `notes`, `events` and `windows` describe the same windows. `time` holds the samples, the
    /// ledger's seconds, and how many seconds before the start the ledger was created. `totals` holds the final counts
    /// of hand-offs and recovered packets.
    pub fn new(
        seed: u64,
        notes: Vec<ChangeNote>,
        events: &[EventReport],
        windows: &[Window],
        mut broken: Vec<BrokenReport>,
        time: (Vec<ClusterSample>, Vec<Second>, f64),
        totals: [u64; 2],
    ) -> Self {
        let explained = broken.iter().filter(|broken| broken.limit.is_some()).count() as u64;
        let unexplained = broken.len() as u64 - explained;
        broken.sort_by_key(|broken| (broken.limit.is_some(), broken.id));
        broken.truncate(MAX_LISTED);
        let deviating =
            notes.iter().skip(OPENING_STEPS).filter_map(|note| events.get(note.window)?.deviating_share);
        let least_deviating_share = deviating.reduce(f64::min);
        let mut gathered: BTreeMap<String, (KindReport, Vec<Duration>, Vec<Duration>)> = BTreeMap::new();
        for (index, note) in notes.iter().enumerate() {
            let Some(window) = windows.get(note.window) else { continue };
            let [handed_off, recovered] =
                notes.get(index + 1).map_or(totals, |next| [next.handed_off_before, next.recovered_before]);
            let (kind, stalls, connects) = gathered.entry(note.kind.clone()).or_default();
            kind.kind.clone_from(&note.kind);
            kind.changes += 1;
            kind.broken += window.broken;
            kind.handed_off += handed_off.saturating_sub(note.handed_off_before);
            kind.recovered += recovered.saturating_sub(note.recovered_before);
            kind.unprotected_s += note.unprotected_s;
            kind.protected_after_max_s =
                kind.protected_after_max_s.into_iter().chain(note.protected_after_s).reduce(f64::max);
            stalls.extend_from_slice(&window.stalls);
            connects.extend_from_slice(&window.connects);
        }
        let kinds =
            gathered.into_values().map(|(kind, stalls, connects)| finish(kind, stalls, connects)).collect();
        let (samples, seconds, opened_before_s) = time;
        let stalls = seconds.iter().enumerate().map(|(second, seen)| StallSecond {
            at_s: second as f64 - opened_before_s,
            longest_ms: ms(seen.longest),
            stalls: seen.stalls,
        });
        Self {
            seed,
            steps: notes.len() as u64,
            least_deviating_share,
            kinds,
            broken,
            explained,
            unexplained,
            samples,
            stalls: stalls.collect(),
        }
    }

    /// Returns the number of connections that may break by a documented limit, of `attempted` ones.
    pub const fn allowed(attempted: u64) -> u64 {
        attempted / ONE_BREAK_IN
    }
}

fn ms(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 1e6).round() / 1e3
}

fn finish(kind: KindReport, mut stalls: Vec<Duration>, mut connects: Vec<Duration>) -> KindReport {
    stalls.sort_unstable();
    connects.sort_unstable();
    KindReport {
        stall_p50_ms: percentile(&stalls, 0.5).map(ms),
        stall_p99_ms: percentile(&stalls, 0.99).map(ms),
        stall_max_ms: stalls.last().copied().map(ms),
        connects: connects.len() as u64,
        connect_p50_ms: percentile(&connects, 0.5).map(ms),
        connect_p99_ms: percentile(&connects, 0.99).map(ms),
        connect_max_ms: connects.last().copied().map(ms),
        ..kind
    }
}

impl fmt::Display for ChaosReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "chaos with seed {}: {} steps, always at least {} deviating",
            self.seed,
            self.steps,
            share(self.least_deviating_share)
        )?;
        writeln!(f)?;
        writeln!(
            f,
            "{:<30} {:>7} {:>7} {:>9} {:>9} {:>9} {:>11} {:>11} {:>10} {:>9} {:>11} {:>10}",
            "kind of change",
            "changes",
            "broken",
            "stall p50",
            "stall p99",
            "stall max",
            "connect p99",
            "connect max",
            "handed off",
            "recovered",
            "unprotected",
            "safe after"
        )?;
        for kind in &self.kinds {
            let seconds =
                |value: Option<f64>| value.map_or_else(|| "-".to_owned(), |value| format!("{value:.1} s"));
            writeln!(
                f,
                "{:<30} {:>7} {:>7} {:>9} {:>9} {:>9} {:>11} {:>11} {:>10} {:>9} {:>11} {:>10}",
                kind.kind,
                kind.changes,
                kind.broken,
                millis(kind.stall_p50_ms),
                millis(kind.stall_p99_ms),
                millis(kind.stall_max_ms),
                millis(kind.connect_p99_ms),
                millis(kind.connect_max_ms),
                kind.handed_off,
                kind.recovered,
                seconds(Some(kind.unprotected_s)),
                seconds(kind.protected_after_max_s),
            )?;
        }
        for broken in &self.broken {
            let source = broken.source.map_or_else(|| "not opened".to_owned(), |source| source.to_string());
            let backend = broken.backend.map_or_else(|| "none".to_owned(), |backend| backend.to_string());
            writeln!(
                f,
                "broken: connection {} ({}, {source}, backend {backend}) after {}: {}",
                broken.id,
                broken.kind.as_deref().unwrap_or("connecting"),
                broken.during,
                broken.cause
            )?;
            writeln!(f, "    {}", broken.explanation())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn note(window: usize, kind: &str, handed_off_before: u64) -> ChangeNote {
        ChangeNote { window, kind: kind.to_owned(), handed_off_before, ..ChangeNote::default() }
    }

    fn window(stalls: &[u64], broken: u64) -> Window {
        let stalls = stalls.iter().copied().map(Duration::from_millis).collect();
        Window { stalls, connects: vec![Duration::from_millis(1)], broken }
    }

    #[test]
    fn changes_of_one_kind_are_aggregated() {
        let notes = vec![
            note(1, "kill", 10),
            ChangeNote { unprotected_s: 0.5, protected_after_s: Some(4.0), ..note(2, "join", 30) },
            note(3, "kill", 35),
            ChangeNote { protected_after_s: Some(2.0), ..note(4, "join", 40) },
        ];
        let windows = [
            window(&[9000], 9),
            window(&[1, 300], 1),
            window(&[2], 0),
            window(&[2, 900], 2),
            window(&[3], 0),
        ];
        let mut events = vec![EventReport::default(); 5];
        for (event, share) in events.iter_mut().zip([0.0, 0.1, 0.2, 0.3, 0.6]) {
            event.deviating_share = Some(share);
        }
        let seconds = vec![Second { longest: Duration::from_millis(300), stalls: 2 }; 3];
        let report =
            ChaosReport::new(5, notes, &events, &windows, Vec::new(), (Vec::new(), seconds, 2.5), [47, 0]);
        let [join, kill] = &report.kinds[..] else { panic!("{:?}", report.kinds) };
        assert_eq!((kill.kind.as_str(), kill.changes, kill.broken), ("kill", 2, 3));
        assert_eq!((kill.stall_p50_ms, kill.stall_max_ms), (Some(2.0), Some(900.0)));
        assert_eq!((kill.handed_off, join.handed_off), (20 + 5, 5 + 7));
        assert_eq!((join.unprotected_s, join.protected_after_max_s), (0.5, Some(4.0)));
        assert_eq!(report.least_deviating_share, Some(0.6), "the opening steps do not count");
        assert_eq!((report.stalls[0].at_s, report.stalls[2].longest_ms), (-2.5, 300.0));
        let text = report.to_string();
        assert!(text.contains("seed 5: 4 steps") && text.contains("60.0 %"), "{text}");
    }

    #[test]
    fn unexplained_connection_is_counted_and_listed_among_many_explained_ones() {
        let one = |id| BrokenReport {
            id,
            limit: (id != 250).then_some(Limit::PartitionMerge),
            ..Default::default()
        };
        let broken = (0..300).map(one).collect();
        let report = ChaosReport::new(5, Vec::new(), &[], &[], broken, Default::default(), [0, 0]);
        assert_eq!((report.explained, report.unexplained), (299, 1));
        assert_eq!((report.broken.len(), report.broken[0].id), (MAX_LISTED, 250));
    }

    #[test]
    fn broken_connection_is_listed_with_details() {
        let broken = BrokenReport {
            id: 17,
            kind: Some("half-closed".to_owned()),
            source: "198.18.0.2:4711".parse().ok(),
            backend: Some(3),
            cause: "client: connection reset".to_owned(),
            during: "pause 2 for 3s".to_owned(),
            service: Some("tcp-gue".to_owned()),
            at_s: 12.5,
            age_s: 0.4,
            handshake_s: 0.001,
            faults: vec!["add backend 4".to_owned(), "pause 2 for 3s".to_owned()],
            reset_by: vec!["backend 1".to_owned()],
            limit: Some(Limit::YoungConnection),
        };
        let report = ChaosReport { broken: vec![broken], ..ChaosReport::default() };
        let explanation = "service tcp-gue, at 12.500 s, age 0.400 s, handshake 0.001 s, reset by backend 1, faults: add \
                           backend 4 + pause 2 for 3s; limit young_connection (docs/reference/limits.md#young-connections)";
        assert!(report.to_string().contains(explanation), "{report}");
        assert_eq!(serde_json::to_value(&report).unwrap()["broken"][0]["limit"], "young_connection");
        let line = "broken: connection 17 (half-closed, 198.18.0.2:4711, backend 3) after pause 2 for 3s: client: connection reset";
        assert!(report.to_string().contains(line), "{report}");
    }
}
