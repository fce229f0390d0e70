//! The lab's upgrade scenario: hundreds of connections, of which a third depend on their records. The lab also checks that
//! both releases hash a connection to the same backend.

use phalanx_integration::{
    assert_every_member_was_upgraded, at, deviating, lossless_with_a_third_deviating, site,
};
use phalanx_lab::network::Topology;
use phalanx_lab::{LabAction, LabOptions};

use super::previous;

fn there_and_back() -> LabOptions {
    let events = [at(2.0, LabAction::Upgrade(None)), at(3.0, LabAction::Downgrade(None))];
    LabOptions { upgrade_from: Some(previous()), catalog: true, idle: 100, ..site(400, &deviating(&events)) }
}

#[test]
fn ecmp_with_dsr_breaks_nothing() {
    assert_every_member_was_upgraded(&lossless_with_a_third_deviating(there_and_back()));
}

#[test]
fn pair_with_source_nat_breaks_nothing() {
    let method = Some(phalanx_flow::Method::Snat);
    let options = LabOptions { members: 2, topology: Topology::Arp, method, ..there_and_back() };
    assert_every_member_was_upgraded(&lossless_with_a_third_deviating(options));
}
