//! Derives the services, the writes and the Events from the cluster. It remembers only what it has already requested.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use phalanx_config::{KubernetesConfig, ServiceSpec};

use crate::allocation::{Pending, allocate};
use crate::cluster::Cluster;
use crate::report::{Reason, Report};
use crate::status::{self, StatusWrite};
use crate::translation::{Translation, translate};
use crate::{Observations, Reserved};

/// What a reconciliation depends on, besides the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Inputs {
    pub(crate) config: KubernetesConfig,
    pub(crate) reserved: Reserved,
    pub(crate) observed: Observations,
}

#[derive(Debug, Default)]
pub(crate) struct Reconciler {
    /// The term to which the other fields belong.
    term: Option<u64>,
    pending: Pending,
    /// The present reports for which an Event was requested.
    reported: BTreeSet<Report>,
}

#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) services: Vec<ServiceSpec>,
    pub(crate) terminating_here: BTreeSet<SocketAddr>,
    pub(crate) without_endpoints: BTreeSet<IpAddr>,
    /// The reports that are warnings.
    pub(crate) problems: Vec<Report>,
    /// The caller repeats each write until it succeeds, its Service changes or the term ends.
    pub(crate) writes: Vec<StatusWrite>,
    pub(crate) events: Vec<Report>,
}

impl Reconciler {
    /// `term` is `Some` while this member holds the Lease. Returns `None` while the cluster is incomplete.
    pub(crate) fn reconcile(
        &mut self,
        Inputs { config, reserved, observed }: &Inputs,
        cluster: &Cluster,
        term: Option<u64>,
    ) -> Option<Outcome> {
        if !cluster.is_complete() {
            return None;
        }
        // A list from before this term may lack the previous holder's last allocations.
        let term = term.filter(|term| *term == cluster.listed_in_term);
        if term != self.term {
            *self = Self { term, ..Self::default() };
        }
        // A write is conditional on its version, so any later version shows its result.
        self.pending.retain(|key, write| cluster.has_version(key, &write.version));

        let allocation = allocate(cluster, &config.pools, reserved, &self.pending);
        let Translation { services, reports, mut port_errors, terminating_here, without_endpoints } =
            translate(cluster, &allocation.vips, config, observed);
        let advertising = allocation.vips.iter().filter_map(|(key, vips)| {
            status::advertising(
                cluster.services.objects.get(key)?,
                vips,
                cluster,
                observed,
                config.node.as_deref(),
            )
        });
        // An address without endpoints is withdrawn on purpose, and `NoEndpoints` says so.
        let is_idle = |report: &Report| {
            let mut vips = allocation.vips.get(&report.object).into_iter().flatten();
            report.reason == Reason::NotAdvertised && vips.any(|vip| without_endpoints.contains(vip))
        };
        let advertising = advertising.filter(|report| !is_idle(report));
        let reports: BTreeSet<Report> =
            reports.into_iter().chain(allocation.problems).chain(advertising).collect();
        let problems =
            reports.iter().filter(|report| report.reason.is_warning() && observed.off_segment.is_none());
        let problems = problems.cloned().collect();
        let mut outcome = Outcome {
            services,
            terminating_here,
            without_endpoints,
            problems,
            writes: Vec::new(),
            events: Vec::new(),
        };
        if term.is_some() {
            for (service, addresses) in allocation.targets {
                let errors = port_errors.remove(&service.key).unwrap_or_default();
                outcome.writes.extend(status::write(service, addresses, errors, &reports));
            }
            let former = cluster.services.objects.values().filter(|service| service.is_former);
            let former = former.filter(|service| !self.pending.contains_key(&service.key));
            outcome.writes.extend(former.map(status::removal));
            self.pending.extend(outcome.writes.iter().map(|write| (write.service.clone(), write.clone())));
            outcome.events = reports.difference(&self.reported).cloned().collect();
            self.reported = reports;
        }
        Some(outcome)
    }

    /// Makes the next reconciliation request an Event for every present report.
    pub(crate) fn repeat_events(&mut self) {
        self.reported.clear();
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fixtures::{Site, annotated, ip, service, with};

    fn addresses(outcome: &Outcome) -> Vec<String> {
        outcome.writes.iter().map(|write| format!("{} {:?}", write.service.name, write.addresses)).collect()
    }

    #[test]
    fn incomplete_cluster_has_no_outcome() {
        assert!(Reconciler::default().reconcile(&Inputs::default(), &Cluster::default(), None).is_none());
    }

    #[test]
    fn only_a_holder_with_a_fresh_list_writes() {
        let mut site = Site::new(&["192.0.2.0/28"]);
        site.put(service("web"));
        site.put(annotated("bad", "addresses", "x"));
        for (term, expected) in [(None, (0, 0)), (Some(2), (0, 0)), (Some(1), (2, 1))] {
            let outcome = site.reconcile(term);
            assert_eq!((outcome.writes.len(), outcome.events.len()), expected, "{term:?}");
            assert_eq!(outcome.problems.len(), 1);
        }
    }

    #[test]
    fn address_of_an_unseen_write_is_neither_served_nor_given_again() {
        let mut site = Site::new(&["192.0.2.0/28"]);
        site.put(service("b"));
        assert_eq!(addresses(&site.reconcile(Some(1))), ["b [192.0.2.1]"]);
        site.put(service("a"));
        let outcome = site.reconcile(Some(1));
        assert_eq!(addresses(&outcome), ["a [192.0.2.2]"]);
        assert!(outcome.services.is_empty());

        // Without the record of that write, the same cluster gives the address to the other Service.
        site.reconciler = Reconciler::default();
        assert_eq!(addresses(&site.reconcile(Some(1)))[0], "a [192.0.2.1]");
    }

    #[test]
    fn write_that_lost_a_race_is_decided_again() {
        let mut site = Site::new(&["192.0.2.0/28"]);
        site.put(service("web"));
        site.reconcile(Some(1));
        site.put(annotated("web", "addresses", "192.0.2.9"));
        assert_eq!(site.reconcile(Some(1)).writes[0].addresses, [ip("192.0.2.9")]);
    }

    #[test]
    fn problem_is_one_event_until_it_recurs() {
        let mut site = Site::new(&["192.0.2.0/28"]);
        let bad = annotated("web", "pool", "missing");
        let mut events_after = |object| {
            site.put(object);
            site.reconcile(Some(1)).events.len()
        };
        assert_eq!(events_after(bad.clone()), 1);
        assert_eq!(events_after(bad.clone()), 0);
        assert_eq!(events_after(with(bad.clone(), json!({"metadata": {"uid": "recreated"}}))), 1);
        assert_eq!(events_after(service("web")), 0);
        assert_eq!(events_after(bad), 1);
        site.reconciler.repeat_events();
        assert_eq!(site.reconcile(Some(1)).events.len(), 1);
    }
}
