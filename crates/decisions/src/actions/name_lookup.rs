//! Resolves the backend and member names that operators give, and lists the valid ones when a name is unknown.

use std::collections::HashSet;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Instant;

use phalanx_admin::{Order, Refusal};
use phalanx_config::{BackendSpec, ServiceSpec, services_named, shown};
use phalanx_control::overrides::{OverrideSubject, Overrides};
use phalanx_flow::MemberId;
use phalanx_forwarder::{BackendKey, Block};
use phalanx_membership::{ClusterView, MemberView};

use crate::problems::named;

/// The maximum number of backend or member names in one message. The table of services shows all of them.
const LISTED: usize = 12;

/// Formats names as `a, b and c`, and truncates a long list.
pub fn list(names: &[String]) -> String {
    match names {
        [] => "none".to_owned(),
        [one] => one.clone(),
        _ if names.len() > LISTED => {
            format!("{} and {} others", names[..LISTED].join(", "), names.len() - LISTED)
        }
        [first @ .., last] => format!("{} and {last}", first.join(", ")),
    }
}

/// Finds a service by its name, or each site's by their common name.
pub fn service<'a>(services: &'a [ServiceSpec], name: &str) -> Result<Vec<&'a ServiceSpec>, Refusal> {
    let found = services_named(services, name);
    if found.is_empty() {
        let all: Vec<String> = services.iter().map(|service| service.name.clone()).collect();
        let message = format!("unknown service {}; configured services: {}", shown(name), list(&all));
        return Err(Refusal::Unknown("service", message));
    }
    Ok(found)
}

/// Finds the backends that a name selects in one service, or in each site's: by their name, a NAT backend by its address and
/// port, or all backends on an address. `service` is required only if services without a common name have such a backend.
///
/// The copies of one service at several sites, `NAME-SITE`, have the *common name* `NAME`, and are treated as one.
pub fn backends<'a>(
    services: &'a [ServiceSpec],
    service: Option<&str>,
    backend: &str,
) -> Result<Vec<(&'a ServiceSpec, Vec<BackendKey>)>, Refusal> {
    let of: Vec<&ServiceSpec> = match service {
        Some(name) => self::service(services, name)?,
        None => services.iter().collect(),
    };
    let found = matching(of.iter().copied(), |one| one.is_called(backend));
    match &found[..] {
        [_] => Ok(found),
        [(first, keys), others @ ..]
            if first.common_name().is_some()
                && others.iter().all(|(one, _)| one.common_name() == first.common_name()) =>
        {
            // Sites that were imported separately may use one name for different servers.
            if others.iter().any(|(_, theirs)| theirs[0].address != keys[0].address) {
                let message =
                    format!("backends on several addresses are named {}; give the address", shown(backend));
                return Err(Refusal::Invalid("backend", message));
            }
            Ok(found)
        }
        [] => {
            // If the operator gave a service's name instead of an address, list only that service's backends.
            let named: Vec<&ServiceSpec> = of.iter().copied().filter(|one| one.name == backend).collect();
            let named = if named.is_empty() { of } else { named };
            let pairs =
                named.iter().flat_map(|service| service.backends.iter().map(|one| (&service.name, one)));
            let all: Vec<String> = pairs.map(|(service, one)| format!("{service} {}", one.label())).collect();
            let message =
                format!("{} is not a backend address; configured backends: {}", shown(backend), list(&all));
            Err(Refusal::Unknown("backend", message))
        }
        _ => {
            let mut seen = HashSet::new();
            let names = found.iter().map(|(service, _)| service.common_name().unwrap_or(&service.name));
            let all: Vec<String> = names.filter(|name| seen.insert(*name)).map(str::to_owned).collect();
            let message = format!(
                "{backend} is a backend of {}; specify the service too, for example: {} {backend}, or use --host for all of them",
                list(&all),
                all[0]
            );
            Err(Refusal::Invalid("service", message))
        }
    }
}

/// Adds the flag `--member` to the refusal of an unknown backend, if a member has that name or address.
pub fn suggest_member(refusal: Refusal, view: &ClusterView, name: &str) -> Refusal {
    let is_named = |member: &MemberView| {
        member.metadata.name.eq_ignore_ascii_case(name) || name.parse() == Ok(member.address.ip())
    };
    match refusal {
        Refusal::Unknown(field @ "backend", _) if !name.is_empty() && view.members.iter().any(is_named) => {
            Refusal::Unknown(field, format!("{name} is a member, not a backend; use --member {name}"))
        }
        other => other,
    }
}

/// Finds the backends of all services on the host that has this address, or a backend with this name.
pub fn host<'a>(
    services: &'a [ServiceSpec],
    host: &str,
) -> Result<Vec<(&'a ServiceSpec, Vec<BackendKey>)>, Refusal> {
    let all = services.iter().flat_map(|service| &service.backends);
    let addresses: HashSet<IpAddr> = all.filter(|one| one.is_called(host)).map(|one| one.address).collect();
    if addresses.is_empty() {
        let message =
            format!("no backend has the name or address {}; `phalanx services` lists them", shown(host));
        return Err(Refusal::Unknown("host", message));
    }
    // A dual-stack host has one address of each family. Two of the same family mean that the name is ambiguous.
    if addresses.iter().map(IpAddr::is_ipv4).collect::<HashSet<_>>().len() < addresses.len() {
        let message = format!("backends on several addresses are named {}; give the address", shown(host));
        return Err(Refusal::Invalid("host", message));
    }
    Ok(matching(services.iter(), |one| addresses.contains(&one.address)))
}

/// Returns the services that have such backends, each with those backends.
fn matching<'a>(
    services: impl Iterator<Item = &'a ServiceSpec>,
    is_wanted: impl Fn(&BackendSpec) -> bool,
) -> Vec<(&'a ServiceSpec, Vec<BackendKey>)> {
    let keys = |service: &ServiceSpec| {
        service.backends.iter().filter(|one| is_wanted(one)).map(BackendSpec::key).collect()
    };
    services
        .map(|service| (service, keys(service)))
        .filter(|(_, keys): &(_, Vec<_>)| !keys.is_empty())
        .collect()
}

/// Formats a member and its address for messages.
pub fn describe_member(id: MemberId, address: Option<IpAddr>) -> String {
    match address.filter(|address| address.to_string() != named(id)) {
        Some(address) => format!("member {} ({address})", named(id)),
        None => format!("member {}", named(id)),
    }
}

/// Finds a member by its ID, or by its IPv4 address, which arrives as a 32-bit number.
pub fn member(view: &ClusterView, id: u32) -> Result<&MemberView, Refusal> {
    let address = IpAddr::V4(Ipv4Addr::from_bits(id));
    let by_id = view.members.iter().find(|member| member.id.0 == id);
    by_id.or_else(|| view.members.iter().find(|member| member.address.ip() == address)).ok_or_else(|| {
        let all: Vec<String> = view.members.iter().map(|member| named(member.id)).collect();
        Refusal::Unknown("member", format!("unknown member {}; current members: {}", named(id), list(&all)))
    })
}

/// Finds the subjects of the active overrides that `order` names, including those that have left the configuration or
/// the view.
///
/// Returns none if they belong to several services, unless `order` names a host.
pub fn overridden_subjects(overrides: &Overrides, now: Instant, order: &Order) -> Vec<OverrideSubject> {
    let name =
        order.backend.as_ref().or(order.host.as_ref()).and_then(|name| name.parse::<BackendKey>().ok());
    let is_match = |subject: &&OverrideSubject| match subject {
        OverrideSubject::Member(id) => order.member == Some(*id),
        OverrideSubject::Block(_) | OverrideSubject::Site(_) => false,
        OverrideSubject::Backend(service, backend) => {
            name.is_some_and(|name| name.selects(*backend))
                && order.service.as_ref().is_none_or(|name| name == overrides.service_name(*service))
        }
    };
    let matching: Vec<OverrideSubject> =
        overrides.active(now).map(|(subject, _)| subject).filter(is_match).cloned().collect();
    // An address alone is ambiguous if several services have an override for it.
    let is_one_service = matching
        .windows(2)
        .all(|pair| matches!(pair, [OverrideSubject::Backend(one, _), OverrideSubject::Backend(other, _)] if one == other));
    if is_one_service || order.host.is_some() { matching } else { Vec::new() }
}

/// Formats a subject for messages.
pub fn describe(overrides: &Overrides, subject: &OverrideSubject) -> String {
    match subject {
        OverrideSubject::Member(id) => describe_member(MemberId(*id), None),
        _ => overrides.describe(subject),
    }
}

/// Formats a subject as command-line arguments.
pub fn arguments(overrides: &Overrides, subject: &OverrideSubject) -> String {
    match subject {
        OverrideSubject::Backend(service, backend) => {
            format!("{} {backend}", overrides.service_name(*service))
        }
        OverrideSubject::Member(id) => format!("--member {}", named(id)),
        OverrideSubject::Site(name) => format!("--site {name}"),
        OverrideSubject::Block(Block { service: None, prefix }) => prefix.to_string(),
        OverrideSubject::Block(Block { service: Some(service), prefix }) => {
            format!("{prefix} --service {}", overrides.service_name(*service))
        }
    }
}

#[cfg(test)]
mod tests {
    use phalanx_control::overrides::{OverrideRequest, OverrideValue};
    use phalanx_flow::MemberId;
    use phalanx_testkit::config::small;

    use super::*;

    /// Two test services: `web` with two backends, and `dns` with one of those backends.
    fn services() -> Vec<ServiceSpec> {
        let mut web = small("").services.remove(0);
        let other = BackendSpec { address: [10, 0, 2, 22].into(), ..web.backends[0].clone() };
        let dns = ServiceSpec { name: "dns".to_owned(), backends: vec![other.clone()], ..web.clone() };
        web.backends.push(other);
        vec![web, dns]
    }

    #[test]
    fn unambiguous_address_needs_no_service() {
        let services = services();
        let found = |service, address: &str| {
            backends(&services, service, address).map(|found| (found[0].0.name.clone(), found[0].1.clone()))
        };
        let web = |last: u8| Ok(("web".to_owned(), vec![IpAddr::from([10, 0, 2, last]).into()]));
        assert_eq!(found(None, "10.0.2.21"), web(21));
        assert_eq!(found(None, "::ffff:10.0.2.21"), web(21));
        assert_eq!(found(Some("web"), "10.0.2.22"), web(22));
        let Err(Refusal::Invalid("service", error)) = found(None, "10.0.2.22") else {
            panic!("the address is ambiguous")
        };
        assert!(error.contains("a backend of web and dns"), "{error}");
    }

    #[test]
    fn common_name_selects_the_backend_in_each_sites_service() {
        let mut services = services();
        for (service, site) in services.iter_mut().zip(["a", "b"]) {
            service.name = format!("web-{site}");
            service.sites = vec![site.to_owned()];
            service.backends[0].name = "app".to_owned();
        }
        let count = |service, backend| backends(&services, service, backend).map(|found| found.len()).ok();
        assert_eq!(count(Some("web"), "10.0.2.22"), Some(2));
        assert_eq!(count(None, "10.0.2.22"), Some(2));
        assert_eq!(count(Some("web-b"), "10.0.2.22"), Some(1));
        assert_eq!(count(Some("web"), "10.0.2.21"), Some(1));
        assert_eq!(count(Some("web"), "app"), None, "the name stands for two servers");
    }

    #[test]
    fn address_selects_every_nat_backend_on_it_within_one_service() {
        let web = small("").services.remove(0);
        let nat = |name: &str, ports: &[u16]| {
            let backends =
                ports.iter().map(|port| BackendSpec { port: Some(*port), ..web.backends[0].clone() });
            ServiceSpec { name: name.to_owned(), backends: backends.collect(), ..web.clone() }
        };
        let services = [nat("web", &[8080, 8081]), nat("api", &[9000])];
        let found = |service, name| {
            let found = backends(&services, service, name).map_err(|refusal| format!("{refusal:?}"));
            found.map(|found| found[0].1.iter().filter_map(|key| key.port).collect::<Vec<_>>())
        };
        assert_eq!(found(Some("web"), "10.0.2.21"), Ok(vec![8080, 8081]));
        assert_eq!(found(None, "10.0.2.21:8081"), Ok(vec![8081]));
        assert!(found(None, "10.0.2.21").is_err_and(|error| error.contains("a backend of web and api")));
        let choices = "web 10.0.2.21:8080, web 10.0.2.21:8081 and api 10.0.2.21:9000";
        assert!(found(None, "10.0.2.21:80").is_err_and(|error| error.contains(choices)));
    }

    #[test]
    fn name_selects_a_backend_and_its_host_in_all_services() {
        let mut services = services();
        services[0].backends[1].name = "app2".to_owned();
        let key = BackendKey::from(IpAddr::from([10, 0, 2, 22]));
        assert_eq!(backends(&services, None, "app2"), Ok(vec![(&services[0], vec![key])]));
        for text in ["app2", "10.0.2.22"] {
            assert_eq!(host(&services, text), Ok(vec![(&services[0], vec![key]), (&services[1], vec![key])]));
        }
        assert!(matches!(host(&services, ""), Err(Refusal::Unknown("host", _))));
        services[0].backends[0].name = "app2".to_owned();
        assert!(matches!(host(&services, "app2"), Err(Refusal::Invalid("host", _))));
    }

    #[test]
    fn unknown_name_lists_the_valid_ones() {
        let services = services();
        for (service, address, field, expected) in [
            (Some("wbe"), "10.0.2.21", "service", "configured services: web and dns"),
            (Some("dns"), "10.0.2.21", "backend", "configured backends: dns 10.0.2.22"),
            (None, "10.0.2.99", "backend", "web 10.0.2.21, web 10.0.2.22 and dns 10.0.2.22"),
            (None, "dns", "backend", "dns is not a backend address; configured backends: dns 10.0.2.22"),
        ] {
            match backends(&services, service, address) {
                Err(Refusal::Unknown(parameter, error)) => {
                    assert!(parameter == field && error.contains(expected), "{error}");
                }
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn removed_subject_is_found_by_its_override() {
        let now = crate::test_epoch();
        let mut overrides = Overrides::default();
        let web = services()[0].key();
        let dns = phalanx_forwarder::ServiceKey { port: 53, ..web };
        overrides.set_services([(web, "web".to_owned()), (dns, "dns".to_owned())]);
        let subject = OverrideSubject::Backend(web, IpAddr::from([10, 0, 2, 21]).into());
        let request = |value| OverrideRequest {
            subject: subject.clone(),
            value,
            author: "alice".to_owned(),
            lasts: None,
            deadline: None,
        };
        let order = |backend: &str, service: Option<&str>, member| Order {
            backend: Some(backend.to_owned()).filter(|name| !name.is_empty()),
            service: service.map(str::to_owned),
            member,
            ..Order::default()
        };
        let found = |overrides: &Overrides, order| overridden_subjects(overrides, now, &order).pop();
        assert_eq!(found(&overrides, order("10.0.2.21", None, None)), None);
        overrides.set(now, 1000, MemberId(1), request(OverrideValue::Drain));
        assert_eq!(found(&overrides, order("::ffff:10.0.2.21", None, None)), Some(subject.clone()));
        assert_eq!(found(&overrides, order("10.0.2.21", Some("dns"), None)), None);
        assert_eq!(found(&overrides, order("", None, Some(3))), None);
        let member =
            OverrideRequest { subject: OverrideSubject::Member(3), ..request(OverrideValue::Weight(0)) };
        overrides.set(now, 1000, MemberId(1), member);
        assert_eq!(found(&overrides, order("", None, Some(3))), Some(OverrideSubject::Member(3)));
        let other = OverrideSubject::Backend(dns, "10.0.2.21".parse().expect("an address"));
        overrides.set(
            now,
            1000,
            MemberId(1),
            OverrideRequest { subject: other, ..request(OverrideValue::Drain) },
        );
        assert_eq!(found(&overrides, order("10.0.2.21", None, None)), None, "the address is ambiguous");
    }
}
