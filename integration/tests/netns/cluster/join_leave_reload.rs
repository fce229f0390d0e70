//! Graceful joins, and the negative controls of the leave and the upgrade in `each_change::ecmp`.

use phalanx_integration::{
    at, deviating, lossless_with_a_third_deviating, lossy, site, without_pins, without_replication,
};
use phalanx_lab::{LabAction, LabOptions, Topology};

const CONNECTIONS: u32 = 600;

fn join_one() -> LabOptions {
    site(CONNECTIONS, &deviating(&[at(2.0, LabAction::Join(None))]))
}

#[test]
fn join_breaks_nothing() {
    lossless_with_a_third_deviating(LabOptions { topology: Topology::Routed, ..join_one() });
}

/// Kills a member soon after a join. This shows that the new member has received its records, and does not just hand
/// packets to their previous holders.
fn join_and_kill() -> LabOptions {
    site(CONNECTIONS, &deviating(&[at(2.0, LabAction::Join(None)), at(7.0, LabAction::Kill(1))]))
}

#[test]
fn kill_after_join_breaks_nothing() {
    lossless_with_a_third_deviating(join_and_kill());
}

#[test]
fn kill_after_join_breaks_connections_without_replication() {
    lossy(without_replication(join_and_kill()));
}

fn leave_one() -> LabOptions {
    site(CONNECTIONS, &deviating(&[at(2.0, LabAction::Leave(2))]))
}

#[test]
fn leave_breaks_connections_without_replication() {
    lossy(without_replication(leave_one()));
}

fn upgrade() -> LabOptions {
    LabOptions {
        // On a busy machine, a restarted member must not give up on its seeds. If it formed its own cluster, it could
        // not ask the others for records, and deviating connections would break.
        cluster_lines: "bootstrap_wait = \"5s\"".to_owned(),
        ..site(CONNECTIONS, &deviating(&[at(2.0, LabAction::Upgrade(None))]))
    }
}

#[test]
fn rolling_upgrade_breaks_connections_without_replication() {
    lossy(without_replication(without_pins(upgrade())));
}

#[test]
fn join_leave_kill_and_rejoin_break_nothing() {
    let events = deviating(&[
        at(2.0, LabAction::Join(None)),
        at(6.0, LabAction::Leave(1)),
        at(10.0, LabAction::Kill(2)),
        at(15.0, LabAction::Join(Some(1))),
    ]);
    lossless_with_a_third_deviating(site(CONNECTIONS, &events));
}
