//! The report and the scenario files of `phalanx lab`.

use phalanx::lab::affinity::AffinityReport;
use phalanx::lab::chaos_report::{BrokenReport, ChaosReport};
use phalanx::lab::draw::{Resource, ResourceReport, ServiceReport};
use phalanx::lab::environment::{FaultReport, ProblemCheck};
use phalanx::lab::{Report, scenario};

use super::inventory::{JsonField, assert_kept};

/// Entries are the [`JsonField`]s of the output of `phalanx lab --json`.
#[test]
fn released_report_fields_are_serialised() {
    let broken = BrokenReport {
        faults: vec![String::new()],
        reset_by: vec![String::new()],
        ..BrokenReport::default()
    };
    let chaos = ChaosReport {
        kinds: vec![Default::default()],
        broken: vec![broken],
        samples: vec![Default::default()],
        stalls: vec![Default::default()],
        ..ChaosReport::default()
    };
    let fault = FaultReport {
        at_s: 0.0,
        what: String::new(),
        clients_failed_s: 0.0,
        named_after_s: Some(0.0),
        outlasted_by_s: 0.0,
        codes: [String::new()].into(),
    };
    let service = ServiceReport { name: String::new(), attempted: 0, broken: 0, lost_with_server: 0 };
    let resources = [Resource::Memory, Resource::Descriptors, Resource::StateDirectory]
        .map(|resource| ResourceReport { member: 1, resource, quarters: [0; 4] });
    let mut report = Report {
        crossed: Some(0),
        events: vec![Default::default()],
        affinity: Some(AffinityReport {
            split_clients: [[192, 0, 2, 1].into()].into(),
            ..Default::default()
        }),
        chaos: Some(chaos),
        drawn_services: vec![service],
        resources: resources.into(),
        failovers: vec![Default::default()],
        problem_check: Some(ProblemCheck { responses: 0, faults: vec![fault] }),
        ..Report::default()
    };
    report.events[0].withdrawn_ms = Some(0.0);
    let report = serde_json::to_value(report).expect("JSON");
    let controls = ["lab other integer", "lab chaos.kinds[].other integer", "lab broken string"];
    assert_kept("lab-report", &controls, |entry| {
        let mut field = JsonField::parse(entry);
        // The report above has every optional field.
        field.types.retain(|kind| *kind != "absent");
        field.check(&report)
    });
}

/// Entries are events of a scenario file, as in a TOML inline table.
#[test]
fn released_scenario_events_are_accepted() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    assert_kept("lab-scenario", &["at = \"5s\", do = \"other\", target = 2"], |entry| {
        std::fs::write(file.path(), format!("event = [{{ {entry} }}]")).expect("write");
        scenario::read(file.path()).map(drop).map_err(|error| format!("{error:#}"))
    });
}
