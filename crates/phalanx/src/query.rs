//! The read-only commands, such as `phalanx status`: queries a daemon's admin API.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs as _};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use phalanx_admin::ErrorBody;
use serde::de::DeserializeOwned;

use phalanx_config::shown;
use phalanx_health::http;

/// The request timeout. A daemon that has to query its peers responds within a few seconds.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The default port of the admin API.
const PORT: u16 = phalanx_config::ADMIN_PORT;

/// Resolves `admin`, which may be `localhost:7980`, `127.0.0.1` or a URL copied from a browser.
pub(crate) fn sockets(admin: &str) -> anyhow::Result<Vec<SocketAddr>> {
    let bare = admin.trim().trim_start_matches("http://").trim_end_matches('/');
    if let Ok(ip) = bare.trim_matches(['[', ']']).parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(ip, PORT)]);
    }
    let named = match bare {
        // An empty environment variable counts as unset.
        "" => (&*IpAddr::V4(Ipv4Addr::LOCALHOST).to_string(), PORT).to_socket_addrs(),
        _ if bare.contains(':') => bare.to_socket_addrs(),
        _ => (bare, PORT).to_socket_addrs(),
    };
    let found: Vec<SocketAddr> = named
        .with_context(|| {
            format!("--admin {}: expected an address with a port, like 127.0.0.1:{PORT}", shown(admin))
        })?
        .collect();
    ensure!(!found.is_empty(), "--admin {}: the name does not resolve to an address", shown(admin));
    Ok(found)
}

/// GETs `path`, and returns the response as JSON or formatted by `table`.
pub(crate) fn ask<T: DeserializeOwned>(
    admin: &str,
    path: &str,
    json: bool,
    table: fn(&T) -> String,
) -> anyhow::Result<String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let sockets = sockets(admin)?;
    // Try each address: a name may also resolve to an IPv6 address on which the daemon does not listen.
    let asked = runtime.block_on(async {
        let mut answer = Err(std::io::ErrorKind::NotFound.into());
        for socket in &sockets {
            answer = http::get_from(*socket, path, TIMEOUT).await;
            if answer.is_ok() {
                break;
            }
        }
        answer
    });
    let admin = if admin.trim().is_empty() { sockets[0].to_string() } else { shown(admin) };
    let (status, body) = asked.with_context(|| {
        format!(
            "cannot reach the daemon at {admin} (is it running, and does --admin match its admin.listen?)"
        )
    })?;
    if status != 200 {
        let api_error = serde_json::from_slice::<ErrorBody>(&body).map(|body| body.error);
        ensure!(
            status != 404 || api_error.is_err(),
            "the daemon at {admin} is too old for this command: restart it to run the installed version"
        );
        bail!(
            "{}",
            api_error.unwrap_or_else(|_| format!(
                "{admin} returned HTTP status {status}: check that it is a Phalanx \
                admin API"
            ))
        );
    }
    let unread = || format!("cannot parse the response from {admin} (is it the same version of Phalanx?)");
    let answer: T = serde_json::from_slice(&body).with_context(unread)?;
    if json {
        let value: serde_json::Value = serde_json::from_slice(&body).with_context(unread)?;
        Ok(format!("{}\n", serde_json::to_string_pretty(&value)?))
    } else {
        Ok(table(&answer))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreachable_daemon_gives_actionable_error() {
        // A listener that is dropped at once leaves a port where nobody listens.
        let address = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let error =
            ask(&address.to_string(), "/v1/members", false, phalanx_admin::text::members).unwrap_err();
        assert!(error.to_string().contains("is it running"), "{error}");
    }

    #[test]
    fn admin_accepts_name_address_and_url() {
        let home: SocketAddr = "127.0.0.1:7980".parse().unwrap();
        for admin in
            ["localhost:7980", "localhost", "127.0.0.1", "127.0.0.1:7980", "http://127.0.0.1:7980/", ""]
        {
            assert!(sockets(admin).unwrap().contains(&home), "{admin:?}");
        }
        assert_eq!(sockets("[::1]").unwrap(), ["[::1]:7980".parse().unwrap()]);
        let error = sockets("127.0.0.1:port").unwrap_err().to_string();
        assert!(error.contains("like 127.0.0.1:7980"), "{error}");
    }
}
