//! The clients of the tables of faults, and their server.
//!
//! The server greets a connection with its ID. It then echoes the client's bytes, or after `LISTEN` or `HALF_CLOSE`
//! sends messages by itself, which name their client.

mod wire;

use std::collections::BTreeMap;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream, UdpSocket};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread::{self, JoinHandle, sleep};
use std::time::{Duration, Instant};

use phalanx_lab::netns::Netns;

use crate::{SOON, until};

pub use self::wire::{MESSAGE_BYTES, WireCheck};
use crate::server;

/// The server's port.
pub const PORT: u16 = 7000;
/// Each connection of the pool is used this often.
pub const POOL_INTERVAL: Duration = Duration::from_secs(4);
const INTERVAL: Duration = Duration::from_millis(50);

/// A connection that makes no progress for this long is broken. TCP's retransmissions are far apart after a long fault.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The server closes a connection that is idle for this long, which is longer than any test may take.
const SERVER_TIMEOUT: Duration = Duration::from_secs(1800);

/// A client that waits for longer is not served. That allows for one retransmitted SYN.
pub const LONGEST_WAIT: Duration = Duration::from_millis(2500);

/// The client's port follows these bytes. The server then sends a message at each [`INTERVAL`], or one after [`REPLY_AFTER`].
const LISTEN: u8 = 1;
const HALF_CLOSE: u8 = 3;

/// A half-closed connection is silent across a fault that follows the warm-up.
const REPLY_AFTER: Duration = Duration::from_secs(8);

/// The server answers this byte with [`DOWNLOAD_BYTES`], and closes the connection.
pub const DOWNLOAD: u8 = 2;
/// The length of a download.
pub const DOWNLOAD_BYTES: usize = 500_000;

/// Serves until it is dropped.
#[derive(Debug)]
pub struct Server {
    _tcp: server::Server,
    _alive: Arc<()>,
}

impl Server {
    /// Also echoes datagrams at `udp`.
    pub fn start(netns: &Netns, id: u8, udp: Option<SocketAddr>) -> Self {
        let tcp = server::Server::start(netns, (Ipv4Addr::UNSPECIFIED, PORT).into(), move |stream| {
            serve(stream, id)
        });
        let alive = Arc::new(());
        if let Some(address) = udp {
            let (socket, owner) =
                (netns.enter(|| UdpSocket::bind(address)).unwrap().unwrap(), Arc::downgrade(&alive));
            socket.set_read_timeout(Some(POOL_INTERVAL)).unwrap();
            thread::spawn(move || {
                while owner.strong_count() > 0 {
                    let _ = socket.recv_from(&mut [0]).and_then(|(_, client)| socket.send_to(&[id], client));
                }
            });
        }
        Self { _tcp: tcp, _alive: alive }
    }
}

fn serve(mut stream: &TcpStream, id: u8) -> io::Result<()> {
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(SERVER_TIMEOUT))?;
    stream.write_all(&[id])?;
    let mut byte = [0];
    loop {
        stream.read_exact(&mut byte)?;
        match byte {
            [DOWNLOAD] => return stream.write_all(&vec![0; DOWNLOAD_BYTES]),
            [LISTEN | HALF_CLOSE] => break,
            _ => stream.write_all(&byte)?,
        }
    }
    let mut port = [0; 2];
    stream.read_exact(&mut port)?;
    if byte == [HALF_CLOSE] {
        sleep(REPLY_AFTER);
        return stream.write_all(&wire::message_for(port));
    }
    loop {
        stream.write_all(&wire::message_for(port))?;
        sleep(INTERVAL);
    }
}

/// Has the server send its messages for the client with this port.
pub fn listen_as(mut stream: &TcpStream, port: u16) -> io::Result<()> {
    stream.write_all(&[&[LISTEN][..], &port.to_be_bytes()].concat())
}

/// Opens a connection from the calling thread's namespace, and returns it with its server's ID.
pub fn connect(vip: SocketAddr, timeout: Duration) -> io::Result<(TcpStream, u8)> {
    let (mut stream, mut id) = (TcpStream::connect_timeout(&vip, timeout)?, [0]);
    stream.set_read_timeout(Some(timeout))?;
    stream.read_exact(&mut id)?;
    Ok((stream, id[0]))
}

/// Opens enough connections that every member owns some.
pub fn is_served_from(client: &Netns, vip: SocketAddr) -> bool {
    client.enter(|| (0..12).all(|_| connect(vip, Duration::from_millis(900)).is_ok())).unwrap()
}

/// Connections that are used only on demand, each with its server's ID.
#[derive(Debug)]
pub struct Idle(Vec<(TcpStream, u8)>);

impl Idle {
    /// Opens `count` connections.
    pub fn open(client: &Netns, vip: SocketAddr, count: usize) -> Self {
        Self(client.enter(|| (0..count).map(|_| connect(vip, SOON).unwrap()).collect()).unwrap())
    }

    /// Closes the connections to the server with this ID.
    pub fn close_those_to(&mut self, server: u32) {
        self.0.retain(|(_, id)| u32::from(*id) != server);
    }

    /// The number of open connections.
    pub const fn count(&self) -> usize {
        self.0.len()
    }

    /// Uses each connection once, and asserts that none is broken.
    pub fn assert_alive(&self) {
        assert_eq!(self.count_broken(), 0, "idle connections broke");
    }

    /// Uses each connection once.
    pub fn count_broken(&self) -> usize {
        let sent: Vec<_> = self
            .0
            .iter()
            .map(|(stream, _)| stream)
            .map(|mut stream| stream.write_all(&[0]).map(|()| stream))
            .collect();
        sent.into_iter().map(|stream| stream?.read_exact(&mut [0])).filter(io::Result::is_err).count()
    }
}

/// How a client uses its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// It sends a request every 50 ms.
    Busy,
    /// It sends a request at each [`POOL_INTERVAL`].
    Pool,
    /// It only receives.
    Listener,
    /// It sends a request and its FIN, and waits for the reply.
    HalfClosed,
    /// A connection that only reads the greeting. It never counts as broken, because it may not have opened.
    Short,
    /// A busy connection of a program on a member.
    OnMember,
    /// It sends a datagram every 50 ms.
    Udp,
}

/// What one client has seen.
#[derive(Debug)]
struct Seen {
    kind: Kind,
    server: Option<u8>,
    /// The port of a short connection that has opened.
    port: Option<u16>,
    /// The beginning and length of each wait.
    waits: Vec<(Instant, Duration)>,
    error: Option<io::Error>,
}

/// The running clients.
#[derive(Debug)]
pub struct Traffic {
    progress: Arc<Progress>,
    clients: Vec<JoinHandle<Vec<Seen>>>,
    wire: WireCheck,
}

#[derive(Debug, Default)]
struct Progress {
    /// The lasting connections that have yet to open.
    opening: AtomicU32,
    stops: AtomicBool,
}

impl Progress {
    fn goes_on(&self) -> bool {
        !self.stops.load(Ordering::Relaxed)
    }
}

impl Traffic {
    /// Most clients run on the host `client`, and some on `member`.
    pub fn start(client: &Netns, member: &Netns, vip: SocketAddr, has_udp: bool) -> Self {
        let mut traffic =
            Self { progress: Arc::default(), clients: Vec::new(), wire: WireCheck::start(client) };
        let udp = if has_udp { 6 } else { 0 };
        let kinds = [
            (Kind::Busy, 6),
            (Kind::Pool, 24),
            (Kind::Listener, 6),
            (Kind::HalfClosed, 6),
            (Kind::Short, 1),
            (Kind::OnMember, 2),
            (Kind::Udp, udp),
        ];
        for (kind, count) in kinds {
            if !matches!(kind, Kind::Short | Kind::Udp) {
                traffic.progress.opening.fetch_add(count, Ordering::Relaxed);
            }
            for number in 0..count {
                let netns = if kind == Kind::OnMember { member } else { client }.try_clone().unwrap();
                let progress = Arc::clone(&traffic.progress);
                traffic.clients.push(thread::spawn(move || {
                    netns.enter_permanently().unwrap();
                    run(kind, vip, POOL_INTERVAL * number / count, &progress)
                }));
            }
        }
        traffic
    }

    /// Waits until all lasting connections are open.
    pub fn until_open(&self) {
        until("the connections are open", || self.progress.opening.load(Ordering::Relaxed) == 0);
    }

    /// Lets every connection make progress once more.
    pub fn finish(mut self) -> Outcome {
        self.progress.stops.store(true, Ordering::Relaxed);
        let seen = self.clients.drain(..).flat_map(|client| client.join().unwrap()).collect();
        Outcome { seen, foreign_segments: self.wire.foreign_segments() }
    }
}

impl Drop for Traffic {
    fn drop(&mut self) {
        self.progress.stops.store(true, Ordering::Relaxed);
    }
}

/// Runs one client. A connection of the pool first waits for `phase`.
fn run(kind: Kind, vip: SocketAddr, phase: Duration, progress: &Progress) -> Vec<Seen> {
    let goes_on = &|| progress.goes_on();
    let mut seen = Seen { kind, server: None, port: None, waits: Vec::new(), error: None };
    seen.error = match kind {
        Kind::Short => return open_short_connections(vip, goes_on),
        Kind::Udp => exchange_datagrams(&mut seen, vip, goes_on),
        _ => use_connection(&mut seen, vip, phase, progress),
    }
    .err();
    vec![seen]
}

fn use_connection(seen: &mut Seen, vip: SocketAddr, phase: Duration, progress: &Progress) -> io::Result<()> {
    let (mut stream, server) = connect(vip, TIMEOUT)?;
    seen.server = Some(server);
    progress.opening.fetch_sub(1, Ordering::Relaxed);
    let port = stream.local_addr()?.port();
    match seen.kind {
        Kind::Listener => listen_as(&stream, port)?,
        Kind::HalfClosed => {
            stream.write_all(&[&[HALF_CLOSE][..], &port.to_be_bytes()].concat())?;
            stream.shutdown(Shutdown::Write)?;
            return stream.read_exact(&mut [0; MESSAGE_BYTES]);
        }
        Kind::Pool => sleep(phase),
        _ => {}
    }
    loop {
        let (is_last, began) = (!progress.goes_on(), Instant::now());
        if seen.kind != Kind::Listener {
            stream.write_all(&[0])?;
        }
        if stream.read(&mut [0; 1024])? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        seen.waits.push((began, began.elapsed()));
        match seen.kind {
            _ if is_last => return Ok(()),
            Kind::Pool => sleep(POOL_INTERVAL),
            Kind::Listener => {}
            _ => sleep(INTERVAL),
        }
    }
}

fn open_short_connections(vip: SocketAddr, goes_on: &dyn Fn() -> bool) -> Vec<Seen> {
    let mut attempts = Vec::new();
    while goes_on() {
        attempts.push(thread::spawn(move || {
            let began = Instant::now();
            let result = connect(vip, 3 * POOL_INTERVAL);
            let server = result.as_ref().ok().map(|(_, server)| *server);
            let port = result.as_ref().ok().map(|(stream, _)| stream.local_addr().unwrap().port());
            let (error, waits) = (result.err(), vec![(began, began.elapsed())]);
            Seen { kind: Kind::Short, server, port, waits, error }
        }));
        sleep(2 * INTERVAL);
    }
    attempts.into_iter().map(|attempt| attempt.join().unwrap()).collect()
}

fn exchange_datagrams(seen: &mut Seen, vip: SocketAddr, goes_on: &dyn Fn() -> bool) -> io::Result<()> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.connect(vip)?;
    socket.set_read_timeout(Some(INTERVAL))?;
    let mut answered = Instant::now();
    while goes_on() {
        if socket.send(&[0]).and_then(|_| socket.recv(&mut [0])).is_ok() {
            sleep(INTERVAL);
            answered = Instant::now();
        }
        seen.waits.push((answered, answered.elapsed()));
    }
    // The kernel counts a late answer as received only once it is read.
    socket.set_read_timeout(Some(10 * INTERVAL))?;
    while socket.recv(&mut [0]).is_ok() {}
    Ok(())
}

/// What all clients have seen.
#[derive(Debug)]
pub struct Outcome {
    seen: Vec<Seen>,
    foreign_segments: usize,
}

impl Outcome {
    /// The clients of the servers other than `gone`.
    fn clients(&self, gone: Option<u32>) -> impl Iterator<Item = &Seen> {
        self.seen.iter().filter(move |seen| gone.is_none() || seen.server.map(u32::from) != gone)
    }

    /// Describes the broken connections, by kind and error, and the segments that reached the wrong client.
    pub fn broken(&self, gone: Option<u32>, may_break: impl Fn(Kind) -> bool) -> Vec<String> {
        let mut counts = BTreeMap::<_, usize>::new();
        for seen in self.clients(gone).filter(|seen| seen.kind != Kind::Short && !may_break(seen.kind)) {
            if let Some(error) = &seen.error {
                *counts.entry((seen.kind, error.kind())).or_default() += 1;
            }
        }
        let mut failures: Vec<_> = counts
            .into_iter()
            .map(|((kind, error), count)| format!("{count} {kind:?} broke: {error}"))
            .collect();
        if self.foreign_segments > 0 {
            failures.push(format!("{} segments had another client's bytes", self.foreign_segments));
        }
        failures
    }

    /// Describes each kind of client that has waited for longer than `limit`.
    pub fn stalled_beyond(&self, gone: Option<u32>, limit: Duration) -> Vec<String> {
        let mut longest = BTreeMap::<_, Duration>::new();
        for seen in self.clients(gone).filter(|seen| seen.error.is_none()) {
            for (_, length) in seen.waits.iter().filter(|(_, length)| *length > limit) {
                let stall = longest.entry(seen.kind).or_default();
                *stall = (*stall).max(*length);
            }
        }
        longest
            .iter()
            .map(|(kind, stall)| format!("{kind:?} stalled for {stall:.1?}, over {limit:?}"))
            .collect()
    }

    /// Returns the times at which some client was not served. They overlap.
    pub fn failures(&self, gone: Option<u32>) -> Vec<Range<Instant>> {
        let mut failures = Vec::new();
        for seen in self.clients(gone) {
            for &(began, length) in &seen.waits {
                if seen.kind == Kind::Short && (seen.error.is_some() || length > LONGEST_WAIT) {
                    // The next attempts show how long the failure lasts, whether this one is refused at once or hangs.
                    failures.push(began..began + LONGEST_WAIT);
                } else if length > LONGEST_WAIT {
                    failures.push(began..began + length);
                }
            }
        }
        failures
    }

    /// Returns the ports of the short connections that closed in this period.
    pub fn closed_during(&self, period: &Range<Instant>) -> Vec<u16> {
        let is_closed =
            |seen: &&Seen| seen.waits.iter().all(|(began, length)| period.contains(&(*began + *length)));
        self.seen.iter().filter(is_closed).filter_map(|seen| seen.port).collect()
    }

    /// Counts the short connections that failed.
    pub fn not_opened(&self) -> usize {
        self.seen.iter().filter(|seen| seen.kind == Kind::Short && seen.error.is_some()).count()
    }

    /// Describes the longest stall of each kind that began before the repair and after it, in seconds. Also counts the short
    /// connections that failed.
    pub fn stalls(&self, gone: Option<u32>, repaired: Instant) -> String {
        let mut longest = BTreeMap::<_, [f64; 2]>::new();
        for seen in self.clients(gone).filter(|seen| seen.error.is_none()) {
            for (began, length) in &seen.waits {
                let stall = &mut longest.entry(seen.kind).or_default()[usize::from(*began > repaired)];
                *stall = stall.max(length.as_secs_f64());
            }
        }
        let failed = self.not_opened();
        let stalls =
            longest.iter().map(|(kind, [fault, repair])| format!("{kind:?} {fault:.1}/{repair:.1}, "));
        format!("{}{failed} not opened", stalls.collect::<String>())
    }
}
