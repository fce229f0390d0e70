use ErrorKind::{ConnectionRefused, ConnectionReset, TimedOut};
use LabAction::{
    AddBackend, FailBackend, Join, Kill, Leave, Loss, MuteSite, Partition, Pause, Reload, Restart,
    RestartWith, Split,
};
use Limit::*;
use Observation::{Refusal, RemoteBackends};
use Sender::{Backend, Member, Unseen};
use Stage::{Connected, Connecting, Served};

use super::*;
use crate::Mistake::WrongKey;

const HASHED: Service = Service {
    port: 80,
    method: Method::L2,
    is_on_members: false,
    link_delay: Duration::ZERO,
    tolerated_partition: Duration::from_secs(2),
};
const SOURCE_NAT: Service = Service { method: Method::Snat, ..HASHED };
const ON_MEMBERS: Service = Service { is_on_members: true, ..HASHED };

const VERDICT_CHANGE: Observation = Observation::VerdictChange { port: 80 };
const LENGTH: Duration = Duration::from_secs(3);
/// Each fault is in force for this many milliseconds.
const IN_FORCE: u64 = 5000;

/// A broken connection and its surroundings. Its server has the number 2. Times are in milliseconds.
#[derive(Clone, Copy, Debug)]
struct Row<'a> {
    service: Service,
    handshake: (u64, u64),
    stage: Stage,
    reset_by: &'a [Sender],
    broke_at: u64,
    error: Option<ErrorKind>,
    faults: &'a [(u64, LabAction)],
    observed: &'a [(u64, Observation)],
}

impl Row<'_> {
    fn limit(&self) -> Option<Limit> {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut timeline = Timeline::default();
        for &(ms, action) in self.faults {
            timeline.note_fault(action, at(ms)..at(ms + 5));
            timeline.note_settled(at(ms + IN_FORCE));
        }
        for &(ms, observation) in self.observed {
            timeline.note_sample(at(ms), BTreeSet::from([observation]));
        }
        let connection = Connection {
            handshake: at(self.handshake.0)..at(self.handshake.1),
            stage: self.stage,
            server: (self.stage == Served).then_some(2),
            reset_by: self.reset_by.iter().copied().collect(),
            waited_from: at(self.handshake.1),
            broke_at: at(self.broke_at),
            error: self.error,
        };
        explain(&connection, self.service, &timeline)
    }
}

const fn disagreement(member: u32, port: u16) -> Observation {
    Observation::Disagreement { member, port }
}

const YOUNG_ROW: Row<'_> = Row {
    service: HASHED,
    handshake: (19_950, 19_951),
    stage: Served,
    reset_by: &[Backend(1)],
    broke_at: 20_400,
    error: Some(ConnectionReset),
    faults: &[(19_500, AddBackend(Some(4))), (20_000, Kill(2))],
    observed: &[],
};
const DISAGREED_ROW: Row<'_> =
    Row { faults: &[(20_000, Kill(2))], observed: &[(19_700, disagreement(2, 80))], ..YOUNG_ROW };
const TWO_ANSWERS_ROW: Row<'_> = Row {
    handshake: (20_000, 21_000),
    stage: Connected,
    broke_at: 21_001,
    faults: &[(18_000, FailBackend(Some(2))), (18_500, Loss(3, LENGTH))],
    observed: &[(20_500, VERDICT_CHANGE)],
    ..YOUNG_ROW
};
const CUT_ROW: Row<'_> = Row {
    faults: &[(17_000, MuteSite(1, LENGTH))],
    observed: &[(1000, RemoteBackends), (30_000, RemoteBackends), (20_500, VERDICT_CHANGE)],
    ..TWO_ANSWERS_ROW
};
const REFUSED_ROW: Row<'_> = Row {
    service: SOURCE_NAT,
    handshake: (20_000, 20_001),
    stage: Connecting,
    reset_by: &[Backend(1)],
    broke_at: 20_001,
    error: Some(ConnectionRefused),
    faults: &[(19_800, Leave(3))],
    observed: &[(19_900, Refusal)],
};
const MERGE_ROW: Row<'_> = Row {
    service: ON_MEMBERS,
    handshake: (20_200, 20_201),
    reset_by: &[Member(3)],
    faults: &[(17_000, Partition(3, LENGTH))],
    ..YOUNG_ROW
};
const RESTARTS_ROW: Row<'_> = Row {
    service: Service { method: Method::Gue, ..ON_MEMBERS },
    broke_at: 50_000,
    error: Some(TimedOut),
    reset_by: &[],
    faults: &[(19_900, Restart(2)), (45_000, RestartWith(WrongKey, 2, LENGTH))],
    ..YOUNG_ROW
};

/// Each group has a row that its limit explains, and then rows that differ from it in one fact.
#[test]
fn limit_applies_only_if_all_its_conditions_hold() {
    let distant = Service { link_delay: Duration::from_millis(20), ..HASHED };
    let on_a_wan = Service { tolerated_partition: Duration::from_secs(6), ..ON_MEMBERS };
    for (row, expected) in [
        (YOUNG_ROW, Some(YoungConnection)),
        (Row { handshake: (19_889, 19_890), ..YOUNG_ROW }, None),
        (Row { handshake: (19_889, 19_890), service: distant, ..YOUNG_ROW }, Some(YoungConnection)),
        (Row { handshake: (20_050, 20_051), ..YOUNG_ROW }, None),
        (Row { error: None, ..YOUNG_ROW }, None),
        (Row { reset_by: &[], error: Some(TimedOut), ..YOUNG_ROW }, None),
        (Row { reset_by: &[Backend(2)], ..YOUNG_ROW }, None),
        (Row { reset_by: &[Member(1)], ..YOUNG_ROW }, None),
        (Row { reset_by: &[Unseen], ..YOUNG_ROW }, None),
        (Row { service: SOURCE_NAT, ..YOUNG_ROW }, None),
        (Row { faults: &[(15_000, AddBackend(Some(4))), (20_000, Kill(2))], ..YOUNG_ROW }, None),
        (Row { faults: &[(19_500, AddBackend(Some(4))), (20_000, Leave(2))], ..YOUNG_ROW }, None),
        (Row { faults: &[(19_500, Reload(None)), (20_000, Kill(2))], ..YOUNG_ROW }, None),
        //
        (DISAGREED_ROW, Some(YoungConnection)),
        (Row { observed: &[(19_700, disagreement(3, 80))], ..DISAGREED_ROW }, None),
        (Row { observed: &[(19_700, disagreement(2, 81))], ..DISAGREED_ROW }, None),
        (Row { observed: &[(18_000, disagreement(2, 80))], ..DISAGREED_ROW }, None),
        (Row { observed: &[(23_000, disagreement(2, 80))], broke_at: 30_000, ..DISAGREED_ROW }, None),
        //
        (TWO_ANSWERS_ROW, Some(TwoBackendsAnswer)),
        (Row { stage: Served, ..TWO_ANSWERS_ROW }, None),
        (Row { handshake: (20_999, 21_000), ..TWO_ANSWERS_ROW }, None),
        (Row { observed: &[(18_500, VERDICT_CHANGE)], ..TWO_ANSWERS_ROW }, None),
        (Row { faults: &[(18_000, FailBackend(Some(2)))], ..TWO_ANSWERS_ROW }, None),
        (Row { faults: &[(18_500, Loss(3, LENGTH))], ..TWO_ANSWERS_ROW }, None),
        //
        (CUT_ROW, Some(TwoBackendsAnswer)),
        (Row { observed: &[(20_500, VERDICT_CHANGE)], ..CUT_ROW }, None),
        (Row { faults: &[(10_000, MuteSite(1, LENGTH))], ..CUT_ROW }, None),
        //
        (REFUSED_ROW, Some(RefusalDuringHandover)),
        (Row { service: HASHED, ..REFUSED_ROW }, None),
        (Row { reset_by: &[Member(1)], ..REFUSED_ROW }, None),
        (Row { error: Some(ConnectionReset), ..REFUSED_ROW }, None),
        (Row { observed: &[(15_000, Refusal)], ..REFUSED_ROW }, None),
        (Row { faults: &[(10_000, Leave(3))], ..REFUSED_ROW }, None),
        (Row { faults: &[(19_800, Reload(None))], ..REFUSED_ROW }, None),
        //
        (MERGE_ROW, Some(PartitionMerge)),
        (Row { handshake: (19_000, 19_001), ..MERGE_ROW }, Some(PartitionMerge)),
        (Row { service: HASHED, reset_by: &[Backend(1)], ..MERGE_ROW }, Some(PartitionMerge)),
        (Row { service: HASHED, ..MERGE_ROW }, None),
        (Row { service: SOURCE_NAT, reset_by: &[Backend(1)], ..MERGE_ROW }, None),
        (Row { service: on_a_wan, ..MERGE_ROW }, None),
        (Row { reset_by: &[Member(2)], ..MERGE_ROW }, None),
        (Row { reset_by: &[], error: Some(TimedOut), ..MERGE_ROW }, None),
        (Row { handshake: (16_000, 16_001), ..MERGE_ROW }, None),
        (Row { handshake: (19_000, 19_001), broke_at: 19_500, ..MERGE_ROW }, None),
        (Row { handshake: (21_100, 21_101), broke_at: 21_200, ..MERGE_ROW }, None),
        (Row { broke_at: 22_500, ..MERGE_ROW }, None),
        (Row { faults: &[(18_500, Partition(3, LENGTH / 2))], ..MERGE_ROW }, None),
        //
        (RESTARTS_ROW, Some(TunnelEndRestarts)),
        (Row { error: Some(ConnectionReset), ..RESTARTS_ROW }, None),
        (Row { service: ON_MEMBERS, ..RESTARTS_ROW }, None),
        (Row { service: Service { method: Method::Gue, ..HASHED }, ..RESTARTS_ROW }, None),
        (Row { faults: &RESTARTS_ROW.faults[1..], ..RESTARTS_ROW }, None),
        (Row { faults: &[(19_900, Restart(2)), (45_000, Restart(3))], ..RESTARTS_ROW }, None),
        (Row { faults: &[(10_000, Restart(2)), (45_000, Restart(2))], ..RESTARTS_ROW }, None),
    ] {
        assert_eq!(row.limit(), expected, "{row:#?}");
    }
}

/// The fault itself may change the members' verdicts, so the rows have such a change.
#[test]
fn one_fault_alone_explains_nothing_but_a_merge() {
    let actions = [
        Kill(2),
        Restart(2),
        Pause(2, LENGTH),
        Partition(2, LENGTH),
        Split(2, LENGTH),
        Leave(2),
        Join(Some(2)),
        Loss(3, LENGTH),
        MuteSite(1, LENGTH),
        LabAction::CrashSite(1),
        FailBackend(Some(2)),
    ];
    let observed = &[(20_500, VERDICT_CHANGE)];
    let mut found = Vec::new();
    for action in actions {
        for row in [YOUNG_ROW, TWO_ANSWERS_ROW, REFUSED_ROW, MERGE_ROW, RESTARTS_ROW] {
            let limit_at = |ms| Row { faults: &[(ms, action)], observed, ..row }.limit();
            found.extend((10_000..22_000).step_by(50).filter_map(limit_at).map(|limit| (action, limit)));
        }
    }
    found.dedup();
    assert_eq!(found, [(Partition(2, LENGTH), PartitionMerge)]);
}

#[test]
fn manual_links_each_limit_to_its_section() {
    let page = include_str!("../../../../docs/contributing/lab.md");
    for limit in Limit::ALL {
        let row = format!("| [`{}`](../{}) |", limit.name(), limit.section());
        assert!(page.contains(&row), "{row}");
    }
}
