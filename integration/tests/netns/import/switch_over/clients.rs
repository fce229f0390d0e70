//! The traffic during a move: short connections, and pools of idle ones that reconnect as soon as they are closed.
//!
//! An idle client sends nothing after its first byte, so only a FIN or RST can tell it that its connection is gone. The
//! servers send a notice to each idle session, and a client that does not get it hangs.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use phalanx_integration::network::{Family, Network};
use phalanx_integration::server::{Server, echo};
use phalanx_integration::{SOON, until};

use super::VIP;
use super::machines::Machines;

pub(super) const SERVER_PORT: u16 = 5432;

/// The first byte of a short connection, that of an idle one, and the servers' notice.
const SHORT: u8 = b's';
const IDLE: u8 = b'i';
const NOTICE: u8 = b'n';

/// The idle clients on each host.
const POOL: usize = 5;
/// The time between two connections of one client.
const PAUSE: Duration = Duration::from_millis(20);
/// How often an idle client looks whether the test has ended.
const POLL: Duration = Duration::from_millis(100);

/// An echo server on each machine.
pub(super) struct Servers {
    idle_sessions: Arc<Mutex<Vec<Arc<TcpStream>>>>,
    _listeners: Vec<Server>,
}

impl Servers {
    pub(super) fn start(network: &Network) -> Self {
        let idle_sessions = Arc::new(Mutex::new(Vec::new()));
        let mut listeners = Vec::new();
        for (id, host) in (1..).zip(&network.members) {
            let sessions = Arc::clone(&idle_sessions);
            let address = (Family::V4.member(id), SERVER_PORT).into();
            listeners.push(Server::start(host, address, move |stream| serve(stream, &sessions)));
        }
        Self { idle_sessions, _listeners: listeners }
    }

    fn idle_sessions(&self) -> usize {
        self.idle_sessions.lock().unwrap().len()
    }

    fn send_notice(&self) {
        for session in self.idle_sessions.lock().unwrap().iter() {
            // The session may just have ended.
            let _ = session.as_ref().write_all(&[NOTICE]);
        }
    }
}

fn serve(stream: &TcpStream, idle_sessions: &Mutex<Vec<Arc<TcpStream>>>) -> io::Result<()> {
    let mut first = [0];
    stream.peek(&mut first)?;
    if first != [IDLE] {
        return echo(stream);
    }
    let session = Arc::new(stream.try_clone()?);
    idle_sessions.lock().unwrap().push(Arc::clone(&session));
    let result = echo(stream);
    idle_sessions.lock().unwrap().retain(|other| !Arc::ptr_eq(other, &session));
    result
}

/// What the clients have seen.
#[derive(Debug, Default)]
pub(super) struct Tally {
    served: usize,
    /// The times that an idle client was closed or reset.
    pub(super) ended: usize,
    /// The connections that were accepted, but closed or reset before their first reply.
    interrupted: usize,
    /// The connections that were refused, or got no answer.
    failures: Vec<String>,
    /// The longest time from a connection's first SYN to its first reply.
    longest_wait: Duration,
}

#[derive(Default)]
struct Shared {
    tally: Mutex<Tally>,
    /// The idle clients that believe they are connected, and those that have received a notice.
    connected: AtomicUsize,
    notified: AtomicUsize,
    stop: AtomicBool,
}

/// The clients outside and on each machine.
pub(super) struct Clients {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<io::Result<()>>>,
    idle: usize,
}

impl Clients {
    /// Starts the clients, and waits until the idle ones are connected.
    pub(super) fn start(machines: &Machines) -> Self {
        until("the previous clients' sessions have ended", || machines.servers.idle_sessions() == 0);
        let mut clients = Self { shared: Arc::default(), threads: Vec::new(), idle: 0 };
        let network = &machines.network;
        for host in network.members.iter().map(Arc::as_ref).chain([&network.client]) {
            let mut spawn = |client: fn(&Shared, &str)| {
                let shared = Arc::clone(&clients.shared);
                let name = host.name().to_owned();
                clients.threads.push(host.spawn_thread(move || client(&shared, &name)).unwrap());
            };
            spawn(open_short_connections);
            (0..POOL).for_each(|_| spawn(stay_connected));
            clients.idle += POOL;
        }
        until("the idle clients are connected", || clients.connected() == clients.idle);
        clients
    }

    /// Asserts that no connection has failed, that no client hangs, and that the servers have no abandoned session. Prints
    /// the figures of this `step`.
    pub(super) fn finish_unharmed(self, servers: &Servers, step: &str) -> Tally {
        let idle = self.idle;
        // A notice would make a server find out by itself that a session is gone.
        let mut last = None;
        until(&format!("{step}: each idle client has one session"), || {
            let counts = (self.connected(), servers.idle_sessions());
            if last.replace(counts) != Some(counts) {
                println!("idle clients and their sessions: {counts:?}");
            }
            counts == (idle, idle)
        });
        assert!(self.all_get_a_notice(servers, SOON), "{step}: an idle client hangs");
        let tally = self.finish();
        println!("{step}, with {idle} idle clients: {tally:?}");
        assert!(tally.failures.is_empty(), "{step}");
        // Only the few connections that are opening at the instant of the move may end with the idle ones.
        assert!(tally.interrupted <= tally.ended, "{step}");
        tally
    }

    pub(super) fn have_failures(&self) -> bool {
        !self.shared.tally.lock().unwrap().failures.is_empty()
    }

    pub(super) fn some_idle_client_hangs(&self, servers: &Servers) -> bool {
        !self.all_get_a_notice(servers, Duration::from_secs(3))
    }

    /// Stops the clients, once their attempts have ended.
    pub(super) fn finish(mut self) -> Tally {
        self.shared.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            thread.join().unwrap().unwrap();
        }
        std::mem::take(&mut *self.shared.tally.lock().unwrap())
    }

    fn connected(&self) -> usize {
        self.shared.connected.load(Ordering::Relaxed)
    }

    fn all_get_a_notice(&self, servers: &Servers, within: Duration) -> bool {
        let end = Instant::now() + within;
        while self.shared.notified.load(Ordering::Relaxed) < self.idle {
            if Instant::now() > end {
                return false;
            }
            servers.send_notice();
            thread::sleep(PAUSE);
        }
        true
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

/// Gives each connection a thread, so that one that waits delays no other.
fn open_short_connections(shared: &Shared, host: &str) {
    thread::scope(|scope| {
        while !shared.stop.load(Ordering::Relaxed) {
            scope.spawn(|| drop(open(shared, host, SHORT)));
            thread::sleep(PAUSE);
        }
    });
}

fn stay_connected(shared: &Shared, host: &str) {
    let mut is_notified = false;
    while !shared.stop.load(Ordering::Relaxed) {
        let Some(mut stream) = open(shared, host, IDLE) else {
            thread::sleep(PAUSE);
            continue;
        };
        shared.connected.fetch_add(1, Ordering::Relaxed);
        stream.set_read_timeout(Some(POLL)).unwrap();
        while !shared.stop.load(Ordering::Relaxed) {
            match stream.read_exact(&mut [0]) {
                Ok(()) if !is_notified => {
                    is_notified = true;
                    shared.notified.fetch_add(1, Ordering::Relaxed);
                }
                Err(error) if error.kind() != ErrorKind::WouldBlock => {
                    shared.tally.lock().unwrap().ended += 1;
                    break;
                }
                Ok(()) | Err(_) => {}
            }
        }
        shared.connected.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Connects to the VIP, exchanges one byte, and counts the outcome.
fn open(shared: &Shared, host: &str, first: u8) -> Option<TcpStream> {
    use ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
    let began = Instant::now();
    let result = TcpStream::connect_timeout(&VIP, SOON).and_then(|mut stream| {
        stream.set_read_timeout(Some(SOON))?;
        stream.write_all(&[first])?;
        stream.read_exact(&mut [0])?;
        Ok(stream)
    });
    let mut tally = shared.tally.lock().unwrap();
    match &result {
        Ok(_) => {
            tally.served += 1;
            tally.longest_wait = tally.longest_wait.max(began.elapsed());
        }
        // The previous load balancer had accepted it, so it ends with the other open connections.
        Err(error)
            if matches!(error.kind(), BrokenPipe | ConnectionAborted | ConnectionReset | UnexpectedEof) =>
        {
            tally.interrupted += 1;
        }
        Err(error) => tally.failures.push(format!("{host}: {error}")),
    }
    result.ok()
}
