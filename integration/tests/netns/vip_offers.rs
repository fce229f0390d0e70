//! Members advertise only the VIPs that the cluster can serve, by ARP or NDP and by routes. Needs root.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::ops::{Deref, DerefMut};
use std::thread::sleep;
use std::time::Duration;

use phalanx_integration::{SOON, Site, text, until};
use phalanx_lab::network::SERVICE_PORT;
use phalanx_linux::Family;
use serde_json::{Value, json};

const BOTH_METHODS: &str = "answer_arp = true\nroute_table = 100";
const WITHDRAW: &str = "all_down = \"withdraw\"\n";

/// Two members, a backend and a client on one segment.
struct Lan(Site);

impl Deref for Lan {
    type Target = Site;

    fn deref(&self) -> &Site {
        &self.0
    }
}

impl DerefMut for Lan {
    fn deref_mut(&mut self) -> &mut Site {
        &mut self.0
    }
}

impl Lan {
    /// Starts the members, each with its lines for `[member]`. The service `web` is on VIP 0.
    fn start(ipv6: bool, member_lines: [&str; 2]) -> Self {
        let mut site = Self(Site::builder(2).backends(1).ipv6(ipv6).on_link().build());
        site.file.service_lines = WITHDRAW.to_owned();
        for (id, lines) in (1..).zip(member_lines) {
            site.file.member_lines = lines.to_owned();
            site.configure(id, &site.web());
            site.spawn(id);
        }
        until("both members are active, and one answers", || {
            site.ids().all(|id| {
                let members = site.ask(id, "/v1/members");
                let is_active = |at: usize| members["members"][at]["state"] == "active";
                is_active(0) && is_active(1) && site.status(id, 0)["answered_by"].is_u64()
            })
        });
        site.assert_hooks();
        site
    }

    /// Sends SIGHUP to a member after giving it further services.
    fn offer(&self, id: u32, services: &str) {
        self.configure(id, &(self.web() + services));
        self.member(id).reload().expect("SIGHUP");
    }

    /// Returns an unused address in the segment's subnet.
    fn address(&self, number: u8) -> IpAddr {
        match self.file.service {
            IpAddr::V4(first) => Ipv4Addr::from_bits(first.to_bits() + u32::from(number)).into(),
            IpAddr::V6(first) => Ipv6Addr::from_bits(first.to_bits() + u128::from(number)).into(),
        }
    }

    fn service(&self, number: u8, port: u16, lines: &str) -> String {
        let text = self.0.service(&format!("s{number}-{port}"), port, lines);
        text.replacen(&self.address(0).to_string(), &self.address(number).to_string(), 1)
    }

    /// Returns a member's entry for a VIP in `/v1/services`.
    fn status(&self, id: u32, number: u8) -> Value {
        self.ask(id, "/v1/services")["vips"][usize::from(number)].clone()
    }

    fn until_reason(&self, id: u32, number: u8, reason: &str) {
        until(reason, || {
            self.status(id, number)["reason"].as_str().is_some_and(|text| text.contains(reason))
        });
    }

    fn has_route(&self, id: u32, number: u8) -> bool {
        let family = Family::of(self.file.service);
        let routes = self.host(id).netns.netlink().expect("netlink").routes(family).expect("routes");
        routes.iter().any(|route| route.table == 100 && route.destination == self.address(number))
    }

    fn until_routes(&self, number: u8, present: bool) {
        until("the routes follow", || [1, 2].iter().all(|id| self.has_route(*id, number) == present));
    }

    fn was_withdrawn(&self, id: u32, number: u8) -> bool {
        self.ask(id, "/v1/changes")
            .to_string()
            .contains(&format!("VIP {} is withdrawn", self.address(number)))
    }

    fn serve(&self, number: u8) -> TcpListener {
        self.listen(0, SocketAddr::new(self.address(number), SERVICE_PORT))
    }

    fn connect(&self, number: u8, timeout: Duration) -> Option<TcpStream> {
        self.client().connect(SocketAddr::new(self.address(number), SERVICE_PORT), timeout).ok()
    }
}

#[test]
fn new_vips_wait_for_every_member() {
    // More VIPs than gossip's list of exceptions can hold.
    new_vips_wait(false, 30);
}

#[test]
fn new_vips_wait_for_every_member_over_ipv6() {
    new_vips_wait(true, 4);
}

fn new_vips_wait(ipv6: bool, count: u8) {
    let site = Lan::start(ipv6, [BOTH_METHODS; 2]);
    let _servers = [site.serve(0), site.serve(count)];
    let address = site.vip(81);
    let _silent = site.world.backends[0].netns.listen(address, 64).expect("a server that never replies");
    site.until_routes(0, true);
    // The new port on the VIP in use has a check that times out, so its backend stays unknown.
    let slow_check = "[service.health]\nkind = \"http\"\ninterval = \"60s\"\ntimeout = \"60s\"\n";
    let mut services = site.service(0, 81, &format!("{WITHDRAW}{slow_check}"));
    services.extend((1..=count).map(|number| site.service(number, SERVICE_PORT, "")));

    site.offer(1, &services);
    site.until_reason(1, count, "member 2 does not have the same services");
    assert!(site.connect(count, Duration::from_millis(1500)).is_none());
    assert!(
        (1..=count)
            .all(|number| site.status(1, number)["answered_by"].is_null() && !site.has_route(1, number))
    );
    let health = site.ask(1, "/healthz");
    assert!(health["ready"] == true && health["notes"].to_string().contains("more): the VIP is new"));
    assert!(site.status(1, 0)["answered_by"].is_u64());
    assert_eq!(site.status(1, 0)["answered_by"], site.status(2, 0)["answered_by"]);

    // Negative control: with the services on both members, the VIPs work.
    site.offer(2, &services);
    site.until_routes(count, true);
    until("a member answers", || site.connect(count, Duration::from_secs(1)).is_some());
    assert!((0..10).all(|_| site.connect(count, SOON).is_some()));
    until("the API lists both routes", || site.status(1, count)["routed_by"] == json!([1, 2]));

    site.offer(1, "");
    until("the member that still has the VIPs answers", || {
        (1..=count).all(|number| site.status(2, number)["answered_by"] == 2)
    });
    assert!(!site.was_withdrawn(1, 0) && !site.was_withdrawn(2, 0) && !site.was_withdrawn(2, count));
    until("negative control: the history shows withdrawals", || site.was_withdrawn(1, count));
}

#[test]
fn drained_service_is_withdrawn_after_its_last_connection() {
    let site = Lan::start(false, [BOTH_METHODS; 2]);
    let listener = site.serve(0);
    site.until_settled();
    // Member 2 holds no flows, so only its peer can tell it that a connection is open.
    let output = site.phalanx(1, &["drain", "--member", "2"]);
    assert!(output.status.success() && text(&output.stderr).contains("have no backup"), "{output:?}");
    until("member 2 owns nothing", || site.ask(1, "/v1/members")["members"][1]["rows_owned"] == 0);
    let mut client = site.connect(0, SOON).expect("a connection");
    let (mut server, _) = listener.accept().expect("a connection");
    server.set_read_timeout(Some(SOON)).expect("a timeout");

    site.run_ok(1, &["drain", &site.backend_address(1), "--force"]);
    sleep(Duration::from_secs(5));
    assert!(!site.was_withdrawn(1, 0) && !site.was_withdrawn(2, 0), "a connection is open");
    client.write_all(b"x").and_then(|()| server.read_exact(&mut [0])).expect("the connection works");

    drop((client, server));
    site.until_routes(0, false);
    site.until_reason(2, 0, "all backends of service web are drained");
    until("no member answers", || site.status(1, 0)["answered_by"].is_null());
    site.run_ok(1, &["undrain", &site.backend_address(1)]);
    site.until_routes(0, true);
}

#[test]
fn cluster_starts_from_one_file_without_services() {
    let mut site = Lan::start(false, [BOTH_METHODS; 2]);
    let listener = site.serve(1);
    let is_shared = |line: &&str| !["id ", "address ", "interfaces "].iter().any(|key| line.starts_with(key));
    let configure = |site: &Site, id, services: &str| {
        let shared: String = site.settings(id).split_inclusive('\n').filter(is_shared).collect();
        site.member(id).configure(&(shared + services)).expect("write");
    };
    site.ids().for_each(|id| configure(&site, id, ""));
    site.restart_all();
    let reload = |services: &str| {
        for id in site.ids() {
            configure(&site, id, services);
            site.run_ok(id, &["reload"]);
        }
    };
    let with_backend = site.service(1, SERVICE_PORT, "[service.health]\nkind = \"tcp\"\n");
    let without_backend = with_backend.split("[[service.backend]]").next().expect("a service");

    reload(without_backend);
    site.until_reason(1, 0, "has no backends");
    assert!(!site.has_route(1, 1));

    reload(&with_backend);
    site.until_routes(1, true);
    until("a member answers", || site.connect(1, Duration::from_secs(1)).is_some());
    let mut client = site.connect(1, SOON).expect("a connection");
    let is_client = |(_, from): &(TcpStream, SocketAddr)| client.local_addr().is_ok_and(|own| own == *from);
    let (mut server, _) =
        std::iter::from_fn(|| listener.accept().ok()).find(is_client).expect("a connection");
    server.set_read_timeout(Some(SOON)).expect("a timeout");

    reload(without_backend);
    until("new connections are dropped and counted", || {
        let is_counted = |id| site.metric(id, "phalanx_drops_total", "no_backend") > 0.0;
        site.connect(1, Duration::from_millis(200)).is_none() && site.ids().any(is_counted)
    });
    assert_eq!(site.ask(1, "/v1/services")["services"][0]["fail_open"], false);
    assert!(site.has_route(1, 1) && site.has_route(2, 1));
    client.write_all(b"x").and_then(|()| server.read_exact(&mut [0])).expect("the connection works");

    reload("");
    site.until_routes(1, false);
    site.until_settled();
}

#[test]
fn last_member_that_answers_arp_refuses_to_leave() {
    last_advertiser_refuses_to_leave("route_table = 100");
}

#[test]
fn last_member_with_a_route_refuses_to_leave() {
    last_advertiser_refuses_to_leave("answer_arp = true");
}

fn last_advertiser_refuses_to_leave(second_member: &str) {
    let site = Lan::start(false, [BOTH_METHODS, second_member]);
    let risk = "no other member can advertise VIP 10.0.1.200";
    until("member 2 is safe to lose, and member 1 is not", || {
        site.ask(2, "/healthz")["safe_to_lose"] == true && site.ask(1, "/healthz")["reasons"] == json!([risk])
    });
    assert_eq!(site.ask(1, "/healthz")["safe_to_lose"], false);
    let output = site.phalanx(1, &["leave", "--wait"]);
    assert!(output.status.code() == Some(1) && text(&output.stderr).contains(risk), "{output:?}");
    assert!(site.has_route(1, 0));
    let output = site.phalanx(1, &["leave", "--wait", "--force"]);
    let said = text(&output.stderr) + &text(&output.stdout);
    assert!(said.contains("no other member advertises its VIPs"), "{output:?}");
}

#[test]
fn drained_member_answers_only_as_the_last_resort() {
    let mut site = Lan::start(false, ["answer_arp = true"; 2]);
    site.until_settled();
    let first = site.status(1, 0)["answered_by"].as_u64().expect("a member") as u32;
    let other = 3 - first;
    site.run_ok(1, &["drain", "--member", &first.to_string()]);
    site.until_reason(first, 0, "this member is drained");
    until("the other member answers", || site.status(other, 0)["answered_by"] == other);

    site.member_mut(other).leave().expect("SIGTERM");
    until("the drained member answers", || site.status(first, 0)["answered_by"] == first);
}

/// Negative control of the refusals: a member with a successor leaves.
#[test]
fn member_leaves_if_another_can_advertise_its_vips() {
    let site = Lan::start(false, [BOTH_METHODS; 2]);
    site.until_routes(0, true);
    site.until_settled();
    site.run_ok(1, &["leave", "--wait"]);
}
