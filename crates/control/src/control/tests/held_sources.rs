//! Tests of the sources that are held for a missing member, and of what an absent member drops.

use phalanx_flow::packet::tcp_flags::{ACK, RST, SYN};
use phalanx_forwarder::Counted;

use super::source_nat::{CLIENT, SERVER, snat};
use super::*;
use crate::control::source_nat::held_sources::held_for;
use crate::partition_guard::GUARD_TIME;

/// Longer than any record lasts after a RST.
const EXPIRY: Duration = Duration::from_secs(10);

const MINUTE: Duration = Duration::from_secs(60);

impl Cluster {
    /// Returns three members, and a flow that the first two hold and that is open.
    fn with_open_flow() -> (Self, u16) {
        let mut cluster = snat(1, 0);
        let n = cluster.flow_of_first_two(0);
        cluster.open_translated(1, n);
        cluster.step(TICK);
        (cluster, n)
    }

    fn flow_of_first_two(&self, from: u16) -> u16 {
        (from..).find(|n| self.holders(*n) == [1, 2]).expect("such a flow")
    }

    fn reset_flow(&mut self, n: u16) {
        assert!(self.segment(1, key(n), RST, CLIENT + 1, 0).to_server.is_some());
        self.step(TICK);
    }

    /// Shows the first two members this state of the third, or none.
    fn see_third(&mut self, change: Option<fn(&mut MemberView)>) {
        let mut view = View::clone(self.members[&1].0.view());
        view.members.truncate(2);
        if let Some(change) = change {
            let mut third = MemberView { id: MemberId(3), ..view.members[1].clone() };
            change(&mut third);
            view.members.push(third);
        }
        view.judge(MemberId(1));
        self.members.remove(&3);
        self.cut = vec![(1, 3), (2, 3)];
        self.show(view);
        self.set_next_hops();
    }

    fn is_recorded(&self, n: u16) -> [bool; 2] {
        [1, 2].map(|id| self.has(id, n))
    }
}

#[test]
fn ended_record_stays_while_a_member_that_knows_it_is_missing() {
    type State = Option<fn(&mut MemberView)>;
    let present: State = Some(|_| {});
    let suspected: State = Some(|third| third.suspected = true);
    let leaving: State = Some(|third| third.state = MemberState::Leaving);
    let merging: State = Some(|third| third.admitted = false);
    let resuming: State = Some(|third| third.state = MemberState::Joining);
    let rebooted: State = Some(|third| {
        third.boot += 1;
        third.state = MemberState::Joining;
    });
    let table: [(&str, &[State], bool); 9] = [
        ("present", &[present], false),
        ("suspected", &[suspected], true),
        ("answers again", &[suspected, present], false),
        ("lost", &[suspected, None], true),
        ("has left", &[leaving, None], false),
        ("is merging", &[None, merging], true),
        ("has merged", &[None, merging, present], false),
        ("restarts with its tables", &[None, resuming], true),
        ("has rebooted", &[None, rebooted], false),
    ];
    for (situation, states, is_held) in table {
        let (mut cluster, n) = Cluster::with_open_flow();
        cluster.see_third(states[0]);
        cluster.reset_flow(n);
        for state in &states[1..] {
            cluster.see_third(*state);
        }
        cluster.pass(EXPIRY);
        assert_eq!(cluster.is_recorded(n), [is_held; 2], "{situation}");
    }
}

#[test]
fn hold_covers_no_later_connection_and_ends_in_time() {
    let (mut cluster, earlier) = Cluster::with_open_flow();
    cluster.see_third(None);
    cluster.step(TICK);
    let later = cluster.flow_of_first_two(earlier + 1);
    cluster.open_translated(1, later);
    cluster.reset_flow(earlier);
    cluster.reset_flow(later);
    // A daemon that keeps crashing before it has joined must not extend the hold.
    cluster.see_third(Some(|third| third.state = MemberState::Joining));
    cluster.see_third(None);
    cluster.pass(EXPIRY);
    assert_eq!(cluster.is_recorded(later), [false; 2]);
    cluster.pass(ABSENCE_LIMIT);
    assert_eq!(cluster.is_recorded(earlier), [true; 2]);
    cluster.pass(held_for(ABSENCE_LIMIT) - ABSENCE_LIMIT);
    assert_eq!(cluster.is_recorded(earlier), [false; 2]);
}

#[test]
fn reused_tuple_stays_held() {
    let (mut cluster, n) = Cluster::with_open_flow();
    cluster.see_third(None);
    cluster.reset_flow(n);
    cluster.open_translated(1, n);
    cluster.reset_flow(n);
    cluster.pass(EXPIRY);
    assert_eq!(cluster.is_recorded(n), [true; 2]);
}

#[test]
fn held_record_of_an_abandoned_handshake_is_no_connection() {
    let mut cluster = snat(1, 0);
    let n = cluster.flow_of_first_two(0);
    let syn = cluster.segment(1, key(n), SYN, CLIENT, 0).to_server.expect("a SYN");
    cluster.segment(1, syn.key.reversed(), SYN | ACK, SERVER, CLIENT + 1);
    cluster.step(TICK);
    cluster.see_third(Some(|third| third.suspected = true));
    cluster.pass(2 * MINUTE);
    let record = cluster.forwarder(1).get(&key(n)).expect("a held record");
    assert!(!Counted::Open.includes(&record, None), "{record:?}");
}

#[test]
fn paused_member_drops_its_reset_records_and_after_the_limit_all() {
    // Whether it has a peer, the pause, and whether the open and the reset flow keep their records.
    for (has_peer, pause, expected) in [
        (true, TICK, [true, true]),
        (true, STALE_AFTER, [true, false]),
        (true, ABSENCE_LIMIT - TICK, [true, false]),
        (true, ABSENCE_LIMIT + TICK, [false, false]),
        (false, ABSENCE_LIMIT + TICK, [true, true]),
    ] {
        let (mut cluster, open) = Cluster::with_open_flow();
        let reset = cluster.flow_of_first_two(open + 1);
        cluster.open_translated(1, reset);
        cluster.reset_flow(reset);
        if !has_peer {
            let mut view = View::clone(cluster.members[&1].0.view());
            view.members[1..].iter_mut().for_each(|peer| peer.state = MemberState::Leaving);
            cluster.show(view);
            cluster.see(&[1], &[], 2, None);
        }
        let now = cluster.now + pause;
        cluster.elapsed_ms.fetch_add(pause.as_millis() as u64, Ordering::Relaxed);
        // Only the pause is under test, and not the expiry that follows it.
        cluster
            .control(1)
            .with_context(now, |_, source_nat, context| source_nat.held.handle_timeout(context, pause));
        assert_eq!([open, reset].map(|n| cluster.has(1, n)), expected, "{has_peer} {pause:?}");
    }
}

#[test]
fn member_that_is_cut_off_from_its_peers_for_too_long_discards_its_idle_records() {
    for (has_lost_peer, is_cut_off, is_busy, is_kept) in [
        (true, true, false, false),
        (true, true, true, true),
        (true, false, false, true),
        (false, true, false, true),
    ] {
        let (mut cluster, n) = Cluster::with_open_flow();
        if has_lost_peer {
            cluster.see_third(None);
        }
        cluster.members.values_mut().for_each(|(control, _)| control.set_cut_off(is_cut_off));
        cluster.pass(ABSENCE_LIMIT - EXPIRY);
        if is_busy {
            cluster.segment(1, key(n), ACK, CLIENT + 1, SERVER + 1);
        }
        assert!(cluster.has(1, n));
        cluster.pass(2 * EXPIRY);
        assert_eq!(cluster.has(1, n), is_kept, "{has_lost_peer} {is_cut_off} {is_busy}");
    }
}

#[test]
fn member_that_is_cut_off_keeps_only_the_reset_records_that_its_peers_may_know_as_open() {
    let (mut cluster, before) = Cluster::with_open_flow();
    let after = cluster.flow_of_first_two(before + 1);
    cluster.open_translated(1, after);
    cluster.reset_flow(before);
    cluster.pass(6 * TICK);
    cluster.see_third(None);
    cluster.reset_flow(after);
    cluster.control(1).set_cut_off(true);
    cluster.step(TICK);
    assert_eq!([before, after].map(|n| cluster.is_recorded(n)), [[false, true], [true, true]]);
}

#[test]
fn restarted_daemon_holds_for_its_predecessors_peers_unless_it_was_down_for_too_long() {
    for (down_for, is_kept) in [(MINUTE, true), (ABSENCE_LIMIT + MINUTE, false)] {
        let (mut cluster, n) = Cluster::with_open_flow();
        cluster.pass(MINUTE);
        let now = cluster.now;
        let control = cluster.control(1);
        let saved = control.saved_holds();
        control.source_nat = SourceNat::default();
        control.restore_holds(now, &saved, down_for);
        let record = cluster.forwarder(1).get(&key(n));
        let is_held = record.map(|record| cluster.control(1).source_nat.held.holds(&record));
        assert_eq!(is_held, is_kept.then_some(true), "{down_for:?}");
    }
}

#[test]
fn end_that_a_dead_daemon_has_missed_reaches_the_peer() {
    // Negative control: a daemon that forgets the discarded end gets the open record back.
    for remembers in [true, false] {
        let (mut cluster, n) = Cluster::with_open_flow();
        assert!(cluster.segment(1, key(n), RST, CLIENT + 1, 0).to_server.is_some());
        cluster.forwarder(1).poll_events(&mut Vec::new(), usize::MAX);
        let now = cluster.now;
        let control = cluster.control(1);
        let saved = control.saved_holds();
        control.restore_holds(now, &saved, 4 * TICK);
        if !remembers {
            control.source_nat = SourceNat::default();
        }
        // The peer may have reused the source, so the record must translate no reply until the merge.
        assert_eq!(cluster.is_recorded(n), [false, true]);
        cluster.show(View::clone(cluster.members[&1].0.view()));
        cluster.pass(REPAIR_EVERY + EXPIRY);
        assert_eq!(cluster.is_recorded(n), [!remembers; 2]);
    }
}

#[test]
fn discarded_end_spares_a_connection_that_has_gone_on_elsewhere() {
    let (mut cluster, n) = Cluster::with_open_flow();
    let open = cluster.forwarder(2).get(&key(n)).expect("a record");
    cluster.segment(1, key(n), RST, CLIENT + 1, 0);
    cluster.forwarder(1).poll_events(&mut Vec::new(), usize::MAX);
    cluster.forwarder(2).upsert(&[Record { update: open.update + 2, ..open }]);
    let now = cluster.now;
    let saved = cluster.control(1).saved_holds();
    cluster.control(1).restore_holds(now, &saved, 4 * TICK);
    cluster.show(View::clone(cluster.members[&1].0.view()));
    cluster.pass(REPAIR_EVERY + EXPIRY);
    assert_eq!(cluster.is_recorded(n), [true; 2]);
}

#[test]
fn member_that_was_cut_off_drops_syns_until_it_merges_or_has_steady_traffic() {
    for (was_cut_off, merges) in [(false, false), (true, false), (true, true)] {
        let (mut cluster, open) = Cluster::with_open_flow();
        let new = cluster.flow_of_first_two(open + 1);
        let takes_syn = |cluster: &Cluster| {
            let left = cluster.segment(1, key(new), SYN, CLIENT, 0);
            assert!(left.to_client.is_none());
            left.to_server.is_some()
        };
        let whole = View::clone(cluster.control(1).view());
        let mut alone = whole.clone();
        alone.members.truncate(1);
        alone.judge(MemberId(1));
        let peers = cluster.members.split_off(&2);
        cluster.cut = vec![(1, 2), (1, 3)];
        cluster.show(alone);
        for is_cut_off in [was_cut_off, false] {
            cluster.control(1).set_cut_off(is_cut_off);
            cluster.pass(MINUTE);
        }
        cluster.set_next_hops();
        assert_eq!(takes_syn(&cluster), !was_cut_off);

        if merges {
            cluster.members.extend(peers);
            cluster.show(whole);
            cluster.set_next_hops();
        } else {
            cluster.pass(TICK + GUARD_TIME);
        }
        assert!(takes_syn(&cluster), "{was_cut_off} {merges}");
    }
}
