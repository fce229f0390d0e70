//! The lab's traffic: real TCP connections whose every byte is verified at both ends, and a ledger of their outcomes.
//!
//! ```text
//!   client namespace                         backends' namespaces
//!  ┌───────────────────┐   through the      ┌──────────────────┐
//!  │ thread lab-client │ ─ members ───────► │ thread lab-server│  one thread, sockets made inside
//!  │ one task per      │ ◄───────────────── │ one task per     │
//!  │ connection        │   DSR replies      │ connection       │
//!  └────────┬──────────┘                    └────────┬─────────┘
//!           └────────────► Ledger ◄──────────────────┘
//! ```
//! A connection is *broken* after a failed connect, any error, a wrong byte, or 30 s without progress. Clients never
//! retry.

mod byte_pattern;
mod client;
mod connection_log;
mod datagrams;
mod protocol;
mod server;

use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use tokio::sync::watch;

pub use connection_log::{
    Assignment, Broken, ConnectionLedger, ConnectionTotals, Kind, Live, PreviousUse, Second, Window,
    percentile,
};

use super::netns::Netns;

/// The test traffic that the lab generates.
#[derive(Clone, Copy, Debug)]
pub struct TrafficOptions {
    /// The VIP and port that the clients connect to.
    pub target: SocketAddr,
    /// The number of long-lived connections.
    pub connections: u32,
    /// Additional long-lived connections that upload full-size segments.
    pub uploads: u32,
    /// Additional connections that are mostly idle.
    pub idle: u32,
    /// Additional concurrent connections whose client has closed its side and still receives data for several seconds.
    pub half_closed: u32,
    /// Short connections per second.
    pub short_rate: u32,
    /// Mean time between a reply and the next request on a connection.
    pub interval: Duration,
    /// Connections opened per second at the start.
    pub ramp: u32,
    /// Connections take turns to use this many [client addresses](super::network::client_address), numbered from 1.
    /// With 0, they use the host's address.
    pub addresses: u16,
    /// Replaces a long-lived connection that breaks, and an upload after a few requests, so that every fault meets both.
    pub reopens: bool,
}

impl TrafficOptions {
    /// Divides the traffic evenly among `places` sites, and returns the part for the site with index `place`.
    pub fn share(self, place: u32, places: u32) -> Self {
        let of = |all: u32| all / places + u32::from(place < all % places);
        Self {
            connections: of(self.connections),
            uploads: of(self.uploads),
            idle: of(self.idle),
            half_closed: of(self.half_closed),
            short_rate: of(self.short_rate),
            ramp: of(self.ramp).max(1),
            ..self
        }
    }
}

/// The lab's running clients and servers.
#[derive(Debug)]
pub struct LabTraffic {
    ledger: Arc<ConnectionLedger>,
    failing: server::FailingBackends,
    stop_clients: watch::Sender<bool>,
    stop_servers: watch::Sender<bool>,
    clients: Vec<JoinHandle<std::io::Result<std::io::Result<()>>>>,
    /// The source of connection IDs, which are unique across sites.
    ids: Arc<AtomicU64>,
    server: Option<JoinHandle<std::io::Result<()>>>,
    /// The kind of the clients that `short_rate` counts.
    short: Kind,
}

impl LabTraffic {
    /// Starts the servers, but no clients. Each listener is paired with its backend's number.
    pub fn new(listeners: Vec<(u32, TcpListener)>) -> Result<Self> {
        Self::start(listeners, Vec::new(), Kind::Short)
    }

    /// Starts servers that echo UDP datagrams. Clients send `short_rate` requests per second, and must have no connections.
    pub fn with_datagrams(sockets: Vec<UdpSocket>) -> Result<Self> {
        Self::start(Vec::new(), sockets, Kind::Datagram)
    }

    fn start(listeners: Vec<(u32, TcpListener)>, sockets: Vec<UdpSocket>, short: Kind) -> Result<Self> {
        let ledger = Arc::new(ConnectionLedger::new());
        let (stop_clients, _) = watch::channel(false);
        let (stop_servers, stopped) = watch::channel(false);
        let failing = server::FailingBackends::default();
        let (book, failing_backends) = (ledger.clone(), failing.clone());
        let server = thread::Builder::new()
            .name("lab-server".to_owned())
            .spawn(move || server::serve(listeners, sockets, book, failing_backends, stopped))?;
        Ok(Self {
            ledger,
            failing,
            stop_clients,
            stop_servers,
            clients: Vec::new(),
            ids: Arc::default(),
            server: Some(server),
            short,
        })
    }

    /// Starts the clients of a namespace.
    pub fn start_clients(&mut self, client: &Netns, options: TrafficOptions) -> Result<()> {
        let (ledger, stop) = (self.ledger.clone(), self.stop_clients.subscribe());
        let ids = self.ids.clone();
        let short = self.short;
        self.clients.push(client.spawn_thread(move || client::run(options, short, ledger, ids, stop))?);
        Ok(())
    }

    /// Makes a backend fail or pass its health checks. It keeps serving connections either way.
    pub fn set_failing_checks(&self, backend: u32, failing: bool) {
        let mut set = self.failing.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        if failing {
            set.insert(backend)
        } else {
            set.remove(&backend)
        };
    }

    /// The record of all connections.
    pub fn ledger(&self) -> &Arc<ConnectionLedger> {
        &self.ledger
    }

    /// Makes the clients close their connections after one more exchange.
    pub fn stop(&self) {
        self.stop_clients.send_replace(true);
    }

    /// Returns true once all connections have ended after [`LabTraffic::stop`].
    pub fn is_finished(&self) -> bool {
        self.clients.iter().all(JoinHandle::is_finished)
    }

    /// Waits for the clients to end and stops the servers.
    pub fn join(mut self) -> Result<Arc<ConnectionLedger>> {
        self.stop();
        for client in self.clients.drain(..) {
            client
                .join()
                .map_err(|_| anyhow!("the client thread panicked"))?
                .context("cannot enter the client's namespace")?
                .context("cannot run the clients")?;
        }
        self.stop_servers.send_replace(true);
        if let Some(server) = self.server.take() {
            server
                .join()
                .map_err(|_| anyhow!("the server thread panicked"))?
                .context("cannot run the servers")?;
        }
        Ok(self.ledger.clone())
    }
}

impl Drop for LabTraffic {
    fn drop(&mut self) {
        // Do not join the threads: after an error or Ctrl-C, that could wait 30 s for stalled connections.
        self.stop_clients.send_replace(true);
        self.stop_servers.send_replace(true);
    }
}
