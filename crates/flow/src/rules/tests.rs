//! A test for each rule of docs/contributing/design/decision.md, with its negative control.

use super::hand_off_metadata::HandOffMeta;
use super::*;
use core::cmp::Ordering;

use crate::cache_fill::FRESH_MS;
use crate::decide::{
    Action, Admission, Began, Choice, DropReason, Local, Outcome, Service, ServiceMatch, Verdict,
};
use crate::entry::{FlowEntry, FlowState, TIMESTAMP_MS_BITS, low, picked};
use crate::member::{Liveness, MemberId};
use crate::packet::{Fragment, Link, parse, tcp_flags, test_packets};
use crate::{BackendIndex, FlowEventKind, FlowFlags, FlowKey, FlowSeed, MemberSlot, Requester, Row};

mod differing_row_tables;
mod failed_backends;
mod fast_path;
mod next_member;
mod patent_claims;
mod second_backup;
mod sites;
mod source_fast_path;
mod udp_flows;

const OWNER: MemberSlot = MemberSlot(0);
const BACKUP: MemberSlot = MemberSlot(1);
const THIRD: MemberSlot = MemberSlot(2);

/// The hashed backend, and the different backend that test records name.
const HASHED: BackendIndex = BackendIndex(7);
const RECORDED: BackendIndex = BackendIndex(3);

const NOW_MS: u64 = 1 << 33;
const NOW: u64 = 1_700_000_000_000 << TIMESTAMP_MS_BITS;
const CREATED_AT: u64 = NOW - (60_000 << TIMESTAMP_MS_BITS);

const ACK: u8 = tcp_flags::ACK;
const FIN: u8 = tcp_flags::ACK | tcp_flags::FIN;

/// One member's row table and flow table. All members share one row.
#[derive(Clone, Debug)]
struct World {
    ranks: [MemberSlot; 3],
    local: MemberSlot,
    leased: bool,
    in_lease_grace: bool,
    suspect: Option<MemberSlot>,
    also_suspect: Option<MemberSlot>,
    has_new_suspect: bool,
    down: &'static [MemberSlot],
    flow: Option<FlowEntry>,
    cached: Option<FlowEntry>,
    /// The row in the previous table.
    previous: Option<[MemberSlot; 3]>,
    /// A member that has restarted, and is therefore missing from the previous row.
    restarted: Option<MemberSlot>,
    /// Rows carry names (hashes of their members' ids), by which members with different row tables match them.
    named: bool,
    /// A backend that has failed, and a backend that this member does not know.
    failed: Option<BackendIndex>,
    /// Whether the recorded backend takes new connections.
    admission: Admission,
    unknown: Option<BackendIndex>,
    uses_cache_fill: bool,
    /// The member's site with `owner_site = "entry"`, where each site has its own row. Otherwise 0.
    site: u8,
    /// The flags of every row.
    flags: u16,
    /// With source NAT, the flow that the source index has for every source.
    indexed: Option<FlowKey>,
    checks_replies: bool,
}

impl Tables for World {
    fn local(&self) -> Local {
        Local {
            slot: self.local,
            leased: self.leased,
            site: self.site,
            seed: FlowSeed([1, 2]),
            now_ms: NOW_MS,
            uses_cache_fill: self.uses_cache_fill,
        }
    }
    fn in_lease_grace(&self) -> bool {
        self.in_lease_grace
    }
    fn has_new_suspect(&self) -> bool {
        self.has_new_suspect
    }
    fn checks_replies(&self) -> bool {
        self.checks_replies
    }
    fn service(&self, key: &FlowKey) -> ServiceMatch {
        if self.indexed.is_some_and(|flow| flow.destination != key.destination) {
            return ServiceMatch::AddressOnly;
        }
        ServiceMatch::Service(Service {
            affinity: crate::Affinity::NONE,
            index: 0,
            idle_ms: 60_000,
            linger_ms: 6_000,
            replicate_syn: false,
            is_stateless: false,
            has_picks: false,
            has_source: self.indexed.is_some(),
            evicts: self.failed.is_some(),
        })
    }
    fn row_of(&self, _: &FlowKey, _: u64, site: u8) -> u32 {
        if self.site == 0 { 0 } else { site.into() }
    }
    fn row(&self, row: u32) -> Row {
        let mut ranks = self.ranks;
        // Each site has one member, and `ranks` lists them best first. Move the row's own site to the front.
        if let Some(up_to_site) = ranks.get_mut(..row as usize).filter(|ranks| !ranks.is_empty()) {
            up_to_site.rotate_right(1);
        }
        self.name(Row { ranks, flags: self.flags })
    }
    fn previous_row(&self, _: u32) -> Option<Row> {
        let left = |slot| if self.restarted == Some(slot) { MemberSlot::NONE } else { slot };
        self.previous.map(|ranks| Row { ranks: ranks.map(left), ..self.name(Row { ranks, flags: 0 }) })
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
    fn admission(&self, _: u32, backend: BackendIndex) -> Admission {
        if backend == RECORDED { self.admission } else { Admission::Open }
    }

    fn is_evicted(&self, _: u32, backend: BackendIndex) -> bool {
        self.failed == Some(backend)
    }
    fn hashed_choice(&self, _: u32, _: u16, _: Began) -> Choice {
        Choice { backend: HASHED, remapped: false }
    }
    fn take_pick(&self, _: u32) -> BackendIndex {
        BackendIndex::NONE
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
    fn backend_by_name(&self, name: u32) -> BackendIndex {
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
            in_lease_grace: false,
            suspect: None,
            also_suspect: None,
            has_new_suspect: false,
            down: &[],
            flow: None,
            cached: None,
            previous: None,
            restarted: None,
            named: false,
            failed: None,
            admission: Admission::Open,
            unknown: None,
            uses_cache_fill: true,
            site: 0,
            flags: 0,
            indexed: None,
            checks_replies: false,
        }
    }

    fn name(&self, row: Row) -> Row {
        if self.named { row.with_names(row.ranks.map(|slot| MemberId(slot.0.into()))) } else { row }
    }

    fn decide(&self, arrival: &Arrival, flags: u8) -> Decision {
        let payload: &[u8] = if flags == ACK { b"data" } else { b"" };
        let packet = parse(test_packets::tcp(4, flags, payload).as_slice(), Link::Ip).unwrap();
        decide(&packet, arrival, self)
    }

    fn decide_datagram(&self, arrival: &Arrival) -> Decision {
        decide(&parse(test_packets::udp(4, b"data").as_slice(), Link::Ip).unwrap(), arrival, self)
    }

    /// Decides a packet from the wire.
    fn decide_wire(&self, flags: u8) -> Decision {
        self.decide(&Arrival::WIRE, flags)
    }

    /// Decides a packet that enters at `from`, which must hand it off to this member.
    fn handed_off_by(&self, from: &Self, flags: u8) -> Decision {
        let decision = from.decide_wire(flags);
        assert_eq!(handed_to(&decision), Some(self.local));
        self.decide(&arrival(&decision), flags)
    }
}

/// The hand-off of `decision` as its receiver sees it.
fn arrival(decision: &Decision) -> Arrival {
    let Verdict::HandOff(hand_off) = decision.verdict else { panic!("{decision:?}") };
    let (unknown_sender, bypassed) = (MemberId(u32::MAX), hand_off.bypassed);
    hand_off.arrival(unknown_sender, bypassed.is_some().then_some(MemberId(u32::from(bypassed.0))))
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

fn idle_for(ms: u64) -> Option<FlowEntry> {
    Some(FlowEntry {
        created_at: CREATED_AT,
        state: FlowState::Established as u8,
        last_seen_ms: NOW_MS - ms,
        last_passed_ms: low(NOW_MS - ms),
        ..picked(RECORDED, NOW_MS)
    })
}

fn ended(entry: Option<FlowEntry>) -> Option<FlowEntry> {
    entry.map(|entry| FlowEntry { state: FlowState::Closing as u8, ..entry })
}

fn stale(entry: Option<FlowEntry>) -> Option<FlowEntry> {
    entry.map(|entry| FlowEntry { flags: FlowFlags(FlowFlags::STALE), ..entry })
}

const FORWARDED: Verdict = Verdict::Forward(RECORDED);

#[test]
fn rule_1_any_member_uses_a_fresh_record_and_holders_use_an_idle_one() {
    for (ms, cached) in [(FRESH_MS - 1, FORWARDED), (FRESH_MS, Verdict::Pass)] {
        let third = World { cached: idle_for(ms), ..World::of(THIRD) }.decide_wire(ACK);
        assert_eq!(third.verdict == FORWARDED, cached == FORWARDED, "{third:?}");
        for holder in [OWNER, BACKUP] {
            let holder = World { flow: idle_for(ms), ..World::of(holder) };
            assert_eq!(holder.decide_wire(ACK).verdict, FORWARDED);
            // Negative control: an owner or backup does not use a stale record that is idle.
            let with_stale_record = World { flow: stale(idle_for(ms)), ..holder };
            assert_eq!(with_stale_record.decide_wire(ACK).verdict == FORWARDED, cached == FORWARDED);
        }
    }
}

#[test]
fn rule_2_packet_carries_the_newest_record_until_the_hop_limit() {
    let third = World { cached: idle_for(FRESH_MS), ..World::of(THIRD) };
    let decision = World::of(OWNER).handed_off_by(&third, ACK);
    assert_eq!(handed_to(&decision), Some(BACKUP), "the backup may have a newer record");
    let decision = World::of(BACKUP).decide(&arrival(&decision), ACK);
    assert_eq!(decision.verdict, FORWARDED, "both holders were asked");
    let decision = World::of(OWNER).decide(&hops(MAX_HAND_OFFS), ACK);
    assert_eq!(decision.verdict, Verdict::Forward(HASHED));
}

#[test]
fn rule_3_last_member_stores_the_record_it_decides_by() {
    let third = World { cached: idle_for(FRESH_MS), ..World::of(THIRD) };
    let backup = World { suspect: Some(OWNER), ..World::of(BACKUP) };
    let decision = backup.handed_off_by(&World { suspect: Some(OWNER), ..third }, ACK);
    assert_eq!((decision.verdict, decision.action), (FORWARDED, Action::Insert));
    assert_eq!((decision.entry.created_at, decision.event), (CREATED_AT, Some(FlowEventKind::Changed)));
}

#[test]
fn rule_4_last_member_picks_after_previous_holders_were_asked() {
    let backup = World { suspect: Some(OWNER), ..World::of(BACKUP) };
    let picks = backup.decide_wire(ACK);
    assert_eq!((picks.verdict, picks.outcome), (Verdict::Forward(HASHED), Outcome::Recovered));
    assert!(picks.entry.flags.has(FlowFlags::RECOVERED) && picks.urgent);
    let in_handover = World { previous: Some([THIRD, OWNER, BACKUP]), ..backup };
    assert_eq!(handed_to(&in_handover.decide_wire(ACK)), Some(THIRD));
}

#[test]
fn rule_4_last_member_asks_a_suspected_previous_holder() {
    let previous = Some([THIRD, MemberSlot::NONE, MemberSlot::NONE]);
    let with = |local| World { previous, suspect: Some(THIRD), ..World::of(local) };
    let asks = with(BACKUP).handed_off_by(&with(OWNER), ACK);
    assert_eq!((handed_to(&asks), asks.outcome), (Some(THIRD), Outcome::Asked));
    let picks = World { previous: None, ..with(BACKUP) }.handed_off_by(&with(OWNER), ACK);
    assert_eq!(picks.outcome, Outcome::Recovered, "negative control");
}

#[test]
fn rule_5_acting_owner_records_a_syn_and_keeps_a_live_backend() {
    let owner = World::of(OWNER).decide_wire(tcp_flags::SYN);
    assert_eq!((owner.verdict, owner.action), (Verdict::Forward(HASHED), Action::Insert));
    assert_eq!(handed_to(&World::of(BACKUP).decide_wire(tcp_flags::SYN)), Some(OWNER));
    let acting = World { suspect: Some(OWNER), ..World::of(BACKUP) };
    assert_eq!(acting.decide_wire(tcp_flags::SYN).action, Action::Insert);
    let once_more = World { flow: Some(owner.entry), ..World::of(OWNER) }.decide_wire(tcp_flags::SYN);
    assert_eq!((once_more.verdict, once_more.action, once_more.event), (owner.verdict, Action::Update, None));
    // The SYN may draw a challenge ACK from the backend, or start a new connection.
    let again = World { flow: idle_for(0), ..World::of(OWNER) }.decide_wire(tcp_flags::SYN);
    assert_eq!(again.entry.backend, RECORDED);
    assert!(again.entry.created_at > CREATED_AT);
    let next = World { flow: ended(idle_for(0)), ..World::of(OWNER) }.decide_wire(tcp_flags::SYN);
    assert_eq!(next.entry.backend, HASHED, "negative control: the earlier connection has ended");
}

#[test]
fn rule_5_idle_half_open_record_is_used_only_by_the_acting_owner() {
    let decide_wire = |local, ms| {
        let flow = idle_for(ms).map(|entry| FlowEntry { state: FlowState::HalfOpen as u8, ..entry });
        World { flow, ..World::of(local) }.decide_wire(ACK)
    };
    assert_eq!(handed_to(&decide_wire(BACKUP, 1_000)), Some(OWNER));
    assert_eq!(
        [decide_wire(BACKUP, 999).verdict, decide_wire(OWNER, 1_000).verdict],
        [FORWARDED; 2],
        "negative controls"
    );
}

#[test]
fn rule_6_syn_on_a_reused_tuple_carries_its_record_to_the_other_holder() {
    let previous = World { flow: ended(idle_for(50_000)), ..World::of(BACKUP) };
    let owner = World { flow: ended(idle_for(50_000)), ..World::of(OWNER) };
    let decision = previous.handed_off_by(&owner, tcp_flags::SYN);
    assert_eq!((decision.verdict, decision.action), (Verdict::Forward(HASHED), Action::Insert));
    assert_eq!(decision.event, None);
    let recorded = owner.decide_wire(tcp_flags::SYN).entry;
    assert_eq!((decision.entry.created_at, decision.entry.backend), (recorded.created_at, recorded.backend));
    assert_eq!(
        World::of(OWNER).decide_wire(tcp_flags::SYN).verdict,
        Verdict::Forward(HASHED),
        "negative control"
    );
}

#[test]
fn rule_6_syn_replaces_a_record_from_a_clock_that_is_ahead() {
    let ahead = NOW + (5_000 << TIMESTAMP_MS_BITS);
    let later = |ms| idle_for(ms).map(|entry| FlowEntry { created_at: ahead, ..entry });
    let owner = World { flow: ended(idle_for(50_000)), ..World::of(OWNER) };
    let other = World { flow: later(50_000), ..World::of(BACKUP) };
    let decision = other.handed_off_by(&owner, tcp_flags::SYN);
    assert_eq!((decision.verdict, decision.event), (Verdict::Forward(HASHED), Some(FlowEventKind::New)));
    assert!(decision.entry.created_at > ahead && decision.urgent, "the record is replicated to the owner");
}

#[test]
fn rule_7_sender_gets_a_cache_fill_for_an_established_connection() {
    let third = World::of(THIRD).decide_wire(ACK);
    let Verdict::HandOff(hand_off) = third.verdict else { panic!("{third:?}") };
    assert!(hand_off.token != 0 && third.action == Action::Await);
    let requester = Requester { member: MemberId(2), token: hand_off.token };
    let asked = |state: FlowState| {
        let since = low(NOW_MS - 600) as u16 | 1;
        let known =
            |entry| FlowEntry { state: state as u8, token: since, requester: requester.member, ..entry };
        let owner = World { flow: idle_for(0).map(known), ..World::of(OWNER) };
        owner.decide(&Arrival { requester, ..hops(1) }, ACK).event
    };
    assert_eq!(asked(FlowState::Established), Some(FlowEventKind::CacheFill));
    assert_ne!(
        asked(FlowState::HalfOpen),
        Some(FlowEventKind::CacheFill),
        "negative control: the holders may lack the record"
    );
}

#[test]
fn rule_7_previous_holder_requests_a_cache_fill_too() {
    let previous = World { flow: stale(idle_for(FRESH_MS)), ..World::of(THIRD) };
    let asks = previous.decide_wire(ACK);
    assert_eq!((handed_to(&asks), asks.action), (Some(OWNER), Action::Await));
    let filled = World { cached: idle_for(0), ..previous.clone() }.decide_wire(ACK);
    assert_eq!(
        (filled.verdict, filled.action),
        (FORWARDED, Action::Update),
        "its own record is still current"
    );
    let later = idle_for(0).map(|entry| FlowEntry { update: 2, ..entry });
    assert_eq!(World { cached: later, ..previous.clone() }.decide_wire(ACK).action, Action::UpdateCache);
    let idle_cache = World { cached: idle_for(FRESH_MS), ..previous }.decide_wire(ACK);
    assert_eq!(handed_to(&idle_cache), Some(OWNER), "negative control");
}

#[test]
fn rule_8_fin_goes_to_the_owner_and_only_the_owner_uses_an_ended_record() {
    let with = |local, entry| World { flow: entry, ..World::of(local) };
    let third = World { cached: idle_for(0), ..World::of(THIRD) };
    assert_eq!([handed_to(&third.decide_wire(FIN)), handed_to(&third.decide_wire(ACK))], [Some(OWNER), None]);
    let owner = with(OWNER, idle_for(0)).decide_wire(FIN);
    assert_eq!((owner.verdict, owner.entry.flow_state()), (FORWARDED, FlowState::Closing));
    assert_eq!(with(OWNER, ended(idle_for(0))).decide_wire(ACK).verdict, FORWARDED);
    assert_eq!(
        handed_to(&with(OWNER, ended(idle_for(FRESH_MS))).decide_wire(ACK)),
        Some(BACKUP),
        "the ended record is no longer fresh"
    );
    assert_eq!(handed_to(&with(BACKUP, ended(idle_for(0))).decide_wire(ACK)), Some(OWNER));
}

#[test]
fn rule_9_handing_off_a_syn_fin_or_rst_invalidates_the_record() {
    for flags in [tcp_flags::SYN, FIN, tcp_flags::RST] {
        let backup = World { flow: idle_for(0), ..World::of(BACKUP) };
        let passed = backup.decide_wire(flags);
        assert_eq!((handed_to(&passed), passed.action), (Some(OWNER), Action::Update));
        let next = World { flow: Some(passed.entry), ..backup };
        assert_eq!(handed_to(&next.decide_wire(ACK)), Some(OWNER));
        assert!(World { cached: idle_for(0), ..World::of(THIRD) }.decide_wire(flags).erase_cache);
    }
}

#[test]
fn rule_10_member_without_a_lease_uses_fresh_records_and_never_picks() {
    let without = |flow| World { flow, leased: false, ..World::of(OWNER) };
    assert_eq!(without(idle_for(0)).decide_wire(ACK).verdict, FORWARDED);
    assert_eq!(handed_to(&without(idle_for(FRESH_MS)).decide_wire(ACK)), Some(BACKUP));
    let isolated = World { suspect: Some(BACKUP), ..without(None) };
    assert_eq!(isolated.decide_wire(ACK).verdict, Verdict::Drop(DropReason::NotJoined));
    assert_eq!(isolated.decide_wire(tcp_flags::SYN).verdict, Verdict::Drop(DropReason::NotJoined));
    // If no member has a lease, the last one decides by the record.
    let back = World { leased: false, ..World::of(BACKUP) }.handed_off_by(&without(idle_for(FRESH_MS)), ACK);
    assert_eq!(back.verdict, FORWARDED);
    // It does not use the record of an ended connection, because the tuple may have been reused.
    let ended = |local| World { leased: false, flow: ended(idle_for(FRESH_MS)), ..World::of(local) };
    let refused = ended(BACKUP).handed_off_by(&ended(OWNER), ACK);
    assert_eq!(refused.verdict, Verdict::Drop(DropReason::NotJoined));
}

#[test]
fn rule_10_last_member_decides_if_daemons_are_only_late() {
    let late = |local| World { leased: false, in_lease_grace: true, ..World::of(local) };
    let owner = late(OWNER);
    for flags in [tcp_flags::SYN, ACK] {
        assert_eq!(handed_to(&owner.decide_wire(flags)), Some(BACKUP), "a reachable holder is asked first");
        let last = late(BACKUP).handed_off_by(&owner, flags);
        assert_eq!((last.verdict, last.action), (Verdict::Forward(HASHED), Action::Insert));
        assert!(
            last.event.is_some() && !last.entry.flags.has(FlowFlags::STALE),
            "the record is replicated to the owner"
        );
    }
}

#[test]
fn rule_10_only_holder_picks_without_a_lease_but_does_not_replicate() {
    let alone =
        World { leased: false, ranks: [OWNER, MemberSlot::NONE, MemberSlot::NONE], ..World::of(OWNER) };
    for flow in [None, ended(idle_for(FRESH_MS))] {
        let began = World { flow, ..alone.clone() }.decide_wire(tcp_flags::SYN);
        assert_eq!((began.verdict, began.action), (Verdict::Forward(HASHED), Action::Insert));
        assert!(
            began.event.is_none() && began.entry.flags.has(FlowFlags::STALE),
            "other members may hold the row"
        );
        let next = World { flow: Some(began.entry), ..alone.clone() }.decide_wire(ACK);
        assert_eq!(next.verdict, Verdict::Forward(HASHED));
    }
}

#[test]
fn rule_11_holder_moves_a_cached_record_into_its_flow_table() {
    let holder = World { cached: idle_for(0), ..World::of(BACKUP) }.decide_wire(ACK);
    assert_eq!((holder.verdict, holder.action, holder.erase_cache), (FORWARDED, Action::Insert, true));
    assert_eq!((holder.event, holder.urgent), (Some(FlowEventKind::Changed), true));
    let third = World { cached: idle_for(0), ..World::of(THIRD) }.decide_wire(ACK);
    assert_eq!(third.action, Action::UpdateCache, "negative control");
}

#[test]
fn rule_12_flow_is_reported_once_per_quarter_of_the_idle_timeout() {
    let reported = |ago| {
        let entry = idle_for(0).map(|entry| FlowEntry { last_reported_ms: low(NOW_MS - ago), ..entry });
        World { cached: entry, ..World::of(THIRD) }
    };
    assert_eq!(reported(15_000).decide_wire(ACK).verdict, FORWARDED);
    let due = reported(15_001).decide_wire(ACK);
    assert_eq!((handed_to(&due), due.action), (Some(OWNER), Action::UpdateCache));
    assert_eq!(due.event, Some(FlowEventKind::Touched), "the packet may be lost");
    assert_eq!(World { cached: Some(due.entry), ..World::of(THIRD) }.decide_wire(ACK).verdict, FORWARDED);
    // The owner's own record is idle, and the packet refreshes it.
    let decision =
        World { flow: idle_for(FRESH_MS), ..World::of(OWNER) }.handed_off_by(&reported(15_001), ACK);
    assert_eq!((decision.verdict, decision.entry.last_seen_ms), (FORWARDED, NOW_MS));
}

#[test]
fn record_with_an_unknown_backend_is_passed_on_unchanged() {
    let third = World { cached: idle_for(FRESH_MS), ..World::of(THIRD) };
    let owner = World { unknown: Some(RECORDED), ..World::of(OWNER) };
    let decision = owner.handed_off_by(&third, ACK);
    assert_eq!(handed_to(&decision), Some(BACKUP));
    let meta_of =
        |decision| HandOffMeta { visited: 0, abstained: 0, ..HandOffMeta::decode(&arrival(decision)) };
    assert_eq!(meta_of(&decision), meta_of(&third.decide_wire(ACK)));
    assert_eq!(World::of(BACKUP).decide(&arrival(&decision), ACK).verdict, FORWARDED);
}

#[test]
fn failed_backend_resets_tcp_and_moves_udp() {
    let owner = World { flow: idle_for(0), failed: Some(RECORDED), ..World::of(OWNER) };
    let reset = owner.decide_wire(ACK);
    assert_eq!((reset.verdict, reset.entry.flow_state()), (Verdict::Reset(RECORDED), FlowState::Reset));
    assert_eq!(
        World { failed: Some(HASHED), ..owner.clone() }.decide_wire(ACK).verdict,
        FORWARDED,
        "negative control"
    );
    let decide_wire = |world: &World| world.decide_datagram(&Arrival::WIRE);
    let reselected = decide_wire(&owner);
    assert_eq!(reselected.verdict, Verdict::Forward(HASHED));
    assert!(reselected.entry.created_at < CREATED_AT, "the earlier of two UDP records wins");
    let third = World { flow: None, cached: idle_for(0), local: THIRD, ..owner };
    assert_eq!((handed_to(&decide_wire(&third)), decide_wire(&third).erase_cache), (Some(OWNER), true));
}

#[test]
fn hand_off_names_its_sender_if_that_has_a_record() {
    let named = |flow| {
        let third = World { flow, ..World::of(THIRD) }.decide_wire(ACK);
        let Verdict::HandOff(hand_off) = third.verdict else { panic!("{third:?}") };
        (hand_off.bypassed, hand_off.known)
    };
    assert_eq!(named(stale(idle_for(FRESH_MS))), (THIRD, true));
    assert_eq!(named(None), (MemberSlot::NONE, false));
}

#[test]
fn rule_9_tuple_that_moves_while_fresh_is_invalidated_everywhere() {
    let event = |flow| World { flow: ended(flow), ..World::of(OWNER) }.decide_wire(tcp_flags::SYN).event;
    assert_eq!(event(idle_for(FRESH_MS - 1)), Some(FlowEventKind::Moved));
    let same = idle_for(0).map(|entry| FlowEntry { backend: HASHED, ..entry });
    for control in [idle_for(FRESH_MS), same, None] {
        assert_eq!(event(control), Some(FlowEventKind::New));
    }
}
