//! Runs clients against a model of the half-open table, one second at a time.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use phalanx_admin::Handshakes;
use phalanx_flow::{BackendId, FlowFlags, FlowKey, FlowState, Method, Record};
use phalanx_forwarder::{BackendKey, ServiceKey};

use super::*;

const WEB: ServiceKey =
    ServiceKey { address: IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), port: 80, protocol: 6 };

#[derive(Clone, Copy)]
enum Client {
    Served,
    /// Retransmits its SYN once.
    Patient,
    /// Sends one SYN, always from the same address.
    Hasty,
    /// Sends one SYN from a new address.
    Forged,
    /// Sends one SYN to a new port.
    Scanner,
}
use Client::{Forged, Hasty, Patient, Scanner, Served};

struct Member {
    start: Instant,
    second: u64,
    flows: u32,
    half_open_timeout: u64,
    has_affinity: bool,
    is_in_use: bool,
    /// Each half-open record, with the second of its first SYN and whether that is retransmitted.
    table: HashMap<FlowKey, (Record, u64, bool)>,
    established: HashSet<FlowKey>,
    watcher: Watcher,
    ledger: Ledger,
}

fn backend(number: u8) -> BackendKey {
    IpAddr::from([10, 0, 2, number]).into()
}

fn backends(numbers: &[u8]) -> Option<Diagnosis> {
    Some(Diagnosis::Backends(numbers.iter().copied().map(backend).collect()))
}

impl Member {
    fn new() -> Self {
        let (table, established, watcher, ledger) = Default::default();
        let start = crate::test_epoch();
        let (has_affinity, is_in_use) = (false, true);
        Self {
            start,
            second: 0,
            flows: 0,
            half_open_timeout: 10,
            has_affinity,
            is_in_use,
            table,
            established,
            watcher,
            ledger,
        }
    }

    fn record(&mut self, number: u8, client: Client) -> Record {
        self.flows += 1;
        let source =
            if matches!(client, Forged) { Ipv4Addr::from_bits(self.flows) } else { Ipv4Addr::LOCALHOST };
        let port = if matches!(client, Scanner) { self.flows as u16 } else { WEB.port };
        Record {
            key: FlowKey::new(6, (source.into(), self.flows as u16), (WEB.address, port)).unwrap(),
            backend: BackendId::new(backend(number).address, Method::L2, 0),
            created_at: 1,
            update: 0,
            state: FlowState::HalfOpen,
            flags: FlowFlags::default(),
            idle_ms: 0,
            block: 0,
        }
    }

    /// Lets a second pass, in which each entry begins that many handshakes with a backend. Returns the verdict.
    fn step(&mut self, clients: &[(u8, Client, u32)]) -> Option<Diagnosis> {
        self.second += 1;
        let (second, timeout) = (self.second, self.half_open_timeout);
        self.table.retain(|key, (_, began, _)| second < *began + timeout && !self.established.contains(key));
        let mut outcomes = Vec::new();
        for &(number, client, count) in clients {
            for _ in 0..count {
                // Every handshake is still open at the first scan.
                let record = self.record(number, client);
                self.table.insert(record.key, (record, second, matches!(client, Patient)));
                if matches!(client, Served) {
                    self.established.insert(record.key);
                    outcomes.push(((WEB, backend(number)), Tally::completed(1)));
                }
            }
        }
        let records = self.table.values().map(|(record, began, retransmits)| {
            let idle = (second - began).saturating_sub((*retransmits).into());
            Record { idle_ms: 1000 * idle as u32, ..*record }
        });
        let now = self.start + Duration::from_secs(second);
        let failed = self.watcher.handle_scan(now, records, |key| self.established.contains(key));
        let failed =
            failed.iter().map(|(record, how)| ((WEB, BackendKey::of(&record.backend)), Tally::failed(*how)));
        self.ledger.update(second, outcomes.into_iter().chain(failed), |_| Some(self.is_in_use));
        judge(&self.evidence(), self.has_affinity).filter(|_| self.ledger.suspects().contains(&WEB))
    }

    fn evidence(&self) -> Vec<(BackendKey, Evidence)> {
        self.ledger.evidence([WEB]).into_iter().map(|((_, backend), evidence)| (backend, evidence)).collect()
    }

    /// Repeats [`Self::step`] with clients in every `period`-th second, and returns the first verdict.
    fn run(&mut self, seconds: u64, period: u64, clients: &[(u8, Client, u32)]) -> Option<Diagnosis> {
        (0..seconds).find_map(|second| self.step(if second % period == 0 { clients } else { &[] }))
    }
}

#[test]
fn each_handshake_is_counted_once_by_its_outcome() {
    for half_open_timeout in [2, 10, 30] {
        let mut member = Member { half_open_timeout, ..Member::new() };
        member.step(&[(1, Served, 5), (1, Patient, 3), (1, Hasty, 2), (1, Forged, 4)]);
        assert_eq!(member.run(50, 1, &[]), None, "one burst is no problem");
        let expected = Handshakes { completed: 5, retried: 3, abandoned: 6 };
        assert_eq!(
            member.ledger.last_minute().map(|(_, tally)| tally.handshakes()).collect::<Vec<_>>(),
            [expected]
        );
        member.run(20, 1, &[]);
        assert_eq!(member.ledger.last_minute().count(), 0);
        assert_eq!(member.ledger.totals()[&(WEB, backend(1))], expected);
    }
}

#[test]
fn excused_handshakes_never_fail_however_late_the_next_scan_is() {
    let mut member = Member { half_open_timeout: 64, ..Member::new() };
    member.step(&[(1, Patient, 5)]);
    member.watcher.excuse_open();
    member.second += 20;
    member.step(&[(1, Patient, 2)]);
    member.run(70, 1, &[]);
    assert_eq!(
        member.ledger.totals()[&(WEB, backend(1))],
        Handshakes { completed: 0, retried: 2, abandoned: 0 }
    );
}

#[test]
fn udp_flows_and_recovered_connections_have_no_handshake() {
    let syn = Member::new().record(1, Served);
    assert!(is_opening(&syn));
    assert!(!is_opening(&Record { flags: FlowFlags(FlowFlags::RECOVERED), ..syn }));
    assert!(!is_opening(&Record { key: FlowKey { protocol: 17, ..syn.key }, ..syn }));
}

#[test]
fn outage_is_found_within_25_s_at_any_rate_and_forgotten_within_55_s() {
    for client in [Patient, Hasty] {
        for (count, period) in [(100, 1), (1, 1), (1, 5)] {
            for (other, expected) in [(client, Some(Diagnosis::Service)), (Served, backends(&[1]))] {
                let mut member = Member::new();
                assert_eq!(member.run(60, period, &[(1, Served, count), (2, Served, count)]), None);
                assert_eq!(member.run(25, period, &[(1, client, count), (2, other, count)]), expected);
                (0..54).for_each(|_| drop(member.step(&[])));
                assert_eq!(member.step(&[]), None);
            }
        }
    }
}

#[test]
fn lone_syns_count_only_against_a_backend_whose_siblings_have_few() {
    let run = |clients: &[_]| Member::new().run(100, 1, clients);
    assert_eq!(run(&[(1, Forged, 1), (2, Served, 1)]), backends(&[1]));
    for noise in [Forged, Scanner] {
        assert_eq!(run(&[(1, noise, 20), (2, noise, 20)]), None);
        assert_eq!(run(&[(1, noise, 20), (2, noise, 20), (2, Served, 1)]), None);
    }
    assert_eq!(run(&[(1, Hasty, 20), (2, Hasty, 20), (2, Served, 1)]), None, "a flood from one address");
    assert_eq!(run(&[(1, Forged, 20), (2, Forged, 20), (1, Patient, 1), (2, Served, 1)]), backends(&[1]));
}

#[test]
fn with_affinity_only_retransmissions_count_against_a_backend() {
    for (client, expected) in [(Hasty, None), (Scanner, None), (Patient, backends(&[1]))] {
        let mut member = Member { has_affinity: true, ..Member::new() };
        assert_eq!(member.run(60, 1, &[(1, client, 5), (2, Served, 5)]), expected);
    }
}

#[test]
fn a_few_served_clients_do_not_hide_an_outage_and_a_few_failures_are_none() {
    assert_eq!(Member::new().run(25, 1, &[(1, Patient, 20), (1, Served, 1)]), Some(Diagnosis::Service));
    assert_eq!(Member::new().run(100, 1, &[(1, Patient, 1), (1, Served, 5)]), None);
}

#[test]
fn handshakes_that_complete_only_after_they_have_failed_are_an_outage() {
    let mut member = Member::new();
    let verdict = (0..25).find_map(|_| {
        let late = member.table.iter().filter(|(_, (_, began, _))| began + 6 == member.second);
        let late: Vec<FlowKey> = late.map(|(key, _)| *key).collect();
        let completed = std::iter::once(((WEB, backend(1)), Tally::completed(late.len() as u64)));
        member.ledger.update(member.second, completed, |_| Some(true));
        member.established.extend(late);
        // The verdict must last beyond the first seconds, in which nothing completes.
        member.step(&[(1, Patient, 20)]).filter(|_| member.second > 20)
    });
    assert_eq!(verdict, Some(Diagnosis::Service));
}

#[test]
fn short_interruption_is_no_problem() {
    let mut member = Member::new();
    assert_eq!(member.run(4, 1, &[(1, Patient, 50)]).or_else(|| member.run(60, 1, &[])), None);
}

#[test]
fn failures_before_a_backend_was_out_of_use_are_no_evidence() {
    let mut member = Member::new();
    assert!(member.run(25, 1, &[(1, Patient, 5)]).is_some());
    member.is_in_use = false;
    assert_eq!(member.run(5, 1, &[]), None);
    member.is_in_use = true;
    assert_eq!(member.run(60, 1, &[]), None);
}

#[test]
fn members_together_know_what_none_knows_alone() {
    let mut members = [Member::new(), Member::new(), Member::new()];
    for second in 0..20 {
        for (position, member) in members.iter_mut().enumerate() {
            let clients: &[_] = if second == 4 * position { &[(1, Patient, 1), (2, Served, 1)] } else { &[] };
            assert_eq!(member.step(clients), None);
        }
    }
    assert_eq!(judge(&members.iter().flat_map(Member::evidence).collect::<Vec<_>>(), false), backends(&[1]));
}

/// Returns the first verdict of [`judge_share`] in a minute of these clients.
fn share(member: &mut Member, clients: &[(u8, Client, u32)]) -> Option<Diagnosis> {
    (0..60).find_map(|_| {
        assert_eq!(member.step(clients), None, "it is no outage");
        judge_share(&member.evidence(), member.has_affinity)
            .filter(|_| member.ledger.suspects().contains(&WEB))
    })
}

#[test]
fn twentieth_of_the_real_clients_is_a_problem_and_noise_is_none() {
    let service = Some(Diagnosis::Service);
    for (case, clients, expected) in [
        ("half of one backend's", &[(1, Patient, 2), (1, Served, 2), (2, Served, 4)][..], backends(&[1])),
        ("with short timeouts", &[(1, Hasty, 2), (1, Served, 2), (2, Served, 4)], backends(&[1])),
        (
            "a twentieth",
            &[(1, Patient, 1), (2, Patient, 1), (1, Served, 19), (2, Served, 19)],
            service.clone(),
        ),
        ("of the only backend", &[(1, Patient, 1), (1, Served, 5)], service),
        ("a fortieth", &[(1, Patient, 1), (1, Served, 19), (2, Served, 20)], None),
        ("a flood from one address", &[(1, Hasty, 9), (2, Hasty, 9), (1, Served, 5), (2, Served, 5)], None),
        ("a flood with equal tuples", &[(1, Forged, 20), (1, Patient, 1), (1, Served, 5)], None),
        ("a scan", &[(1, Scanner, 5), (1, Served, 5), (2, Served, 5)], None),
    ] {
        assert_eq!(share(&mut Member::new(), clients), expected, "{case}");
    }
    let mut sticky = Member { has_affinity: true, ..Member::new() };
    assert_eq!(
        share(&mut sticky, &[(1, Hasty, 2), (1, Served, 2), (2, Served, 4)]),
        None,
        "one address has one backend"
    );
}

#[test]
fn outage_of_all_backends_does_not_single_out_one_with_few_earlier_clients() {
    let mut member = Member::new();
    member.step(&[(1, Served, 11), (2, Served, 2), (3, Served, 10)]);
    let outage = [(1, Patient, 3), (2, Patient, 3), (3, Patient, 3)];
    assert_eq!(share(&mut member, &outage), Some(Diagnosis::Service));
}

#[test]
fn share_is_not_judged_by_two_short_interruptions_or_old_failures() {
    let mut member = Member::new();
    for second in 0..60 {
        let is_interrupted = [10, 11, 30, 31].contains(&second);
        member.step(&[(1, Served, 5), (1, Patient, if is_interrupted { 20 } else { 0 })]);
        assert_eq!(judge_share(&member.evidence(), false), None);
    }
    assert!(share(&mut member, &[(1, Patient, 5), (1, Served, 5)]).is_some());
    member.run(17, 1, &[(1, Served, 5)]);
    assert_eq!(judge_share(&member.evidence(), false), None);
}

#[test]
fn manual_says_how_long_a_problem_outlasts_its_cause() {
    let [.., longest] = diagnosis::SPANS;
    for code in [crate::problems::Code::ServiceHandshakesFail, crate::problems::Code::BackendHandshakesFail] {
        let definition = code.definition();
        // A handshake fails after 4 s, and the members scan and judge within another 3 s.
        let limit = longest + 7 + definition.clear_after.as_secs();
        assert!(
            definition
                .details
                .contains(&format!("last {longest} s, so a warning can remain until {limit} s"))
        );
    }
}
