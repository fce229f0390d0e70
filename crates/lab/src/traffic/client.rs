//! The clients: one thread in the client's namespace, with one task per connection.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use socket2::{Domain, Socket, Type};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::byte_pattern::{self, mix};
use super::protocol::{BANNER_BYTES, Banner, Hello, MAX_LENGTH, REPLY_BYTES, Request, TRICKLE_BYTES, reply};
use super::server::describe;
use super::{Assignment, Broken, ConnectionLedger, Kind, TrafficOptions, datagrams};
use crate::topology::client_address;

/// A connection that makes no progress for this long counts as broken.
pub(super) const NO_PROGRESS: Duration = Duration::from_secs(30);
/// The number of requests that a short connection sends.
const SHORT_REQUESTS: u64 = 4;
/// Sizes as (minimum, range). Requests have 32 to 511 bytes. Replies have up to 1,535, so that some need two segments.
const SMALL_REQUEST: (u64, u64) = (32, 480);
const SMALL_REPLY: (u64, u64) = (16, 1520);
/// Bytes of an upload's request: dozens of full-size segments.
const UPLOAD_BYTES: u32 = 64 * 1024;
const _: () = assert!(UPLOAD_BYTES <= MAX_LENGTH);
/// The mean time between two exchanges on an idle connection. It is long enough to span several changes.
const IDLE_INTERVAL: Duration = Duration::from_secs(15);
/// A half-closed connection receives 30 to 89 pieces at this interval, which takes 3 to 9 s.
const PAUSE: Duration = Duration::from_millis(100);
const PIECES: (u64, u64) = (30, 60);
const _: () = assert!((PIECES.0 + PIECES.1) as u32 * TRICKLE_BYTES <= MAX_LENGTH);

/// Opens and drives connections until `stop` is set and all have ended. Runs on the calling thread, and creates the
/// sockets in that thread's namespace.
pub(super) fn run(
    options: TrafficOptions,
    short: Kind,
    ledger: Arc<ConnectionLedger>,
    ids: Arc<AtomicU64>,
    stop: watch::Receiver<bool>,
) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async move {
        let mut tasks = tokio::task::JoinSet::new();
        let new_id = || ids.fetch_add(1, Ordering::Relaxed);
        let gap = Duration::from_secs(1) / options.ramp.max(1);
        let mut next = Instant::now();
        let kinds = [
            (Kind::Upload, options.uploads),
            (Kind::Long, options.connections),
            (Kind::Idle, options.idle),
            (Kind::HalfClosed, options.half_closed),
        ];
        for kind in kinds.into_iter().flat_map(|(kind, count)| (0..count).map(move |_| kind)) {
            if *stop.borrow() {
                break;
            }
            let (ledger, stop, ids) = (ledger.clone(), stop.clone(), ids.clone());
            tasks.spawn(async move {
                loop {
                    let id = ids.fetch_add(1, Ordering::Relaxed);
                    connection(id, kind, options, ledger.clone(), stop.clone()).await;
                    // Each half-closed connection is replaced when it ends, which keeps their number constant.
                    if kind != Kind::HalfClosed && !options.reopens || *stop.borrow() {
                        break;
                    }
                    if options.reopens {
                        sleep(options.interval).await;
                    }
                }
            });
            next += gap;
            tokio::time::sleep_until(next).await;
        }
        if options.short_rate > 0 {
            let gap = Duration::from_secs(1) / options.short_rate;
            while !*stop.borrow() {
                if short == Kind::Datagram {
                    tasks.spawn(datagrams::exchange(new_id(), options.target, ledger.clone()));
                } else {
                    tasks.spawn(connection(new_id(), short, options, ledger.clone(), stop.clone()));
                }
                // Reap finished tasks, so that they do not accumulate in a long run.
                while tasks.try_join_next().is_some() {}
                next = (next + gap).max(Instant::now());
                tokio::time::sleep_until(next).await;
            }
        }
        while tasks.join_next().await.is_some() {}
        Ok(())
    })
}

async fn connection(
    id: u64,
    kind: Kind,
    options: TrafficOptions,
    ledger: Arc<ConnectionLedger>,
    stop: watch::Receiver<bool>,
) {
    let mut progress = Progress {
        id,
        source: None,
        backend: None,
        error: None,
        waiting_since: Instant::now(),
        ledger: &ledger,
    };
    match converse(id, kind, &options, &mut progress, stop).await {
        Ok(()) => ledger.note_completed(id),
        Err(cause) => {
            let since = progress.waiting_since.into_std();
            let broken = Broken {
                since: Some(since),
                error: progress.error,
                source: progress.source,
                ..Broken::new(id, cause, false, progress.backend)
            };
            ledger.note_broken(broken);
        }
    }
}

struct Progress<'a> {
    id: u64,
    source: Option<SocketAddr>,
    backend: Option<u32>,
    error: Option<io::ErrorKind>,
    /// The start of the current wait. A failure is attributed to this time.
    waiting_since: Instant,
    ledger: &'a ConnectionLedger,
}

impl Progress<'_> {
    /// Waits for `step` and records the time as a gap, even if it fails.
    async fn gap<T>(&mut self, what: &str, step: impl Future<Output = io::Result<T>>) -> Result<T, String> {
        self.gap_beyond(Duration::ZERO, what, step).await
    }

    /// Like [`Progress::gap`], but records only the time beyond the `expected` delay.
    async fn gap_beyond<T>(
        &mut self,
        expected: Duration,
        what: &str,
        step: impl Future<Output = io::Result<T>>,
    ) -> Result<T, String> {
        let start = Instant::now();
        self.waiting_since = start;
        let result = timeout(NO_PROGRESS, step).await;
        let gap = start.elapsed().saturating_sub(expected);
        self.ledger.note_gap(self.id, (start + expected).into_std(), gap);
        match result {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(error)) => Err(self.fail(what, &error)),
            Err(_) => Err(self.time_out(&format!("{what}: no progress"))),
        }
    }

    /// Records a socket's error, and returns its description.
    fn fail(&mut self, what: &str, error: &io::Error) -> String {
        self.error = Some(error.kind());
        describe(what, error)
    }

    /// Records a wait of [`NO_PROGRESS`], and returns its description.
    fn time_out(&mut self, what: &str) -> String {
        self.error = Some(io::ErrorKind::TimedOut);
        format!("{what} for {} s", NO_PROGRESS.as_secs())
    }
}

/// Runs a connection to its end. The error describes why it broke.
async fn converse(
    id: u64,
    kind: Kind,
    options: &TrafficOptions,
    progress: &mut Progress<'_>,
    mut stop: watch::Receiver<bool>,
) -> Result<(), String> {
    let ledger = progress.ledger;
    ledger.note_attempt();
    let start = Instant::now();
    let mut stream = match timeout(NO_PROGRESS, connect(id, options, &mut progress.source)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return Err(progress.fail("connect", &error)),
        Err(_) => return Err(progress.time_out("connect: no response")),
    };
    let source: SocketAddr = stream.local_addr().map_err(|error| describe("connect", &error))?;
    ledger.note_opened(id, kind, source, start.into_std(), start.elapsed());
    let connecting = start.into_std()..Instant::now().into_std();
    let _ = stream.set_nodelay(true);

    let largest =
        if kind == Kind::Upload { UPLOAD_BYTES } else { (SMALL_REQUEST.0 + SMALL_REQUEST.1) as u32 };
    let hello = Hello { largest, id }.to_bytes();
    let mut banner = [0; BANNER_BYTES];
    progress
        .gap("client", async {
            stream.write_all(&hello).await?;
            stream.read_exact(&mut banner).await
        })
        .await?;
    let banner = Banner::from_bytes(&banner).ok_or("client: wrong byte in the banner")?;
    progress.backend = Some(banner.backend);
    ledger.note_backend(id, banner.backend);
    if options.addresses > 0 {
        ledger.note_assignment(Assignment { client: source.ip(), backend: banner.backend, connecting });
    }

    let (own, server) = (byte_pattern::client_seed(id), byte_pattern::server_seed(id));
    if kind == Kind::HalfClosed {
        return receive_half_closed(id, stream, progress).await;
    }
    let interval = if kind == Kind::Idle { IDLE_INTERVAL } else { options.interval };
    let (mut sent, mut received) = (0u64, 0u64);
    let mut buffer = Vec::new();
    for number in 0u64.. {
        let random = mix(own ^ number.wrapping_mul(3));
        let request = match kind {
            Kind::Upload => Request { length: UPLOAD_BYTES, reply: 16, pause_ms: 0 },
            Kind::Long | Kind::Short | Kind::Idle | Kind::HalfClosed | Kind::Datagram => Request {
                length: (SMALL_REQUEST.0 + random % SMALL_REQUEST.1) as u32,
                reply: (SMALL_REPLY.0 + (random >> 32) % SMALL_REPLY.1) as u32,
                pause_ms: 0,
            },
        };
        let header = request.to_bytes(id, number);
        buffer.clear();
        buffer.extend_from_slice(&header);
        buffer.resize(header.len() + request.length as usize, 0);
        byte_pattern::fill(own, sent, &mut buffer[header.len()..]);
        sent += u64::from(request.length);

        let wanted = REPLY_BYTES + request.reply as usize;
        progress
            .gap("client", async {
                stream.write_all(&buffer).await?;
                buffer.resize(wanted, 0);
                stream.read_exact(&mut buffer[..wanted]).await
            })
            .await?;
        if buffer[..REPLY_BYTES] != reply(id, number) {
            return Err(format!("client: wrong byte in the header of reply {number}"));
        }
        if let Some(place) = byte_pattern::first_difference(server, received, &buffer[REPLY_BYTES..wanted]) {
            return Err(format!("client: wrong byte at {place}"));
        }
        received += u64::from(request.reply);
        ledger.note_bytes(u64::from(request.length) + u64::from(request.reply));

        let is_short = kind == Kind::Short || kind == Kind::Upload && options.reopens;
        if is_short && number + 1 == SHORT_REQUESTS || *stop.borrow() {
            break;
        }
        // Pause for 0.5 to 1.5 times the interval, so that connections do not synchronize.
        let half = interval / 2;
        let pause = half + interval.mul_f64((mix(random) >> 40) as f64 / (1u64 << 24) as f64);
        tokio::select! {
            () = sleep(pause) => {}
            // One more exchange after the stop shows that the connection survived to the end.
            _ = stop.wait_for(|stop| *stop) => {}
        }
    }
    // Close our side and wait for the server's FIN, which confirms that no data is outstanding.
    stream.shutdown().await.map_err(|error| progress.fail("client", &error))?;
    expect_end(stream, Duration::ZERO, progress).await
}

/// Connects to the service from the address of connection `id`.
/// Sets `source` as soon as the SYN has left, so that it is known even if the connect fails.
async fn connect(
    id: u64,
    options: &TrafficOptions,
    source: &mut Option<SocketAddr>,
) -> io::Result<TcpStream> {
    let v6 = options.target.is_ipv6();
    let socket = Socket::new(Domain::for_address(options.target), Type::STREAM.nonblocking(), None)?;
    if let Some(index) = id.checked_rem(options.addresses.into()) {
        socket.bind(&SocketAddr::new(client_address(v6, index as u16 + 1), 0).into())?;
    }
    match socket.connect(&options.target.into()) {
        Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => return Err(error),
        _ => *source = socket.local_addr()?.as_socket(),
    }
    let stream = TcpStream::from_std(socket.into())?;
    stream.writable().await?;
    stream.take_error()?.map_or(Ok(stream), Err)
}

/// Waits for the server to close. A delay of `expected` does not count as a gap.
async fn expect_end(
    mut stream: TcpStream,
    expected: Duration,
    progress: &mut Progress<'_>,
) -> Result<(), String> {
    let mut rest = [0; 1];
    match progress.gap_beyond(expected, "client", stream.read(&mut rest)).await? {
        0 => Ok(()),
        _ => Err("client: more bytes than were requested".to_owned()),
    }
}

/// Sends one request, closes the sending side, and receives for several seconds. Members then see only ACKs.
async fn receive_half_closed(
    id: u64,
    mut stream: TcpStream,
    progress: &mut Progress<'_>,
) -> Result<(), String> {
    let (own, server) = (byte_pattern::client_seed(id), byte_pattern::server_seed(id));
    let random = mix(own);
    let request = Request {
        length: (SMALL_REQUEST.0 + random % SMALL_REQUEST.1) as u32,
        reply: TRICKLE_BYTES * (PIECES.0 + (random >> 32) % PIECES.1) as u32,
        pause_ms: PAUSE.as_millis() as u32,
    };
    let mut buffer = request.to_bytes(id, 0).to_vec();
    let header = buffer.len();
    buffer.resize(header + request.length as usize, 0);
    byte_pattern::fill(own, 0, &mut buffer[header..]);
    let mut head = [0; REPLY_BYTES];
    progress
        .gap("client", async {
            stream.write_all(&buffer).await?;
            stream.shutdown().await?;
            stream.read_exact(&mut head).await
        })
        .await?;
    if head != reply(id, 0) {
        return Err("client: wrong byte in the header of reply 0".to_owned());
    }
    let mut received = 0u64;
    buffer.resize(TRICKLE_BYTES as usize, 0);
    while received < u64::from(request.reply) {
        let left = (u64::from(request.reply) - received).min(buffer.len() as u64) as usize;
        let count = progress.gap_beyond(PAUSE, "client", stream.read(&mut buffer[..left])).await?;
        if count == 0 {
            return Err("client: ended early".to_owned());
        }
        if let Some(place) = byte_pattern::first_difference(server, received, &buffer[..count]) {
            return Err(format!("client: wrong byte at {place}"));
        }
        received += count as u64;
    }
    progress.ledger.note_bytes(u64::from(request.length) + u64::from(request.reply));
    // The server also pauses after the last piece.
    expect_end(stream, PAUSE, progress).await
}
