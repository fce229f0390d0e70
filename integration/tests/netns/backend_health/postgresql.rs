//! A real PostgreSQL server behind Phalanx and behind HAProxy at once, while it fails its check and loses power.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use phalanx_integration::postgresql::{PORT, Server};
use phalanx_integration::server;
use phalanx_integration::{KillOnDrop, SOON, Site, open_directory, until};
use phalanx_lab::netns::Netns;

use super::connections::cut_power;

const CHECK_PORT: u16 = 8008;
/// How much later than behind HAProxy a client may learn of the failure.
const SLACK: Duration = Duration::from_secs(2);

/// A client of PostgreSQL's simple query protocol.
pub(super) struct Session(TcpStream);

impl Session {
    pub(super) fn open(netns: &Netns, server: SocketAddr) -> io::Result<Self> {
        let mut session = Self(netns.connect(server, SOON).map_err(io::Error::other)?);
        session.0.set_read_timeout(Some(SOON))?;
        session.send(b"", b"\0\x03\0\0user\0postgres\0\0")?;
        session.until_ready().map(|()| session)
    }

    fn send(&mut self, kind: &[u8], body: &[u8]) -> io::Result<()> {
        self.0.write_all(&[kind, &(body.len() as u32 + 4).to_be_bytes(), body].concat())
    }

    fn begin(&mut self, query: &str) -> io::Result<()> {
        self.send(b"Q", format!("{query}\0").as_bytes())
    }

    pub(super) fn run(&mut self, query: &str) -> io::Result<()> {
        self.begin(query)?;
        self.until_ready()
    }

    /// Reads up to `ReadyForQuery`, and fails at an `ErrorResponse`.
    fn until_ready(&mut self) -> io::Result<()> {
        loop {
            let mut head = [0; 5];
            self.0.read_exact(&mut head)?;
            let [kind, length @ ..] = head;
            let mut body = vec![0; u32::from_be_bytes(length) as usize - 4];
            self.0.read_exact(&mut body)?;
            match kind {
                b'Z' => return Ok(()),
                b'E' => return Err(io::Error::other(String::from_utf8_lossy(&body).into_owned())),
                _ => {}
            }
        }
    }
}

/// Opens a transaction that locks `row`, a long query and a `LISTEN`. Each thread returns when its client has learned
/// that the connection has ended, or `None` if it never has.
fn silent_clients(netns: &Netns, frontend: SocketAddr, row: u32) -> [JoinHandle<Option<Instant>>; 3] {
    until("the load balancer serves", || Session::open(netns, frontend).is_ok());
    let [mut transaction, mut query, mut listener] =
        [(); 3].map(|()| Session::open(netns, frontend).expect("a session"));
    transaction.run(&format!("BEGIN; SELECT FROM accounts WHERE id = {row} FOR UPDATE")).expect("a lock");
    query.begin("SELECT pg_sleep(120)").expect("a query");
    listener.run("LISTEN changes").expect("a subscription");
    [transaction, query, listener].map(|mut session| {
        std::thread::spawn(move || {
            let error = session.until_ready().err()?;
            (error.kind() != io::ErrorKind::WouldBlock).then(Instant::now)
        })
    })
}

/// Answers HTTP checks as Patroni does: with 200 while the flag is set.
fn serve_role(netns: &Netns, address: SocketAddr) -> Arc<AtomicBool> {
    let is_primary = Arc::new(AtomicBool::new(true));
    let role = Arc::clone(&is_primary);
    server::Server::start(netns, address, move |mut stream| {
        let status = if role.load(Ordering::Relaxed) { "200 OK" } else { "503 Service Unavailable" };
        let _ = stream.read(&mut [0; 1024]);
        write!(stream, "HTTP/1.1 {status}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
    })
    .detach();
    is_primary
}

fn start_haproxy(netns: &Netns, directory: &Path, server: SocketAddr) -> KillOnDrop {
    let file = directory.join("haproxy.cfg");
    let configuration = format!(
        "listen primary\n mode tcp\n bind :{PORT}\n timeout connect 500ms\n timeout check 500ms\n timeout client 1h\n \
         timeout server 1h\n option httpchk GET /primary\n \
         server db {server} check port {CHECK_PORT} inter 500ms fall 3 rise 1 on-marked-down shutdown-sessions\n"
    );
    std::fs::write(&file, configuration).expect("HAProxy's file");
    let mut haproxy = Command::new("haproxy");
    haproxy.arg("-db").arg("-f").arg(file).stderr(Stdio::null());
    KillOnDrop(netns.spawn(&mut haproxy).expect("HAProxy starts"))
}

#[test]
fn clients_of_a_failed_primary_learn_of_it_as_soon_as_behind_haproxy() {
    let mut site = Site::builder(2).build();
    let lines = format!(
        "all_down = \"refuse\"\n[service.health]\nkind = \"http\"\nport = {CHECK_PORT}\npath = \"/primary\"\n\
         target = \"backend\"\ninterval = \"500ms\"\ntimeout = \"500ms\"\nfall = 3\nrise = 1\non_failure = \"reset\""
    );
    site.start(&site.service_on(0..1, "primary", PORT, &lines));
    let [database, proxy] = [0, 1].map(|index| &site.world.backends[index]);
    let directory = open_directory();
    let direct = SocketAddr::new(database.address(false), PORT);
    let _server = Server::start(&database.netns, directory.path());
    let is_primary = serve_role(&database.netns, SocketAddr::new(direct.ip(), CHECK_PORT));
    let _haproxy = start_haproxy(&proxy.netns, directory.path(), direct);
    let run = |query: &str| Session::open(site.client(), direct)?.run(query);
    until("the table exists", || run("CREATE TABLE accounts AS SELECT generate_series(1, 2) AS id").is_ok());
    let is_locked =
        |row: u32| run(&format!("SELECT FROM accounts WHERE id = {row} FOR UPDATE NOWAIT")).is_err();

    let compare = |failure: &str, fail: &dyn Fn()| {
        until("all members use the primary", || {
            site.ids().all(|member| site.backend_status(member, 0, 0)["health"] == "healthy")
        });
        let behind_phalanx = silent_clients(site.client(), site.vip(PORT), 1);
        let behind_haproxy = silent_clients(site.client(), SocketAddr::new(proxy.address(false), PORT), 2);
        assert!(is_locked(1) && is_locked(2), "negative control");
        let failed_at = Instant::now();
        fail();
        let learned = |client: JoinHandle<Option<Instant>>| {
            client.join().expect("a client").expect("the client learns of the failure") - failed_at
        };
        let phalanx = behind_phalanx.map(learned);
        let haproxy = behind_haproxy.map(learned);
        println!("{failure}: {phalanx:.2?} behind Phalanx, {haproxy:.2?} behind HAProxy");
        assert!(phalanx.iter().zip(haproxy).all(|(phalanx, haproxy)| *phalanx <= haproxy + SLACK));
    };
    compare("failed check", &|| is_primary.store(false, Ordering::Relaxed));
    until("no lock is left", || !is_locked(1) && !is_locked(2));
    is_primary.store(true, Ordering::Relaxed);
    compare("power cut", &|| cut_power(&database.netns));
}
