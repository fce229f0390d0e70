//! The members' summary of a failover agrees with what the lab's clients saw.

use phalanx_integration::{
    Site, answers, at, deviating, lossless, lossless_with_a_third_deviating, lossy, site, until,
    without_replication,
};
use phalanx_lab::report::FailoverReport;
use phalanx_lab::{LabAction, LabOptions};

const CONNECTIONS: u32 = 450;
/// The time for which a member is suspected before it is confirmed down.
const CONFIRMATION_MS: f64 = 2000.0;

/// Crashes one of three members, and returns the members' summary and the number of connections that broke.
fn crash(replication: bool) -> (FailoverReport, u64) {
    let options = site(CONNECTIONS, &deviating(&[at(2.0, LabAction::Crash(2))]));
    // The summary is written 7 s after the failover.
    let duration = Some(std::time::Duration::from_secs(11));
    let options = LabOptions { duration, short_rate: 0, ..options };
    let report = if replication {
        lossless_with_a_third_deviating(options)
    } else {
        lossy(without_replication(options))
    };
    let [failover @ FailoverReport { member: 2, .. }] = report.failovers[..] else {
        panic!("expected one failover of member 2: {:?}", report.failovers);
    };

    // The member owned a third of the connections, within four standard deviations.
    assert!((failover.continued + failover.hashed).abs_diff(u64::from(CONNECTIONS) / 3) <= 40, "{failover}");

    // The outage counts from the last echo reply, up to 100 ms before the crash. A client waits for it and for the router's
    // 300 ms, and then for a retransmission timer that starts at 200 ms and doubles.
    let outage_ms = failover.resumed_after_ms.expect("a duration") as f64;
    let stall_ms = report.events.iter().find(|event| event.what == "crash 2").and_then(|it| it.stall_max_ms);
    // The handover of the members' start is still running. If member 2 is a previous holder in it, which depends on the order
    // in which they met, a segment without a record goes there until the member is confirmed down.
    let wait_ms = if replication { outage_ms.max(300.0) } else { outage_ms + CONFIRMATION_MS };
    let expected = outage_ms - 150.0..=2.0 * wait_ms + 300.0;
    assert!(outage_ms >= 100.0 && expected.contains(&stall_ms.expect("a stall")), "{failover}; {stall_ms:?}");
    (failover, report.broken)
}

#[test]
fn summary_agrees_with_the_clients() {
    let (failover, _) = crash(true);
    assert_eq!((failover.hashed, failover.may_have_broken), (0, 0), "{failover}");

    let (failover, broken) = crash(false);
    assert_eq!(failover.continued, 0, "{failover}");
    assert!(
        failover.may_have_broken.abs_diff(broken) <= broken / 20,
        "more than 5 % from {broken}: {failover}"
    );
}

/// Without replication, no survivor has a record of the crashed member's connections. A survivor hashes them as soon as it
/// suspects the member, so the clients' stall ends before the member is confirmed down.
#[test]
fn clients_resume_before_the_confirmation() {
    const SURVIVORS: [u32; 2] = [1, 2];
    let mut site = Site::builder(3).build();
    (0..2).for_each(|backend| site.serve(backend, 80));
    site.file.replication = false;
    // The confirmation follows the suspicion by 6 s, which is several retransmissions even on a busy machine.
    site.file.profile = "wan";
    // A handover lasts for the linger time. While it does, a segment without a record may wait for a previous holder.
    site.spawn_all(&site.service("web", 80, "linger = \"1s\""));
    site.until_handover_is_complete();
    let connections: Vec<_> = (0..2).flat_map(|_| site.connect(80)).collect();
    let before = answers(&connections);

    site.kill(3);
    site.route(&SURVIVORS);
    assert_eq!(answers(&connections), before);
    for member in SURVIVORS {
        let view = site.ask(member, "/v1/members");
        let crashed = view["members"].as_array().into_iter().flatten().find(|peer| peer["id"] == 3);
        assert!(
            crashed.is_some_and(|peer| peer["liveness"] != "down"),
            "confirmed before the stall ended: {view}"
        );
    }
    until("the survivors have hashed connections without a record", || {
        SURVIVORS.iter().any(|member| site.metric(*member, "phalanx_recovered_total", "") > 0.0)
    });
}

/// The last member restarts the timers of closed connections, because they may be only half-closed.
#[test]
fn last_member_does_not_count_connections_that_had_closed() {
    const OPEN: u32 = 40;
    let duration = Some(std::time::Duration::from_secs(15));
    let options = site(OPEN, &[at(6.0, LabAction::Crash(2))]);
    let report = lossless(LabOptions { members: 2, short_rate: 50, duration, ..options });
    let [failover] = report.failovers[..] else { panic!("expected one failover: {:?}", report.failovers) };
    // Member 2 owned half of the open connections, and about 150 closed ones.
    assert!((5..=u64::from(OPEN) + 20).contains(&failover.continued), "{failover}");
}
