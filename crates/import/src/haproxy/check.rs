//! Combines a proxy's probe with a server's options to that server's health check.

use std::rc::Rc;
use std::time::Duration;

use phalanx_config::DatabaseRole;

use super::probe::{Connect, Probe, Reply};
use super::proxy::Proxy;
use super::server::Server;
use super::{Obstacle, values};
use crate::notes::Notes;

/// HAProxy's defaults of `inter`, `rise` and `fall`.
const INTERVAL: Duration = Duration::from_secs(2);
const RISE: u32 = 2;
const FALL: u32 = 3;

const NOT_IN_FORCE: &str = "the check's connect rule overrides it, or the check has no TLS, in HAProxy too";

/// The port of Patroni's REST API, on which `/` passes only on the primary.
const PATRONI_PORT: u16 = 8008;

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Check {
    pub(crate) probe: Rc<Probe>,
    pub(crate) tls: bool,
    /// The TLS server name, which is used unless the probe has a host.
    pub(crate) sni: Option<String>,
    /// `None` stands for the backend's port.
    pub(crate) port: Option<u16>,
    pub(crate) interval: Duration,
    pub(crate) retry_interval: Duration,
    pub(crate) timeout: Duration,
    /// At most `timeout`.
    pub(crate) connect_timeout: Duration,
    pub(crate) rise: u32,
    pub(crate) fall: u32,
    pub(crate) ends_connections: bool,
}

pub(super) fn of_server(
    server: &Server<'_>,
    proxy: &Proxy<'_>,
    (probe, connect): &(Rc<Probe>, Connect),
    notes: &mut Notes,
) -> Result<Check, Obstacle> {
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
    let timeouts = Duration::from_millis(10)..=Duration::from_secs(60);
    let timeout = values::limited(timeout, timeouts.clone(), "the check's timeout", location, notes);
    Ok(Check {
        probe: Rc::clone(probe),
        tls,
        sni,
        port: connect.port.or(port),
        interval: values::limited(interval, intervals.clone(), "interval", location, notes),
        retry_interval: values::limited(
            time("fastinter")?.unwrap_or(interval),
            intervals,
            "retry_interval",
            location,
            notes,
        ),
        timeout,
        connect_timeout: connect_timeout.clamp(*timeouts.start(), timeout),
        rise: values::limited(count("rise")?.unwrap_or(RISE), 1..=100, "rise", location, notes),
        fall: values::limited(count("fall")?.unwrap_or(FALL), 1..=100, "fall", location, notes),
        ends_connections: ends_connections(server, notes),
    })
}

/// Returns the time limits of the whole check and of its connection: see `timeout check` in HAProxy's manual.
fn time_limits(proxy: &Proxy<'_>, probe: &Probe, interval: Duration) -> (Duration, Duration) {
    let Some(to_reply) = proxy.check_timeout else { return (interval, interval) };
    let to_connect = proxy.connect_timeout.map_or(interval, |timeout| timeout.min(interval));
    if *probe == Probe::Tcp {
        return (to_connect, to_connect);
    }
    // `timeout check` begins once the check is connected, which normally takes no time. With the sum of both limits, a
    // slow server would pass here although it fails in HAProxy.
    (to_reply, to_connect)
}

pub(super) fn ends_connections(server: &Server<'_>, notes: &mut Notes) -> bool {
    let setting = server.options.get("on-marked-down");
    if let Some(set) = setting {
        let why = "both ends get a RST, once all members find the backend unhealthy";
        notes.harmless(&set.line.location, "shutdown-sessions becomes on_failure", why);
    }
    setting.is_some()
}

fn note_tls(
    server: &Server<'_>,
    probe: &Probe,
    sni: Option<&str>,
    notes: &mut Notes,
) -> Result<(), Obstacle> {
    let location = &server.line.location;
    match probe {
        Probe::Tcp => notes.changed(location, "the check only connects, without a TLS handshake"),
        Probe::Http(http) => {
            if let Some(set) = server.options.get("crt") {
                return Err(set
                    .line
                    .obstacle("its check has a client certificate, which needs a script check"));
            }
            if server.options.get("verify").is_none_or(|set| set.value != "none") {
                notes.changed(location, "the check does not verify the server's certificate");
            }
            if sni.zip(http.host.as_deref()).is_some_and(|(sni, host)| !sni.eq_ignore_ascii_case(host)) {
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

impl Check {
    /// Returns the role that the check selects, if it is a well-known one of Patroni or Redis.
    pub(super) fn role(&self) -> Option<DatabaseRole> {
        match &*self.probe {
            Probe::Http(http) => match http.path.split('?').next()? {
                "/primary" | "/master" | "/leader" | "/read-write" => Some(DatabaseRole::Primary),
                "/" if self.port == Some(PATRONI_PORT) => Some(DatabaseRole::Primary),
                "/replica" => Some(DatabaseRole::Replica),
                "/sync"
                | "/synchronous"
                | "/async"
                | "/asynchronous"
                | "/quorum"
                | "/read-only-sync"
                | "/read-only-synchronous"
                | "/read-only-quorum"
                | "/standby-leader" => Some(DatabaseRole::Optional),
                _ => None,
            },
            Probe::Exchange { expect: Reply::Contains(text) | Reply::Both { text, .. }, .. } => {
                match text.trim() {
                    "role:master" => Some(DatabaseRole::Primary),
                    "role:slave" => Some(DatabaseRole::Replica),
                    _ => None,
                }
            }
            _ => None,
        }
    }
}
