//! A link behind the first router takes less than the members' own: uploads get through, whichever way they go. And datagrams, which
//! nothing ties to a backend, leave one that is gone.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, UdpSocket};
use std::time::{Duration, Instant};

use phalanx::config::ForwarderKind;
use phalanx::lab::world::{Host, filter_icmp};
use phalanx::lab::{Action, Lab, LabOptions, Topology};
use phalanx_flow::Method;
use phalanx_integration::{configuration, poll_until, site};
use tempfile::TempDir;

/// What members have: room for any tunnel.
const WIDE: u32 = 1600;
/// Enough for hundreds of full segments.
const UPLOAD: usize = 500_000;
/// A client sends again what is lost after 0.2 s, 0.4 s, ...; the machine may be busy.
pub(super) const PATIENCE: Duration = Duration::from_secs(20);
/// The kernel verifies its programs anew at each start, which takes a busy machine long.
pub(super) const STARTS: Duration = Duration::from_secs(90);
/// What hangs does so for longer than any of that takes.
const HANGS: Duration = Duration::from_secs(4);

pub(super) fn options(forwarder: ForwarderKind, method: Method, ipv6: bool) -> LabOptions {
    let small = if forwarder == ForwarderKind::Xdp { "max_flows = 65536" } else { "" };
    LabOptions {
        topology: Topology::Routed,
        forwarder,
        forwarder_lines: small.to_owned(),
        method: Some(method),
        mtu: WIDE,
        ipv6,
        members: 1,
        backends: 1,
        traffic: false,
        ..site(0, &[])
    }
}

/// Makes the link between the router and a host narrower, at both ends.
pub(super) fn narrow(lab: &Lab, host: &Host, mtu: u32) {
    lab.world().router.netlink().expect("netlink").set_mtu(host.port, mtu).expect("set");
    let mut netlink = host.netns.netlink().expect("netlink");
    let index = netlink.link("eth0").expect("eth0").index;
    netlink.set_mtu(index, mtu).expect("set");
}

/// Uploads through the service; whether all of it arrives in this time.
pub(super) fn uploads(lab: &mut Lab, server: &TcpListener, within: Duration) -> bool {
    let start = Instant::now();
    let target = lab.world().target();
    let mut client = loop {
        lab.poll().expect("poll");
        match lab.world().client.connect(target, Duration::from_millis(500)) {
            Ok(client) => break client,
            Err(error) => assert!(start.elapsed() < PATIENCE, "the site does not work at all: {error:#}"),
        }
    };
    let start = Instant::now();
    let own = client.local_addr().expect("an address");
    // One that the client has given up may wait before it.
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
        // Its other end may be gone by then.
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
    // What the client still has to send is of no use to anybody: this ends it.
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
    lab.start_members().expect("start");
    (lab, server)
}

/// The member has an IPv6 address, and so has the backend: tunnels go over IPv6. The directory has the member's configuration.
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
    lab.carry_out(Action::Restart(1)).expect("restart");
    // Until then the kernel's program goes on by what the daemon before has left.
    poll_until(&mut lab, STARTS, "the member is back", |_| {
        let log = std::fs::read_to_string(directory.path().join("member1.log")).unwrap_or_default();
        log.matches("this member is active").count() == 2
    });
    (lab, server, directory)
}

#[test]
fn uploads_get_through_a_narrow_link_behind_the_router() {
    for forwarder in [ForwarderKind::Rawsock, ForwarderKind::Xdp] {
        for method in [Method::IpIp, Method::Gue] {
            println!("{forwarder:?} {method:?}");
            let (mut lab, server) = start(options(forwarder, method, false));
            narrow(&lab, &lab.world().backends[0], 1400);
            assert!(uploads(&mut lab, &server, PATIENCE), "{forwarder:?} {method:?}: it hangs");
        }
    }
}

/// The twin: the same uploads where the member does not hear the router.
#[test]
fn uploads_hang_where_the_routers_messages_are_filtered() {
    let (mut lab, server) = start(options(ForwarderKind::Rawsock, Method::IpIp, false));
    filter_icmp(&lab.world().members[0].netns).expect("a filter");
    narrow(&lab, &lab.world().backends[0], 1400);
    assert!(!uploads(&mut lab, &server, HANGS), "the link is not narrow: the other tests show nothing");
}

/// No IPv6 client sends packets of less than 1,280 bytes, and these do not fit with a header of 40: they go in fragments.
#[test]
fn uploads_get_through_tunnels_that_are_too_narrow_for_ipv6() {
    for forwarder in [ForwarderKind::Rawsock, ForwarderKind::Xdp] {
        for method in [Method::IpIp, Method::Gue] {
            println!("{forwarder:?} {method:?}");
            let (mut lab, server, _directory) = start_over_v6(options(forwarder, method, true));
            narrow(&lab, &lab.world().backends[0], 1300);
            assert!(uploads(&mut lab, &server, PATIENCE), "{forwarder:?} {method:?}: it hangs");
        }
    }
}

/// Each connection enters by the member that does not own it, or by the one that does: half of them are handed off over the narrow link.
#[test]
fn uploads_are_handed_off_through_a_narrow_link() {
    for forwarder in [ForwarderKind::Rawsock, ForwarderKind::Xdp] {
        let (mut lab, server) = start(LabOptions {
            members: 2,
            // Else the members soon forward the uploads themselves.
            cache: "off".to_owned(),
            ..options(forwarder, Method::IpIp, false)
        });
        narrow(&lab, &lab.world().members[1], 1400);
        lab.carry_out(Action::Enter(Some(1))).expect("enter");
        for _ in 0..6 {
            assert!(uploads(&mut lab, &server, PATIENCE), "{forwarder:?}: it hangs");
        }
    }
}

/// Answers every datagram with one byte, its number.
fn answer(host: &Host, target: SocketAddr) {
    let socket = host.netns.enter(|| UdpSocket::bind(target)).expect("enter").expect("bind");
    let number = host.number as u8;
    std::thread::spawn(move || {
        let mut buffer = [0; 64];
        // It ends with the test's process.
        while let Ok((_, from)) = socket.recv_from(&mut buffer) {
            let _ = socket.send_to(&[number], from);
        }
    });
}

#[test]
fn datagrams_leave_a_backend_that_was_removed_and_stay_while_it_drains() {
    for forwarder in [ForwarderKind::Rawsock, ForwarderKind::Xdp] {
        let directory = tempfile::tempdir().expect("a directory");
        let mut lab = Lab::new(LabOptions {
            members: 2,
            backends: 2,
            udp: true,
            keep: Some(directory.path().to_owned()),
            ..options(forwarder, Method::IpIp, false)
        })
        .expect("a lab");
        let target = lab.world().target();
        lab.world().backends.iter().for_each(|host| answer(host, target));
        lab.start_members().expect("start");
        let client = |_| {
            let socket = UdpSocket::bind("0.0.0.0:0").expect("bind");
            socket.connect(target).expect("connect");
            socket.set_read_timeout(Some(Duration::from_millis(200))).expect("timeout");
            socket
        };
        let clients: Vec<UdpSocket> =
            lab.world().client.enter(|| (0..40).map(client).collect()).expect("enter");
        // Who answers each client; 0: nobody did.
        let ask = || -> Vec<u8> {
            let answers = clients.iter().map(|client| {
                let mut buffer = [0; 8];
                // What was lost is asked again.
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
        lab.carry_out(Action::DrainBackend(1)).expect("drain");
        std::thread::sleep(Duration::from_secs(1));
        assert_eq!(ask(), before, "{forwarder:?}: a backend that drains keeps what it has");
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
        lab.carry_out(Action::Reload(None)).expect("reload");
        poll_until(&mut lab, PATIENCE, "datagrams leave the backend that was removed", |_| {
            ask().iter().all(|number| *number == 2)
        });
    }
}
