//! The union of the file's, the applied and the Kubernetes services, and the effect of overrides on it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use phalanx_admin::ServiceSource;
use phalanx_config::{BackendSpec, Config, OwnerSite, ScoringKind, ServiceSpec, backends_digest};
use phalanx_control::overrides::{OverrideSubject, OverrideValue, Overrides, Suspended};
use phalanx_forwarder::ServiceKey;
use phalanx_membership::Release;

use crate::applied::make_names_unique;
use crate::kubernetes::KubernetesServices;
use crate::protocol::LeftOut;
use crate::resolution::{resolve, resolve_kubernetes};

/// For each service with `backends = "members"`, the servers of the other members that have it.
pub type PeerServers = BTreeMap<ServiceKey, Vec<BackendSpec>>;

/// The configured values of the settings that overrides can change.
#[derive(Clone, Debug, PartialEq)]
pub struct Configured {
    /// The file's services, followed by the applied and then the Kubernetes ones that are in force.
    pub services: Arc<Vec<ServiceSpec>>,
    /// The member's weight in the configuration file.
    pub weight: u32,
    /// The member's site.
    pub(crate) site: String,
    /// How the cluster assigns flows to rows.
    pub(crate) rows: (OwnerSite, ScoringKind),
    /// All applied services, including those that are not in force here.
    pub applied: Arc<Vec<ServiceSpec>>,
    /// All services from Kubernetes, including those that are not in force here.
    pub kubernetes: Arc<KubernetesServices>,
    /// The other members' servers, including those of services that this member lacks.
    pub peer_servers: Arc<PeerServers>,
    /// One sentence for each applied or Kubernetes service that is not in force as written.
    pub conflicts: Vec<String>,
    /// The digest of `services`, which the member gossips. It ignores overrides, so that members with equal services
    /// report no mismatch while one spreads.
    pub backends_digest: u64,
    /// The digest that `services` would have without a suspension.
    pub unsuspended_digest: u64,
    /// The VIPs of the services that a suspension has left out.
    pub suspended_vips: BTreeSet<IpAddr>,
    pub(crate) left_out: LeftOut,
    /// The number of services that are from the file.
    from_file: usize,
    /// The index of the first service from Kubernetes.
    first_of_kubernetes: usize,
    /// See [`Self::of_all_sites`].
    pub(crate) all_sites: Option<Arc<Self>>,
}

impl Configured {
    /// Combines a configuration, as read from its file, with the applied services. The file wins a conflict, so a
    /// service can move to the catalog without an outage: it is applied first, and then deleted from the files.
    /// Kubernetes comes last.
    pub fn new(file: &Config, applied: Arc<Vec<ServiceSpec>>, kubernetes: Arc<KubernetesServices>) -> Self {
        Self::except(file, applied, kubernetes, &Suspended::default(), Release::V0_10)
    }

    /// Like [`Self::new`], but without the `suspended` services, and with the defaults of the cluster's `oldest` release.
    pub fn except(
        file: &Config,
        applied: Arc<Vec<ServiceSpec>>,
        kubernetes: Arc<KubernetesServices>,
        suspended: &Suspended,
        oldest: Release,
    ) -> Self {
        let (mut services, mut conflicts, left_out) = resolve(file, &applied);
        if oldest < Release::V0_10 {
            for service in &mut services {
                if let Some(previous) = service.as_in_previous_release() {
                    *service = previous;
                }
            }
        }
        let first_of_kubernetes = services.len();
        conflicts.extend(resolve_kubernetes(file, &mut services, &kubernetes.services));
        conflicts.extend(make_names_unique(&mut services));
        // Stored services may be from before a change of `owner_site`.
        conflicts.extend(file.site_rules().conflict(&services).map(|(_, why)| why));
        // An edit is judged only by the file of the member that took it.
        conflicts.extend(file.shared_hosts().conflict(&services).map(|(_, why)| why));
        Self {
            backends_digest: backends_digest(&services),
            unsuspended_digest: 0,
            suspended_vips: BTreeSet::new(),
            services: Arc::new(services),
            weight: file.member.weight,
            site: file.member.site.clone(),
            rows: (file.cluster.owner_site, file.cluster.scoring),
            applied,
            kubernetes,
            peer_servers: Arc::default(),
            conflicts,
            left_out,
            first_of_kubernetes,
            from_file: file.services.len(),
            all_sites: None,
        }
        .into_share_of_site()
        .without(suspended, &|_| true)
        .with_peer_servers(file, Arc::default())
    }

    /// Leaves out the `suspended` services among those that `may_go`.
    fn without(mut self, suspended: &Suspended, may_go: &dyn Fn(&ServiceSpec) -> bool) -> Self {
        self.unsuspended_digest = self.backends_digest;
        if *suspended == Suspended::default() {
            return self;
        }
        let stays = |index: usize| {
            let service = &self.services[index];
            // Kubernetes has no `apply` that would end the suspension of a VIP.
            let is_on_vip = index < self.first_of_kubernetes && suspended.vips.contains(&service.address);
            let is_suspended = suspended.is_retired || is_on_vip;
            !is_suspended || !may_go(service)
        };
        let (kept, gone): (Vec<usize>, Vec<usize>) =
            (0..self.services.len()).partition(|index| stays(*index));
        let services: Vec<ServiceSpec> = kept.iter().map(|index| self.services[*index].clone()).collect();
        // Operators still see the other sites' services.
        let is_here = |service: &ServiceSpec| service.is_at(&self.site);
        let all_sites =
            self.all_sites.take().map(|all| Arc::unwrap_or_clone(all).without(suspended, &is_here));
        Self {
            backends_digest: backends_digest(&services),
            suspended_vips: gone.iter().map(|index| self.services[*index].address).collect(),
            from_file: kept.partition_point(|index| *index < self.from_file),
            first_of_kubernetes: kept.partition_point(|index| *index < self.first_of_kubernetes),
            services: Arc::new(services),
            all_sites: all_sites.map(Arc::new),
            ..self
        }
    }

    /// Leaves out what only other sites forward, so that no driver intercepts, checks or advertises it.
    fn into_share_of_site(self) -> Self {
        let is_local = self.has_local_sites();
        if !is_local && !self.services.iter().any(ServiceSpec::has_site_addresses) {
            return self;
        }
        let share = |service: &ServiceSpec| {
            if is_local || service.has_site_addresses() {
                service.share_of(&self.site)
            } else {
                Some(service.clone())
            }
        };
        let services: Vec<ServiceSpec> = self.services.iter().filter_map(share).collect();
        Self {
            backends_digest: backends_digest(&services),
            from_file: self.file_services().iter().filter_map(share).count(),
            first_of_kubernetes: services.len() - self.kubernetes_services().len(),
            services: Arc::new(services),
            all_sites: Some(Arc::new(self.clone())),
            ..self
        }
    }

    /// Returns what operators see and change. With `owner_site = "local"` that includes the services and backends of the
    /// other sites, which `self` lacks.
    pub fn of_all_sites(self: &Arc<Self>) -> &Arc<Self> {
        self.all_sites.as_ref().unwrap_or(self)
    }

    /// Gives the services on the members their backends: this member's server and `peers`. The digest leaves them out,
    /// because members learn of each other at different times.
    #[must_use]
    pub fn with_peer_servers(mut self, file: &Config, peers: Arc<PeerServers>) -> Self {
        let own = &file.member;
        self.all_sites = self
            .all_sites
            .map(|all| Arc::new(Arc::unwrap_or_clone(all).with_peer_servers(file, Arc::clone(&peers))));
        let services = Arc::make_mut(&mut self.services).iter_mut();
        for service in services.filter(|service| service.on_members.is_some() && service.is_at(&own.site)) {
            let mut servers = peers.get(&service.key()).cloned().unwrap_or_default();
            servers.push(BackendSpec::of_member(own.id, own.address, &own.name, &own.site));
            servers.sort_by_key(|server| server.address);
            // Commands select a backend by its name, and hosts may share theirs.
            let is_shared = |name: &str| servers.iter().filter(|server| server.name == name).count() > 1;
            let named = |server: &BackendSpec| BackendSpec {
                name: if is_shared(&server.name) { String::new() } else { server.name.clone() },
                ..server.clone()
            };
            service.backends = servers.iter().map(named).collect();
        }
        Self { peer_servers: peers, ..self }
    }

    /// See [`Config::has_local_sites`].
    pub fn has_local_sites(&self) -> bool {
        self.rows.0 == OwnerSite::Local
    }

    /// The services of the configuration file.
    pub fn file_services(&self) -> &[ServiceSpec] {
        &self.services[..self.from_file]
    }

    /// The services in force that are from the file or applied.
    pub fn outside_kubernetes(&self) -> &[ServiceSpec] {
        &self.services[..self.first_of_kubernetes]
    }

    /// The services in force that are from Kubernetes.
    pub fn kubernetes_services(&self) -> &[ServiceSpec] {
        &self.services[self.first_of_kubernetes..]
    }

    /// Returns the services with the active overrides applied. Kubernetes services also drain the nodes of the members
    /// with the addresses `lost`.
    pub(crate) fn effective(
        &self,
        overrides: &Overrides,
        now: Instant,
        lost: &[IpAddr],
    ) -> Arc<Vec<ServiceSpec>> {
        let may_differ = |service: &ServiceSpec| service.on_members.is_some() || self.is_foreign(service);
        if lost.is_empty()
            && !overrides.active(now).any(|(subject, _)| matches!(subject, OverrideSubject::Backend(..)))
            && !self.services.iter().any(may_differ)
        {
            return Arc::clone(&self.services);
        }
        let mut services = with_overrides(overrides, now, &self.services);
        self.kubernetes.drain_lost_nodes(&mut services[self.first_of_kubernetes..], lost);
        for service in services.iter_mut().filter(|service| self.is_foreign(service)) {
            service.health = None;
            service.backends.iter_mut().for_each(|backend| backend.health = None);
        }
        Arc::new(services)
    }

    /// The `cluster.owner_site` that is in force.
    pub const fn owner_site(&self) -> OwnerSite {
        self.rows.0
    }

    /// Returns true if only other sites serve the service, so this member does not check its backends.
    pub fn is_foreign(&self, service: &ServiceSpec) -> bool {
        self.rows.0 != OwnerSite::Any && !service.is_at(&self.site)
    }

    /// The source of the service at this index of `services`.
    pub const fn source(&self, index: usize) -> ServiceSource {
        if index < self.from_file {
            ServiceSource::File
        } else if index < self.first_of_kubernetes {
            ServiceSource::Api
        } else {
            ServiceSource::Kubernetes
        }
    }
}

/// Returns the configured services with the active overrides applied.
fn with_overrides(overrides: &Overrides, now: Instant, configured: &[ServiceSpec]) -> Vec<ServiceSpec> {
    let mut services = configured.to_vec();
    for (subject, record) in overrides.active(now) {
        let OverrideSubject::Backend(key, backend_key) = subject else { continue };
        let service = services.iter_mut().find(|service| service.key() == *key);
        let backends = service.into_iter().flat_map(|service| &mut service.backends);
        for backend in backends.filter(|backend| backend.key() == *backend_key) {
            match record.value {
                OverrideValue::File | OverrideValue::Block => {}
                OverrideValue::Drain => backend.drain = true,
                OverrideValue::Weight(weight) => (backend.weight, backend.drain) = (weight, false),
            }
        }
    }
    // A drained member's server is drained too.
    let on_members = services.iter_mut().filter(|service| service.on_members.is_some());
    for backend in on_members.flat_map(|service| &mut service.backends) {
        backend.drain |= backend.member.is_some_and(|member| overrides.weight_of(now, member, 1) == 0);
    }
    services
}

#[cfg(test)]
mod tests {
    use phalanx_control::overrides::OverrideRequest;
    use phalanx_flow::MemberId;
    use phalanx_testkit::config::small;

    use super::*;

    #[test]
    fn overrides_apply_on_top_of_the_file() {
        let (now, configured) = (Instant::now(), small("").services);
        let mut overrides = Overrides::default();
        let mut set = |value| {
            let subject = OverrideSubject::Backend(configured[0].key(), configured[0].backends[0].key());
            let request =
                OverrideRequest { subject, value, author: "alice".to_owned(), lasts: None, deadline: None };
            overrides.set(now, 1, MemberId(1), request);
            with_overrides(&overrides, now, &configured)
        };
        assert_eq!(set(OverrideValue::Drain)[0].backends[0].effective_weight(), 0);
        assert_eq!(set(OverrideValue::Weight(7))[0].backends[0].effective_weight(), 7);
        assert_eq!(set(OverrideValue::File), configured);
    }

    #[test]
    fn services_are_copied_only_for_an_override_of_a_backend() {
        let now = Instant::now();
        let configured = Configured::new(&small(""), Arc::default(), Arc::default());
        let mut overrides = Overrides::default();
        assert!(Arc::ptr_eq(&configured.effective(&overrides, now, &[]), &configured.services));
        let web = &configured.services[0];
        let drain = OverrideRequest {
            subject: OverrideSubject::Backend(web.key(), web.backends[0].key()),
            value: OverrideValue::Drain,
            author: "alice".to_owned(),
            lasts: None,
            deadline: None,
        };
        overrides.set(now, 1, MemberId(1), drain);
        assert!(configured.effective(&overrides, now, &[])[0].backends[0].drain);
    }

    #[test]
    fn file_wins_an_identity_and_keeps_a_name() {
        let file = small("");
        let web = &file.services[0];
        let same_identity = ServiceSpec { name: "moved".to_owned(), ..web.clone() };
        let same_name = web.clone().with_port(9);
        let own_address = ServiceSpec { name: "own".to_owned(), address: file.member.address, ..web.clone() };
        let configured =
            Configured::new(&file, Arc::new(vec![same_identity, same_name, own_address]), Arc::default());
        assert_eq!(configured.file_services(), file.services);
        let [applied] = &configured.services[file.services.len()..] else { panic!("{configured:?}") };
        assert!(applied.port == 9 && applied.name.starts_with(&format!("{}-", web.name)), "{applied:?}");
        assert_eq!(configured.source(file.services.len()), ServiceSource::Api);
        assert_eq!(configured.conflicts.len(), 3);
    }

    /// Combines the minimal file, an applied service on port 81 and these Kubernetes services.
    fn with_kubernetes(services: Vec<ServiceSpec>, nodes: Vec<Vec<IpAddr>>) -> Configured {
        let file = small("");
        let applied = ServiceSpec { name: "applied".to_owned(), ..file.services[0].clone().with_port(81) };
        let kubernetes = KubernetesServices { services: Arc::new(services), nodes, ..Default::default() };
        Configured::new(&file, Arc::new(vec![applied]), Arc::new(kubernetes))
    }

    fn of_kubernetes(port: u16) -> ServiceSpec {
        ServiceSpec { name: format!("default.web.{port}"), ..small("").services.remove(0).with_port(port) }
    }

    #[test]
    fn kubernetes_loses_only_its_conflicting_services() {
        let own = ServiceSpec { address: small("").member.address, ..of_kubernetes(83) };
        let configured =
            with_kubernetes(vec![of_kubernetes(80), of_kubernetes(81), of_kubernetes(82), own], Vec::new());
        assert_eq!(configured.kubernetes_services(), [of_kubernetes(82)]);
        assert_eq!(
            [0, 1, 2].map(|index| configured.source(index)),
            [ServiceSource::File, ServiceSource::Api, ServiceSource::Kubernetes]
        );
        let [file, applied, _own] = &configured.conflicts[..] else { panic!("{:?}", configured.conflicts) };
        assert!(file.contains("default.web.80") && applied.contains("service applied"), "{file} {applied}");
    }

    #[test]
    fn kubernetes_services_beyond_the_limits_are_left_out() {
        let template = of_kubernetes(80);
        let on = |number: u32| ServiceSpec {
            name: number.to_string(),
            address: std::net::Ipv4Addr::from_bits(0x0b00_0000 + number).into(),
            ..template.clone()
        };
        let configured =
            with_kubernetes((0..).map(on).take(phalanx_forwarder::MAX_VIPS).collect(), Vec::new());
        assert_eq!(
            (configured.kubernetes_services().len(), configured.conflicts.len()),
            (phalanx_forwarder::MAX_VIPS - 1, 1)
        );
    }

    #[test]
    fn lost_member_drains_its_node_only_in_kubernetes_services() {
        let mut service = of_kubernetes(82);
        let node = service.backends[0].address;
        service.backends.push(BackendSpec { address: [10, 0, 2, 22].into(), ..service.backends[0].clone() });
        let mut configured = with_kubernetes(vec![service.clone()], vec![vec![node]]);
        Arc::make_mut(&mut configured.services)[0].backends = service.backends;
        let effective = configured.effective(&Overrides::default(), Instant::now(), &[node]);
        assert_eq!([0, 2].map(|index| effective[index].backends[0].drain), [false, true]);
    }
}
