//! The output of `phalanx status` and `phalanx reload`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::IpAddr;

use phalanx_admin::{
    BgpPeering, ClusterProblem, Code, InterfaceHook, MemberNames, OverrideStatus, Overview, Reload,
    ReloadTrigger, Takeover, TakeoverState, UnhealthyBackend, VipStatus,
};
use phalanx_config::counted;

use super::on_call::{problem_count, problem_heading};
use super::{columns, dash, down, now_ms, overridden, rough_duration};

/// The most lines of one list, so that the status of a large site still fits on a screen or two.
const MAX_LINES: usize = 12;

/// The times of the overrides that one command sets differ by less, also in thousands of services.
const SAME_TIME_MS: u64 = 5_000;

/// Formats the overview as one screen.
pub(crate) fn status(overview: &Overview) -> String {
    status_at(overview, now_ms())
}

/// Formats the result of a reload: a summary, and then one line per error, warning and ignored setting.
pub(crate) fn reload(reload: &Reload) -> (String, Vec<String>) {
    let summary = if reload.applied {
        format!("reloaded {}", reload.file)
    } else {
        "reload refused; the previous configuration stays in force".to_owned()
    };
    let mut details = reload.errors.clone();
    details.extend(reload.warnings.iter().map(|warning| format!("warning: {warning}")));
    if !reload.needs_restart.is_empty() {
        details.push(format!("warning: not applied until a restart: {}", reload.needs_restart.join(", ")));
    }
    (summary, details)
}

fn status_at(overview: &Overview, now_ms: u64) -> String {
    let Overview { cluster, local, version, forwarder, health, .. } = overview;
    let readiness = match (health.ready, health.safe_to_lose) {
        (false, _) => "NOT READY",
        (true, false) => "ready, not safe to lose",
        (true, true) => "ready, safe to lose",
    };
    let members = overview.members.iter().map(|member| (member.id, member.name.as_str()));
    let names: MemberNames =
        overview.lost.iter().map(|lost| (lost.id, lost.name.as_str())).chain(members).collect();
    let mut out = format!("member {} of cluster {cluster}: {readiness}\n", names.label(*local));
    for reason in &health.reasons {
        let _ = writeln!(out, "  {reason}");
    }
    if let Some(problems) = &overview.problems {
        let advice =
            if problems.problems.is_empty() { "" } else { "; `phalanx problems` shows the remedies" };
        let _ = writeln!(out, "cluster: {}{advice}", problem_count(problems, &names));
    }
    let _ =
        writeln!(out, "version {version}, {forwarder} forwarder, up {}", rough_duration(overview.uptime_ms));
    if let Some(reason) = &overview.forwarder_reason {
        let _ = writeln!(out, "  kind = \"auto\" chose {forwarder}, because {reason}");
    }
    for InterfaceHook { interface, hook } in overview.hooks.iter().filter(|on| on.hook != *forwarder) {
        let _ = writeln!(out, "  {interface} uses the {hook} hook; the log has the reason");
    }
    let _ = writeln!(out, "services: {}, backends: {}", overview.services, overview.backends);
    if let Some(usage) = &overview.usage {
        let _ = writeln!(
            out,
            "cluster connections: {} active, {} closing, {:.0} new per second",
            usage.active, usage.closing, usage.rates.connections_per_second
        );
    }
    if let Some(replies) = overview.nat_replies {
        let _ = writeln!(out, "NAT replies translated by this member: {replies}");
    }
    // A healthy member has these, because routers answer its own pings to a VIP with ICMP redirects.
    let drops = overview.drops.iter().filter(|drop| drop.reason != "protocol");
    let drops: Vec<String> = drops.map(|drop| format!("{} {}", drop.packets, drop.reason)).collect();
    if !drops.is_empty() {
        let _ = writeln!(out, "packets dropped by this member: {}", drops.join(", "));
    }
    let _ = writeln!(out, "\n{}", self::members(overview));
    if overview.sites.len() > 1 {
        let _ = writeln!(out, "{}", super::sites::sites(&overview.sites));
    }
    let _ = writeln!(out, "{}", vips(overview, &names));
    out += &peerings(&overview.peerings, now_ms);
    for withdrawal in &overview.withdrawals {
        let member = names.label(withdrawal.member);
        let _ = writeln!(
            out,
            "member {member} {}\n",
            crate::drain_progress::awaits_routers(withdrawal.packets_per_second)
        );
    }
    out += &takeovers(&overview.takeovers);

    if !overview.sources.is_empty() {
        let lines: Vec<String> =
            overview.sources.iter().map(|one| format!("{}: {}", one.backend, one.sources)).collect();
        let _ = write!(out, "sources in use, by backend:\n{}", indented(&lines));
    }
    let unhealthy = overview.unhealthy.iter().filter(|backend| !backend.failure_expected).map(|backend| {
        let down = down(backend.down_since_ms, backend.reason.as_deref(), now_ms);
        format!("{} {}: {down}", backend.service, backend.key())
    });
    out += &list("unhealthy backends", unhealthy.collect());
    out += &roles(&overview.unhealthy);
    let overrides = group_by_host(&overview.overrides);
    let overrides = overrides.iter().map(|group| override_line(group, now_ms, &names));
    let sites = overview.drained_sites.iter();
    let sites = sites
        .map(|drained| format!("site {}: {}", drained.site, overridden(&drained.overridden, now_ms, &names)));
    out += &list("overrides", sites.chain(overrides).collect());
    if !overview.blocks.is_empty() {
        let blocks = overview.blocks.iter().map(|block| {
            let scope = block
                .service
                .as_ref()
                .map_or_else(|| "all services".to_owned(), |name| format!("service {name}"));
            format!("{} in {scope}: {}", block.prefix, overridden(&block.overridden, now_ms, &names))
        });
        out += &list("blocks", blocks.collect());
    }
    if let Some(catalog) = &overview.catalog {
        if !catalog.lagging.is_empty() {
            out += &list(
                "lagging members",
                catalog.lagging.iter().map(|member| member.reason.clone()).collect(),
            );
        }
        if !catalog.conflicts.is_empty() {
            out += &list("service conflicts", catalog.conflicts.clone());
        }
    }
    match &overview.last_reload {
        None => out += "last reload: none since the start\n",
        Some(last) => {
            let result = if last.applied { "applied" } else { "REFUSED" };
            let ago = rough_duration(now_ms.saturating_sub(last.at_ms));
            let by = match last.trigger {
                ReloadTrigger::Signal => "SIGHUP or ConfigMap",
                ReloadTrigger::Api => "admin API",
            };
            let _ = write!(out, "last reload: {result} {ago} ago ({by})\n{}", indented(&reload(last).1));
        }
    }
    let uncounted = overview.coverage.iter().flat_map(|coverage| &coverage.warnings);
    let notes = health.notes.iter().chain(uncounted).filter(|note| !health.reasons.contains(note));
    let problems = overview.problems.iter().flat_map(phalanx_admin::ClusterProblems::shown);
    let problems = problems.filter(|problem| !has_own_section(problem, *local));
    let problems =
        problems.map(|problem| format!("{}: {}", problem_heading(problem, &names, now_ms), problem.detail));
    let warnings: Vec<String> = problems.chain(notes.cloned()).collect();
    if !warnings.is_empty() {
        out += &list("warnings", warnings);
    }
    out
}

/// Lists the backends that fail their checks only because of their role, with one line for each service.
fn roles(unhealthy: &[UnhealthyBackend]) -> String {
    let mut by_service: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for backend in unhealthy.iter().filter(|backend| backend.failure_expected) {
        by_service.entry(&backend.service).or_default().push(backend.key().to_string());
    }
    if by_service.is_empty() {
        return String::new();
    }
    let lines = by_service.iter().map(|(service, backends)| format!("{service}: {}", backends.join(", ")));
    format!("backends that lack their service's role, as expected:\n{}", indented(&lines.collect::<Vec<_>>()))
}

/// Groups the overrides that one command has set for a host in all its services.
fn group_by_host(overrides: &[OverrideStatus]) -> Vec<Vec<&OverrideStatus>> {
    let mut groups: Vec<Vec<&OverrideStatus>> = Vec::new();
    for set in overrides {
        match groups.iter_mut().find(|group| is_same_order(group[0], set)) {
            Some(group) => group.push(set),
            None => groups.push(vec![set]),
        }
    }
    groups
}

/// Whether two overrides are for backends on one host, and differ in nothing that the status shows.
fn is_same_order(one: &OverrideStatus, other: &OverrideStatus) -> bool {
    let is_same_host =
        one.backend.zip(other.backend).is_some_and(|(one, other)| one.address == other.address);
    let is_near = |one: Option<u64>, other: Option<u64>| match (one, other) {
        (Some(one), Some(other)) => one.abs_diff(other) <= SAME_TIME_MS,
        _ => one == other,
    };
    let (ours, theirs) = (&one.overridden, &other.overridden);
    is_same_host
        && one.absent == other.absent
        && (&ours.says, &ours.author, ours.member) == (&theirs.says, &theirs.author, theirs.member)
        && is_near(Some(ours.at_ms), Some(theirs.at_ms))
        && is_near(ours.ends_in_ms, theirs.ends_in_ms)
        && is_near(ours.resets_in_ms, theirs.resets_in_ms)
}

/// Describes one of the groups of [`group_by_host`].
fn override_line(group: &[&OverrideStatus], now_ms: u64, names: &MemberNames) -> String {
    let first = group[0];
    let subject = match (&first.service, first.backend) {
        (Some(service), Some(backend)) if group.len() == 1 => format!("{service} {backend}"),
        (_, Some(backend)) => {
            let services: BTreeSet<_> = group.iter().map(|set| &set.service).collect();
            format!("host {} in {}", backend.address, counted(services.len(), "service", "services"))
        }
        (_, None) => format!("member {}", names.label(first.member.unwrap_or_default())),
    };
    let mut shown = first.overridden.clone();
    if group.iter().any(|set| set.overridden.file != shown.file) {
        shown.file = None;
    }
    let absent = if first.absent { " (absent)" } else { "" };
    format!("{subject}{absent}: {}", overridden(&shown, now_ms, names))
}

/// Returns true if another section of the status of member `local` shows the problem.
fn has_own_section(problem: &ClusterProblem, local: u32) -> bool {
    let codes = [Code::BackendUnhealthy, Code::CatalogConflict, Code::ReloadRefused, Code::RestartRequired];
    problem.seen_by.contains(&local) && codes.iter().any(|code| code.name() == problem.code)
}

fn members(overview: &Overview) -> String {
    let head =
        ["member", "address", "state", "weight", "version", "uptime", "active", "name", "site", "flow table"];
    let site_column = head.len() - 2;
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    for member in &overview.members {
        rows.push(vec![
            format!("{}{}", member.id, if member.id == overview.local { "*" } else { "" }),
            member.address.to_string(),
            if member.liveness == "alive" { member.state.clone() } else { member.liveness.to_uppercase() },
            member.weight.to_string(),
            dash(&member.version),
            member.uptime_ms.map_or_else(|| "?".to_owned(), rough_duration),
            member.usage.map_or_else(|| "?".to_owned(), |usage| usage.active.to_string()),
            dash(&member.name),
            dash(&member.site),
            member.flow_table.map_or_else(|| "?".to_owned(), |table| table.to_string()),
        ]);
    }
    for lost in overview.lost.iter().filter(|lost| overview.members.iter().all(|member| member.id != lost.id))
    {
        let address = lost.address.map_or_else(|| "?".to_owned(), |address| address.to_string());
        let mut row =
            vec![lost.id.to_string(), address, format!("LOST {} ago", rough_duration(lost.lost_ms))];
        row.resize(site_column - 1, String::new());
        rows.push([row, vec![lost.name.clone(), dash(&lost.site), String::new()]].concat());
    }
    if overview.sites.len() < 2 {
        for row in &mut rows {
            row.remove(site_column);
        }
    }
    columns(&rows)
}

/// Lists the VIPs. If there are too many, those that no member advertises come first.
fn vips(overview: &Overview, names: &MemberNames) -> String {
    let name = |vip: &VipStatus| match vip.source_prefix {
        Some(prefix) => format!("{prefix} (source)"),
        None => format!("{}{}", vip.address, if vip.gateway { " (gateway)" } else { "" }),
    };
    // The addresses of a source prefix share a line.
    let same_prefix = |one: &VipStatus, next: &VipStatus| {
        one.source_prefix.is_some() && one.source_prefix == next.source_prefix
    };
    let mut lines: Vec<&[VipStatus]> = overview.vips.chunk_by(same_prefix).collect();
    if lines.len() > MAX_LINES {
        lines.sort_by_key(|vips| {
            vips.iter().all(|vip| vip.answered_by.is_some() || !vip.routed_by.is_empty())
        });
    }
    let row = |vips: &&[VipStatus]| {
        let ways: BTreeSet<String> = vips.iter().map(|vip| advertisers(vip, names)).collect();
        vec![name(&vips[0]), Vec::from_iter(ways).join(", ")]
    };
    let mut rows = vec![vec!["VIP".to_owned(), "advertised by".to_owned()]];
    rows.extend(lines.iter().take(MAX_LINES).map(row));
    columns(&rows) + &omitted(lines.len())
}

fn advertisers(vip: &VipStatus, names: &MemberNames) -> String {
    let protocol = match vip {
        VipStatus { awaits_hook: true, .. } => "hook, NOT COMPLETED",
        VipStatus { by_hook: true, .. } => "hook",
        _ if vip.address.is_ipv4() => "ARP",
        _ => "NDP",
    };
    let mut ways: Vec<String> =
        vip.answered_by.iter().map(|id| format!("member {} ({protocol})", names.label(*id))).collect();
    if !vip.routed_by.is_empty() {
        ways.push(format!("{} (routes)", super::on_call::members(&vip.routed_by, names)));
    }
    match (ways.is_empty(), &vip.reason) {
        (false, _) => ways.join(", "),
        (true, Some(reason)) => format!("no member ({reason})"),
        (true, None) => "no member".to_owned(),
    }
}

/// Lists the responding member's BGP peerings, followed by an empty line.
fn peerings(peerings: &[BgpPeering], now_ms: u64) -> String {
    if peerings.is_empty() {
        return String::new();
    }
    let mut rows = vec![["BGP peer", "AS", "routes", "BFD", "state"].map(str::to_owned).to_vec()];
    for peering in peerings {
        let time = rough_duration(now_ms.saturating_sub(peering.since_ms));
        rows.push(vec![
            peering.label(),
            peering.asn.map_or_else(|| "-".to_owned(), |asn| asn.to_string()),
            peering.routes.to_string(),
            peering.bfd.map_or("-", |is_up| if is_up { "up" } else { "DOWN" }).to_owned(),
            match (peering.established, &peering.reason) {
                (true, _) => match &peering.avoided {
                    Some(why) => format!("established for {time}; avoided, because {why}"),
                    None => format!("established for {time}"),
                },
                (false, Some(reason)) => format!("DOWN for {time}: {reason}"),
                (false, None) => "connecting".to_owned(),
            },
        ]);
    }
    columns(&rows) + "\n"
}

/// Lists the takeovers by previous load balancer. The services that still need it come first.
fn takeovers(takeovers: &[Takeover]) -> String {
    let mut by_previous: BTreeMap<IpAddr, Vec<&Takeover>> = BTreeMap::new();
    for takeover in takeovers {
        by_previous.entry(takeover.previous).or_default().push(takeover);
    }
    let is_safe = |takeover: &&Takeover| takeover.state == TakeoverState::Safe;
    let mut out = String::new();
    for (previous, mut services) in by_previous {
        services.sort_by_key(is_safe);
        let advice = if services.iter().all(is_safe) { "safe to retire" } else { "keep it running" };
        let lines: Vec<String> =
            services.iter().map(|one| format!("{}: {}", one.service, one.summary)).collect();
        let _ = write!(out, "takeover from {previous}: {advice}\n{}", indented(&lines));
    }
    out
}

fn list(title: &str, lines: Vec<String>) -> String {
    let count = if lines.is_empty() { "none".to_owned() } else { lines.len().to_string() };
    format!("{title}: {count}\n{}", indented(&lines))
}

fn indented(lines: &[String]) -> String {
    let shown = lines.iter().take(MAX_LINES).fold(String::new(), |out, line| out + "  " + line + "\n");
    shown + &omitted(lines.len())
}

fn omitted(count: usize) -> String {
    match count.saturating_sub(MAX_LINES) {
        0 => String::new(),
        more => format!("  and {more} more; --json lists all\n"),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use phalanx_admin::{AdminSource as _, Freshness};
    use phalanx_testkit::admin::{Fake, takeover};

    use super::*;

    #[tokio::test]
    async fn status_is_one_screen() {
        let mut overview = Arc::new(Fake { ready: false }).overview(Freshness::Current).await;
        let expected = "\
member lb1 of cluster lab: NOT READY
  the forwarder is not responding
cluster: no problems
version 0.9.0, xdp forwarder, up 1d 2h
services: 1, backends: 1
cluster connections: 5 active, 81 closing, 0 new per second

member  address    state        weight  version  uptime  active  name  flow table
1*      10.0.1.11  active       100     0.9.0    1d 2h   5       lb1   86 of 1000
2       ?          LOST 5s ago

VIP        advertised by
192.0.2.1  member lb1 (ARP), members lb1, 3 (routes)

unhealthy backends: 1
  web 10.0.2.21: down for 4m 59s: status 503 instead of 200
overrides: none
last reload: REFUSED 1m ago (SIGHUP or ConfigMap)
  phalanx.toml:7: member.wieght: unknown field
";
        assert_eq!(status_at(&overview, 300_000), expected);

        overview.problems = Some(Arc::new(Fake { ready: true }).problems(Freshness::Current).await);
        let text = status_at(&overview, 300_000);
        let problem = "warnings: 1\n  warning member_down, for 4m 59s, on members lb1, 3: member 2 is down\n";
        assert!(text.contains("\ncluster: 1 problem; ") && text.ends_with(problem), "{text}");

        overview.catalog = Some(crate::text::tests::troubled_catalog());
        let text = status_at(&overview, 300_000);
        let lists = "lagging members: 1\n  member 3 has a full disk\nservice conflicts: 1\n  the file also defines web\n";
        assert!(text.contains(lists), "{text}");
        overview.catalog = None;

        // A VIP that nobody advertises is not cut off by the limit.
        overview.vips = vec![overview.vips[0].clone(); 1000];
        overview.vips[999] =
            VipStatus { answered_by: None, routed_by: Vec::new(), ..overview.vips[0].clone() };
        let text = status_at(&overview, 300_000);
        assert!(
            text.contains("no member") && text.contains("and 988 more") && text.lines().count() < 40,
            "{text}"
        );
    }

    #[tokio::test]
    async fn drained_host_takes_one_line() {
        let drain = |service: &str, backend: &str, at_ms| OverrideStatus {
            service: Some(service.to_owned()),
            backend: Some(backend.parse().unwrap()),
            member: None,
            absent: false,
            overridden: phalanx_admin::Override {
                says: "drain".into(),
                file: Some(format!("weight {at_ms}")),
                author: "alice".into(),
                member: 1,
                at_ms,
                ends_in_ms: None,
                resets_in_ms: None,
            },
        };
        let mut overview = Arc::new(Fake { ready: true }).overview(Freshness::Current).await;
        overview.overrides =
            (0..200).map(|n| drain(&format!("s{n}"), &format!("10.0.2.21:{}", 8000 + n), n)).collect();
        overview.overrides.extend([drain("web", "10.0.2.22", 0), drain("mail", "10.0.2.21", 240_000)]);
        let expected = "overrides: 3
  host 10.0.2.21 in 200 services: drain, set by alice on member lb1 5m ago
  web 10.0.2.22: drain, set by alice on member lb1 5m ago; the configured value is weight 0
  mail 10.0.2.21: drain, set by alice on member lb1 1m ago; the configured value is weight 240000
";
        let text = status_at(&overview, 300_000);
        assert!(text.contains(expected), "{text}");
    }

    #[test]
    fn previous_load_balancer_can_be_retired_only_when_all_its_services_are_safe() {
        let (web, mail) = (takeover("web", TakeoverState::Safe), takeover("mail", TakeoverState::Quiet));
        let other = Takeover { previous: [10, 0, 1, 6].into(), ..takeover("ftp", TakeoverState::Safe) };
        assert_eq!(
            takeovers(&[web, other, mail]),
            "takeover from 10.0.1.5: keep it running\n  mail: Quiet\n  web: Safe\n\
             takeover from 10.0.1.6: safe to retire\n  ftp: Safe\n"
        );
    }

    #[tokio::test]
    async fn status_shows_drops_nat_replies_and_gateways() {
        let mut overview = Arc::new(Fake { ready: true }).overview(Freshness::Current).await;
        let drops = |reason: &str| phalanx_admin::DropCount { reason: reason.into(), packets: 12 };
        overview.drops = vec![drops("protocol")];
        assert!(!status(&overview).contains("dropped"), "a healthy member receives ICMP redirects");
        overview.drops.push(drops("source_not_allowed"));
        (overview.nat_replies, overview.vips[0].gateway) = (Some(7), true);
        assert!(!status(&overview).contains("sources in use"));
        let sources = phalanx_admin::Occupancy { used: 300, max: 69_000 };
        overview.sources =
            vec![phalanx_admin::BackendSources { backend: "10.0.2.21:80".parse().unwrap(), sources }];
        let text = status(&overview);
        assert!(text.contains("sources in use, by backend:\n  10.0.2.21:80: 300 of 69000\n"), "{text}");
        let counters = "NAT replies translated by this member: 7\npackets dropped by this member: 12 source_not_allowed\n";
        assert!(text.contains(counters) && text.contains("192.0.2.1 (gateway)  member lb1"), "{text}");
    }

    #[tokio::test]
    async fn backend_that_lacks_a_role_is_not_listed_as_unhealthy() {
        let mut overview = Arc::new(Fake { ready: true }).overview(Freshness::Recent).await;
        assert!(!status(&overview).contains("role"));
        let replicas = [22, 23].map(|host| UnhealthyBackend {
            service: "db".to_owned(),
            address: [10, 0, 2, host].into(),
            failure_expected: true,
            ..overview.unhealthy[0].clone()
        });
        overview.unhealthy.extend(replicas);
        let text = status(&overview);
        assert!(text.contains("\nunhealthy backends: 1\n  web 10.0.2.21: down"), "{text}");
        assert!(text.contains("role, as expected:\n  db: 10.0.2.22, 10.0.2.23\noverrides"), "{text}");
    }
}
