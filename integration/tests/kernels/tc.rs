//! The tc hook on virtio with its offloads, and as a clsact filter where the kernel has no tcx.

use std::fs;
use std::net::{Ipv6Addr, SocketAddr};
use std::process::Command;
use std::time::Duration;

use phalanx_integration::veth_fixture::ip;
use phalanx_integration::{program, transfer_both_ways};
use phalanx_linux::Tcx;

use crate::backend_setup::{backend_setup, route_vip};
use crate::interfaces::Cards;
use crate::network_fixture::{
    Daemon, GuestSite, Host, MEMBER, NEIGHBOUR4, NEIGHBOUR6, VIP4, VIP6, unchecked_service, within,
};

/// The number of the first of the three pairs of virtio cards with offloads that `integration/guest/test` gives the guest.
const VIRTIO_WITH_OFFLOADS: u8 = 6;
const TIMEOUT: Duration = Duration::from_secs(60);
/// Member 1 hands a third of the connections off.
const CONNECTIONS: usize = 6;
const BYTES: usize = 300_000;

fn metric(member: &Daemon, sample: &str) -> f64 {
    let (_, text) = member.get("/metrics").expect("metrics");
    phalanx_lab::metrics::samples(&text).find(|(name, _)| *name == sample).map_or(0.0, |(_, value)| value)
}

#[test]
fn transfers_pass_through_three_members_on_virtio() {
    let site = GuestSite::new();
    let hosts = ["member1", "member2", "member3"].map(Host::new);
    let mut cards = Vec::new();
    for (host, number) in hosts.iter().zip(0..) {
        cards.push(Cards::take(&site, host, VIRTIO_WITH_OFFLOADS + 2 * number, "eth0"));
        host.ip("link set eth0 mtu 1500");
        host.address("eth0", 1, 11 + number);
        let features = host.output(Command::new("ethtool").args(["-k", "eth0"]), "").stdout;
        assert!(String::from_utf8_lossy(&features).contains("tcp-segmentation-offload: on"));
    }
    let mut services = String::new();
    let mut targets = Vec::new();
    for (vip, backend, prefix, via) in [
        (VIP4, NEIGHBOUR4, "192.0.2.224/28", "10.9.1.11"),
        (VIP6, NEIGHBOUR6, "2001:db8:5::/124", "fd09:1::11"),
    ] {
        route_vip(&site, vip, 11);
        site.neighbour.ip(&format!("route add {prefix} via {via}"));
        for method in ["l2", "snat", "ipip", "gue"] {
            let port = 8_000 + targets.len() as u16;
            let source = if method == "snat" { format!("source = {prefix:?}") } else { String::new() };
            services += &format!(
                "[[service]]\nname = \"s{port}\"\naddress = \"{vip}\"\nport = {port}\nmethod = \"{method}\"\n{source}\n\
                 [[service.backend]]\naddress = \"{backend}\"\n"
            );
            targets.push((method, SocketAddr::new(ip(vip), port)));
        }
    }
    for method in ["ipip", "gue"] {
        backend_setup(&site.neighbour, &format!("--vip {VIP4},{VIP6} --method {method}"), 0);
    }
    let start = |(host, id): (&Host, u8)| {
        let member =
            format!("id = {id}\nseeds = [\"10.9.1.11\", \"10.9.1.12\", \"10.9.1.13\"]\ncache = \"off\"");
        site.spawn(host, &site.config(&member, "tc", &["eth0"], &services))
    };
    let members: Vec<Daemon> = hosts.iter().zip(1..).map(start).collect();
    within(240, "the members are one cluster", || {
        let active =
            |member: &Daemon| member.get("/v1/members").map(|(_, body)| body.matches("\"active\"").count());
        members.iter().all(|member| member.is_ready() && active(member) >= Some(3))
    });

    for (method, target) in targets {
        let listener =
            site.neighbour.netns.listen((Ipv6Addr::UNSPECIFIED, target.port()).into(), 16).expect("listen");
        listener.set_nonblocking(false).expect("make the listener block");
        for _ in 0..CONNECTIONS {
            let client = site
                .client
                .netns
                .connect(target, TIMEOUT)
                .unwrap_or_else(|error| panic!("{method} {target}: {error}"));
            let (server, _) = listener.accept().expect("accept");
            transfer_both_ways(&client, &server, BYTES, TIMEOUT)
                .unwrap_or_else(|error| panic!("{method} {target}: {error}"));
        }
    }
    assert!(
        metric(&members[0], "phalanx_packets_total{verdict=\"handed_off\"}") > 100.0,
        "too few hand-offs"
    );
    let passes = metric(&members[0], "phalanx_packets_total{verdict=\"hit\"}");
    let (_, metrics) = members[0].get("/metrics").expect("metrics");
    let segments = phalanx_lab::metrics::samples(&metrics)
        .filter(|(name, _)| name.starts_with("phalanx_backend_packets"));
    let segments: f64 = segments.map(|(_, count)| count).sum();
    assert!(passes < segments, "{passes} packets for {segments} segments: none was merged");
    for host in [&site.client, &site.neighbour] {
        let counters = host.output(Command::new("nstat").args(["-asz", "TcpInCsumErrors"]), "").stdout;
        assert_eq!(String::from_utf8_lossy(&counters).split_whitespace().nth(2), Some("0"));
    }
}

/// The number of programs at tc ingress of the member's interface.
fn attachments(site: &GuestSite) -> usize {
    let index = site.member.index("eth0");
    let filters = site.member.netlink().filters(index).unwrap_or_default();
    let on_tcx = site.member.netns.enter(|| Tcx::open()?.programs(index)).expect("enter").unwrap_or_default();
    filters.iter().filter(|filter| filter.program_id.is_some()).count() + on_tcx.len()
}

#[test]
fn program_outlives_its_daemon_until_it_is_replaced_or_detached() {
    let site = GuestSite::with_veth();
    let _server = site.member.serve();
    let config = site.config(MEMBER, "tc", &["eth0"], &unchecked_service(VIP4, &[NEIGHBOUR4]));
    let pins = site.path().join("bpf/member1");
    let mut member = site.start(&site.member, &config);
    let open = site.client.netns.connect(SocketAddr::new(ip(VIP4), 80), TIMEOUT).expect("connect");
    site.client.upload(VIP4, 100_000, 20).expect("an upload");
    member.process.kill().expect("kill");
    assert_eq!(crate::failover::finish(open).expect("the connection continues"), "0");

    let mut member = site.start(&site.member, &config);
    assert_eq!(attachments(&site), 1);
    site.client.upload(VIP4, 100_000, 20).expect("an upload after the restart");
    member.process.kill().expect("kill");

    // A program that has lost its stages must not cut the host off.
    fs::remove_file(pins.join("stages-tc")).expect("remove the tail call table");
    std::thread::sleep(Duration::from_secs(1));
    site.router.ip("neighbour flush dev br0 nud all");
    site.client.upload("10.9.1.11", 100_000, 20).expect("an upload to the host itself");

    assert_eq!(attachments(&site), 1);
    let output = site.member.output(Command::new(program()).args(["detach", "--pin-dir"]).arg(&pins), "");
    assert!(output.status.success(), "{output:?}");
    assert_eq!(attachments(&site), 0);
}
