//! BIRD tells each site's router where packets may enter, as docs/operating/sites.md says.

use std::time::Duration;

use phalanx::lab::{Action, LabOptions, Topology};
use phalanx_integration::{at, lossless};

fn announced(count: u32, then: &[phalanx::lab::Event]) -> LabOptions {
    LabOptions { topology: Topology::Bgp, ..super::sites(count, then) }
}

#[test]
fn when_a_site_dies_its_clients_enter_at_another_that_announces_the_address() {
    let report = lossless(announced(3, &[at(2.0, Action::CrashSite(1))]));
    assert!(report.crossings().expect("several sites") > 0.1, "they had to");
}

#[test]
fn two_sites_are_cut_off_from_each_other_and_each_serves_its_own_clients() {
    lossless(announced(2, &[at(2.0, Action::CutSite(1, Duration::from_secs(3)))]));
}

#[test]
fn a_site_in_reserve_gets_packets_once_the_other_one_is_gone() {
    let options = announced(2, &[at(3.0, Action::CrashSite(1))]);
    lossless(LabOptions { reserve_site: Some(2), ..options });
}
