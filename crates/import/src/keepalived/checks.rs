//! Reads the checkers of a real server.

use std::ops::RangeInclusive;
use std::time::Duration;

use super::statement::{Scope, Statement};
use super::{Reader, http_check, script_check};
use crate::ipvs::{self, Check, Probe};
use crate::notes::At;

/// All checkers. A backend has one check, so of several the first in this list is kept: it tests the most.
pub(super) const CHECKERS: &[&str] = &[
    "misc_check",
    "ssl_get",
    "http_get",
    "dns_check",
    "smtp_check",
    "tcp_check",
    "udp_check",
    "ping_check",
    "bfd_check",
    "file_check",
];

/// keepalived's defaults of `delay_loop` and `connect_timeout`.
const DELAY_LOOP: Duration = Duration::from_secs(60);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The valid values of `interval`, `timeout` and `fall`.
const INTERVALS: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(600);
const TIMEOUTS: RangeInclusive<Duration> = Duration::from_millis(10)..=Duration::from_secs(60);
const MAX_FALL: u32 = 100;

/// Reads the check of the real server that is innermost in `scope`.
pub(super) fn read(scope: Scope<'_>, reader: &mut Reader<'_>) -> Option<At<Check>> {
    let mut kept = None;
    for keyword in CHECKERS {
        for checker in scope.0[0].all(&[keyword]) {
            if kept.is_some() {
                reader.leave_out(checker, "a backend has only one check; a script check can combine several");
                continue;
            }
            match check(Scope(&[&[checker], scope.0].concat()), reader) {
                Ok(check) => kept = Some(checker.location.with(check)),
                Err(why) => reader.leave_out(checker, why),
            }
        }
    }
    kept
}

/// Reads the checker that is innermost in `scope`.
fn check(scope: Scope<'_>, reader: &mut Reader<'_>) -> Result<Check, &'static str> {
    let checker = scope.0[0];
    let (probe, retry, default_retries): (_, &[&str], _) = match checker.keyword.as_str() {
        "tcp_check" => (Probe::Tcp, &["retry"], 1),
        "smtp_check" => {
            reader.notes.changed(
                &checker.location,
                "SMTP_CHECK becomes a TCP check, which does not read the greeting",
            );
            (Probe::Tcp, &["retry"], 1)
        }
        "http_get" | "ssl_get" => (http_check::probe(scope, reader), &["retry", "nb_get_retry"], 1),
        "dns_check" => {
            let name = reader.name(checker.last(&["name"])).map(|at| at.value);
            let record_type = reader.name(checker.last(&["type"])).map(|at| at.value.to_ascii_uppercase());
            (Probe::Dns { name, record_type }, &["retry"], 3)
        }
        "misc_check" => (script_check::probe(checker, reader)?, &["retry"], 0),
        _ => return Err("Phalanx has no such check; use a script check"),
    };
    let interval = timer(scope.get(&["delay_loop"]), &INTERVALS, reader).unwrap_or_else(|| {
        reader
            .notes
            .review(&checker.location, "the check runs only every 60 s, which is keepalived's default");
        DELAY_LOOP
    });
    let retries =
        reader.value(scope.get(retry), "a number", ipvs::parse_number).map_or(default_retries, |at| {
            if at.value >= MAX_FALL {
                reader
                    .notes
                    .changed(&at.location, format!("a backend is unhealthy after {MAX_FALL} failures"));
            }
            at.value.min(MAX_FALL - 1)
        });
    let mut check =
        Check { probe, address: None, port: None, interval, timeout: CONNECT_TIMEOUT, fall: retries + 1 };
    if matches!(check.probe, Probe::Script(_)) {
        let timeout = timer(checker.last(&["misc_timeout"]), &TIMEOUTS, reader);
        check.timeout = timeout.unwrap_or(interval.min(*TIMEOUTS.end()));
        return Ok(check);
    }
    // Old versions have the destination of an SMTP_CHECK in a block.
    let host = (checker.keyword == "smtp_check").then(|| checker.last(&["host"])).flatten();
    let blocks = [host.as_slice(), scope.0].concat();
    let own = Scope(&blocks[..=usize::from(host.is_some())]);
    check.address =
        reader.value(own.get(&["connect_ip"]), "an IP address", ipvs::parse_address).map(|at| at.value);
    let port = |word: &str| word.parse().ok().filter(|port| *port != 0);
    check.port = reader.value(own.get(&["connect_port"]), "a port", port).map(|at| at.value);
    let timeout = timer(Scope(&blocks).get(&["connect_timeout"]), &TIMEOUTS, reader);
    check.timeout = timeout.unwrap_or(CONNECT_TIMEOUT);
    Ok(check)
}

/// Reads a number of seconds, and limits it to `range`.
fn timer(
    statement: Option<&Statement>,
    range: &RangeInclusive<Duration>,
    reader: &mut Reader<'_>,
) -> Option<Duration> {
    let At { value: written, location } = reader.value(statement, "a number of seconds", |word| {
        let seconds: f64 = word.parse().ok().filter(|seconds: &f64| seconds.is_finite() && *seconds > 0.0)?;
        Some(Duration::from_millis((seconds * 1000.0).round() as u64))
    })?;
    let limited = written.clamp(*range.start(), *range.end());
    if limited != written {
        reader.notes.changed(
            &location,
            format!("the time becomes {}, the limit", humantime::format_duration(limited)),
        );
    }
    Some(limited)
}
