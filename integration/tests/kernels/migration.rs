//! A site moves from real keepalived and IPVS to Phalanx, by the commands of `docs/set-up/from-keepalived.md`.

use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use phalanx_integration::server::Server;
use phalanx_integration::veth_fixture::ip;
use phalanx_lab::privilege::raise_file_limit;

use crate::failover::{VIP, advertised_mac, finish};
use crate::network_fixture::{GuestSite, Host, PORT, within};

mod machine;
mod manual;

use machine::Machine;

const CONNECTIONS: usize = 200;
/// The backends' floating gateway with NAT.
const GATEWAY: &str = "10.9.1.254";
/// IPVS's TCP timeout, in seconds. It becomes the `idle_timeout` for which the status waits before it says "safe".
const IDLE_TIMEOUT: u64 = 20;
/// The time between two bytes on each connection.
const PAUSE: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Method {
    DirectRouting,
    Nat,
}

#[test]
fn takeover_from_direct_routing_breaks_nothing() {
    assert_eq!(broken_by_migration(Method::DirectRouting), (0, 0));
}

#[test]
fn takeover_from_nat_breaks_nothing() {
    assert_eq!(broken_by_migration(Method::Nat), (0, 0));
}

#[test]
fn real_ipvsadm_save_gives_the_same_service() {
    let migration = Migration::new(Method::DirectRouting);
    let import = |rules: &str| migration.old.run(&format!("{rules} | phalanx import --services-only"));
    let service = format!("address = \"{VIP}\"\nport = {PORT}\nmethod = \"l2\"\n");
    for output in [import("ipvsadm-save -n"), import("cat /etc/keepalived/keepalived.conf")] {
        assert!(output.contains(&service) && output.matches("[[service.backend]]").count() == 2, "{output}");
    }
}

#[test]
fn switch_without_previous_breaks_connections() {
    let migration = Migration::new(Method::DirectRouting);
    let earlier = migration.connect();
    migration.run_edited("## 1. Import", |commands| commands.replace("--previous 10.9.1.5", ""));
    migration.dry_start();
    migration.switch();
    let broken = earlier.close();
    println!("{broken} of {CONNECTIONS} earlier connections broken");
    assert!(broken > CONNECTIONS / 4);
}

#[test]
fn way_back_breaks_nothing() {
    let migration = Migration::new(Method::DirectRouting);
    let earlier = migration.connect();
    migration.run("## 1. Import");
    migration.dry_start();
    migration.switch();
    let on_phalanx = migration.connect();

    migration.run("## The way back");
    let later = migration.connect();
    assert_eq!(on_phalanx.close(), 0);
    migration.run("### Return the VIP");
    within(60, "keepalived has the VIP again", || advertised_mac(&migration.site) == migration.old.mac());
    migration.members.iter().for_each(|member| member.kill("phalanx"));
    assert_eq!((earlier.close(), later.close()), (0, 0));
}

/// Returns the numbers of broken connections that began before and after the switch.
fn broken_by_migration(method: Method) -> (usize, usize) {
    let migration = Migration::new(method);
    let earlier = migration.connect();
    migration.run("## 1. Import");
    migration.dry_start();
    migration.wait_for_status("waiting: ");
    migration.switch();
    let later = migration.connect();
    let countdown = format!(" {CONNECTIONS} connections still go to it");
    migration.wait_for_status(&countdown);
    migration.run("## 4. Wait for the earlier connections to end");

    // The first crash happens while the earlier connections still pass the old load balancer.
    migration.crash_advertising_member().run("systemctl start phalanx");
    migration.wait_for_cluster();
    migration.wait_for_status(&countdown);
    let broken_earlier = earlier.close();

    migration.wait_for_status("takeover from 10.9.1.5: safe to retire");
    migration.run("## 5. Retire the old load balancer");
    migration.crash_advertising_member();
    let broken_later = later.close();
    migration.site.client.upload(VIP, 1_000, 20).expect("a new connection at the end");
    println!(
        "broken: {broken_earlier} of {CONNECTIONS} earlier, {broken_later} of {CONNECTIONS} later connections"
    );
    (broken_earlier, broken_later)
}

/// The manual's machines and two backends, on the LAN of a [`GuestSite`].
struct Migration {
    old: Machine,
    standby: Machine,
    members: [Machine; 2],
    _backends: [(Server, Host); 2],
    site: GuestSite,
}

impl Migration {
    /// Builds the site, and waits until keepalived serves the VIP.
    fn new(method: Method) -> Self {
        // A test has up to three sets of connections, and both ends of each.
        raise_file_limit(8 * CONNECTIONS as u64).expect("enough files");
        let site = GuestSite::new();
        let host = |number: u8| {
            let name = format!("host{number}");
            let host = Host::new(&name);
            site.plug(&host, "eth0", &name);
            host.address("eth0", 1, number);
            host
        };
        let backends = [31, 32].map(host).map(|backend| {
            match method {
                Method::DirectRouting => backend.accept_vips(&[VIP]),
                Method::Nat => drop(backend.ip(&format!("route replace default via {GATEWAY}"))),
            }
            (backend.serve(), backend)
        });
        let [old, standby, first, second] = [5, 6, 11, 12].map(|number| {
            let host = host(number);
            if method == Method::Nat {
                // The requirements in docs/set-up/use-nat.md, for clients and backends on one interface.
                host.sysctl(&[
                    ("net/ipv4/ip_forward", "1"),
                    ("net/ipv4/conf/all/send_redirects", "0"),
                    ("net/ipv4/conf/eth0/send_redirects", "0"),
                ]);
            }
            Machine::new(host, site.path(), &format!("10.9.1.{number}"))
        });
        for (machine, priority) in [(&old, 150), (&standby, 100)] {
            machine.write("keepalived/keepalived.conf", &keepalived_conf(method, priority));
            machine.run("modprobe ip_vs; systemctl start keepalived");
        }
        within(120, "keepalived serves the VIP", || {
            site.client.upload(VIP, 1_000, 1).is_ok() && advertised_mac(&site) == old.mac()
        });
        Self { old, standby, members: [first, second], _backends: backends, site }
    }

    /// Runs the commands under one of the manual's headings.
    fn run(&self, heading: &str) {
        self.run_edited(heading, str::to_owned);
    }

    fn run_edited(&self, heading: &str, edit: impl Fn(&str) -> String) {
        for (place, commands) in manual::commands(heading) {
            let machines = match place {
                "the old load balancer" => std::slice::from_ref(&self.old),
                "the standby" => std::slice::from_ref(&self.standby),
                "one member" => &self.members[..1],
                "every member" => &self.members[..],
                _ => panic!("{heading}: there is no machine called {place:?}"),
            };
            for machine in machines {
                println!("{heading}, on {place}:\n{}", machine.run(&edit(&commands)));
            }
        }
    }

    fn dry_start(&self) {
        self.run("## 2. Start without advertising");
        self.wait_for_cluster();
        self.site.client.upload(VIP, 1_000, 20).expect("a connection during the dry start");
        assert_eq!(advertised_mac(&self.site), self.old.mac());
    }

    fn switch(&self) {
        self.run("## 3. Switch");
        within(30, "a member has the VIP", || self.advertising_member().is_some());
    }

    fn advertising_member(&self) -> Option<&Machine> {
        self.members.iter().find(|member| member.mac() == advertised_mac(&self.site))
    }

    /// Kills the daemon that has the VIP, and waits until the connections have used the other.
    fn crash_advertising_member(&self) -> &Machine {
        within(60, "either member may fail", || {
            self.members.iter().all(|member| member.get("/healthz")["safe_to_lose"] == true)
        });
        let victim = self.advertising_member().expect("a member has the VIP");
        victim.kill("phalanx");
        within(30, "the other member has the VIP", || advertised_mac(&self.site) != victim.mac());
        thread::sleep(4 * PAUSE);
        victim
    }

    fn wait_for_cluster(&self) {
        within(120, "both members are active", || {
            self.members.iter().all(|member| {
                let view = member.get("/v1/members");
                view["members"]
                    .as_array()
                    .into_iter()
                    .flatten()
                    .filter(|peer| peer["state"] == "active")
                    .count()
                    == 2
            })
        });
    }

    fn wait_for_status(&self, text: &str) {
        within(10 * IDLE_TIMEOUT, text, || {
            thread::sleep(PAUSE);
            self.members[0].run("phalanx status || true").contains(text)
        });
    }

    fn connect(&self) -> Connections {
        let target = SocketAddr::new(ip(VIP), PORT);
        let connect = |_| self.site.client.netns.connect(target, Duration::from_secs(20)).expect("connect");
        Connections::keep_busy((0..CONNECTIONS).map(connect).collect())
    }
}

/// Long connections, each of which sends one byte after every [`PAUSE`].
struct Connections {
    /// Dropping it ends the thread.
    running: Sender<()>,
    thread: JoinHandle<usize>,
}

impl Connections {
    fn keep_busy(mut streams: Vec<TcpStream>) -> Self {
        let (running, stopped) = mpsc::channel();
        let thread = thread::spawn(move || {
            let (total, mut bytes) = (streams.len(), 0_u32);
            loop {
                streams.retain_mut(|stream| stream.write_all(b".").is_ok());
                bytes += 1;
                if stopped.recv_timeout(PAUSE) != Err(RecvTimeoutError::Timeout) {
                    break;
                }
            }
            let replies = streams.into_iter().filter_map(|stream| finish(stream).ok());
            total - replies.filter(|reply| *reply == bytes.to_string()).count()
        });
        Self { running, thread }
    }

    /// Closes the connections, and returns the number of those whose server did not confirm every byte.
    fn close(self) -> usize {
        drop(self.running);
        self.thread.join().expect("the client's thread")
    }
}

fn keepalived_conf(method: Method, priority: u8) -> String {
    let (kind, gateway) = match method {
        Method::DirectRouting => ("DR", ""),
        Method::Nat => ("NAT", GATEWAY),
    };
    let real_servers = [31, 32].map(|number| {
        format!("    real_server 10.9.1.{number} {PORT} {{\n        TCP_CHECK {{\n            connect_timeout 2\n        }}\n    }}\n")
    });
    format!(
        "global_defs {{
    lvs_timeouts tcp {IDLE_TIMEOUT}
}}
vrrp_instance VI_1 {{
    interface eth0
    virtual_router_id 51
    priority {priority}
    advert_int 1
    authentication {{
        auth_type PASS
        auth_pass 1111
    }}
    virtual_ipaddress {{
        {VIP}/24
        {gateway}
    }}
}}
virtual_server {VIP} {PORT} {{
    delay_loop 2
    lb_algo rr
    lb_kind {kind}
    protocol TCP
{}}}
",
        real_servers.concat()
    )
}
