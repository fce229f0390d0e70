//! Tests of the order that decides between two records of one flow.
#![expect(clippy::expect_used, clippy::panic, reason = "tests run on the host and may fail loudly")]

use core::cmp::Ordering;
use core::net::IpAddr;

use phalanx_flow::key::{TCP, UDP};
use phalanx_flow::{BackendId, FlowFlags, FlowKey, FlowState, Method, Record};

const STATES: [FlowState; 4] =
    [FlowState::HalfOpen, FlowState::Established, FlowState::Closing, FlowState::Reset];

fn record(
    protocol: u8,
    recovered: bool,
    state: FlowState,
    created_at: u64,
    update: u32,
    backend: u8,
) -> Record {
    let address = |last: u8| IpAddr::from([192, 0, 2, last]);
    Record {
        key: FlowKey::new(protocol, (address(1), 4000), (address(2), 443))
            .expect("both addresses have the same family"),
        backend: BackendId::new(address(backend), Method::L2, 0),
        created_at,
        update,
        state,
        flags: FlowFlags(if recovered { FlowFlags::RECOVERED } else { 0 }),
        idle_ms: 0,
        block: 0,
    }
}

fn all(protocol: u8) -> Vec<Record> {
    let mut records = Vec::new();
    for recovered in [false, true] {
        for state in STATES {
            for created_at in [0, 10, 20, 30] {
                for update in [0, 1] {
                    for backend in [5, 6] {
                        records.push(record(protocol, recovered, state, created_at, update, backend));
                    }
                }
            }
        }
    }
    records
}

/// Compares two records. `Greater` means that `a` wins in either order of arrival.
fn order(a: &Record, b: &Record) -> Ordering {
    match (b.is_replaced_by(a), a.is_replaced_by(b)) {
        (true, false) => Ordering::Greater,
        (false, true) => Ordering::Less,
        (false, false) => Ordering::Equal,
        (true, true) => panic!("each replaces the other: {a:?} {b:?}"),
    }
}

#[test]
fn two_records_of_one_flow_are_ordered_the_same_way_everywhere() {
    for protocol in [TCP, UDP] {
        let records = all(protocol);
        for a in &records {
            for b in &records {
                assert_eq!(order(a, b), order(b, a).reverse());
                let same = (a.backend, a.created_at, a.update, a.state, a.flags)
                    == (b.backend, b.created_at, b.update, b.state, b.flags);
                assert_eq!(order(a, b) == Ordering::Equal, same, "{a:?} {b:?}");
            }
        }
    }
}

/// The one cycle consists of a guess, an earlier connection that has ended, and a still earlier record that is live.
#[test]
fn only_cycle_in_the_order_is_a_guess_after_an_ended_connection() {
    let is_from_syn = |record: &Record| !record.flags.has(FlowFlags::RECOVERED);
    for protocol in [TCP, UDP] {
        let records = all(protocol);
        let mut cycles = 0;
        for a in &records {
            for b in &records {
                for c in &records {
                    if [order(a, b), order(b, c), order(c, a)] != [Ordering::Greater; 3] {
                        continue;
                    }
                    cycles += 1;
                    // A record without a timestamp is the newest.
                    let created_at = |record: &Record| record.created_at.wrapping_sub(1);
                    let is_cycle =
                        [[a, b, c], [b, c, a], [c, a, b]].into_iter().any(|[guess, ended, before]| {
                            !is_from_syn(guess)
                                && is_from_syn(ended)
                                && !ended.state.is_live()
                                && created_at(guess) > created_at(ended)
                                && (!is_from_syn(before) || before.state.is_live())
                                && created_at(before) <= created_at(ended)
                        });
                    assert!(is_cycle, "{a:?} {b:?} {c:?}");
                }
            }
        }
        assert_eq!(cycles > 0, protocol == TCP);
    }
}

#[test]
fn later_connection_on_a_tuple_replaces_the_earlier_one_in_any_state() {
    for before in STATES {
        for now in STATES {
            let old = record(TCP, false, before, 10, 7, 5);
            let new = record(TCP, false, now, 20, 1, 6);
            assert_eq!(order(&new, &old), Ordering::Greater, "{now:?} after {before:?}");
        }
    }
    // Negative control: a datagram does not show that the tuple was reused.
    let [old, new] =
        [(10, 5), (20, 6)].map(|(created_at, backend)| record(UDP, false, STATES[1], created_at, 0, backend));
    assert_eq!(order(&new, &old), Ordering::Less);
}

#[test]
fn guess_never_replaces_a_live_connection_or_an_earlier_guess() {
    let guess = record(TCP, true, FlowState::Established, 20, 3, 5);
    for state in [FlowState::HalfOpen, FlowState::Established] {
        assert_eq!(order(&record(TCP, false, state, 10, 0, 6), &guess), Ordering::Greater);
    }
    let earlier = record(TCP, true, FlowState::Closing, 10, 3, 6);
    assert_eq!(order(&earlier, &guess), Ordering::Greater);
}

/// A guess that had sent a live connection to another backend would have reset it. If an ended record and a later guess
/// name different backends, the guess therefore belongs to the tuple's next connection, whose own record was lost with
/// the member that created it.
#[test]
fn guess_replaces_an_earlier_connection_that_has_ended() {
    for state in [FlowState::Closing, FlowState::Reset] {
        let ended = record(TCP, false, state, 10, 7, 6);
        for guessed in STATES {
            assert_eq!(order(&record(TCP, true, guessed, 20, 0, 5), &ended), Ordering::Greater);
            // Negative control: the guess is older than the SYN of the ended connection.
            assert_eq!(order(&record(TCP, true, guessed, 5, 0, 5), &ended), Ordering::Less);
        }
        // UDP flows have no end.
        let datagram = |recovered, created_at| record(UDP, recovered, state, created_at, 0, 5);
        assert_eq!(order(&datagram(true, 20), &datagram(false, 10)), Ordering::Less);
    }
}
