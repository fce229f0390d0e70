//! Decides from the API's responses whether a drain has finished, for `phalanx drain --wait`.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use phalanx_admin::{BackendKey, BackendStatus, MemberNames, MemberStatus, Members, ServiceStatus, Services};
use phalanx_config::counted;

/// The time in which members find a connection and send its four probes, 0.6 s apart.
const PROBED_WITHIN_MS: u64 = 4_000;

/// The connections for which a member has probes in one millisecond, if none of them answers.
const PROBED_PER_MS: u64 = 2;

/// The state of a drain. Each variant has a sentence for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DrainProgress {
    /// Connections remain, or have not been counted since the drain began.
    Waiting(String),
    /// No connection was counted, but some may be hidden.
    Uncertain(String),
    /// The deadline has passed, and members are resetting the remaining TCP connections. `otherwise` describes the end if
    /// their number stops falling, as it does on members of versions that probe no client.
    Resetting { line: String, otherwise: String },
    /// Only dormant connections remain, and members probe them: after the deadline, or with source NAT. They stay dormant if
    /// no probe is answered, so `otherwise` describes the end once this state has lasted for `limit`.
    Probing { line: String, limit: Duration, otherwise: String },
    /// The drain has finished: no connection remains.
    Done(String),
    /// The drain is not expected to finish, so waiting for it is pointless.
    Failed(String),
}

/// A backend, or all backends on one address, with the identity of their service, which survives a rename.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DrainedBackend {
    service: (IpAddr, u16, String),
    name: BackendKey,
}

impl DrainedBackend {
    /// Finds the backend that a drain request named, in its service or in each site's.
    pub(crate) fn find(services: &Services, service: Option<&str>, backend: &str) -> Vec<Self> {
        let services =
            services.services.iter().filter(|one| service.is_none_or(|service| one.is_called(service)));
        let drained = services.filter_map(|found| {
            let name = backend.parse().ok().or_else(|| named(found, backend).next())?;
            let is_drained =
                found.backends.iter().any(|one| name.selects(one.key()) && one.overridden.is_some());
            is_drained.then(|| Self::of(found, name))
        });
        drained.collect()
    }

    /// Finds the backends of all services on the host with this address, or with a backend of this name.
    pub(crate) fn on_host(services: &Services, host: &str) -> Vec<Self> {
        let by_name = services.services.iter().flat_map(|service| named(service, host));
        let addresses: BTreeSet<IpAddr> = by_name.chain(host.parse().ok()).map(|key| key.address).collect();
        let pairs = services
            .services
            .iter()
            .flat_map(|service| addresses.iter().map(move |address| (service, *address)));
        let pairs =
            pairs.filter(|(service, address)| service.backends.iter().any(|one| one.address == *address));
        pairs.map(|(service, address)| Self::of(service, address.into())).collect()
    }

    fn of(service: &ServiceStatus, name: BackendKey) -> Self {
        Self { service: (service.address, service.port, service.protocol.clone()), name }
    }

    /// Identifies a backend that was removed from `service`, and is therefore listed only while it has connections.
    pub(crate) fn removed(services: &Services, service: &str, backend: &str) -> Vec<Self> {
        let Ok(name) = backend.parse() else { return Vec::new() };
        services
            .services
            .iter()
            .filter(|one| one.is_called(service))
            .map(|found| Self::of(found, name))
            .collect()
    }

    fn service<'a>(&self, services: &'a Services) -> Option<&'a ServiceStatus> {
        let (vip, port, protocol) = &self.service;
        services.services.iter().find(|one| (&one.address, &one.port, &one.protocol) == (vip, port, protocol))
    }

    fn statuses<'a>(&self, services: &'a Services) -> Vec<&'a BackendStatus> {
        let backends = self.service(services).into_iter().flat_map(|service| &service.backends);
        backends.filter(|one| self.name.selects(one.key())).collect()
    }

    /// The service's dormant connections that none of its listed backends has.
    fn unlisted_dormant(&self, services: &Services) -> u64 {
        let Some(service) = self.service(services) else { return 0 };
        let listed: u64 = service.backends.iter().filter_map(|backend| Some(backend.usage?.dormant)).sum();
        service.usage.map_or(0, |usage| usage.dormant.saturating_sub(listed))
    }

    /// Evaluates a response that was requested `elapsed_ms` after all members had applied the drain.
    pub(crate) fn progress(&self, services: &Services, elapsed_ms: u64) -> DrainProgress {
        self.progress_with(services, elapsed_ms, None)
    }

    /// Like [`Self::progress`], for a server whose member's drain has a deadline in `member_resets_in_ms`.
    fn progress_with(
        &self,
        services: &Services,
        elapsed_ms: u64,
        member_resets_in_ms: Option<u64>,
    ) -> DrainProgress {
        let Self { service: (_, _, protocol), name } = self;
        let Some(coverage) = &services.coverage else {
            return DrainProgress::Uncertain(
                "the daemon could not count the cluster's connections".to_owned(),
            );
        };
        let backends = self.statuses(services);
        if let Some(backend) = backends.iter().find(|backend| !backend.drain && backend.weight > 0) {
            return DrainProgress::Failed(format!(
                "{} takes new connections again: its drain was cleared or has expired",
                backend.key()
            ));
        }
        if backends.iter().any(|backend| backend.usage.is_none()) {
            return DrainProgress::Uncertain(format!(
                "{name} may have connections at a site that this member cannot reach"
            ));
        }
        let (mut active, mut half_open, mut closing, mut before_deadline) = (0, 0, 0, 0);
        let clients: u64 = backends.iter().filter_map(|backend| backend.pinned_clients).sum();
        let has_source = self.service(services).is_some_and(|one| one.source_prefix.is_some());
        // A removed backend is not listed for its dormant connections alone.
        let mut dormant = if has_source && backends.is_empty() { self.unlisted_dormant(services) } else { 0 };
        let mut finishing = 0;
        let mut dormant_before_deadline = 0;
        let mut dormant_after_deadline = 0;
        for backend in backends {
            let usage = backend.usage.unwrap_or_default();
            dormant += usage.dormant;
            match backend.overridden.as_ref().and_then(|set| set.resets_in_ms).or(member_resets_in_ms) {
                Some(0) => dormant_after_deadline += usage.dormant,
                Some(_) => dormant_before_deadline += usage.dormant,
                None => {}
            }
            active += usage.active;
            half_open += usage.half_open;
            closing += usage.closing;
            finishing += usage.finishing;
            if backend.overridden.as_ref().is_none_or(|set| set.resets_in_ms != Some(0)) {
                before_deadline += usage.unfinished();
            }
        }
        let opening = if half_open > 0 { format!(", {half_open} half-open") } else { String::new() };
        let pinned = match clients {
            0 => String::new(),
            _ => format!(", {} within affinity_timeout", counted(clients as usize, "client", "clients")),
        };
        let idle = if dormant > 0 { format!(", {dormant} dormant") } else { String::new() };
        let half_closed = if finishing > 0 { format!(" ({finishing} half-closed)") } else { String::new() };
        let counts =
            format!("{name}: {active} active, {closing} closing{half_closed}{opening}{idle}{pinned}");
        let done = format!("{name} has no active connections ({closing} closing{idle})");
        if active > 0 && before_deadline == 0 {
            let otherwise = format!(
                "{name} has reached its drain deadline; its remaining connections ({active}) end with their next packet"
            );
            if protocol == "tcp" {
                DrainProgress::Resetting {
                    line: format!("{name}: resetting {active} connections"),
                    otherwise,
                }
            } else {
                DrainProgress::Done(otherwise)
            }
        } else if before_deadline > 0
            || dormant_before_deadline > 0
            || clients > 0
            || coverage.age_ms > elapsed_ms
        {
            DrainProgress::Waiting(counts)
        } else if !coverage.complete && !self.service(services).is_some_and(|one| one.usage_complete) {
            DrainProgress::Uncertain(format!("{counts}, but {}", coverage.warnings.join("; ")))
        } else if dormant_after_deadline > 0 {
            DrainProgress::Probing {
                line: format!("{name}: resetting {dormant_after_deadline} dormant connections"),
                limit: Duration::from_millis(
                    PROBED_WITHIN_MS + dormant_after_deadline / PROBED_PER_MS + coverage.age_ms,
                ),
                otherwise: format!("{done}; the clients of the dormant ones have answered no probe"),
            }
        } else if dormant > 0 && has_source {
            DrainProgress::Probing {
                line: format!("{name}: probing {dormant} dormant connections"),
                limit: Duration::from_millis(PROBED_WITHIN_MS + dormant / PROBED_PER_MS + coverage.age_ms),
                otherwise: format!("{done}; neither end of the dormant ones has answered as an open socket"),
            }
        } else if dormant > 0 {
            DrainProgress::Done(format!(
                "{done}; the dormant ones may still be open, and a drain with --deadline resets them"
            ))
        } else {
            DrainProgress::Done(done)
        }
    }
}

/// Returns the end of a sentence that says how many dormant connections these backends have, if any.
fn dormant_note<'a>(backends: impl Iterator<Item = &'a BackendStatus>) -> String {
    match backends.filter_map(|backend| Some(backend.usage?.dormant)).sum::<u64>() {
        0 => String::new(),
        dormant => {
            format!(", except for {}", counted(dormant as usize, "dormant connection", "dormant connections"))
        }
    }
}

/// Describes a planned withdrawal, after the name of a member or a site.
pub(crate) fn awaits_routers(packets_per_second: u64) -> String {
    format!("waits for the routers to stop sending: {packets_per_second} packets per second still arrive")
}

fn find_member(members: &Members, id: u32) -> Option<&MemberStatus> {
    let by_address =
        || members.members.iter().find(|member| member.address == IpAddr::from(id.to_be_bytes()));
    members.members.iter().find(|member| member.id == id).or_else(by_address)
}

/// Iterates over the addresses of a service's backends with this name.
fn named<'a>(service: &'a ServiceStatus, name: &'a str) -> impl Iterator<Item = BackendKey> + 'a {
    let backends = service.backends.iter().filter(move |backend| backend.name.as_deref() == Some(name));
    let is_shared = backends.clone().count() > 1;
    backends.map(move |backend| if is_shared { backend.address.into() } else { backend.key() })
}

impl DrainProgress {
    /// Evaluates the drain of a host, which has finished when it has in each service.
    pub(crate) fn of_host(
        services: &Services,
        host: &str,
        backends: &[DrainedBackend],
        elapsed_ms: u64,
    ) -> Self {
        let (mut waiting, mut uncertain) = (0, None);
        let mut resetting = None;
        let mut probing = None;
        for backend in backends {
            match backend.progress(services, elapsed_ms) {
                failed @ Self::Failed(_) => return failed,
                progress @ Self::Uncertain(_) => uncertain = Some(progress),
                Self::Waiting(_) => waiting += 1,
                progress @ Self::Resetting { .. } => resetting = Some(progress),
                progress @ Self::Probing { .. } => probing = Some(progress),
                Self::Done(_) => {}
            }
        }
        let dormant = dormant_note(backends.iter().flat_map(|drained| drained.statuses(services)));
        match uncertain {
            _ if waiting > 0 => {
                Self::Waiting(format!("{host}: waiting for {waiting} of {} services", backends.len()))
            }
            Some(uncertain) => uncertain,
            None => resetting
                .or(probing)
                .unwrap_or_else(|| Self::Done(format!("{host} is drained in all of its services{dormant}"))),
        }
    }

    /// Like [`Self::of_member`], and also waits for the member's VIPs to move, for their hooks, and for its own server's connections.
    pub(crate) fn of_machine(members: &Members, services: &Services, id: u32, elapsed_ms: u64) -> Self {
        let progress = Self::of_member(members, id);
        let (Self::Done(_), Some(member)) = (&progress, find_member(members, id)) else { return progress };
        let id = member.id;
        let names: MemberNames =
            members.members.iter().map(|member| (member.id, member.name.as_str())).collect();
        let name = names.label(id);
        if let Some(vip) = services.vips.iter().find(|vip| vip.awaits_hook) {
            let (address, holder) = (vip.address, names.label(vip.answered_by.unwrap_or_default()));
            return Self::Waiting(format!("the hook of member {holder} has not advertised {address} yet"));
        }
        for vip in &services.vips {
            let is_involved = |member: &&u32| **member == id || vip.answered_by == Some(**member);
            if let Some(member) = vip.hooks_pending_on.iter().find(is_involved) {
                let (member, address) = (names.label(*member), vip.address);
                return Self::Waiting(format!(
                    "a hook of member {member} has not succeeded for {address} yet"
                ));
            }
        }
        let is_own = |backend: &&BackendStatus| backend.member == Some(id);
        let served = || {
            services
                .services
                .iter()
                .filter_map(|service| Some((service, service.backends.iter().find(is_own)?)))
        };
        if served().next().is_none() {
            return progress;
        }
        if let Some(vip) =
            served().map(|(service, _)| service).find(|service| service.answered_by == Some(id))
        {
            return Self::Uncertain(format!(
                "member {name} still has {}, because no other member can advertise it",
                vip.address
            ));
        }
        let open: u64 = served().filter_map(|(_, backend)| Some(backend.usage?.unfinished())).sum();
        let connections = counted(open as usize, "connection", "connections");
        let resets_in_ms = member.overridden.as_ref().and_then(|set| set.resets_in_ms);
        if open > 0 && resets_in_ms == Some(0) {
            let otherwise = format!(
                "member {name} can be stopped: it has reached its drain deadline, and the rest of its server's connections \
                 ({open}) end with their next packet"
            );
            let tcp = served().filter(|(service, _)| service.protocol == "tcp");
            return match tcp.filter_map(|(_, backend)| Some(backend.usage?.active)).sum::<u64>() {
                0 => Self::Done(otherwise),
                active => Self::Resetting {
                    line: format!("member {name}: resetting {active} connections"),
                    otherwise,
                },
            };
        }
        for (service, backend) in served() {
            match DrainedBackend::of(service, backend.key()).progress_with(services, elapsed_ms, resets_in_ms)
            {
                Self::Done(_) => {}
                waiting @ Self::Waiting(_)
                    if open == 0 || backend.pinned_clients.is_some_and(|clients| clients > 0) =>
                {
                    return waiting;
                }
                Self::Waiting(_) => {
                    return Self::Waiting(format!("the server of member {name} has {connections}"));
                }
                other => return other,
            }
        }
        let dormant = dormant_note(served().map(|(_, backend)| backend));
        Self::Done(format!(
            "member {name} can be stopped: its VIPs have moved, and its server has no connections{dormant}"
        ))
    }

    /// A site is drained once its members have no routes and own no rows.
    pub(crate) fn of_site(status: &phalanx_admin::Overview, members: &Members, site: &str) -> Self {
        let there = || members.members.iter().filter(|member| member.site == site);
        let has_routes =
            there().any(|member| status.vips.iter().any(|vip| vip.routed_by.contains(&member.id)));
        let withdrawals =
            status.withdrawals.iter().filter(|one| there().any(|member| member.id == one.member));
        if status.drained_sites.iter().all(|drained| drained.site != site) {
            Self::Failed(format!("the drain of site {site} was cleared or has expired"))
        } else if members.members.iter().all(|member| member.weight == 0) {
            Self::Failed(format!("site {site} keeps its connections, because no other member can own them"))
        } else if let Some(rate) =
            withdrawals.map(|withdrawal| withdrawal.packets_per_second).reduce(u64::saturating_add)
        {
            Self::Waiting(format!("site {site} {}", awaits_routers(rate)))
        } else if has_routes {
            Self::Waiting(format!("site {site} still advertises routes"))
        } else if status.drained_sites.iter().any(|drained| drained.routes_only) {
            let answers = there().any(|member| !member.answers_for.is_empty());
            let rest =
                if answers { ", but still serves the VIPs for which it answers ARP or NDP" } else { "" };
            Self::Done(format!("site {site} advertises no routes{rest}"))
        } else if members.pending_view.is_some()
            || there().any(|member| member.weight > 0 || member.rows_owned > 0)
        {
            Self::Waiting(format!("the connections of site {site} are moving to other sites"))
        } else {
            Self::Done(format!("site {site} advertises no routes and owns no connections"))
        }
    }

    /// Evaluates the drain of the member that has this ID or IPv4 address.
    fn of_member(members: &Members, id: u32) -> Self {
        let Some(member) = find_member(members, id) else {
            return Self::Failed("the member is no longer in the cluster".to_owned());
        };
        let name = members.names().label(member.id);
        if member.weight == 0 && member.rows_owned == 0 && members.pending_view.is_none() {
            Self::Done(format!("member {name} owns no connections"))
        } else if member.overridden.is_none() {
            Self::Failed(format!("the drain of member {name} was cleared or has expired"))
        } else if members.members.iter().all(|member| member.weight == 0) {
            Self::Failed(format!("member {name} keeps its connections, because no other member can own them"))
        } else {
            Self::Waiting(format!("member {name} is transferring its connections"))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use phalanx_admin::{AdminSource as _, Coverage, Freshness, Usage};
    use phalanx_testkit::admin::Fake;

    use super::*;

    #[tokio::test]
    async fn backend_is_drained_only_by_a_complete_and_later_count_of_zero() {
        let mut idle = Arc::new(Fake { ready: true }).services(Freshness::Current).await;
        idle.coverage = Some(Coverage { age_ms: 100, complete: true, ..Coverage::default() });
        idle.services[0].backends[0].drain = true;
        idle.services[0].backends[0].usage = Some(Usage { closing: 81, ..Usage::default() });
        assert_eq!(DrainedBackend::find(&idle, Some("dns"), "10.0.2.21"), []);
        let drained = DrainedBackend::find(&idle, None, "10.0.2.21").remove(0);
        let progress = |change: fn(&mut Services)| {
            let mut services = idle.clone();
            change(&mut services);
            format!("{:?}", drained.progress(&services, 500))
        };
        fn usage(services: &mut Services) -> &mut Usage {
            services.services[0].backends[0].usage.as_mut().unwrap()
        }
        assert_eq!(progress(|_| {}), r#"Done("10.0.2.21 has no active connections (81 closing)")"#);
        assert_eq!(progress(|all| usage(all).active = 2), r#"Waiting("10.0.2.21: 2 active, 81 closing")"#);
        assert!(progress(|all| usage(all).finishing = 1).starts_with("Waiting"));
        assert!(progress(|all| usage(all).half_open = 1).ends_with(r#"81 closing, 1 half-open")"#));
        assert!(progress(|all| all.coverage.as_mut().unwrap().age_ms = 501).starts_with("Waiting"));
        assert!(progress(|all| all.coverage.as_mut().unwrap().complete = false).starts_with("Uncertain"));
        let silent_elsewhere = progress(|all| {
            all.coverage.as_mut().unwrap().complete = false;
            all.services[0].usage_complete = true;
        });
        assert!(silent_elsewhere.starts_with("Done"), "{silent_elsewhere}");
        assert!(progress(|all| all.coverage = None).starts_with("Uncertain"));
        assert!(progress(|all| all.services[0].backends[0].drain = false).starts_with("Failed"));
        let renamed = progress(|all| (all.services[0].name, usage(all).active) = ("www".into(), 1));
        assert!(renamed.starts_with("Waiting"), "{renamed}");
        let overdue = progress(|all| {
            usage(all).active = 1;
            all.services[0].backends[0].overridden.as_mut().unwrap().resets_in_ms = Some(0);
        });
        assert!(overdue.starts_with("Resetting") && overdue.contains("deadline"), "{overdue}");

        fn with_dormant(services: &mut Services, resets_in_ms: Option<u64>) {
            usage(services).dormant = 2_000;
            services.services[0].backends[0].overridden.as_mut().unwrap().resets_in_ms = resets_in_ms;
        }
        let without_deadline = progress(|all| with_dormant(all, None));
        assert!(
            without_deadline.starts_with("Done") && without_deadline.contains("2000 dormant"),
            "{without_deadline}"
        );
        let with_source_nat = progress(|all| {
            with_dormant(all, None);
            all.services[0].source_prefix = "10.0.3.16/29".parse().ok();
        });
        assert!(with_source_nat.starts_with("Probing"), "{with_source_nat}");
        let removed = progress(|all| {
            all.services[0].source_prefix = "10.0.3.16/29".parse().ok();
            all.services[0].usage = Some(Usage { dormant: 3, ..Usage::default() });
            all.services[0].backends.clear();
        });
        assert!(removed.contains("probing 3 dormant"), "{removed}");
        assert!(progress(|all| with_dormant(all, Some(1))).starts_with("Waiting"));
        let probing = progress(|all| with_dormant(all, Some(0)));
        assert!(probing.starts_with("Probing") && probing.contains("limit: 5.1s"), "{probing}");
    }

    #[tokio::test]
    async fn address_waits_for_all_of_its_nat_backends() {
        let mut services = Arc::new(Fake { ready: true }).services(Freshness::Current).await;
        services.coverage = Some(Coverage { complete: true, ..Coverage::default() });
        let backends = &mut services.services[0].backends;
        let backend = |(port, active)| BackendStatus {
            port: Some(port),
            drain: true,
            usage: Some(Usage { active, ..Usage::default() }),
            ..backends[0].clone()
        };
        *backends = [(8080, 0), (8081, 2), (8082, 3)].map(backend).into();
        let progress = |name| DrainedBackend::find(&services, None, name)[0].progress(&services, 0);
        assert_eq!(progress("10.0.2.21"), DrainProgress::Waiting("10.0.2.21: 5 active, 0 closing".into()));
        assert!(matches!(progress("10.0.2.21:8080"), DrainProgress::Done(_)));
        assert!(matches!(progress("10.0.2.21:8081"), DrainProgress::Waiting(_)));
    }
}
