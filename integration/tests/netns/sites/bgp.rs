//! Anycast over several sites with BIRD, as docs/set-up/sites.md describes.

use std::time::Duration;

use phalanx::lab::{Action, LabOptions, Topology};
use phalanx_integration::{at, lossless};

fn announced(count: u32, then: &[phalanx::lab::Event]) -> LabOptions {
    LabOptions { topology: Topology::Bgp, ..super::sites(count, then) }
}

#[test]
fn clients_of_a_crashed_site_enter_at_another() {
    let report = lossless(announced(3, &[at(2.0, Action::CrashSite(1))]));
    assert!(
        report.crossings().expect("several sites") > 0.1,
        "the crashed site's clients must cross to another site"
    );
}

#[test]
fn partitioned_sites_serve_their_own_clients() {
    lossless(announced(2, &[at(2.0, Action::CutSite(1, Duration::from_secs(3)))]));
}

#[test]
fn reserve_site_takes_over_from_a_crashed_site() {
    let options = announced(2, &[at(3.0, Action::CrashSite(1))]);
    lossless(LabOptions { reserve_site: Some(2), ..options });
}
