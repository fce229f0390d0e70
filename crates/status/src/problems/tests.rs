use super::*;
use crate::condition;

const SECOND: Duration = Duration::from_secs(1);

fn found(code: Code, severity: Severity, detail: &str) -> Condition {
    condition!(code, severity, "summary", detail)
}

fn events(problems: &Problems) -> Vec<String> {
    problems.history().latest().into_iter().map(|change| change.text).collect()
}

#[test]
fn detector_cannot_end_the_problem_of_another() {
    let problems = Problems::default();
    let [routes, demotion] = [(); 2].map(|()| problems.reporter());
    let now = Instant::now();
    routes.report(now, [found(Code::BackendsUnreachable, Severity::NotReady, "no route")]);
    demotion.report(now, [found(Code::BackendsUnreachable, Severity::NotReady, "demoted")]);
    demotion.report(now, []);
    assert_eq!(problems.of(Severity::NotReady), ["no route"]);
    routes.report(now, []);
    assert_eq!(problems.of(Severity::NotReady), [""; 0]);
}

#[test]
fn problem_keeps_its_start_and_only_changes_are_recorded() {
    let problems = Problems::default();
    let reporter = problems.reporter();
    let report = |severity, detail| {
        reporter.report(Instant::now(), [found(Code::InterfaceUnavailable, severity, detail)]);
        problems.list(MemberId(7)).remove(0)
    };
    let first = report(Severity::Warning, "no carrier");
    std::thread::sleep(Duration::from_millis(2));
    report(Severity::Warning, "no carrier");
    let second = report(Severity::NotReady, "down");
    assert_eq!([first.severity, second.severity], [ProblemSeverity::Warning, ProblemSeverity::Critical]);
    assert_eq!((second.since_ms, &second.seen_by[..]), (first.since_ms, &[7][..]));
    assert_eq!(events(&problems), ["no carrier", "down"]);
}

#[test]
fn brief_outage_is_a_warning_and_becomes_critical_without_another_report() {
    let problems = Problems::default();
    let start = Instant::now();
    let outage = found(Code::ServiceFailsOpen, Severity::Warning, "down").critical_unless_brief();
    problems.reporter().report(start, [outage]);
    let severities = [0, 7, 8, 9].map(|second| {
        problems.handle_timeout(start + SECOND * second);
        problems.list(MemberId(1))[0].severity.as_str()
    });
    assert_eq!(severities, ["warning", "warning", "critical", "critical"]);
    assert_eq!(events(&problems), ["down"; 2]);
}

#[test]
fn member_that_is_not_ready_has_only_a_warning_while_its_clients_are_served() {
    let problems = Problems::default();
    let demoted = found(Code::BackendsUnreachable, Severity::NotReady, "demoted").while_clients_are_served();
    problems.reporter().report(Instant::now(), [demoted]);
    assert_eq!(problems.of(Severity::NotReady), ["demoted"]);
    assert_eq!(problems.list(MemberId(1))[0].severity, ProblemSeverity::Warning);
}

#[test]
fn conditions_with_one_code_and_subject_are_matched_by_their_details() {
    let problems = Problems::default();
    let reporter = problems.reporter();
    for details in [&["a", "b"][..], &["c", "b", "a"], &["d", "b"], &["b"]] {
        reporter
            .report(Instant::now(), details.iter().map(|one| found(Code::NoNextHop, Severity::Warning, one)));
    }
    let resolved = "resolved: summary (this member)";
    assert_eq!(events(&problems), ["a", "b", "c", resolved, "d", resolved]);
    assert_eq!(problems.of(Severity::Warning), ["b"]);
}

#[test]
fn delays_decide_when_a_condition_is_a_problem() {
    // One sample per second.
    for (raise_after, clear_after, samples, expected) in [
        (0, 0, ".x.xx.", ".x.xx."),
        (2, 0, "xx.xxxx.", ".....xx."),
        (0, 2, "x.x....", "xxxxx.."),
        (3, 2, "xx.x....", "...xxx.."),
        (3, 2, "xxx.....", "........"),
    ] {
        let problems = Problems::default();
        let reporter = problems.reporter();
        let start = Instant::now();
        let step = |(second, sample): (u32, char)| {
            let condition = found(Code::HostSetup, Severity::Warning, "wrong")
                .raise_after(SECOND * raise_after)
                .clear_after(SECOND * clear_after);
            reporter.report(start + SECOND * second, (sample == 'x').then_some(condition));
            if problems.has(Code::HostSetup, &Subject::default()) { 'x' } else { '.' }
        };
        assert_eq!((0..).zip(samples.chars()).map(step).collect::<String>(), expected, "{samples}");
        assert_eq!(events(&problems).is_empty(), !expected.contains('x'), "{samples}");
    }
}

#[test]
fn occurrence_is_a_problem_until_its_last_recurrence_has_aged() {
    let problems = Problems::default();
    let reporter = problems.reporter();
    let start = Instant::now();
    for (seconds, detail) in [(0, "80 ms"), (30, "90 ms")] {
        let slow = found(Code::PeerSlow, Severity::Warning, detail).with_changing_figures();
        reporter.report_once(start + SECOND * seconds, slow);
    }
    problems.handle_timeout(start + SECOND * 89);
    assert_eq!(problems.of(Severity::Warning), ["90 ms"]);
    problems.handle_timeout(start + SECOND * 90);
    assert_eq!(events(&problems), ["80 ms", "resolved: summary (this member)"]);
}

#[test]
fn occurrences_with_different_details_are_separate_problems() {
    let problems = Problems::default();
    let reporter = problems.reporter();
    let start = Instant::now();
    for (seconds, detail) in [(0, "member 2"), (10, "member 3"), (20, "member 2"), (30, "member 3")] {
        let timeout = found(Code::TransferIncomplete, Severity::Warning, detail);
        reporter.report_once(start + SECOND * seconds, timeout);
    }
    assert_eq!(events(&problems), ["member 2", "member 3"]);
    problems.handle_timeout(start + SECOND * 80);
    assert_eq!(problems.of(Severity::Warning), ["member 3"]);
}

#[test]
fn occurrences_beyond_the_limit_wait_for_room() {
    let problems = Problems::default();
    let reporter = problems.reporter();
    let start = Instant::now();
    let occur = |at, number: usize| {
        reporter.report_once(at, found(Code::TransferIncomplete, Severity::Warning, &number.to_string()));
    };
    for number in (0..3).flat_map(|_| 0..=MAX_OCCURRENCES) {
        occur(start, number);
    }
    assert_eq!(events(&problems).len(), MAX_OCCURRENCES);
    problems.handle_timeout(start + SECOND * 60);
    occur(start + SECOND * 60, MAX_OCCURRENCES);
    assert_eq!(problems.of(Severity::Warning), [MAX_OCCURRENCES.to_string()]);
}

#[test]
fn pause_replaces_the_problems_that_began_with_it_until_they_outlast_it() {
    let problems = Problems::default();
    let reporter = problems.reporter();
    let start = Instant::now();
    let report = |seconds, details: &[&str]| {
        let conditions = details.iter().map(|one| found(Code::SplitBrain, Severity::Warning, one).at_once());
        reporter.report(start + SECOND * seconds, conditions);
        problems.of(Severity::Warning)
    };
    report(0, &["before"]);
    assert_eq!(report(4, &["before", "during"]), ["before", "during"]);
    problems.handle_pause(LatestPause {
        peer: Some(MemberId(2)),
        ended: start + SECOND * 5,
        length: SECOND * 3,
    });
    assert_eq!(report(6, &["before", "during", "after"]), ["before"]);
    assert_eq!(report(14, &["before", "during", "after"]), ["before"]);
    assert_eq!(report(15, &["before", "after"]), ["before", "after"]);
    assert_eq!(events(&problems), ["before", "during", "resolved: summary (this member)", "after"]);
}

#[test]
fn impediment_ignores_the_delays_and_pauses_of_its_problem() {
    let problems = Problems::default();
    let reporter = problems.impeding_reporter(Impediment::HandOffs);
    let (now, impediments) = (Instant::now(), problems.impediments());
    problems.handle_pause(LatestPause { peer: None, ended: now, length: Duration::from_secs(1) });
    reporter.report(now, [found(Code::HandOffsBlocked, Severity::Warning, "one peer")]);
    assert!(!impediments.has(Impediment::HandOffs));
    reporter.report(now, [found(Code::HandOffsBlocked, Severity::NotReady, "all peers")]);
    assert_eq!(problems.of(Severity::NotReady), [""; 0]);
    assert_eq!(impediments.reasons(), ["all peers"]);
    assert!(impediments.has(Impediment::HandOffs) && !impediments.has(Impediment::Host));
    reporter.report(now, []);
    assert_eq!(impediments.reasons(), [""; 0]);
}

/// The condition about the host for the name `host`, and otherwise about its backend in the service with this name.
fn unhealthy(name: &str) -> Condition {
    let backend: phalanx_forwarder::BackendKey = "10.0.2.21:8080".parse().unwrap();
    let subject =
        if name == "host" { Subject::host(backend.address) } else { Subject::backend(name, backend) };
    condition!((Code::BackendUnhealthy, subject), Severity::Warning, "down", name).raise_after(2 * SECOND)
}

#[test]
fn problems_of_a_host_and_of_its_backends_replace_each_other_without_an_end() {
    const HOST_IS_UP: &str = "resolved: down (backend 10.0.2.21)";
    const WEB_IS_UP: &str = "resolved: down (backend 10.0.2.21:8080 of service web)";
    // Each word is the report of one second.
    for (reported, listed, expected) in [
        ("web web web host host host -", "- - web web web host -", &["web", "host", HOST_IS_UP][..]),
        ("host host host web web web -", "- - host host host web -", &["host", "web", WEB_IS_UP]),
        ("host host host web -", "- - host host -", &["host", HOST_IS_UP]),
        ("web web web host web", "- - web web web", &["web"]),
        ("web web web api -", "- - web - -", &["web", WEB_IS_UP]),
    ] {
        let problems = Problems::default();
        let reporter = problems.reporter();
        let start = Instant::now();
        let mut lists = Vec::new();
        for (second, name) in (0..).zip(reported.split(' ')) {
            reporter.report(start + second * SECOND, (name != "-").then(|| unhealthy(name)));
            let details = problems.of(Severity::Warning);
            lists.push(if details.is_empty() { "-".to_owned() } else { details.join("+") });
        }
        assert_eq!(lists.join(" "), listed, "{reported}");
        assert_eq!(events(&problems), expected, "{reported}");
    }
}

#[test]
fn problem_that_replaces_another_keeps_its_age() {
    for (first, second, is_as_old) in [("host", "web", true), ("web", "host", true), ("web", "api", false)] {
        let problems = Problems::default();
        let reporter = problems.reporter();
        let [before, after] = [first, second].map(|name| {
            std::thread::sleep(Duration::from_millis(5));
            reporter.report(Instant::now(), [unhealthy(name).at_once()]);
            lock(&reporter.detector.tracked).last().map(|one| one.since_ms)
        });
        assert_eq!(before == after, is_as_old, "{first} and {second}");
    }
}

#[test]
fn problem_whose_fault_remains_is_not_called_resolved() {
    let problems = Problems::default();
    let reporter = problems.reporter();
    let excuse = |ended: &Condition| Some(format!("{} is drained", ended.detail));
    reporter.report_with_excuses(Instant::now(), [unhealthy("web").at_once()], excuse);
    reporter.report_with_excuses(Instant::now(), [], excuse);
    assert_eq!(events(&problems), ["web", "web is drained"]);
}
