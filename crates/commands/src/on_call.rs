//! `phalanx problems`, `events` and `top`.

use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use phalanx_admin::{ClusterProblems, EventKind, EventQuery, Services, TopQuery};

use crate::client::Request;
use crate::drain_wait::millis;
use crate::list_connections::TIMEOUT;
use crate::query::show_response;
use crate::{DaemonArgs, text};

/// The exit status of `phalanx problems` if there is a problem, or a member could not be asked.
const EXIT_PROBLEMS: u8 = 3;

/// The arguments of `phalanx events`.
#[derive(Debug, clap::Args)]
pub struct EventsArgs {
    /// List only the events of this last period, such as 12h, or since this UTC time, such as "2030-01-31 22:00:00".
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<SystemTime>,
    /// List only the events up to this long ago, such as 30m, or up to this UTC time, such as "2030-01-31 22:05:00".
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    until: Option<SystemTime>,
    /// List only these kinds, separated by commas: failover, leave, partition, member, backend, catalog, override, vip,
    /// problem, other.
    #[arg(long, value_delimiter = ',')]
    kind: Vec<EventKind>,
    /// List only the events about this service, its backends and their hosts.
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
    /// List only this many of the latest events, up to 2000.
    #[arg(long, value_name = "N", default_value_t = EventQuery::DEFAULT_LIMIT, value_parser = EventQuery::parse_limit)]
    limit: u32,
    #[command(flatten)]
    daemon: DaemonArgs,
}

/// The arguments of `phalanx top`.
#[derive(Debug, clap::Args)]
pub struct Top {
    /// Count only the connections of this service.
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
    /// Group IPv4 clients by this prefix length, such as 24.
    #[arg(long, value_name = "LENGTH", default_value_t = TopQuery::default().ipv4_prefix, value_parser = clap::value_parser!(u8).range(..=32))]
    ipv4_prefix: u8,
    /// Group IPv6 clients by this prefix length, such as 48.
    #[arg(long, value_name = "LENGTH", default_value_t = TopQuery::default().ipv6_prefix, value_parser = clap::value_parser!(u8).range(..=128))]
    ipv6_prefix: u8,
    /// List at most this many prefixes, up to 1000.
    #[arg(long, value_name = "N", default_value_t = TopQuery::default().limit, value_parser = clap::value_parser!(u32).range(1..=i64::from(TopQuery::MAX_LIMIT)))]
    limit: u32,
    #[command(flatten)]
    daemon: DaemonArgs,
}

fn parse_time(text: &str) -> Result<SystemTime, String> {
    let ago = |period: Duration| SystemTime::now().checked_sub(period).unwrap_or(SystemTime::UNIX_EPOCH);
    let time =
        humantime::parse_duration(text).map(ago).ok().or_else(|| humantime::parse_rfc3339_weak(text).ok());
    time.ok_or_else(|| "expected a period like 12h, or a UTC time like \"2030-01-31 22:00:00\"".to_owned())
}

pub(crate) async fn problems(daemon: &DaemonArgs) -> anyhow::Result<ExitCode> {
    let (printed, list): (_, ClusterProblems) =
        show_response(daemon, Request::get("/v1/problems?wait=true"), text::problems).await?;
    let is_well = list.problems.is_empty() && list.missing.is_empty();
    Ok(if is_well || printed != ExitCode::SUCCESS { printed } else { ExitCode::from(EXIT_PROBLEMS) })
}

pub(crate) async fn events(
    EventsArgs { since, until, kind, service, limit, daemon }: &EventsArgs,
) -> anyhow::Result<ExitCode> {
    let kinds: Vec<&str> = kind.iter().map(|kind| kind.as_str()).collect();
    anyhow::ensure!(
        since.zip(*until).is_none_or(|(since, until)| since <= until),
        "--until is earlier than --since, so no event can match"
    );
    let unix_ms = |time: SystemTime| millis(time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default());
    let request = Request::get("/v1/events").parameters([
        ("since_ms", since.map(|time| unix_ms(time).to_string())),
        // The table shows whole seconds, so the last second counts in full.
        ("until_ms", until.map(|time| (unix_ms(time) / 1000 * 1000 + 999).to_string())),
        ("kind", (!kinds.is_empty()).then(|| kinds.join(","))),
        ("service", service.clone()),
        ("limit", Some(limit.to_string())),
    ]);
    let limit = *limit as usize;
    let (printed, list) =
        show_response(daemon, request, |events, names| text::events(events, names, limit)).await?;
    // A service that was removed may still have events, so an unknown name is no error.
    if let Some(name) = service.as_ref().filter(|_| list.events.is_empty()) {
        let all = daemon.connection.for_query()?.call::<Services>(Request::get("/v1/services")).await;
        if all.is_ok_and(|all| all.services.iter().all(|one| one.name != *name)) {
            let name = phalanx_config::shown(name);
            crate::output::print_error(&format!(
                "warning: there is no service {name}; `phalanx services` lists them"
            ));
        }
    }
    Ok(printed)
}

pub(crate) async fn top(
    Top { service, ipv4_prefix, ipv6_prefix, limit, daemon }: &Top,
) -> anyhow::Result<ExitCode> {
    let request = Request::get("/v1/top").timeout(TIMEOUT).parameters([
        ("service", service.clone()),
        ("ipv4_prefix", Some(ipv4_prefix.to_string())),
        ("ipv6_prefix", Some(ipv6_prefix.to_string())),
        ("limit", Some(limit.to_string())),
    ]);
    Ok(show_response(daemon, request, |top, _| text::top(top)).await?.0)
}
