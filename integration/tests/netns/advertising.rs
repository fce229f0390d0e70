//! VIP advertisement through real BIRD processes, configured as the manual shows. Needs root and Debian's bird2
//! package.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::thread::sleep;
use std::time::Duration;

use phalanx::lab::bird::{self, Birds};
use phalanx::lab::member::{ClusterFile, Member, write_key};
use phalanx::lab::network::{SERVICE_PORT, Topology, World, WorldOptions};
use phalanx::lab::{Action, LabOptions, metrics};
use phalanx_forwarder::ForwarderKind;
use phalanx_integration::manual_cluster::{cluster_file, directory, hosts};
use phalanx_integration::{PrintLogsOnPanic, at, lossless, program, site, until};
use phalanx_netlink::{Address, Family, NextHop};
use serde_json::Value;
use tempfile::TempDir;

/// Less than the initial retransmission timeout of 1 s (RFC 6298 §2), so a connect within this time lost no packet.
const NO_RETRANSMIT_TIMEOUT: Duration = Duration::from_millis(900);

const CHECKED: &str = "[service.health]\nkind = \"tcp\"\ninterval = \"300ms\"\ntimeout = \"300ms\"\n";

/// The VIP of a second service, which has the same backends.
const OTHER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 2));

/// Members, backends and a router, with BIRD on the router and on each member.
struct Site {
    members: Vec<Member>,
    _birds: Birds,
    world: World,
    _logs: PrintLogsOnPanic,
    _directory: TempDir,
}

impl Site {
    /// Builds the network without starting any member. `services` is appended to the members' configuration files.
    fn build(forwarder: ForwarderKind, members: u32, service_lines: &str, services: &str) -> Self {
        let world = World::build(WorldOptions {
            topology: Topology::Bgp,
            xdp: forwarder == ForwarderKind::Xdp,
            ..hosts(members, 1)
        })
        .expect("a site: these tests need root");
        let directory = directory();
        let path = directory.path();
        let file = ClusterFile {
            member_lines: bird::MEMBER_LINES.to_owned(),
            service_lines: service_lines.to_owned(),
            forwarder,
            forwarder_lines: "max_flows = 65536\npin_dir = \"\"".to_owned(),
            ..cluster_file(&world)
        };
        let key = path.join("cluster.key");
        write_key(&key).expect("a key");
        let birds = Birds::start(&world, path).expect("BIRD");
        let members = world.members.iter().map(|host| {
            let member = Member::new(host.number, host.netns.clone(), &program(), path);
            let text = file.to_toml(host.number, host.v4, 100, &key) + "\n" + services;
            member.configure(&text).expect("write");
            member
        });
        let members = members.collect();
        Self {
            members,
            _birds: birds,
            _logs: PrintLogsOnPanic(path.to_owned()),
            world,
            _directory: directory,
        }
    }

    /// Returns the members that are the router's next hops for an address.
    fn advertisers(&self, address: IpAddr) -> BTreeSet<u32> {
        let hops = self.world.next_hops(address).expect("routes").into_iter();
        let member = |hop: NextHop| self.world.members.iter().find(|host| Some(host.v4) == hop.gateway);
        hops.map(|hop| member(hop).expect("a member").number).collect()
    }

    fn until_advertised_by(&self, address: IpAddr, members: &[u32]) {
        let wanted = members.iter().copied().collect();
        until(&format!("{address} is announced by {members:?}"), || self.advertisers(address) == wanted);
    }

    /// Returns `Ok` if member 1 reports that it advertises the address, or else its reason for not doing so.
    fn advertisement(&self, address: IpAddr) -> Result<(), String> {
        let (_, body) = metrics::get(&self.world.members[0].netns, "/v1/services").expect("services");
        let answer: Value = serde_json::from_str(&body).expect("JSON");
        let services = answer["services"].as_array().expect("services");
        let found = services.iter().find(|service| service["address"] == address.to_string());
        let advertisement = &found.expect("the service")["announcement"];
        if advertisement["announced"] == true {
            Ok(())
        } else {
            Err(advertisement["reason"].as_str().expect("why").to_owned())
        }
    }

    fn connect_often(&self) {
        for _ in 0..20 {
            self.world
                .client
                .connect(self.world.target(), NO_RETRANSMIT_TIMEOUT)
                .expect("a connection at once");
        }
    }

    fn serve(&self, address: IpAddr) -> TcpListener {
        let socket = SocketAddr::new(address, SERVICE_PORT);
        self.world.backends[0].netns.listen(socket, 1024).expect("a server")
    }
}

#[test]
fn vip_advertisement_follows_membership_with_rawsock() {
    members_come_and_go(ForwarderKind::Rawsock);
}

#[test]
fn vip_advertisement_follows_membership_with_xdp() {
    members_come_and_go(ForwarderKind::Xdp);
}

fn members_come_and_go(forwarder: ForwarderKind) {
    let mut site = Site::build(forwarder, 3, "", "");
    let service = site.world.service();
    let _server = site.serve(service);
    assert_eq!(site.advertisers(service), BTreeSet::new());
    for member in &mut site.members {
        member.start().expect("start");
    }
    site.until_advertised_by(service, &[1, 2, 3]);
    site.connect_often();

    // The route is withdrawn before the member stops forwarding, so no client has to retransmit.
    site.members[0].leave().expect("SIGTERM");
    until("the router does without member 1", || {
        site.world.client.connect(site.world.target(), NO_RETRANSMIT_TIMEOUT).expect("a connection at once");
        site.advertisers(service) == BTreeSet::from([2, 3])
    });
    let (status, _) = metrics::get(&site.world.members[0].netns, "/healthz").expect("member 1 still runs");
    assert_eq!(status, 200, "and serves");
    until("member 1 has left", || {
        site.world.client.connect(site.world.target(), NO_RETRANSMIT_TIMEOUT).expect("a connection at once");
        assert_eq!(site.members[0].poll_exit().expect("poll"), None);
        !site.members[0].has_process()
    });

    site.members[1].kill().expect("SIGKILL");
    site.until_advertised_by(service, &[3]);
    // The killed daemon must leave no duplicate route behind.
    site.members[1].start().expect("start");
    site.until_advertised_by(service, &[2, 3]);
    let routes = site.world.members[1].netns.netlink().expect("netlink").routes(Family::V4).expect("routes");
    assert_eq!(routes.iter().filter(|route| route.destination == service).count(), 1, "{routes:?}");
}

#[test]
fn vip_without_healthy_backends_is_withdrawn_if_configured() {
    let other = format!(
        "[[service]]\nname = \"other\"\naddress = \"{OTHER}\"\nport = {SERVICE_PORT}\nmethod = \"l2\"\nall_down = \"use\"\n\
         {CHECKED}[[service.backend]]\naddress = \"10.0.1.101\"\n"
    );
    let mut site =
        Site::build(ForwarderKind::Rawsock, 1, &format!("all_down = \"withdraw\"\n{CHECKED}"), &other);
    let service = site.world.service();
    let mut netlink = site.world.backends[0].netns.netlink().expect("netlink");
    let index = netlink.link("lo").expect("lo").index;
    netlink.add_address(&Address { index, address: OTHER, prefix: 32 }).expect("an address");

    // No server runs yet. The first service waits for a healthy backend, while the other is advertised anyway.
    site.members[0].start().expect("start");
    site.until_advertised_by(OTHER, &[1]);
    assert_eq!(site.advertisers(service), BTreeSet::new());
    assert_eq!(site.advertisement(OTHER), Ok(()));
    assert!(site.advertisement(service).is_err_and(|why| why.contains("no backend of service web")));
    let servers = [service, OTHER].map(|address| site.serve(address));
    site.until_advertised_by(service, &[1]);
    site.connect_often();

    drop(servers);
    site.until_advertised_by(service, &[]);
    assert!(site.advertisement(service).is_err_and(|why| why.contains("no backend of service web passes")));
    let fails_open = || {
        let (_, text) = metrics::get(&site.world.members[0].netns, "/metrics").expect("metrics");
        text.contains("phalanx_service_fail_open{service=\"other\"} 1")
    };
    until("the other service has no healthy backend either", fails_open);
    sleep(Duration::from_secs(1));
    assert_eq!(site.advertisers(OTHER), BTreeSet::from([1]));
}

#[test]
fn connections_survive_kill_leave_and_withdrawal() {
    let events = [
        at(1.0, Action::Kill(2)),
        at(5.0, Action::Leave(3)),
        at(9.0, Action::FailBackend(None)),
        at(15.0, Action::MendBackend(None)),
    ];
    let report = lossless(LabOptions { topology: Topology::Bgp, ..site(200, &events) });
    let withdrawn = report.events.iter().filter(|event| event.what.ends_with("all backends"));
    let longest = withdrawn.filter_map(|event| event.stall_max_ms).reduce(f64::max);
    assert!(longest > Some(1000.0), "no connection has waited: the address was not withdrawn");
}
