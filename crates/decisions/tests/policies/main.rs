//! Table tests of the policies, on one service with three backends.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use phalanx_admin::{BlockOrder, LeaveOrder, Order, Refusal};
use phalanx_config::{BackendSpec, Config, OnRecovery, ServiceSpec};
use phalanx_control::overrides::{
    Cause, OverrideExchange, OverrideRequest, OverrideSubject, OverrideValue, Overrides,
};
use phalanx_decisions::actions::ActionContext;
use phalanx_decisions::backends::{Health, HealthTable};
use phalanx_decisions::handshakes::cluster_evidence::{ClusterEvidence, judge_services};
use phalanx_decisions::handshakes::unserved_clients::UnservedClients;
use phalanx_decisions::handshakes::{Evidence, Failure, Ledger, Tally, ejection};
use phalanx_decisions::member::gossiped_weight::{WeightInputs, gossiped_weight};
use phalanx_decisions::member::leave;
use phalanx_decisions::member::lost_members::{Forgotten, LostMembers};
use phalanx_decisions::problems::status_problems::{FailedBackend, StatusSnapshot, conditions, excuse};
use phalanx_decisions::sites::site_return::{SiteReturn, WAIT_LIMIT};
use phalanx_flow::member::Liveness;
use phalanx_flow::{MemberId, Method};
use phalanx_forwarder::BackendKey;
use phalanx_membership::{Digest, MemberState, MemberView, Metadata, View};
use phalanx_services::{Configured, Effective};
use phalanx_status::{Code, Problems, ServiceBackend};
use phalanx_testkit::members::member;

mod host_drains;
mod missing_replies;
mod site_displays;
mod site_reach;
mod switchovers;

const LOCAL: MemberId = MemberId(1);
const SECOND: Duration = Duration::from_secs(1);

#[expect(clippy::disallowed_methods, reason = "an Instant has no other constructor")]
fn test_epoch() -> Instant {
    Instant::now()
}

fn backend(index: usize) -> BackendKey {
    IpAddr::from([10, 0, 2, 21 + index as u8]).into()
}

/// A member's state, with one letter for each backend and each member.
///
/// | backend | is | member | is |
/// |---|---|---|---|
/// | `.` | healthy | `.` | alive |
/// | `x` | unhealthy | `?` | suspected |
/// | `d`, `e`, `f` | drained by an operator, ejected, or drained by its failure | `0` | a director |
struct Cluster {
    now: Instant,
    view: View,
    effective: Effective,
    exchange: OverrideExchange,
    health: HealthTable,
}

impl Cluster {
    fn new(backends: &str, members: &str) -> Self {
        Self::with(backends, members, |_| {})
    }

    fn with(backends: &str, members: &str, change: impl Fn(&mut ServiceSpec)) -> Self {
        let now = test_epoch();
        let mut file: Config = phalanx_testkit::config::checked();
        let service = &mut file.services[0];
        let first = service.backends[0].clone();
        service.backends = (0..backends.len())
            .map(|at| BackendSpec { address: backend(at).address, ..first.clone() })
            .collect();
        service.eject_for = Some(SECOND * 30);
        service.health.as_mut().unwrap().on_recovery = OnRecovery::Manual;
        change(service);
        let mut overrides = Overrides::default();
        overrides.set_services([(service.key(), service.name.clone())]);
        let mut results = Vec::new();
        for (spec, state) in service.backends.iter().zip(backends.chars()) {
            let result = if state == 'x' { Health::Unhealthy } else { Health::Healthy };
            results.push((service.key(), service.backend_id(spec), result));
            let (author, lasts) = match state {
                'd' => ("alice", None),
                'e' => (Cause::Ejection.author(), Some(SECOND * 30)),
                'f' => (Cause::Failure.author(), None),
                _ => continue,
            };
            let subject = OverrideSubject::Backend(service.key(), spec.key());
            let drain = OverrideRequest {
                subject,
                value: OverrideValue::Drain,
                author: author.to_owned(),
                lasts,
                deadline: None,
            };
            overrides.set(now, 1, LOCAL, drain);
        }
        let configured = Arc::new(Configured::new(&file, Arc::default(), Arc::default()));
        let effective = Effective::new(configured, LOCAL, &overrides, now, &[]);
        Self {
            now,
            view: View { members: (1..).zip(members.chars()).map(member).collect(), ..View::default() },
            health: HealthTable::default().next(&effective.services, results),
            effective,
            exchange: OverrideExchange::new(now, overrides),
        }
    }

    fn service(&self) -> &ServiceSpec {
        &self.effective.services[0]
    }

    fn actions(&self) -> ActionContext<'_> {
        ActionContext {
            local: LOCAL,
            view: &self.view,
            cluster: Arc::new((&self.view).into()),
            has_local_sites: false,
            site: "",
            services: &self.effective.services,
            configured_services: &self.effective.configured.services,
            configured_weight: self.effective.configured.weight,
            exchange: &self.exchange,
            health: &self.health,
            unreachable_sites: Vec::new(),
            now: self.now,
        }
    }

    fn snapshot(&self) -> StatusSnapshot<'_> {
        StatusSnapshot {
            wall_clock: SystemTime::UNIX_EPOCH,
            services: &self.effective.services,
            overrides: self.exchange.overrides(),
            health: &self.health,
            defers: false,
            faults: Vec::new(),
            unadvertised: Vec::new(),
            lagging: Vec::new(),
            conflicts: Vec::new(),
            reload_error: None,
            needs_restart: Vec::new(),
            certificate_expiry: None,
            failed: &[],
        }
    }
}

/// Returns the indexes of the backends that the requests are about.
fn indexes(requests: &[OverrideRequest]) -> Vec<usize> {
    let is_named = |at: &usize| {
        requests
            .iter()
            .any(|one| matches!(one.subject, OverrideSubject::Backend(_, key) if key == backend(*at)))
    };
    (0..3).filter(is_named).collect()
}

/// Asserts that an action is accepted if `reason` is empty, and otherwise refused for that reason unless it is forced.
#[track_caller]
fn assert_refused_unless_forced<T>(case: &str, reason: &str, act: impl Fn(bool) -> Result<T, Refusal>) {
    match act(false) {
        Ok(_) => assert_eq!(reason, "", "{case}"),
        Err(Refusal::Forcible { message, .. }) => {
            assert!(!reason.is_empty() && message.contains(reason), "{case}: {message}")
        }
        Err(other) => panic!("{case}: {other:?}"),
    }
    assert!(act(true).is_ok(), "{case}");
}

#[test]
fn setting_that_waits_for_a_restart_is_a_problem() {
    let cluster = Cluster::new("...", ".");
    assert!(conditions(cluster.now, cluster.snapshot()).is_empty());
    let snapshot = StatusSnapshot { needs_restart: vec!["admin.listen".to_owned()], ..cluster.snapshot() };
    let [found] = &conditions(cluster.now, snapshot)[..] else { panic!("one condition") };
    assert!(found.code == Code::RestartRequired && found.detail.ends_with("admin.listen"), "{found:?}");
}

#[test]
fn backend_is_ejected_only_while_another_stays_in_use() {
    for (backends, failing, expected) in [
        ("...", &[0][..], &[0][..]),
        ("...", &[0, 1], &[0, 1]),
        ("...", &[0, 1, 2], &[]),
        (".xd", &[0], &[]),
        (".e.", &[0, 2], &[]),
        ("d..", &[0, 1], &[1]),
    ] {
        let cluster = Cluster::new(backends, ".");
        let failing = failing.iter().copied().map(backend).collect();
        let drains = ejection::eject(
            cluster.now,
            cluster.service(),
            &failing,
            &cluster.health,
            cluster.exchange.overrides(),
        );
        assert_eq!(indexes(&drains), expected, "{backends}");
        assert!(drains.iter().all(|drain| drain.lasts == Some(SECOND * 30)));
    }
}

#[test]
fn ejection_ends_early_if_the_backend_is_needed_or_the_service_no_longer_ejects() {
    for (backends, ejects, expected) in
        [("e..", true, &[][..]), ("exd", true, &[0]), ("efd", true, &[0]), ("ed.", false, &[0])]
    {
        let cluster =
            Cluster::with(backends, ".", |service| service.eject_for = service.eject_for.filter(|_| ejects));
        let ended = ejection::readmit(
            cluster.now,
            &cluster.effective.services,
            &cluster.health,
            cluster.exchange.overrides(),
        );
        assert_eq!(indexes(&ended), expected, "{backends}");
    }
}

/// Returns a member's evidence of 20 s, in each of which every backend had this many completed and retried handshakes.
fn evidence(service: &ServiceSpec, counts: [(u64, usize); 3]) -> Vec<(ServiceBackend, Evidence)> {
    let mut ledger = Ledger::default();
    for second in 0..20 {
        let outcomes = (0..).zip(counts).flat_map(|(at, (completed, retried))| {
            let tallies = std::iter::repeat_n(Tally::failed(Failure::Retried), retried)
                .chain([Tally::completed(completed)]);
            tallies.map(move |tally| ((service.key(), backend(at)), tally))
        });
        ledger.update(second, outcomes, |_| Some(true));
    }
    ledger.evidence([service.key()])
}

#[test]
fn handshakes_are_judged_by_all_members_and_eject_only_if_all_have_replied() {
    const WORKS: (u64, usize) = (10, 0);
    const FAILS: (u64, usize) = (0, 10);
    let first = [FAILS, WORKS, WORKS];
    for (backends, own, peer, is_complete, detail, ejects) in [
        ("...", [WORKS; 3], [WORKS; 3], true, "", false),
        (
            "...",
            first,
            first,
            true,
            "clients cannot connect to backend 10.0.2.21 of service web, although",
            true,
        ),
        (
            "...",
            first,
            first,
            false,
            "clients cannot connect to backend 10.0.2.21 of service web, although",
            false,
        ),
        ("...", [FAILS; 3], [FAILS; 3], true, "clients cannot connect to service web; likely", false),
        (
            "...",
            [FAILS; 3],
            [WORKS; 3],
            true,
            "clients cannot connect to service web through member 1 only",
            false,
        ),
        (
            "...",
            [(5, 5), WORKS, WORKS],
            [(5, 5), WORKS, WORKS],
            true,
            "some clients cannot connect to backend 10.0.2.21",
            false,
        ),
        // An accept queue overflows, and all handshakes complete at the peer.
        (
            "...",
            [(0, 5), (0, 0), (0, 0)],
            [(10, 5), WORKS, WORKS],
            true,
            "some clients cannot connect to backend 10.0.2.21",
            false,
        ),
        (
            "...",
            first,
            [(30, 0), WORKS, WORKS],
            true,
            "clients cannot connect to backend 10.0.2.21 of service web through member 1 only",
            false,
        ),
        ("...", [(0, 1); 3], [(100, 0); 3], true, "", false),
        ("e..", [WORKS; 3], [WORKS; 3], true, "clients could not connect to backend 10.0.2.21", false),
    ] {
        let cluster = Cluster::new(backends, "..");
        let [own, peer] = [own, peer].map(|counts| evidence(cluster.service(), counts));
        let judge = |refused| {
            let reports = ClusterEvidence {
                local: LOCAL,
                own: own.clone(),
                refused,
                silent: [].into(),
                unserved: UnservedClients::default(),
                peers: vec![peer.clone()],
                is_complete,
            };
            judge_services(cluster.now, &cluster.effective.services, cluster.exchange.overrides(), reports)
        };
        let with_refusals = judge([cluster.service().key()].into());
        assert!(
            with_refusals.failures.values().all(|found| !found.detail.contains("through member")),
            "{with_refusals:?}"
        );
        assert_eq!(with_refusals.ejections.len(), usize::from(ejects), "{detail}");
        let found = judge([].into());
        assert_eq!(found.failures.len(), usize::from(!detail.is_empty()), "{detail}: {found:?}");
        assert!(found.failures.values().all(|found| found.detail.starts_with(detail)), "{detail}: {found:?}");
        assert_eq!(found.ejections.len(), usize::from(ejects), "{detail}");
        let is_ejected = backends.contains('e');
        assert!(
            found.failures.values().all(|found| found.is_critical != is_ejected),
            "only source NAT has retries: {found:?}"
        );
    }
}

#[test]
fn handshakes_are_critical_only_if_clients_have_failed_for_eight_seconds() {
    const WORKS: (u64, usize) = (10, 0);
    const FAILS: (u64, usize) = (0, 10);
    const HALF: (u64, usize) = (5, 5);
    let (hidden, of_backend, of_service) =
        ("handshakes with backend", "clients cannot connect to backend", "clients cannot connect to service");
    // The outcomes of each backend, the service's retries, the backend whose clients have failed and for how many seconds, and the
    // problems that follow, each with whether it is critical.
    for (counts, retries, failed, expected) in [
        ([FAILS, WORKS, WORKS], 2, None, &[(hidden, false)][..]),
        ([FAILS, FAILS, WORKS], 2, None, &[(hidden, false), (hidden, false)]),
        ([HALF, WORKS, WORKS], 2, None, &[(hidden, false)]),
        ([HALF; 3], 2, None, &[]),
        ([FAILS, WORKS, WORKS], 2, Some((1, 20)), &[(hidden, false)]),
        ([FAILS, WORKS, WORKS], 2, Some((0, 8)), &[(of_backend, true)]),
        ([FAILS, WORKS, WORKS], 0, None, &[(of_backend, true)]),
        ([FAILS; 3], 2, Some((1, 7)), &[(of_service, false)]),
        ([FAILS; 3], 2, Some((1, 8)), &[(of_service, true)]),
    ] {
        let cluster = Cluster::with("...", ".", |service| {
            service.method = Method::Snat;
            service.retries = Some(retries);
        });
        let service = cluster.service();
        let mut unserved = UnservedClients::default();
        if let Some((at, seconds)) = failed {
            for now in [cluster.now, cluster.now + Duration::from_secs(seconds)] {
                unserved.update(now, [((service.key(), backend(at)), Duration::ZERO)], |_| true);
            }
        }
        let reports = ClusterEvidence {
            local: LOCAL,
            own: evidence(service, counts),
            refused: [service.key()].into(),
            silent: [].into(),
            unserved,
            peers: vec![],
            is_complete: true,
        };
        let found =
            judge_services(cluster.now, &cluster.effective.services, cluster.exchange.overrides(), reports);
        assert_eq!(found.failures.len(), expected.len(), "{counts:?}, {failed:?}: {found:?}");
        for (one, (words, is_critical)) in found.failures.values().zip(expected) {
            assert!(one.detail.starts_with(*words) && one.is_critical == *is_critical, "{failed:?}: {one:?}");
            assert!(one.detail.contains("restarting") && !one.detail.contains("firewall"), "{one:?}");
        }
    }
}

#[test]
fn unserved_clients_count_from_their_first_syn_until_a_minute_has_passed_or_their_backend_is_out_of_use() {
    let cluster = Cluster::new(".", ".");
    let key = (cluster.service().key(), backend(0));
    let failed_at = cluster.now + SECOND * 4;
    for (seconds, is_in_use, expected) in [(59, true, Some(SECOND * 4)), (60, true, None), (1, false, None)] {
        let mut unserved = UnservedClients::default();
        unserved.update(failed_at, [(key, SECOND * 4)], |_| true);
        unserved.update(failed_at + Duration::from_secs(seconds), [], |_| is_in_use);
        assert_eq!(unserved.duration([key].into_iter()), expected, "after {seconds} s");
    }
}

#[test]
fn outage_lasts_until_a_client_connects_some_seconds_after_the_latest_failure() {
    let cluster = Cluster::new("..", ".");
    let keys = [0, 1].map(|at| (cluster.service().key(), backend(at)));
    // Each character is a second of a backend, in which a client fails (x), connects (o), or none comes.
    for (situation, seconds, expected) in [
        ("a restart", ["xxx", ""], 2),
        ("its end", ["xxxooooo", ""], 0),
        ("two restarts", ["xxxooooooooxxx", ""], 2),
        ("a rolling restart", ["xxxooooooooooo", "oooooooooooxxx"], 2),
        ("rare clients", ["x         x", ""], 10),
        ("rare clients of two backends", ["x", "          x"], 10),
        ("a share of the clients", ["xooxooxooxo", ""], 9),
    ] {
        let mut unserved = UnservedClients::default();
        for (key, seconds) in keys.into_iter().zip(seconds) {
            for (second, client) in (0..).zip(seconds.chars()) {
                let now = cluster.now + SECOND * second;
                unserved.update(now, (client == 'x').then_some((key, Duration::ZERO)), |_| true);
                if client == 'o' {
                    unserved.handle_success(now, &key);
                }
            }
        }
        assert_eq!(unserved.duration(keys.into_iter()), Some(SECOND * expected), "{situation}");
    }
}

#[test]
fn backend_that_ignores_three_syns_is_named_unless_all_do() {
    let cluster = Cluster::new("..", ".");
    let service = cluster.service();
    // The ignored SYNs of each backend, the seconds since, and the number of backends that are named.
    for (counts, seconds, named) in [([3, 0], 0, 1), ([2, 0], 0, 0), ([3, 3], 0, 0), ([3, 0], 12, 0)] {
        let mut silent = phalanx_decisions::handshakes::cluster_evidence::SilentBackends::default();
        let backends = service.backends.iter().map(|backend| (service.key(), backend.key()));
        silent.update(cluster.now, backends.zip(counts), |_| true);
        silent.update(cluster.now + Duration::from_secs(seconds), [], |_| true);
        let silent = silent.backends().collect();
        let reports = ClusterEvidence {
            local: LOCAL,
            own: vec![],
            refused: [].into(),
            silent,
            unserved: UnservedClients::default(),
            peers: vec![],
            is_complete: true,
        };
        let found =
            judge_services(cluster.now, &cluster.effective.services, cluster.exchange.overrides(), reports);
        assert_eq!(found.failures.len(), named, "{counts:?} after {seconds} s: {found:?}");
        assert!(found.failures.values().all(|found| !found.is_critical), "the clients are served");
    }
}

fn first_backend() -> Order {
    Order { backend: Some(backend(0).to_string()), ..Order::default() }
}

#[test]
fn drain_of_the_last_backend_or_owner_needs_force() {
    let member = || Order { member: Some(1), ..Order::default() };
    for (backends, members, order, reason) in [
        ("..x", ".", first_backend(), ""),
        (".xx", ".", first_backend(), "the others are unhealthy"),
        ("xxx", ".", first_backend(), ""),
        ("xdd", ".", first_backend(), "no other backend accepts"),
        (".de", ".", first_backend(), "no other backend accepts"),
        ("f..", ".", Order { for_ms: Some(1000), ..first_backend() }, "run `phalanx undrain` first"),
        ("d..", ".", Order { for_ms: Some(1000), ..first_backend() }, ""),
        ("...", "..", member(), ""),
        ("...", ".?0", member(), "is the last member that owns connections"),
    ] {
        let cluster = Cluster::new(backends, members);
        assert_refused_unless_forced(&format!("{backends} {members}"), reason, |force| {
            cluster.actions().prepare_drain(&Order { force, ..order.clone() }, Vec::new)
        });
    }
}

#[test]
fn operators_drain_never_passes_for_an_automatic_one() {
    let cluster = Cluster::new("...", ".");
    for author in ["eject_for", "on_recovery", "on_\nrecovery"] {
        let order = Order { author: author.to_owned(), ..first_backend() };
        let (mut requests, _) = cluster.actions().prepare_drain(&order, Vec::new).unwrap();
        let mut overrides = Overrides::default();
        overrides.set(cluster.now, 1, LOCAL, requests.remove(0));
        assert_eq!(overrides.active(cluster.now).map(|(_, set)| set.cause()).collect::<Vec<_>>(), [None]);
    }
}

#[test]
fn block_that_is_probably_a_mistake_needs_force() {
    let cluster = Cluster::with("...", "..", |service| {
        service.allowed_sources = vec!["203.0.113.0/25".parse().unwrap()]
    });
    for (prefix, reason) in [
        ("198.51.100.0/24", ""),
        ("203.0.113.7", ""),
        ("64.0.0.0/7", "is shorter than /8"),
        ("10.0.1.2", "covers member 2"),
        ("192.0.2.0/24", "covers VIP 192.0.2.1"),
        ("203.0.113.0/24", "covers all allowed sources"),
    ] {
        assert_refused_unless_forced(prefix, reason, |force| {
            cluster.actions().prepare_block(&BlockOrder {
                prefix: prefix.to_owned(),
                force,
                ..BlockOrder::default()
            })
        });
    }
}

#[test]
fn leave_that_would_break_connections_needs_force() {
    for (members, is_leaving, vip_risk, reason) in [
        ("..", false, None, ""),
        (".", false, None, "no other member can take over"),
        (".?", false, None, "no other member can take over"),
        (".", true, None, ""),
        ("..", false, Some("no other member can advertise the VIP"), "so clients would lose it"),
    ] {
        let cluster = Cluster::new("...", members);
        assert_refused_unless_forced(members, reason, |force| {
            let order = LeaveOrder { force, ..LeaveOrder::default() };
            cluster.actions().check_leave(&order, is_leaving, vip_risk.map(str::to_owned))
        });
    }
    for (members, reset, expected) in [(".", true, true), (".", false, false), ("..", true, false)] {
        let cluster = Cluster::new("...", members);
        let actions = cluster.actions();
        let order = LeaveOrder { reset, ..LeaveOrder::default() };
        assert_eq!(leave::resets_connections(&order, actions.view, actions.local), expected);
        let vip_risk = Some("no other member can advertise the VIP".to_owned());
        assert_eq!(actions.check_leave(&order, false, vip_risk).is_ok(), expected);
    }
    let vip = Some(IpAddr::from([192, 0, 2, 1]));
    for (members, reset, force, assigned_vip, is_allowed) in [
        ("..", true, false, vip, false),
        ("..", true, true, vip, true),
        ("..", true, false, None, true),
        ("..", false, false, vip, true),
        (".", true, false, vip, true),
    ] {
        let order = LeaveOrder { reset, force, ..LeaveOrder::default() };
        let result = Cluster::new("...", members).actions().check_retirement(&order, assigned_vip);
        assert_eq!(result.is_ok(), is_allowed, "{members} {order:?} {assigned_vip:?}");
    }
    for (members, is_node, expected) in [(".", true, true), (".", false, false), ("..", true, false)] {
        assert_eq!(leave::exits_at_once(&Cluster::new("...", members).view, is_node), expected);
    }
}

#[test]
fn retirement_hands_no_blocked_client_or_drained_server_to_another_program() {
    let vip = Some(IpAddr::from([192, 0, 2, 1]));
    for (backends, is_blocked, site, force, assigned_vip, expected) in [
        ("...", false, "here", false, vip, "allowed"),
        ("e..", false, "here", false, vip, "allowed"),
        ("d..", false, "here", false, vip, "refused"),
        ("f..", false, "here", false, vip, "refused"),
        ("f..", false, "elsewhere", false, vip, "allowed"),
        ("...", true, "elsewhere", false, vip, "refused"),
        ("...", true, "here", true, vip, "warned"),
        ("d..", false, "here", false, None, "warned"),
    ] {
        let mut cluster = Cluster::with(backends, ".", |service| service.sites = vec![site.to_owned()]);
        if is_blocked {
            let block = BlockOrder { prefix: "198.51.100.7".to_owned(), ..BlockOrder::default() };
            let (requests, _) = cluster.actions().prepare_block(&block).unwrap();
            cluster.exchange.set(cluster.now, 2, LOCAL, requests);
        }
        let order = LeaveOrder { reset: true, force, ..LeaveOrder::default() };
        let actions = ActionContext { site: "here", ..cluster.actions() };
        let found = match actions.check_retirement(&order, assigned_vip) {
            Ok(None) => "allowed",
            Ok(Some(_)) => "warned",
            Err(_) => "refused",
        };
        assert_eq!(found, expected, "{backends} {is_blocked} {site} {force} {assigned_vip:?}");
    }
}

#[test]
fn member_that_cannot_serve_gossips_no_weight_even_while_its_site_withdraws() {
    let plain = WeightInputs { wanted: 50, gossiped: 100, ..WeightInputs::default() };
    let withdrawing = WeightInputs { is_withdrawing: true, ..plain };
    for (inputs, expected) in [
        (plain, 50),
        (withdrawing, 100),
        (WeightInputs { is_demoted: true, ..plain }, 0),
        (WeightInputs { is_demoted: true, ..withdrawing }, 0),
        (WeightInputs { defers: true, ..withdrawing }, 0),
    ] {
        assert_eq!(gossiped_weight(inputs), expected, "{inputs:?}");
    }
}

#[test]
fn routes_return_after_a_site_drain_once_all_members_use_the_new_weight() {
    type Change = fn(&mut View);
    let lags: Change = |view| view.members[1].view_digest = Digest(7);
    let cases: [(&str, &str, Change, u32, bool); 7] = [
        ("all have switched", "..", |_| {}, 100, true),
        ("the weight is not in force", "0.", |_| {}, 100, false),
        ("a director asks for no weight", "0.", |_| {}, 0, true),
        ("a change is planned", "..", |view| view.pending = Some(Digest(7)), 100, false),
        ("a peer has not switched", "..", lags, 100, false),
        ("that peer is suspected", ".?", lags, 100, true),
        (
            "that peer is joining",
            "..",
            |view| (view.members[1].view_digest, view.members[1].state) = (Digest(7), MemberState::Joining),
            100,
            true,
        ),
    ];
    for (case, members, change, weight, expected) in cases {
        let mut view = Cluster::new(".", members).view;
        change(&mut view);
        let waiting =
            SiteReturn { local: LOCAL, view: &view, weight, has_other_routes: true, waited: SECOND };
        assert_eq!(waiting.may_advertise(), expected, "{case}");
        assert!(SiteReturn { has_other_routes: false, ..waiting }.may_advertise(), "{case}, no other route");
        assert!(SiteReturn { waited: WAIT_LIMIT, ..waiting }.may_advertise(), "{case}, at the limit");
    }
}

/// Returns the codes and details of the problems of a snapshot that has lasted for `seconds`.
fn listed(now: Instant, snapshot: StatusSnapshot<'_>, seconds: u32) -> Vec<(String, String)> {
    let problems = Problems::default();
    problems.reporter().report(now, conditions(now, snapshot));
    problems.handle_timeout(now + SECOND * seconds);
    problems.list(LOCAL).into_iter().map(|problem| (problem.code, problem.detail)).collect()
}

#[test]
fn service_without_backends_is_a_problem_at_once_only_after_its_own_drain() {
    for (backends, weight, defers, seconds, expected) in [
        ("d.", 100, false, 5, 0),
        ("dd", 100, false, 0, 1),
        ("dd", 100, true, 5, 0),
        ("..", 0, false, 4, 0),
        ("..", 0, false, 5, 1),
    ] {
        let cluster = Cluster::with(backends, ".", |service| {
            service.backends.iter_mut().for_each(|one| one.weight = weight)
        });
        let found = listed(cluster.now, StatusSnapshot { defers, ..cluster.snapshot() }, seconds);
        assert_eq!(found.len(), expected, "{backends} after {seconds} s: {found:?}");
        assert!(found.iter().all(|(code, _)| code == Code::ServiceHasNoBackend.name()));
    }
}

#[test]
fn certificate_is_a_problem_for_its_last_14_days_and_a_failed_backend_unless_it_is_drained() {
    let cluster = Cluster::new("...", ".");
    for (days, is_drained, expected) in [
        (15, true, &[][..]),
        (13, true, &[Code::CertificateExpiring]),
        (15, false, &[Code::BackendUnhealthy]),
    ] {
        let failed = [FailedBackend { is_drained, ..failed(&cluster, "web") }];
        let certificate_expiry = Some(SystemTime::UNIX_EPOCH + SECOND * days * 24 * 3600);
        let found = listed(
            cluster.now,
            StatusSnapshot { certificate_expiry, failed: &failed, ..cluster.snapshot() },
            0,
        );
        let codes: BTreeSet<&str> = found.iter().map(|(code, _)| code.as_str()).collect();
        assert_eq!(codes, expected.iter().map(|code| code.name()).collect());
    }
}

#[test]
fn dead_host_of_many_services_is_one_problem_with_a_count() {
    let cluster = Cluster::new("...", ".");
    let services = vec![cluster.service().clone(); 300];
    for (count, seconds, expected, first) in [
        (2, 1, 0, ""),
        (3, 2, 3, "backend 10.0.2.21 of service app0"),
        (300, 2, 1, "300 backends on host 10.0.2.21"),
    ] {
        let failed: Vec<_> = (0..count).map(|number| failed(&cluster, &format!("app{number}"))).collect();
        let found = listed(
            cluster.now,
            StatusSnapshot { services: &services, failed: &failed, ..cluster.snapshot() },
            seconds,
        );
        assert!(
            found.len() == expected && found.first().is_none_or(|(_, detail)| detail.starts_with(first)),
            "{found:?}"
        );
    }
}

#[test]
fn end_of_a_problem_has_an_excuse_while_its_backends_still_fail() {
    let cluster = Cluster::new("...", ".");
    let services = |count, is_drained| -> Vec<FailedBackend> {
        let of_service = |number| FailedBackend { is_drained, ..failed(&cluster, &format!("app{number}")) };
        (0..count).map(of_service).collect()
    };
    for (before, after, is_drained, expected) in [
        (1, 0, false, None),
        (1, 1, true, Some(("backend 10.0.2.21 of service app0 still fails", "it is drained"))),
        (1, 1, false, Some(("backend 10.0.2.21 of service app0 still fails", "the role"))),
        (5, 5, true, Some(("host 10.0.2.21 still fails", "it is drained"))),
        (5, 1, true, None),
    ] {
        let ended = conditions(
            cluster.now,
            StatusSnapshot { failed: &services(before, false), ..cluster.snapshot() },
        );
        let text = excuse(&services(after, is_drained), &ended[0]);
        assert_eq!(text.is_some(), expected.is_some(), "{before} {after}: {text:?}");
        if let Some((text, (start, end))) = text.zip(expected) {
            assert!(text.starts_with(start) && text.ends_with(end), "{text}");
        }
    }
}

fn failed(cluster: &Cluster, service: &str) -> FailedBackend {
    FailedBackend {
        service: (cluster.service().key(), service.to_owned()),
        backend: backend(0),
        label: backend(0).to_string(),
        is_drained: false,
        denies_role: false,
        reason: "connection refused".to_owned(),
        since_ms: 0,
    }
}

#[test]
fn lost_member_is_forgotten_after_a_day_or_for_a_successor_with_its_name_or_address() {
    let view = |names: &[&str]| {
        let named = |(id, name): (u32, &&str)| MemberView {
            metadata: Arc::new(Metadata { name: (*name).to_owned(), ..Metadata::default() }),
            ..member((id, '.'))
        };
        View { members: (1..).zip(names).map(named).collect(), ..View::default() }
    };
    let replaced = Some(Forgotten::ReplacedBy(MemberId(2)));
    for (name, host, later, hours, expected) in [
        ("lb9", 9, &["lb1", "lb2"][..], 23, None),
        ("lb9", 9, &["lb1"], 24, Some(Forgotten::Expired)),
        ("lb9", 9, &["lb1", "lb9"], 0, replaced),
        ("lb9", 2, &["lb1", "lb2"], 0, replaced),
        ("lb1", 9, &["lb1", "lb1"], 0, None),
    ] {
        let now = test_epoch();
        let mut lost = LostMembers::default();
        lost.insert(
            now,
            MemberId(9),
            Some([10, 0, 1, host].into()),
            Some(name.to_owned()),
            &(&view(&["lb1"])).into(),
        );
        let forgotten = lost.poll_forgotten(now + SECOND * hours * 3600, &(&view(later)).into());
        assert_eq!(forgotten.first().map(|(_, why)| *why), expected, "{name} among {later:?}");
        assert_eq!(lost.iter().count(), usize::from(expected.is_none()));
    }
}

#[test]
fn drain_of_a_members_name_as_a_backend_suggests_the_flag() {
    let mut cluster = Cluster::new("..", ".");
    cluster.view.members[0].metadata = Arc::new(Metadata { name: "lb1".to_owned(), ..Metadata::default() });
    for (name, has_hint) in [("lb1", true), ("10.0.1.1", true), ("lb9", false)] {
        let refusal = phalanx_decisions::actions::name_lookup::suggest_member(
            Refusal::Unknown("backend", String::new()),
            &(&cluster.view).into(),
            name,
        );
        assert_eq!(format!("{refusal:?}").contains(&format!("--member {name}")), has_hint, "{refusal:?}");
    }
}

#[test]
fn only_views_between_joins_are_skipped() {
    let view = |count: u32, change: fn(&mut MemberView)| {
        let mut members: Vec<_> = (1..=count).map(|id| member((id, '+'))).collect();
        change(&mut members[1]);
        View { members, ..View::default() }
    };
    let plain = |count| view(count, |_| {});
    for (what, queued, next, is_skipped) in [
        ("joins", plain(4), plain(5), true),
        ("an activation", view(3, |member| member.state = MemberState::Joining), plain(3), true),
        ("a member that fails and returns", plain(2), plain(3), false),
        ("a member that joins and fails", plain(4), plain(3), false),
        ("a restart", view(3, |member| member.boot = 2), view(3, |member| member.boot = 2), false),
        ("a renewed identity", plain(3), view(3, |member| member.generation = 1), false),
        ("a leave", view(3, |member| member.state = MemberState::Leaving), plain(3), false),
        ("a merge", view(3, |member| member.admitted = false), plain(3), false),
        ("isolation", View { assumes_isolated: true, ..plain(3) }, plain(3), false),
    ] {
        assert_eq!(
            phalanx_decisions::member::superseded_views::is_superseded(&plain(3), &queued, &next),
            is_skipped,
            "{what}"
        );
    }
}
