//! Each kind of cluster change, in two shapes of cluster. The gate runs the module `pair` with tc.
//!
//! The sites are small and no test measures time, so two tests may run at once. Every run first adds two backends and drains
//! one, so that most connections survive the change only if their flow records do.

use std::time::Duration;

use phalanx_flow::Method;
use phalanx_integration::{
    SOON, assert_every_member_was_upgraded, at, deviating, forwarder, lossless_with_a_third_deviating, lossy,
    poll_until, site, start_members, without_pins, without_replication,
};
use phalanx_lab::{Lab, LabAction, LabOptions, Mistake, ScheduledAction, Topology, metrics};

const CONNECTIONS: u32 = 200;
/// When the change comes, in seconds. A busy machine needs this long for the three reloads before it; a member that fails while
/// the others still lag behind on reloads and replication takes a few connections with it.
const SETTLED: f64 = 4.5;
/// Longer than the 2 s after which the other members confirm that a member is down, and after which a starting member
/// would form a cluster.
const OUTAGE: Duration = Duration::from_secs(3);
/// The time in which the kernel verifies the programs of a starting member with tc or XDP.
const VERIFICATION: Duration = Duration::from_secs(2);
/// Long enough for suspicion, but not for confirmation: after that both sides own all rows, and connections may break.
const BRIEF_PARTITION: Duration = Duration::from_millis(800);

/// The member that the pair elects for the VIP.
const VIP_HOLDER: u32 = 1;

/// Gives a run its members, topology and method.
type Shape = fn(LabOptions) -> LabOptions;

/// The README's recipe: two members that answer ARP for the VIP, and source NAT.
fn pair(options: LabOptions) -> LabOptions {
    LabOptions { members: 2, topology: Topology::Arp, method: Some(Method::Snat), ..options }
}

/// Three members behind an ECMP route, and DSR.
fn ecmp(options: LabOptions) -> LabOptions {
    LabOptions { members: 3, topology: Topology::Lan, method: Some(Method::L2), ..options }
}

fn options(shape: Shape, events: &[ScheduledAction]) -> LabOptions {
    shape(LabOptions { short_rate: 20, ..site(CONNECTIONS, &deviating(events)) })
}

/// On a busy machine, a restarted member must not give up on its seeds and form a cluster of its own.
fn restarting(shape: Shape, events: &[ScheduledAction]) -> LabOptions {
    LabOptions { cluster_lines: "bootstrap_wait = \"5s\"".to_owned(), ..options(shape, events) }
}

/// Runs a change that ends by itself after [`OUTAGE`], and keeps the traffic going while the cluster recovers.
fn outage_breaks_nothing(shape: Shape, action: LabAction) {
    let options = options(shape, &[at(SETTLED, action)]);
    let duration = options.duration.map(|duration| duration + OUTAGE);
    lossless_with_a_third_deviating(LabOptions { duration, ..options });
}

/// The mistake lasts for [`OUTAGE`] after the member has loaded its forwarder.
fn mistake_breaks_nothing(shape: Shape, mistake: Mistake, member: u32) {
    let length = if forwarder().is_in_kernel() { OUTAGE + VERIFICATION } else { OUTAGE };
    let options = options(shape, &[at(SETTLED, LabAction::RestartWith(mistake, member, length))]);
    let duration = options.duration.map(|duration| duration + length);
    lossless_with_a_third_deviating(LabOptions { duration, ..options });
}

fn breaks_nothing(shape: Shape, events: &[ScheduledAction]) {
    lossless_with_a_third_deviating(options(shape, events));
}

/// Defines a test of each change in a shape. The changes hit member `$subject`.
macro_rules! each_change_in {
    ($shape:expr, $subject:expr) => {
        const SUBJECT: u32 = $subject;

        #[test]
        fn join_breaks_nothing() {
            breaks_nothing($shape, &[at(SETTLED, LabAction::Join(None))]);
        }

        #[test]
        fn leave_breaks_nothing() {
            breaks_nothing($shape, &[at(SETTLED, LabAction::Leave(SUBJECT))]);
        }

        #[test]
        fn killed_daemon_breaks_nothing() {
            breaks_nothing($shape, &[at(SETTLED, LabAction::Kill(SUBJECT))]);
        }

        #[test]
        fn restart_breaks_nothing() {
            lossless_with_a_third_deviating(restarting($shape, &[at(SETTLED, LabAction::Restart(SUBJECT))]));
        }

        #[test]
        fn restart_with_a_wrong_key_breaks_nothing() {
            mistake_breaks_nothing($shape, Mistake::WrongKey, SUBJECT);
        }

        #[test]
        fn restart_behind_a_firewall_breaks_nothing() {
            mistake_breaks_nothing($shape, Mistake::Firewall, SUBJECT);
        }

        #[test]
        fn host_crash_breaks_nothing() {
            breaks_nothing($shape, &[at(SETTLED, LabAction::Crash(SUBJECT))]);
        }

        #[test]
        fn member_drain_and_undrain_break_nothing() {
            breaks_nothing(
                $shape,
                &[at(SETTLED, LabAction::Drain(SUBJECT)), at(SETTLED + 3.0, LabAction::Undrain(SUBJECT))],
            );
        }

        #[test]
        fn paused_daemon_breaks_nothing() {
            outage_breaks_nothing($shape, LabAction::Pause(SUBJECT, OUTAGE));
        }

        #[test]
        fn isolated_host_breaks_nothing() {
            outage_breaks_nothing($shape, LabAction::Partition(SUBJECT, OUTAGE));
        }

        #[test]
        fn brief_partition_between_members_breaks_nothing() {
            breaks_nothing($shape, &[at(SETTLED, LabAction::Split(SUBJECT, BRIEF_PARTITION))]);
        }

        #[test]
        fn rolling_upgrade_breaks_nothing() {
            let options = restarting($shape, &[at(SETTLED, LabAction::Upgrade(None))]);
            assert_every_member_was_upgraded(&lossless_with_a_third_deviating(options));
        }

        /// These changes move no flows. The crash at the end shows that the backups' records survived them.
        ///
        /// The loss begins once the check has failed. A connection whose SYN-ACK is lost just before that can be reset, because
        /// its retransmitted SYN goes to a healthy backend (docs/reference/failed-backends.md).
        #[test]
        fn reload_backend_failure_and_packet_loss_break_nothing() {
            let events = [
                at(1.0, LabAction::FailBackend(Some(2))),
                at(1.5, LabAction::Reload(None)),
                at(5.5, LabAction::Loss(2, Duration::from_secs(1))),
                at(6.5, LabAction::MendBackend(Some(2))),
                at(11.0, LabAction::Crash(SUBJECT)),
            ];
            lossless_with_a_third_deviating(LabOptions { health_checks: true, ..options($shape, &events) });
        }
    };
}

mod pair {
    use super::*;

    each_change_in!(pair, VIP_HOLDER);

    /// With source NAT, both members record a connection from its handshake. A member that restarts without pins has lost
    /// those records, so the connections survive the crash only if replication has restored them.
    fn crash_after_the_peers_restart() -> LabOptions {
        const PEER: u32 = 3 - VIP_HOLDER;
        // The upgrade postpones the crash until the cluster is protected again.
        let events =
            [at(SETTLED, LabAction::Upgrade(Some(PEER))), at(SETTLED + 0.5, LabAction::Crash(VIP_HOLDER))];
        without_pins(restarting(pair, &events))
    }

    #[test]
    fn host_crash_after_the_peers_restart_breaks_nothing() {
        lossless_with_a_third_deviating(crash_after_the_peers_restart());
    }

    #[test]
    fn host_crash_after_the_peers_restart_breaks_connections_without_replication() {
        lossy(without_replication(crash_after_the_peers_restart()));
    }

    /// Otherwise the changes would never move the VIP.
    #[test]
    fn subject_has_the_vip() {
        let mut lab = Lab::new(options(pair, &[])).expect("a lab");
        start_members(&mut lab);
        poll_until(&mut lab, SOON, "both members have elected the subject", |lab| {
            lab.world().members.iter().all(|host| {
                let services: Option<serde_json::Value> = metrics::ask(&host.netns, "/v1/services");
                services.is_some_and(|services| services["services"][0]["answered_by"] == VIP_HOLDER)
            })
        });
    }
}

mod ecmp {
    use super::*;

    each_change_in!(ecmp, 2);

    #[test]
    fn host_crash_without_replication_breaks_connections() {
        lossy(without_replication(options(ecmp, &[at(SETTLED, LabAction::Crash(SUBJECT))])));
    }
}
