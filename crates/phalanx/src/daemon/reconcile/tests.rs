//! Tests of the reconciler with recording drivers.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use phalanx_config::{Active, BackendSpec, OnMembers, OwnerSite, ServiceSpec};
use phalanx_control::overrides::{OverrideRequest, OverrideSubject, OverrideValue, Overrides};
use phalanx_decisions::backends::server_roles::Roles;
use phalanx_flow::MemberId;
use phalanx_flow::member::Liveness;
use phalanx_forwarder::ServiceKey;
use phalanx_membership::{CatalogSummary, Digest, MemberState, MemberView};
use phalanx_services::KubernetesServices;
use phalanx_testkit::config::{SMALL, checked, good};
use tokio::sync::oneshot;

use super::*;

mod member;
mod random_changes;

use member::{Member, REFUSED_PORT};

const LOCAL: MemberId = MemberId(1);
const PEER: MemberId = MemberId(2);
const SITES: [&str; 2] = ["berlin", "paris"];
const BACKENDS: u8 = 3;
const NONE_FAILING: &BTreeSet<IpAddr> = &BTreeSet::new();

type Reply = oneshot::Receiver<Result<(), String>>;

fn backend_address(number: u8) -> IpAddr {
    [10, 0, 2, 21 + number].into()
}

/// Returns a checked service with all backends.
fn service(port: u16) -> ServiceSpec {
    let web = checked().services.remove(0).with_port(port);
    let backend = |number| BackendSpec { address: backend_address(number), ..web.backends[0].clone() };
    ServiceSpec { name: format!("port{port}"), backends: (0..BACKENDS).map(backend).collect(), ..web.clone() }
}

fn file_with(services: Vec<ServiceSpec>) -> Config {
    Config { services, ..checked() }
}

/// Returns the file of a member at the first of two sites.
fn file_with_sites() -> Config {
    let mut file = checked();
    file.cluster.owner_site = OwnerSite::Entry;
    file.cluster.sites = SITES.map(str::to_owned).into();
    file.member.site = SITES[0].to_owned();
    file
}

fn inputs(file: Config) -> Inputs {
    let catalog = CatalogSummary {
        digest: 0,
        latest_ms: 0,
        is_in_force: true,
        is_store_failing: false,
        has_caught_up: true,
    };
    let sources = Sources::new(Arc::new(file), Arc::default(), Arc::default()).unwrap();
    Inputs::new(sources, Arc::default(), OwnState::new([0; 32], catalog))
}

/// Returns a view in which this member has the state `own`, and its peer runs `version`.
fn view(own: MemberState, version: &str) -> Arc<View> {
    let member = |id: MemberId, state, version: &str| MemberView {
        id,
        address: ([10, 0, 1, 10 + id.0 as u8], 7946).into(),
        boot: 1,
        generation: 0,
        state,
        metadata: Arc::new(Metadata {
            version: version.to_owned(),
            backends: Digest(id.0.into()),
            ..Metadata::default()
        }),
        serial: 0,
        change_request: None,
        admitted: true,
        done: Digest::default(),
        known: true,
        view_digest: Digest::default(),
        liveness: Liveness::Alive,
        suspected: false,
        echo_failing: false,
        is_lossy: false,
    };
    let members =
        vec![member(LOCAL, own, env!("CARGO_PKG_VERSION")), member(PEER, MemberState::Active, version)];
    Arc::new(View { members, ..View::default() })
}

fn peer_server() -> BackendSpec {
    BackendSpec::of_member(PEER, [10, 0, 1, 12].into(), "", "")
}

fn request(subject: OverrideSubject, value: OverrideValue) -> OverrideRequest {
    OverrideRequest { subject, value, author: "alice".to_owned(), lasts: None, deadline: None }
}

/// Returns an active member that has nothing left to do.
fn settled(now: Instant, file: Config) -> Member {
    let mut member = Member::start(now, inputs(file));
    member.state.inputs.view = view(MemberState::Active, "0.9.0");
    member.settle(now, NONE_FAILING);
    member
}

fn reload(member: &mut Member, source: NewSource) -> Reply {
    let (reply, result) = oneshot::channel();
    member.state.queue_reload(source, reply);
    result
}

fn reload_file(member: &mut Member, file: Config) -> Reply {
    reload(member, NewSource::File(Box::new(file)))
}

fn drain(now: Instant, member: &mut Member, subject: OverrideSubject) -> Reply {
    let mut overrides = Overrides::clone(&member.state.inputs.overrides);
    overrides.set(now, 1, LOCAL, request(subject, OverrideValue::Drain));
    member.state.inputs.overrides = Arc::new(overrides);
    member.state.overrides_in_force()
}

fn first_backend_of(service: ServiceKey) -> OverrideSubject {
    OverrideSubject::Backend(service, backend_address(0).into())
}

#[test]
fn reload_takes_effect_in_order_once_its_tables_are_prepared() {
    let now = Instant::now();
    let mut member = settled(now, checked());
    let mut reply = reload_file(&mut member, file_with(vec![service(80), service(81)]));
    assert_eq!(member.turn(now), ["prepare"]);
    assert!(reply.try_recv().is_err());
    assert_eq!(
        member.finish_preparing(now).join(", "),
        "install, configuration, host, checks, backends, blocks, offers, nat replies, metadata, placements, \
         advertisements, reloaded, status"
    );
    assert_eq!(reply.try_recv(), Ok(Ok(())));
    assert_eq!(member.outcomes, [ReloadOutcome::Applied(Vec::new())]);
}

#[test]
fn refused_reload_changes_nothing() {
    let now = Instant::now();
    let mut member = settled(now, checked());
    let mut reply = reload_file(&mut member, file_with(vec![service(REFUSED_PORT)]));
    let mut changes = member.turn(now);
    changes.extend(member.finish_preparing(now));
    changes.retain(|change| !["prepare", "install"].contains(change));
    assert_eq!(changes, ["reloaded"]);
    let error = reply.try_recv().unwrap().unwrap_err();
    assert!(error.contains("port 666"), "{error}");
    assert_eq!(member.outcomes, [ReloadOutcome::Refused(error)]);
    assert_eq!(member.state.file().services, checked().services);
}

#[test]
fn reload_is_refused_if_its_floating_ip_would_break_an_applied_service() {
    let now = Instant::now();
    let on_vip =
        |lines| good(&format!("{SMALL}[[service]]\naddress = '10.0.1.100'\n{lines}")).services.pop().unwrap();
    let database = on_vip(
        "name = 'db'\nport = 5000\nmethod = 'snat'\nsource = '10.0.1.224/29'\nbackend = [{ address = '10.0.1.12' }]",
    );
    let floating = on_vip("name = 'proxy'\nport = 81\nbackends = 'members'");
    let elsewhere = ServiceSpec { address: [10, 0, 1, 101].into(), ..floating.clone() };
    let replacement = floating.clone().with_port(database.port);
    for (service, is_refused) in [(floating, true), (elsewhere, false), (replacement, false)] {
        let mut member = settled(now, checked());
        let _applied = reload(&mut member, NewSource::Applied(Arc::new(vec![database.clone()])));
        member.settle(now, NONE_FAILING);
        let mut reply = reload_file(&mut member, file_with(vec![service.clone()]));
        member.settle(now, NONE_FAILING);
        let result = reply.try_recv().unwrap();
        assert_eq!(result.is_err(), is_refused, "{service:?}: {result:?}");
    }
}

#[test]
fn reload_starts_no_check_of_a_service_of_another_site() {
    let now = Instant::now();
    for (site, checks) in [(SITES[0], usize::from(BACKENDS)), (SITES[1], 0)] {
        let services = vec![ServiceSpec { sites: vec![site.to_owned()], ..service(80) }];
        let mut member = settled(now, Config { services, ..file_with_sites() });
        assert_eq!(member.in_force.checks.len(), checks);
        reload(&mut member, NewSource::Applied(Arc::default()));
        member.settle(now, NONE_FAILING);
        assert_eq!(member.in_force.checks.len(), checks);
    }
}

#[test]
fn standby_server_stays_one_throughout_a_reload() {
    let now = Instant::now();
    let on_members = Some(OnMembers { active: Active::One, ..OnMembers::default() });
    let floating = ServiceSpec { on_members, backends: Vec::new(), ..service(80) };
    let key = floating.key();
    let mut member = settled(now, file_with(vec![floating]));
    member.offered_servers.servers = Arc::new([(key, vec![peer_server()])].into());
    member.offered_servers.roles =
        Arc::new(Roles { preference: [(key, vec![PEER])].into(), ..Roles::default() });
    member.state.inputs.observations.advance();
    member.settle(now, NONE_FAILING);

    reload(&mut member, NewSource::Applied(Arc::default()));
    member.turn(now);
    member.state.handle_prepared();
    let mut is_standby = Vec::new();
    while let Some(change) = member.state.poll_change(now, &member.verdicts) {
        match change {
            Change::Install(_) => member.state.finish_rebuild(Ok(())),
            Change::Host(services) => is_standby.push(services[0].server_of(LOCAL).unwrap().spare),
            _ => {}
        }
    }
    assert_eq!(is_standby, [true]);
}

#[test]
fn override_is_confirmed_only_by_a_rebuild_that_includes_it() {
    let now = Instant::now();
    let mut member = settled(now, file_with(vec![service(80)]));
    member.state.inputs.health.advance();
    assert_eq!(member.turn(now), ["prepare"]);
    let mut reply = drain(now, &mut member, first_backend_of(service(80).key()));
    member.finish_preparing(now);
    assert_eq!(member.in_force.usable[0].len(), 3);
    assert!(reply.try_recv().is_err());
    member.finish_preparing(now);
    assert_eq!(member.in_force.usable[0].len(), 2);
    assert_eq!(reply.try_recv(), Ok(Ok(())));
}

#[test]
fn drain_of_the_member_does_not_wait_for_a_running_rebuild() {
    let now = Instant::now();
    let mut member = settled(now, checked());
    reload_file(&mut member, checked());
    member.turn(now);
    drain(now, &mut member, OverrideSubject::Member(LOCAL.0));
    member.turn(now);
    assert_eq!(member.in_force.drains, Some(Drains { member: true, site: false }));
    assert_eq!(member.in_force.metadata.weight, 0);
}

#[test]
fn weight_stays_until_the_routers_have_stopped_sending() {
    let now = Instant::now();
    let mut member = settled(now, file_with_sites());
    let weight = member.in_force.metadata.weight;
    drain(now, &mut member, OverrideSubject::Site(SITES[0].to_owned()));
    let mut gossiped = Vec::new();
    while let Some(change) = member.state.poll_change(now, &member.verdicts) {
        match change {
            // The drain begins the withdrawal, which the driver reports with the offers.
            Change::Offers(_) => member.state.inputs.own.is_withdrawing = true,
            Change::Metadata(metadata) => gossiped.push(metadata.weight),
            _ => {}
        }
    }
    assert!(weight > 0 && gossiped.is_empty(), "{weight} {gossiped:?}");
    member.state.inputs.own.is_withdrawing = false;
    member.turn(now);
    assert_eq!(member.in_force.metadata.weight, 0);
}

#[test]
fn refused_servers_are_not_retried_and_keep_a_joining_member_waiting() {
    let now = Instant::now();
    let mut member = settled(now, checked());
    member.offered_servers.servers = Arc::new([(service(80).key(), vec![peer_server()])].into());
    member.state.inputs.observations.advance();
    assert_eq!(member.turn(now).last(), Some(&"prepare"));
    member.is_preparing = false;
    member.state.finish_rebuild(Err("too many backends".to_owned()));
    assert_eq!(member.turn(now), [""; 0]);
    assert_eq!(member.in_force.join_wait, Some(true));
    reload_file(&mut member, checked());
    member.settle(now, NONE_FAILING);
    assert_eq!(member.in_force.join_wait, Some(false));
}

#[test]
fn file_with_a_setting_that_a_peer_lacks_is_refused() {
    for (version, is_refused) in [("0.9.0", true), ("0.10.0", false)] {
        let now = Instant::now();
        let mut member = settled(now, checked());
        member.state.inputs.view = view(MemberState::Active, version);
        let mut file = checked();
        file.services[0].mss = Some(1360);
        let mut reply = reload_file(&mut member, file);
        member.settle(now, NONE_FAILING);
        let result = reply.try_recv().expect("a reply");
        assert_eq!(result.is_err_and(|error| error.contains("uses mss")), is_refused, "{version}");
    }
}

#[test]
fn views_ticks_and_lost_members_derive_no_services() {
    let now = Instant::now();
    let mut member = settled(now, checked());
    let overlay = Arc::clone(&member.state.desired().overlay);
    assert_eq!(member.turn(now), [""; 0]);
    member.state.inputs.view = view(MemberState::Active, "0.10.0");
    member.state.inputs.lost = vec![backend_address(0)];
    assert_eq!(member.turn(now), ["host", "offers", "nat replies"]);
    member.state.inputs.ticks.advance();
    assert_eq!(member.turn(now), ["host", "samples", "offers", "nat replies", "advertisements", "status"]);
    assert!(Arc::ptr_eq(&overlay, &member.state.desired().overlay));
}
