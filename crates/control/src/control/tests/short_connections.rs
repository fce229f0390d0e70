//! Tests of the work that short connections cause, and of a flow table that they fill.

use super::*;

const FLUSH_INTERVAL: Duration = Duration::from_millis(20);

/// The time until a closed flow has expired on all members.
const EXPIRED: Duration = Duration::from_secs(28);

/// The key of connection number `n`, of which there may be millions.
pub(super) fn connection(n: u32) -> FlowKey {
    let client = (IpAddr::from([198, 51, 100, (n >> 15) as u8]), 1024 + (n & 0x7fff) as u16);
    FlowKey::new(phalanx_flow::key::TCP, client, (service().address, 80)).expect("same address family")
}

impl Cluster {
    /// Creates two serving members whose handover has ended.
    pub(super) fn settled(flows: usize) -> Self {
        let mut cluster = Self::with_capacity(&[1, 2], 1, flows).with_services();
        cluster.see(&[1, 2], &[], 1, None);
        cluster.pass(LINGER + 24 * TICK);
        cluster.set_next_hops();
        cluster
    }

    pub(super) fn configure(&mut self, change: impl Fn(&mut Settings)) {
        self.members.values_mut().for_each(|(control, _)| change(&mut control.settings));
    }

    pub(super) fn owner_of(&self, n: u32) -> u32 {
        if self.members[&1].0.replicator().is_own(&connection(n), 0) { 1 } else { 2 }
    }

    /// Sends segments with these flags to the connection's owner.
    pub(super) fn send_segments(&self, n: u32, segments: &[&str]) {
        let (host, port) = (n >> 15, 1024 + (n & 0x7fff));
        for flags in segments {
            let packet = frame(&format!("ip4 198.51.100.{host}>192.0.2.1 tcp {port}>80 {flags}"));
            assert!(self.carry(self.owner_of(n), packet).1, "connection {n}: {flags}");
        }
    }

    /// The number of members that have an established or closed record of the connection.
    pub(super) fn copies(&self, n: u32) -> usize {
        let records = self.members.values().filter_map(|(_, forwarder)| forwarder.get(&connection(n)));
        records.filter(|record| record.state != FlowState::HalfOpen).count()
    }

    fn frames_sent(&self) -> u64 {
        self.members.values().map(|(control, _)| control.replicator().counters().frames_sent).sum()
    }
}

#[test]
fn short_connection_takes_two_items_and_expires_on_both_holders() {
    let mut cluster = Cluster::settled(LIMIT);
    let before = cluster.items_sent();
    for segments in [&["S", "A"][..], &["FA", "A"]] {
        (0..100).for_each(|n| cluster.send_segments(n, segments));
        cluster.pass(TICK);
    }
    cluster.pass(LINGER);
    assert!((0..100).all(|n| cluster.copies(n) == 2), "the linger time is not over");
    cluster.pass(EXPIRED - LINGER);
    assert!((0..100).all(|n| cluster.copies(n) == 0));
    assert_eq!(cluster.items_sent() - before, 200);
}

#[test]
fn half_closed_download_stays_on_both_holders_and_returns_to_a_backup_that_lost_it() {
    let mut cluster = Cluster::settled(LIMIT);
    cluster.send_segments(0, &["S", "A", "FA"]);
    let download = |cluster: &mut Cluster, seconds| {
        for _ in 0..seconds {
            cluster.pass(2 * TICK);
            cluster.send_segments(0, &["A"]);
        }
    };
    download(&mut cluster, 3 * EXPIRED.as_secs());
    assert_eq!(cluster.copies(0), 2);
    assert!(cluster.forwarder(3 - cluster.owner_of(0)).remove(&connection(0), 0, Duration::ZERO));
    download(&mut cluster, LINGER.as_secs() / 4 + 2);
    assert_eq!(cluster.copies(0), 2);
}

#[test]
fn urgent_records_wait_for_as_long_as_the_link_to_the_other_site_takes() {
    // With each connection, one urgent record is due every 2 ms.
    let frames = |delay| {
        let mut cluster = Cluster::of_three(&[Service {
            settings: ServiceSettings { replicate_syn: true, ..service().settings },
            ..service()
        }]);
        cluster.pass(24 * TICK);
        cluster.members.values_mut().for_each(|(control, _)| control.pacer.set_site_delay(delay));
        let before = cluster.frames_sent();
        for n in 0..500 {
            assert!(cluster.send(1, n, "S"));
            cluster.step(Duration::from_millis(2));
            assert!(n < 11 || cluster.recorded(n - 11)[1].is_some(), "connection {n} waits for too long");
        }
        cluster.frames_sent() - before
    };
    let (near, far) = (frames(Duration::ZERO), frames(Duration::from_millis(20)));
    assert!(2 * far < near, "{far} and {near} frames");
}

#[test]
fn records_leave_once_per_flush_interval() {
    // One connection opens every 2 ms for a second.
    let frames = |interval| {
        let mut cluster = Cluster::settled(LIMIT);
        cluster.configure(|settings| settings.flush_interval = interval);
        let before = cluster.frames_sent();
        for n in 0..500 {
            cluster.send_segments(n, &["S", "A"]);
            cluster.step(Duration::from_millis(2));
            assert!(n < 11 || cluster.copies(n - 11) == 2, "connection {n} waits for more than one interval");
        }
        cluster.frames_sent() - before
    };
    let batched = frames(FLUSH_INTERVAL);
    assert!(batched <= 2 * 2 * 51, "each member sends a batch and an acknowledgement: {batched}");
    assert!(frames(Duration::ZERO) >= 1000, "negative control");
}

#[test]
fn urgent_record_and_change_of_backends_end_the_wait() {
    for is_urgent in [false, true] {
        let mut cluster = Cluster::settled(LIMIT);
        cluster.configure(|settings| settings.flush_interval = FLUSH_INTERVAL);
        let own: Vec<u32> = (0..100).filter(|n| cluster.owner_of(*n) == 1).collect();
        for n in &own[..2] {
            cluster.send_segments(*n, &["S", "A"]);
            cluster.step(Duration::from_millis(2));
        }
        assert_eq!(cluster.copies(own[1]), 1, "the first flush has closed the interval");
        if is_urgent {
            // The client reuses a tuple.
            cluster.send_segments(own[0], &["FA", "S"]);
        } else {
            cluster.replace_backend();
        }
        cluster.step(Duration::from_millis(2));
        assert_eq!(cluster.copies(own[1]), 2);
    }
}

impl Cluster {
    pub(super) fn replace_backend(&mut self) {
        let id = BackendId::new([10, 0, 1, 2].into(), Method::IpIp, 0);
        let usable = vec![RankedBackend { id, weight: 1 }];
        for (control, _) in self.members.values_mut() {
            control.set_usable(self.now, &[usable.clone(), usable.clone()]);
        }
    }
}

#[test]
fn full_table_evicts_the_oldest_closed_flows_and_no_open_one() {
    const OPEN: u32 = 1_000;
    const ALL: u32 = 3 * LIMIT as u32;
    // Returns the cluster after that many connections, and the number of flows that found the table full.
    let run = |closes: bool| {
        let mut cluster = Cluster::settled(LIMIT);
        for n in 0..ALL {
            cluster.send_segments(n, if n >= OPEN && closes { &["S", "A", "FA"] } else { &["S", "A"] });
            if n % 250 == 249 {
                cluster.step(TICK / 10);
            }
        }
        let refused: u64 = [1, 2].map(|id| cluster.forwarder(id).counters().table_full).iter().sum();
        (cluster, refused)
    };
    let (cluster, refused) = run(true);
    assert_eq!(refused, 0);
    assert!((0..OPEN).chain(ALL - 2_000..ALL).all(|n| cluster.copies(n) == 2), "open and recent flows stay");
    assert!((OPEN..2 * OPEN).all(|n| cluster.copies(n) == 0), "the oldest closed flows are gone");
    assert!(cluster.members[&1].0.counters().evicted_flows > u64::from(ALL) / 2);

    let (cluster, refused) = run(false);
    assert!(refused > 0 && cluster.members[&1].0.counters().evicted_flows == 0, "negative control");
    assert!((0..OPEN).all(|n| cluster.copies(n) == 2));
}

#[test]
fn flow_is_not_evicted_just_after_its_fin_or_if_packets_follow() {
    for is_half_closed in [false, true] {
        let mut cluster = Cluster::settled(1_024);
        let closed = 2_000;
        cluster.send_segments(closed, &["S", "A"]);
        (0..closed).for_each(|n| cluster.send_segments(n, &["S", "A"]));
        cluster.step(TICK);
        cluster.send_segments(closed, &["FA"]);
        let is_kept_after = |cluster: &mut Cluster, time| {
            cluster.step(time);
            let (owner, now) = (cluster.owner_of(closed), cluster.now);
            cluster.control(owner).evict_ended_flows(now);
            cluster.forwarder(owner).get(&connection(closed)).is_some()
        };
        assert!(is_kept_after(&mut cluster, TICK / 10) && is_kept_after(&mut cluster, TICK * 3 / 2));
        if is_half_closed {
            cluster.send_segments(closed, &["A"]);
        }
        assert_eq!([TICK, 8 * TICK].map(|time| is_kept_after(&mut cluster, time)), [is_half_closed; 2]);
    }
}

#[test]
fn closed_flow_is_evicted_only_if_the_hash_finds_its_backend() {
    for is_drained in [false, true] {
        let mut cluster = Cluster::settled(1_024);
        let closed = 2_000;
        cluster.send_segments(closed, &["S", "A"]);
        (0..closed).for_each(|n| cluster.send_segments(n, &["S", "A"]));
        cluster.step(TICK);
        cluster.send_segments(closed, &["FA"]);
        if is_drained {
            cluster.replace_backend();
        }
        let owner = cluster.owner_of(closed);
        let is_kept = |cluster: &Cluster| cluster.forwarder(owner).get(&connection(closed)).is_some();
        cluster.pass(8 * TICK);
        let now = cluster.now;
        cluster.control(owner).evict_ended_flows(now);
        assert_eq!(is_kept(&cluster), is_drained);
        cluster.pass(EXPIRED);
        assert!(!is_kept(&cluster));
    }
}

#[test]
fn each_completed_handshake_is_counted_once_in_the_cluster() {
    let mut cluster = Cluster::settled(1024);
    let connections: [&[&str]; _] =
        [&["S", "A", "A", "FA"], &["S", "S", "A"], &["S"], &["S", "R"], &["A", "A"]];
    (0..).zip(connections).for_each(|(n, segments)| cluster.send_segments(n, segments));
    cluster.pass(4 * TICK);
    let counts = cluster.members.values().flat_map(|(control, _)| control.completed_handshakes().take());
    assert_eq!(counts.map(|(_, count)| count).sum::<u64>(), 2);
}
