//! The spread of load by three members, beside one HAProxy with the same four backends. It prints the table in
//! docs/contributing/benchmarks.md.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use phalanx_integration::server::{Server, reply_with};
use phalanx_integration::{KillOnDrop, Site, answers, until};
use phalanx_lab::privilege::raise_file_limit;
use socket2::{Domain, Socket, Type};

use super::balance::PLAIN;
use super::{SILENCE, backends_of};

/// A service's port, its lines for Phalanx, and those for HAProxy.
type Service = (u16, &'static str, &'static str);

const HASHED: Service = (80, "", "");
const LEAST: Service = (81, "balance = \"least_connections\"", "balance leastconn");
const RAMPED: Service = (
    82,
    "balance = \"least_connections\"\nslow_start = \"1m\"",
    "balance leastconn\n default-server slowstart 1m",
);
const BY_CLIENT: Service = (83, "affinity = \"client\"", "");
const STICKY: Service = (
    84,
    "affinity = \"client\"\naffinity_timeout = \"10m\"",
    "stick-table type ip size 1k expire 10m\n stick on src",
);
const SERVICES: [Service; 5] = [HASHED, LEAST, RAMPED, BY_CLIENT, STICKY];

/// One service of one load balancer.
#[derive(Clone, Copy)]
struct Balancer<'a> {
    site: &'a Site,
    clients: &'a [IpAddr],
    port: u16,
    is_haproxy: bool,
}

impl Balancer<'_> {
    fn connect(&self, client: usize) -> TcpStream {
        let client = client % self.clients.len();
        if !self.is_haproxy {
            return self.site.connect_from(&self.clients[client..=client], self.port).remove(0);
        }
        let socket =
            self.site.client().enter(|| Socket::new(Domain::IPV4, Type::STREAM, None)).unwrap().unwrap();
        socket.bind(&SocketAddr::from(([127, 0, 1, client as u8 + 1], 0)).into()).unwrap();
        socket.connect(&SocketAddr::from(([127, 0, 0, 1], self.port)).into()).unwrap();
        socket.into()
    }

    fn open(&self, count: usize) -> Vec<TcpStream> {
        (0..count).map(|client| self.connect(client)).collect()
    }

    /// Takes a backend out of the service, or puts it back.
    fn set_ready(&self, backend: usize, is_ready: bool) {
        let port = self.port;
        if self.is_haproxy {
            let state = if is_ready {
                "ready"
            } else if port == STICKY.0 {
                "drain"
            } else {
                "maint"
            };
            let mut socket = UnixStream::connect(self.site.directory.path().join("haproxy.sock")).unwrap();
            writeln!(socket, "set server s{port}/b{backend} state {state}").unwrap();
            socket.read_to_end(&mut Vec::new()).unwrap();
        } else {
            let address = self.site.world.backends[backend].address(false).to_string();
            self.site.run_ok(1, &[if is_ready { "undrain" } else { "drain" }, &format!("s{port}"), &address]);
        }
        std::thread::sleep(SILENCE);
    }

    /// Returns the connections of the busiest backend in each of ten pools of twelve.
    fn small_pools(&self) -> Vec<usize> {
        let pool = |_| {
            std::thread::sleep(3 * SILENCE);
            counts(&self.open(12)).into_iter().max().unwrap()
        };
        (0..10).map(pool).collect()
    }

    /// Returns the 90th percentile of the response time at 100 requests per second. A backend serves one request at a time,
    /// in 20 ms, or the first in 100 ms. The client waits in the backend's place.
    fn with_slow_backend(&self) -> Duration {
        let start = Instant::now();
        let free_at = Mutex::new([start; 4]);
        let request = |number: usize| {
            let began = Instant::now();
            let stream = [self.connect(number)];
            let backend = usize::from(backends_of(&stream)[0]);
            let mut free_at = free_at.lock().unwrap();
            let done = free_at[backend].max(Instant::now())
                + Duration::from_millis(if backend == 0 { 100 } else { 20 });
            free_at[backend] = done;
            drop(free_at);
            std::thread::sleep(done.saturating_duration_since(Instant::now()));
            began.elapsed()
        };
        let mut times: Vec<Duration> = std::thread::scope(|scope| {
            let spawn = |number: usize| {
                std::thread::sleep(
                    (start + Duration::from_millis(10) * number as u32)
                        .saturating_duration_since(Instant::now()),
                );
                scope.spawn(move || request(number))
            };
            (0..800).map(spawn).collect::<Vec<_>>().into_iter().map(|thread| thread.join().unwrap()).collect()
        });
        times.sort_unstable();
        times[times.len() * 9 / 10]
    }

    /// Returns how many of the next 60 connections a backend gets that returns to 90 open ones.
    fn of_cold_backend(&self) -> usize {
        self.set_ready(3, false);
        let _open = self.open(90);
        self.set_ready(3, true);
        counts(&self.open(60))[3]
    }

    /// Restarts each backend in turn under 200 connections, whose clients reconnect at once.
    fn after_rolling_restart(&self) -> Vec<TcpStream> {
        let mut pool = self.open(200);
        for backend in 0..4 {
            self.set_ready(backend, false);
            self.reconnect(&mut pool, |answer| answer == Some(backend as u8));
            self.set_ready(backend, true);
        }
        pool
    }

    fn reconnect(&self, pool: &mut Vec<TcpStream>, is_lost: impl Fn(Option<u8>) -> bool) {
        let count = pool.len();
        let mut answers = answers(pool).into_iter();
        pool.retain(|_| !is_lost(answers.next().flatten()));
        pool.extend(self.open(count - pool.len()));
    }

    /// Returns how many connected clients reach another backend after one is added and another is drained.
    fn moved_clients(&self) -> usize {
        self.set_ready(3, false);
        let first = self.open(self.clients.len());
        let before = backends_of(&first);
        std::thread::sleep(SILENCE);
        self.set_ready(3, true);
        self.set_ready(0, false);
        before
            .iter()
            .zip(backends_of(&self.open(first.len())))
            .filter(|(before, after)| **before != *after)
            .count()
    }
}

fn counts(pool: &[TcpStream]) -> [usize; 4] {
    let backends = backends_of(pool);
    [0, 1, 2, 3].map(|backend| backends.iter().filter(|reached| **reached == backend).count())
}

/// Starts HAProxy on the client's host, and servers for it on the backends' own addresses.
fn haproxy(site: &Site) -> KillOnDrop {
    const PORT: u16 = 90;
    let mut servers = String::new();
    for (number, backend) in site.world.backends.iter().enumerate() {
        let address = SocketAddr::new(backend.address(false), PORT);
        Server::start(&backend.netns, address, move |stream| reply_with(stream, number as u8)).detach();
        servers += &format!(" server b{number} {address}\n");
    }
    let [file, socket] = ["haproxy.cfg", "haproxy.sock"].map(|name| site.directory.path().join(name));
    let mut text = format!(
        "global\n nbthread 1\n maxconn 1000\n stats socket {} level admin\n\
         defaults\n mode tcp\n timeout connect 10s\n timeout client 5m\n timeout server 5m\n",
        socket.display()
    );
    for (port, _, lines) in SERVICES {
        text += &format!("listen s{port}\n bind 127.0.0.1:{port}\n {lines}\n{servers}");
    }
    std::fs::write(&file, text).unwrap();
    let process = KillOnDrop(
        site.client().spawn(Command::new("haproxy").arg("-db").arg("-f").arg(file)).expect("HAProxy"),
    );
    until("HAProxy runs", || UnixStream::connect(&socket).is_ok());
    process
}

#[test]
fn load_is_spread_about_as_evenly() {
    raise_file_limit(8192).expect("enough files");
    let site = PLAIN.site(3, 4, &SERVICES.map(|(port, ..)| port));
    let clients = site.add_clients(4, 10);
    PLAIN.deploy(
        &site,
        &SERVICES.map(|(port, lines, _)| site.service_on(0..4, &format!("s{port}"), port, lines)).concat(),
    );
    let _haproxy = haproxy(&site);
    let of = |(port, ..): Service, is_haproxy| Balancer { site: &site, clients: &clients, port, is_haproxy };
    let columns = |plain, setting| [of(plain, false), of(setting, false), of(setting, true)];
    println!("the hash, Phalanx with the setting, and HAProxy:");

    let [hashed, least, haproxy] = columns(HASHED, LEAST).map(|balancer| balancer.small_pools());
    println!("busiest backend in pools of 12: {hashed:?} {least:?} {haproxy:?}");
    assert!(least.iter().zip(&haproxy).all(|(least, haproxy)| *least <= haproxy + 2));

    println!(
        "90th percentile with a slow backend: {:?}",
        columns(HASHED, LEAST).map(|balancer| balancer.with_slow_backend())
    );

    let cold = columns(HASHED, RAMPED).map(|balancer| balancer.of_cold_backend());
    println!("a cold backend's part of 60 connections: {cold:?}");
    assert!(cold[1] <= 8);

    for balancer in columns(HASHED, LEAST) {
        let mut pool = balancer.after_rolling_restart();
        println!("after a rolling restart: {:?}", counts(&pool));
        if !balancer.is_haproxy {
            site.run_ok(1, &["rebalance", &format!("s{}", balancer.port), "--rate", "100"]);
            balancer.reconnect(&mut pool, |answer| answer.is_none());
            let after = counts(&pool);
            println!("after a rebalance: {after:?}");
            // Chance decides how many clients return to each member, so the emptiest backend lacks 4, give or take 2.
            assert!(after.iter().all(|count| count.abs_diff(50) <= 12));
        }
    }

    let moved = columns(BY_CLIENT, STICKY).map(|balancer| balancer.moved_clients());
    println!("of 40 connected clients, moved: {moved:?}");
    assert!(moved[0] > 0 && moved[1] == 0);
}
