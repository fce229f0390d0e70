//! QUIC between members: one bidirectional stream of frames per pair of members, and short requests.
//!
//! ```text
//!                 ┌─────────────── Peers ───────────────┐
//!  control ──────►│ outbox per link ─► writer ─► stream  │◄──► the peer's link
//!     ▲           │ (the replicator limits what is in    │
//!     │           │  flight)                             │
//!     └───────────│ PeerEvent ◄── reader ◄── stream      │
//!                 └─────────────────────────────────────┘
//! ```
//! The member with the lower ID dials and opens the frame stream, so each pair has exactly one connection. A lost
//! connection is redialled with capped backoff, and the replicator resends what was in flight. Each connection is a
//! *link* with a unique number. Events carry that number, so late events of a closed link can be ignored.
//!
//! Certificates are self-signed. Both sides pin them by the fingerprint that the encrypted gossip carries.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use phalanx_flow::MemberId;
use phalanx_status::{lock, named, queue_length};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::task::JoinHandle;

mod certificates;

pub use certificates::{Fingerprint, TlsIdentity};
use certificates::{client_config, peer_fingerprint, server_config};

/// The size limit of a request or reply. A longer one is a fault or an attack, and the stream is reset.
pub const MAX_FRAME_BYTES: usize = 4 << 20;

/// The initial and the maximum delay before reconnecting to a peer.
const REDIAL_MIN: Duration = Duration::from_millis(50);
const REDIAL_MAX: Duration = Duration::from_secs(1);

/// The connection to a dead peer closes after this long. Gossip detects the failure much earlier.
const IDLE_TIMEOUT: Duration = Duration::from_secs(6);
const KEEP_ALIVE: Duration = Duration::from_secs(2);

/// The upper bound of path MTU probing: the size of a 1,500-byte packet handed off over IPv6, rounded up.
pub const PROBED_MTU: u16 = 1600;
const PROBED_PAYLOAD: u16 = PROBED_MTU - 28;

/// The number of stream chunks read at once. That is about 64 kB, the most that the socket receives in one batch.
const READ_CHUNKS: usize = 44;

/// The time that QUIC needs to discover the path MTU.
const MTU_DISCOVERY_TIME: Duration = Duration::from_secs(10);
/// When all packets are lost, as when a member dies, QUIC falls back to the minimum MTU and probes again after this
/// long (quinn's `black_hole_cooldown`). Until then its MTU says nothing about the path.
const BLACK_HOLE_COOLDOWN: Duration = Duration::from_secs(60);

/// The timeout of a whole request to another member, including its reply.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The flow control limits of a connection whose certificate is not recognized yet. Any host can open one, so they
/// allow only the first bytes of one stream.
const UNAUTHENTICATED_WINDOW: u32 = 64 << 10;
const UNAUTHENTICATED_STREAMS: u32 = 1;

/// The most connections with an unrecognized certificate. Together they can buffer 16 MiB. A refused member dials again.
const MAX_UNAUTHENTICATED: usize = 256;

/// The flow control limits of an authenticated peer. A transfer table can take 32 MB, and requests are answered at once.
const PEERS_WINDOW: u32 = 64 << 20;
const PEERS_STREAMS: u32 = 64;

/// The bytes of datagrams that wait in each direction. They carry gossip, which is useless once it is late.
const DATAGRAM_BUFFER: usize = 16 << 10;

/// The most frames that wait for a link. The replicator's windows allow far fewer, so a link that reaches this is stuck.
const MAX_OUTBOX: usize = 1 << 16;

/// A member to keep a connection to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The member's ID.
    pub id: MemberId,
    /// The address of the peer's QUIC endpoint.
    pub address: SocketAddr,
    /// The fingerprint of the peer's TLS certificate.
    pub fingerprint: Fingerprint,
}

/// An event on the connection to a peer.
#[derive(Debug)]
pub enum PeerEvent {
    /// The frame stream is open in both directions.
    Connected(MemberId, ConnectionNumber),
    /// The link closed, and any data in flight is lost.
    Disconnected(MemberId, ConnectionNumber),
    /// Bytes of the frame stream, in order, but not aligned to frame boundaries.
    Frame(MemberId, ConnectionNumber, Vec<u8>),
    /// A request from the peer. Dropping `reply` resets the stream.
    Request {
        /// The member that sent the request.
        from: MemberId,
        /// The encoded request.
        body: Vec<u8>,
        /// The channel for the reply.
        reply: oneshot::Sender<Vec<u8>>,
    },
}

/// The number of a connection, unique within the process.
pub type ConnectionNumber = u64;

/// The first byte of a QUIC stream gives the stream's type.
const FRAMES: u8 = b'F';
const REQUEST: u8 = b'R';

/// Returns true if [`Peers::request`] failed because the peer reset the stream, as versions that do not know the
/// request do.
pub fn is_unsupported(error: &anyhow::Error) -> bool {
    matches!(
        error.downcast_ref::<quinn::ReadToEndError>(),
        Some(quinn::ReadToEndError::Read(quinn::ReadError::Reset(_)))
    )
}

/// A peer from the view, and the dialling task if this member is the one to dial.
type WantedPeer = (Peer, Option<JoinHandle<()>>);

/// Takes a peer's QUIC datagram. It must not block.
pub type DatagramHandler = Box<dyn Fn(MemberId, Vec<u8>) + Send + Sync>;

struct OpenLink {
    link: ConnectionNumber,
    /// The time from which QUIC's path MTU is reliable.
    mtu_known_at: Instant,
    /// The number of black holes that QUIC had detected at the last check. Each resets its path MTU.
    black_holes: u64,
    connection: quinn::Connection,
    outbox: mpsc::Sender<Vec<u8>>,
}

struct Inner {
    local: MemberId,
    runtime: Handle,
    endpoint: quinn::Endpoint,
    by_fingerprint: Mutex<HashMap<Fingerprint, MemberId>>,
    wanted: Mutex<HashMap<MemberId, WantedPeer>>,
    open: Mutex<HashMap<MemberId, OpenLink>>,
    next_link: AtomicU64,
    /// Permits for connections whose certificate is not recognized yet.
    unauthenticated: Arc<Semaphore>,
    events: mpsc::Sender<PeerEvent>,
    datagram_handler: OnceLock<DatagramHandler>,
}

/// The member's QUIC endpoint and connections. Cheap to clone.
#[derive(Clone)]
pub struct Peers(Arc<Inner>);

impl std::fmt::Debug for Peers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Peers").finish_non_exhaustive()
    }
}

impl Peers {
    /// Listens on `address`, on a thread of its own that ends after [`Self::shutdown`]. In a runtime with several workers,
    /// each datagram would wake two of them.
    pub fn start(
        local: MemberId,
        identity: &TlsIdentity,
        address: SocketAddr,
        events: mpsc::Sender<PeerEvent>,
    ) -> anyhow::Result<Self> {
        let listen =
            || format!("cannot listen for QUIC on {address} (member.address, cluster.transfer_port)");
        let socket = std::net::UdpSocket::bind(address).with_context(listen)?;
        let mut settings = quinn::EndpointConfig::default();
        settings.max_udp_payload_size(PROBED_PAYLOAD)?;
        let (server, client) = (server_config(identity)?, client_config(identity)?);
        let tasks = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let handle = tasks.handle().clone();
        let _entered = handle.enter();
        let runtime = quinn::default_runtime().context("no async runtime is available for QUIC")?;
        let mut endpoint =
            quinn::Endpoint::new(settings, Some(server), socket, runtime).with_context(listen)?;
        endpoint.set_default_client_config(client);
        let shared = Arc::new(Inner {
            local,
            runtime: handle.clone(),
            endpoint,
            by_fingerprint: Mutex::default(),
            wanted: Mutex::default(),
            open: Mutex::default(),
            next_link: AtomicU64::new(1),
            unauthenticated: Arc::new(Semaphore::new(MAX_UNAUTHENTICATED)),
            events,
            datagram_handler: OnceLock::new(),
        });
        let served = Arc::clone(&shared);
        std::thread::Builder::new().name("peers".to_owned()).spawn(move || {
            tasks.block_on(accept(Arc::clone(&served)));
            tasks.block_on(served.endpoint.wait_idle());
        })?;
        Ok(Self(shared))
    }

    /// Sets the peers to stay connected to, and closes the connections to all others.
    pub fn set_peers(&self, peers: &[Peer]) {
        *lock(&self.0.by_fingerprint) = peers.iter().map(|peer| (peer.fingerprint, peer.id)).collect();
        let mut wanted = lock(&self.0.wanted);
        wanted.retain(|id, (known, dialer)| {
            let keep = peers.iter().any(|peer| peer.id == *id && peer == known);
            if !keep {
                if let Some(dialer) = dialer {
                    dialer.abort();
                }
                self.reset(*id);
            }
            keep
        });
        for peer in peers {
            wanted.entry(peer.id).or_insert_with(|| {
                let dialer = (self.0.local < peer.id)
                    .then(|| self.0.runtime.spawn(dial(Arc::clone(&self.0), peer.clone())));
                (peer.clone(), dialer)
            });
        }
    }

    /// Closes the connection to a peer. Its link reports the disconnection, and is redialled if the peer is still wanted.
    pub fn reset(&self, id: MemberId) {
        if let Some(open) = lock(&self.0.open).get(&id) {
            open.connection.close(1_u32.into(), b"reset");
        }
    }

    /// Queues bytes on a link's frame stream. They are discarded if the link has closed, which
    /// [`PeerEvent::Disconnected`] reports.
    pub fn send(&self, to: MemberId, link: ConnectionNumber, frame: Vec<u8>) {
        if let Some(open) = lock(&self.0.open).get(&to)
            && open.link == link
            && open.outbox.try_send(frame).is_err()
        {
            open.connection.close(1_u32.into(), b"outbox full");
        }
    }

    /// Sets the receiver of the peers' datagrams, once.
    pub fn set_datagram_handler(&self, handler: DatagramHandler) {
        let _ = self.0.datagram_handler.set(handler);
    }

    /// Sends a datagram (RFC 9221), which is lost if it exceeds the path MTU. Returns false if the peer is not connected.
    pub fn send_datagram(&self, to: MemberId, datagram: Vec<u8>) -> bool {
        let open = lock(&self.0.open);
        let Some(link) = open.get(&to) else { return false };
        let _ = link.connection.send_datagram(datagram.into());
        true
    }

    /// Returns the number of events that wait for the control task, and that of the frames in all outboxes.
    pub fn queue_lengths(&self) -> (usize, usize) {
        let frames = lock(&self.0.open).values().map(|open| queue_length(&open.outbox)).sum();
        (queue_length(&self.0.events), frames)
    }

    /// Sends an encoded request to a connected peer. The reply may take up to `timeout` and have up to `max_bytes`.
    pub async fn request(
        &self,
        to: MemberId,
        body: &[u8],
        timeout: Duration,
        max_bytes: usize,
    ) -> anyhow::Result<Vec<u8>> {
        let connection = lock(&self.0.open)
            .get(&to)
            .map(|open| open.connection.clone())
            .ok_or_else(|| anyhow!("member {to} is not connected", to = named(to)))?;
        tokio::time::timeout(timeout, async {
            let (mut send, mut receive) = connection.open_bi().await?;
            send.write_all(&[REQUEST]).await?;
            send.write_all(body).await?;
            send.finish()?;
            Ok(receive.read_to_end(max_bytes).await?)
        })
        .await
        .with_context(|| format!("member {to} did not reply within {timeout:?}", to = named(to)))?
    }

    /// Returns the path MTU to a peer in bytes, at most [`PROBED_MTU`], once QUIC has had time to discover it (RFC 8899).
    pub fn path_mtu(&self, id: MemberId) -> Option<u16> {
        let mut open = lock(&self.0.open);
        let open = open.get_mut(&id)?;
        let (path, now) = (open.connection.stats().path, Instant::now());
        if path.black_holes_detected != open.black_holes {
            open.black_holes = path.black_holes_detected;
            open.mtu_known_at = now + BLACK_HOLE_COOLDOWN + MTU_DISCOVERY_TIME;
        }
        let headers = if open.connection.remote_address().is_ipv4() { 28 } else { 48 };
        (open.mtu_known_at <= now).then(|| path.current_mtu.saturating_add(headers))
    }

    /// Returns QUIC's smoothed round-trip time to a connected peer.
    pub fn round_trip(&self, id: MemberId) -> Option<Duration> {
        Some(lock(&self.0.open).get(&id)?.connection.rtt())
    }

    /// Stops dialling, closes all connections, and waits briefly for the peers to be notified.
    pub async fn shutdown(&self) {
        for (_, dialer) in lock(&self.0.wanted).values_mut() {
            if let Some(dialer) = dialer.take() {
                dialer.abort();
            }
        }
        self.0.endpoint.close(0_u32.into(), b"leaving");
        let _ = tokio::time::timeout(Duration::from_millis(200), self.0.endpoint.wait_idle()).await;
    }
}

/// Keeps one connection to `peer` for as long as it is wanted.
async fn dial(shared: Arc<Inner>, peer: Peer) {
    let mut pause = REDIAL_MIN;
    loop {
        match connect(&shared, &peer).await {
            Ok((connection, send, receive)) => {
                pause = REDIAL_MIN;
                let requests = tokio::spawn(serve_requests(Arc::clone(&shared), peer.id, connection.clone()));
                run_link(&shared, peer.id, connection, send, receive).await;
                requests.abort();
            }
            Err(error) => {
                tracing::debug!(peer = %peer.id, address = %peer.address, error = format!("{error:#}"), "cannot connect to peer")
            }
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(REDIAL_MAX);
    }
}

async fn connect(
    shared: &Inner,
    peer: &Peer,
) -> anyhow::Result<(quinn::Connection, quinn::SendStream, quinn::RecvStream)> {
    let connection = shared.endpoint.connect(peer.address, "phalanx")?.await?;
    if peer_fingerprint(&connection)? != peer.fingerprint {
        connection.close(2_u32.into(), b"wrong certificate");
        bail!(
            "the certificate at {} does not match the gossiped fingerprint of member {}",
            peer.address,
            named(peer.id)
        );
    }
    raise_limits(&connection);
    let (mut send, receive) = connection.open_bi().await?;
    send.write_all(&[FRAMES]).await?;
    Ok((connection, send, receive))
}

/// Runs the link to one peer until its QUIC connection ends.
async fn run_link(
    shared: &Inner,
    peer: MemberId,
    connection: quinn::Connection,
    mut send: quinn::SendStream,
    mut receive: quinn::RecvStream,
) {
    let link = shared.next_link.fetch_add(1, Ordering::Relaxed);
    let (outbox, mut queue) = mpsc::channel::<Vec<u8>>(MAX_OUTBOX);
    let before = lock(&shared.open).insert(
        peer,
        OpenLink {
            link,
            mtu_known_at: Instant::now() + MTU_DISCOVERY_TIME,
            black_holes: 0,
            connection: connection.clone(),
            outbox,
        },
    );
    if let Some(before) = before {
        before.connection.close(1_u32.into(), b"replaced");
        let _ = shared.events.send(PeerEvent::Disconnected(peer, before.link)).await;
    }
    let _ = shared.events.send(PeerEvent::Connected(peer, link)).await;
    let write = async {
        while let Some(frame) = queue.recv().await {
            send.write_chunk(frame.into()).await?;
        }
        Ok::<_, quinn::WriteError>(())
    };
    let read = async {
        // Each chunk is one datagram's data. All available chunks go into one event.
        let mut chunks: [_; READ_CHUNKS] = std::array::from_fn(|_| Default::default());
        while let Some(count) = receive.read_chunks(&mut chunks).await? {
            let _ = shared.events.send(PeerEvent::Frame(peer, link, chunks[..count].concat())).await;
        }
        Ok::<_, quinn::ReadError>(())
    };
    // This ends with the connection.
    let read_datagrams = async {
        while let Ok(datagram) = connection.read_datagram().await {
            if let Some(handler) = shared.datagram_handler.get() {
                handler(peer, datagram.into());
            }
        }
    };
    tokio::select! {
        _ = write => {}
        _ = read => {}
        () = read_datagrams => {}
    }
    connection.close(1_u32.into(), b"stream lost");
    let was_current = {
        let mut open = lock(&shared.open);
        open.get(&peer).is_some_and(|open| open.link == link) && open.remove(&peer).is_some()
    };
    if was_current {
        let _ = shared.events.send(PeerEvent::Disconnected(peer, link)).await;
    }
}

async fn accept(shared: Arc<Inner>) {
    while let Some(incoming) = shared.endpoint.accept().await {
        let shared = Arc::clone(&shared);
        // Under load, require address validation before a connection takes a permit (RFC 9000 §8.1.2).
        if shared.unauthenticated.available_permits() < MAX_UNAUTHENTICATED / 2
            && !incoming.remote_address_validated()
        {
            // `retry` fails only for a connection that was already retried, and this one was not.
            let _ = incoming.retry();
            continue;
        }
        let Ok(permit) = Arc::clone(&shared.unauthenticated).try_acquire_owned() else {
            incoming.refuse();
            continue;
        };
        tokio::spawn(async move {
            let address = incoming.remote_address();
            if let Err(error) = serve(shared, incoming, permit).await {
                tracing::debug!(%address, error = format!("{error:#}"), "incoming peer connection closed");
            }
        });
    }
}

/// Raises the flow control limits of a connection whose certificate is recognized.
fn raise_limits(connection: &quinn::Connection) {
    connection.set_receive_window(PEERS_WINDOW.into());
    connection.set_max_concurrent_bi_streams(PEERS_STREAMS.into());
}

/// Authenticates and serves an incoming connection. `permit` is held until the certificate is recognized.
async fn serve(
    shared: Arc<Inner>,
    incoming: quinn::Incoming,
    permit: OwnedSemaphorePermit,
) -> anyhow::Result<()> {
    let connection = incoming.await?;
    let fingerprint = peer_fingerprint(&connection)?;
    let known = || lock(&shared.by_fingerprint).get(&fingerprint).copied();
    let mut from = known();
    // A joining member may connect before gossip has delivered its certificate's fingerprint.
    for _ in 0..20 {
        if from.is_some() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
        from = known();
    }
    let Some(from) = from else {
        connection.close(2_u32.into(), b"unknown certificate");
        bail!("the certificate matches no member's gossiped fingerprint");
    };
    drop(permit);
    raise_limits(&connection);
    serve_requests(shared, from, connection).await
}

/// Serves the streams that a peer opens.
async fn serve_requests(
    shared: Arc<Inner>,
    from: MemberId,
    connection: quinn::Connection,
) -> anyhow::Result<()> {
    loop {
        let (mut send, mut receive) = connection.accept_bi().await?;
        let shared = Arc::clone(&shared);
        let connection = connection.clone();
        tokio::spawn(async move {
            let mut kind = [0];
            if receive.read_exact(&mut kind).await.is_err() {
                return;
            }
            match kind[0] {
                FRAMES if from < shared.local => run_link(&shared, from, connection, send, receive).await,
                REQUEST => {
                    let Ok(body) = receive.read_to_end(MAX_FRAME_BYTES).await else { return };
                    let (reply, answer) = oneshot::channel();
                    let _ = shared.events.send(PeerEvent::Request { from, body, reply }).await;
                    if let Ok(answer) = answer.await {
                        let _ = send.write_all(&answer).await;
                        let _ = send.finish();
                    } else {
                        let _ = send.reset(0_u32.into());
                    }
                }
                _ => connection.close(3_u32.into(), b"unknown stream"),
            }
        });
    }
}

fn transport() -> anyhow::Result<Arc<quinn::TransportConfig>> {
    let mut transport = quinn::TransportConfig::default();
    let mut discovery = quinn::MtuDiscoveryConfig::default();
    discovery.upper_bound(PROBED_PAYLOAD);
    transport
        .mtu_discovery_config(Some(discovery))
        .max_idle_timeout(Some(IDLE_TIMEOUT.try_into()?))
        .keep_alive_interval(Some(KEEP_ALIVE))
        .stream_receive_window((16_u32 << 20).into())
        .receive_window(UNAUTHENTICATED_WINDOW.into())
        .datagram_receive_buffer_size(Some(DATAGRAM_BUFFER))
        .datagram_send_buffer_size(DATAGRAM_BUFFER)
        .send_window(32 << 20)
        .max_concurrent_bidi_streams(UNAUTHENTICATED_STREAMS.into())
        .max_concurrent_uni_streams(0_u32.into());
    Ok(Arc::new(transport))
}

#[cfg(test)]
mod tests;
