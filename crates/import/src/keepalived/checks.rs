//! Reads the checkers of a real server.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use phalanx_config::{CheckProtocol, HealthDefinition, OnFailure};

use super::http_check::Urls;
use super::statement::{CHECKERS, Scope, Statement};
use super::{Reader, Unconverted, defaults, http_check, leading_number, script_check, udp_check, unused};
use crate::definition::duration;
use crate::ipvs::{self, Check, Frontend, RealServer, VirtualServer};
use crate::notes::At;

/// The valid values of `interval`, `timeout` and `fall`.
pub(super) const INTERVALS: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(600);
pub(super) const TIMEOUTS: RangeInclusive<Duration> = Duration::from_millis(10)..=Duration::from_secs(60);
pub(super) const MAX_FALL: u32 = 100;

/// Reads the check of `found`, which comes from the block `real` in the block `outer` of `server`.
///
/// A backend has one check, so all other checkers must only show that the server is alive.
pub(super) fn read(
    found: &RealServer,
    real: &Statement,
    outer: &Statement,
    server: &mut VirtualServer,
    reader: &mut Reader<'_>,
) -> Option<At<Check>> {
    let own_port = match server.frontends[..] {
        [At { value: Frontend::Socket(_, port), .. }] if found.port == 0 => port,
        _ => found.port,
    };
    let mut checkers: Vec<&Statement> =
        CHECKERS.iter().flat_map(|keyword| real.all(&[keyword]).collect::<Vec<_>>()).collect();
    checkers.sort_by_cached_key(|checker| only_shows_life(checker, found.address, own_port));
    let is_alone = outer
        .children()
        .iter()
        .filter(|child| child.is_real_server() || child.keyword == "sorry_server")
        .nth(1)
        .is_none();
    let mut kept: Option<At<Check>> = None;
    let mut lost = None;
    for checker in checkers {
        // If the kept check passes, its port is open.
        let kept_port = kept.as_ref().and_then(|check| check.value.settings.port);
        let is_dispensable =
            [own_port].into_iter().chain(kept_port).any(|port| only_shows_life(checker, found.address, port));
        let urls = Urls { is_on_own_port: connects_to(checker, found.address, own_port), is_alone };
        let result = match kept {
            None => check([checker, real, outer], urls, reader),
            Some(_) => Err("a backend has only one check; a script check can combine several".into()),
        };
        match result {
            Ok(check) => {
                if checker.keyword == "misc_check"
                    && server.scheduler.value == "fo"
                    && let Some(line) = checker.last(&["misc_dynamic"])
                {
                    reader
                        .obstruct(line, "the script's weights choose the server, and a check sets no weight");
                }
                kept = Some(checker.location.with(check));
            }
            Err(Unconverted::Ignored(why)) => reader.leave_out(checker, why),
            Err(Unconverted::Lost(why)) if is_dispensable => {
                lost = Some(checker.obstacle(why));
                reader.leave_out(checker, why);
            }
            Err(Unconverted::Lost(why)) => reader.obstruct(checker, why),
        }
    }
    if kept.is_none() {
        server.lost_check = server.lost_check.take().or(lost);
    }
    kept
}

/// Returns true if a checker cannot tell a role of the server at this address and port.
fn only_shows_life(checker: &Statement, address: IpAddr, port: u16) -> bool {
    let expects_bytes = |child: &Statement| child.keyword == "require_reply" && child.peek(1).is_some();
    let is_plain = match checker.keyword.as_str() {
        "tcp_check" | "smtp_check" | "dns_check" | "ping_check" | "bfd_check" => true,
        "udp_check" => !checker.children().iter().any(expects_bytes),
        "http_get" | "ssl_get" => {
            checker.children().iter().filter(|child| child.keyword == "url").all(http_check::is_front_page)
        }
        _ => false,
    };
    // Another port may be open only on a primary.
    is_plain && connects_to(checker, address, port)
}

fn connects_to(checker: &Statement, address: IpAddr, port: u16) -> bool {
    checker.children().iter().all(|child| match child.keyword.as_str() {
        "connect_ip" => child.peek(1).and_then(ipvs::parse_address).is_none_or(|written| written == address),
        "connect_port" => child.peek(1).and_then(leading_number::<u16>).is_none_or(|written| written == port),
        _ => true,
    })
}

/// Reads a checker, which inherits from its real server and its virtual server.
fn check(blocks: [&Statement; 3], urls: Urls, reader: &mut Reader<'_>) -> Result<Check, Unconverted> {
    let ([checker, real, server], scope) = (blocks, Scope(&blocks));
    let probe = probe(scope, urls, reader)?;
    let interval = match seconds(scope, "delay_loop", reader) {
        Some(at) => limited(&at, "interval", &INTERVALS, reader),
        None => {
            reader.notes.harmless(
                &checker.location,
                "no delay_loop",
                "checks run only every 60 s, as before",
            );
            defaults::DELAY_LOOP
        }
    };
    let fall = retries(blocks, reader) + 1;
    let delay = time(scope, "delay_before_retry", Duration::ZERO, reader);
    let retry_interval = match delay {
        _ if fall == 1 => interval,
        Some(at) => limited(&at, "retry_interval", &INTERVALS, reader),
        None => defaults::delay_before_retry(&checker.keyword, interval),
    };
    let (mut address, mut port) = (None, None);
    let timeout = if probe.kind == CheckProtocol::Script {
        // 0 stands for the default, which is the virtual server's delay_loop even if the checker has its own.
        let own = time(Scope(&[checker]), "misc_timeout", Duration::ZERO, reader);
        own.filter(|at| !at.value.is_zero())
            .or_else(|| seconds(Scope(&[server]), "delay_loop", reader))
            .map_or(defaults::DELAY_LOOP, |at| limited(&at, "timeout", &TIMEOUTS, reader))
    } else {
        // Old versions have the destination of an SMTP_CHECK in a block. keepalived checks each of several.
        let mut hosts = checker.all(if checker.keyword == "smtp_check" { &["host"] } else { &[] });
        let own: Vec<&Statement> = hosts.next().into_iter().chain([checker]).collect();
        hosts.for_each(|other| reader.leave_out(other, "a check connects only to the first host"));
        address = reader.setting(Scope(&own), &["connect_ip"], "an IP address", ipvs::parse_address);
        let parse_port = |word: &str| leading_number(word).filter(|port: &u16| *port != 0);
        port = reader.setting(Scope(&own), &["connect_port"], "a port", parse_port);
        seconds(Scope(&[&own[..], &[real, server]].concat()), "connect_timeout", reader)
            .map_or(defaults::CONNECT_TIMEOUT, |at| limited(&at, "timeout", &TIMEOUTS, reader))
    };
    let settings = HealthDefinition {
        port: port.map(|at| at.value),
        interval: Some(duration(interval)),
        retry_interval: (retry_interval != interval).then(|| duration(retry_interval)),
        timeout: Some(duration(timeout)),
        // keepalived restores a real server after one success.
        rise: Some(1),
        fall: Some(fall),
        // A real server that is removed from IPVS has connections that carry nothing more.
        on_failure: (!is_inhibited(real, server, reader)).then_some(OnFailure::Reset),
        ..probe
    };
    Ok(Check { address: address.map(|at| at.value), settings })
}

/// Returns a check's kind, its request and the expected reply.
fn probe(scope: Scope<'_>, urls: Urls, reader: &mut Reader<'_>) -> Result<HealthDefinition, Unconverted> {
    let checker = scope.0[0];
    match checker.keyword.as_str() {
        "tcp_check" => Ok(HealthDefinition::default()),
        "smtp_check" => {
            let what = "SMTP_CHECK becomes a TCP check that waits for the greeting 220, but sends neither HELO nor QUIT";
            reader.notes.changed(&checker.location, what);
            Ok(HealthDefinition { expect: Some(ipvs::SMTP_GREETING.to_owned()), ..Default::default() })
        }
        "udp_check" => Ok(udp_check::probe(checker, reader)?),
        "http_get" | "ssl_get" => http_check::probe(scope, urls, reader),
        "dns_check" => {
            let query_name = reader.name(checker.first(&["name"])).map(|at| at.value);
            let written = reader
                .name(checker.last(&["type"]))
                .map(|at| toml::Value::from(at.value.to_ascii_uppercase()));
            let query_type = written
                .map(toml::Value::try_into)
                .transpose()
                .map_err(|_| "a check cannot query this record type")?;
            Ok(HealthDefinition { kind: CheckProtocol::Dns, query_name, query_type, ..Default::default() })
        }
        "misc_check" => script_check::probe(checker, reader),
        _ => Err("Phalanx has no such check; use a script check".into()),
    }
}

fn retries([checker, real, server]: [&Statement; 3], reader: &mut Reader<'_>) -> u32 {
    let is_http = ["http_get", "ssl_get"].contains(&&*checker.keyword);
    let keywords: &[&str] = if is_http { &["retry", "nb_get_retry"] } else { &["retry"] };
    // Only a checker may have `retry 0`.
    let positive = |word: &str| leading_number(word).filter(|retries: &u32| *retries > 0);
    let written = reader
        .setting(Scope(&[checker]), keywords, "a number", leading_number)
        .or_else(|| reader.setting(Scope(&[real, server]), &["retry"], "a number above 0", positive));
    let Some(At { value: retries, location }) = written else { return defaults::retry(&checker.keyword) };
    if retries >= MAX_FALL {
        reader.notes.changed(&location, format!("a backend is unhealthy after {MAX_FALL} failures"));
    }
    retries.min(MAX_FALL - 1)
}

/// Returns true if keepalived gives a failed real server weight 0 instead of removing it.
fn is_inhibited(real: &Statement, server: &Statement, reader: &mut Reader<'_>) -> bool {
    const KEYWORD: &[&str] = &["inhibit_on_failure"];
    let own =
        reader.setting_with(Scope(&[real]), KEYWORD, "on or off", |statement| match statement.argument(0) {
            None | Some("on" | "true" | "yes") => Some(true),
            Some("off" | "false" | "no") => Some(false),
            Some(_) => None,
        });
    // In a virtual server the keyword takes no argument, so even `off` switches it on.
    own.map_or_else(|| server.last(KEYWORD).is_some(), |at| at.value)
}

/// Reads a time that cannot be 0.
pub(super) fn seconds(scope: Scope<'_>, keyword: &str, reader: &mut Reader<'_>) -> Option<At<Duration>> {
    time(scope, keyword, Duration::from_micros(1), reader)
}

fn time(scope: Scope<'_>, keyword: &str, least: Duration, reader: &mut Reader<'_>) -> Option<At<Duration>> {
    let expected = if least.is_zero() { "a number of seconds" } else { "a number of seconds above 0" };
    let At { value: (time, has_unit), location } = reader.setting(scope, &[keyword], expected, |word| {
        let time = Duration::from_millis((leading_number::<f64>(word)? * 1000.0).round() as u64);
        (time >= least).then_some((time, word.parse::<f64>().is_err()))
    })?;
    if has_unit {
        // keepalived 2.2.7 reads `4s` as 4 µs.
        reader.notes.review(&location, unused::MISSPELLED);
    }
    Some(location.with(time))
}

/// Limits a time to the `range` of its `field`.
pub(super) fn limited(
    written: &At<Duration>,
    field: &str,
    range: &RangeInclusive<Duration>,
    reader: &mut Reader<'_>,
) -> Duration {
    let time = written.value.clamp(*range.start(), *range.end());
    if time != written.value {
        let what = format!("{field} becomes {}, the limit", humantime::format_duration(time));
        reader.notes.changed(&written.location, what);
    }
    time
}
