//! Tests that a replication backlog is reported, and that it ends by itself.

use std::thread;
use std::time::{Duration, Instant};

use phalanx_bench::{
    BacklogReports, Broken, Cluster, ClusterOptions, Generator, Load, OpenConnections, Script,
};
use phalanx_integration::{SOON, forwarder, program};

/// The connections that are open before the burst.
const EARLIER: u32 = 500;
/// The connections of the burst, which open within two seconds.
const BURST: u32 = 4000;
/// The packets with which a connection opens.
const HANDSHAKE: u16 = 2;

/// The negative control of the last check of the test below.
#[test]
fn crash_moves_connections_without_replication() {
    let (mut cluster, mut generator) = start("cluster.replication=false");
    let mut open = OpenConnections::among(&generator, 0..EARLIER, HANDSHAKE);
    cluster.drain_half_of_the_backends().expect("a reload");
    assert_eq!(open.probe(&mut generator).expect("traffic"), Broken::default());
    cluster.kill_one(&mut generator).expect("SIGKILL");
    assert!(open.probe(&mut generator).expect("traffic").moved > 0);
}

#[test]
fn backlog_is_reported_and_ends_by_itself() {
    // With this profile a member can be paused for seconds without being confirmed down.
    let (mut cluster, mut generator) = start("cluster.profile=wan");
    wait_until_protected(&mut cluster, Duration::ZERO);

    cluster.first_member().pause().expect("SIGSTOP");
    let mut seen = BacklogReports::default();
    thread::scope(|scope| {
        scope.spawn(|| generator.run(&handshakes(EARLIER, BURST)).expect("traffic"));
        let reported = cluster.wait(SOON, |cluster| {
            let (reports, unprotected) = BacklogReports::read(cluster)?;
            seen.merge(reports);
            Ok(unprotected > 0.0 && seen.health && seen.metric)
        });
        assert!(reported.expect("the members answer").is_some(), "the backlog was not reported: {seen:?}");
        assert!(!seen.log, "a paused member was taken for overload");
    });
    cluster.first_member().resume().expect("SIGCONT");
    // A member that has just resumed may still report its state from before the pause.
    wait_until_protected(&mut cluster, Duration::from_secs(1));

    let mut open = OpenConnections::among(&generator, 0..EARLIER + BURST, HANDSHAKE);
    // With raw sockets, the packets that cross the paused member are lost.
    assert!(open.count() > (EARLIER + BURST / 4) as usize, "only {} connections opened", open.count());
    cluster.drain_half_of_the_backends().expect("a reload");
    cluster.kill_one(&mut generator).expect("SIGKILL");
    assert_eq!(open.probe(&mut generator).expect("traffic"), Broken::default());
}

/// Starts three members, and opens the earlier connections.
fn start(setting: &str) -> (Cluster, Generator) {
    let settings = ["forwarder.max_flows=65536", setting].map(|text| text.parse().expect("a setting")).into();
    let options = ClusterOptions { program: program(), forwarder: forwarder(), members: 3, settings };
    let (cluster, mut generator) = Cluster::start(&options).expect("a cluster: these tests need root");
    generator.run(&handshakes(0, EARLIER)).expect("traffic");
    (cluster, generator)
}

fn handshakes(first: u32, count: u32) -> Load {
    let gap = Duration::from_millis(10);
    Load {
        connections: first..first + count,
        rate: BURST / 2,
        script: Script::Open,
        steps: 0..HANDSHAKE,
        gap,
    }
}

/// Waits until every member is safe to lose and reports no backlog, and that has held for `stable`.
fn wait_until_protected(cluster: &mut Cluster, stable: Duration) {
    let (mut since, mut last) = (None, None);
    let protected = cluster.wait(SOON, |cluster| {
        let (reports, unprotected) = BacklogReports::read(cluster)?;
        let health = cluster.health()?;
        let safe = health.iter().all(|health| health["safe_to_lose"] == true);
        let protected = safe && unprotected == 0.0 && !reports.health && !reports.metric;
        since = protected.then(|| since.unwrap_or_else(Instant::now));
        last = Some((reports, unprotected, health));
        Ok(since.is_some_and(|since| since.elapsed() >= stable))
    });
    assert!(protected.expect("the members answer").is_some(), "the cluster is not protected: {last:?}");
}
