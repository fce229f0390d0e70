//! Formats the API's responses as the text that the command line prints.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use phalanx_admin::{
    Announcement, BackendHealth, BackendKey, MemberNames, Members, Override, ServiceStatus, Services,
    rough_duration,
};

pub(crate) use self::catalog::{Detail, changes, history};
pub(crate) use self::connections::connections;
pub(crate) use self::explain::explain;
pub(crate) use self::on_call::{events, problems, top};
pub(crate) use self::overview::{reload, status};
pub(crate) use self::traffic::{rates, stats};

mod catalog;
mod connections;
pub(crate) mod doctor;
mod explain;
mod on_call;
mod overview;
mod repeated_events;
mod service_table;
mod sites;
mod traffic;

const NO_SERVICES: &str = "no services: add some with `phalanx apply` or `phalanx service add`\n";

/// Formats the output of `phalanx members`.
pub(crate) fn members(answer: &Members) -> String {
    let names = &answer.names();
    let mut rows = vec![
        [
            "id",
            "address",
            "site",
            "weight",
            "state",
            "liveness",
            "flows",
            "unprotected",
            "owns",
            "view",
            "name",
        ]
        .map(str::to_owned)
        .to_vec(),
    ];
    for member in &answer.members {
        let here = if member.id == answer.local { "*" } else { "" };
        rows.push(vec![
            format!("{}{here}", member.id),
            member.address.to_string(),
            dash(&member.site),
            if member.weight == 0 { "director".to_owned() } else { member.weight.to_string() },
            match (member.pending_weight, &member.waits) {
                (Some(weight), _) => format!("{}, waiting for weight {weight}", member.state),
                (None, Some(what)) => format!("{}, waiting {what}", member.state),
                (None, None) => member.state.clone(),
            },
            member.liveness.clone(),
            member.flows.to_string(),
            member.unprotected_flows.to_string(),
            member.rows_owned.to_string(),
            match member.view_digest.as_str() {
                "" => "?".to_owned(),
                digest if digest == answer.expected_digest(member) => "same".to_owned(),
                _ => "other".to_owned(),
            },
            dash(&member.name),
        ]);
    }
    let mut out = format!("cluster {}, view {}\n{}", answer.cluster, answer.view_digest, columns(&rows));
    if let Some(pending) = &answer.pending_view {
        let waiting = answer
            .members
            .iter()
            .filter(|member| member.state == "active" && !member.ready && !answer.is_separate(member));
        let waiting: Vec<String> = waiting.map(|member| names.label(member.id)).collect();
        let _ = writeln!(
            out,
            "membership change pending, to view {pending}; members not ready: {}",
            dash(&waiting.join(", "))
        );
    }
    for member in answer.members.iter().filter(|member| !member.answers_for.is_empty()) {
        let addresses: Vec<String> = member.answers_for.iter().map(IpAddr::to_string).collect();
        let _ =
            writeln!(out, "member {} answers ARP/NDP for {}", names.label(member.id), addresses.join(", "));
    }
    for member in &answer.members {
        if let Some(set) = &member.overridden {
            let _ = writeln!(out, "member {}: {}", names.label(member.id), overridden(set, now_ms(), names));
        }
    }
    for lost in answer.lost.iter().filter(|lost| !lost.site.is_empty()) {
        let ago = rough_duration(lost.lost_ms);
        let _ = writeln!(out, "member {} of site {} was lost {ago} ago", names.label(lost.id), lost.site);
    }
    for warning in &answer.warnings {
        let _ = writeln!(out, "warning: {warning}");
    }
    if answer.sites.len() > 1 {
        let _ = write!(out, "\n{}", sites::sites(&answer.sites));
    }
    out
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

/// Describes an override. `now_ms` is the current Unix time in milliseconds.
fn overridden(set: &Override, now_ms: u64, names: &MemberNames) -> String {
    let time = |ms: u64| humantime::format_duration(Duration::from_secs(ms / 1000)).to_string();
    let ago = time(now_ms.saturating_sub(set.at_ms));
    let mut out =
        format!("{}, set by {} on member {} {ago} ago", set.says, set.author, names.label(set.member));
    match set.resets_in_ms {
        Some(0) => out += "; the deadline for its connections has passed",
        Some(left) => out += &format!("; its connections are reset in {}", time(left)),
        None => {}
    }
    if let Some(left) = set.ends_in_ms {
        out += &format!("; the override expires in {}", time(left));
    }
    if let Some(file) = set.file.as_ref().filter(|file| **file != set.says) {
        out += &format!("; the configured value is {file}");
    }
    out
}

/// Formats the output of `phalanx services`.
pub(crate) fn services(answer: &Services, names: &MemberNames) -> String {
    let mut out =
        if answer.services.is_empty() { NO_SERVICES.to_owned() } else { service_table::table(answer) };
    out += &announcements(&answer.services);
    for service in &answer.services {
        for setting in settings(service) {
            let _ = writeln!(out, "{}: {setting}", service.name);
        }
        for backend in &service.backends {
            if backend.failure_expected {
                let reason = backend.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
                let _ = writeln!(out, "{} {}: lacks the role{reason}", service.name, backend.key());
            } else if backend.health == BackendHealth::Unhealthy {
                let down = down(backend.down_since_ms, backend.reason.as_deref(), now_ms());
                let _ = writeln!(out, "{} {}: {down}", service.name, backend.key());
            }
            if let Some(percent) = backend.slow_start_percent {
                let _ = writeln!(
                    out,
                    "{} {}: slow start, at {percent} % of its weight",
                    service.name,
                    backend.key()
                );
            }
            if let Some(set) = &backend.overridden {
                let _ =
                    writeln!(out, "{} {}: {}", service.name, backend.key(), overridden(set, now_ms(), names));
            }
        }
    }
    if let Some(catalog) = &answer.catalog {
        for member in &catalog.lagging {
            let _ = writeln!(out, "lagging: {}", member.reason);
        }
        for conflict in &catalog.conflicts {
            let _ = writeln!(out, "conflict: {conflict}");
        }
    }
    for warning in answer.coverage.iter().flat_map(|coverage| &coverage.warnings) {
        let _ = writeln!(out, "warning: {warning}");
    }
    out
}

/// Describes the settings of a service that the table has no column for.
fn settings(service: &ServiceStatus) -> Vec<String> {
    let sources: Vec<String> = service.allowed_sources.iter().map(ToString::to_string).collect();
    let denied: Vec<String> = service.denied_sources.iter().map(ToString::to_string).collect();
    let priorities = service.backends.iter().filter_map(|backend| {
        Some(format!(
            "{} {}",
            backend.name.clone().unwrap_or_else(|| backend.key().to_string()),
            backend.priority?
        ))
    });
    let priorities: Vec<String> = priorities.collect();
    let settings = [
        service
            .active_members
            .as_ref()
            .map(|active| format!("on the members, {active} active; priorities: {}", priorities.join(", "))),
        service.gateway.map(|gateway| format!("gateway {gateway}")),
        service.source_prefix.map(|prefix| format!("source prefix {prefix}")),
        service.affinity_prefix.map(|length| format!("client affinity by /{length}")),
        service.affinity_timeout_ms.map(|ms| {
            let pinned = service
                .backends
                .iter()
                .filter_map(|one| Some(format!("{} {}", one.key(), one.pinned_clients?)));
            let timeout = humantime::format_duration(Duration::from_millis(ms));
            format!(
                "clients keep their backend for {timeout}; clients: {}",
                pinned.collect::<Vec<_>>().join(", ")
            )
        }),
        service.least_connections.then(|| "least connections".to_owned()),
        service.stateless.then(|| "stateless".to_owned()),
        (!sources.is_empty()).then(|| format!("allowed sources {}", sources.join(", "))),
        (!denied.is_empty()).then(|| format!("denied sources {}", denied.join(", "))),
        service
            .takeover
            .as_ref()
            .map(|takeover| format!("takeover from {}: {}", takeover.previous, takeover.summary)),
    ];
    settings.into_iter().flatten().collect()
}

fn backend_label(backend: BackendKey, is_spare: bool) -> String {
    if is_spare { format!("{backend} (spare)") } else { backend.to_string() }
}

/// Describes for how long and why a backend is unhealthy. The times are Unix times in milliseconds.
fn down(since_ms: Option<u64>, reason: Option<&str>, now_ms: u64) -> String {
    let time = since_ms.map(|since_ms| format!(" for {}", rough_duration(now_ms.saturating_sub(since_ms))));
    format!("down{}: {}", time.unwrap_or_default(), reason.unwrap_or("no check has passed yet"))
}

/// Lists each VIP once, with whether the member advertises it to routers and, if not, why.
fn announcements(services: &[ServiceStatus]) -> String {
    let all: BTreeMap<IpAddr, &Announcement> = services
        .iter()
        .filter_map(|service| Some((service.address, service.announcement.as_ref()?)))
        .collect();
    let mut out = String::new();
    for (address, Announcement { announced, reason }) in all {
        let state = if *announced { "is advertised to routers" } else { "is not advertised to routers" };
        let reason = reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
        let _ = writeln!(out, "{address} {state}{reason}");
    }
    out
}

fn dash(text: &str) -> String {
    if text.is_empty() { "-".to_owned() } else { text.to_owned() }
}

/// Formats rows as left-aligned columns, separated by two spaces.
pub(crate) fn columns(rows: &[Vec<String>]) -> String {
    let width = |column: usize| {
        rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..rows.first().map_or(0, Vec::len)).map(width).collect();
    let mut out = String::new();
    for row in rows {
        let mut line = String::new();
        for (cell, width) in row.iter().zip(&widths) {
            let _ = write!(line, "{cell:<width$}  ");
        }
        let _ = writeln!(out, "{}", line.trim_end());
    }
    out
}

#[cfg(test)]
mod tests {
    use phalanx_admin::{AdminSource as _, MemberNames, MemberStatus, ServiceSource, SiteStatus};

    use super::*;

    #[test]
    fn columns_line_up() {
        let rows = [["id", "name"], ["10", "a"], ["7", "longer"]];
        let rows: Vec<Vec<String>> = rows.iter().map(|row| row.map(str::to_owned).to_vec()).collect();
        assert_eq!(columns(&rows), "id  name\n10  a\n7   longer\n");
    }

    #[test]
    fn members_table_shows_arp_responder_and_view_mismatch() {
        let member = |id: u32, digest: &str| MemberStatus {
            id,
            name: format!("lb{id}"),
            address: "10.0.1.11".parse().unwrap(),
            site: String::new(),
            weight: if id == 2 { 0 } else { 100 },
            state: "active".into(),
            liveness: "alive".into(),
            boot: 1,
            generation: 1,
            cache: false,
            version: "0.9.0".into(),
            admin_address: None,
            view_digest: digest.into(),
            waits: (id == 2).then(|| "to leave".into()),
            pending_weight: None,
            ready: id == 1,
            flows: 5,
            unprotected_flows: 0,
            rows_owned: 9,
            rows_backed_up: 9,
            answers_for: if id == 1 { vec!["192.0.2.1".parse().unwrap()] } else { vec![] },
            overridden: None,
        };
        let answer = Members {
            cluster: "lab".into(),
            local: 1,
            view_digest: "aa".into(),
            pending_view: Some("cc".into()),
            warnings: vec!["backends differ".into()],
            members: vec![member(1, "aa"), member(2, "bb")],
            lost: vec![],
            sites: [("oslo", 3), ("paris", 0)]
                .map(|(name, loss_breaks)| SiteStatus {
                    name: name.into(),
                    members: 2,
                    loss_breaks,
                    ..SiteStatus::default()
                })
                .into(),
        };
        let text = members(&answer);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], "cluster lab, view aa");
        assert!(lines[2].starts_with("1*") && lines[2].ends_with("same   lb1"), "{text}");
        assert!(lines[3].contains("director") && lines[3].ends_with("other  lb2"), "{text}");
        assert!(lines[3].contains("active, waiting to leave"), "{text}");
        assert_eq!(lines[4], "membership change pending, to view cc; members not ready: lb2");
        assert_eq!(lines[5], "member lb1 answers ARP/NDP for 192.0.2.1");
        assert_eq!(lines[6], "warning: backends differ");
        assert_eq!(
            lines[7..],
            [
                "",
                "site   members  flows at risk  alive  lost  round trip  state",
                "oslo   2        3              0      0     -           no known members",
                "paris  2        0              0      0     -           no known members"
            ]
        );
    }

    #[test]
    fn vip_is_shown_as_advertised_or_with_a_reason() {
        let service = |name: &str, address: &str, reason: Option<&str>| ServiceStatus {
            name: name.into(),
            site: None,
            common_name: None,
            source: ServiceSource::File,
            address: address.parse().unwrap(),
            port: 80,
            protocol: "tcp".into(),
            method: "l2".into(),
            last_port: None,
            active_members: None,
            gateway: None,
            source_prefix: None,
            affinity_prefix: None,
            affinity_timeout_ms: None,
            least_connections: false,
            allowed_sources: Vec::new(),
            denied_sources: Vec::new(),
            stateless: false,
            takeover: None,
            usage_complete: false,
            may_be_empty: false,
            fail_open: false,
            refuses: false,
            uses_spares: false,
            answered_by: None,
            announcement: Some(Announcement {
                announced: reason.is_none(),
                reason: reason.map(str::to_owned),
            }),
            traffic: None,
            usage: None,
            backends: vec![],
        };
        let mut all = vec![
            service("a", "192.0.2.2", Some("this member is leaving")),
            service("b", "192.0.2.1", None),
            service("c", "192.0.2.1", None),
        ];
        let text = announcements(&all);
        assert_eq!(
            text,
            "192.0.2.1 is advertised to routers\n192.0.2.2 is not advertised to routers: this member is leaving\n"
        );
        all.iter_mut().for_each(|service| service.announcement = None);
        assert_eq!(announcements(&all), "");
    }

    #[test]
    fn override_shows_author_expiry_and_file_value() {
        let mut set = Override {
            says: "drain".into(),
            file: Some("weight 100".into()),
            author: "alice".into(),
            member: 2,
            at_ms: 1000,
            ends_in_ms: Some(7_200_999),
            resets_in_ms: Some(60_000),
        };
        assert_eq!(
            overridden(&set, 301_000, &MemberNames::default()),
            "drain, set by alice on member 2 5m ago; its connections are reset in 1m; the override expires in 2h; the \
             configured value is weight 100"
        );
        set = Override { file: Some("drain".into()), ends_in_ms: None, resets_in_ms: None, ..set };
        assert_eq!(overridden(&set, 0, &MemberNames::default()), "drain, set by alice on member 2 0s ago");
    }

    /// A catalog with one lagging member and one conflict.
    pub(super) fn troubled_catalog() -> phalanx_admin::CatalogStatus {
        phalanx_admin::CatalogStatus {
            etag: "7".into(),
            lagging: vec![phalanx_admin::LaggingMember {
                member: 3,
                reason: "member 3 has a full disk".into(),
            }],
            conflicts: vec!["the file also defines web".into()],
        }
    }

    #[tokio::test]
    async fn services_show_sources_lag_and_conflicts() {
        let source = std::sync::Arc::new(phalanx_testkit::admin::Fake { ready: true });
        let mut answer = source.services(phalanx_admin::Freshness::Current).await;
        answer.services[0].source = ServiceSource::File;
        let applied =
            ServiceStatus { source: ServiceSource::Api, backends: vec![], ..answer.services[0].clone() };
        answer.services.push(applied);
        answer.catalog = Some(troubled_catalog());
        let text = services(&answer, &MemberNames::default());
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines[1].contains("  file    10.0.2.21") && lines[2].ends_with("  api     none"), "{text}");
        assert!(
            text.contains("lagging: member 3 has a full disk\nconflict: the file also defines web\n"),
            "{text}"
        );
        answer.services.clear();
        assert!(services(&answer, &MemberNames::default()).starts_with("no services: "));
    }

    #[tokio::test]
    async fn services_show_cluster_counts_and_why_a_backend_is_down() {
        let source = std::sync::Arc::new(phalanx_testkit::admin::Fake { ready: true });
        let mut answer = source.services(phalanx_admin::Freshness::Current).await;
        let text = services(&answer, &MemberNames::default());
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines[0].ends_with("active  closing  half-open  completed  retried  abandoned"), "{text}");
        assert!(lines[1].ends_with("5       81       2          90         3        4"), "{text}");
        assert!(
            text.contains("web 10.0.2.21: down for ") && text.contains(": status 503 instead of 200"),
            "{text}"
        );
        assert!(text.ends_with("warning: member 2 did not report its counts\n"), "{text}");
        // The backend's site is unreachable.
        answer.services[0].backends[0].usage = None;
        assert!(services(&answer, &MemberNames::default()).contains("UNHEALTHY  -       -"));
        // The daemon could not count the cluster's connections.
        (answer.coverage, answer.services[0].usage, answer.services[0].backends[0].usage) =
            (None, None, None);
        let text = services(&answer, &MemberNames::default());
        assert!(text.contains(" flows\n") && text.contains("UNHEALTHY  7\n"), "{text}");
    }

    #[tokio::test]
    async fn services_show_port_ranges_backend_ports_and_optional_settings() {
        let source = std::sync::Arc::new(phalanx_testkit::admin::Fake { ready: true });
        let mut answer = source.services(phalanx_admin::Freshness::Current).await;
        let plain = services(&answer, &MemberNames::default());
        let web = &mut answer.services[0];
        let all = ServiceStatus { port: 0, last_port: Some(u16::MAX), ..web.clone() };
        (web.last_port, web.affinity_prefix, web.backends[0].port) = (Some(90), Some(24), Some(8080));
        web.gateway = "10.0.2.1".parse().ok();
        web.allowed_sources = vec!["10.0.0.0/8".parse().unwrap()];
        web.takeover = Some(phalanx_testkit::admin::takeover("web", phalanx_admin::TakeoverState::Quiet));
        answer.services.push(all);
        let text = services(&answer, &MemberNames::default());
        for words in [
            "tcp 192.0.2.1:80-90  ",
            "tcp 192.0.2.1:all  ",
            "  10.0.2.21:8080  ",
            "web 10.0.2.21:8080: down for ",
            "web: gateway 10.0.2.1\nweb: client affinity by /24\nweb: allowed sources 10.0.0.0/8\n",
            "web: takeover from 10.0.1.5: Quiet\n",
        ] {
            assert!(text.contains(words) && !plain.contains(words), "{words}\n{text}");
        }
    }
}
