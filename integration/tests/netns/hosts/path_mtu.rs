//! Path MTU discovery: uploads succeed when a link behind the first router has a smaller MTU than the member's. Also
//! tests that UDP flows move away from a removed backend.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, UdpSocket};
use std::time::{Duration, Instant};

use phalanx_flow::Method;
use phalanx_integration::{configuration, poll_until, site, start_members};
use phalanx_lab::network::{Host, filter_icmp};
use phalanx_lab::{Lab, LabAction, LabOptions, Topology};
use tempfile::TempDir;

/// The members' MTU, which leaves room for any tunnel.
const MEMBER_MTU: u32 = 1600;
/// Enough for hundreds of full segments.
const UPLOAD: usize = 500_000;
/// Allows for several retransmissions (after 0.2 s, 0.4 s and so on) on a busy machine.
pub(super) const TIMEOUT: Duration = Duration::from_secs(20);
/// The kernel verifies the XDP programs at every start, which is slow on a busy machine.
pub(super) const START_TIMEOUT: Duration = Duration::from_secs(90);
/// An upload that takes longer than this counts as stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(4);

pub(super) fn options(method: Method, ipv6: bool) -> LabOptions {
    LabOptions {
        topology: Topology::Routed,
        method: Some(method),
        mtu: MEMBER_MTU,
        ipv6,
        members: 1,
        backends: 1,
        traffic: false,
        ..site(0, &[])
    }
}

/// Sets the MTU at both ends of the link between the router and a host.
pub(super) fn set_link_mtu(lab: &Lab, host: &Host, mtu: u32) {
    lab.world().router.netlink().expect("netlink").set_mtu(host.port, mtu).expect("set");
    let mut netlink = host.netns.netlink().expect("netlink");
    let index = netlink.link("eth0").expect("eth0").index;
    netlink.set_mtu(index, mtu).expect("set");
}

/// Uploads through the VIP, and returns true if all data arrives in time.
pub(super) fn uploads(lab: &mut Lab, server: &TcpListener, within: Duration) -> bool {
    let start = Instant::now();
    let target = lab.world().target();
    let mut client = loop {
        lab.poll().expect("poll");
        match lab.world().client.connect(target, Duration::from_millis(500)) {
            Ok(client) => break client,
            Err(error) => assert!(start.elapsed() < TIMEOUT, "the site does not work at all: {error:#}"),
        }
    };
    let start = Instant::now();
    let own = client.local_addr().expect("an address");
    // Skip connections that the client has abandoned.
    let mut server = loop {
        let (server, from) = server.accept().expect("accept");
        if from == own {
            break server;
        }
    };
    server.set_read_timeout(Some(within)).expect("timeout");
    client.set_write_timeout(Some(within)).expect("timeout");
    let client = std::thread::spawn(move || {
        let sent = client.write_all(&vec![7; UPLOAD]);
        // The server may already have closed.
        let _ = client.shutdown(Shutdown::Write);
        sent.is_ok()
    });
    let mut arrived = 0;
    let mut buffer = vec![0; 64 << 10];
    while start.elapsed() < within {
        match server.read(&mut buffer) {
            Ok(0) | Err(_) => break,
            Ok(length) => arrived += length,
        }
    }
    // Closing the server's socket unblocks a client that is still sending.
    drop(server);
    let _ = client.join();
    lab.poll().expect("poll");
    println!("{arrived} bytes in {:?}", start.elapsed());
    arrived == UPLOAD
}

pub(super) fn start(options: LabOptions) -> (Lab, TcpListener) {
    let mut lab = Lab::new(options).expect("a lab");
    let server = lab.world().backends[0].netns.listen(lab.world().target(), 128).expect("a server");
    server.set_nonblocking(false).expect("blocking");
    start_members(&mut lab);
    (lab, server)
}

/// Starts a lab in which the member and the backend have IPv6 addresses, so that tunnels run over IPv6. The returned
/// directory holds the member's configuration.
fn start_over_v6(options: LabOptions) -> (Lab, TcpListener, TempDir) {
    let directory = tempfile::tempdir().expect("a directory");
    let (mut lab, server) = start(LabOptions { keep: Some(directory.path().to_owned()), ..options });
    let world = lab.world();
    let (member, backend) = (&world.members[0], &world.backends[0]);
    let (own, theirs) = ([member.v4, member.v6], [backend.v4, backend.v6]);
    let line = |address: IpAddr| format!("address = \"{address}\"");
    for [v4, v6] in [own, theirs] {
        configuration(directory.path(), 1, &line(v4), &line(v6));
    }
    configuration(directory.path(), 1, &format!("seeds = [\"{}\"]", own[0]), "seeds = []");
    lab.carry_out(LabAction::Restart(1)).expect("restart");
    // Until the new daemon is active, the XDP program keeps using the previous daemon's plan.
    poll_until(&mut lab, START_TIMEOUT, "the member is back", |_| {
        let log = std::fs::read_to_string(directory.path().join("member1.log")).unwrap_or_default();
        log.matches("this member is active").count() == 2
    });
    (lab, server, directory)
}

#[test]
fn uploads_pass_a_small_mtu_behind_the_router() {
    for method in [Method::IpIp, Method::Gue] {
        println!("{method:?}");
        let (mut lab, server) = start(options(method, false));
        set_link_mtu(&lab, &lab.world().backends[0], 1400);
        assert!(uploads(&mut lab, &server, TIMEOUT), "{method:?}: it hangs");
    }
}

/// Negative control: the member never receives the router's ICMP errors.
#[test]
fn uploads_stall_when_icmp_to_the_member_is_filtered() {
    let (mut lab, server) = start(options(Method::IpIp, false));
    filter_icmp(&lab.world().members[0].netns).expect("a filter");
    set_link_mtu(&lab, &lab.world().backends[0], 1400);
    assert!(
        !uploads(&mut lab, &server, STALL_TIMEOUT),
        "the link is not narrow: the other tests show nothing"
    );
}

/// IPv6 clients never lower their MTU below 1,280 bytes. Such packets do not fit with a 40-byte outer header, so the
/// member fragments them.
#[test]
fn uploads_pass_tunnels_below_the_ipv6_minimum_mtu() {
    for method in [Method::IpIp, Method::Gue] {
        println!("{method:?}");
        let (mut lab, server, _directory) = start_over_v6(options(method, true));
        set_link_mtu(&lab, &lab.world().backends[0], 1300);
        assert!(uploads(&mut lab, &server, TIMEOUT), "{method:?}: it hangs");
    }
}

/// All packets enter at member 1, so about half of the connections are handed off over the link with the small MTU.
#[test]
fn uploads_are_handed_off_over_a_small_mtu() {
    let (mut lab, server) = start(LabOptions {
        members: 2,
        // With a cache, the entry member would soon stop handing packets off.
        cache: "off".to_owned(),
        ..options(Method::IpIp, false)
    });
    set_link_mtu(&lab, &lab.world().members[1], 1400);
    lab.carry_out(LabAction::Enter(Some(1))).expect("enter");
    for _ in 0..6 {
        assert!(uploads(&mut lab, &server, TIMEOUT), "it hangs");
    }
}

/// Replies to every datagram with the backend's number, as one byte.
fn answer(host: &Host, target: SocketAddr) {
    let socket = host.netns.enter(|| UdpSocket::bind(target)).expect("enter").expect("bind");
    let number = host.number as u8;
    std::thread::spawn(move || {
        let mut buffer = [0; 64];
        // The thread runs until the test process exits.
        while let Ok((_, from)) = socket.recv_from(&mut buffer) {
            let _ = socket.send_to(&[number], from);
        }
    });
}

#[test]
fn udp_flows_leave_a_removed_backend_but_not_a_drained_one() {
    let directory = tempfile::tempdir().expect("a directory");
    let mut lab = Lab::new(LabOptions {
        members: 2,
        backends: 2,
        udp: true,
        keep: Some(directory.path().to_owned()),
        ..options(Method::IpIp, false)
    })
    .expect("a lab");
    let target = lab.world().target();
    lab.world().backends.iter().for_each(|host| answer(host, target));
    start_members(&mut lab);
    let client = |_| {
        let socket = UdpSocket::bind("0.0.0.0:0").expect("bind");
        socket.connect(target).expect("connect");
        socket.set_read_timeout(Some(Duration::from_millis(200))).expect("timeout");
        socket
    };
    let clients: Vec<UdpSocket> = lab.world().client.enter(|| (0..40).map(client).collect()).expect("enter");
    // Returns the backend that replied to each client, or 0 if none did.
    let ask = || -> Vec<u8> {
        let answers = clients.iter().map(|client| {
            let mut buffer = [0; 8];
            // Retry lost datagrams.
            let mut asked = (0..5).map(|_| {
                let _ = client.send(b"who?");
                client.recv(&mut buffer).map_or(0, |_| buffer[0])
            });
            asked.find(|number| *number != 0).unwrap_or(0)
        });
        answers.collect()
    };
    let before = ask();
    let on_first = before.iter().filter(|number| **number == 1).count();
    assert!(on_first > 5 && on_first < 35, "{before:?}");
    assert!(!before.contains(&0), "{before:?}");
    lab.carry_out(LabAction::DrainBackend(1)).expect("drain");
    std::thread::sleep(Duration::from_secs(1));
    assert_eq!(ask(), before, "a backend that drains keeps what it has");
    for member in [1, 2] {
        let address = lab.world().backends[0].v4;
        let file = std::fs::read_to_string(directory.path().join(format!("member{member}.toml")));
        let text = file.expect("the configuration");
        let section = text.split("\n[[").find(|section| {
            section.contains(&format!("\"{address}\"")) && section.starts_with("service.backend")
        });
        let section = format!("\n[[{}", section.expect("the backend"));
        configuration(directory.path(), member, &section, "\n");
    }
    lab.carry_out(LabAction::Reload(None)).expect("reload");
    poll_until(&mut lab, TIMEOUT, "datagrams leave the backend that was removed", |_| {
        ask().iter().all(|number| *number == 2)
    });
}
