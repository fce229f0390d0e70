//! Tunnels to a backend of another address family than `member.address` take their source address from the route.

use std::mem::MaybeUninit;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::process::Command;

use phalanx_flow::Method;
use phalanx_integration::{PrintLogsOnPanic, configuration, output, poll_until, program, text};
use phalanx_lab::{Lab, LabAction, LabOptions};
use phalanx_linux::{Address, Route};
use socket2::{Domain, Protocol, Socket, Type};

use super::path_mtu::{START_TIMEOUT, TIMEOUT, options, set_link_mtu, start, uploads};

/// Uploads, and returns the outer source address of the last tunnel packet that reached the backend.
fn outer_source(lab: &mut Lab, server: &TcpListener, method: Method, backend: IpAddr) -> IpAddr {
    let protocol = if method == Method::Gue { libc::IPPROTO_UDP } else { libc::IPPROTO_IPIP };
    let domain = Domain::for_address(SocketAddr::new(backend, 0));
    let open = || Socket::new(domain, Type::RAW, Some(Protocol::from(protocol)));
    let capture = lab.world().backends[0].netns.enter(open).expect("enter").expect("a raw socket");
    capture.set_nonblocking(true).expect("set nonblocking");
    assert!(uploads(lab, server, TIMEOUT), "the upload hangs");
    let senders = std::iter::from_fn(|| capture.recv_from(&mut [MaybeUninit::uninit(); 64]).ok());
    senders.last().and_then(|(_, sender)| sender.as_socket()).expect("a tunnel packet").ip()
}

/// Another address in the subnet of `address`.
fn sibling(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(v4) => Ipv4Addr::from(u32::from(v4) + 100).into(),
        IpAddr::V6(v6) => Ipv6Addr::from(u128::from(v6) + 100).into(),
    }
}

fn source_follows_the_route(method: Method, backend_is_ipv6: bool) {
    let directory = tempfile::tempdir().expect("a directory");
    let _logs = PrintLogsOnPanic(directory.path().to_owned());
    let keep = Some(directory.path().to_owned());
    let (mut lab, server) = start(LabOptions { keep, ..options(method, false) });
    let log = || std::fs::read_to_string(directory.path().join("member1.log")).unwrap_or_default();
    let member = &lab.world().members[0];
    let backend = &lab.world().backends[0];
    let first = member.address(backend_is_ipv6);
    let gateway = member.gateway(backend_is_ipv6);
    let backend_address = backend.address(backend_is_ipv6);
    let mut netlink = member.netns.netlink().expect("netlink");
    let changed = if backend_is_ipv6 { backend } else { member };
    let line = |address: IpAddr| format!("address = \"{address}\"");
    configuration(directory.path(), 1, &line(changed.v4), &line(changed.v6));
    configuration(directory.path(), 1, &format!("seeds = [\"{}\"]", member.v4), "seeds = []");
    lab.carry_out(LabAction::Restart(1)).expect("restart");
    poll_until(&mut lab, START_TIMEOUT, "the member is back", |_| {
        log().matches("this member is active").count() == 2
    });
    let check = |lab: &Lab| {
        let file = directory.path().join("member1.toml");
        text(&output(&lab.world().members[0].netns, Command::new(program()).arg("check").arg(file)).stdout)
    };
    let await_source = |lab: &mut Lab, expected: IpAddr| {
        // The member follows a change within milliseconds, but a first upload may overtake it.
        let seen = (0..20).any(|_| outer_source(lab, &server, method, backend_address) == expected);
        assert!(seen, "the outer source is not {expected}");
    };
    await_source(&mut lab, first);
    assert!(!check(&lab).contains("no source address"));

    // Without an address of the backend's family, both `check` and the log name the cause.
    let addresses = netlink.addresses().expect("list addresses");
    let assigned = addresses.into_iter().find(|own| own.address == first).expect("the member's address");
    netlink.delete_address(&assigned).expect("delete the address");
    let warning = format!("{backend_address} cannot be reached: no source address");
    poll_until(&mut lab, TIMEOUT, "the log has the warning", |_| log().contains(&warning));
    assert!(check(&lab).contains(&warning), "{}", check(&lab));

    // The member follows a new address, and then the route's preferred source.
    let second = sibling(first);
    let default_route = Route::default_via(assigned.index, gateway);
    netlink.add_address(&Address { address: second, ..assigned }).expect("add an address");
    netlink.replace_route(&default_route).expect("restore the route");
    await_source(&mut lab, second);
    netlink.add_address(&assigned).expect("add the first address again");
    for source in [first, second] {
        netlink
            .replace_route(&Route { source: Some(source), ..default_route.clone() })
            .expect("set the source");
        await_source(&mut lab, source);
    }

    // The router's ICMP errors go to that source, and the member must accept them.
    set_link_mtu(&lab, &lab.world().backends[0], 1400);
    assert!(uploads(&mut lab, &server, TIMEOUT), "the upload hangs behind a narrow link");
}

#[test]
fn source_follows_the_route_with_ipip_over_ipv6_and_gue_over_ipv4() {
    source_follows_the_route(Method::IpIp, true);
    source_follows_the_route(Method::Gue, false);
}

#[test]
fn source_follows_the_route_with_gue_over_ipv6_and_ipip_over_ipv4() {
    source_follows_the_route(Method::Gue, true);
    source_follows_the_route(Method::IpIp, false);
}
