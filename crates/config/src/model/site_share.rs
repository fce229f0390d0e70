//! The part of a service that one site forwards, with `owner_site = "local"`.

use std::net::IpAddr;

use ipnet::IpNet;
use phalanx_flow::Method;

use crate::{AddressRole, Config, ServiceDefinition, ServiceSpec};

impl Config {
    /// Returns the part of `services` that this member forwards.
    pub fn own_share(&self, services: &[ServiceSpec]) -> Vec<ServiceSpec> {
        if !self.has_local_sites() {
            return services.to_vec();
        }
        services.iter().filter_map(|service| service.share_of(&self.member.site)).collect()
    }
}

impl ServiceDefinition {
    /// See [`ServiceSpec::has_only_site`].
    pub fn has_only_site(&self, site: &str) -> bool {
        let implied = self.site_sources.keys().chain(self.site_gateways.keys());
        let mut sites = self.sites.iter().chain(implied).peekable();
        sites.peek().is_some() && sites.all(|name| name == site)
    }
}

impl ServiceSpec {
    /// Returns true if the service names this site, and no other.
    pub fn has_only_site(&self, site: &str) -> bool {
        matches!(&self.sites[..], [only] if only == site)
    }

    /// Returns true if the service has a source prefix or a gateway for each site.
    pub fn has_site_addresses(&self) -> bool {
        !self.site_sources.is_empty() || !self.site_gateways.is_empty()
    }

    /// The source prefixes of all sites.
    pub fn sources(&self) -> impl Iterator<Item = IpNet> {
        self.source
            .filter(|_| self.site_sources.is_empty())
            .into_iter()
            .chain(self.site_sources.values().copied())
    }

    /// The gateways of all sites.
    pub fn gateways(&self) -> impl Iterator<Item = IpAddr> {
        self.gateway
            .filter(|_| self.site_gateways.is_empty())
            .into_iter()
            .chain(self.site_gateways.values().copied())
    }

    /// Returns [`Self::claimed_addresses`] for all sites.
    pub fn addresses_of_all_sites(&self) -> impl Iterator<Item = (IpAddr, AddressRole)> {
        let gateways = self.gateways().map(|gateway| (gateway, AddressRole::Gateway));
        let sources = self.sources().flat_map(|prefix| {
            phalanx_forwarder::source_addresses(Some(prefix))
                .map(move |address| (address, AddressRole::Source(prefix)))
        });
        std::iter::once((self.address, AddressRole::Vip)).chain(gateways).chain(sources)
    }

    /// The source prefix that the members at `site` use.
    pub fn source_at(&self, site: &str) -> Option<IpNet> {
        if self.site_sources.is_empty() { self.source } else { self.site_sources.get(site).copied() }
    }

    /// Sets `source` and `gateway` to those of `site`.
    pub fn select_addresses(&mut self, site: &str) {
        self.source = self.source_at(site);
        if !self.site_gateways.is_empty() {
            self.gateway = self.site_gateways.get(site).copied();
        }
    }

    /// Returns true if several sites have the service, and each can use only its own backends. An `l2` backend must be on the
    /// members' LAN, and a `nat` backend replies through its own site's gateway.
    pub fn keeps_backends_to_their_site(&self) -> bool {
        self.sites.len() != 1 && matches!(self.method, Method::L2 | Method::Nat)
    }

    /// Returns the service as the members at `site` forward it, or `None` if they do not.
    pub fn share_of(&self, site: &str) -> Option<Self> {
        if !self.is_at(site) {
            return None;
        }
        let mut share = self.clone();
        share.select_addresses(site);
        if self.keeps_backends_to_their_site() {
            share.backends.retain(|backend| backend.site.is_empty() || backend.site == site);
        }
        Some(share)
    }
}
