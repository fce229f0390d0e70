use phalanx_admin::{Code, ProblemSeverity, Subject};

use super::*;
use crate::environment::{Channel, Direction, Fault};
use crate::topology::Topology;

/// A problem about a member, and the seconds in which it is listed.
type Listed = (Code, u32, Range<u64>);

const BLOCKED: Code = Code::HandOffsBlocked;

/// Checks a run of 200 s, in which hand-offs to member 2 are blocked from 10 s to 60 s. Each member lists its problems.
fn violations(failures: &[(u64, u64)], members: &[&[Listed]]) -> Vec<String> {
    let start = Instant::now();
    let at = |second| start + Duration::from_secs(second);
    let problem = |(code, member, _): &Listed| ClusterProblem {
        code: code.name().to_owned(),
        severity: ProblemSeverity::Critical,
        seen_by: vec![1],
        subject: Subject::member(*member),
        since_ms: 0,
        detail: "hand-offs to member 2 are blocked".to_owned(),
        remedy: String::new(),
        unreachable_site: None,
        peer: None,
    };
    let sample = |listed: &[Listed], second| Sample {
        at: at(second),
        problems: listed.iter().filter(|(.., when)| when.contains(&second)).map(problem).collect(),
    };
    let samples: Vec<Vec<_>> =
        members.iter().map(|listed| (0..200).map(|second| sample(listed, second)).collect()).collect();
    let fault = Fault::Block(Channel::HandOffs, Direction::In, 2);
    let cause = Cause {
        fault,
        topology: Topology::Routed,
        service: "web".to_owned(),
        vip: [192, 0, 2, 1].into(),
        backend: None,
    };
    let faults = [Injected { cause, active: at(10)..at(60) }];
    let failures = failures.iter().map(|(from, to)| at(*from)..at(*to)).collect();
    Timeline { run: start..at(200), faults: &faults, failures, samples: &samples }.check().1
}

#[test]
fn every_member_must_name_the_cause_within_30_s_of_failures() {
    let (failing, prompt) = ([(10, 30), (33, 60)], [(BLOCKED, 2, 39..60)]);
    assert_eq!(violations(&failing, &[&prompt, &prompt]), [""; 0]);
    assert_eq!(
        violations(&failing, &[&prompt, &[(BLOCKED, 2, 40..60)]]),
        ["clients failed from 10 s to 40 s, and no problem on member 2 named the cause"]
    );
    assert_eq!(violations(&failing, &[&[(BLOCKED, 2, 12..20)]]).len(), 1, "the problem ended too early");
    assert_eq!(violations(&[(10, 30), (40, 60)], &[&[]]), [""; 0], "two short outages");
    assert_eq!(violations(&[(50, 85)], &[&[]]), [""; 0], "a retransmission timer outlasts the fault");
    assert_eq!(violations(&[(100, 130)], &[&[]]).len(), 1, "clients fail without a fault");
}

#[test]
fn another_code_or_subject_names_nothing_and_has_no_cause() {
    for wrong in [(BLOCKED, 3, 12..60), (Code::ReplicationBehind, 2, 12..60)] {
        let found = violations(&[(10, 60)], &[&[wrong]]);
        assert!(matches!(&found[..], [_, last] if last.contains("at 12 s has no cause")), "{found:?}");
    }
    assert_eq!(violations(&[], &[&[(BLOCKED, 2, 5..6)]]).len(), 1, "it precedes the fault");
}

#[test]
fn blocked_hand_offs_explain_no_split_brain_outside_a_lan() {
    let with = |code| violations(&[], &[&[(BLOCKED, 2, 12..60), (code, 2, 12..60)]]);
    assert_eq!(with(Code::MemberIsolated), [""; 0]);
    assert!(matches!(&with(Code::SplitBrain)[..], [only] if only.contains("has no cause")));
}

#[test]
fn problem_may_outlast_its_cause_by_90_s() {
    assert_eq!(violations(&[], &[&[(BLOCKED, 2, 12..151)]]), [""; 0]);
    let found = violations(&[], &[&[(BLOCKED, 2, 12..160)]]);
    assert!(matches!(&found[..], [only] if only.contains("outlasted block-handoffs-in 2")), "{found:?}");
}

#[test]
fn member_that_does_not_respond_is_not_quiet() {
    let start = Instant::now();
    let run = start..start + Duration::from_secs(1);
    assert_eq!(
        Timeline { run, faults: &[], failures: Vec::new(), samples: &[Vec::new()] }.check().1.len(),
        1
    );
}
