//! Decides which applied services, their backends and Kubernetes services can be in force beside the file's.
//!
//! An edit that causes a conflict is refused, but a reload of the file or a concurrent write on another member can
//! still cause one. The result depends only on the file and the services' content, so all members agree on it.

use phalanx_config::{Claims, Config, ServiceSpec, check_limits};

use crate::applied::{definition, describe, identity};
use crate::protocol::LeftOut;

/// Returns the file's services followed by the applied ones that are in force, a sentence for each conflict, and the conflicts that
/// change how packets are forwarded.
///
/// The file wins over the catalog. Within the catalog the lower VIP and port wins, and not the older record: a later
/// edit of the winner would then reverse the result.
pub(crate) fn resolve(file: &Config, applied: &[ServiceSpec]) -> (Vec<ServiceSpec>, Vec<String>, LeftOut) {
    let all: Vec<&ServiceSpec> = file.services.iter().chain(applied).collect();
    let mut resolver = Resolver { file, all: &all, claims: Claims::default(), conflicts: Vec::new() };
    let mut left_out = LeftOut::new();
    for (holder, service) in file.services.iter().enumerate() {
        // A valid file has no conflicts of its own.
        let _ = resolver.claims.claim_ports(service, holder);
        for backend in &service.backends {
            let _ = resolver.claims.claim_backend(service, backend, holder);
        }
    }
    let mut services: Vec<Option<ServiceSpec>> = Vec::with_capacity(all.len());
    services.extend(file.services.iter().cloned().map(Some));
    services.resize(all.len(), None);
    let mut by_priority: Vec<usize> = (file.services.len()..all.len()).collect();
    by_priority.sort_by_key(|holder| (all[*holder].address, all[*holder].port));
    for &holder in &by_priority {
        let known = resolver.conflicts.len();
        services[holder] = resolver.admit(holder);
        // While a service moves to the catalog, the file has it with the same definition.
        let is_twin = |other: &ServiceSpec| {
            other.key() == all[holder].key() && definition(other) == definition(all[holder])
        };
        if let Some(reason) = resolver.conflicts.get(known).filter(|_| !file.services.iter().any(is_twin)) {
            left_out.push((identity(all[holder]), reason.clone()));
        }
    }
    #[expect(clippy::filter_map_identity, reason = "unlike `flatten`, it reuses the allocation")]
    let mut services: Vec<ServiceSpec> = services.into_iter().filter_map(|service| service).collect();
    // Each side of a partition may have applied as much as fits.
    if let Some((surplus, error)) = cut_to_limits(file, &mut services, file.services.len()) {
        let reason = format!(
            "applied service {} and those with higher VIPs are not in force: {error}",
            surplus[0].name
        );
        left_out.extend(surplus.iter().map(|service| (identity(service), reason.clone())));
        resolver.conflicts.push(reason);
    }
    (services, resolver.conflicts, left_out)
}

/// Removes as many of the services from index `first` on as the forwarder cannot hold, because it would refuse all.
/// Returns those, if any, with the limit that they exceed.
fn cut_to_limits(
    file: &Config,
    services: &mut Vec<ServiceSpec>,
    first: usize,
) -> Option<(Vec<ServiceSpec>, String)> {
    let error = check_limits(file.forwarder.kind, services).err()?;
    // All members must leave out the same ones. Pools are used from the bottom, so the highest VIPs are mostly new.
    services[first..].sort_by_key(ServiceSpec::socket);
    let lengths: Vec<usize> = (first + 1..=services.len()).collect();
    let fitting =
        lengths.partition_point(|length| check_limits(file.forwarder.kind, &services[..*length]).is_ok());
    let surplus = services.split_off(first + fitting);
    (!surplus.is_empty()).then(|| (surplus, error.to_string()))
}

/// Appends to `services` those from Kubernetes that can be in force beside them. Returns a sentence for each conflict.
pub(crate) fn resolve_kubernetes(
    file: &Config,
    services: &mut Vec<ServiceSpec>,
    kubernetes: &[ServiceSpec],
) -> Vec<String> {
    let (mut claims, mut conflicts, others) = (Claims::default(), Vec::new(), services.len());
    if kubernetes.is_empty() {
        return conflicts;
    }
    for (holder, service) in services.iter().enumerate() {
        let _ = claims.claim_ports(service, holder);
    }
    for service in kubernetes {
        let reason = if service.address == file.member.address {
            "its VIP is this member's address: give it another".to_owned()
        } else if let Err(earlier) = claims.claim_ports(service, services.len()) {
            format!(
                "service {} has {}: change or remove one",
                services[earlier].name,
                describe(&services[earlier])
            )
        } else {
            services.push(service.clone());
            continue;
        };
        conflicts.push(format!("Kubernetes service {} is not in force, because {reason}", service.name));
    }
    if let Some((surplus, error)) = cut_to_limits(file, services, others) {
        let first = &surplus[0].name;
        conflicts
            .push(format!("Kubernetes service {first} and those with higher VIPs are not in force: {error}"));
    }
    conflicts
}

struct Resolver<'a> {
    file: &'a Config,
    /// The file's services followed by the applied ones. A holder in `claims` is an index.
    all: &'a [&'a ServiceSpec],
    claims: Claims,
    conflicts: Vec<String>,
}

impl Resolver<'_> {
    /// Returns an applied service without its conflicting parts, or `None` if it cannot be in force at all.
    fn admit(&mut self, holder: usize) -> Option<ServiceSpec> {
        let (applied, own) = (self.all[holder], self.file.member.address);
        let name = &applied.name;
        if applied.address == own {
            self.conflicts.push(format!(
                "applied service {name} is not in force, because its VIP is this member's address: change one"
            ));
            return None;
        }
        if let Err(earlier) = self.claims.claim_ports(applied, holder) {
            let (ports, other) = (describe(self.all[earlier]), &self.all[earlier].name);
            let reason = if earlier < self.file.services.len() {
                format!(
                    "the configuration file defines {ports} as service {other}: delete it from the file and reload, or \
                     remove the applied one"
                )
            } else {
                format!("its ports overlap those of applied service {other} on {ports}: change or remove one")
            };
            self.conflicts.push(format!("applied service {name} is not in force, because {reason}"));
            return None;
        }
        if applied.sources().any(|prefix| prefix.contains(&own)) {
            self.conflicts.push(format!(
                "applied service {name} is not in force, because its source prefix contains this member's address: change one"
            ));
            return None;
        }
        let mut service = applied.clone();
        service.select_addresses(&self.file.member.site);
        service.backends.retain(|backend| {
            let Err(earlier) = self.claims.claim_backend(applied, backend, holder) else { return true };
            self.conflicts.push(format!(
                "backend {} of applied service {name} is not in force, because NAT service {} also has it: remove it \
                 from one of them",
                backend.key(),
                self.all[earlier].name
            ));
            false
        });
        // For example, the previous load balancer was retired and then became a member.
        let ignored = [
            service.gateway.take_if(|gateway| *gateway == own).map(|_| "gateway"),
            service.previous.take_if(|previous| previous.address == own).map(|_| "previous"),
        ];
        self.conflicts.extend(ignored.into_iter().flatten().map(|field| {
            format!(
                "the setting {field} of applied service {name} is not in force, because it is this member's address: \
                 change or remove it"
            )
        }));
        Some(service)
    }
}

#[cfg(test)]
mod tests {
    use phalanx_testkit::config::{SMALL, good};

    use super::*;

    /// Returns a service on the VIP of [`SMALL`], with these further lines.
    fn service(name: &str, port: &str, method: &str, lines: &str) -> ServiceSpec {
        let text = SMALL.replace("web", name).replace("port = 80", &format!("port = {port}"));
        good(&(text.replace("ipip", method) + lines)).services.remove(0)
    }

    /// Resolves the services in both orders, and returns a line for each one in force, and the conflicts.
    fn outcome(file: ServiceSpec, mut applied: Vec<ServiceSpec>) -> (Vec<String>, Vec<String>) {
        let file = Config { services: vec![file], ..good(SMALL) };
        let (services, conflicts) = in_force(&file, &applied);
        applied.reverse();
        let (mut reversed, same_conflicts) = in_force(&file, &applied);
        reversed.reverse();
        assert_eq!((&services, &conflicts), (&reversed, &same_conflicts));
        let line = |service: &ServiceSpec| {
            let backends: Vec<String> = service.backends.iter().map(|one| one.key().to_string()).collect();
            format!("{} {}", service.name, backends.join(" "))
        };
        (services.iter().map(line).collect(), conflicts)
    }

    /// Returns the applied services that are in force, and the conflicts.
    fn in_force(file: &Config, applied: &[ServiceSpec]) -> (Vec<ServiceSpec>, Vec<String>) {
        let (mut services, conflicts, _) = resolve(file, applied);
        (services.split_off(file.services.len()), conflicts)
    }

    #[test]
    fn only_what_exceeds_the_limit_or_differs_from_the_file_is_left_out() {
        let file = phalanx_testkit::config::small("");
        let twin = file.services[0].clone();
        let on_vip = |number| ServiceSpec {
            address: std::net::Ipv4Addr::from_bits(0xc612_0000 + number).into(),
            ..twin.clone()
        };
        let many: Vec<_> = (0..phalanx_forwarder::MAX_VIPS as u32 + 2).map(on_vip).collect();
        let (services, _, left_out) = resolve(&file, &many);
        assert_eq!((services.len(), left_out.len()), (phalanx_forwarder::MAX_VIPS, 3));
        let changed = ServiceSpec { backends: Vec::new(), ..twin.clone() };
        assert_eq!([twin, changed].map(|applied| resolve(&file, &[applied]).2.len()), [0, 1]);
    }

    #[test]
    fn file_and_then_the_lower_port_wins_overlapping_ports() {
        let on = |name, port| service(name, port, "l2", "");
        let applied = vec![
            on("inside", "85"),
            on("high", "\"1000-1100\""),
            on("low", "\"900-1000\""),
            on("beyond", "1050"),
            on("rest", "\"all\""),
        ];
        let (services, conflicts) = outcome(on("web", "\"80-90\""), applied);
        assert_eq!(services, ["low 10.0.2.21", "beyond 10.0.2.21", "rest 10.0.2.21"]);
        let [inside, high] = &conflicts[..] else { panic!("{conflicts:?}") };
        assert!(inside.contains("inside") && inside.contains("file defines tcp 192.0.2.1:80-90"), "{inside}");
        assert!(high.contains("service high is not") && high.contains("applied service low"), "{high}");
    }

    #[test]
    fn shared_nat_backend_is_left_out_of_the_later_service() {
        let lines =
            |second: u16| format!("port = 1\n[[service.backend]]\naddress = \"10.0.2.22\"\nport = {second}");
        let nat = |name, port, second| service(name, port, "nat", &lines(second));
        let applied = vec![nat("c", "100", 3), nat("b", "20", 3), nat("moved", "80", 3), nat("d", "200", 4)];
        let (services, conflicts) = outcome(nat("web", "80", 2), applied);
        assert_eq!(services, ["c ", "b 10.0.2.22:3", "d 10.0.2.22:4"]);
        let lost =
            "backend 10.0.2.22:3 of applied service c is not in force, because NAT service b also has it";
        assert!(conflicts.len() == 5 && conflicts.iter().any(|one| one.starts_with(lost)), "{conflicts:?}");
    }

    #[test]
    fn gateway_or_previous_on_this_member_is_ignored() {
        let (file, plain) = (good(SMALL), service("api", "81", "nat", ""));
        let with = |address| {
            let previous = phalanx_config::Previous { address, method: phalanx_flow::Method::L2 };
            [ServiceSpec { gateway: Some(address), previous: Some(previous), ..plain.clone() }]
        };
        let (services, conflicts) = in_force(&file, &with(file.member.address));
        assert_eq!((services, conflicts.len()), (vec![plain.clone()], 2));
        let elsewhere = with([10, 0, 1, 5].into());
        assert_eq!(in_force(&file, &elsewhere), (elsewhere.to_vec(), vec![]));
    }
}
