//! Changes the service catalog and drains sites through a member's admin socket.

use std::io::Write as _;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use phalanx_admin::{EditResult, Order};

use super::metrics::read_response;

/// Longer than a member waits for lagging peers.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A request that changes the catalog.
#[derive(Clone, Debug)]
pub struct CatalogEdit {
    method: &'static str,
    path: String,
    toml: String,
}

impl CatalogEdit {
    /// Makes the catalog consist of these `[[service]]` sections, even if a removed service has connections.
    pub fn apply(toml: String) -> Self {
        Self { method: "POST", path: "/v1/services?prune=true&force=true".to_owned(), toml }
    }

    /// Adds a backend with these fields, or replaces its fields.
    pub fn put_backend(service: &str, backend: &str, toml: String) -> Self {
        Self { method: "PUT", path: format!("/v1/services/{service}/backends/{backend}"), toml }
    }

    /// Removes a backend.
    pub fn remove_backend(service: &str, backend: &str) -> Self {
        Self { method: "DELETE", ..Self::put_backend(service, backend, String::new()) }
    }

    /// Sends the request to a member, and waits for the result. A refusal is an error.
    pub fn send(&self, socket: &Path) -> Result<EditResult> {
        let Self { method, path, toml } = self;
        let body = request(socket, method, path, ("application/toml", toml))?;
        serde_json::from_str(&body).with_context(|| format!("invalid response to {method} {path}"))
    }
}

/// Drains a site for a length of time.
pub(crate) fn drain_site(socket: &Path, site: &str, length: Duration) -> Result<()> {
    let (site, for_ms) = (Some(site.to_owned()), Some(length.as_millis() as u64));
    let order = serde_json::to_string(&Order { site, for_ms, author: "lab".to_owned(), ..Order::default() })?;
    request(socket, "POST", "/v1/drain", ("application/json", &order)).map(drop)
}

/// Returns the body of a successful response.
fn request(socket: &Path, method: &str, path: &str, (kind, body): (&str, &str)) -> Result<String> {
    let mut stream =
        UnixStream::connect(socket).with_context(|| format!("cannot connect to {}", socket.display()))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let request = format!(
        "{method} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\
         Content-Type: {kind}\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes())?;
    let (status, body) = read_response(stream)?;
    ensure!(status == 200, "{method} {path} was refused with status {status}: {body}");
    Ok(body)
}
