//! What a deployment's `drain --host` and `undrain --host` leave behind.

use super::*;
use phalanx_admin::Done;
use phalanx_control::overrides::Override;

impl Cluster {
    fn subject(&self) -> OverrideSubject {
        OverrideSubject::Backend(self.service().key(), backend(0))
    }

    fn set(&mut self, value: OverrideValue, author: &str) {
        let request = OverrideRequest {
            subject: self.subject(),
            value,
            author: author.to_owned(),
            lasts: None,
            deadline: None,
        };
        self.exchange.set(self.now, 2, LOCAL, vec![request]);
    }

    fn drain(&mut self, order: &Order) -> Done {
        let (requests, done) = self.actions().prepare_drain(order, Vec::new).unwrap();
        self.exchange.set(self.now, 2, LOCAL, requests);
        done
    }

    fn undrain(&mut self, order: &Order) -> String {
        let (requests, done) = self.actions().prepare_undrain(order).unwrap();
        self.exchange.set(self.now, 2, LOCAL, requests);
        done.done + &done.warnings.concat()
    }

    fn in_force(&self) -> Option<&Override> {
        self.exchange.overrides().get(self.now, &self.subject())
    }
}

fn first_host() -> Order {
    Order { host: Some(backend(0).to_string()), author: "deploy".to_owned(), ..Order::default() }
}

#[test]
fn undrain_warns_of_a_failed_backend_that_is_still_unhealthy() {
    for (backends, author, warns) in [
        ("x.", Cause::Failure.author(), true),
        ("..", Cause::Failure.author(), false),
        ("x.", "alice", false),
    ] {
        let mut cluster = Cluster::new(backends, ".");
        cluster.set(OverrideValue::Drain, author);
        let (requests, done) = cluster.actions().prepare_undrain(&first_backend()).unwrap();
        assert_eq!(
            (requests.len(), done.warnings.concat().contains("second writer")),
            (1, warns),
            "{backends} {author}"
        );
    }
}

#[test]
fn failed_backend_stays_drained_through_any_drain_of_its_host() {
    for author in [Cause::Failure.author(), Cause::Failure.provisional_author()] {
        for order in [
            first_host(),
            Order { force: true, ..first_host() },
            Order { for_ms: Some(1_000), ..first_host() },
            Order { deadline_ms: Some(1_000), ..first_host() },
        ] {
            let mut cluster = Cluster::new("...", ".");
            cluster.set(OverrideValue::Drain, author);
            assert!(cluster.drain(&order).warnings.concat().contains("has failed, and stays drained"));
            assert!(cluster.undrain(&first_host()).contains("has failed, and stays drained"));
            let set = cluster.in_force().expect("a drain");
            assert_eq!((&*set.author, set.ends), (Cause::Failure.author(), None), "{order:?}");
            assert_eq!(set.resets.is_some(), order.deadline_ms.is_some());
            cluster.undrain(&first_backend());
            assert_eq!(cluster.in_force(), None);
        }
    }
}

#[test]
fn drain_of_another_author_is_kept_only_on_request() {
    for (author, keep_others, expected) in [
        ("alice", true, Some("alice")),
        ("alice", false, None),
        ("deploy", true, None),
        ("eject_for", true, None),
    ] {
        let mut cluster = Cluster::new("...", ".");
        cluster.set(OverrideValue::Drain, author);
        cluster.drain(&Order { keep_others, deadline_ms: Some(1_000), ..first_host() });
        cluster.undrain(&Order { keep_others, ..first_host() });
        assert_eq!(cluster.in_force().map(|set| &*set.author), expected, "{author}, {keep_others}");
    }
}

#[test]
fn deadline_of_zero_resets_at_once() {
    for (deadline_ms, is_resetting) in [(0, true), (1_000, false)] {
        let mut cluster = Cluster::new("...", ".");
        cluster.drain(&Order { deadline_ms: Some(deadline_ms), ..first_host() });
        assert_eq!(cluster.in_force().expect("a drain").is_resetting(cluster.now), is_resetting);
    }
}

#[test]
fn kept_drain_does_not_expire_during_the_deployment() {
    let mut cluster = Cluster::new("...", ".");
    cluster.drain(&Order { for_ms: Some(4_000), author: "alice".to_owned(), ..first_backend() });
    cluster.drain(&Order { keep_others: true, ..first_host() });
    assert_eq!(cluster.in_force().map(|set| (&*set.author, set.ends)), Some(("alice", None)));
}

#[test]
fn undrain_keeps_a_weight_or_names_it() {
    for order in [first_host(), first_backend()] {
        for (drains, keep_weight) in [(0, true), (1, true), (2, true), (0, false), (1, false)] {
            let mut cluster = Cluster::new("...", ".");
            cluster.set(OverrideValue::Weight(5), "alice");
            for _ in 0..drains {
                cluster.drain(&order);
            }
            let said = cluster.undrain(&Order { keep_weight, ..order.clone() });
            assert!(said.contains("weight 5 (set by alice)"), "{said}");
            let left = cluster.in_force().map(|set| (set.value, &*set.author));
            assert_eq!(left, keep_weight.then_some((OverrideValue::Weight(5), "alice")), "{said}");
        }
    }
}

#[test]
fn weight_says_when_it_ends_a_drain() {
    for (backends, weight, ends_drain) in [("d.", 50, true), ("..", 50, false), ("d.", 0, false)] {
        for order in [first_backend(), first_host()] {
            let order = Order { weight: Some(weight), ..order };
            let (_, done) = Cluster::new(backends, ".").actions().prepare_weight(&order).unwrap();
            assert_eq!(done.done.ends_with("; this ends its drain"), ends_drain, "{}", done.done);
        }
    }
}

#[test]
fn drain_in_the_services_of_two_sites_is_one_sentence() {
    let cluster = Cluster::new("..", ".");
    let services = [("a", 81), ("b", 82)].map(|(site, port)| ServiceSpec {
        name: format!("web-{site}"),
        sites: vec![site.to_owned()],
        ..cluster.service().clone().with_port(port)
    });
    let mut exchange = OverrideExchange::new(cluster.now, Overrides::default());
    exchange.set_services(services.iter().map(|service| (service.key(), service.name.clone())));
    let actions = ActionContext { services: &services, exchange: &exchange, ..cluster.actions() };
    let order = Order { service: Some("web".to_owned()), ..first_backend() };
    let (requests, done) = actions.prepare_drain(&order, Vec::new).unwrap();
    assert_eq!(requests.len(), 2);
    assert_eq!(
        done.done,
        "backend 10.0.2.21 of services web-a and web-b is draining: no member sends it new connections; existing ones continue"
    );
}
