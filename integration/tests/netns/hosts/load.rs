//! Tests members under load: full flow tables and packet floods.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::ops::Range;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use phalanx_integration::server::{Server, echo};
use phalanx_integration::{SMALL_TABLE, program, site, start_members, stdout_of, until};
use phalanx_lab::{Lab, LabOptions, metrics};
use phalanx_testkit::conformance::frames::frame;
use socket2::{Domain, Protocol, Socket, Type};

const TIMEOUT: Duration = Duration::from_secs(60);
/// A flood ends after this time or after [`FLOOD_PACKETS`] packets.
const FLOOD: Duration = Duration::from_secs(4);
const FLOOD_PACKETS: u64 = 200_000;
/// The smallest `max_flows` that the configuration accepts.
const MIN_FLOWS: usize = 1024;

/// Starts members and echo servers, without the lab's own traffic.
fn quiet_site(options: LabOptions) -> Lab {
    let mut lab = Lab::new(LabOptions { traffic: false, ..options }).expect("a lab");
    for (_, listener) in lab.world().listeners().expect("servers") {
        Server::on(listener, echo).detach();
    }
    start_members(&mut lab);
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

/// Sends one packet for each of the numbered `flows`, or until `stop` is set. The thread returns the count.
fn flood(
    lab: &Lab,
    what: &str,
    flows: Range<u64>,
    stop: &Arc<AtomicBool>,
) -> thread::JoinHandle<std::io::Result<u64>> {
    let template = frame(&format!("ip4 198.18.0.2>{} {what}", lab.world().service()))[14..].to_vec();
    let (to, stop) = (SocketAddr::new(lab.world().service(), 0), Arc::clone(stop));
    lab.world()
        .client
        .spawn_thread(move || {
            // With IPPROTO_RAW the packet includes its IP header (raw(7)).
            let socket = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::from(libc::IPPROTO_RAW)))
                .expect("a raw socket");
            let (mut packet, mut sent) = (template, 0_u64);
            while !stop.load(Ordering::Relaxed) && flows.contains(&(flows.start + sent)) {
                let [.., a, b, c] = (flows.start + sent).to_be_bytes();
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
        "{SMALL_TABLE}\n[[service]]\nname = \"dns\"\naddress = \"192.0.2.1\"\nport = 53\nprotocol = \"udp\"\nmethod = \"l2\"\n{backends}"
    );
    let lab = quiet_site(LabOptions { forwarder_lines: datagrams, ..site(0, &[]) });
    let mut streams: Vec<TcpStream> = (0..10).map(|_| connect(&lab)).collect();
    let stop = Arc::<AtomicBool>::default();
    let thread = flood(&lab, "udp 1>53 len=4", 0..FLOOD_PACKETS, &stop);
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
fn connections_survive_a_reported_syn_flood() {
    const MEMBERS: u32 = 3;
    const RATE: &str = "syn_flood_rate = 50";
    /// The SYNs of one burst. Each member owns several times as many of them as its rate allows.
    const BURST: u64 = 600;
    let directory = tempfile::tempdir().expect("a directory");
    let lab = quiet_site(LabOptions {
        members: MEMBERS,
        forwarder_lines: format!("{RATE}\nmax_flows = 4096"),
        // The handover after the start lasts for the linger time, and SYNs are recorded until it ends.
        service_lines: "linger = \"1s\"\n".to_owned(),
        keep: Some(directory.path().to_owned()),
        ..site(0, &[])
    });
    let file = |id: u32, extension: &str| directory.path().join(format!("member{id}.{extension}"));
    let phalanx = |id: u32, words: &[&str]| {
        let netns = &lab.world().members[id as usize - 1].netns;
        stdout_of(netns, Command::new(program()).args(words))
    };
    let total = |name: &str| -> f64 {
        let of = |member: &phalanx_lab::network::Host| {
            let mut response = None;
            until("the member serves its metrics", || {
                response = metrics::get(&member.netns, "/metrics").ok();
                response.is_some()
            });
            let (_, text) = response.expect("a response");
            metrics::samples(&text).find(|(sample, _)| *sample == name).expect("the metric").1
        };
        lab.world().members.iter().take(MEMBERS as usize).map(of).sum()
    };
    let warning =
        || (1..=MEMBERS).filter(|id| phalanx(*id, &["status"]).contains("SYNs arrive faster")).count();
    let mut flows = 0..0;
    let mut burst = || {
        flows = flows.end..flows.end + BURST;
        assert!(flows.end <= FLOOD_PACKETS / 2, "the flood did not have the expected effect");
        flood(&lab, "tcp 1>80 S", flows.clone(), &Arc::default()).join().expect("the thread").expect("sent");
        thread::sleep(Duration::from_millis(400));
    };

    let mut streams: Vec<TcpStream> = (0..10).map(|_| connect(&lab)).collect();
    assert_eq!((warning(), total("phalanx_syns_unrecorded_total")), (0, 0.0));
    while warning() < MEMBERS as usize {
        burst();
    }
    // Open connections until some of them have had no record of their SYN.
    let recovered = total("phalanx_recovered_total");
    while total("phalanx_recovered_total") < recovered + 10.0 {
        burst();
        streams.extend((0..10).map(|_| connect(&lab)));
        for stream in &mut streams {
            ping(stream);
        }
    }
    assert!(total("phalanx_syns_unrecorded_total") > 0.0);
    until("every connection has a record on its owner and its backup", || {
        total("phalanx_flows{state=\"established\"}") >= 2.0 * streams.len() as f64
    });

    // The flood goes on, but a reload disables the guard.
    for id in 1..=MEMBERS {
        let text = fs::read_to_string(file(id, "toml")).expect("a configuration");
        fs::write(file(id, "toml"), text.replace(RATE, "syn_flood_rate = 0")).expect("write");
        phalanx(id, &["reload", "--socket", file(id, "sock").to_str().expect("text")]);
    }
    while warning() > 0 {
        burst();
    }
    for id in 1..=MEMBERS {
        let log = fs::read_to_string(file(id, "log")).expect("a log");
        assert!(log.contains("SYNs arrive faster") && log.contains("SYN flood ended"), "{log}");
    }
    for stream in &mut streams {
        ping(stream);
    }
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
    let warns_table_full = |member: &phalanx_lab::network::Host| {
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
