//! All proxies of the input, and the references between them.

use std::collections::HashMap;

use super::proxy::Proxy;
use super::sections::{Kind, Section};
use super::server::Server;
use crate::limits::{self, MAX_ENTRIES};
use crate::notes::ImportError;

pub(super) struct Proxies<'a> {
    list: Vec<(&'a Section, Proxy<'a>)>,
    /// The indexes of the `backend` and `listen` sections. A `frontend` may have the name of one.
    backends: HashMap<&'a str, usize>,
    /// The index of each server in its proxy, by the proxy's index and the server's name.
    servers: HashMap<(usize, &'a str), usize>,
}

impl<'a> Proxies<'a> {
    pub(super) fn read(sections: &'a [Section], http_as_tcp: bool) -> Result<Self, ImportError> {
        let mut proxies = Self { list: Vec::new(), backends: HashMap::new(), servers: HashMap::new() };
        let mut entries = 0;
        for (index, section) in sections.iter().filter(|section| section.kind != Kind::Defaults).enumerate() {
            // `defaults` cannot have either, but each proxy would get a copy.
            let is_entry = |keyword: &str| matches!(keyword, "server" | "bind");
            if let Some(line) = section
                .defaults
                .and_then(|index| sections[index].lines.iter().find(|line| is_entry(line.keyword())))
            {
                return Err(line.location.refuse("a defaults section cannot have this line"));
            }
            entries += section.lines.iter().filter(|line| is_entry(line.keyword())).count();
            limits::check(entries, MAX_ENTRIES, "services and backends", &section.location)?;
            if section.kind != Kind::Frontend
                && let Some(first) = proxies.backends.insert(&section.name, index)
            {
                let first = &proxies.list[first].0.location;
                return Err(section
                    .location
                    .refuse(format!("the section at {first} has the same name, which HAProxy refuses too")));
            }
            let proxy = Proxy::read(section, sections, http_as_tcp);
            proxies.servers.extend(
                proxy.servers.iter().enumerate().map(|(number, server)| ((index, server.name), number)),
            );
            proxies.list.push((section, proxy));
        }
        Ok(proxies)
    }

    pub(super) fn get(&self, index: usize) -> (&'a Section, &Proxy<'a>) {
        let (section, proxy) = &self.list[index];
        (section, proxy)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (usize, &'a Section, &Proxy<'a>)> {
        self.list.iter().enumerate().map(|(index, (section, proxy))| (index, *section, proxy))
    }

    /// Returns the index of the `backend` or `listen` section with this name.
    pub(super) fn backend(&self, name: &str) -> Option<usize> {
        self.backends.get(name).copied()
    }

    /// Finds `[PROXY/]SERVER` from the proxy with this index, and returns it with the index of its own proxy.
    pub(super) fn server(&self, index: usize, reference: &str) -> Option<(usize, &Server<'a>)> {
        let (index, name) = match reference.split_once('/') {
            Some((proxy, name)) => (self.backend(proxy)?, name),
            None => (index, reference),
        };
        Some((index, &self.list[index].1.servers[*self.servers.get(&(index, name))?]))
    }
}
