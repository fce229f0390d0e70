//! Two members on a LAN without ECMP. One answers ARP and neighbour discovery for the VIP, as with VRRP. Needs root.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant};

use phalanx::lab::member::{BackendLine, ClusterFile, Member, write_key};
use phalanx::lab::metrics;
use phalanx::lab::netns::Netns;
use phalanx::lab::network::{CLIENT_MTU, Host, INTERFACE, SERVICE_PORT, World, WorldOptions};
use phalanx_forwarder::ForwarderKind;
use phalanx_integration::manual_cluster::{cluster_file, directory, hosts};
use phalanx_integration::{PrintLogsOnPanic, SOON, program, until};
use phalanx_netlink::{Address, Mac};
use serde_json::Value;
use tempfile::TempDir;

/// The number of long-lived connections.
const CONNECTIONS: usize = 100;

/// A connection that makes no progress for this long is broken.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A connect that loses at most two packets is faster than this, because the client retransmits after 1 s and 3 s (RFC
/// 6298 §5.5).
const TWO_LOST: Duration = Duration::from_millis(6500);

/// Two members, a backend and a client on one segment.
struct Lan {
    members: Vec<Member>,
    service: SocketAddr,
    _server: JoinHandle<()>,
    world: World,
    _logs: PrintLogsOnPanic,
    _directory: TempDir,
}

impl Lan {
    /// Starts both members, with `answer_arp` set on those in `answering`.
    fn start(forwarder: ForwarderKind, ipv6: bool, answering: &[u32]) -> Self {
        let world = World::build(WorldOptions { ipv6, xdp: forwarder == ForwarderKind::Xdp, ..hosts(3, 1) })
            .expect("a site: these tests need root");
        // The VIP is in the segment's subnet, but no host's kernel answers for it.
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
        // The client is an ordinary host on the segment.
        let mut netlink = world.members[2].netns.netlink().expect("netlink");
        let index = netlink.link(INTERFACE).expect("an interface").index;
        netlink.set_mtu(index, CLIENT_MTU).expect("an MTU");
        let lan = Self {
            members,
            service,
            _server: std::thread::spawn(move || serve(&listener)),
            _logs: PrintLogsOnPanic(path.to_owned()),
            world,
            _directory: directory,
        };
        // The only member that answers is never safe to lose.
        if answering.len() > 1 {
            lan.until_safe();
        }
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

    /// Returns the member that answers for the VIP, according to member `id`.
    fn answers(&self, id: u32) -> Option<u64> {
        self.ask(id, "/v1/services")?["services"][0]["answered_by"].as_u64()
    }

    /// Waits until both members have agreed for two seconds on which one answers, and returns that member.
    fn first(&self) -> u32 {
        const STEADY: Duration = Duration::from_secs(2);
        let mut first = (None, Instant::now());
        until("both members agree on which one answers", || {
            let now = self.answers(1).filter(|first| self.answers(2) == Some(*first));
            if now != first.0 {
                first = (now, Instant::now());
            }
            first.0.is_some() && first.1.elapsed() > STEADY
        });
        first.0.expect("a member") as u32
    }

    fn until_both_report(&self, first: u32) {
        until(&format!("member {first} answers"), || {
            [1, 2].iter().all(|id| self.answers(*id) == Some(first.into()))
        });
    }

    /// Waits until both members are safe to lose.
    fn until_safe(&self) {
        until("the members are safe to lose", || {
            [1, 2]
                .iter()
                .all(|id| self.ask(*id, "/healthz").is_some_and(|health| health["safe_to_lose"] == true))
        });
    }

    /// Returns the MAC address that the client has cached for the VIP.
    fn neighbour(&self) -> Option<Mac> {
        let mut netlink = self.client().netlink().expect("netlink");
        let index = netlink.link(INTERFACE).expect("an interface").index;
        netlink.neighbour(index, self.service.ip()).expect("a neighbour").and_then(|neighbour| neighbour.mac)
    }

    /// Waits until the client maps the VIP to the MAC address of member `id`.
    fn until_client_resolves_to(&self, id: u32) {
        let mut netlink = self.host(id).netns.netlink().expect("netlink");
        let mac = netlink.link(INTERFACE).expect("an interface").mac;
        until(&format!("the client sends to member {id}"), || self.neighbour() == mac);
    }

    /// Deletes the client's neighbour entry for the VIP, so that the next packet resolves it again.
    fn flush_neighbour(&self) {
        let mut netlink = self.client().netlink().expect("netlink");
        let index = netlink.link(INTERFACE).expect("an interface").index;
        let _ = netlink.delete_neighbour(index, self.service.ip());
    }
}

/// Echoes data until the client closes.
fn serve(listener: &TcpListener) {
    for stream in listener.incoming() {
        let Ok(mut stream) = stream else { return };
        std::thread::spawn(move || {
            let mut bytes = [0; 8];
            while stream.read_exact(&mut bytes).is_ok() && stream.write_all(&bytes).is_ok() {}
        });
    }
}

/// The clients' statistics since they were last taken.
#[derive(Clone, Copy, Debug, Default)]
struct ClientStats {
    broken: usize,
    connects: usize,
    /// The number of times that every long-lived connection got a reply.
    rounds: usize,
    longest_connect: Duration,
    longest_stall: Duration,
}

/// Generates long-lived and short-lived connections.
struct Clients {
    seen: Arc<Mutex<ClientStats>>,
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<std::io::Result<()>>>,
}

impl Clients {
    fn start(netns: &Netns, service: SocketAddr) -> Self {
        let (seen, stop) = (Arc::<Mutex<ClientStats>>::default(), Arc::<AtomicBool>::default());
        let run = |body: fn(SocketAddr, &Mutex<ClientStats>, &AtomicBool)| {
            let (seen, stop) = (Arc::clone(&seen), Arc::clone(&stop));
            netns.spawn_thread(move || body(service, &seen, &stop)).expect("a thread")
        };
        let threads = vec![run(run_long_lived), run(run_short_lived)];
        let clients = Self { seen, stop, threads };
        sleep(Duration::from_secs(1));
        clients
    }

    fn take(&self) -> ClientStats {
        std::mem::take(&mut *self.seen.lock().expect("the clients"))
    }

    /// Waits for the current and the next exchanges to finish, asserts that nothing has broken since the last call, and
    /// returns the statistics.
    fn check(&self, what: &str) -> ClientStats {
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
    let stream = TcpStream::connect_timeout(&service, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Returns true if the server echoes `sent`.
fn receive(stream: &mut TcpStream, sent: u64) -> bool {
    let mut bytes = [0; 8];
    stream.read_exact(&mut bytes).is_ok() && bytes == sent.to_be_bytes()
}

/// Repeatedly sends on all long-lived connections, and then waits for all replies.
fn run_long_lived(service: SocketAddr, seen: &Mutex<ClientStats>, stop: &AtomicBool) {
    let mut streams: Vec<TcpStream> = (0..CONNECTIONS).filter_map(|_| connect(service).ok()).collect();
    seen.lock().expect("the clients").broken += CONNECTIONS - streams.len();
    for round in 0_u64.. {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        let start = Instant::now();
        for stream in &mut streams {
            // Any failure shows up in the read below.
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

/// Repeatedly connects, exchanges one message, and closes.
fn run_short_lived(service: SocketAddr, seen: &Mutex<ClientStats>, stop: &AtomicBool) {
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
fn vip_fails_over_on_kill_leave_and_pause() {
    members_come_and_go(ForwarderKind::Rawsock, false);
}

#[test]
fn vip_fails_over_with_ipv6() {
    members_come_and_go(ForwarderKind::Rawsock, true);
}

#[test]
fn vip_fails_over_with_xdp() {
    members_come_and_go(ForwarderKind::Xdp, false);
}

#[test]
fn vip_fails_over_with_xdp_and_ipv6() {
    members_come_and_go(ForwarderKind::Xdp, true);
}

fn members_come_and_go(forwarder: ForwarderKind, ipv6: bool) {
    let mut lan = Lan::start(forwarder, ipv6, &[1, 2]);
    let first = lan.first();
    let other = 3 - first;
    let at = first as usize - 1;
    let clients = Clients::start(lan.client(), lan.service);
    lan.until_client_resolves_to(first);
    lan.until_safe();
    clients.check("both run");

    lan.members[at].kill().expect("SIGKILL");
    let killed = Instant::now();
    lan.until_client_resolves_to(other);
    println!("the client has heard of the other one after {} ms", killed.elapsed().as_millis());
    sleep(Duration::from_secs(3));
    let seen = clients.check("the first one was killed");
    assert!(seen.longest_connect < TWO_LOST, "{seen:?}");

    lan.members[at].start().expect("start");
    lan.until_client_resolves_to(first);
    lan.until_both_report(first);
    lan.until_safe();
    clients.check("it is back");

    lan.members[at].leave().expect("SIGTERM");
    lan.until_client_resolves_to(other);
    assert!(lan.members[at].has_process(), "the other one has the address before it goes");
    until("it has left", || {
        assert_eq!(lan.members[at].poll_exit().expect("poll"), None);
        !lan.members[at].has_process()
    });
    sleep(Duration::from_secs(1));
    clients.check("it has left");

    lan.members[at].start().expect("start");
    lan.until_client_resolves_to(first);
    lan.until_safe();
    clients.check("it is back again");

    lan.members[at].pause().expect("SIGSTOP");
    lan.until_client_resolves_to(other);
    lan.members[at].resume().expect("SIGCONT");
    lan.until_client_resolves_to(first);
    lan.until_both_report(first);
    clients.check("the first member was paused");

    // A client without a neighbour entry must get a reply to its own request.
    lan.flush_neighbour();
    sleep(Duration::from_millis(500));
    lan.until_client_resolves_to(first);
    clients.check("the client has asked");
}

#[test]
fn one_member_answers_after_a_partition_heals() {
    let lan = Lan::start(ForwarderKind::Rawsock, false, &[1, 2]);
    let first = lan.first();
    let other = 3 - first;
    let clients = Clients::start(lan.client(), lan.service);
    lan.until_safe();
    lan.host(first).cut().expect("a link that is down");
    lan.until_client_resolves_to(other);
    // Wait until each member has confirmed the other down.
    sleep(Duration::from_secs(4));
    lan.host(first).restore().expect("a link that is up");
    lan.until_client_resolves_to(first);
    assert_eq!(lan.first(), first);
    clients.check("a link was down");
}

/// Negative control: if only one member has `answer_arp`, the VIP is lost with it.
#[test]
fn vip_is_lost_without_a_second_answering_member() {
    let mut lan = Lan::start(ForwarderKind::Rawsock, false, &[2]);
    lan.until_both_report(2);
    let connect = |timeout| lan.client().connect(lan.service, timeout);
    connect(SOON).expect("a connection");
    lan.members[1].kill().expect("SIGKILL");
    until("nobody answers", || lan.answers(1).is_none());
    lan.flush_neighbour();
    lan.client()
        .connect(lan.service, Duration::from_secs(4))
        .expect_err("no member should answer for the VIP");
}
