//! The output of `phalanx problems`, `events` and `top`.

use std::fmt::Write as _;
use std::time::{Duration, SystemTime};

use phalanx_admin::{
    ChangeLevel, ClusterProblem, ClusterProblems, Events, MemberNames, ProblemSeverity, TopClients,
};
use phalanx_config::counted;

use super::repeated_events::without_repetitions;
use super::{columns, now_ms, rough_duration};

/// Formats each problem with its remedy.
pub(crate) fn problems(list: &ClusterProblems, names: &MemberNames) -> String {
    let mut out = String::new();
    for problem in list.shown() {
        let (heading, ClusterProblem { detail, remedy, .. }) =
            (problem_heading(problem, names, now_ms()), problem);
        let _ = writeln!(out, "{heading}\n  {detail}\n  remedy: {remedy}\n");
    }
    let _ = writeln!(out, "{}", problem_count(list, names));
    out
}

/// Formats a problem's severity, code, age and members.
pub(super) fn problem_heading(problem: &ClusterProblem, names: &MemberNames, now_ms: u64) -> String {
    let severity = if problem.severity == ProblemSeverity::Critical { "CRITICAL" } else { "warning" };
    let age = rough_duration(now_ms.saturating_sub(problem.since_ms));
    format!("{severity} {}, for {age}, on {}", problem.code, members(&problem.seen_by, names))
}

/// Sums the problems up, and names the members whose problems are unknown.
pub(super) fn problem_count(list: &ClusterProblems, names: &MemberNames) -> String {
    let critical = list.shown().filter(|problem| problem.severity == ProblemSeverity::Critical).count();
    let count = match (list.shown().count(), critical) {
        (0, _) => "no problems".to_owned(),
        (all, 0) => counted(all, "problem", "problems"),
        (all, _) => format!("{}, {critical} CRITICAL", counted(all, "problem", "problems")),
    };
    if list.missing.is_empty() {
        count
    } else {
        format!("{count}, but {} could not be asked", members(&list.missing, names))
    }
}

/// Formats the events as a table. `limit` is the number that was requested.
pub(crate) fn events(list: &Events, names: &MemberNames, limit: usize) -> String {
    let mut rows = vec![["time (UTC)", "level", "kind", "seen by", "event"].map(str::to_owned).to_vec()];
    for event in without_repetitions(&list.events) {
        let time = SystemTime::UNIX_EPOCH + Duration::from_millis(event.at_ms.min(MAX_TIME_MS));
        let level = match event.level {
            ChangeLevel::Info => "info",
            ChangeLevel::Warning => "warning",
            ChangeLevel::Error => "error",
        };
        let seen_by = match event.seen_by[..] {
            [one] => names.label(one),
            _ => format!("{} members", event.seen_by.len()),
        };
        let time = humantime::format_rfc3339_seconds(time).to_string().replace('T', " ").replace('Z', "");
        let mark = if event.severity == Some(ProblemSeverity::Critical) { "CRITICAL: " } else { "" };
        let text = format!("{mark}{}", event.text);
        rows.push(vec![time, level.to_owned(), event.kind.as_str().to_owned(), seen_by, text]);
    }
    let mut out = if list.events.is_empty() { "no events\n".to_owned() } else { columns(&rows) };
    if list.events.len() >= limit {
        let _ = writeln!(
            out,
            "these are the latest {limit}; use --until, --kind, --service or --limit to see earlier ones"
        );
    }
    if !list.missing.is_empty() {
        let _ = writeln!(out, "warning: {} could not be asked", members(&list.missing, names));
    }
    out
}

/// The last time that RFC 3339 can express.
const MAX_TIME_MS: u64 = 253_402_300_799_000;

/// Formats the largest prefixes as a table.
pub(crate) fn top(top: &TopClients) -> String {
    let head = ["client", "connections", "share", "established", "half-open", "closed"];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    for client in &top.clients {
        let (prefix, counts) = (client.prefix, [client.established, client.half_open, client.closed]);
        let all: u64 = counts.iter().sum();
        let name = if prefix.prefix_len() == prefix.max_prefix_len() {
            prefix.addr().to_string()
        } else {
            prefix.to_string()
        };
        let share = format!("{:.0}%", 100.0 * all as f64 / top.connections.max(1) as f64);
        rows.push(
            [name, all.to_string(), share].into_iter().chain(counts.map(|count| count.to_string())).collect(),
        );
    }
    let mut out = if top.clients.is_empty() { String::new() } else { columns(&rows) };
    let _ = writeln!(out, "{} in all", counted(top.connections as usize, "connection", "connections"));
    if top.approximate {
        out += "warning: there are so many clients that the counts may be too low; group them by a shorter prefix\n";
    }
    for warning in &top.coverage.warnings {
        let _ = writeln!(out, "warning: {warning}");
    }
    out
}

pub(super) fn members(ids: &[u32], names: &MemberNames) -> String {
    let labels: Vec<String> = ids.iter().map(|id| names.label(*id)).collect();
    format!("member{} {}", if ids.len() == 1 { "" } else { "s" }, labels.join(", "))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use phalanx_admin::{AdminSource as _, EventQuery, Freshness, TopQuery};
    use phalanx_testkit::admin::Fake;

    use super::*;

    #[tokio::test]
    async fn lists_name_members_and_say_what_they_lack() {
        let (source, names) = (Arc::new(Fake { ready: true }), [(1, "lb1")].into_iter().collect());
        let mut list = Arc::clone(&source).problems(Freshness::Current).await;
        let text = problems(&list, &names);
        assert!(
            text.starts_with("warning member_down, for ") && text.contains(", on members lb1, 3\n"),
            "{text}"
        );
        assert!(text.contains("\n  remedy: Restart it") && text.ends_with("\n1 problem\n"), "{text}");
        (list.problems, list.missing) = (Vec::new(), vec![3]);
        assert_eq!(problems(&list, &names), "no problems, but member 3 could not be asked\n");

        let text = events(&Arc::clone(&source).events(EventQuery::default()).await, &names, 100);
        assert!(
            text.ends_with("\n2025-12-20 01:05:28  warning  failover  lb1      member 2 failed\n"),
            "{text}"
        );
        let text = top(&source.top(TopQuery::default()).await.unwrap());
        assert!(text.contains("\n198.51.100.7  43           50%    5            1          37\n"), "{text}");
    }
}
