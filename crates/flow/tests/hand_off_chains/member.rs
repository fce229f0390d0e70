//! A member as the decision sees it, and the path of a packet through several members.

use std::cmp::Ordering;

use phalanx_flow::decide::{Action, Admission, Began, Choice, Local, Service, ServiceMatch, Tables, Verdict};
use phalanx_flow::entry::low;
use phalanx_flow::member::Liveness;
use phalanx_flow::packet::{Fragment, Packet, PacketKind, tcp_flags};
use phalanx_flow::{
    Arrival, BackendIndex, FlowEntry, FlowFlags, FlowKey, FlowSeed, FlowState, MemberId, MemberSlot, Row,
    TIMESTAMP_MS_BITS, decide,
};

const SEED: FlowSeed = FlowSeed([1, 2]);
pub(crate) const NOW_MS: u64 = 1 << 32;
pub(crate) const NOW: u64 = 1_700_000_000_000 << TIMESTAMP_MS_BITS;

/// SplitMix64 (Steele and others, 2014), which generates a test case from a seed.
pub(crate) struct Rng(pub(crate) u64);

impl Rng {
    pub(crate) fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// A number below `bound`.
    pub(crate) fn below(&mut self, bound: usize) -> usize {
        (self.next_u64() % bound as u64) as usize
    }

    pub(crate) fn one_in(&mut self, n: usize) -> bool {
        self.below(n) == 0
    }
}

/// One member's view of its peers, row tables and flow table.
#[derive(Clone, Debug)]
pub(crate) struct Member {
    /// The member list, indexed by member slot.
    pub(crate) slots: Vec<MemberId>,
    pub(crate) local: MemberSlot,
    pub(crate) leased: bool,
    /// The member's site with `owner_site = "entry"`, where each site has its own row. Otherwise 0.
    pub(crate) site: u8,
    pub(crate) rows: Vec<Row>,
    pub(crate) previous: Option<Vec<Row>>,
    pub(crate) liveness: Vec<Liveness>,
    pub(crate) service: ServiceMatch,
    pub(crate) hashed_choice: BackendIndex,
    /// The backend for guesses, if the backends have changed since a member was last reachable.
    pub(crate) earlier: Option<BackendIndex>,
    pub(crate) flow: Option<(FlowKey, FlowEntry)>,
    pub(crate) cached: Option<(FlowKey, FlowEntry)>,
    pub(crate) ports: Option<[[u8; 2]; 2]>,
    pub(crate) uses_cache_fill: bool,
    /// A backend that has failed.
    pub(crate) failed: Option<BackendIndex>,
    /// The name of a backend that this member does not know.
    pub(crate) unknown: Option<u32>,
}

impl Tables for Member {
    fn admission(&self, _: u32, _: BackendIndex) -> Admission {
        Admission::Open
    }

    fn is_evicted(&self, _: u32, backend: BackendIndex) -> bool {
        self.failed == Some(backend)
    }
    fn local(&self) -> Local {
        Local {
            slot: self.local,
            leased: self.leased,
            site: self.site,
            seed: SEED,
            now_ms: NOW_MS,
            uses_cache_fill: self.uses_cache_fill,
        }
    }
    fn service(&self, _: &FlowKey) -> ServiceMatch {
        self.service
    }
    fn row_of(&self, key: &FlowKey, _: u64, site: u8) -> u32 {
        // Without sites the test uses two rows: one for the flow's tuple, and one for the key by which
        // its IP fragments are routed.
        if self.site == 0 { u32::from(key.source_port != FLOW_PORTS[0]) } else { site.into() }
    }
    fn row(&self, row: u32) -> Row {
        self.rows[row as usize]
    }
    fn previous_row(&self, row: u32) -> Option<Row> {
        self.previous.as_ref().map(|previous| previous[row as usize])
    }
    fn liveness(&self, slot: MemberSlot) -> Liveness {
        self.liveness[usize::from(slot.0)]
    }
    fn slot_of(&self, id: MemberId) -> MemberSlot {
        let found = self.slots.iter().position(|known| *known == id);
        found.map_or(MemberSlot::NONE, |at| MemberSlot(at as u16))
    }
    fn flow(&self, key: &FlowKey) -> Option<FlowEntry> {
        self.flow.filter(|(known, _)| known == key).map(|(_, entry)| entry)
    }
    fn cached(&self, key: &FlowKey) -> Option<FlowEntry> {
        self.cached.filter(|(known, _)| known == key).map(|(_, entry)| entry)
    }
    fn hashed_choice(&self, _: u32, _: u16, began: Began) -> Choice {
        let earlier = self.earlier.filter(|_| began == Began::Earlier);
        Choice { backend: earlier.unwrap_or(self.hashed_choice), remapped: false }
    }
    fn take_pick(&self, _: u32) -> BackendIndex {
        BackendIndex::NONE
    }

    fn fragment_ports(&self, _: &FlowKey) -> Option<[[u8; 2]; 2]> {
        self.ports
    }
    fn timestamp(&self) -> u64 {
        NOW
    }
    fn name_of(&self, backend: BackendIndex) -> u32 {
        backend.0 + 1
    }
    fn backend_by_name(&self, name: u32) -> BackendIndex {
        if self.unknown == Some(name) { BackendIndex::NONE } else { BackendIndex(name.wrapping_sub(1)) }
    }
    fn compare(&self, one: BackendIndex, other: BackendIndex) -> Ordering {
        one.cmp(&other)
    }
}

pub(crate) const FLOW_PORTS: [[u8; 2]; 2] = [[0x9c, 0x40], [0, 80]];

pub(crate) const fn flow_key(protocol: u8) -> FlowKey {
    FlowKey {
        source: [1; 16],
        destination: [2; 16],
        source_port: FLOW_PORTS[0],
        destination_port: FLOW_PORTS[1],
        protocol,
        family: 4,
        reserved: [0; 2],
    }
}

pub(crate) const fn packet(kind: PacketKind, fragment: Fragment) -> Packet {
    let (protocol, payload_length) = match kind {
        PacketKind::Tcp { flags } if flags & tcp_flags::PSH == 0 => (6, 0),
        PacketKind::TcpSyn => (6, 0),
        PacketKind::Tcp { .. } | PacketKind::IcmpError => (6, 10),
        _ => (17, 10),
    };
    Packet {
        fragment,
        l3_offset: 14,
        l3_length: 50,
        l4_offset: 34,
        l4_length: 30,
        payload_length,
        ..Packet::bare(flow_key(protocol), kind)
    }
}

pub(crate) const fn tcp(flags: u8) -> Packet {
    packet(PacketKind::Tcp { flags }, Fragment::Whole)
}

pub(crate) const SYN: Packet = packet(PacketKind::TcpSyn, Fragment::Whole);
pub(crate) const DATA: Packet = tcp(tcp_flags::ACK | tcp_flags::PSH);

pub(crate) fn entry(backend: u32, state: FlowState) -> FlowEntry {
    FlowEntry {
        created_at: NOW - (60_000 << TIMESTAMP_MS_BITS),
        last_seen_ms: NOW_MS - 1,
        last_reported_ms: low(NOW_MS - 1),
        last_passed_ms: low(NOW_MS - 1),
        update: 0,
        backend: BackendIndex(backend),
        state: state as u8,
        flags: FlowFlags(0),
        token: 0,
        requester: MemberId(0),
        position: phalanx_flow::position::Position::UNKNOWN,
    }
}

pub(crate) const SERVICE: ServiceMatch = ServiceMatch::Service(Service {
    affinity: phalanx_flow::Affinity::NONE,
    index: 0,
    idle_ms: 60_000,
    linger_ms: 6_000,
    replicate_syn: false,
    is_stateless: false,
    has_picks: false,
    has_source: false,
    evicts: true,
});

/// The members that a packet visited, in order, and the last verdict. A chain is cut off after 32 hand-offs.
#[derive(Debug)]
pub(crate) struct Chain {
    pub(crate) path: Vec<usize>,
    pub(crate) last: Verdict,
}

/// Follows a packet through `members`, starting at `at`. Turning `count_hops` off resets the hop count at every
/// hand-off, as a negative control.
pub(crate) fn follow(
    members: &mut [Member],
    packet: &Packet,
    mut arrival: Arrival,
    at: usize,
    count_hops: bool,
) -> Chain {
    let mut chain = Chain { path: vec![at], last: Verdict::Pass };
    let mut at = at;
    while chain.path.len() <= 32 {
        let member = &mut members[at];
        let decision = decide(packet, &arrival, member);
        match decision.action {
            Action::Keep | Action::NoteReply => {}
            Action::Insert | Action::Update => member.flow = Some((decision.key, decision.entry)),
            Action::UpdateCache | Action::Await => member.cached = Some((decision.key, decision.entry)),
        }
        if decision.erase_cache {
            member.cached = None;
        }
        if decision.store_fragment_ports {
            member.ports = Some([decision.key.source_port, decision.key.destination_port]);
        }
        chain.last = decision.verdict;
        let Verdict::HandOff(hand_off) = decision.verdict else { break };
        assert!(hand_off.to.is_some() && hand_off.to != member.local, "handed off to itself or to no member");
        assert_eq!(hand_off.hops, arrival.hops + 1, "every hop is counted");
        let id = member.slots[usize::from(hand_off.to.0)];
        let bypassed = member.slots.get(usize::from(hand_off.bypassed.0)).copied();
        let hops = if count_hops { hand_off.hops } else { 0 };
        arrival = Arrival { hops, ..hand_off.arrival(member.slots[usize::from(member.local.0)], bypassed) };
        at =
            members.iter().position(|other| other.slots[usize::from(other.local.0)] == id).expect("a member");
        chain.path.push(at);
    }
    chain
}
