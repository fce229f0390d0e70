//! The report and the scenario files of `phalanx lab`.

use phalanx::lab::affinity::AffinityReport;
use phalanx::lab::chaos_report::{BrokenReport, ChaosReport};
use phalanx::lab::{Report, scenario};

use super::inventory::{JsonField, assert_kept};

/// The releases' inventories list the [`JsonField`]s of the output of `phalanx lab --json`.
#[test]
fn released_report_fields_are_serialised() {
    let broken = BrokenReport {
        id: 1,
        kind: None,
        source: None,
        backend: None,
        cause: String::new(),
        during: String::new(),
    };
    let chaos = ChaosReport {
        kinds: vec![Default::default()],
        broken: vec![broken],
        samples: vec![Default::default()],
        stalls: vec![Default::default()],
        ..ChaosReport::default()
    };
    let report = Report {
        crossed: Some(0),
        events: vec![Default::default()],
        affinity: Some(AffinityReport {
            split_clients: [[192, 0, 2, 1].into()].into(),
            ..Default::default()
        }),
        chaos: Some(chaos),
        ..Report::default()
    };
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
