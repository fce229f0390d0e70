//! Each kind of cluster change, once per forwarder. The gate runs this module.
//!
//! The sites are small and no test measures time, so two tests may run at once. Every run first adds two backends and drains
//! one, so that most connections survive the change only if their flow records do.

use std::time::Duration;

use phalanx::lab::{Action, Event, LabOptions, Mistake};
use phalanx_forwarder::ForwarderKind;
use phalanx_integration::{
    assert_every_member_was_upgraded, at, deviating, lossless_with_a_third_deviating, lossy, site,
    without_replication,
};

const CONNECTIONS: u32 = 200;
/// When the change comes, in seconds. A busy machine needs this long for the three reloads before it; a member that fails while
/// the others still lag behind on reloads and replication takes a few connections with it.
const SETTLED: f64 = 4.5;
/// Longer than the 2 s after which the other members confirm that a member is down, and after which a starting member
/// would form a cluster.
const OUTAGE: Duration = Duration::from_secs(3);
/// Long enough for suspicion, but not for confirmation: after that both sides own all rows, and connections may break.
const BRIEF_PARTITION: Duration = Duration::from_millis(800);

fn options(forwarder: ForwarderKind, events: &[Event]) -> LabOptions {
    LabOptions {
        forwarder,
        forwarder_lines: "max_flows = 65536".to_owned(),
        short_rate: 20,
        ..site(CONNECTIONS, &deviating(events))
    }
}

/// On a busy machine, a restarted member must not give up on its seeds and form a cluster of its own.
fn restarting(forwarder: ForwarderKind, action: Action) -> LabOptions {
    LabOptions {
        cluster_lines: "bootstrap_wait = \"5s\"".to_owned(),
        ..options(forwarder, &[at(SETTLED, action)])
    }
}

/// Runs a change that ends by itself after [`OUTAGE`], and keeps the traffic going while the cluster recovers.
fn outage_breaks_nothing(forwarder: ForwarderKind, action: Action) {
    let options = options(forwarder, &[at(SETTLED, action)]);
    let duration = options.duration.map(|duration| duration + OUTAGE);
    lossless_with_a_third_deviating(LabOptions { duration, ..options });
}

fn breaks_nothing(forwarder: ForwarderKind, events: &[Event]) {
    lossless_with_a_third_deviating(options(forwarder, events));
}

macro_rules! tests_with {
    ($module:ident, $forwarder:expr) => {
        mod $module {
            use super::*;

            #[test]
            fn join_breaks_nothing() {
                breaks_nothing($forwarder, &[at(SETTLED, Action::Join(None))]);
            }

            #[test]
            fn leave_breaks_nothing() {
                breaks_nothing($forwarder, &[at(SETTLED, Action::Leave(2))]);
            }

            #[test]
            fn killed_daemon_breaks_nothing() {
                breaks_nothing($forwarder, &[at(SETTLED, Action::Kill(2))]);
            }

            #[test]
            fn restart_breaks_nothing() {
                lossless_with_a_third_deviating(restarting($forwarder, Action::Restart(2)));
            }

            #[test]
            fn restart_with_a_wrong_key_breaks_nothing() {
                outage_breaks_nothing($forwarder, Action::RestartWith(Mistake::WrongKey, 2, OUTAGE));
            }

            #[test]
            fn restart_behind_a_firewall_breaks_nothing() {
                outage_breaks_nothing($forwarder, Action::RestartWith(Mistake::Firewall, 2, OUTAGE));
            }

            #[test]
            fn host_crash_breaks_nothing() {
                breaks_nothing($forwarder, &[at(SETTLED, Action::Crash(2))]);
            }

            #[test]
            fn host_crash_without_replication_breaks_connections() {
                lossy(without_replication(options($forwarder, &[at(SETTLED, Action::Crash(2))])));
            }

            #[test]
            fn member_drain_and_undrain_break_nothing() {
                breaks_nothing(
                    $forwarder,
                    &[at(SETTLED, Action::Drain(2)), at(SETTLED + 3.0, Action::Undrain(2))],
                );
            }

            #[test]
            fn paused_daemon_breaks_nothing() {
                outage_breaks_nothing($forwarder, Action::Pause(2, OUTAGE));
            }

            #[test]
            fn isolated_host_breaks_nothing() {
                outage_breaks_nothing($forwarder, Action::Partition(2, OUTAGE));
            }

            #[test]
            fn brief_partition_between_members_breaks_nothing() {
                breaks_nothing($forwarder, &[at(SETTLED, Action::Split(2, BRIEF_PARTITION))]);
            }

            #[test]
            fn rolling_upgrade_breaks_nothing() {
                let options = restarting($forwarder, Action::Upgrade(None));
                assert_every_member_was_upgraded(&lossless_with_a_third_deviating(options));
            }

            /// These changes move no flows. The crash at the end shows that the backups' records survived them.
            #[test]
            fn reload_backend_failure_and_packet_loss_break_nothing() {
                let events = [
                    at(1.0, Action::FailBackend(Some(2))),
                    at(1.5, Action::Reload(None)),
                    at(2.0, Action::Loss(2, Duration::from_secs(1))),
                    at(4.0, Action::MendBackend(Some(2))),
                    at(8.0, Action::Crash(2)),
                ];
                lossless_with_a_third_deviating(LabOptions {
                    health_checks: true,
                    ..options($forwarder, &events)
                });
            }
        }
    };
}

tests_with!(rawsock, ForwarderKind::Rawsock);
tests_with!(xdp, ForwarderKind::Xdp);
