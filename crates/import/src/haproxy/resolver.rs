//! Resolves all host names of the input at once, so that a silent resolver delays the import only once.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::net::IpAddr;

use phalanx_config::{HostName, counted};

use super::proxies::Proxies;
use super::values::{self, Host};
use crate::Options;
use crate::files::Files;

pub(super) struct Resolver {
    answers: HashMap<HostName, io::Result<Vec<IpAddr>>>,
}

impl Resolver {
    pub(super) fn new(proxies: &Proxies<'_>, files: &dyn Files, options: &Options) -> Self {
        let mut hosts = Vec::new();
        for (_, _, proxy) in proxies.iter().filter(|(_, _, proxy)| !proxy.is_disabled) {
            hosts.extend(proxy.binds.iter().filter_map(|bind| Some(bind.endpoint.clone().ok()?.0)));
            if proxy.obstacles.is_empty() {
                hosts.extend(
                    proxy.servers.iter().filter_map(|one| Some(values::endpoint(one.address).ok()?.0)),
                );
            }
        }
        let name = |host| if let Host::Name(name) = host { Some(name) } else { None };
        let names: BTreeSet<HostName> = hosts.into_iter().filter_map(name).collect();
        if let Some(report) = options.report_progress.filter(|_| !names.is_empty()) {
            report(&format!("resolving {}", counted(names.len(), "host name", "host names")));
        }
        let answers = files.resolve_all(names.iter().map(|name| name.as_str().to_owned()).collect());
        Self { answers: names.into_iter().zip(answers).collect() }
    }

    /// Returns the name's only address, preferably of the family of `vip`, or the reason why there is none.
    pub(super) fn address(&self, name: &HostName, vip: Option<IpAddr>) -> Result<IpAddr, String> {
        name.choose(self.answers.get(name).unwrap_or(&Err(io::ErrorKind::NotFound.into())), vip)
    }
}
