use std::sync::Arc;

use phalanx_flow::{BackendId, FlowKey, Method};
use phalanx_membership::{Digest, MemberView, Metadata};

use super::*;

const RESUMED_MS: u64 = 1_000_000;

/// A view of member 1, in which `change` has altered member 2. It returns false to remove it.
pub(crate) fn view(change: impl Fn(&mut MemberView) -> bool) -> View {
    let member = |id: u32| MemberView {
        id: MemberId(id),
        address: ([10, 0, 0, id as u8], 7946).into(),
        boot: 1,
        generation: 0,
        state: MemberState::Active,
        metadata: Arc::new(Metadata { weight: 100, ..Metadata::default() }),
        serial: 0,
        change_request: None,
        admitted: true,
        done: Digest(0),
        known: true,
        view_digest: Digest(0),
        liveness: Liveness::Alive,
        suspected: false,
        echo_failing: false,
        is_lossy: false,
    };
    let mut members = vec![member(1), member(2)];
    members.retain_mut(|member| member.id.0 == 1 || change(member));
    View { members, ..View::default() }
}

fn altered(change: impl Fn(&mut MemberView)) -> View {
    view(|member| {
        change(member);
        true
    })
}

/// Returns the transitions of successive views, one second apart.
fn transitions(views: &[&View]) -> Vec<ViewTransition> {
    let (mut departures, start) = (Departures::default(), Instant::now());
    let pairs = (0..).zip(views.windows(2));
    pairs
        .flat_map(|(second, pair)| {
            departures.handle_view(start + Duration::from_secs(second), MemberId(1), pair[0], pair[1])
        })
        .collect()
}

#[test]
fn each_incident_has_one_departure_and_only_a_kept_flow_table_is_a_partition() {
    let (up, gone) = (view(|_| true), view(|_| false));
    let suspect = altered(|member| member.liveness = Liveness::Suspect);
    let (leaving, restarted) =
        (altered(|member| member.state = MemberState::Leaving), altered(|member| member.boot = 2));
    let departure = |is_graceful| ViewTransition::Departure(Departure { member: MemberId(2), is_graceful });
    assert_eq!(transitions(&[&up, &suspect, &gone, &restarted]), [departure(false)]);
    assert_eq!(transitions(&[&up, &suspect, &up]), [departure(false)]);
    assert_eq!(transitions(&[&up, &restarted]), [departure(false)]);
    assert_eq!(transitions(&[&up, &leaving, &gone, &up]), [departure(true)]);
    let returned = ViewTransition::Return(MemberId(2), Duration::from_secs(2));
    assert_eq!(transitions(&[&up, &suspect, &gone, &up]), [departure(false), returned]);
}

/// Counts one record 5 s after traffic resumed. The times are relative to that.
fn count(state: FlowState, is_guess: bool, created_ms: i64, last_packet_ms: i64) -> [u64; 3] {
    count_on_member(false, state, is_guess, created_ms, last_packet_ms)
}

fn count_on_member(
    is_sole_survivor: bool,
    state: FlowState,
    is_guess: bool,
    created_ms: i64,
    last_packet_ms: i64,
) -> [u64; 3] {
    let mut share = FailoverShare::default();
    share.add(
        &record(state, is_guess, created_ms, last_packet_ms),
        true,
        is_sole_survivor,
        timestamp(0),
        timestamp(5000),
    );
    counts(share)
}

fn timestamp(ms: i64) -> u64 {
    RESUMED_MS.saturating_add_signed(ms) << TIMESTAMP_MS_BITS
}

fn record(state: FlowState, is_guess: bool, created_ms: i64, last_packet_ms: i64) -> Record {
    Record {
        key: FlowKey::new(6, ([198, 51, 100, 7].into(), 1234), ([192, 0, 2, 1].into(), 80)).unwrap(),
        backend: BackendId::new([10, 0, 2, 21].into(), Method::L2, 0),
        created_at: timestamp(created_ms),
        update: 0,
        state,
        flags: FlowFlags::default().with(FlowFlags::RECOVERED, is_guess),
        idle_ms: (5000 - last_packet_ms) as u32,
        block: 0,
    }
}

fn counts(share: FailoverShare) -> [u64; 3] {
    let summary = Departure { member: MemberId(2), is_graceful: false }
        .summary(&[share], Vec::new(), false)
        .summary
        .unwrap();
    [summary.continued, summary.hashed, summary.may_have_broken].map(Option::unwrap)
}

#[test]
fn only_a_guess_after_which_the_client_fell_silent_may_have_broken() {
    use FlowState::{Closing, Established, HalfOpen};
    assert_eq!(count(Established, false, -60_000, -30_000), [1, 0, 0]);
    assert_eq!(count(Closing, false, -60_000, 2000), [1, 0, 0]);
    assert_eq!(count(Established, true, -60_000, 2000), [1, 0, 0], "an earlier failover guessed it");
    assert_eq!(count(Closing, false, -60_000, -2000), [0, 0, 0], "it had ended");
    assert_eq!(count(Established, false, 100, 4000), [0, 0, 0], "it began later");
    assert_eq!(count(Established, true, 300, 4000), [0, 1, 0]);
    assert_eq!(count(Closing, true, 300, 301), [0, 1, 0]);
    assert_eq!(count(HalfOpen, true, 300, 300), [0, 1, 1]);
    assert_eq!(count(Established, true, 300, 302), [0, 1, 1], "a burst of segments");
}

#[test]
fn connections_that_were_open_break_with_their_server() {
    use FlowState::{Closing, Established, Reset};
    for (state, created_ms, last_packet_ms, broken) in [
        (Established, -60_000, -30_000, 1),
        (Reset, -60_000, 500, 1),
        (Reset, -60_000, -500, 0),
        (Closing, -60_000, 500, 0),
        (Established, 100, 500, 0),
    ] {
        let mut share = FailoverShare::default();
        share.add_of_lost_server(
            &record(state, false, created_ms, last_packet_ms),
            timestamp(0),
            timestamp(5000),
        );
        assert_eq!(counts(share), [0, 0, broken], "{state:?}, {created_ms}, {last_packet_ms}");
    }
}

#[test]
fn sole_survivor_counts_only_open_connections() {
    assert_eq!(count_on_member(true, FlowState::Established, false, -60_000, 2000), [1, 0, 0]);
    assert_eq!(count_on_member(true, FlowState::Closing, false, -60_000, 2000), [0, 0, 0]);
}

#[test]
fn outage_lasts_from_the_last_reply_until_the_last_member_has_taken_over() {
    let share = |heard, resumed_ago_ms| FailoverShare {
        heard_ago_ms: Some(heard),
        resumed_ago_ms,
        continued: 10,
        // Both members have guessed flows 1 and 2, and one has seen further packets of flow 2.
        guesses: vec![(1, true), (2, heard == 7500)],
        unlisted: (1, u64::from(heard == 7500)),
    };
    let departure = Departure { member: MemberId(3), is_graceful: false };
    assert!(
        departure.summary(&[], Vec::new(), true).text.starts_with("member 3 briefly did not respond, and")
    );
    let event = departure.summary(&[share(7500, 7100), share(7600, 7000)], vec![4], false);
    assert_eq!(
        event.text,
        "member 3 failed, and other members took over after 0.5 s; 20 of its connections continued from their \
         backup, 4 depended on the hash, and 2 may have broken; the counts of member 4 are missing"
    );
    assert_eq!(event.summary.map(|summary| event.at_ms - summary.began_ms), Some(7500));
}
