//! Tests members under load: full flow tables and packet floods.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use phalanx::lab::{Lab, LabOptions, metrics};
use phalanx_forwarder::conformance::frames::frame;
use phalanx_integration::site;
use socket2::{Domain, Protocol, Socket, Type};

const TIMEOUT: Duration = Duration::from_secs(60);
/// A flood ends after this time or after [`FLOOD_PACKETS`] packets.
const FLOOD: Duration = Duration::from_secs(4);
const FLOOD_PACKETS: u64 = 200_000;
/// The smallest `max_flows` that the configuration accepts.
const MIN_FLOWS: usize = 1024;

/// Echoes every byte on every connection, on background threads.
fn echo(listener: TcpListener) {
    listener.set_nonblocking(false).expect("blocking");
    thread::spawn(move || {
        while let Ok((mut stream, _)) = listener.accept() {
            thread::spawn(move || {
                let mut byte = [0];
                while stream.read_exact(&mut byte).is_ok() && stream.write_all(&byte).is_ok() {}
            });
        }
    });
}

/// Starts members and echo servers, without the lab's own traffic.
fn quiet_site(options: LabOptions) -> Lab {
    let mut lab = Lab::new(LabOptions { traffic: false, ..options }).expect("a lab");
    for (_, listener) in lab.world().listeners().expect("servers") {
        echo(listener);
    }
    lab.start_members().expect("start");
    lab
}

fn connect(lab: &Lab) -> TcpStream {
    let stream = lab.world().client.connect(lab.world().target(), TIMEOUT).expect("a connection");
    stream.set_nodelay(true).expect("an option");
    stream.set_read_timeout(Some(TIMEOUT)).expect("an option");
    stream
}

/// Returns the round-trip time of one byte.
fn ping(stream: &mut TcpStream) -> Duration {
    let start = Instant::now();
    stream.write_all(&[7]).expect("an open connection");
    stream.read_exact(&mut [0]).expect("an answer on an open connection");
    start.elapsed()
}

/// Sends one packet per flow until `stop` is set or [`FLOOD_PACKETS`] are sent. The thread returns the count.
fn flood(lab: &Lab, what: &str, stop: &Arc<AtomicBool>) -> thread::JoinHandle<std::io::Result<u64>> {
    let template = frame(&format!("ip4 198.18.0.2>{} {what}", lab.world().service()))[14..].to_vec();
    let (to, stop) = (SocketAddr::new(lab.world().service(), 0), Arc::clone(stop));
    lab.world()
        .client
        .spawn_thread(move || {
            // With IPPROTO_RAW the packet includes its IP header (raw(7)).
            let socket = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::from(libc::IPPROTO_RAW)))
                .expect("a raw socket");
            let (mut packet, mut sent) = (template, 0_u64);
            while !stop.load(Ordering::Relaxed) && sent < FLOOD_PACKETS {
                let [.., a, b, c] = sent.to_be_bytes();
                packet[14..16].copy_from_slice(&[1, a]);
                packet[20..22].copy_from_slice(&[b, c]);
                if socket.send_to(&packet, &to.into()).is_ok() {
                    sent += 1;
                }
            }
            sent
        })
        .expect("a thread")
}

/// The core crates test the timing of the rate limits. This test adds real packets, queues and CPUs.
#[test]
fn open_connections_survive_a_udp_flood_on_a_new_cluster() {
    let backends: String =
        (101..=103).map(|host| format!("[[service.backend]]\naddress = \"10.0.1.{host}\"\n")).collect();
    let datagrams = format!(
        "\n[[service]]\nname = \"dns\"\naddress = \"192.0.2.1\"\nport = 53\nprotocol = \"udp\"\nmethod = \"l2\"\n{backends}"
    );
    let lab = quiet_site(LabOptions { forwarder_lines: datagrams, ..site(0, &[]) });
    let mut streams: Vec<TcpStream> = (0..10).map(|_| connect(&lab)).collect();
    let stop = Arc::<AtomicBool>::default();
    let thread = flood(&lab, "udp 1>53 len=4", &stop);
    let start = Instant::now();
    let mut longest = Duration::ZERO;
    while start.elapsed() < FLOOD && !thread.is_finished() {
        for stream in &mut streams {
            longest = longest.max(ping(stream));
        }
    }
    stop.store(true, Ordering::Relaxed);
    let sent = thread.join().expect("the thread").expect("the namespace");
    println!("{sent} datagrams in {:?}, the longest answer took {longest:?}", start.elapsed());
    assert!(sent > 1_000, "{sent} datagrams are too few for a flood");
}

#[test]
fn full_flow_table_is_logged_once_by_the_full_member() {
    let directory = tempfile::tempdir().expect("a directory");
    let lab = quiet_site(LabOptions {
        members: 2,
        forwarder_lines: format!("max_flows = {MIN_FLOWS}"),
        keep: Some(directory.path().to_owned()),
        ..site(0, &[])
    });
    let warns_table_full = |member: &phalanx::lab::network::Host| {
        let members: Option<serde_json::Value> = metrics::ask(&member.netns, "/v1/members");
        members.is_some_and(|members| members["warnings"].to_string().contains("flow table is full"))
    };
    assert!(
        !lab.world().members.iter().any(warns_table_full),
        "no warning is expected while the table has room"
    );
    let mut streams: Vec<TcpStream> = (0..MIN_FLOWS * 3 / 2).map(|_| connect(&lab)).collect();
    for stream in &mut streams {
        ping(stream);
    }
    let start = Instant::now();
    while !lab.world().members.iter().all(warns_table_full) {
        assert!(start.elapsed() < TIMEOUT, "not every member warns of a full table");
        thread::sleep(Duration::from_millis(100));
    }
    // Peers offer their flows again every five seconds.
    thread::sleep(Duration::from_secs(6));
    for id in 1..=2 {
        let log = fs::read_to_string(directory.path().join(format!("member{id}.log"))).expect("a log");
        assert_eq!(log.matches("flow table is full").count(), 1, "{log}");
        assert!(log.matches("peer refused flow records").count() <= 1, "{log}");
    }
    for stream in &mut streams {
        ping(stream);
    }
}
