//! One test for each rule, with its twin.

use super::meta::HandOffMeta;
use super::*;
use core::cmp::Ordering;

use crate::decide::{Action, Began, Choice, DropReason, Local, Outcome, Service, ServiceMatch, Verdict};
use crate::entry::{FlowEntry, FlowState, TIMESTAMP_MS_BITS, low, picked};
use crate::learn::FRESH_MS;
use crate::member::{Liveness, MemberId};
use crate::packet::{Fragment, Link, parse, samples, tcp_flags};
use crate::{
    BackendIndex, FlowEventKind, FlowFlags, FlowKey, FlowSeed, Learner, MemberSlot, Row, WireVersion,
};

mod backups;
mod claims;
mod datagrams;
mod route;
mod short;
mod sites;
mod tables;

const OWNER: MemberSlot = MemberSlot(0);
const BACKUP: MemberSlot = MemberSlot(1);
const THIRD: MemberSlot = MemberSlot(2);

/// What the consistent table gives, and where the connection is.
const CONSISTENT: BackendIndex = BackendIndex(7);
const RECORDED: BackendIndex = BackendIndex(3);

const NOW_MS: u64 = 1 << 33;
const NOW: u64 = 1_700_000_000_000 << TIMESTAMP_MS_BITS;
const BEGAN: u64 = NOW - (60_000 << TIMESTAMP_MS_BITS);

const ACK: u8 = tcp_flags::ACK;
const FIN: u8 = tcp_flags::ACK | tcp_flags::FIN;

/// One member's tables; every member has the same row.
#[derive(Clone, Debug)]
struct World {
    ranks: [MemberSlot; 3],
    local: MemberSlot,
    leased: bool,
    stands_in: bool,
    suspect: Option<MemberSlot>,
    also_suspect: Option<MemberSlot>,
    has_new_suspect: bool,
    down: &'static [MemberSlot],
    flow: Option<FlowEntry>,
    cached: Option<FlowEntry>,
    /// The row before a change.
    before: Option<[MemberSlot; 3]>,
    /// Who is left out of it, having started anew.
    reborn: Option<MemberSlot>,
    /// Whether rows have names.
    named: bool,
    /// A backend that is gone, and one that this member does not know.
    failed: Option<BackendIndex>,
    unknown: Option<BackendIndex>,
    learns: bool,
    /// The member's site, where owners stand at that of entry: then each has a row of its own.
    site: u8,
    /// Of each row.
    flags: u16,
}

impl Tables for World {
    fn local(&self) -> Local {
        Local {
            slot: self.local,
            leased: self.leased,
            site: self.site,
            seed: FlowSeed([1, 2]),
            now_ms: NOW_MS,
            learns: self.learns,
        }
    }
    fn stands_in(&self) -> bool {
        self.stands_in
    }
    fn has_new_suspect(&self) -> bool {
        self.has_new_suspect
    }
    fn service(&self, _: &FlowKey) -> ServiceMatch {
        ServiceMatch::Service(Service {
            index: 0,
            idle_ms: 60_000,
            linger_ms: 6_000,
            replicate_syn: false,
            evict_failed: self.failed.is_some(),
        })
    }
    fn row_of(&self, _: &FlowKey, _: u64, site: u8) -> u32 {
        if self.site == 0 { 0 } else { site.into() }
    }
    fn row(&self, row: u32) -> Row {
        let mut ranks = self.ranks;
        // One member a site, the best first.
        if let Some(until_home) = ranks.get_mut(..row as usize).filter(|ranks| !ranks.is_empty()) {
            until_home.rotate_right(1);
        }
        self.name(Row { ranks, flags: self.flags })
    }
    fn previous_row(&self, _: u32) -> Option<Row> {
        let left = |slot| if self.reborn == Some(slot) { MemberSlot::NONE } else { slot };
        self.before.map(|ranks| Row { ranks: ranks.map(left), ..self.name(Row { ranks, flags: 0 }) })
    }
    fn liveness(&self, slot: MemberSlot) -> Liveness {
        if self.down.contains(&slot) {
            Liveness::Down
        } else if [self.suspect, self.also_suspect].contains(&Some(slot)) {
            Liveness::Suspect
        } else {
            Liveness::Alive
        }
    }
    fn slot_of(&self, id: MemberId) -> MemberSlot {
        MemberSlot(id.0 as u16)
    }
    fn flow(&self, _: &FlowKey) -> Option<FlowEntry> {
        self.flow
    }
    fn cached(&self, _: &FlowKey) -> Option<FlowEntry> {
        self.cached
    }
    fn has_failed(&self, _: u32, backend: BackendIndex) -> bool {
        self.failed == Some(backend)
    }
    fn consistent(&self, _: u32, _: u16, _: Began) -> Choice {
        Choice { backend: CONSISTENT, remapped: false }
    }
    fn fragment_ports(&self, _: &FlowKey) -> Option<[[u8; 2]; 2]> {
        None
    }
    fn timestamp(&self) -> u64 {
        NOW
    }
    fn name_of(&self, backend: BackendIndex) -> u32 {
        backend.0 + 100
    }
    fn named(&self, name: u32) -> BackendIndex {
        let backend = BackendIndex(name - 100);
        if self.unknown == Some(backend) { BackendIndex::NONE } else { backend }
    }
    fn compare(&self, one: BackendIndex, other: BackendIndex) -> Ordering {
        one.cmp(&other)
    }
}

impl World {
    fn of(local: MemberSlot) -> Self {
        Self {
            ranks: [OWNER, BACKUP, THIRD],
            local,
            leased: true,
            stands_in: false,
            suspect: None,
            also_suspect: None,
            has_new_suspect: false,
            down: &[],
            flow: None,
            cached: None,
            before: None,
            reborn: None,
            named: false,
            failed: None,
            unknown: None,
            learns: true,
            site: 0,
            flags: 0,
        }
    }

    fn name(&self, row: Row) -> Row {
        if self.named { row.named(row.ranks.map(|slot| MemberId(slot.0.into()))) } else { row }
    }

    fn decide(&self, arrival: &Arrival, flags: u8) -> Decision {
        let payload: &[u8] = if flags == ACK { b"data" } else { b"" };
        let packet = parse(samples::tcp(4, flags, payload).as_slice(), Link::Ip).unwrap();
        decide(&packet, arrival, self)
    }

    fn decide_datagram(&self, arrival: &Arrival) -> Decision {
        decide(&parse(samples::udp(4, b"data").as_slice(), Link::Ip).unwrap(), arrival, self)
    }

    /// Of a packet from the wire.
    fn hears(&self, flags: u8) -> Decision {
        self.decide(&Arrival::WIRE, flags)
    }

    /// A packet that `from` hands to us.
    fn is_asked(&self, from: &Self, flags: u8) -> Decision {
        let decision = from.hears(flags);
        assert_eq!(handed_to(&decision), Some(self.local));
        self.decide(&arrival(&decision), flags)
    }
}

/// How a packet arrives that was handed on like this.
fn arrival(decision: &Decision) -> Arrival {
    let Verdict::HandOff(hand_off) = decision.verdict else { panic!("{decision:?}") };
    let (stranger, bypassed) = (MemberId(u32::MAX), hand_off.bypassed);
    hand_off.arrival(stranger, bypassed.is_some().then_some(MemberId(u32::from(bypassed.0))))
}

fn hops(hops: u8) -> Arrival {
    Arrival { hops, ..Arrival::WIRE }
}

fn handed_to(decision: &Decision) -> Option<MemberSlot> {
    match decision.verdict {
        Verdict::HandOff(hand_off) => Some(hand_off.to),
        _ => None,
    }
}

fn silent(ms: u64) -> Option<FlowEntry> {
    Some(FlowEntry {
        created_at: BEGAN,
        state: FlowState::Established as u8,
        last_seen_ms: NOW_MS - ms,
        last_passed_ms: low(NOW_MS - ms),
        ..picked(RECORDED, NOW_MS)
    })
}

fn ended(entry: Option<FlowEntry>) -> Option<FlowEntry> {
    entry.map(|entry| FlowEntry { state: FlowState::Closing as u8, ..entry })
}

fn former(entry: Option<FlowEntry>) -> Option<FlowEntry> {
    entry.map(|entry| FlowEntry { flags: FlowFlags(FlowFlags::STALE), ..entry })
}

const FORWARDED: Verdict = Verdict::Forward(RECORDED);

#[test]
fn rule_1_a_record_is_used_by_whoever_forwarded_by_it_just_now_and_by_holders_after_any_silence() {
    for (ms, cached) in [(FRESH_MS - 1, FORWARDED), (FRESH_MS, Verdict::Pass)] {
        let third = World { cached: silent(ms), ..World::of(THIRD) }.hears(ACK);
        assert_eq!(third.verdict == FORWARDED, cached == FORWARDED, "{third:?}");
        for holder in [OWNER, BACKUP] {
            let holder = World { flow: silent(ms), ..World::of(holder) };
            assert_eq!(holder.hears(ACK).verdict, FORWARDED);
            // The twin: it was not told of this one.
            let not_told = World { flow: former(silent(ms)), ..holder };
            assert_eq!(not_told.hears(ACK).verdict == FORWARDED, cached == FORWARDED);
        }
    }
}

#[test]
fn rule_2_a_packet_goes_on_with_the_newest_record_until_it_has_gone_far_enough() {
    let third = World { cached: silent(FRESH_MS), ..World::of(THIRD) };
    let decision = World::of(OWNER).is_asked(&third, ACK);
    assert_eq!(handed_to(&decision), Some(BACKUP), "who may have a newer one");
    let decision = World::of(BACKUP).decide(&arrival(&decision), ACK);
    assert_eq!(decision.verdict, FORWARDED, "both holders were asked");
    let decision = World::of(OWNER).decide(&hops(MAX_HAND_OFFS), ACK);
    assert_eq!(decision.verdict, Verdict::Forward(CONSISTENT));
}

#[test]
fn rule_3_the_last_place_stores_what_it_decides() {
    let third = World { cached: silent(FRESH_MS), ..World::of(THIRD) };
    let backup = World { suspect: Some(OWNER), ..World::of(BACKUP) };
    let decision = backup.is_asked(&World { suspect: Some(OWNER), ..third }, ACK);
    assert_eq!((decision.verdict, decision.action), (FORWARDED, Action::Insert));
    assert_eq!((decision.entry.created_at, decision.event), (BEGAN, Some(FlowEventKind::Changed)));
}

#[test]
fn rule_4_without_a_record_the_last_place_picks_after_the_holders_before_a_change_were_asked() {
    let backup = World { suspect: Some(OWNER), ..World::of(BACKUP) };
    let picks = backup.hears(ACK);
    assert_eq!((picks.verdict, picks.outcome), (Verdict::Forward(CONSISTENT), Outcome::Recovered));
    assert!(picks.entry.flags.has(FlowFlags::RECOVERED) && picks.at_once);
    let in_change = World { before: Some([THIRD, OWNER, BACKUP]), ..backup };
    assert_eq!(handed_to(&in_change.hears(ACK)), Some(THIRD));
}

#[test]
fn rule_4_whoever_is_asked_last_asks_a_suspected_holder_of_before_in_its_turn() {
    let before = Some([THIRD, MemberSlot::NONE, MemberSlot::NONE]);
    let with = |local| World { before, suspect: Some(THIRD), ..World::of(local) };
    let asks = with(BACKUP).is_asked(&with(OWNER), ACK);
    assert_eq!((handed_to(&asks), asks.outcome), (Some(THIRD), Outcome::Asked));
    let picks = World { before: None, ..with(BACKUP) }.is_asked(&with(OWNER), ACK);
    assert_eq!(picks.outcome, Outcome::Recovered, "the twin");
}

#[test]
fn rule_5_the_acting_owner_records_a_syn_and_keeps_the_backend_of_a_live_record() {
    let owner = World::of(OWNER).hears(tcp_flags::SYN);
    assert_eq!((owner.verdict, owner.action), (Verdict::Forward(CONSISTENT), Action::Insert));
    assert_eq!(handed_to(&World::of(BACKUP).hears(tcp_flags::SYN)), Some(OWNER));
    let acting = World { suspect: Some(OWNER), ..World::of(BACKUP) };
    assert_eq!(acting.hears(tcp_flags::SYN).action, Action::Insert);
    let once_more = World { flow: Some(owner.entry), ..World::of(OWNER) }.hears(tcp_flags::SYN);
    assert_eq!((once_more.verdict, once_more.action, once_more.event), (owner.verdict, Action::Update, None));
    // A challenge that the backend answers, or a new one.
    let again = World { flow: silent(0), ..World::of(OWNER) }.hears(tcp_flags::SYN);
    assert_eq!(again.entry.backend, RECORDED);
    assert!(again.entry.created_at > BEGAN);
    let next = World { flow: ended(silent(0)), ..World::of(OWNER) }.hears(tcp_flags::SYN);
    assert_eq!(next.entry.backend, CONSISTENT, "the twin: that one has ended");
}

#[test]
fn rule_5_a_handshake_whose_syn_may_have_been_sent_again_ends_at_the_acting_owner() {
    let hears = |local, ms| {
        let flow = silent(ms).map(|entry| FlowEntry { state: FlowState::HalfOpen as u8, ..entry });
        World { flow, ..World::of(local) }.hears(ACK)
    };
    assert_eq!(handed_to(&hears(BACKUP, 1_000)), Some(OWNER));
    assert_eq!([hears(BACKUP, 999).verdict, hears(OWNER, 1_000).verdict], [FORWARDED; 2], "the twins");
}

#[test]
fn rule_6_on_a_used_tuple_the_other_holder_hears_of_the_new_record_by_the_syn_itself() {
    let before = World { flow: ended(silent(50_000)), ..World::of(BACKUP) };
    let owner = World { flow: ended(silent(50_000)), ..World::of(OWNER) };
    let decision = before.is_asked(&owner, tcp_flags::SYN);
    assert_eq!((decision.verdict, decision.action), (Verdict::Forward(CONSISTENT), Action::Insert));
    assert_eq!(decision.event, None);
    let recorded = owner.hears(tcp_flags::SYN).entry;
    assert_eq!((decision.entry.created_at, decision.entry.backend), (recorded.created_at, recorded.backend));
    assert_eq!(World::of(OWNER).hears(tcp_flags::SYN).verdict, Verdict::Forward(CONSISTENT), "the twin");
}

#[test]
fn rule_6_a_record_that_only_seems_to_be_later_by_a_clock_that_is_ahead_gives_way_to_the_syn() {
    let ahead = NOW + (5_000 << TIMESTAMP_MS_BITS);
    let later = |ms| silent(ms).map(|entry| FlowEntry { created_at: ahead, ..entry });
    let owner = World { flow: ended(silent(50_000)), ..World::of(OWNER) };
    let other = World { flow: later(50_000), ..World::of(BACKUP) };
    let decision = other.is_asked(&owner, tcp_flags::SYN);
    assert_eq!((decision.verdict, decision.event), (Verdict::Forward(CONSISTENT), Some(FlowEventKind::New)));
    assert!(decision.entry.created_at > ahead && decision.at_once, "the owner hears of it");
}

#[test]
fn rule_7_who_hands_on_asks_to_learn_and_is_taught_an_established_connection() {
    let third = World::of(THIRD).hears(ACK);
    let Verdict::HandOff(hand_off) = third.verdict else { panic!("{third:?}") };
    assert!(hand_off.token != 0 && third.action == Action::Await);
    let learner = Learner { member: MemberId(2), token: hand_off.token };
    let asked = |state: FlowState| {
        let since = low(NOW_MS - 600) as u16 | 1;
        let known = |entry| FlowEntry { state: state as u8, token: since, learner: learner.member, ..entry };
        let owner = World { flow: silent(0).map(known), ..World::of(OWNER) };
        owner.decide(&Arrival { learner, ..hops(1) }, ACK).event
    };
    assert_eq!(asked(FlowState::Established), Some(FlowEventKind::CacheFill));
    assert_ne!(
        asked(FlowState::HalfOpen),
        Some(FlowEventKind::CacheFill),
        "the twin: its holders may not know it"
    );
}

#[test]
fn rule_7_who_held_a_connection_before_learns_it_like_any_other() {
    let before = World { flow: former(silent(FRESH_MS)), ..World::of(THIRD) };
    let asks = before.hears(ACK);
    assert_eq!((handed_to(&asks), asks.action), (Some(OWNER), Action::Await));
    let learned = World { cached: silent(0), ..before.clone() }.hears(ACK);
    assert_eq!(
        (learned.verdict, learned.action),
        (FORWARDED, Action::Update),
        "its own record is right still"
    );
    let later = silent(0).map(|entry| FlowEntry { update: 2, ..entry });
    assert_eq!(World { cached: later, ..before.clone() }.hears(ACK).action, Action::UpdateCache);
    let silent_since = World { cached: silent(FRESH_MS), ..before }.hears(ACK);
    assert_eq!(handed_to(&silent_since), Some(OWNER), "the twin");
}

#[test]
fn rule_8_an_end_goes_to_the_owner_who_alone_uses_what_has_ended() {
    let with = |local, entry| World { flow: entry, ..World::of(local) };
    let third = World { cached: silent(0), ..World::of(THIRD) };
    assert_eq!([handed_to(&third.hears(FIN)), handed_to(&third.hears(ACK))], [Some(OWNER), None]);
    let owner = with(OWNER, silent(0)).hears(FIN);
    assert_eq!((owner.verdict, owner.entry.flow_state()), (FORWARDED, FlowState::Closing));
    assert_eq!(with(OWNER, ended(silent(0))).hears(ACK).verdict, FORWARDED);
    assert_eq!(
        handed_to(&with(OWNER, ended(silent(FRESH_MS))).hears(ACK)),
        Some(BACKUP),
        "it was quiet since"
    );
    assert_eq!(handed_to(&with(BACKUP, ended(silent(0))).hears(ACK)), Some(OWNER));
}

#[test]
fn rule_9_where_a_syn_or_an_end_has_passed_the_record_is_used_no_more() {
    for flags in [tcp_flags::SYN, FIN, tcp_flags::RST] {
        let backup = World { flow: silent(0), ..World::of(BACKUP) };
        let passed = backup.hears(flags);
        assert_eq!((handed_to(&passed), passed.action), (Some(OWNER), Action::Update));
        let next = World { flow: Some(passed.entry), ..backup };
        assert_eq!(handed_to(&next.hears(ACK)), Some(OWNER));
        assert!(World { cached: silent(0), ..World::of(THIRD) }.hears(flags).erase_cache);
    }
}

#[test]
fn rule_10_who_has_no_lease_uses_what_is_fresh_and_never_picks() {
    let without = |flow| World { flow, leased: false, ..World::of(OWNER) };
    assert_eq!(without(silent(0)).hears(ACK).verdict, FORWARDED);
    assert_eq!(handed_to(&without(silent(FRESH_MS)).hears(ACK)), Some(BACKUP));
    let nobody = World { suspect: Some(BACKUP), ..without(None) };
    assert_eq!(nobody.hears(ACK).verdict, Verdict::Drop(DropReason::NotJoined));
    assert_eq!(nobody.hears(tcp_flags::SYN).verdict, Verdict::Drop(DropReason::NotJoined));
    // If none may decide, the last one does by the record.
    let back = World { leased: false, ..World::of(BACKUP) }.is_asked(&without(silent(FRESH_MS)), ACK);
    assert_eq!(back.verdict, FORWARDED);
    // Not by that of a connection that has ended: the tuple may have been used again.
    let ended = |local| World { leased: false, flow: ended(silent(FRESH_MS)), ..World::of(local) };
    let refused = ended(BACKUP).is_asked(&ended(OWNER), ACK);
    assert_eq!(refused.verdict, Verdict::Drop(DropReason::NotJoined));
}

#[test]
fn rule_10_where_daemons_are_late_the_last_place_decides_all_the_same() {
    let late = |local| World { leased: false, stands_in: true, ..World::of(local) };
    let owner = late(OWNER);
    for flags in [tcp_flags::SYN, ACK] {
        assert_eq!(handed_to(&owner.hears(flags)), Some(BACKUP), "who can be asked is asked");
        let last = late(BACKUP).is_asked(&owner, flags);
        assert_eq!((last.verdict, last.action), (Verdict::Forward(CONSISTENT), Action::Insert));
        assert!(last.event.is_some() && !last.entry.flags.has(FlowFlags::STALE), "the owner hears of it");
    }
}

#[test]
fn rule_10_the_only_holder_picks_without_a_lease_and_records_that_for_itself() {
    let alone =
        World { leased: false, ranks: [OWNER, MemberSlot::NONE, MemberSlot::NONE], ..World::of(OWNER) };
    for flow in [None, ended(silent(FRESH_MS))] {
        let began = World { flow, ..alone.clone() }.hears(tcp_flags::SYN);
        assert_eq!((began.verdict, began.action), (Verdict::Forward(CONSISTENT), Action::Insert));
        assert!(began.event.is_none() && began.entry.flags.has(FlowFlags::STALE), "others may have the row");
        let next = World { flow: Some(began.entry), ..alone.clone() }.hears(ACK);
        assert_eq!(next.verdict, Verdict::Forward(CONSISTENT));
    }
}

#[test]
fn rule_11_a_holder_takes_over_what_it_had_learned() {
    let holder = World { cached: silent(0), ..World::of(BACKUP) }.hears(ACK);
    assert_eq!((holder.verdict, holder.action, holder.erase_cache), (FORWARDED, Action::Insert, true));
    assert_eq!((holder.event, holder.at_once), (Some(FlowEventKind::Changed), true));
    let third = World { cached: silent(0), ..World::of(THIRD) }.hears(ACK);
    assert_eq!(third.action, Action::UpdateCache, "the twin");
}

#[test]
fn rule_12_the_owner_hears_once_in_a_quarter_of_the_idle_timeout_that_the_connection_lives() {
    let reported = |ago| {
        let entry = silent(0).map(|entry| FlowEntry { last_reported_ms: low(NOW_MS - ago), ..entry });
        World { cached: entry, ..World::of(THIRD) }
    };
    assert_eq!(reported(15_000).hears(ACK).verdict, FORWARDED);
    let due = reported(15_001).hears(ACK);
    assert_eq!((handed_to(&due), due.action), (Some(OWNER), Action::UpdateCache));
    assert_eq!(due.event, Some(FlowEventKind::Touched), "the packet may be lost");
    assert_eq!(World { cached: Some(due.entry), ..World::of(THIRD) }.hears(ACK).verdict, FORWARDED);
    // The owner alone does not believe it after a silence, and hears of it by the packet.
    let decision = World { flow: silent(FRESH_MS), ..World::of(OWNER) }.is_asked(&reported(15_001), ACK);
    assert_eq!((decision.verdict, decision.entry.last_seen_ms), (FORWARDED, NOW_MS));
}

#[test]
fn a_record_of_a_backend_that_is_unknown_goes_back_as_it_came() {
    let third = World { cached: silent(FRESH_MS), ..World::of(THIRD) };
    let owner = World { unknown: Some(RECORDED), ..World::of(OWNER) };
    let decision = owner.is_asked(&third, ACK);
    assert_eq!(handed_to(&decision), Some(BACKUP));
    let carried =
        |decision| HandOffMeta { visited: 0, abstained: 0, ..HandOffMeta::decode(&arrival(decision)) };
    assert_eq!(carried(&decision), carried(&third.hears(ACK)));
    assert_eq!(World::of(BACKUP).decide(&arrival(&decision), ACK).verdict, FORWARDED);
}

#[test]
fn what_a_gone_backend_has_is_reset_or_gets_another() {
    let owner = World { flow: silent(0), failed: Some(RECORDED), ..World::of(OWNER) };
    let reset = owner.hears(ACK);
    assert_eq!((reset.verdict, reset.entry.flow_state()), (Verdict::Reset, FlowState::Reset));
    assert_eq!(World { failed: Some(CONSISTENT), ..owner.clone() }.hears(ACK).verdict, FORWARDED, "the twin");
    let hears = |world: &World| world.decide_datagram(&Arrival::WIRE);
    let anew = hears(&owner);
    assert_eq!(anew.verdict, Verdict::Forward(CONSISTENT));
    assert!(anew.entry.created_at < BEGAN, "of two the earlier stays");
    let third = World { flow: None, cached: silent(0), local: THIRD, ..owner };
    assert_eq!((handed_to(&hears(&third)), hears(&third).erase_cache), (Some(OWNER), true));
}

/// Members of the version before tell less: of a record no more than when its connection began.
#[test]
fn an_elder_that_knows_better_gets_its_packet_back_and_hears_when_we_do() {
    let of_elder =
        |wire_version| Arrival { bypassed: Some(MemberId(0)), known: true, wire_version, ..hops(1) };
    let born = |created_at| silent(0).map(|entry| FlowEntry { created_at, ..entry }).unwrap();
    let backup = World { flow: silent(0), ..World::of(BACKUP) };
    let asked = |wire_version, flags| backup.decide(&of_elder(wire_version), flags);
    assert_eq!(handed_to(&asked(WireVersion::of(&born(NOW)), ACK)), Some(OWNER));
    assert_eq!(asked(WireVersion::of(&born(BEGAN)), ACK).verdict, FORWARDED, "the twin: ours is as good");
    // It has recorded the connection, and the SYN tells us.
    let told = asked(WireVersion(0), tcp_flags::SYN);
    assert_eq!((handed_to(&told), told.action), (Some(OWNER), Action::Update));
    assert!(told.entry.flags.has(FlowFlags::STALE), "what we have is of the connection before");
    let back = World { flow: silent(0), ..World::of(OWNER) };
    let back = back.decide(&hops(2), tcp_flags::SYN);
    assert_eq!((back.verdict, back.action), (FORWARDED, Action::Keep), "our own comes back by an elder");
    // What we say to them.
    let third = World { flow: former(silent(FRESH_MS)), ..World::of(THIRD) }.hears(ACK);
    let Verdict::HandOff(hand_off) = third.verdict else { panic!("{third:?}") };
    assert_eq!(
        (hand_off.bypassed, hand_off.known, hand_off.wire_version),
        (THIRD, true, WireVersion::of(&born(BEGAN)))
    );
}

#[test]
fn rule_9_all_hear_of_a_tuple_that_gets_another_backend_while_its_last_connection_is_fresh() {
    let event = |flow| World { flow: ended(flow), ..World::of(OWNER) }.hears(tcp_flags::SYN).event;
    assert_eq!(event(silent(FRESH_MS - 1)), Some(FlowEventKind::Moved));
    let same = silent(0).map(|entry| FlowEntry { backend: CONSISTENT, ..entry });
    for twin in [silent(FRESH_MS), same, None] {
        assert_eq!(event(twin), Some(FlowEventKind::New));
    }
}
