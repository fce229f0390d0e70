//! Parses and resolves the value of `--admin`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs as _};

use anyhow::{Context as _, ensure};
use phalanx_config::{ADMIN_PORT, shown};

/// The TCP listener of a daemon.
#[derive(Debug)]
pub(crate) struct AdminUrl {
    /// The addresses to try, in order. There is at least one.
    pub(crate) addresses: Vec<SocketAddr>,
    /// For HTTPS, the host and port. The certificate must name the host.
    pub(crate) https: Option<(String, u16)>,
}

impl AdminUrl {
    /// Resolves `admin`, which may be `localhost:7980`, `127.0.0.1` or a URL. The default port is the admin API's.
    pub(crate) fn resolve(admin: &str) -> anyhow::Result<Self> {
        let expected = || {
            format!(
                "--admin {}: expected an address with a port, like 127.0.0.1:{ADMIN_PORT}, or an https:// URL without a path",
                shown(admin)
            )
        };
        let https = without_scheme(admin, "https://");
        let bare = https.or_else(|| without_scheme(admin, "http://")).unwrap_or(admin.trim());
        let bare = bare.trim_end_matches('/');
        let (host, port) = match (bare.trim_matches(['[', ']']).parse::<IpAddr>(), bare.rsplit_once(':')) {
            (Ok(ip), _) => (ip.to_string(), ADMIN_PORT),
            // An empty environment variable counts as unset.
            _ if bare.is_empty() && https.is_none() => (Ipv4Addr::LOCALHOST.to_string(), ADMIN_PORT),
            (_, Some((host, port))) => {
                (host.trim_matches(['[', ']']).to_owned(), port.parse().with_context(expected)?)
            }
            (_, None) => (bare.to_owned(), ADMIN_PORT),
        };
        ensure!(!host.is_empty() && !host.contains(['/', '@']), expected());
        let unresolved = || format!("--admin {}: the name does not resolve to an address", shown(admin));
        let addresses: Vec<SocketAddr> = (&*host, port).to_socket_addrs().with_context(unresolved)?.collect();
        ensure!(!addresses.is_empty(), unresolved());
        Ok(Self { addresses, https: https.map(|_| (host, port)) })
    }

    /// Returns true if `admin` is an HTTPS URL.
    pub(crate) fn is_https(admin: &str) -> bool {
        without_scheme(admin, "https://").is_some()
    }

    /// Returns true if requests are encrypted or stay on this host.
    pub(crate) fn is_confidential(&self) -> bool {
        self.https.is_some() || self.addresses.iter().all(|address| address.ip().to_canonical().is_loopback())
    }
}

/// Strips a scheme, which is case-insensitive (RFC 3986 §3.1).
fn without_scheme<'a>(url: &'a str, scheme: &str) -> Option<&'a str> {
    let (start, rest) = url.trim().split_at_checked(scheme.len())?;
    start.eq_ignore_ascii_case(scheme).then_some(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn admin_accepts_name_address_and_url() {
        let home: SocketAddr = "127.0.0.1:7980".parse().unwrap();
        for admin in
            ["localhost:7980", "localhost", "127.0.0.1", "127.0.0.1:7980", "http://127.0.0.1:7980/", ""]
        {
            let url = AdminUrl::resolve(admin).unwrap();
            assert!(url.addresses.contains(&home) && url.https.is_none(), "{admin:?}");
        }
        assert_eq!(AdminUrl::resolve("[::1]").unwrap().addresses, ["[::1]:7980".parse().unwrap()]);
        for (admin, host, port) in [
            ("https://localhost", "localhost", 7980),
            (" HTTPS://127.0.0.1:443/", "127.0.0.1", 443),
            ("https://[::1]:8443", "::1", 8443),
        ] {
            assert_eq!(AdminUrl::resolve(admin).unwrap().https, Some((host.to_owned(), port)));
        }
        for admin in
            ["127.0.0.1:port", "https://", "https://localhost/v1", "https://me@localhost", "ftp://localhost"]
        {
            let error = AdminUrl::resolve(admin).unwrap_err().to_string();
            assert!(error.contains("like 127.0.0.1:7980"), "{error}");
        }
    }

    #[test]
    fn only_tls_and_loopback_are_confidential() {
        for (admin, expected) in [
            ("127.0.0.1", true),
            ("[::1]:80", true),
            ("https://192.0.2.1", true),
            ("192.0.2.1", false),
            ("http://[2001:db8::1]:7980", false),
        ] {
            assert_eq!(AdminUrl::resolve(admin).unwrap().is_confidential(), expected, "{admin}");
        }
    }
}
