//! The TLS server name (SNI) of an HTTPS health check.

use rustls_pki_types::ServerName;

/// Extracts the TLS server name from a Host header. Returns `None` if the header has no valid name.
pub fn server_name(host: &str) -> Option<ServerName<'static>> {
    let authority: http::uri::Authority = host.parse().ok()?;
    let name = authority.host().trim_start_matches('[').trim_end_matches(']');
    ServerName::try_from(name.to_owned()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_name_omits_the_port() {
        for (host, name) in [
            ("www.example.org", "www.example.org"),
            ("www.example.org:8443", "www.example.org"),
            ("192.0.2.1:443", "192.0.2.1"),
            ("[2001:db8::1]:443", "2001:db8::1"),
        ] {
            assert_eq!(server_name(host).map(|name| name.to_str().into_owned()).as_deref(), Some(name));
        }
        for host in ["", "a..b", "-", "a b", "x/y"] {
            assert_eq!(server_name(host), None, "{host}");
        }
    }
}
