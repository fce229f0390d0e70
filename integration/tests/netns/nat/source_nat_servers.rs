//! How method `snat` follows its servers: probes, refusals, the MSS, and the sources that a missing member knows.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use phalanx_integration::network::{FAMILIES, Family};
use phalanx_integration::{SOON, ip, nft, until};
use phalanx_linux::switch_offloads_off;
use socket2::SockRef;

use super::echo::{Connection, start_server};
use super::source_nat::{ANSWER_ARP, prefix};
use super::{MEMBERS, NatSite, web, web_backends};

/// A port on which the site has no server of its own.
pub(super) const PORT: u16 = 9000;

/// Renders a service of each family on this port, without health checks.
pub(super) fn services(port: u16, lines: &str, backends: impl Fn(Family) -> Vec<SocketAddr>) -> String {
    let service = |family: Family| {
        let backend = |at: &SocketAddr| format!("{{ address = \"{}\", port = {} }}", at.ip(), at.port());
        format!(
            "[[service]]\nname = \"port{port}-{}\"\naddress = \"{}\"\nport = {port}\nmethod = \"snat\"\nsource = \"{}\"\n\
             backend = [{}]\n{lines}\n",
            format!("{family:?}").to_lowercase(),
            family.vip(),
            prefix(family),
            backends(family).iter().map(backend).collect::<Vec<_>>().join(", "),
        )
    };
    FAMILIES.map(service).concat()
}

/// The sum of a metric over both members.
fn total(site: &NatSite, name: &str) -> usize {
    MEMBERS.into_iter().map(|id| site.metric(id, name, "")).sum::<f64>() as usize
}

/// Opens a connection through the VIP, and returns the client's end and the server's.
pub(super) fn open(site: &NatSite, vip: SocketAddr, listener: &TcpListener) -> [TcpStream; 2] {
    let client = site.network.client.connect(vip, SOON).unwrap();
    let mut server = None;
    until("the server accepts", || {
        server = listener.accept().ok();
        server.is_some()
    });
    let ends = [client, server.unwrap().0];
    for end in &ends {
        end.set_nonblocking(false).unwrap();
        end.set_read_timeout(Some(SOON)).unwrap();
    }
    ends
}

/// The inner router publishes the far server's port as a container's host does, and the near server's firewall drops what
/// connection tracking finds invalid.
#[test]
fn probe_tells_that_a_server_has_aborted_behind_dnat_and_a_strict_firewall() {
    const EACH: usize = 4;
    let mut site = NatSite::new();
    let (near, host) = (&site.network.near, &site.network.inner_router);
    let (v4, v6) = (Family::V4.far(), Family::V6.far());
    nft(
        host,
        &format!(
            "table inet t {{ chain c {{ type nat hook prerouting priority dstnat; \
             tcp dport {PORT} dnat ip to {v4}; tcp dport {PORT} dnat ip6 to {v6}; }}; }}"
        ),
    );
    nft(
        near,
        "table inet t { chain c { type filter hook input priority 0; meta l4proto tcp ct state invalid drop; }; }",
    );
    near.sysctl(&[("net/netfilter/nf_conntrack_tcp_loose", "0")]).unwrap();
    let published = services(80, "", |family| vec![(family.address(2, 2), PORT).into()]);
    let strict = services(81, "", |family| vec![(family.near(), PORT).into()]);
    site.start(ANSWER_ARP, &(published + &strict));

    let network = &site.network;
    let targets = FAMILIES.into_iter().flat_map(|family| {
        [(80, &network.far, family.far()), (81, &network.near, family.near())].map(
            |(port, netns, address)| {
                let listener = netns.listen((address, PORT).into(), 128).unwrap();
                listener.set_nonblocking(true).unwrap();
                (SocketAddr::new(family.vip(), port), listener)
            },
        )
    });
    let targets: Vec<_> = targets.collect();
    let repeated = targets.iter().flat_map(|target| [target; EACH]);
    let aborted: Vec<_> = repeated.map(|(vip, listener)| open(&site, *vip, listener)).collect();
    let count = aborted.len();
    for [client, server] in aborted {
        SockRef::from(&server).set_linger(Some(Duration::ZERO)).unwrap();
        drop(server);
        // The client must not close first, which would end the record without a probe.
        assert!((&client).read(&mut [0]).is_err());
    }
    let ended = || total(&site, "phalanx_server_probes_ended_total");
    until("each aborted connection has ended", || ended() >= count);
    assert_eq!(ended(), count);

    for (vip, listener) in &targets {
        assert!(listener.accept().is_err(), "{vip}: the application sees a probe");
    }
}

#[test]
fn no_client_is_refused_while_the_only_server_restarts() {
    let mut site = NatSite::new();
    let only = |family: Family| vec![SocketAddr::new(family.near(), PORT)];
    site.start(ANSWER_ARP, &(services(80, "", only) + &services(81, "retries = 0", only)));
    let client = &site.network.client;
    let is_refused = |vip: SocketAddr| {
        let result = client.enter(|| TcpStream::connect_timeout(&vip, SOON)).unwrap();
        result.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    };
    for family in FAMILIES {
        let server = thread::scope(|scope| {
            let waiting = scope.spawn(|| Connection::connect(client, web(family)).0);
            thread::sleep(Duration::from_millis(500));
            let server = start_server(&site.network.near, only(family)[0]);
            waiting.join().unwrap().assert_echoes(100, "the server has restarted");
            server
        });
        drop(server);
        until("without retries, a client is refused", || is_refused((family.vip(), 81).into()));
        assert!(is_refused(web(family)), "{family:?}: a lasting outage");
    }
}

/// The router in front of the far backend rejects the SYNs by ICMP.
#[test]
fn syn_that_a_firewall_rejects_goes_to_another_backend() {
    let mut site = NatSite::new();
    nft(
        &site.network.inner_router,
        "table inet t { chain c { type filter hook forward priority 0; reject with icmpx admin-prohibited; }; }",
    );
    site.network.inner_router.sysctl(&[("net/ipv4/icmp_ratemask", "0")]).unwrap();
    site.start(ANSWER_ARP, &services(80, "", |family| web_backends(family)[1..].to_vec()));
    for family in FAMILIES {
        let retried =
            || MEMBERS.map(|id| site.metric(id, "phalanx_syn_retries_total", "refused")).iter().sum::<f64>();
        let before = retried();
        until("five SYNs have been tried again", || {
            let (connection, _) = Connection::connect(&site.network.client, web(family));
            assert_eq!(connection.backend, web_backends(family)[1]);
            retried() >= before + 5.0
        });
    }
}

/// The router in front of the far backend drops the SYNs, and no check notices that.
#[test]
fn syn_that_a_backend_ignores_goes_to_another_and_the_members_name_it() {
    let mut site = NatSite::new();
    nft(
        &site.network.inner_router,
        "table inet t { chain c { type filter hook forward priority 0; drop; }; }",
    );
    site.start(ANSWER_ARP, &services(80, "linger = \"1s\"", |family| web_backends(family)[1..].to_vec()));
    site.until_handover_is_complete();
    thread::scope(|scope| {
        for family in FAMILIES.into_iter().cycle().take(80) {
            let client = &site.network.client;
            scope.spawn(move || {
                assert_eq!(Connection::connect(client, web(family)).0.backend, web_backends(family)[1]);
            });
        }
    });
    until("the members name the backend", || {
        let problems = site.ask(1, "/v1/problems").to_string();
        FAMILIES.iter().all(|family| problems.contains(&family.far().to_string()))
            && problems.contains("does not answer SYNs")
    });
    assert_eq!(MEMBERS.map(|id| site.metric(id, "phalanx_syn_retries_total", "refused")), [0.0; 2]);
}

/// The near backend is its own client. No router is on the path, so nobody reports a frame that is too large.
#[test]
fn upload_fits_members_with_a_smaller_mtu_than_both_ends() {
    let mut site = NatSite::new();
    site.network.members.iter().for_each(|member| drop(ip(member, "link set eth1 mtu 1400")));
    site.network.near.enter(|| switch_offloads_off("eth0")).unwrap().unwrap();
    site.start(ANSWER_ARP, &services(80, "", |family| web_backends(family)[..1].to_vec()));
    for family in FAMILIES {
        ip(&site.network.near, &format!("route add {} via {}", family.vip(), family.address(2, 11)));
        Connection::connect(&site.network.near, web(family)).0.assert_echoes(300_000, "a smaller MTU");
    }
}

#[test]
fn sources_that_a_missing_member_knows_are_held_until_it_returns() {
    const RESET_LINGER: Duration = Duration::from_millis(200);
    let mut site = NatSite::new();
    let lines = format!("reset_linger = \"{}ms\"", RESET_LINGER.as_millis());
    site.start(ANSWER_ARP, &services(80, &lines, |family| web_backends(family).to_vec()));
    let open = |site: &NatSite| FAMILIES.map(|family| Connection::connect(&site.network.client, web(family)));
    let is_listed = |site: &NatSite, source: &SocketAddr| {
        site.run_ok(1, &["connections", "--source", &source.to_string()]).contains(&source.to_string())
    };
    let known = open(&site);
    site.kill(2);
    until("the member is lost", || site.ask(1, "/v1/members")["members"].as_array().unwrap().len() == 1);
    let later = open(&site);
    let [known, later] = [known, later].map(|connections| connections.map(|(_, source)| source));
    until("the later connections' sources are free", || !later.iter().any(|source| is_listed(&site, source)));
    let expired = Instant::now() + 10 * RESET_LINGER;
    while Instant::now() < expired {
        assert!(known.iter().all(|source| is_listed(&site, source)), "a source is free again");
        thread::sleep(RESET_LINGER);
    }
    site.spawn(2);
    until("the held sources are free", || !known.iter().any(|source| is_listed(&site, source)));
}

#[test]
fn mss_bounds_both_directions_and_spares_a_narrow_path_its_fragments() {
    const MSS: u32 = 1200;
    let mut site = NatSite::new();
    let far = |family: Family| vec![(family.far(), PORT).into()];
    site.start(ANSWER_ARP, &(services(80, &format!("mss = {MSS}"), far) + &services(81, "", far)));
    // The server does not forbid fragmentation, and the router's path to the source prefix is narrow.
    let network = &site.network;
    network.far.sysctl(&[("net/ipv4/ip_no_pmtu_disc", "1")]).unwrap();
    ip(&network.inner_router, &format!("route add {} dev eth0 mtu 1300", prefix(Family::V4)));

    for family in FAMILIES {
        let listener = network.far.listen((family.far(), PORT).into(), 128).unwrap();
        listener.set_nonblocking(true).unwrap();
        let sizes = |ends: &[TcpStream; 2]| ends.each_ref().map(|end| SockRef::from(end).tcp_mss().unwrap());
        let bounded = open(&site, (family.vip(), 80).into(), &listener);
        let unbounded = open(&site, (family.vip(), 81).into(), &listener);
        assert!(sizes(&bounded).iter().all(|size| *size <= MSS), "{family:?}: {:?}", sizes(&bounded));
        assert!(sizes(&unbounded).iter().all(|size| *size > MSS), "{family:?}: {:?}", sizes(&unbounded));

        let mut download = [0; 10_000];
        (&bounded[1]).write_all(&download).unwrap();
        (&bounded[0]).read_exact(&mut download).unwrap();
        if family == Family::V4 {
            assert_eq!(site.problem_codes(), [].into());
            (&unbounded[1]).write_all(&download).unwrap();
            until("a problem advises mss", || site.problem_codes().contains("replies_fragmented"));
        }
    }
}
