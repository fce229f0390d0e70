//! Decides what a Service's status should say.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use crate::cluster::Cluster;
use crate::objects::{Condition, Key, Port, PortErrors, Service};
use crate::report::{Reason, Report};
use crate::{Advertisement, Observations, VipProblem};

/// The most nodes that a message names.
const MAX_NAMED: usize = 5;

/// A new status for one version of a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StatusWrite {
    pub(crate) service: Key,
    pub(crate) uid: String,
    pub(crate) version: String,
    pub(crate) addresses: Vec<IpAddr>,
    /// `None` leaves `status.loadBalancer` as it is.
    pub(crate) ports: Option<Vec<Port>>,
    pub(crate) port_errors: PortErrors,
    pub(crate) condition: ConditionWrite,
    /// True if the Service receives an address that it did not have.
    pub(crate) is_assignment: bool,
}

/// What a write does to our condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ConditionWrite {
    Keep,
    Set(Condition),
    Remove,
}

/// Reports who advertises the `vips` of a Service, once that is known for all of them. `own` is this member's node.
pub(crate) fn advertising(
    service: &Service,
    vips: &[IpAddr],
    cluster: &Cluster,
    observed: &Observations,
    own: Option<&str>,
) -> Option<Report> {
    let host = |member: &IpAddr| {
        cluster.node_with(*member).map_or_else(|| format!("member {member}"), |node| format!("node {node}"))
    };
    let mut parts = Vec::new();
    for vip in vips {
        parts.push(match observed.vips.get(vip) {
            Some(Advertisement::Missing(why)) => {
                let place = own.map_or("the reporting member".to_owned(), |node| format!("node {node}"));
                let message = format!("no member advertises {vip}; on {place}, {why}");
                return Some(Report::new(service, Reason::NotAdvertised, message));
            }
            Some(how @ (Advertisement::Answered(member) | Advertisement::AnsweredEverywhere(member))) => {
                let protocol = if vip.is_ipv4() { "ARP" } else { "NDP" };
                let caveat = if matches!(how, Advertisement::AnsweredEverywhere(_)) {
                    ", but is in no node's subnet, so it works only if the router has that subnet on the nodes' LAN"
                } else {
                    ""
                };
                Some(format!("{vip} is advertised from {} by {protocol}{caveat}", host(member)))
            }
            Some(Advertisement::Routed(members)) => {
                let named = members.iter().take(MAX_NAMED).map(host).collect::<Vec<_>>().join(", ");
                let more = members.len().checked_sub(MAX_NAMED).filter(|more| *more > 0);
                let more = more.map(|more| format!(" and {more} more")).unwrap_or_default();
                Some(format!("{vip} is advertised by a route from {named}{more}"))
            }
            None => None,
        });
    }
    let parts: Vec<String> = parts.into_iter().collect::<Option<_>>()?;
    (!parts.is_empty()).then(|| Report::new(service, Reason::Advertised, parts.join("; ")))
}

/// Returns the write that gives `service` these addresses and port errors, and the condition that follows from the
/// `reports` of all Services. It is `None` if the status is right.
pub(crate) fn write(
    service: &Service,
    addresses: Vec<IpAddr>,
    mut port_errors: PortErrors,
    reports: &BTreeSet<Report>,
) -> Option<StatusWrite> {
    let status = &service.status;
    let ports: Vec<Port> = service.port_numbers().cloned().collect();
    port_errors.retain(|(address, _), _| addresses.contains(address));
    let is_assignment = addresses.iter().any(|address| !status.addresses.contains(address));
    // A status without ports stays as it is, unless a port has a fault. During a migration, its author would otherwise
    // undo each of our writes.
    let has_other_ports = if status.ports.is_empty() {
        port_errors.values().any(|error| *error != Reason::NoEndpoints.port_error())
    } else {
        status.ports != ports || status.port_errors != port_errors
    };
    let has_other_ingress = is_assignment
        || addresses.len() != status.addresses.len()
        || status.has_proxy_mode
        || has_other_ports;
    let condition = condition(service, reports).filter(|new| status.condition.as_ref() != Some(new));
    (has_other_ingress || condition.is_some()).then(|| StatusWrite {
        service: service.key.clone(),
        uid: service.uid.clone(),
        version: service.version.clone(),
        addresses,
        ports: has_other_ingress.then_some(ports),
        port_errors,
        condition: condition.map_or(ConditionWrite::Keep, ConditionWrite::Set),
        is_assignment,
    })
}

/// Returns the write that removes the condition of a Service that is no longer of type LoadBalancer.
pub(crate) fn removal(service: &Service) -> StatusWrite {
    StatusWrite {
        service: service.key.clone(),
        uid: service.uid.clone(),
        version: service.version.clone(),
        addresses: Vec::new(),
        ports: None,
        port_errors: PortErrors::new(),
        condition: ConditionWrite::Remove,
        is_assignment: false,
    }
}

/// Reports each problem that `member` has observed on the Services that it concerns.
pub(crate) fn observed_problems(cluster: &Cluster, observed: &Observations, member: &str) -> Vec<Report> {
    let mut reports = Vec::new();
    for VipProblem { vip, port, summary } in &observed.problems {
        let is_concerned = |service: &&Service| {
            service.status.addresses.contains(vip)
                && port.is_none_or(|port| service.port_numbers().any(|own| own.number == port))
        };
        let place = port.map_or_else(|| vip.to_string(), |port| SocketAddr::new(*vip, port).to_string());
        let message = format!("{member} reports for {place}: {summary}; `phalanx problems` has the details");
        let report = |service| Report::new(service, Reason::TrafficProblem, message.clone());
        reports.extend(cluster.own_services().filter(is_concerned).map(report));
    }
    reports
}

/// Returns `None` while nothing is wrong, but the advertising members are not known yet.
fn condition(service: &Service, reports: &BTreeSet<Report>) -> Option<Condition> {
    let from = Report::new(service, Reason::AddressConflict, String::new());
    let first = reports.range(from..).next();
    let first = first.filter(|first| first.object == service.key && first.reason <= Reason::Advertised)?;
    let is_true = first.reason == Reason::Advertised;
    let since = service
        .status
        .condition
        .as_ref()
        .filter(|old| old.is_true == is_true)
        .and_then(|old| old.since.clone());
    Some(Condition { is_true, reason: format!("{:?}", first.reason), message: first.message.clone(), since })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fixtures::{Site, annotated, ip, ports, problems, service, slice, with};
    use crate::reconciler::Outcome;
    use crate::status_writer::patch;

    fn condition_of(site: &mut Site, name: &str) -> Option<String> {
        site.settle();
        let condition = site.status(name).condition.as_ref()?;
        Some(format!("{} {}: {}", condition.is_true, condition.reason, condition.message))
    }

    #[test]
    fn condition_names_the_advertising_node_or_the_cause() {
        let mut site = Site::new(&["192.0.2.0/28"]);
        site.put(service("web"));
        assert_eq!(
            condition_of(&mut site, "web").unwrap(),
            "false NoEndpoints: port 80/TCP has no ready pod"
        );
        assert_eq!(problems(&site.settle()), []);
        site.put(slice("web", "a", &[(1, 1, "ready")]));
        for (advertisement, expected) in [
            (
                Advertisement::Answered(ip("10.0.0.2")),
                "true Advertised: 192.0.2.1 is advertised from node node2 by ARP",
            ),
            (
                Advertisement::AnsweredEverywhere(ip("10.0.0.2")),
                "true Advertised: 192.0.2.1 is advertised from node node2 by ARP, but is in no node's subnet, so it works \
                 only if the router has that subnet on the nodes' LAN",
            ),
            (
                Advertisement::Routed(vec![ip("10.0.0.1"), ip("10.0.9.9")]),
                "true Advertised: 192.0.2.1 is advertised by a route from node node1, member 10.0.9.9",
            ),
            (
                Advertisement::Missing("why".to_owned()),
                "false NotAdvertised: no member advertises 192.0.2.1; on the reporting member, why",
            ),
        ] {
            site.observed.vips.insert(ip("192.0.2.1"), advertisement);
            assert_eq!(condition_of(&mut site, "web").unwrap(), expected);
        }
        assert_eq!(problems(&site.settle()), [("web", Reason::NotAdvertised)]);

        site.put(annotated("pending", "pool", "missing"));
        assert!(condition_of(&mut site, "pending").unwrap().starts_with("false AllocationFailed: no pool"));
    }

    #[test]
    fn service_is_not_ready_before_it_is_known_to_be_advertised() {
        let mut site = Site::new(&["192.0.2.0/28"]);
        site.put(service("web"));
        site.put(slice("web", "a", &[(1, 1, "ready")]));
        assert_eq!(condition_of(&mut site, "web"), None);
    }

    #[test]
    fn condition_is_removed_when_the_type_changes() {
        let mut site = Site::new(&["192.0.2.0/28"]);
        site.put(service("web"));
        assert!(condition_of(&mut site, "web").is_some());
        site.edit("web", json!({"spec": {"type": "ClusterIP"}, "status": {"loadBalancer": null}}));
        assert!(site.reconcile(None).writes.is_empty());
        let Outcome { writes, services, .. } = site.reconcile(Some(1));
        assert!(services.is_empty());
        let removal = json!({"conditions": [{"type": "LoadBalancerReady", "$patch": "delete"}]});
        assert_eq!(writes.iter().map(|write| patch(write)["status"].clone()).collect::<Vec<_>>(), [removal]);
        assert!(site.reconcile(Some(1)).writes.is_empty(), "the write is pending");
    }

    #[test]
    fn observed_problem_concerns_the_services_with_its_address_and_port() {
        let mut site = Site::new(&["192.0.2.0/28"]);
        site.put(service("a"));
        site.put(service("b"));
        site.settle();
        for (vip, port, expected) in
            [("192.0.2.1", None, "a"), ("192.0.2.2", Some(80), "b"), ("192.0.2.2", Some(81), "")]
        {
            site.observed.problems = [VipProblem { vip: ip(vip), port, summary: "why".to_owned() }].into();
            let reports = observed_problems(&site.cluster, &site.observed, "node1");
            assert_eq!(reports.iter().map(|report| &*report.object.name).collect::<String>(), expected);
        }
    }

    #[test]
    fn ports_that_are_not_served_have_an_error() {
        let mut site = Site::new(&["192.0.2.0/28"]);
        let all = [("http", 80, "TCP"), ("other", 81, "TCP"), ("sctp", 82, "SCTP"), ("taken", 83, "TCP")];
        site.put(with(service("web"), ports(&all)));
        site.put(slice("web", "a", &[(1, 1, "ready")]));
        site.observed.left_out.insert("shop.web.83".to_owned(), "why".to_owned());
        site.settle();
        let errors =
            site.status("web").port_errors.iter().map(|((_, port), error)| (port.number, error.as_str()));
        let expected =
            [(81, "phalanx/NoEndpoints"), (82, "phalanx/UnsupportedProtocol"), (83, "phalanx/NotInForce")];
        assert_eq!(errors.collect::<Vec<_>>(), expected);
        site.edit("web", ports(&all[..1]));
        site.settle();
        assert!(site.status("web").port_errors.is_empty());
    }

    #[test]
    fn condition_leaves_the_ingress_of_another_load_balancer_alone() {
        let mut site = Site::new(&["192.0.2.0/28"]);
        site.put(with(
            service("web"),
            json!({"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.9"}]}}}),
        ));
        assert!(condition_of(&mut site, "web").is_some() && site.status("web").ports.is_empty());
    }
}
