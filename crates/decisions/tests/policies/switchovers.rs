//! Drains and undrains of a primary that has a spare.

use super::*;
use OnRecovery::{Auto, Manual, Stay};
use phalanx_config::{DatabaseRole, OnMove};

fn database(backends: &str, on_recovery: OnRecovery, on_move: OnMove) -> Cluster {
    Cluster::with(backends, ".", |service| {
        service.backends[1].spare = true;
        service.on_move = on_move;
        service.health.as_mut().unwrap().on_recovery = on_recovery;
    })
}

fn of_backend(index: usize) -> Order {
    Order { backend: Some(backend(index).to_string()), author: "deploy".to_owned(), ..Order::default() }
}

fn of_host(index: usize) -> Order {
    Order { host: Some(backend(index).to_string()), author: "deploy".to_owned(), ..Order::default() }
}

#[test]
fn drain_of_the_writer_is_a_switchover_that_manual_recovery_allows_only_by_name() {
    let timed = Order { for_ms: Some(60_000), ..of_backend(0) };
    for (backends, on_recovery, on_move, order, expected) in [
        ("..", Auto, OnMove::Reset, of_host(0), "switchover"),
        ("..", Stay, OnMove::Reset, of_host(0), "switchover"),
        ("..", Manual, OnMove::Reset, of_backend(0), "switchover"),
        ("..", Manual, OnMove::Reset, of_host(0), "refused"),
        ("..", Manual, OnMove::Reset, timed.clone(), "refused"),
        ("d.", Manual, OnMove::Reset, timed, "refused"),
        ("..", Manual, OnMove::Reset, Order { force: true, ..of_host(0) }, "switchover"),
        ("..", Manual, OnMove::Reset, of_host(1), "drain"),
        ("..", Manual, OnMove::Keep, of_host(0), "drain"),
        (".x", Auto, OnMove::Reset, Order { force: true, ..of_backend(0) }, "drain"),
        // The primary is on standby, and takes over.
        ("f.", Stay, OnMove::Reset, of_host(1), "switchover"),
        ("f.", Manual, OnMove::Reset, of_host(1), "refused"),
    ] {
        let cluster = database(backends, on_recovery, on_move);
        let prepared = cluster.actions().prepare_drain(&order, Vec::new);
        if let Ok((requests, _)) = &prepared {
            let subjects: Vec<_> = requests.iter().map(|request| request.subject.clone()).collect();
            let reset = if expected == "switchover" { &subjects[..] } else { &[] };
            assert_eq!(
                cluster.actions().switched_writers(&subjects),
                reset,
                "the forecast for {backends} {order:?}"
            );
        }
        let found = match prepared {
            Ok((_, done)) if done.done.contains("switchover") => "switchover",
            Ok(_) => "drain",
            Err(_) => "refused",
        };
        assert_eq!(found, expected, "{backends} {on_recovery:?} {on_move:?} {order:?}");
    }
}

#[test]
fn undrain_moves_the_writes_back_only_if_on_recovery_allows_it() {
    let standby = Some((OverrideValue::Drain, Cause::Failure.author()));
    let cleared = Some((OverrideValue::File, "deploy"));
    for (backends, on_recovery, order, expected) in [
        ("d.", Auto, of_host(0), cleared),
        ("d.", Manual, of_backend(0), cleared),
        ("d.", Manual, of_host(0), None),
        ("d.", Stay, of_host(0), standby),
        ("f.", Stay, of_backend(0), standby),
        ("dx", Stay, of_host(0), cleared),
        (".d", Stay, of_host(1), cleared),
    ] {
        let (requests, _) =
            database(backends, on_recovery, OnMove::Reset).actions().prepare_undrain(&order).unwrap();
        let found = requests.first().map(|request| (request.value, &*request.author));
        assert_eq!(found, expected, "{backends} {on_recovery:?} {order:?}");
    }
}

#[test]
fn undrain_of_a_host_lists_the_drain_that_it_keeps() {
    for (on_recovery, expected) in [(Manual, vec![backend(0).to_string()]), (Auto, Vec::new())] {
        let (_, done) =
            database("d.", on_recovery, OnMove::Reset).actions().prepare_undrain(&of_host(0)).unwrap();
        assert_eq!(Vec::from_iter(done.kept_drains.into_iter().map(|kept| kept.backend)), expected);
    }
}

#[test]
fn refusal_to_drain_an_elected_primary_advises_a_switchover() {
    for role in [Some(DatabaseRole::Primary), None] {
        let cluster = Cluster::with(".x", ".", |service| service.role = role);
        let refusal = cluster.actions().prepare_drain(&of_host(0), Vec::new).unwrap_err();
        assert_eq!(format!("{refusal:?}").contains("switch the database over"), role.is_some());
    }
}

#[test]
fn deployment_replaces_a_standbys_drain_so_that_members_do_not_lift_it() {
    let cluster = database("f.", Stay, OnMove::Reset);
    let (requests, _) = cluster.actions().prepare_drain(&of_host(0), Vec::new).unwrap();
    assert_eq!(requests.iter().map(|request| &*request.author).collect::<Vec<_>>(), ["deploy"]);
}
