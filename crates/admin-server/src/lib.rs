//! Serves the admin API and the web page (`page/`) on a dedicated thread.
//!
//! Routers stop using a member that does not answer `/healthz`, so that response must not wait for other work, such as
//! a long reload or a scan of a million flows. This thread only accepts connections and answers requests. The
//! [`AdminSource`] runs slow queries on the blocking pool.
//!
//! | listener | serves |
//! |---|---|
//! | Unix socket | everything |
//! | TCP without TLS | reading |
//! | TCP with TLS | reading over HTTPS, and `/healthz` also over plain HTTP |
//! | TCP with TLS and tokens | what the token allows over HTTPS, and `/healthz` also over plain HTTP |
//! | `admin.health_listen` | only `/healthz`, the routes below it, `/livez` and `/metrics` |
//!
//! Invariant: this crate reads no flow table and contacts no peer. Its data comes from [`AdminSource`] and [`CatalogSource`].

mod access_level;
mod actions;
mod bodies;
mod body_admission;
mod caller;
mod catalog_routes;
mod certificate_expiry;
mod compression;
mod connection_route;
mod connections;
mod credentials;
mod csrf_protection;
mod dns_rebinding;
mod doctor_route;
mod edit_description;
mod edit_request;
mod error_response;
pub mod exposition;
mod history_routes;
mod listeners;
mod on_call_routes;
mod openapi;
mod page;
mod preconditions;
mod router;
mod routes;
mod service_health_route;
mod socket;
#[cfg(test)]
mod tests;
mod tokens;

use std::ffi::CStr;
use std::io;
use std::net::SocketAddr;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;

use anyhow::Context as _;
use phalanx_admin::{AdminSource, CatalogSource};
use phalanx_config::{ADMIN_SOCKET, AdminConfig, shown};
use tokio::net::TcpListener;
use tokio::sync::watch;

pub use crate::access_level::AccessLevel;
use crate::caller::Peer;
use crate::connections::{IDLE_TIMEOUT, serve};
pub use crate::credentials::Credentials;
pub use crate::dns_rebinding::local_names_only;
use crate::listeners::{Pollers, Tcp, Unix};
pub use crate::openapi::openapi;
pub use crate::router::{health_only_router, router};
use crate::socket::SocketFile;
pub use crate::tokens::{TokenError, Tokens};

/// The admin server. Dropping it stops the server.
pub struct AdminServer {
    stop: Option<watch::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl AdminServer {
    /// Listens on the configured addresses and serves data from `source`. `credentials` are those of `config.tls`.
    pub fn start<S: AdminSource + CatalogSource>(
        config: &AdminConfig,
        credentials: Option<Credentials>,
        source: &Arc<S>,
    ) -> anyhow::Result<Self> {
        let listen = config.listen;
        let listener = bind("admin.listen", listen)?;
        let health_listener = config.health_listen.map(|at| bind("admin.health_listen", at)).transpose()?;
        let poller_routes = router::poller_router(Arc::clone(source));
        let (actions, file) = open_socket(config.socket.as_deref())?.unzip();
        let socket = config.socket.as_deref().filter(|_| actions.is_some());
        let access = match credentials.as_ref().and_then(Credentials::tokens) {
            Some(tokens) => AccessLevel::ByToken(tokens),
            None => AccessLevel::ReadOnly { socket: socket.map(|path| shown(&path.to_string_lossy())) },
        };
        let names = [host_names(&host_name()), config.allowed_hosts.clone()].concat();
        let routes = router(Arc::clone(source), &access);
        let routes = if listen.ip().is_loopback() { local_names_only(routes, &names) } else { routes };
        let (plain, tls) = match credentials {
            Some(credentials) => (health_only_router(Arc::clone(source)), Some((credentials, routes))),
            None => (routes, None),
        };
        // Browsers reach the Unix socket through a tunnel that listens on loopback.
        let read_write = local_names_only(router(Arc::clone(source), &AccessLevel::ReadWrite), &names);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (stop, stopped) = watch::channel(());
        let thread = std::thread::Builder::new().name("admin".to_owned()).spawn(move || {
            let served = runtime.block_on(async {
                let tcp = Tcp { listener: TcpListener::from_std(listener)?, plain, tls };
                let actions = actions.map(tokio::net::UnixListener::from_std).transpose()?;
                let unix = async {
                    let Some(listener) = actions else { return };
                    serve(Unix::new(listener, file, read_write), IDLE_TIMEOUT, stopped.clone()).await;
                };
                let health_listener = health_listener.map(TcpListener::from_std).transpose()?;
                let pollers = async {
                    let Some(listener) = health_listener else { return };
                    serve(Pollers { listener, router: poller_routes }, IDLE_TIMEOUT, stopped.clone()).await;
                };
                tokio::join!(serve(tcp, IDLE_TIMEOUT, stopped.clone()), unix, pollers);
                io::Result::Ok(())
            });
            if let Err(error) = served {
                tracing::error!(%error, "admin API stopped");
            }
            runtime.shutdown_background();
        })?;
        Ok(Self { stop: Some(stop), thread: Some(thread) })
    }
}

/// Opens the TCP listener of a `setting`.
fn bind(setting: &str, address: SocketAddr) -> anyhow::Result<std::net::TcpListener> {
    std::net::TcpListener::bind(address)
        .and_then(|listener| listener.set_nonblocking(true).map(|()| listener))
        .with_context(|| {
            format!(
                "{setting}: cannot listen on {address}: choose a free port on one of this host's addresses"
            )
        })
}

/// Returns the machine's host name, or an empty string if it is unavailable.
fn host_name() -> String {
    // POSIX limits a host name to 255 bytes.
    let mut name = [0u8; 256];
    // SAFETY: the call writes at most `name.len()` bytes to `name`.
    unsafe { libc::gethostname(name.as_mut_ptr().cast(), name.len()) };
    CStr::from_bytes_until_nul(&name).unwrap_or_default().to_string_lossy().into_owned()
}

/// Returns a host name with and without its domain. DNS is not asked for further names, because it can be slow or down.
fn host_names(host_name: &str) -> Vec<String> {
    let short = host_name.split_once('.').map(|(short, _)| short);
    [host_name].into_iter().chain(short).filter(|name| !name.is_empty()).map(str::to_owned).collect()
}

/// Opens the Unix socket for actions. Failure is only a warning at the default path, and an error at any other.
fn open_socket(path: Option<&Path>) -> anyhow::Result<Option<(UnixListener, SocketFile)>> {
    let Some(path) = path else { return Ok(None) };
    match socket::listen(path) {
        Ok(socket) => Ok(Some(socket)),
        Err(error) if path == Path::new(ADMIN_SOCKET) => {
            tracing::warn!(
                path = ADMIN_SOCKET,
                error = format!("{error:#}"),
                hint = "fix the cause and restart, or set admin.socket to another path",
                "cannot listen on the admin socket; actions such as drain and leave are unavailable"
            );
            Ok(None)
        }
        Err(error) => {
            let path = shown(&path.to_string_lossy());
            Err(error.context(format!("admin.socket: cannot listen on {path}")))
        }
    }
}

impl Drop for AdminServer {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
