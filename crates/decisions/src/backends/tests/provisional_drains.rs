use std::collections::BTreeMap;

use phalanx_config::Spares;
use phalanx_forwarder::{Totals, Traffic};

use super::*;
use crate::backends::BackendCheck;
use crate::backends::checks::Tracker;
use crate::backends::drains::provisional::{ProvisionalDrains, route};

const PEER: MemberId = MemberId(2);
const PROVISIONAL: &str = Cause::Failure.provisional_author();
const FIRM: &str = Cause::Failure.author();

fn subject(cluster: &Cluster, index: usize) -> OverrideSubject {
    OverrideSubject::Backend(cluster.service().key(), backend(index))
}

/// Returns the cluster's overrides, with one of the peer for a backend.
fn with_override(cluster: &Cluster, index: usize, value: OverrideValue, author: &str) -> Overrides {
    let mut overrides = Overrides::clone(cluster.overrides());
    let request = OverrideRequest {
        subject: subject(cluster, index),
        value,
        author: author.to_owned(),
        lasts: None,
        deadline: None,
    };
    overrides.set(cluster.now, 1000, PEER, request);
    overrides
}

/// A check that has no result yet.
fn no_result(service: phalanx_forwarder::ServiceKey, id: phalanx_flow::BackendId) -> BackendCheck {
    BackendCheck::new(service, id, Tracker::AT_START)
}

fn is_disputed(drains: &mut ProvisionalDrains, overrides: &Overrides) -> bool {
    drains.settle_disputes(overrides);
    drains.disputed().next().is_some()
}

/// Plays a history with one letter for each 4 s. The backend is healthy (`.`) or not (`x`), and the peer responds (`.`) or
/// not (`?`). A `_` is a pause of this member.
fn after(health: &str, contact: &str) -> (ProvisionalDrains, Instant) {
    let mut drains = ProvisionalDrains::default();
    let mut now = crate::test_epoch();
    for (health, contact) in health.chars().zip(contact.chars()) {
        now += SECOND * 4;
        if health != '_' {
            let cluster = Cluster::new(&format!("{health}."));
            drains.handle_health(now, &cluster.services, &cluster.health, Totals::default);
            drains.handle_peers(
                now,
                "",
                &BTreeMap::from_iter((contact == '.').then_some((PEER, ""))),
                &[PEER].into(),
            );
        }
    }
    (drains, now)
}

#[test]
fn only_a_witness_clears_a_provisional_drain_or_disputes_a_firm_one() {
    for (health, contact, is_witness) in [
        ("......", ".????.", true),
        ("x....", "..??.", true),
        ("..x..", ".???.", false),
        ("....x", ".???.", false),
        (".._..", ".???.", false),
        (".x...", ".?.?.", false),
        ("....", "???.", false),
        (".....", ".?...", false),
    ] {
        for author in [PROVISIONAL, FIRM, "alice"] {
            let cluster = Cluster::new("..");
            let (mut drains, now) = after(health, contact);
            let merged = with_override(&cluster, 0, OverrideValue::Drain, author);
            let review = drains.review(now, LOCAL, cluster.overrides(), &merged, Totals::default);
            let case = format!("{health} {contact} {author}");
            let is_cleared =
                review.corrections.iter().any(|(_, request)| request.value == OverrideValue::File);
            assert_eq!(is_cleared, is_witness && author == PROVISIONAL, "{case}");
            assert_eq!(review.needs_witness, !is_witness && author == PROVISIONAL, "{case}");
            assert_eq!(is_disputed(&mut drains, &merged), is_witness && author == FIRM, "{case}");
            let confirmed = with_override(&cluster, 0, OverrideValue::Drain, "alice");
            assert!(!is_disputed(&mut drains, &confirmed), "{case}");
        }
    }
}

#[test]
fn witness_keeps_the_drains_of_its_own_side() {
    for (backends, restored) in
        [("d.", &[("alice", OverrideValue::Drain)][..]), ("f.", &[(FIRM, OverrideValue::Drain)])]
    {
        let cluster = Cluster::new(backends);
        let (mut drains, now) = after("...", ".?.");
        let merged = with_override(&cluster, 0, OverrideValue::Drain, PROVISIONAL);
        let review = drains.review(now, LOCAL, cluster.overrides(), &merged, Totals::default);
        let corrections: Vec<_> =
            review.corrections.iter().map(|(_, one)| (&*one.author, one.value)).collect();
        assert_eq!(corrections, restored, "{backends}");
    }
}

#[test]
fn ejection_is_cleared_by_a_member_whose_evidence_it_lacks() {
    let provisional = Cause::Ejection.provisional_author();
    for (contact, author, cleared) in
        [(".?.", provisional, 1), ("...", provisional, 0), (".?.", Cause::Ejection.author(), 0)]
    {
        let cluster = Cluster::new("..");
        let (mut drains, now) = after("...", contact);
        let merged = with_override(&cluster, 0, OverrideValue::Drain, author);
        let review = drains.review(now, LOCAL, cluster.overrides(), &merged, Totals::default);
        assert_eq!(review.corrections.len(), cleared, "{contact} {author}");
    }
}

#[test]
fn drain_becomes_firm_when_a_substitute_gets_a_connection() {
    for (first_spare, before, after, failed, used, is_firm) in [
        (1, "...", "x..", 0, Some(1), true),
        (1, "...", "x..", 0, None, false),
        (1, "...", ".x.", 1, Some(0), false),
        (1, "x..", "xx.", 1, Some(2), true),
        (1, "x..", "x.x", 2, Some(1), false),
        (3, ".xx", "x.x", 0, Some(1), true),
        (3, "...", "x..", 0, Some(1), false),
    ] {
        let [before, after] = [before, after].map(|backends| {
            Cluster::with(backends, |service| {
                service.spares = Spares::First;
                service.backends.iter_mut().skip(first_spare).for_each(|backend| backend.spare = true);
            })
        });
        let now = after.now;
        let connect = |traffic: &mut Totals, index: usize| {
            let route = route(after.service(), &after.service().backends[index]);
            traffic.add(route, Traffic { connections: 1, ..Traffic::default() });
        };
        let mut traffic = Totals::default();
        (0..3).for_each(|index| connect(&mut traffic, index));
        let mut drains = ProvisionalDrains::default();
        drains.handle_health(now, &before.services, &before.health, || traffic.clone());
        drains.handle_health(now, &after.services, &after.health, || traffic.clone());
        if let Some(index) = used {
            connect(&mut traffic, index);
        }
        // The drain follows the substitute's first connection.
        drains.handle_health(now, &after.services, &after.health, || traffic.clone());
        let overrides = with_override(&after, failed, OverrideValue::Drain, PROVISIONAL);
        let case = format!("spares from {first_spare}, {failed} fails, {used:?} is used");
        let firm = drains.poll_firm_drains(now, &overrides, |key, id| Some(no_result(key, id)), || traffic);
        assert_eq!(firm.len(), usize::from(is_firm), "{case}");
    }
}

#[test]
fn provisional_drain_or_its_clearing_never_replaces_a_firm_one() {
    for value in [OverrideValue::Drain, OverrideValue::File] {
        for (own, is_restored) in [(FIRM, true), (PROVISIONAL, false)] {
            let mut cluster = Cluster::new("x.");
            cluster.overrides = with_override(&cluster, 0, OverrideValue::Drain, own);
            let (mut drains, now) = after("xxx", ".?.");
            let merged = with_override(&cluster, 0, value, PROVISIONAL);
            let review = drains.review(now, LOCAL, cluster.overrides(), &merged, Totals::default);
            assert_eq!(
                review.corrections.iter().any(|(_, one)| one.author == FIRM),
                is_restored,
                "{value:?} {own}"
            );
        }
    }
}

#[test]
fn other_site_is_a_witness_only_if_it_checks_the_server_and_has_lost_the_author() {
    const NEIGHBOUR: MemberId = MemberId(3);
    // This site's own service has the same servers, with this health.
    for (own, lost, is_witness) in [
        (None, PEER, false),
        (Some(".."), PEER, true),
        (Some("x."), PEER, false),
        (Some(".."), NEIGHBOUR, false),
    ] {
        let foreign = Cluster::with("..", |service| {
            service.address = [192, 0, 2, 99].into();
            "here".clone_into(&mut service.backends[0].site);
        });
        let local = Cluster::new(own.unwrap_or(".."));
        let services = if own.is_some() { &local.services[..] } else { &[] };
        let mut drains = ProvisionalDrains::default();
        drains.handle_foreign(foreign.now, foreign.services.iter(), services, &local.health);
        let mut responsive = BTreeMap::from([(PEER, "there"), (NEIGHBOUR, "here")]);
        let mut now = foreign.now;
        for second in 0..20 {
            now += SECOND;
            if second == 15 {
                responsive.remove(&lost);
            }
            drains.handle_peers(now, "here", &responsive, &[PEER, NEIGHBOUR].into());
        }

        let [provisional, firm] =
            [PROVISIONAL, FIRM].map(|author| with_override(&foreign, 0, OverrideValue::Drain, author));
        let review = drains.review(now, LOCAL, foreign.overrides(), &provisional, Totals::default);
        assert_eq!(!review.corrections.is_empty(), is_witness, "{own:?} {lost}");
        assert!(
            drains.review(now, LOCAL, foreign.overrides(), &firm, Totals::default).corrections.is_empty()
        );
        assert_eq!(is_disputed(&mut drains, &firm), is_witness, "{own:?} {lost}");
    }
}

#[test]
fn drain_may_be_cleared_if_only_the_silence_of_its_site_has_failed_the_checks() {
    // One letter for each 4 s: the backend's check passes (`.`) or fails (`x`), and its site responds (`.`) or not (`?`).
    for (results, contact, is_cleared) in [
        (".....xxxx..", ".....????..", true),
        (".....xxxx..", "...........", false),
        (".xxxxxxxx..", ".....????..", false),
        (".....xxxx..", ".????????..", false),
        (".....xxxxxx.", ".....???....", false),
        (".....xxxx..", ".....??????", false),
    ] {
        let at_b = |service: &mut ServiceSpec| "b".clone_into(&mut service.backends[0].site);
        let mut drains = ProvisionalDrains::default();
        let mut now = crate::test_epoch();
        let mut overrides = Overrides::default();
        let mut failures = 0;
        let mut failing_since = None;
        for (result, contact) in results.chars().zip(contact.chars()) {
            now += SECOND * 4;
            let has_failed = result == 'x';
            failures += u64::from(has_failed);
            failing_since = has_failed.then(|| failing_since.unwrap_or(now));
            let cluster = Cluster::with(
                if has_failed {
                    "x."
                } else if failures > 0 {
                    "f."
                } else {
                    ".."
                },
                at_b,
            );
            if has_failed {
                overrides = with_override(&cluster, 0, OverrideValue::Drain, PROVISIONAL);
            }
            let responsive = BTreeMap::from_iter((contact == '.').then_some((PEER, "b")));
            drains.handle_peers(now, "a", &responsive, &[PEER].into());
            drains.handle_health(now, &cluster.services, &cluster.health, Totals::default);
            let check = |key, id| Some(BackendCheck { bad: failures, failing_since, ..no_result(key, id) });
            drains.poll_firm_drains(now, &overrides, check, Totals::default);
        }
        assert_eq!(
            drains.drained_by_cut(now, &overrides).len(),
            usize::from(is_cleared),
            "{results} {contact}"
        );
    }
}
