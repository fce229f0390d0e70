//! The table of `phalanx services`. The services of several sites that have a common name are one entry.

use std::collections::HashMap;

use phalanx_admin::{
    BackendHealth, BackendKey, BackendStatus, ServiceSource, ServiceStatus, Services, Usage,
};

use super::{backend_label, columns};

/// A backend in each service of an entry that has it.
type Backend<'a> = Vec<(&'a ServiceStatus, &'a BackendStatus)>;

/// The columns that only some tables have.
struct Layout {
    /// A daemon that cannot count the cluster's connections reports the records in its own flow table.
    has_usage: bool,
    has_outcomes: bool,
    has_names: bool,
    has_sites: bool,
}

pub(super) fn table(answer: &Services) -> String {
    let backends = || answer.services.iter().flat_map(|service| &service.backends);
    let layout = Layout {
        has_usage: answer.coverage.is_some(),
        has_outcomes: answer
            .services
            .iter()
            .any(|service| service.usage.is_some_and(|usage| usage.handshakes.is_some())),
        has_names: backends().any(|backend| backend.name.is_some()),
        has_sites: backends().any(|backend| backend.site.is_some()),
    };
    let mut rows = vec![layout.head()];
    // Only a common name joins services. Any other service is an entry of its own.
    let numbered = answer.services.iter().enumerate();
    for entry in grouped(numbered, |(index, service)| service.common_name.as_deref().ok_or(*index)) {
        let entry: Vec<&ServiceStatus> = entry.into_iter().map(|(_, service)| service).collect();
        let all =
            entry.iter().flat_map(|service| service.backends.iter().map(move |backend| (*service, backend)));
        let mut backends: Vec<Vec<String>> = grouped(all, |(_, backend)| -> BackendKey { backend.key() })
            .iter()
            .map(|backend| layout.cells(backend, entry.len()))
            .collect();
        if backends.is_empty() {
            backends.push(vec!["none".to_owned()]);
        }
        for line in 0..backends.len().max(entry.len()) {
            let mut row = service_cells(&entry, line).to_vec();
            row.extend(backends.get(line).into_iter().flatten().cloned());
            rows.push(row);
        }
    }
    columns(&rows)
}

/// Groups the items with equal keys, in the order of each group's first.
fn grouped<T, K: Eq + std::hash::Hash>(items: impl Iterator<Item = T>, key: impl Fn(&T) -> K) -> Vec<Vec<T>> {
    let mut positions = HashMap::new();
    let mut groups: Vec<Vec<T>> = Vec::new();
    for item in items {
        let position = *positions.entry(key(&item)).or_insert(groups.len());
        groups.resize_with(groups.len().max(position + 1), Vec::new);
        groups[position].push(item);
    }
    groups
}

/// Returns the first cells of an entry's line. Each site's address has a line, and the first line has the rest.
fn service_cells(entry: &[&ServiceStatus], line: usize) -> [String; 4] {
    let address = match entry.get(line) {
        Some(service) if entry.len() > 1 => format!("{} at {}", service.endpoint(), site_of(service)),
        Some(service) => service.endpoint(),
        None => String::new(),
    };
    if line > 0 {
        return [String::new(), address, String::new(), String::new()];
    }
    let of_sites =
        |cell: fn(&ServiceStatus) -> &str| by_site(entry.iter().map(|one| (*one, cell(one).to_owned())));
    let name = entry[0].common_name.as_ref().filter(|_| entry.len() > 1).unwrap_or(&entry[0].name);
    let state = of_sites(|service| match (service.fail_open, service.uses_spares) {
        (true, _) => "failing open",
        (false, true) => "on spares",
        (false, false) if service.refuses => "refusing",
        (false, false) => "",
    });
    let source = of_sites(|service| match service.source {
        ServiceSource::File => "file",
        ServiceSource::Api => "api",
        ServiceSource::Kubernetes => "kubernetes",
    });
    let name = if state.is_empty() { name.clone() } else { format!("{name} ({state})") };
    [name, address, of_sites(|service| &service.method), source]
}

impl Layout {
    fn head(&self) -> Vec<String> {
        let mut head = vec!["service", "address", "method", "source", "backend", "weight", "drain", "health"];
        head.extend(if self.has_usage { &["active", "closing"][..] } else { &["flows"] });
        if self.has_outcomes {
            head.extend(["half-open", "completed", "retried", "abandoned"]);
        }
        head.extend(self.has_names.then_some("name"));
        head.extend(self.has_sites.then_some("site"));
        head.into_iter().map(str::to_owned).collect()
    }

    /// Returns the cells of a backend in an entry of this many services.
    fn cells(&self, backend: &Backend<'_>, services: usize) -> Vec<String> {
        let of_sites =
            |cell: fn(&BackendStatus) -> String| by_site(backend.iter().map(|(at, one)| (*at, cell(one))));
        let mut cells = vec![
            label(backend, services),
            of_sites(|backend| backend.weight.to_string()),
            of_sites(|backend| drain(backend).to_owned()),
            of_sites(|backend| health(backend).to_owned()),
        ];
        // A sum is unknown if one site's count is.
        let sum = |count: fn(Usage) -> Option<u64>| {
            let counts = backend.iter().map(|(_, one)| count(one.usage?));
            counts.sum::<Option<u64>>().map_or_else(|| "-".to_owned(), |sum| sum.to_string())
        };
        if self.has_usage {
            cells.extend([sum(|usage| Some(usage.active)), sum(|usage| Some(usage.closing))]);
        } else {
            cells.push(backend.iter().map(|(_, one)| one.flows).sum::<u64>().to_string());
        }
        if self.has_outcomes {
            cells.extend([
                sum(|usage| usage.handshakes.and(Some(usage.half_open))),
                sum(|usage| Some(usage.handshakes?.completed)),
                sum(|usage| Some(usage.handshakes?.retried)),
                sum(|usage| Some(usage.handshakes?.abandoned)),
            ]);
        }
        if self.has_names {
            cells.push(of_sites(|backend| backend.name.clone().unwrap_or_default()));
        }
        if self.has_sites {
            cells.push(of_sites(|backend| backend.site.clone().unwrap_or_default()));
        }
        cells
    }
}

fn label(backend: &Backend<'_>, services: usize) -> String {
    let key = backend[0].1.key();
    if let [(_, only)] = backend[..]
        && services == 1
    {
        return if only.member.is_some() && only.spare {
            format!("{key} (standby)")
        } else {
            backend_label(key, only.spare)
        };
    }
    let mut remarks = Vec::new();
    if backend.len() < services {
        let sites: Vec<&str> = backend.iter().map(|(service, _)| site_of(service)).collect();
        remarks.push(format!("only for {}", sites.join(", ")));
    }
    let spare =
        by_site(backend.iter().map(|(at, one)| (*at, if one.spare { "spare" } else { "" }.to_owned())));
    remarks.extend((!spare.is_empty()).then_some(spare));
    if remarks.is_empty() { key.to_string() } else { format!("{key} ({})", remarks.join("; ")) }
}

const fn drain(backend: &BackendStatus) -> &'static str {
    match (backend.removed, backend.drain) {
        (true, _) => "removed",
        (false, true) if backend.ejected => "ejected",
        (false, true) => "yes",
        (false, false) => "no",
    }
}

const fn health(backend: &BackendStatus) -> &'static str {
    match backend.health {
        BackendHealth::Unchecked if backend.awaits_check || backend.health_unknown => "unknown",
        BackendHealth::Unchecked => "-",
        BackendHealth::Healthy => "healthy",
        BackendHealth::Unhealthy if backend.failure_expected => "lacks-role",
        BackendHealth::Unhealthy => "UNHEALTHY",
    }
}

/// Returns the text that all sites' services have, or else each text that is not empty with its site.
fn by_site<'a>(cells: impl Iterator<Item = (&'a ServiceStatus, String)>) -> String {
    let mut cells: Vec<_> = cells.collect();
    if cells.iter().all(|(_, text)| *text == cells[0].1) {
        return cells.pop().map(|(_, text)| text).unwrap_or_default();
    }
    let named = cells.iter().filter(|(_, text)| !text.is_empty());
    named.map(|(service, text)| format!("{text} for {}", site_of(service))).collect::<Vec<_>>().join(", ")
}

fn site_of(service: &ServiceStatus) -> &str {
    service.site.as_deref().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use phalanx_admin::{AdminSource as _, Freshness};
    use phalanx_testkit::admin::Fake;

    use super::*;

    #[tokio::test]
    async fn services_with_a_common_name_are_one_entry() {
        let mut answer = Arc::new(Fake { ready: true }).services(Freshness::Recent).await;
        let web = answer.services.remove(0);
        answer.services.extend([("a", 1), ("b", 2)].map(|(site, host)| ServiceStatus {
            name: format!("web-{site}"),
            common_name: Some("web".to_owned()),
            site: Some(site.to_owned()),
            address: [192, 0, 2, host].into(),
            fail_open: false,
            usage: None,
            backends: vec![BackendStatus {
                site: Some("a".to_owned()),
                spare: site == "b",
                health: if site == "a" { BackendHealth::Healthy } else { BackendHealth::Unhealthy },
                ..web.backends[0].clone()
            }],
            ..web.clone()
        }));
        let expected = "\
service  address                method  source  backend                  weight  drain  health                          flows  site
web      tcp 192.0.2.1:80 at a  ipip    file    10.0.2.21 (spare for b)  100     no     healthy for a, UNHEALTHY for b  14     a
         tcp 192.0.2.2:80 at b
";
        assert_eq!(table(&answer), expected);
        answer.services[1].backends[0].failure_expected = true;
        assert!(table(&answer).contains("healthy for a, lacks-role for b"));
    }
}
