//! Sends all member traffic between two sites through WireGuard, set up as docs/set-up/sites.md describes.

use std::fs;
use std::io::Write as _;
use std::net::IpAddr;
use std::process::{Child, Command, Stdio};

use phalanx_integration::{assert_lossless, nft, run_lab, stdout_of, until};
use phalanx_lab::netns::Netns;
use phalanx_lab::network::World;
use phalanx_lab::{Lab, LabOptions};
use phalanx_linux::{NextHop, Route};

const PAGE: &str = include_str!("../../../../docs/set-up/sites.md");

/// A user-space WireGuard process on each site's router. Each dies with the thread that started it.
struct Tunnels(Vec<Child>);

impl Tunnels {
    fn start(world: &World) -> Self {
        let keys = [key(&["genkey"], ""), key(&["genkey"], "")];
        let mut blocks = PAGE.split("```ini\n").skip(1);
        let example = blocks.find(|block| block.starts_with("[Interface]")).expect("the page's example");
        let (example, _) = example.split_once("```").expect("its end");
        let routers: Vec<&Netns> = world.routers().collect();
        let tunnel = |site: usize| {
            let (other, name) = (1 - site, format!("phx-wg{site}"));
            let hosts = world.members.iter().chain(&world.backends).filter(|host| host.site == other);
            let there: Vec<IpAddr> = hosts.map(|host| host.v4).collect();
            let networks: Vec<String> = there.iter().map(|address| format!("{address}/32")).collect();
            let text = example
                .replace("OWN-PRIVATE-KEY", &keys[site])
                .replace("PUBLIC-KEY-OF-THE-OTHER-GATEWAY", &key(&["pubkey"], &keys[other]))
                .replace("198.51.100.2", &format!("198.18.{other}.1"))
                .replace("10.1.2.0/24, 10.2.2.0/24", &networks.join(", "));
            let file = tempfile::NamedTempFile::new().expect("a file");
            fs::write(file.path(), text).expect("writes");
            let mut program = Command::new("wireguard-go");
            let child =
                routers[site].spawn(program.args(["-f", &name]).stdout(Stdio::null()).stderr(Stdio::null()));
            let mut netlink = routers[site].netlink().expect("netlink");
            until("the interface is there", || netlink.link(&name).is_ok());
            let mut set = Command::new("wg");
            set.args(["setconf", &name]).arg(file.path());
            until("it takes its configuration", || {
                routers[site].spawn(&mut set).expect("starts").wait().expect("ends").success()
            });
            let index = netlink.link(&name).expect("the interface").index;
            netlink.set_up(index).expect("up");
            for address in there {
                netlink.add_route(&Route::new(address, 32, vec![NextHop::direct(index)])).expect("a route");
            }
            child.expect("wireguard-go")
        };
        Self((0..2).map(tunnel).collect())
    }
}

impl Drop for Tunnels {
    fn drop(&mut self) {
        for child in &mut self.0 {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Runs `wg` with these arguments and this input, and returns its output.
fn key(words: &[&str], input: &str) -> String {
    let mut command = Command::new("wg");
    let mut child =
        command.args(words).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("wireguard-tools");
    child.stdin.take().expect("its input").write_all(input.as_bytes()).expect("writes");
    let output = child.wait_with_output().expect("ends").stdout;
    String::from_utf8(output).expect("text").trim().to_owned()
}

/// nftables counters of the packets that a site's router sends to the other site.
struct Counters(Netns);

impl Counters {
    fn install(router: &Netns, vip: IpAddr) -> Self {
        // Packets to the VIP follow the site's routes instead of the tunnel's. They cross while the router has no ready member.
        let rules = format!(
            "table ip links {{
                counter cleartext {{ }}
                counter tunnelled {{ }}
                chain postrouting {{
                    type filter hook postrouting priority 0
                    oifname \"site*\" ip daddr != {{ 198.18.0.0/16, {vip} }} counter name cleartext
                    oifname \"phx-wg*\" counter name tunnelled
                }}
            }}"
        );
        nft(router, &rules);
        Self(router.try_clone().expect("the router's namespace"))
    }

    fn packets(&self, name: &str) -> u64 {
        let text =
            stdout_of(&self.0, Command::new("nft").args(["--json", "list", "counter", "ip", "links", name]));
        let json: serde_json::Value = serde_json::from_str(&text).expect("JSON");
        json["nftables"][1]["counter"]["packets"].as_u64().expect("a counter")
    }
}

#[test]
fn wireguard_carries_all_cross_site_traffic_and_breaks_nothing() {
    let lab = Lab::new(LabOptions { uploads: 20, ..super::sites(2, &[]) }).expect("a lab");
    let _tunnels = Tunnels::start(lab.world());
    let vip = lab.world().service();
    let counters: Vec<_> = lab.world().routers().map(|router| Counters::install(router, vip)).collect();
    let report = run_lab(lab);
    println!("{report}");
    assert_lossless(&report, 420);
    assert!(report.handed_off > 0);
    for router in counters {
        assert_eq!(router.packets("cleartext"), 0);
        assert!(router.packets("tunnelled") > 0);
    }
}
