//! The metrics and verdicts from their registry, and the drop reasons from the comments of their enum.

use std::path::Path;

use anyhow::{Result, ensure};
use phalanx_admin::metrics::{ALL, MetricKind, VERDICTS};
use phalanx_forwarder::Drop;
use phalanx_forwarder::counters::OUTCOME_NAMES;

use super::Parts;
use super::doc_comments::items;
use super::markdown::{code_list, sentence, table};
use super::source_scan::crate_source;

pub(super) fn parts(crates: &Path) -> Result<Parts> {
    let mut metrics = ALL.to_vec();
    metrics.sort_by_key(|metric| metric.name);
    let metrics = metrics.iter().map(|metric| {
        let (suffix, kind) =
            if metric.kind == MetricKind::Counter { ("_total", "Counter") } else { ("", "Gauge") };
        let labels = if metric.labels.is_empty() {
            String::new()
        } else {
            format!(" by {}", code_list(metric.labels))
        };
        let meaning = format!("*{kind}*{labels}. {} {}", sentence(metric.help), metric.details);
        [format!("`{}{suffix}`", metric.name), meaning]
    });

    let names: Vec<&str> = VERDICTS.iter().map(|(name, _)| *name).collect();
    ensure!(
        names == OUTCOME_NAMES,
        "crates/admin/src/metrics.rs: VERDICTS must explain {OUTCOME_NAMES:?}, in this order"
    );
    let verdicts = VERDICTS.iter().map(|(name, meaning)| [format!("`{name}`"), (*meaning).to_owned()]);

    let drops = items(&crate_source(&crates.join("forwarder")), "pub enum Drop")?;
    ensure!(drops.len() == Drop::ALL.len(), "Drop::ALL must list each variant of Drop");
    let reasons =
        Drop::ALL.iter().zip(drops).map(|(reason, drop)| [format!("`{}`", reason.name()), drop.text]);
    let mut reasons: Vec<_> = reasons.collect();
    reasons.sort();
    Ok(Parts::from([
        ("metrics".to_owned(), table(["name", "type, labels and meaning"], metrics)),
        ("verdicts".to_owned(), table(["verdict", "meaning"], verdicts)),
        ("drops".to_owned(), table(["reason", "meaning"], reasons)),
    ]))
}
