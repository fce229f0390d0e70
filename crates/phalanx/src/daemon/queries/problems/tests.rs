use std::sync::Mutex;
use std::time::Instant;

use phalanx_admin::{ChangeLevel, EventKind};
use phalanx_flow::MemberId;
use phalanx_status::{Problems, Severity, condition};

use super::super::metrics::problem_samples;
use super::*;

/// What the list, the metric, the events and the JSON log show of one code.
#[derive(Debug, PartialEq)]
struct Traces {
    listed: usize,
    metric: u64,
    events: Vec<ChangeLevel>,
    log: Vec<String>,
}

fn traces(code: Code, problems: &Problems, log: &std::path::Path) -> Traces {
    let list = problems.list(MemberId(1));
    let samples = problem_samples(&list);
    let events = problems.history().after(None).1;
    let lines = std::fs::read_to_string(log).unwrap();
    let lines = lines.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
    Traces {
        listed: list.iter().filter(|problem| problem.code == code.name()).count(),
        metric: samples
            .iter()
            .filter(|sample| sample.labels[0] == code.name())
            .map(|sample| sample.value)
            .sum(),
        events: events
            .iter()
            .filter(|event| event.kind == EventKind::Problem && event.code.as_deref() == Some(code.name()))
            .map(|event| event.level)
            .collect(),
        log: lines
            .filter(|line| line["code"] == code.name())
            .map(|line| format!("{} {}", line["target"].as_str().unwrap(), line["message"].as_str().unwrap()))
            .collect(),
    }
}

#[test]
fn every_code_begins_and_ends_in_the_list_the_log_the_events_and_the_metric() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt().with_writer(Mutex::new(log.reopen().unwrap()));
    let _logging = tracing::subscriber::set_default(subscriber.json().flatten_event(true).finish());
    let began = format!("{} something is wrong", module_path!());
    let ended = "phalanx_status::notices problem resolved".to_owned();
    for &code in Code::ALL {
        let problems = Problems::default();
        let reporter = problems.reporter();
        let definition = code.definition();
        let mut now = Instant::now();
        reporter.report(now, [condition!(code, Severity::Warning, "something is wrong", "the cause")]);
        assert_eq!(traces(code, &problems, log.path()).listed, usize::from(definition.raise_after.is_zero()));

        now += definition.raise_after;
        problems.handle_timeout(now);
        let raised =
            Traces { listed: 1, metric: 1, events: vec![ChangeLevel::Warning], log: vec![began.clone()] };
        assert_eq!(traces(code, &problems, log.path()), raised, "{code:?}");
        assert_eq!(problems.history().after(None).1[0].severity, Some(definition.severity));
        let lines = std::fs::read_to_string(log.path()).unwrap();
        let line: serde_json::Value = serde_json::from_str(lines.lines().last().unwrap()).unwrap();
        assert_eq!(line["severity"], definition.severity.as_str());

        reporter.report(now, []);
        assert_eq!(
            traces(code, &problems, log.path()).listed,
            usize::from(!definition.clear_after.is_zero())
        );
        problems.handle_timeout(now + definition.clear_after);
        let events = vec![ChangeLevel::Warning, ChangeLevel::Info];
        let resolved = Traces { listed: 0, metric: 0, events, log: vec![began.clone(), ended.clone()] };
        assert_eq!(traces(code, &problems, log.path()), resolved, "{code:?}");
    }
}
