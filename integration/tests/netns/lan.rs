//! Two members on a LAN where no router spreads packets: one answers ARP and neighbour discovery for the service, as with VRRP.
//! Needs root.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant};

use phalanx::config::ForwarderKind;
use phalanx::lab::member::{BackendLine, ClusterFile, Member, write_key};
use phalanx::lab::metrics;
use phalanx::lab::netns::Netns;
use phalanx::lab::world::{CLIENT_MTU, Host, INTERFACE, SERVICE_PORT, World, WorldOptions};
use phalanx_integration::site::{cluster_file, directory, hosts};
use phalanx_integration::{LogsOfAFailure, SOON, program, until};
use phalanx_netlink::{Address, Mac};
use serde_json::Value;
use tempfile::TempDir;

/// Connections that are open all the time.
const CONNECTIONS: usize = 100;

/// A connection that makes no progress for this long is broken.
const PATIENCE: Duration = Duration::from_secs(20);

/// A client connects sooner if it has lost no more than two packets: it asks again after one second and after three (RFC 6298 §5.5).
const TWO_LOST: Duration = Duration::from_millis(6500);

/// Two members, a backend and a client on one segment.
struct Lan {
    members: Vec<Member>,
    service: SocketAddr,
    _server: JoinHandle<()>,
    world: World,
    _logs: LogsOfAFailure,
    _directory: TempDir,
}

impl Lan {
    /// Both members run. Those in `answering` have `answer_arp`.
    fn start(forwarder: ForwarderKind, ipv6: bool, answering: &[u32]) -> Self {
        let world = World::build(WorldOptions { ipv6, xdp: forwarder == ForwarderKind::Xdp, ..hosts(3, 1) })
            .expect("a site: these tests need root");
        // The service has an address of the segment's own subnet, which no host answers for.
        let service: IpAddr = if ipv6 { "fd00:1::200" } else { "10.0.1.200" }.parse().expect("an address");
        let backend = &world.backends[0];
        let mut netlink = backend.netns.netlink().expect("netlink");
        let index = netlink.link("lo").expect("lo").index;
        let prefix = if ipv6 { 128 } else { 32 };
        netlink.add_address(&Address { index, address: service, prefix }).expect("an address");
        let service = SocketAddr::new(service, SERVICE_PORT);
        let listener = backend.netns.listen(service, 1024).expect("a server");
        listener.set_nonblocking(false).expect("a listener that waits");

        let directory = directory();
        let path = directory.path();
        let file = ClusterFile {
            seeds: world.members[..2].iter().map(|host| host.v4).collect(),
            service: service.ip(),
            backends: vec![BackendLine {
                number: 1,
                address: backend.address(ipv6),
                weight: 100,
                drain: false,
                site: None,
            }],
            forwarder,
            forwarder_lines: "max_flows = 65536\npin_dir = \"\"".to_owned(),
            ..cluster_file(&world)
        };
        let key = path.join("cluster.key");
        write_key(&key).expect("a key");
        let mut members = Vec::new();
        for host in &world.members[..2] {
            let mut member = Member::new(host.number, host.netns.clone(), &program(), path);
            let text = file.to_toml(host.number, host.v4, 100, &key);
            let answers = answering.contains(&host.number);
            member
                .configure(&text.replacen("[member]\n", &format!("[member]\nanswer_arp = {answers}\n"), 1))
                .expect("write");
            member.start().expect("start");
            members.push(member);
        }
        // The client is a host like any other on the segment.
        let mut netlink = world.members[2].netns.netlink().expect("netlink");
        let index = netlink.link(INTERFACE).expect("an interface").index;
        netlink.set_mtu(index, CLIENT_MTU).expect("an MTU");
        let lan = Self {
            members,
            service,
            _server: std::thread::spawn(move || serve(&listener)),
            _logs: LogsOfAFailure(path.to_owned()),
            world,
            _directory: directory,
        };
        lan.until_safe();
        lan
    }

    fn client(&self) -> &Netns {
        &self.world.members[2].netns
    }

    fn ask(&self, id: u32, path: &str) -> Option<Value> {
        metrics::ask(&self.host(id).netns, path)
    }

    fn host(&self, id: u32) -> &Host {
        &self.world.members[id as usize - 1]
    }

    /// Who answers for the service, as member `id` sees it.
    fn answers(&self, id: u32) -> Option<u64> {
        self.ask(id, "/v1/services")?["services"][0]["answered_by"].as_u64()
    }

    /// Who answers once both members have said that they can.
    fn first(&self) -> u32 {
        const STEADY: Duration = Duration::from_secs(2);
        let mut first = (None, Instant::now());
        until("somebody answers for good", || {
            let now = self.answers(1).filter(|first| self.answers(2) == Some(*first));
            if now != first.0 {
                first = (now, Instant::now());
            }
            first.0.is_some() && first.1.elapsed() > STEADY
        });
        first.0.expect("a member") as u32
    }

    fn until_told_by_both(&self, first: u32) {
        until(&format!("member {first} answers"), || {
            [1, 2].iter().all(|id| self.answers(*id) == Some(first.into()))
        });
    }

    /// Both run, and either may go.
    fn until_safe(&self) {
        until("the members are safe to lose", || {
            [1, 2]
                .iter()
                .all(|id| self.ask(*id, "/healthz").is_some_and(|health| health["safe_to_lose"] == true))
        });
    }

    /// Where the client sends the service's packets.
    fn neighbour(&self) -> Option<Mac> {
        let mut netlink = self.client().netlink().expect("netlink");
        let index = netlink.link(INTERFACE).expect("an interface").index;
        netlink.neighbour(index, self.service.ip()).expect("a neighbour").and_then(|neighbour| neighbour.mac)
    }

    /// Until the client has heard that the service is at member `id`, without asking.
    fn until_heard(&self, id: u32) {
        let mut netlink = self.host(id).netns.netlink().expect("netlink");
        let mac = netlink.link(INTERFACE).expect("an interface").mac;
        until(&format!("the client sends to member {id}"), || self.neighbour() == mac);
    }

    /// Forgets where the service is, so that the next packet asks.
    fn forget(&self) {
        let mut netlink = self.client().netlink().expect("netlink");
        let index = netlink.link(INTERFACE).expect("an interface").index;
        let _ = netlink.delete_neighbour(index, self.service.ip());
    }
}

/// Sends back what comes, until the client closes.
fn serve(listener: &TcpListener) {
    for stream in listener.incoming() {
        let Ok(mut stream) = stream else { return };
        std::thread::spawn(move || {
            let mut bytes = [0; 8];
            while stream.read_exact(&mut bytes).is_ok() && stream.write_all(&bytes).is_ok() {}
        });
    }
}

/// What the clients met since last asked.
#[derive(Clone, Copy, Debug, Default)]
struct Seen {
    broken: usize,
    connects: usize,
    /// Times that all open connections were answered.
    rounds: usize,
    longest_connect: Duration,
    longest_stall: Duration,
}

/// Many connections that are open all the time, and others that come and go.
struct Clients {
    seen: Arc<Mutex<Seen>>,
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<std::io::Result<()>>>,
}

impl Clients {
    fn start(netns: &Netns, service: SocketAddr) -> Self {
        let (seen, stop) = (Arc::<Mutex<Seen>>::default(), Arc::<AtomicBool>::default());
        let run = |body: fn(SocketAddr, &Mutex<Seen>, &AtomicBool)| {
            let (seen, stop) = (Arc::clone(&seen), Arc::clone(&stop));
            netns.spawn_thread(move || body(service, &seen, &stop)).expect("a thread")
        };
        let threads = vec![run(hold), run(come_and_go)];
        let clients = Self { seen, stop, threads };
        sleep(Duration::from_secs(1));
        clients
    }

    fn take(&self) -> Seen {
        std::mem::take(&mut *self.seen.lock().expect("the clients"))
    }

    /// Insists that nothing broke since last asked; says what was met. What is under way ends first, and what begins now.
    fn check(&self, what: &str) -> Seen {
        let now = || *self.seen.lock().expect("the clients");
        let before = now();
        until(&format!("clients go on after this: {what}"), || {
            now().connects >= before.connects + 2 && now().rounds >= before.rounds + 2
        });
        let seen = self.take();
        println!(
            "{what}: {} broken; {} new connections, the longest wait {} ms; the longest stall {} ms",
            seen.broken,
            seen.connects,
            seen.longest_connect.as_millis(),
            seen.longest_stall.as_millis()
        );
        assert_eq!(seen.broken, 0, "{what}");
        seen
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

fn connect(service: SocketAddr) -> std::io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&service, PATIENCE)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Whether the server sends back what it is sent.
fn receive(stream: &mut TcpStream, sent: u64) -> bool {
    let mut bytes = [0; 8];
    stream.read_exact(&mut bytes).is_ok() && bytes == sent.to_be_bytes()
}

/// Sends by all connections at a time, then waits for all answers.
fn hold(service: SocketAddr, seen: &Mutex<Seen>, stop: &AtomicBool) {
    let mut streams: Vec<TcpStream> = (0..CONNECTIONS).filter_map(|_| connect(service).ok()).collect();
    seen.lock().expect("the clients").broken += CONNECTIONS - streams.len();
    for round in 0_u64.. {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        let start = Instant::now();
        for stream in &mut streams {
            // What is wrong with it shows when it is read.
            let _ = stream.write_all(&round.to_be_bytes());
        }
        let before = streams.len();
        streams.retain_mut(|stream| receive(stream, round));
        let mut seen = seen.lock().expect("the clients");
        seen.broken += before - streams.len();
        seen.rounds += 1;
        seen.longest_stall = seen.longest_stall.max(start.elapsed());
        drop(seen);
        sleep(Duration::from_millis(20));
    }
}

/// Connects, says a word, and closes.
fn come_and_go(service: SocketAddr, seen: &Mutex<Seen>, stop: &AtomicBool) {
    while !stop.load(Ordering::Relaxed) {
        let start = Instant::now();
        let stream = connect(service);
        let waited = start.elapsed();
        let is_good = stream.is_ok_and(|mut stream| {
            stream.write_all(&7_u64.to_be_bytes()).is_ok() && receive(&mut stream, 7)
        });
        let mut seen = seen.lock().expect("the clients");
        seen.connects += 1;
        seen.broken += usize::from(!is_good);
        seen.longest_connect = seen.longest_connect.max(waited);
        drop(seen);
        sleep(Duration::from_millis(10));
    }
}

#[test]
fn the_next_member_answers_when_the_first_one_dies_leaves_or_stands_still() {
    members_come_and_go(ForwarderKind::Rawsock, false);
}

#[test]
fn the_same_with_ipv6() {
    members_come_and_go(ForwarderKind::Rawsock, true);
}

#[test]
fn the_same_with_xdp() {
    members_come_and_go(ForwarderKind::Xdp, false);
}

#[test]
fn the_same_with_xdp_and_ipv6() {
    members_come_and_go(ForwarderKind::Xdp, true);
}

fn members_come_and_go(forwarder: ForwarderKind, ipv6: bool) {
    let mut lan = Lan::start(forwarder, ipv6, &[1, 2]);
    let first = lan.first();
    let other = 3 - first;
    let at = first as usize - 1;
    let clients = Clients::start(lan.client(), lan.service);
    lan.until_heard(first);
    lan.until_safe();
    clients.check("both run");

    lan.members[at].kill().expect("SIGKILL");
    let killed = Instant::now();
    lan.until_heard(other);
    println!("the client has heard of the other one after {} ms", killed.elapsed().as_millis());
    sleep(Duration::from_secs(3));
    let seen = clients.check("the first one was killed");
    assert!(seen.longest_connect < TWO_LOST, "{seen:?}");

    lan.members[at].start().expect("start");
    lan.until_heard(first);
    lan.until_told_by_both(first);
    lan.until_safe();
    clients.check("it is back");

    lan.members[at].leave().expect("SIGTERM");
    lan.until_heard(other);
    assert!(lan.members[at].has_process(), "the other one has the address before it goes");
    until("it has left", || {
        assert_eq!(lan.members[at].poll_exit().expect("poll"), None);
        !lan.members[at].has_process()
    });
    sleep(Duration::from_secs(1));
    clients.check("it has left");

    lan.members[at].start().expect("start");
    lan.until_heard(first);
    lan.until_safe();
    clients.check("it is back again");

    lan.members[at].pause().expect("SIGSTOP");
    lan.until_heard(other);
    lan.members[at].resume().expect("SIGCONT");
    lan.until_heard(first);
    lan.until_told_by_both(first);
    clients.check("it stood still");

    // A client that has not heard anything asks.
    lan.forget();
    sleep(Duration::from_millis(500));
    lan.until_heard(first);
    clients.check("the client has asked");
}

#[test]
fn two_members_that_lost_each_other_agree_again_on_one() {
    let lan = Lan::start(ForwarderKind::Rawsock, false, &[1, 2]);
    let first = lan.first();
    let other = 3 - first;
    let clients = Clients::start(lan.client(), lan.service);
    lan.until_safe();
    lan.host(first).cut().expect("a link that is down");
    lan.until_heard(other);
    // Each has found the other one dead.
    sleep(Duration::from_secs(4));
    lan.host(first).restore().expect("a link that is up");
    lan.until_heard(first);
    assert_eq!(lan.first(), first);
    clients.check("a link was down");
}

/// The twin: without another one that answers, the address is lost with its member.
#[test]
fn where_one_member_answers_nobody_takes_its_place() {
    let mut lan = Lan::start(ForwarderKind::Rawsock, false, &[2]);
    lan.until_told_by_both(2);
    let connect = |timeout| lan.client().connect(lan.service, timeout);
    connect(SOON).expect("a connection");
    lan.members[1].kill().expect("SIGKILL");
    until("nobody answers", || lan.answers(1).is_none());
    lan.forget();
    lan.client().connect(lan.service, Duration::from_secs(4)).expect_err("somebody answers");
}
