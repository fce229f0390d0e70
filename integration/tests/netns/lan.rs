//! Two members on a LAN without ECMP. One answers ARP and neighbour discovery for the VIP, as with VRRP. Needs root.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant};

use phalanx_integration::server::{Server, echo};
use phalanx_integration::{SOON, Site, ip, until};
use phalanx_lab::netns::Netns;
use phalanx_lab::network::{CLIENT_MTU, INTERFACE, SERVICE_PORT};
use phalanx_linux::Mac;

/// The number of long-lived connections.
const CONNECTIONS: usize = 100;

/// How long the members must agree on which one answers.
const STEADY: Duration = Duration::from_secs(2);

/// A connection that makes no progress for this long is broken.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A connect that loses at most two packets is faster than this, because the client retransmits after 1 s and 3 s (RFC
/// 6298 §5.5).
const TWO_LOST: Duration = Duration::from_millis(6500);

/// Starts two members on a segment with a backend and a client. Those in `answering` have `answer_arp`.
fn start(ipv6: bool, answering: &[u32]) -> Site {
    let mut lan = Site::builder(2).backends(1).ipv6(ipv6).on_link().build();
    Server::on(lan.listen(0, lan.vip(SERVICE_PORT)), echo).detach();
    for id in lan.ids() {
        lan.file.member_lines = format!("answer_arp = {}", answering.contains(&id));
        lan.configure(id, &lan.web());
        lan.spawn(id);
    }
    // The client is an ordinary host on the segment.
    ip(lan.client(), &format!("link set {INTERFACE} mtu {CLIENT_MTU}"));
    // The only member that answers is never safe to lose.
    if answering.len() > 1 {
        lan.until_settled();
    }
    lan
}

fn until_both_report(lan: &Site, first: u32) {
    until(&format!("member {first} answers"), || [1, 2].iter().all(|id| lan.answered_by(*id) == Some(first)));
}

/// Returns the MAC address that the client has cached for the VIP.
fn neighbour(lan: &Site) -> Option<Mac> {
    let mut netlink = lan.client().netlink().expect("netlink");
    let index = netlink.link(INTERFACE).expect("an interface").index;
    netlink.neighbour(index, lan.file.service).expect("a neighbour").and_then(|neighbour| neighbour.mac)
}

/// Waits until the client maps the VIP to the MAC address of member `id`.
fn until_client_resolves_to(lan: &Site, id: u32) {
    let mut netlink = lan.host(id).netns.netlink().expect("netlink");
    let mac = netlink.link(INTERFACE).expect("an interface").mac;
    until(&format!("the client sends to member {id}"), || neighbour(lan) == mac);
}

/// Deletes the client's neighbour entry for the VIP, so that the next packet resolves it again.
fn flush_neighbour(lan: &Site) {
    let mut netlink = lan.client().netlink().expect("netlink");
    let index = netlink.link(INTERFACE).expect("an interface").index;
    let _ = netlink.delete_neighbour(index, lan.file.service);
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
        until("the clients are connected", || {
            let seen = *clients.seen.lock().expect("the clients");
            seen.rounds > 0 && seen.connects > 0
        });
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

/// The table of faults has these faults with IPv4.
#[test]
fn vip_fails_over_with_ipv6() {
    let mut lan = start(true, &[1, 2]);
    let first = lan.agreed_holder(STEADY);
    let other = 3 - first;
    let clients = Clients::start(lan.client(), lan.vip(SERVICE_PORT));
    until_client_resolves_to(&lan, first);
    lan.until_settled();
    clients.check("both run");

    lan.kill(first);
    let killed = Instant::now();
    until_client_resolves_to(&lan, other);
    println!("the client has heard of the other one after {} ms", killed.elapsed().as_millis());
    sleep(Duration::from_secs(3));
    let seen = clients.check("the first one was killed");
    assert!(seen.longest_connect < TWO_LOST, "{seen:?}");

    lan.spawn(first);
    until_client_resolves_to(&lan, first);
    until_both_report(&lan, first);
    lan.until_settled();
    clients.check("it is back");

    lan.member_mut(first).leave().expect("SIGTERM");
    until_client_resolves_to(&lan, other);
    assert!(lan.member(first).has_process(), "the other one has the address before it goes");
    until("it has left", || lan.has_left(first));
    sleep(Duration::from_secs(1));
    clients.check("it has left");

    lan.spawn(first);
    until_client_resolves_to(&lan, first);
    lan.until_settled();
    clients.check("it is back again");

    lan.member_mut(first).pause().expect("SIGSTOP");
    until_client_resolves_to(&lan, other);
    lan.member_mut(first).resume().expect("SIGCONT");
    until_client_resolves_to(&lan, first);
    until_both_report(&lan, first);
    clients.check("the first member was paused");

    // A client without a neighbour entry must get a reply to its own request.
    flush_neighbour(&lan);
    until_client_resolves_to(&lan, first);
    clients.check("the client has asked");
}

/// Negative control: if only one member has `answer_arp`, the VIP is lost with it.
#[test]
fn vip_is_lost_without_a_second_answering_member() {
    let mut lan = start(false, &[2]);
    until_both_report(&lan, 2);
    let connect = |timeout| lan.client().connect(lan.vip(SERVICE_PORT), timeout);
    connect(SOON).expect("a connection");
    lan.kill(2);
    until("nobody answers", || lan.answered_by(1).is_none());
    flush_neighbour(&lan);
    lan.client()
        .connect(lan.vip(SERVICE_PORT), Duration::from_secs(4))
        .expect_err("no member should answer for the VIP");
}
