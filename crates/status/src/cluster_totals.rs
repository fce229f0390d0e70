//! Counts the connections and rates of the whole cluster.
//!
//! Each member scans its flow table into [`FlowCounts`], and answers a peer with a [`Report`]. The asking member adds
//! the reports up to a [`Census`].
//!
//! Several members have a connection's record, so only the first of its holders that can be asked counts it. That is
//! the owner, or the backup if the owner is suspected or too old to report.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::time::Instant;

use phalanx_admin::{Coverage, Rates, Usage};
use phalanx_flow::{FlowState, MemberId, Record};
use phalanx_forwarder::ServiceKey;
use serde::{Deserialize, Serialize};

/// A closing connection that was idle for less than this may still carry a reply. It exceeds TCP's longest delayed ACK
/// and its initial retransmission timeout.
const FINISHING_MS: u32 = 2000;

/// A service and the address of one of its backends.
pub type ServiceBackend = (ServiceKey, IpAddr);

/// The holders that rank before this member in a flow's row. A row has at most three holders.
type Predecessors = [Option<MemberId>; 2];

/// New connections, packets and bytes per second, in the wire format.
pub type WireRates = [f64; 3];

/// The connections in one member's flow table.
#[derive(Debug, Default)]
pub struct FlowCounts(HashMap<(ServiceBackend, Predecessors), Counts>);

/// The wire format of [`Usage`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Counts {
    active: u64,
    closing: u64,
    finishing: u64,
    /// The traffic rates over the last few seconds.
    pub rates: WireRates,
}

/// One member's figures. The order of the fields is the wire format, and readers ignore appended ones.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// The time since the daemon started.
    pub uptime_ms: u64,
    /// The time since the scan of the flow table began.
    pub age_ms: u64,
    /// The digest of the member's view during the scan, or `None` if it was sending or awaiting transfer tables.
    pub settled_view: Option<u64>,
    /// The connections that the member counts, and the traffic that it forwards.
    pub backends: BTreeMap<ServiceBackend, Counts>,
    /// The member's recent rates, as [`Trend::history`](crate::Trend::history) returns them.
    pub history: Vec<WireRates>,
}

/// Why a member sent no report of its connection counts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Absence {
    /// The member runs this Phalanx version, which does not support the request for connection counts.
    Unsupported(String),
    /// The member is suspected of having failed, or did not reply in time.
    NoReply,
}

/// The cluster's connection counts and traffic rates: the sum of the members' reports.
#[derive(Clone, Debug)]
pub struct Census {
    began: Instant,
    backends: BTreeMap<ServiceBackend, Counts>,
    /// Each reporting member's uptime and totals.
    members: BTreeMap<MemberId, (u64, Counts)>,
    coverage: Coverage,
}

impl FlowCounts {
    /// Counts a record of member `local`, given the holders of its row in rank order. A record that the member no longer
    /// holds is ignored.
    pub fn add(&mut self, local: MemberId, record: &Record, holders: [Option<MemberId>; 3]) {
        let Some(rank) = holders.iter().position(|holder| *holder == Some(local)) else { return };
        let predecessors = [0, 1].map(|other| holders[other].filter(|_| other < rank));
        let service = ServiceKey {
            address: record.key.destination_address(),
            port: u16::from_be_bytes(record.key.destination_port),
            protocol: record.key.protocol,
        };
        let counts = self.0.entry(((service, record.backend.ip()), predecessors)).or_default();
        if record.state.is_live() {
            counts.active += 1;
        } else {
            counts.closing += 1;
            counts.finishing +=
                u64::from(record.state == FlowState::Closing && record.idle_ms < FINISHING_MS);
        }
    }

    /// Returns the connections that this member has to report if the members in `absent` do not.
    pub fn share(&self, absent: &[MemberId]) -> BTreeMap<ServiceBackend, Counts> {
        let mut share: BTreeMap<ServiceBackend, Counts> = BTreeMap::new();
        for ((backend, predecessors), counts) in &self.0 {
            if predecessors.iter().flatten().all(|holder| absent.contains(holder)) {
                share.entry(*backend).or_default().add(counts);
            }
        }
        share
    }
}

impl Counts {
    fn add(&mut self, other: &Self) {
        self.active = self.active.saturating_add(other.active);
        self.closing = self.closing.saturating_add(other.closing);
        self.finishing = self.finishing.saturating_add(other.finishing);
        self.rates = add_rates(self.rates, other.rates);
    }

    fn sum<'a>(all: impl Iterator<Item = &'a Self>) -> Self {
        let mut sum = Self::default();
        all.for_each(|counts| sum.add(counts));
        sum
    }

    const fn usage(self) -> Usage {
        let Self { active, closing, finishing, rates } = self;
        Usage { active, closing, finishing, rates: api_rates(rates) }
    }
}

impl Census {
    /// Adds up the reports that were requested at `began`. `has_hidden_rows` is true if all members that have the
    /// records of some row are absent.
    pub fn new(
        began: Instant,
        reports: &BTreeMap<MemberId, Report>,
        absent: &BTreeMap<MemberId, Absence>,
        has_hidden_rows: bool,
    ) -> Self {
        let mut backends: BTreeMap<ServiceBackend, Counts> = BTreeMap::new();
        for (backend, counts) in reports.values().flat_map(|report| &report.backends) {
            backends.entry(*backend).or_default().add(counts);
        }
        let view = reports.values().next().and_then(|report| report.settled_view);
        let is_settled = view.is_some() && reports.values().all(|report| report.settled_view == view);
        let effect = if has_hidden_rows {
            "its traffic and some of its connections are not included"
        } else {
            "its backups count its connections, and its traffic is not included"
        };
        let mut warnings: Vec<String> = absent
            .iter()
            .map(|(id, absence)| match absence {
                Absence::Unsupported(version) => {
                    format!(
                        "member {id} runs version {version}, which cannot be asked for its counts; {effect}"
                    )
                }
                Absence::NoReply => format!("member {id} did not report its counts; {effect}"),
            })
            .collect();
        if !is_settled {
            warnings
                .push("connections are moving between members, so their counts are approximate".to_owned());
        }
        let totals = |report: &Report| (report.uptime_ms, Counts::sum(report.backends.values()));
        Self {
            began,
            backends,
            members: reports.iter().map(|(id, report)| (*id, totals(report))).collect(),
            coverage: Coverage {
                age_ms: reports.values().map(|report| report.age_ms).max().unwrap_or_default(),
                complete: is_settled && !has_hidden_rows,
                missing: absent.keys().map(|id| id.0).collect(),
                warnings,
            },
        }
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
        Counts::sum(self.backends.values()).usage()
    }

    /// The figures of a service, and of each of its backends that has any.
    pub fn service(&self, service: ServiceKey) -> (Usage, BTreeMap<IpAddr, Usage>) {
        let from = self.backends.range((service, IpAddr::from([0; 4]))..);
        let backends = from.take_while(|((of, _), _)| *of == service);
        let total = Counts::sum(backends.clone().map(|(_, counts)| counts)).usage();
        (total, backends.map(|((_, address), counts)| (*address, counts.usage())).collect())
    }

    /// A member's uptime in milliseconds, and its connection counts and traffic rates, if it reported them.
    pub fn member(&self, id: MemberId) -> Option<(u64, Usage)> {
        self.members.get(&id).map(|(uptime_ms, counts)| (*uptime_ms, counts.usage()))
    }
}

pub(crate) fn add_rates(one: WireRates, other: WireRates) -> WireRates {
    std::array::from_fn(|index| one[index] + other[index])
}

pub(crate) const fn api_rates([connections, packets, bytes]: WireRates) -> Rates {
    Rates { connections_per_second: connections, packets_per_second: packets, bytes_per_second: bytes }
}

#[cfg(test)]
mod tests {
    use phalanx_flow::{BackendId, FlowFlags, FlowKey, Method};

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
        }
    }

    fn report(counts: &FlowCounts, absent: &[MemberId]) -> Report {
        Report { settled_view: Some(7), backends: counts.share(absent), ..Report::default() }
    }

    /// Counts three connections, each in another row. Every member has a record of all three, of which one is stale.
    fn census(absent: &[u32]) -> Census {
        let absent: Vec<MemberId> = absent.iter().copied().map(MemberId).collect();
        let present = (1..=3).map(MemberId).filter(|id| !absent.contains(id));
        let reports = present.map(|id| {
            let mut counts = FlowCounts::default();
            for (owner, backup) in [(1, 2), (2, 3), (3, 1)] {
                let holders = [Some(MemberId(owner)), Some(MemberId(backup)), None];
                counts.add(id, &record(FlowState::Established, 0), holders);
            }
            (id, report(&counts, &absent))
        });
        let old = absent.iter().map(|id| (*id, Absence::Unsupported("0.2.0".to_owned())));
        Census::new(Instant::now(), &reports.collect(), &old.collect(), absent.len() > 1)
    }

    #[test]
    fn each_connection_is_counted_once() {
        let census = census(&[]);
        assert_eq!((census.total().active, census.service(WEB).0.active), (3, 3));
        assert_eq!(census.service(ServiceKey { port: 79, ..WEB }).0.active, 0);
        assert_eq!(census.member(MemberId(2)).map(|(_, usage)| usage.active), Some(1));
        assert!(census.coverage.complete && census.coverage.warnings.is_empty());
    }

    #[test]
    fn backup_counts_for_an_owner_that_cannot_be_asked() {
        let one = census(&[2]);
        assert_eq!((one.total().active, one.coverage.complete), (3, true));
        assert_eq!((one.member(MemberId(2)), &one.coverage.missing[..]), (None, &[2][..]));
        assert!(one.coverage.warnings[0].contains("member 2 runs version 0.2.0"));
        let two = census(&[1, 2]);
        assert_eq!((two.total().active, two.coverage.complete), (2, false));
    }

    #[test]
    fn closed_connections_are_not_active() {
        let (mut counts, local) = (FlowCounts::default(), MemberId(1));
        for (state, idle_ms) in [
            (FlowState::HalfOpen, 0),
            (FlowState::Established, 60_000),
            (FlowState::Closing, 10),
            (FlowState::Closing, FINISHING_MS),
            (FlowState::Reset, 10),
        ] {
            counts.add(local, &record(state, idle_ms), [Some(local), None, None]);
        }
        let Usage { active, closing, finishing, .. } = Counts::sum(counts.share(&[]).values()).usage();
        assert_eq!((active, closing, finishing), (2, 3, 1));
    }

    #[test]
    fn count_is_incomplete_while_views_differ_or_records_move() {
        for (views, complete) in
            [([Some(7), Some(7)], true), ([Some(7), Some(8)], false), ([None, None], false)]
        {
            let reports = views.map(|settled_view| Report { settled_view, ..Report::default() });
            let reports = (1..).map(MemberId).zip(reports).collect();
            let census = Census::new(Instant::now(), &reports, &BTreeMap::new(), false);
            assert_eq!(census.coverage.complete, complete, "{views:?}");
        }
    }
}
