use std::sync::atomic::{AtomicUsize, Ordering};

use phalanx_flow::{BackendId, FlowFlags, FlowKey, Method};
use phalanx_forwarder::ScanCursor;
use tokio::task::JoinSet;

use super::scanner::MAX_WAITING;
use super::*;

/// Connection `n` comes from 198.51.100.`n`. Its service, backend, state and row follow from `n`.
const COUNT: u8 = 60;

fn record(n: u8) -> Record {
    let service = ([192, 0, 2, 1].into(), if n < 50 { 80 + u16::from(n % 2) } else { 443 });
    Record {
        key: FlowKey::new(6, ([198, 51, 100, n].into(), 1234), service).unwrap(),
        backend: BackendId::new([10, 0, 2, n % 2].into(), Method::Nat, 8080 + u16::from(n % 3)),
        created_at: 1,
        update: 0,
        state: if n.is_multiple_of(10) { FlowState::Closing } else { FlowState::Established },
        flags: FlowFlags::default(),
        idle_ms: n.into(),
        block: 0,
    }
}

/// The one known service, on ports 80 and 81.
fn names() -> ServiceDirectory {
    ServiceDirectory::new([(destination_of(&record(0)), 81, "web".to_owned())])
}

/// Starts the scanner of a member that has all records in two slices, last first. A third of them are stale.
fn scanner(id: u32, scans: &Arc<AtomicUsize>) -> Scanner {
    let scans = Arc::clone(scans);
    let holders = |record: &Record| {
        let row = u32::from(record.key.source[15]);
        [Some(MemberId(row % 3 + 1)), Some(MemberId((row + 1) % 3 + 1)), None]
    };
    Scanner::start(
        MemberId(id),
        move |cursor, visitor| {
            scans.fetch_add(usize::from(cursor.part == 0), Ordering::Relaxed);
            (0..COUNT).rev().filter(|n| usize::from(n % 2) == cursor.part).for_each(|n| visitor(&record(n)));
            (cursor.part == 0).then_some(ScanCursor { part: 1, position: None })
        },
        move || ScanContext {
            has_server_fin: Box::new(|_| false),
            settled_view: Some(7),
            holders: Box::new(holders),
            source: Box::new(|_| None),
            services: names(),
        },
    )
}

fn all() -> ConnectionQuery {
    ConnectionQuery { limit: 100, ..ConnectionQuery::default() }
}

fn select(query: ConnectionQuery) -> ConnectionFilter {
    ConnectionFilter::new(query, &names(), |id| id.0 <= 3).unwrap()
}

async fn reports(selection: &ConnectionFilter, absent: &[u32]) -> MemberReplies<Share> {
    let absent: Vec<MemberId> = absent.iter().copied().map(MemberId).collect();
    let mut received = BTreeMap::new();
    for id in (1..=3).map(MemberId).filter(|id| !absent.contains(id)) {
        let share = scanner(id.0, &Arc::default()).share(selection.clone(), absent.clone()).await.unwrap();
        assert!(share.first.len() <= selection.limit as usize);
        received.insert(id, share);
    }
    MemberReplies {
        received,
        absent: absent.iter().copied().collect(),
        has_hidden_rows: absent.len() > 1,
        other_sites: crate::OtherSites::default(),
    }
}

async fn list(query: ConnectionQuery, absent: &[u32]) -> Connections {
    let selection = select(query);
    Lister::default().list(&selection, names(), reports(&selection, absent), no_times).await
}

async fn no_times(_: Vec<Flow>) -> Vec<Vec<Option<FlowTimes>>> {
    Vec::new()
}

/// The numbers of the listed connections.
fn numbers(list: &Connections) -> Vec<u64> {
    list.connections.iter().map(|connection| connection.idle_ms).collect()
}

#[tokio::test]
async fn each_connection_is_listed_and_counted_once() {
    for absent in [&[][..], &[2]] {
        let whole = list(all(), absent).await;
        assert_eq!((numbers(&whole), whole.coverage.complete), ((0..60).collect(), true));
        let ConnectionStatus { owner, backup, service, .. } = &whole.connections[1];
        assert_eq!((*owner, *backup, service.name.as_deref()), (2, Some(3), Some("web")));
        assert_eq!((service.port, whole.connections[1].backend.port), (81, Some(8081)));
        assert_eq!(whole.connections[50].service.name, None);
        for limit in [0, 7, 60] {
            let first = list(ConnectionQuery { limit, ..all() }, absent).await;
            assert_eq!((numbers(&first), first.matched), ((0..limit.into()).collect(), 60));
        }
    }
}

#[tokio::test]
async fn list_is_incomplete_without_owner_and_backup() {
    let Connections { matched, coverage, .. } = list(all(), &[1, 2]).await;
    assert_eq!((matched, coverage.complete, coverage.missing), (40, false, vec![1, 2]));
    assert!(coverage.warnings[0].contains("did not report its connections; some"));
}

#[tokio::test]
async fn connection_that_two_members_report_is_listed_once() {
    let selection = select(all());
    let mut differing = reports(&selection, &[2]).await;
    let owner = reports(&selection, &[]).await.received.remove(&MemberId(2)).unwrap();
    differing.received.insert(MemberId(2), Share { settled_view: Some(8), ..owner });
    let list = merge(differing, 100, &names());
    assert_eq!((list.connections.len(), list.matched, list.coverage.complete), (60, 60, false));
}

#[tokio::test]
async fn filters_apply_alone_and_together() {
    let (backend, client) = ("10.0.2.0".parse().ok(), "198.51.100.8/29".parse().ok());
    for (query, expected) in [
        (ConnectionQuery { service: Some("web".into()), ..all() }, (0..50).collect::<Vec<u64>>()),
        (ConnectionQuery { backend, ..all() }, (0..60).step_by(2).collect()),
        (ConnectionQuery { backend: "10.0.2.0:8080".parse().ok(), ..all() }, (0..60).step_by(6).collect()),
        (ConnectionQuery { client, ..all() }, (8..16).collect()),
        (ConnectionQuery { client: "::/0".parse().ok(), ..all() }, Vec::new()),
        (ConnectionQuery { states: vec![ConnectionState::Closing], ..all() }, (0..60).step_by(10).collect()),
        (ConnectionQuery { member: Some(2), ..all() }, (1..60).step_by(3).collect()),
        (ConnectionQuery { backend, client, member: Some(3), ..all() }, vec![8, 14]),
    ] {
        assert_eq!(numbers(&list(query.clone(), &[2]).await), expected, "{query:?}");
    }
}

#[test]
fn unknown_service_or_member_is_refused() {
    let refusal = |query| ConnectionFilter::new(query, &names(), |_| false).unwrap_err();
    let service = ConnectionQuery { service: Some("wbe".into()), ..all() };
    assert!(matches!(refusal(service), Refusal::Unknown("service", _)));
    assert!(matches!(refusal(ConnectionQuery { member: Some(9), ..all() }), Refusal::Unknown("member", _)));
}

/// The test's runtime has one thread, so all requests are sent before the scanner's task receives the first.
#[tokio::test]
async fn waiting_requests_share_one_scan_and_their_number_is_bounded() {
    let scans = Arc::default();
    let (scanner, mut requests) = (Arc::new(scanner(1, &scans)), JoinSet::new());
    for limit in (0..8).cycle().take(MAX_WAITING + 3) {
        let scanner = Arc::clone(&scanner);
        requests.spawn(async move {
            let share = scanner.share(select(ConnectionQuery { limit, ..all() }), Vec::new()).await;
            share.inspect(|share| assert_eq!((share.first.len(), share.matched), (limit as usize, 20)))
        });
    }
    let answered = requests.join_all().await.into_iter().flatten().count();
    assert_eq!((answered, scans.load(Ordering::Relaxed)), (MAX_WAITING, 1));
}

#[tokio::test]
async fn only_concurrent_equal_requests_share_a_listing() {
    let (lister, collected) = (&Lister::default(), &AtomicUsize::new(0));
    let list = |limit| async move {
        let selection = select(ConnectionQuery { limit, ..all() });
        let collect = async {
            collected.fetch_add(1, Ordering::Relaxed);
            reports(&selection, &[]).await
        };
        lister.list(&selection, names(), collect, no_times).await.connections.len()
    };
    assert_eq!(tokio::join!(list(5), list(6), list(5)), (5, 6, 5));
    assert_eq!(collected.load(Ordering::Relaxed), 2);
    list(5).await;
    assert_eq!(collected.load(Ordering::Relaxed), 3);
}

#[tokio::test]
async fn connection_has_the_least_idle_time_and_age_of_any_member() {
    let selection = select(ConnectionQuery { client: "198.51.100.40/30".parse().ok(), limit: 3, ..all() });
    let times = |idle_ms, age_ms| Some(FlowTimes { idle_ms, age_ms });
    let ask_times = |flows: Vec<Flow>| async move {
        assert_eq!(flows[1], ("198.51.100.41:1234".parse().unwrap(), "192.0.2.1:81".parse().unwrap(), 6));
        vec![vec![times(40, 900), times(41, 800), None], vec![times(2, 900), times(5000, 7000), None]]
    };
    let list = Lister::default().list(&selection, names(), reports(&selection, &[]), ask_times).await;
    let found: Vec<_> = list.connections.iter().map(|one| (one.idle_ms, one.age_ms)).collect();
    assert_eq!(found, [(2, Some(900)), (41, Some(800)), (42, None)]);
}
