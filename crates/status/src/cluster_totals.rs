//! Counts the connections and rates of the whole cluster.
//!
//! Each member scans its flow table into [`FlowCounts`], and answers a peer with a [`MemberTotals`]. The asking member adds
//! the reports up to the [`ClusterTotals`].

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::time::Instant;

use phalanx_admin::{Coverage, Occupancy, Rates, Usage};
use phalanx_decisions::backends::ServiceBackend;
use phalanx_decisions::handshakes::{Tally, is_opening};
use phalanx_flow::key::TCP;
use phalanx_flow::{BackendId, FlowState, MemberId, Record};
use phalanx_forwarder::{BackendKey, Counted, FlowClass, ServiceKey};
use serde::{Deserialize, Serialize};

use crate::member_reports::{Holders, MemberReplies, Predecessors, Wording};
use crate::takeover_observation::{Observation, TakeoverObservations};

/// A closing connection that was idle for less than this may still carry a reply. It exceeds TCP's longest delayed ACK
/// and its initial retransmission timeout.
const FINISHING_MS: u32 = 2000;

const WORDING: Wording = Wording {
    subject: "counts",
    covered: "its backups count its connections, and its traffic is not included",
    hidden: "its traffic and some of its connections are not included",
    moving: "their counts are approximate",
};

/// New connections, packets and bytes per second, in the wire format.
pub type WireRates = [f64; 3];

/// The connections in one member's flow table.
#[derive(Debug, Default)]
pub struct FlowCounts(pub(crate) HashMap<FlowGroup, u64>);

/// What the counts distinguish about a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct FlowGroup {
    service: ServiceKey,
    backend: BackendId,
    /// `None` if the member no longer holds the record.
    predecessors: Option<Predecessors>,
    pub(crate) phase: Phase,
}

/// The figure of [`Usage`] that a record adds to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Phase {
    HalfOpen,
    Active,
    Dormant,
    /// Closing, with source NAT or a packet in the last [`FINISHING_MS`].
    Finishing,
    Closing,
}

/// The wire format of [`Usage`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct WireUsage {
    /// It includes the half-open connections.
    pub(crate) active: u64,
    closing: u64,
    finishing: u64,
    /// The traffic rates over the last few seconds.
    pub rates: WireRates,
    /// Sent in [`MemberTotals::openings`].
    #[serde(skip)]
    pub openings: Openings,
    /// Sent in [`MemberTotals::dormant`].
    #[serde(skip)]
    pub dormant: u64,
}

/// The figures about handshakes. The order of the fields is the wire format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Openings {
    half_open: u64,
    /// The outcomes of the last minute.
    pub outcomes: Tally,
}

/// One member's figures. The order of the fields is the wire format, and readers ignore appended ones.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct MemberTotals {
    /// The time since the daemon started.
    pub uptime_ms: u64,
    /// The time since the scan of the flow table began.
    pub age_ms: u64,
    /// The digest of the member's view during the scan, or `None` if it was sending or awaiting transfer tables.
    pub settled_view: Option<u64>,
    /// The connections that the member counts, and the traffic that it forwards.
    pub backends: BTreeMap<ServiceBackend, WireUsage>,
    /// The member's recent rates, as [`Trend::history`](crate::Trend::history) returns them.
    pub history: Vec<WireRates>,
    /// What the member has observed of each takeover.
    pub takeovers: TakeoverObservations,
    /// The [`WireUsage::openings`] of `backends`.
    pub openings: BTreeMap<ServiceBackend, Openings>,
    /// The [`WireUsage::dormant`] of those `backends` that have any.
    pub dormant: BTreeMap<ServiceBackend, u64>,
    /// The bytes per second to the clients of each service whose replies have passed the member.
    pub replies: BTreeMap<ServiceKey, f64>,
    /// Like `history`, for the replies.
    pub reply_history: Vec<WireRates>,
    /// The records in the member's flow table, and its capacity.
    pub flow_table: Option<(u64, u64)>,
}

impl MemberTotals {
    fn counts(&self) -> impl Iterator<Item = (ServiceBackend, WireUsage)> {
        self.backends.iter().map(|(backend, counts)| {
            let openings = self.openings.get(backend).copied().unwrap_or_default();
            let dormant = self.dormant.get(backend).copied().unwrap_or_default();
            (*backend, WireUsage { openings, dormant, ..*counts })
        })
    }
}

/// The cluster's connection counts and traffic rates: the sum of the members' reports.
#[derive(Clone, Debug)]
pub struct ClusterTotals {
    began: Instant,
    backends: BTreeMap<ServiceBackend, WireUsage>,
    /// The sum of [`MemberTotals::replies`].
    replies: BTreeMap<ServiceKey, f64>,
    /// Each reporting member's uptime and totals.
    members: BTreeMap<MemberId, (u64, WireUsage)>,
    flow_tables: BTreeMap<MemberId, Option<(u64, u64)>>,
    /// Each reporting member's observations of takeovers.
    takeovers: BTreeMap<MemberId, TakeoverObservations>,
    coverage: Coverage,
    /// See [`MemberReplies::incomplete`].
    incomplete: BTreeSet<Option<String>>,
}

impl FlowGroup {
    /// Classifies a record of member `local`, given its service and the holders of its row in rank order.
    pub fn of(local: MemberId, service: ServiceKey, record: &Record, holders: Holders) -> Self {
        let phase = if Counted::Open.includes(record, None) {
            if is_opening(record) { Phase::HalfOpen } else { Phase::Active }
        } else if FlowClass::of(record, None) == FlowClass::Dormant {
            Phase::Dormant
        } else if record.is_half_closed()
            || record.state == FlowState::Closing && record.idle_ms < FINISHING_MS
        {
            Phase::Finishing
        } else {
            Phase::Closing
        };
        Self { service, backend: record.backend, predecessors: Predecessors::of(local, holders), phase }
    }
}

impl FlowCounts {
    /// Counts a record.
    pub fn add(&mut self, group: FlowGroup) {
        *self.0.entry(group).or_default() += 1;
    }

    /// Returns the connections that this member has to report if the members in `absent` do not. Records that it no longer
    /// holds are left out.
    pub fn share(&self, absent: &[MemberId]) -> BTreeMap<ServiceBackend, WireUsage> {
        let mut share: BTreeMap<ServiceBackend, WireUsage> = BTreeMap::new();
        for (group, records) in &self.0 {
            if group.predecessors.is_some_and(|predecessors| predecessors.are_among(absent)) {
                let counts = share.entry((group.service, BackendKey::of(&group.backend))).or_default();
                counts.add_records(group.phase, *records);
            }
        }
        share
    }

    /// Returns the number of each backend's records that are not dormant, whatever this member's role in their rows.
    pub fn by_backend(&self) -> HashMap<(ServiceKey, BackendId), u64> {
        let mut flows = HashMap::new();
        for (group, records) in self.0.iter().filter(|(group, _)| group.phase != Phase::Dormant) {
            *flows.entry((group.service, group.backend)).or_default() += *records;
        }
        flows
    }
}

impl WireUsage {
    /// The established connections, which [`Usage::active`] shows.
    pub const fn established(&self) -> u64 {
        self.active.saturating_sub(self.openings.half_open)
    }

    /// The records in any state.
    pub(crate) const fn records(&self) -> u64 {
        self.active.saturating_add(self.closing).saturating_add(self.dormant)
    }

    const fn add_records(&mut self, phase: Phase, records: u64) {
        match phase {
            Phase::HalfOpen => {
                self.active += records;
                self.openings.half_open += records;
            }
            Phase::Active => self.active += records,
            Phase::Dormant => self.dormant += records,
            Phase::Finishing => {
                self.closing += records;
                self.finishing += records;
            }
            Phase::Closing => self.closing += records,
        }
    }

    fn add(&mut self, other: &Self) {
        self.active = self.active.saturating_add(other.active);
        self.closing = self.closing.saturating_add(other.closing);
        self.finishing = self.finishing.saturating_add(other.finishing);
        self.dormant = self.dormant.saturating_add(other.dormant);
        self.rates = add_rates(self.rates, other.rates);
        self.openings.half_open = self.openings.half_open.saturating_add(other.openings.half_open);
        self.openings.outcomes = self.openings.outcomes.plus(other.openings.outcomes);
    }

    fn sum(all: impl Iterator<Item = Self>) -> Self {
        let mut sum = Self::default();
        all.for_each(|counts| sum.add(&counts));
        sum
    }

    const fn usage(self) -> Usage {
        let Self { active, closing, finishing, dormant, rates, openings: Openings { half_open, outcomes } } =
            self;
        let (active, handshakes) = (active.saturating_sub(half_open), Some(outcomes.handshakes()));
        Usage { active, half_open, closing, finishing, dormant, rates: api_rates(rates), handshakes }
    }
}

impl ClusterTotals {
    /// Adds up the reports that were requested at `began`.
    pub fn new(began: Instant, reports: &MemberReplies<MemberTotals>) -> Self {
        let mut backends: BTreeMap<ServiceBackend, WireUsage> = BTreeMap::new();
        for (backend, counts) in reports.received.values().flat_map(MemberTotals::counts) {
            backends.entry(backend).or_default().add(&counts);
        }
        let mut replies: BTreeMap<ServiceKey, f64> = BTreeMap::new();
        for (service, rate) in reports.received.values().flat_map(|report| &report.replies) {
            *replies.entry(*service).or_default() += rate;
        }
        let totals = |report: &MemberTotals| {
            (report.uptime_ms, WireUsage::sum(report.counts().map(|(_, counts)| counts)))
        };
        Self {
            began,
            backends,
            replies,
            members: reports.received.iter().map(|(id, report)| (*id, totals(report))).collect(),
            flow_tables: reports.received.iter().map(|(id, report)| (*id, report.flow_table)).collect(),
            takeovers: reports.received.iter().map(|(id, report)| (*id, report.takeovers.clone())).collect(),
            coverage: reports.coverage(&WORDING, |report| (report.age_ms, report.settled_view)),
            incomplete: reports.incomplete(|report| (report.age_ms, report.settled_view)),
        }
    }

    /// Returns true if connections can be uncounted only at other sites with their own row table, which `matters` rejects.
    pub fn is_complete_at(&self, matters: impl Fn(&str) -> bool) -> bool {
        self.incomplete.iter().all(|site| site.as_deref().is_some_and(|site| !matters(site)))
    }

    /// When the members were asked for their connection counts.
    pub const fn began(&self) -> Instant {
        self.began
    }

    /// How current and complete the figures are at `now`.
    pub fn coverage(&self, now: Instant) -> Coverage {
        let since = now.saturating_duration_since(self.began).as_millis() as u64;
        Coverage { age_ms: self.coverage.age_ms.saturating_add(since), ..self.coverage.clone() }
    }

    /// The connection counts and traffic rates of all services together.
    pub fn total(&self) -> Usage {
        let mut total = WireUsage::sum(self.backends.values().copied()).usage();
        total.rates.reply_bytes_per_second = self.replies.values().copied().reduce(|sum, rate| sum + rate);
        total
    }

    /// The figures of a service, and of each of its backends that has any.
    pub fn service(&self, service: ServiceKey) -> (Usage, BTreeMap<BackendKey, Usage>) {
        let from = self.backends.range((service, IpAddr::from([0; 4]).into())..);
        let backends = from.take_while(|((of, _), _)| *of == service);
        let usage = |counts: WireUsage| {
            let usage = counts.usage();
            Usage { handshakes: usage.handshakes.filter(|_| service.protocol == TCP), ..usage }
        };
        let mut total = usage(WireUsage::sum(backends.clone().map(|(_, counts)| *counts)));
        total.rates.reply_bytes_per_second = self.replies.get(&service).copied();
        (total, backends.map(|((_, backend), counts)| (*backend, usage(*counts))).collect())
    }

    /// A member's uptime in milliseconds, and its connection counts and traffic rates, if it reported them.
    pub fn member(&self, id: MemberId) -> Option<(u64, Usage)> {
        self.members.get(&id).map(|(uptime_ms, counts)| (*uptime_ms, counts.usage()))
    }

    /// How full a member's flow table is, if it reported that.
    pub fn flow_table(&self, id: MemberId) -> Option<Occupancy> {
        let (used, max) = (*self.flow_tables.get(&id)?)?;
        Some(Occupancy { used, max })
    }

    /// The counts of each backend that has any.
    pub const fn backends(&self) -> &BTreeMap<ServiceBackend, WireUsage> {
        &self.backends
    }

    /// Returns each reporting member, with its observation of the takeover of `service` from `previous` if it has one.
    pub(crate) fn observations(
        &self,
        service: ServiceKey,
        previous: IpAddr,
    ) -> impl Iterator<Item = (MemberId, Option<Observation>)> {
        self.takeovers.iter().map(move |(id, all)| (*id, all.get(&(service, previous)).copied()))
    }
}

pub(crate) fn add_rates(one: WireRates, other: WireRates) -> WireRates {
    std::array::from_fn(|index| one[index] + other[index])
}

pub(crate) const fn api_rates([connections, packets, bytes]: WireRates) -> Rates {
    Rates {
        connections_per_second: connections,
        packets_per_second: packets,
        bytes_per_second: bytes,
        reply_bytes_per_second: None,
    }
}

#[cfg(test)]
mod tests {
    use phalanx_flow::{FlowFlags, FlowKey, Method};

    use super::*;

    const WEB: ServiceKey =
        ServiceKey { address: IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1)), port: 80, protocol: 6 };

    fn record(state: FlowState, idle_ms: u32) -> Record {
        Record {
            key: FlowKey::new(6, ([198, 51, 100, 7].into(), 1234), (WEB.address, WEB.port)).unwrap(),
            backend: BackendId::new([10, 0, 2, 21].into(), Method::L2, 0),
            created_at: 1,
            update: 0,
            state,
            flags: FlowFlags::default(),
            idle_ms,
            block: 0,
        }
    }

    fn report(counts: &FlowCounts, absent: &[MemberId]) -> MemberTotals {
        MemberTotals { settled_view: Some(7), backends: counts.share(absent), ..MemberTotals::default() }
    }

    /// Counts three connections, each in another row. Every member has a record of all three, of which one is stale.
    fn totals(absent: &[u32]) -> ClusterTotals {
        let absent: Vec<MemberId> = absent.iter().copied().map(MemberId).collect();
        let present = (1..=3).map(MemberId).filter(|id| !absent.contains(id));
        let reports = present.map(|id| {
            let mut counts = FlowCounts::default();
            for (owner, backup) in [(1, 2), (2, 3), (3, 1)] {
                let holders = [Some(MemberId(owner)), Some(MemberId(backup)), None];
                counts.add(FlowGroup::of(id, WEB, &record(FlowState::Established, 0), holders));
            }
            (id, report(&counts, &absent))
        });
        let reports = MemberReplies {
            received: reports.collect(),
            absent: absent.iter().copied().collect(),
            has_hidden_rows: absent.len() > 1,
            other_sites: crate::OtherSites::default(),
        };
        ClusterTotals::new(Instant::now(), &reports)
    }

    #[test]
    fn each_connection_is_counted_once() {
        let totals = totals(&[]);
        assert_eq!((totals.total().active, totals.service(WEB).0.active), (3, 3));
        assert_eq!(totals.service(ServiceKey { port: 79, ..WEB }).0.active, 0);
        assert_eq!(totals.member(MemberId(2)).map(|(_, usage)| usage.active), Some(1));
        assert!(totals.coverage.complete && totals.coverage.warnings.is_empty());
    }

    #[test]
    fn backup_counts_for_an_owner_that_cannot_be_asked() {
        let one = totals(&[2]);
        assert_eq!((one.total().active, one.coverage.complete), (3, true));
        assert_eq!((one.member(MemberId(2)), &one.coverage.missing[..]), (None, &[2][..]));
        assert!(one.coverage.warnings[0].contains("member 2 did not report"));
        let two = totals(&[1, 2]);
        assert_eq!((two.total().active, two.coverage.complete), (2, false));
    }

    #[test]
    fn closed_and_half_open_connections_are_not_active() {
        let (mut counts, local) = (FlowCounts::default(), MemberId(1));
        for (state, idle_ms) in [
            (FlowState::HalfOpen, 0),
            (FlowState::Established, 60_000),
            (FlowState::Closing, 10),
            (FlowState::Closing, FINISHING_MS),
            (FlowState::Reset, 10),
        ] {
            counts.add(FlowGroup::of(local, WEB, &record(state, idle_ms), [Some(local), None, None]));
        }
        let Usage { active, half_open, closing, finishing, .. } =
            WireUsage::sum(counts.share(&[]).into_values()).usage();
        assert_eq!((active, half_open, closing, finishing), (1, 1, 3, 1));
    }

    #[test]
    fn silent_half_closed_connection_is_finishing_only_with_source_nat_and_until_it_is_dormant() {
        for (method, flags, expected) in [
            (Method::Snat, 0, Phase::Finishing),
            (Method::Snat, FlowFlags::DORMANT, Phase::Dormant),
            (Method::Nat, 0, Phase::Closing),
        ] {
            let backend = BackendId::new([10, 0, 2, 21].into(), method, 80);
            let record = Record { backend, flags: FlowFlags(flags), ..record(FlowState::Closing, 600_000) };
            assert_eq!(FlowGroup::of(MemberId(1), WEB, &record, [None; 3]).phase, expected, "{record:?}");
        }
    }

    #[test]
    fn count_is_incomplete_while_views_differ_or_records_move() {
        for (views, complete) in
            [([Some(7), Some(7)], true), ([Some(7), Some(8)], false), ([None, None], false)]
        {
            let reports = views.map(|settled_view| MemberTotals { settled_view, ..MemberTotals::default() });
            let received = (1..).map(MemberId).zip(reports).collect();
            let reports = MemberReplies {
                received,
                absent: BTreeSet::new(),
                has_hidden_rows: false,
                other_sites: crate::OtherSites::default(),
            };
            let totals = ClusterTotals::new(Instant::now(), &reports);
            assert_eq!(totals.coverage.complete, complete, "{views:?}");
        }
    }
}
