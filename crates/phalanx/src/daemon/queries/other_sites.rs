//! Extends the admin API's queries and actions to the other sites, and answers theirs (`owner_site = "local"`).

use std::sync::Arc;

use phalanx_admin::{Done, Explain, FlowQuery, Freshness, OperatorAction, Order, RebalanceOrder, Refusal};
use phalanx_config::{BackendSites, DocumentFormat, ServiceSpec, Validator, counted, services_named};
use phalanx_decisions::actions::name_lookup;
use phalanx_decisions::sites::site_results;
use phalanx_flow::MemberId;

use super::{Source, explain, run_blocking};
use crate::daemon::address_check::AddressChecker;
use crate::daemon::site_requests::{Description, MemberShare, SiteReply, SiteRequest};
use crate::daemon::state_snapshot::Status;

impl Source {
    pub(in crate::daemon) async fn answer_for_site(self: Arc<Self>, request: SiteRequest) -> SiteReply {
        let result = match request {
            SiteRequest::Describe(names) => {
                return SiteReply::Described(run_blocking(move || self.describe_site(&names)).await);
            }
            SiteRequest::Explain(source, destination, protocol) => {
                let flow = FlowQuery { source, destination, protocol };
                let mut explained = explain::explain_flow(&self.member, flow).await;
                explained
                    .verdict
                    .insert_str(0, &format!("on member {}: ", phalanx_status::named(self.member.local)));
                return SiteReply::Explained(Box::new(explained));
            }
            SiteRequest::CheckAddresses(document) => return self.check_addresses_here(&document).await,
            SiteRequest::TryDrain(order) => {
                self.act_here(OperatorAction::Drain(Order { dry_run: true, ..order })).await
            }
            SiteRequest::Rebalance(order) => self.act_here(OperatorAction::Rebalance(order)).await,
        };
        site_results::reply_of(result)
    }

    /// Returns what the reachable sites know better than this one.
    pub(super) async fn describe_other_sites(&self, freshness: Freshness) -> Arc<Description> {
        let status = self.member.shared.status.load_full();
        if status.cluster.remote().next().is_none() {
            return Arc::default();
        }
        let peers = self.member.peers.clone();
        let ask = async move {
            let has_pins = status.services.iter().filter(|service| service.affinity_timeout.is_some());
            let wanted: Vec<&ServiceSpec> = status.partly_elsewhere().chain(has_pins).collect();
            let request = |site: &str| {
                let served = wanted.iter().filter(|service| service.is_at(site));
                Some(SiteRequest::Describe(served.map(|service| service.name.clone()).collect()))
            };
            let mut all = Description::default();
            for (_, reply) in peers.ask_sites(&status.cluster, request).await {
                if let Some(SiteReply::Described(site)) = reply {
                    all.members.extend(site.members);
                    all.services.extend(site.services);
                }
            }
            all
        };
        match self.other_sites.get(&self.member.runtime, freshness, ask).await {
            Some(description) => description,
            // The short wait may be less than a round trip, and there is no earlier answer to show.
            None => self.other_sites.finished().await.1,
        }
    }

    /// Explains a flow at the site that has it, or else at one that has its service.
    pub(super) async fn explain_at_its_site(&self, flow: FlowQuery) -> Explain {
        let mut own = explain::explain_flow(&self.member, flow).await;
        let file = self.reloader.in_force();
        if !file.has_local_sites() {
            return own;
        }
        own.site = Some(file.member.site.clone());
        let status = self.member.shared.status.load_full();
        let service =
            status.all_sites.services.iter().find(|service| service.address == flow.destination.ip());
        let Some(service) = service.filter(|_| own.holders.is_empty()) else { return own };
        let request = SiteRequest::Explain(flow.source, flow.destination, flow.protocol);
        site_results::explanation(own, self.ask_serving_sites(&status, service, request).await)
    }

    /// Performs an action that the other sites take part in, or must agree to.
    pub(super) async fn act_with_other_sites(&self, action: OperatorAction) -> Result<Done, Refusal> {
        match &action {
            OperatorAction::Rebalance(order) => return self.rebalance_each_site(order).await,
            OperatorAction::Drain(order) | OperatorAction::Weight(order)
                if order.force || order.member.is_some() => {}
            OperatorAction::Drain(order) if order.site.is_some() => self.refuse_breaks(order).await?,
            OperatorAction::Drain(order) => self.refuse_last_backend_elsewhere(order).await?,
            OperatorAction::Weight(order) if order.weight == Some(0) => {
                self.refuse_last_backend_elsewhere(&Order { weight: None, ..order.clone() }).await?;
            }
            OperatorAction::Leave(_) | OperatorAction::Forget(_) => return self.act_here(action).await,
            _ => {}
        }
        let mut done = self.act_here(action).await?;
        if done.forecast.is_none() {
            let status = self.member.shared.status.load();
            let absent = status.absent_sites().into_iter();
            done.warnings.extend(absent.map(|site| {
                format!(
                    "site {site} is unreachable, and serves its clients without this change until it returns"
                )
            }));
        }
        Ok(done)
    }

    /// Refuses the drain of a site that may have connections, because no other site has their records.
    async fn refuse_breaks(&self, order: &Order) -> Result<(), Refusal> {
        if order.dry_run {
            return Ok(());
        }
        let done = self.act_here(OperatorAction::Drain(Order { dry_run: true, ..order.clone() })).await?;
        let site = order.site.as_deref().unwrap_or_default();
        let totals = self.queries.counter.exact_totals().await;
        let status = self.member.shared.status.load();
        let mut members = status.cluster.members.iter().filter(|member| member.metadata.site == site);
        let is_counted =
            totals.is_some_and(|totals| members.any(|member| totals.member(member.id).is_some()));
        let risk = match done.forecast.map_or(0, |forecast| forecast.broken) {
            _ if !is_counted => format!("the connections of site {site} cannot be counted, and may break"),
            0 => return Ok(()),
            count => {
                format!("{} of site {site} may break", counted(count as usize, "connection", "connections"))
            }
        };
        Err(Refusal::forcible(format!("{risk}, so nothing was changed"), "; use --force to drain it anyway"))
    }

    async fn refuse_last_backend_elsewhere(&self, order: &Order) -> Result<(), Refusal> {
        let status = self.member.shared.status.load_full();
        let services = &status.all_sites.services;
        let targets = match (&order.host, &order.backend) {
            (Some(host), _) => name_lookup::host(services, host),
            (None, Some(backend)) => name_lookup::backends(services, order.service.as_deref(), backend),
            (None, None) => return Ok(()),
        };
        // The control task words the refusal of an unknown name.
        let targets = targets.unwrap_or_default();
        let is_target =
            |service: &&ServiceSpec| targets.iter().any(|(target, _)| target.key() == service.key());
        let request = |site: &str| {
            let knows_better = status.partly_elsewhere().filter(is_target).any(|service| service.is_at(site));
            knows_better.then(|| SiteRequest::TryDrain(order.clone()))
        };
        let mut silent = Vec::new();
        for (site, reply) in self.member.peers.ask_sites(&status.cluster, request).await {
            match reply {
                Some(SiteReply::NeedsForce { reason, message }) => {
                    return Err(Refusal::Forcible {
                        reason: format!("site {site}: {reason}"),
                        message: format!("site {site}: {message}"),
                    });
                }
                Some(_) => {}
                None => silent.push(site),
            }
        }
        let backend_sites = BackendSites::new(services);
        for (service, keys) in &targets {
            let mut unasked = status.absent_sites_of(service);
            unasked.extend(silent.iter().map(String::as_str).filter(|site| service.is_at(site)));
            for backend in service.backends.iter().filter(|backend| keys.contains(&backend.key())) {
                if let Some(site) =
                    unasked.iter().find(|site| backend_sites.of(backend).is_none_or(|own| own == **site))
                {
                    let reason = format!(
                        "site {site} is unreachable, and {} may be its last usable backend of service {}, so nothing was changed",
                        backend.key(),
                        service.name
                    );
                    return Err(Refusal::forcible(reason, "; use --force to drain it anyway"));
                }
            }
        }
        Ok(())
    }

    async fn rebalance_each_site(&self, order: &RebalanceOrder) -> Result<Done, Refusal> {
        let status = self.member.shared.status.load_full();
        let services = services_named(&status.all_sites.services, &order.service);
        if services.is_empty() {
            return self.act_here(OperatorAction::Rebalance(order.clone())).await;
        }
        let own_site = self.reloader.in_force().member.site.clone();
        let mut replies = Vec::new();
        // This site comes first, so that no other has begun when it refuses.
        let (own, others): (Vec<_>, Vec<_>) =
            services.into_iter().partition(|service| service.is_at(&own_site));
        for service in own.into_iter().chain(others) {
            let order = RebalanceOrder { service: service.name.clone(), ..order.clone() };
            if service.is_at(&own_site) {
                let done = self.act_here(OperatorAction::Rebalance(order.clone())).await?;
                replies.push((own_site.clone(), Some(SiteReply::Done(Box::new(done)))));
            }
            replies.extend(self.ask_serving_sites(&status, service, SiteRequest::Rebalance(order)).await);
        }
        site_results::rebalance(replies)
    }

    /// Asks the other sites that have a service. The result also lists those that have no reachable member.
    async fn ask_serving_sites(
        &self,
        status: &Status,
        service: &ServiceSpec,
        request: SiteRequest,
    ) -> Vec<(String, Option<SiteReply>)> {
        let request_for = |site: &str| service.is_at(site).then(|| request.clone());
        let mut replies = self.member.peers.ask_sites(&status.cluster, request_for).await;
        replies.extend(status.absent_sites_of(service).into_iter().map(|site| (site.to_owned(), None)));
        replies
    }

    /// Blocks.
    fn describe_site(&self, names: &std::collections::BTreeSet<String>) -> Description {
        let status = self.member.shared.status.load();
        let members = self.show_members().members.into_iter();
        let members = members.filter(|member| status.view.get(MemberId(member.id)).is_some()).map(|member| {
            MemberShare {
                id: member.id,
                rows_owned: member.rows_owned,
                rows_backed_up: member.rows_backed_up,
                answers_for: member.answers_for,
            }
        });
        let mut services = if names.is_empty() {
            Vec::new()
        } else {
            self.show_services(None, &Description::default()).services
        };
        services.retain(|service| names.contains(&service.name));
        Description { members: members.collect(), services }
    }

    async fn check_addresses_here(&self, document: &str) -> SiteReply {
        let Ok(services) = Validator::default().services(document, DocumentFormat::Toml) else {
            return SiteReply::Refused("the services are invalid".to_owned());
        };
        let checker =
            AddressChecker { shared: Arc::clone(&self.member.shared), peers: self.member.peers.clone() };
        let report = checker.check(self.reloader.in_force(), services.value).await;
        SiteReply::Addresses { conflicts: report.conflicts, warnings: report.warnings }
    }
}

impl Status {
    /// Returns the services of which this site lacks some backends, or all.
    fn partly_elsewhere(&self) -> impl Iterator<Item = &ServiceSpec> {
        let own: std::collections::HashMap<_, _> =
            self.services.iter().map(|service| (service.key(), service.backends.len())).collect();
        self.all_sites
            .services
            .iter()
            .filter(move |service| own.get(&service.key()) != Some(&service.backends.len()))
    }

    /// Returns the sites that have their own row table, and whose members are all lost.
    pub(super) fn absent_sites(&self) -> std::collections::BTreeSet<&str> {
        self.remote_sites.values().map(String::as_str).filter(|site| !self.has_member_at(site)).collect()
    }

    /// Returns the sites that may forward a service, although this member knows no live member there.
    pub(super) fn absent_sites_of<'a>(
        &'a self,
        service: &'a ServiceSpec,
    ) -> std::collections::BTreeSet<&'a str> {
        if service.sites.is_empty() || !self.configured.has_local_sites() {
            return self.absent_sites();
        }
        service.sites.iter().map(String::as_str).filter(|site| !self.has_member_at(site)).collect()
    }

    fn has_member_at(&self, site: &str) -> bool {
        self.cluster.members.iter().any(|member| member.metadata.site == site)
    }
}
