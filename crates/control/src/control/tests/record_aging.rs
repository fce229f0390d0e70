//! Tests of idle times, stale marks and protection across membership changes.

use phalanx_flow::Upserted;

use super::*;
use crate::planner::TableRanking;

/// The initial idle time of the flows in these tests.
const LONG_MS: u32 = 600_000;

impl Cluster {
    fn table(&self) -> Arc<TableRanking> {
        self.members[&1].0.planner().rows.current()
    }

    pub(super) fn control(&mut self, id: u32) -> &mut Control {
        &mut self.members.get_mut(&id).expect("the member exists").0
    }

    /// The flow's idle time at member `id`, in milliseconds.
    fn idle_ms(&self, id: u32, n: u16) -> Option<u32> {
        self.forwarder(id).get(&key(n)).map(|record| record.idle_ms)
    }

    /// Stores every flow at its holders (owner and backups) with the idle time `LONG_MS`.
    fn open_idle(&self) {
        for n in 0..FLOWS {
            for holder in self.holders(n) {
                self.forwarder(holder).upsert(&[Record { idle_ms: LONG_MS, ..record(n) }]);
            }
        }
    }

    fn is_stale(&self, id: u32, n: u16) -> bool {
        self.forwarder(id).get(&key(n)).is_some_and(|record| record.flags.has(FlowFlags::STALE))
    }

    fn is_protected(&self, id: u32, n: u16) -> bool {
        self.forwarder(id).get(&key(n)).is_some_and(|record| record.flags.has(FlowFlags::PROTECTED))
    }
}

/// The first `count` flow numbers that satisfy `wanted`.
fn flows(wanted: impl Fn(&u16) -> bool, count: usize) -> Vec<u16> {
    let found: Vec<u16> = (0..u16::MAX - 1024).filter(wanted).take(count).collect();
    assert_eq!(found.len(), count);
    found
}

#[test]
fn idle_timers_restart_only_in_rows_with_a_new_owner() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    cluster.see(&[1, 2], &[], 1, None);
    cluster.open_idle();
    let old: Vec<u32> = (0..FLOWS).map(|n| cluster.holders(n)[0]).collect();
    // In a planned join no member is lost, and records are transferred with their idle times.
    cluster.see(&[1, 2], &[3], 1, Some(2));
    assert!(
        (0..FLOWS).all(|n| [1, 2, 3].iter().all(|&id| cluster.idle_ms(id, n).is_none_or(|ms| ms == LONG_MS)))
    );
    cluster.see(&[1, 2, 3], &[], 2, None);
    let mut changed = 0;
    for n in 0..FLOWS {
        let is_new = cluster.holders(n)[0] != old[usize::from(n)];
        changed += usize::from(is_new);
        for holder in cluster.holders(n) {
            let expected = if is_new { 0 } else { LONG_MS };
            assert_eq!(cluster.idle_ms(holder, n), Some(expected), "flow {n} at {holder}");
        }
    }
    assert!(changed > 10 && changed < usize::from(FLOWS) - 10, "{changed}");
}

#[test]
fn losing_a_member_restarts_all_idle_timers() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    cluster.see(&[1, 2, 3], &[], 1, None);
    cluster.open_idle();
    let half_open = Record { state: FlowState::HalfOpen, idle_ms: 8_000, ..record(FLOWS) };
    // An ended flow expires on time whichever member is lost, because all its holders get its touches.
    let ended = Record { state: FlowState::Closing, idle_ms: 9_000, ..record(FLOWS + 1) };
    cluster.forwarder(1).upsert(&[half_open, ended]);
    // Negative control: a new view with the same members.
    cluster.see(&[1, 2, 3], &[], 2, None);
    let count_restarted = |cluster: &Cluster| {
        let held = [1, 2].into_iter().flat_map(|id| (0..FLOWS).filter_map(move |n| cluster.idle_ms(id, n)));
        let held: Vec<u32> = held.collect();
        assert!(held.iter().all(|&ms| ms == 0 || ms == LONG_MS));
        (held.iter().filter(|&&ms| ms == 0).count(), held.len())
    };
    assert_eq!(count_restarted(&cluster).0, 0);
    let kept_owner = (0..FLOWS).filter(|n| cluster.holders(*n)[0] != 3).count();
    cluster.see(&[1, 2], &[], 3, None);
    let (restarted, all) = count_restarted(&cluster);
    assert_eq!(restarted, all);
    assert!(kept_owner > 10, "also where the owner is the same");
    assert_eq!(cluster.idle_ms(1, FLOWS), Some(8_000), "a half-open flow keeps its idle time");
    assert_eq!(cluster.idle_ms(1, FLOWS + 1), Some(9_000), "an ended flow keeps its idle time");
}

#[test]
fn older_record_still_updates_the_idle_time() {
    for seen_since in [false, true] {
        let mut cluster = Cluster::new(&[1, 2]);
        cluster.see(&[1, 2], &[], 1, None);
        let n = flows(|n| cluster.holders(*n) == [1, 2], 1)[0];
        cluster.forwarder(1).upsert(&[Record { update: 2, idle_ms: LONG_MS, ..record(n) }]);
        let idle_ms = if seen_since { 10_000 } else { LONG_MS + 10_000 };
        cluster.forwarder(2).upsert(&[Record { update: 1, idle_ms, ..record(n) }]);
        // Wait for a digest comparison.
        cluster.pass(Duration::from_secs(4));
        let [owner, backup] = [1, 2].map(|id| cluster.forwarder(id).get(&key(n)).expect("the record exists"));
        assert_eq!((owner.update, backup.update), (2, 2));
        let expected = idle_ms.min(LONG_MS) + 4_000;
        assert_eq!((owner.idle_ms, backup.idle_ms), (expected, expected), "seen since: {seen_since}");
    }
}

#[test]
fn orphans_are_swept_without_a_table_change() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    cluster.see(&[1, 2, 3], &[], 1, None);
    cluster.open();
    cluster.pass(LINGER + 4 * TICK);
    assert!(cluster.members.values().all(|(control, _)| !control.in_handover() && !control.is_sweeping()));
    // The sender had another view, or its frames were delayed.
    let records: Vec<Record> = (0..FLOWS).map(record).collect();
    let late = TransferPlan { holders: [(MemberId(3), records)].into(), ..TransferPlan::default() };
    let now = cluster.now;
    cluster.control(1).begin_transfer(now, late);
    cluster.pass(TICK);
    assert!((0..FLOWS).all(|n| cluster.has(3, n)));
    // The receiver's view may lag, so it keeps the orphans even if a sweep is due. It marks them as stale.
    for n in 0..FLOWS {
        assert_eq!(cluster.is_stale(3, n), !cluster.holders(n).contains(&3), "flow {n}");
    }
    let now = cluster.now;
    cluster.control(3).handover.sweep = Some(now);
    cluster.pass(ORPHAN_GRACE - 2 * TICK);
    assert!((0..FLOWS).all(|n| cluster.has(3, n)));
    cluster.pass(4 * TICK);
    assert_eq!(cluster.held(), usize::from(FLOWS), "held records stay, and orphans are gone");
}

#[test]
fn previous_holders_keep_records_while_no_member_is_ranked() {
    for none_ranked in [true, false] {
        let mut cluster = Cluster::new(&[1, 2]);
        cluster.see(&[1, 2], &[], 1, None);
        cluster.pass(LINGER + 4 * TICK);
        cluster.open();
        let mut view = View::clone(cluster.members[&1].0.view());
        view.digest = Digest(2);
        for member in &mut view.members {
            member.view_digest = Digest(2);
            if none_ranked || member.id == MemberId(2) {
                member.metadata = Arc::new(Metadata { weight: 0, ..Metadata::default() });
            }
        }
        let (now, view) = (cluster.now, Arc::new(view));
        for id in [1, 2] {
            cluster.control(id).handle_view(now, Arc::clone(&view));
        }
        cluster.deliver();
        cluster.pass(2 * LINGER);
        let kept = (0..FLOWS).filter(|n| cluster.has(2, *n)).count();
        assert_eq!(
            kept,
            if none_ranked { usize::from(FLOWS) } else { 0 },
            "negative control: one member is ranked"
        );
        cluster.see(&[1, 2], &[], 3, None);
        cluster.pass(LINGER + 4 * TICK);
        assert_eq!(cluster.held(), usize::from(FLOWS));
    }
}

/// Late records of a previous row table outlast the handover if the sweep is deferred for other orphans.
#[test]
fn records_left_after_the_handover_are_stale() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    cluster.see(&[1, 2], &[], 1, None);
    cluster.pass(LINGER + 4 * TICK);
    let before: Vec<[u32; 2]> = (0..FLOWS).map(|n| cluster.holders(n)).collect();
    cluster.see(&[1, 2, 3], &[], 2, None);
    let lost: Vec<u16> = (0..FLOWS).filter(|n| !cluster.holders(*n).contains(&1)).collect();
    assert!(lost.len() > 10 && lost.iter().all(|n| before[usize::from(*n)].contains(&1)));
    for n in 0..FLOWS {
        cluster.forwarder(1).upsert(&[record(n)]);
    }
    cluster.pass(LINGER - 4 * TICK);
    assert!(lost.iter().all(|n| !cluster.is_stale(1, *n)), "a previous table assigns them to member 1");
    // A record arrives that no row table assigns to this member.
    let now = cluster.now;
    cluster.control(1).handover.orphans = Some(now + ORPHAN_GRACE);
    cluster.pass(8 * TICK);
    assert!(!cluster.members[&1].0.in_handover());
    assert!(lost.iter().all(|n| cluster.has(1, *n) && cluster.is_stale(1, *n)));
    let held = (0..FLOWS).filter(|n| cluster.holders(*n).contains(&1)).all(|n| !cluster.is_stale(1, n));
    assert!(held, "negative control: held records are not stale");
    cluster.pass(ORPHAN_GRACE);
    assert!(lost.iter().all(|n| !cluster.has(1, *n)));
}

/// A member that has just started knows no previous row table, and sends its holders (owner and backups) no updates.
#[test]
fn records_received_for_a_previous_table_are_kept_as_stale() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    cluster.see(&[1, 2], &[], 1, None);
    cluster.pass(LINGER + 4 * TICK);
    cluster.see(&[1, 2, 3], &[], 2, None);
    let held_before = flows(|n| !cluster.holders(*n).contains(&1), 10);
    let holds = flows(|n| cluster.holders(*n).contains(&1), 10);
    let records = |flows: &[u16]| flows.iter().map(|n| record(*n)).collect::<Vec<Record>>();
    let holders = [(MemberId(1), [records(&held_before), records(&holds)].concat())].into();
    let (now, sent) = (cluster.now, TransferPlan { holders, ..TransferPlan::default() });
    cluster.control(2).begin_transfer(now, sent);
    cluster.pass(4 * TICK);
    assert!(held_before.iter().all(|n| cluster.is_stale(1, *n)));
    assert!(holds.iter().all(|n| cluster.has(1, *n) && !cluster.is_stale(1, *n)), "negative control");
    assert_eq!(
        cluster.control(1).handover.orphans,
        None,
        "they are not orphans, and stay only until the handover ends"
    );
    cluster.pass(LINGER);
    assert!(!held_before.iter().any(|n| cluster.has(1, *n)));
}

/// Stores 20 flows that member 1 owns and member 2 backs up. Returns those that member 2 has, and those that it has no
/// room for.
fn half_held(cluster: &Cluster) -> (Vec<u16>, Vec<u16>) {
    let table = cluster.table();
    let row = |n: u16| table.row_of(&key(n), 0);
    let ours = flows(|n| cluster.holders(*n) == [1, 2], 20);
    // Half of the rows match. In the others, the backup lacks the first flow.
    let rows: BTreeSet<u32> = ours.iter().map(|n| row(*n)).collect();
    let differing: BTreeSet<u32> = rows.into_iter().step_by(2).collect();
    let mut met = BTreeSet::new();
    let missing = |n: &u16| differing.contains(&row(*n)) && met.insert(row(*n));
    let (missing, held): (Vec<u16>, Vec<u16>) = ours.into_iter().partition(missing);
    assert!(missing.len() > 2 && held.iter().any(|n| !differing.contains(&row(*n))));
    let record = |n: &u16| record(*n);
    cluster.forwarder(1).upsert(&held.iter().chain(&missing).map(record).collect::<Vec<_>>());
    cluster.forwarder(2).upsert(&held.iter().map(record).collect::<Vec<_>>());
    // The limit applies per shard, so overfill the table to fill every shard.
    let orphans = flows(|n| !cluster.holders(*n).contains(&1), LIMIT * 3 / 2);
    cluster.forwarder(2).upsert(&orphans.iter().map(record).collect::<Vec<_>>());
    (held, missing)
}

#[test]
fn comparison_protects_only_records_that_the_backup_has() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    cluster.see(&[1, 2, 3], &[], 1, None);
    let (held, missing) = half_held(&cluster);
    let protected =
        |cluster: &Cluster, of: &[u16]| of.iter().filter(|n| cluster.is_protected(1, **n)).count();
    assert_eq!(protected(&cluster, &held), 0, "no record has been acknowledged");
    cluster.pass(Duration::from_secs(4));
    assert_eq!(protected(&cluster, &held), held.len());
    assert_eq!(protected(&cluster, &missing), 0, "the flow table was full");
}

#[test]
fn with_two_backups_a_comparison_protects_once_both_have_answered() {
    for reachable in [true, false] {
        let mut cluster = Cluster::with_backups(&[1, 2, 3], 2);
        cluster.see(&[1, 2, 3], &[], 1, None);
        let ours = flows(|n| cluster.holders(*n) == [1, 2], 20);
        for id in [1, 2, 3] {
            cluster.forwarder(id).upsert(&ours.iter().map(|n| record(*n)).collect::<Vec<_>>());
        }
        if !reachable {
            cluster.cut = vec![(1, 3)];
        }
        cluster.pass(Duration::from_secs(4));
        let protected = ours.iter().filter(|n| cluster.is_protected(1, **n)).count();
        let expected = if reachable { (20, 0) } else { (0, 20) };
        assert_eq!((protected, cluster.control(1).replicator().unprotected()), expected);
    }
}

#[test]
fn only_a_reply_to_the_current_comparison_protects() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    cluster.see(&[1, 2, 3], &[], 1, None);
    let ours = flows(|n| cluster.holders(*n) == [1, 2], 20);
    cluster.forwarder(1).upsert(&ours.iter().map(|n| record(*n)).collect::<Vec<_>>());
    // Member 1 sends its digests and gets no reply.
    cluster.cut = vec![(1, 2)];
    cluster.pass(Duration::from_secs(4));
    let now = cluster.now;
    let round = cluster.control(1).scans.repair.round;
    let table = cluster.table();
    let differs = table.row_of(&key(ours[0]), 0);
    let protected = |cluster: &Cluster| ours.iter().filter(|n| cluster.is_protected(1, **n)).count();
    // Rows that contain none of our flows.
    let others = table.row_count()..;
    let many: Vec<u32> = others.take(phalanx_replication::codec::MAX_ROWS).collect();
    for (from, round, rows) in [
        // Replies of another round, from a member that was not asked about these rows, and with a list that may be
        // truncated.
        (2, round - 1, vec![]),
        (3, round, vec![]),
        (2, round, many),
    ] {
        cluster.control(1).handle_differing(now, MemberId(from), round, rows);
        cluster.control(1).drain_replicator_events(now);
        assert_eq!(protected(&cluster), 0);
    }
    cluster.control(1).handle_differing(now, MemberId(2), round, vec![differs]);
    cluster.control(1).drain_replicator_events(now);
    let same = ours.iter().filter(|n| table.row_of(&key(**n), 0) != differs).count();
    assert!(same > 0 && same < ours.len());
    assert_eq!(protected(&cluster), same);
}

#[test]
fn records_of_lost_rows_are_stale_until_dropped_or_resent() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    cluster.see(&[1, 2], &[], 1, None);
    cluster.open();
    cluster.see(&[1, 2], &[3], 1, Some(2));
    assert!((0..FLOWS).all(|n| !cluster.is_stale(1, n) && !cluster.is_stale(2, n)), "still held");
    cluster.see(&[1, 2, 3], &[], 2, None);
    let mut moved = Vec::new();
    for n in 0..FLOWS {
        for id in [1, 2] {
            let holds = cluster.holders(n).contains(&id);
            assert_eq!(cluster.is_stale(id, n), !holds, "flow {n} at {id}");
            if !holds {
                moved.push((id, n));
            }
        }
    }
    assert!(moved.len() > 10);
    // A record that is not newer clears the mark too: its sender treats us as an owner or backup and has nothing newer.
    let (id, n) = moved[0];
    assert_eq!(cluster.forwarder(id).upsert(&[record(n)]), [Upserted::Stale]);
    assert!(!cluster.is_stale(id, n));
    // While a member is suspected, previous owners and backups may have the only records.
    cluster.suspect(3, true);
    cluster.pass(LINGER + 4 * TICK);
    assert!(moved.iter().all(|&(id, n)| cluster.has(id, n)));
    cluster.suspect(3, false);
    cluster.pass(4 * TICK);
    assert!(moved.iter().all(|&(id, n)| !cluster.has(id, n)), "the handover has ended");
}

/// The owner, member 1, has seen only a flow's SYN. Its backup recovers the flow with `backend` and `state`, and sends
/// the record. Returns both members' records.
fn recovered_elsewhere(backend: BackendId, state: FlowState) -> [Record; 2] {
    let mut cluster = Cluster::new(&[1, 2]);
    cluster.see(&[1, 2], &[], 1, None);
    let n = flows(|n| cluster.holders(*n) == [1, 2], 1)[0];
    let half_open = Record { state: FlowState::HalfOpen, update: 0, ..record(n) };
    cluster.forwarder(1).upsert(&[half_open]);
    cluster.control(2).planner.register(backend);
    cluster.control(2).install();
    let flags = FlowFlags(FlowFlags::RECOVERED);
    let recovered = Record { created_at: record(n).created_at + 1_000, backend, flags, state, ..record(n) };
    cluster.forwarder(2).upsert(&[recovered]);
    let sent = TransferPlan { holders: [(MemberId(1), vec![recovered])].into(), ..TransferPlan::default() };
    let now = cluster.now;
    cluster.control(2).begin_transfer(now, sent);
    cluster.pass(TICK);
    [1, 2].map(|id| cluster.forwarder(id).get(&key(n)).expect("the record exists"))
}

#[test]
fn recovered_record_establishes_the_owners_half_open_flow() {
    // The backup has seen only the client's ACK, or later packets too.
    for state in [FlowState::HalfOpen, FlowState::Established] {
        let [owner, backup] = recovered_elsewhere(backend(), state);
        assert_eq!((owner.state, owner.created_at), (FlowState::Established, backup.created_at));
        assert_eq!((backup.state, backup.update), (FlowState::Established, owner.update));
        assert!(!backup.flags.has(FlowFlags::RECOVERED), "the SYN's record has replaced the guess");
    }
    // Negative control: a guess with another backend does not change the owner's record.
    let [owner, _] = recovered_elsewhere(BackendId { port: [9, 9], ..backend() }, FlowState::Established);
    assert_eq!(owner.state, FlowState::HalfOpen);
}

#[test]
fn packets_seen_without_a_daemon_are_reported_to_the_owners() {
    for resumed in [false, true] {
        let mut cluster = Cluster::new(&[1, 2]);
        cluster.see(&[1, 2], &[], 1, None);
        cluster.open_idle();
        let seen: Vec<(FlowKey, u32)> = (0..FLOWS).map(|n| (key(n), 0)).collect();
        cluster.forwarder(2).touch(&seen);
        let control = cluster.control(2);
        control.resumed = resumed.then_some(1);
        cluster.see(&[1, 2], &[], 1, None);
        cluster.pass(TICK);
        for n in flows(|n| *n < FLOWS && cluster.holders(*n)[0] == 1, 20) {
            let idle_ms = cluster.idle_ms(1, n).expect("held");
            assert_eq!(idle_ms < 10_000, resumed, "flow {n}: {idle_ms} ms");
        }
    }
}

#[test]
fn changes_without_a_daemon_are_replicated_once_a_peer_is_active() {
    for resumed in [false, true] {
        let mut cluster = Cluster::new(&[1, 2]);
        cluster.see(&[1, 2], &[], 1, None);
        cluster.pass(LINGER + 4 * TICK);
        cluster.open();
        let ours = flows(|n| *n < FLOWS && cluster.holders(*n) == [1, 2], 10);
        for &n in &ours {
            // The XDP program saw a FIN.
            cluster.forwarder(2).upsert(&[Record { state: FlowState::Closing, update: 2, ..record(n) }]);
        }
        let now = cluster.now;
        let control = cluster.control(2);
        control.resumed = resumed.then_some(1);
        let mut alone = View::clone(control.view());
        alone.members.retain(|member| member.id == MemberId(2));
        alone.members[0].state = MemberState::Joining;
        control.handle_view(now, Arc::new(alone));
        cluster.see(&[1, 2], &[], 1, None);
        cluster.pass(TICK);
        let is_replicated = |n: &&u16| {
            let held = cluster.forwarder(1).get(&key(**n));
            held.is_some_and(|held| held.state == FlowState::Closing)
        };
        assert_eq!(ours.iter().filter(is_replicated).count(), if resumed { ours.len() } else { 0 });
    }
}

#[test]
fn leaving_member_sends_missing_records_before_it_goes() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    cluster.see(&[1, 2, 3], &[], 1, None);
    cluster.pass(LINGER + 4 * TICK);
    let held: Vec<u16> = (0..FLOWS).filter(|n| cluster.holders(*n).contains(&3)).collect();
    let mut leaving = View::clone(cluster.members[&1].0.view());
    leaving.digest = Digest(2);
    for member in &mut leaving.members {
        member.view_digest = Digest(2);
        if member.id == MemberId(3) {
            member.state = MemberState::Leaving;
        }
    }
    let now = cluster.now;
    cluster.control(3).begin_leave(now);
    // The holders that should have sent these records were lost. Member 3 has them from an earlier row table.
    let records: Vec<Record> = (0..FLOWS).map(record).collect();
    let leaving = Arc::new(leaving);
    for id in [1, 2, 3] {
        cluster.control(id).handle_view(now, Arc::clone(&leaving));
    }
    cluster.forwarder(3).upsert(&records);
    cluster.deliver();
    let left = |cluster: &Cluster| {
        cluster.emitted.iter().any(|(who, event)| *who == 3 && matches!(event, Event::ReadyToLeave))
    };
    for _ in 0..100 {
        if !left(&cluster) {
            cluster.pass(TICK);
        }
    }
    assert!(left(&cluster));
    assert!(held.len() > 20 && held.iter().all(|n| cluster.has(1, *n) && cluster.has(2, *n)));
}

#[test]
fn last_leaving_member_waits_for_a_joiner() {
    let mut cluster = Cluster::new(&[1, 2]);
    cluster.see(&[1, 2], &[], 0, None);
    let both = View::clone(cluster.members[&1].0.view());
    cluster.see(&[1], &[], 1, None);
    cluster.pass(LINGER + 4 * TICK);
    cluster.forwarder(1).upsert(&(0..FLOWS).map(record).collect::<Vec<_>>());
    let now = cluster.now;
    cluster.control(1).begin_leave(now);
    for (digest, state) in [(2, MemberState::Joining), (3, MemberState::Active)] {
        let left = cluster.emitted.iter().any(|(_, event)| matches!(event, Event::ReadyToLeave));
        assert!(!left, "member 2 has nothing yet");
        let mut members = both.members.clone();
        for member in &mut members {
            member.view_digest = Digest(digest);
        }
        members[0].state = MemberState::Leaving;
        (members[1].state, members[1].boot) = (state, 2);
        cluster.show(View { members, digest: Digest(digest), ..both.clone() });
        cluster.pass(Duration::from_secs(2));
    }
    assert!(cluster.emitted.iter().any(|(who, event)| *who == 1 && matches!(event, Event::ReadyToLeave)));
    assert!((0..FLOWS).all(|n| cluster.has(2, n)));
}

#[test]
fn losing_the_last_owner_restarts_idle_timers() {
    let mut cluster = Cluster::new(&[1, 2]);
    cluster.see(&[1, 2], &[], 1, None);
    cluster.open();
    let mut view = View::clone(cluster.members[&1].0.view());
    // Both members leave, so none is ranked.
    view.members.iter_mut().for_each(|member| member.state = MemberState::Leaving);
    cluster.show(view.clone());
    cluster.pass(4 * TICK);
    let idle_ms = |cluster: &Cluster| cluster.forwarder(2).get(&key(0)).expect("held").idle_ms;
    assert!(idle_ms(&cluster) > 0, "its owner is alive");
    view.members.remove(0);
    cluster.show(view);
    assert_eq!(idle_ms(&cluster), 0);
}

#[test]
fn losing_an_unmerged_partition_side_restarts_idle_timers() {
    let idle_ms_after_loss = |state| {
        let mut cluster = Cluster::new(&[1, 2]);
        cluster.see(&[1, 2], &[], 1, None);
        cluster.open_idle();
        let ours = View::clone(cluster.members[&1].0.view());
        let mut met = ours.clone();
        met.members.push(MemberView { id: MemberId(3), state, admitted: false, ..ours.members[0].clone() });
        cluster.show(met);
        cluster.show(ours);
        cluster.idle_ms(1, 0)
    };
    assert_eq!(idle_ms_after_loss(MemberState::Active), Some(0));
    assert_eq!(idle_ms_after_loss(MemberState::Joining), Some(LONG_MS), "negative control: it owned nothing");
}
