//! Combines a proxy's probe with a server's options to that server's health check.

use std::ops::RangeInclusive;
use std::time::Duration;

use phalanx_config::{CheckProtocol, HealthDefinition, OnFailure};

use super::probe::Probe;
use super::proxy::Proxy;
use super::server::Server;
use super::{Obstacle, values};
use crate::definition::duration;
use crate::notes::Notes;

/// HAProxy's defaults of `inter`, `rise` and `fall`.
const INTERVAL: Duration = Duration::from_secs(2);
const RISE: u32 = 2;
const FALL: u32 = 3;

const NOT_IN_FORCE: &str = "the check's connect rule overrides it, or the check has no TLS, in HAProxy too";

/// The valid values of `timeout`.
const TIMEOUTS: RangeInclusive<Duration> = Duration::from_millis(10)..=Duration::from_secs(60);

pub(super) fn of_server(
    server: &Server<'_>,
    proxy: &Proxy<'_>,
    Probe { settings: probe, connect, .. }: &Probe,
    notes: &mut Notes,
) -> Result<HealthDefinition, Obstacle> {
    let options = &server.options;
    let location = &server.line.location;
    let time = |name| options.get(name).map(|set| values::time(set.value, set.line)).transpose();
    let count = |name| options.get(name).map(|set| values::number(set.value, set.line)).transpose();
    let port = options.get("port").map(|set| values::port(set.value, set.line)).transpose()?;
    let tls = connect.tls || (options.has("check-ssl") && !connect.ignores_server);
    let server_sni =
        options.get("check-sni").filter(|_| !connect.ignores_server).map(|set| set.value.to_owned());
    let sni = connect.sni.clone().or(server_sni).filter(|_| tls);
    if let Some(set) = options.get("check-proto") {
        return Err(set.line.obstacle("its check uses another protocol than HTTP/1.1"));
    }
    if tls && verifies(server, proxy) {
        return Err(server.line.obstacle(
            "its check verifies the server's certificate, which needs a script check: if any certificate will do, write \
             `verify none` in a copy",
        ));
    }
    if tls {
        note_tls(server, probe, sni.as_deref(), notes)?;
    }
    let overridden = [
        ("port", connect.port.is_some()),
        ("check-ssl", !tls),
        ("check-sni", !tls || connect.ignores_server || connect.sni.is_some()),
    ];
    for (name, is_overridden) in overridden {
        if is_overridden && let Some(set) = options.get(name) {
            notes.harmless(&set.line.location, name, NOT_IN_FORCE);
        }
    }
    if !tls && connect.sni.is_some() {
        notes.harmless(location, "sni", NOT_IN_FORCE);
    }
    let interval = time("inter")?.unwrap_or(INTERVAL);
    let (timeout, connect_timeout) = time_limits(proxy, probe, interval);
    let intervals = Duration::from_millis(100)..=Duration::from_secs(600);
    let timeout = values::limited(timeout, TIMEOUTS, "the check's timeout", location, notes);
    let connect_timeout = connect_timeout.clamp(*TIMEOUTS.start(), timeout);
    let retry_interval = time("fastinter")?.unwrap_or(interval);
    let retry_interval =
        values::limited(retry_interval, intervals.clone(), "retry_interval", location, notes);
    let interval = values::limited(interval, intervals, "interval", location, notes);
    let mut check = HealthDefinition {
        port: connect.port.or(port),
        interval: Some(duration(interval)),
        retry_interval: (retry_interval != interval).then(|| duration(retry_interval)),
        timeout: Some(duration(timeout)),
        connect_timeout: (connect_timeout != timeout).then(|| duration(connect_timeout)),
        rise: Some(values::limited(count("rise")?.unwrap_or(RISE), 1..=100, "rise", location, notes)),
        fall: Some(values::limited(count("fall")?.unwrap_or(FALL), 1..=100, "fall", location, notes)),
        on_failure: on_failure(server, notes),
        ..probe.clone()
    };
    if tls && check.kind == CheckProtocol::Http {
        check.kind = CheckProtocol::Https;
        check.host = check.host.or(sni);
    }
    Ok(check)
}

/// Makes a silent server fail `check` no sooner than it does in HAProxy, for a service in which that failure ends connections.
///
/// HAProxy pauses after a check has timed out, while members count the interval from a check's start. The pauses become part
/// of the time limits, because a longer `retry_interval` would also delay the verdict on a server that replies.
pub(super) fn add_pauses(check: &mut HealthDefinition) {
    let time = |text: &Option<String>| humantime::parse_duration(text.as_ref()?).ok();
    let pause = time(&check.retry_interval).or_else(|| time(&check.interval));
    let (Some(pause), Some(timeout), Some(fall)) = (pause, time(&check.timeout), check.fall) else { return };
    let extended = |limit: Duration| {
        let until_down = limit * fall + pause * (fall - 1);
        // Checks that end within the interval already have a part of the pause between them.
        let limit = (until_down / fall).min(limit * fall).min(*TIMEOUTS.end());
        duration(Duration::from_millis(limit.as_micros().div_ceil(10_000) as u64 * 10))
    };
    check.connect_timeout = Some(extended(time(&check.connect_timeout).unwrap_or(timeout)));
    check.timeout = Some(extended(timeout));
}

fn only_connects(probe: &HealthDefinition) -> bool {
    *probe == HealthDefinition::default()
}

/// Returns the time limits of the whole check and of its connection: see `timeout check` in HAProxy's manual.
fn time_limits(proxy: &Proxy<'_>, probe: &HealthDefinition, interval: Duration) -> (Duration, Duration) {
    let Some(to_reply) = proxy.check_timeout else { return (interval, interval) };
    let to_connect = proxy.connect_timeout.map_or(interval, |timeout| timeout.min(interval));
    if only_connects(probe) {
        return (to_connect, to_connect);
    }
    // `timeout check` begins once the check is connected, which normally takes no time. With the sum of both limits, a
    // slow server would pass here although it fails in HAProxy.
    (to_reply, to_connect)
}

pub(super) fn on_failure(server: &Server<'_>, notes: &mut Notes) -> Option<OnFailure> {
    let setting = server.options.get("on-marked-down");
    if let Some(set) = setting {
        let why = "both ends get a RST, once all members find the backend unhealthy";
        notes.harmless(&set.line.location, "shutdown-sessions becomes on_failure", why);
    }
    setting.map(|_| OnFailure::Reset)
}

fn note_tls(
    server: &Server<'_>,
    probe: &HealthDefinition,
    sni: Option<&str>,
    notes: &mut Notes,
) -> Result<(), Obstacle> {
    let location = &server.line.location;
    match probe.kind {
        _ if only_connects(probe) => {
            notes.changed(location, "the check only connects, without a TLS handshake")
        }
        CheckProtocol::Http => {
            if let Some(set) = server.options.get("crt") {
                return Err(set
                    .line
                    .obstacle("its check has a client certificate, which needs a script check"));
            }
            if sni.zip(probe.host.as_deref()).is_some_and(|(sni, host)| !sni.eq_ignore_ascii_case(host)) {
                notes.changed(location, "the check's Host header is also its TLS server name");
            }
        }
        _ => {
            return Err(server
                .line
                .obstacle("its check has a dialogue over TLS, which needs a script check"));
        }
    }
    Ok(())
}

/// Returns true if HAProxy verifies the server's certificate. It does so by default, but only starts if it has a CA.
fn verifies(server: &Server<'_>, proxy: &Proxy<'_>) -> bool {
    match server.options.get("verify") {
        Some(set) => set.value != "none",
        None => server.options.has("ca-file") && !proxy.skips_verification,
    }
}
