//! XDP members follow neighbour and route changes within a second. Needs root.

use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::time::{Duration, Instant};

use phalanx_integration::{poll_until, xdp_site};
use phalanx_lab::Lab;
use phalanx_linux::{Mac, NextHop, Route};

/// The time limit for following a next-hop change: one second, plus a margin for a busy machine.
const WITHIN: Duration = Duration::from_millis(1_500);

/// One member, and one backend that listens on the VIP.
struct XdpLab {
    lab: Lab,
    _server: TcpListener,
}

fn start() -> XdpLab {
    let (lab, server) = xdp_site(None, |_| ());
    let mut site = XdpLab { lab, _server: server };
    assert!(site.connects_within(Duration::from_secs(5)), "the site does not work at all");
    site
}

impl XdpLab {
    /// Returns true if a connection can be opened in time. It makes many short attempts, because TCP retransmits a lost
    /// SYN only after a second.
    fn connects_within(&mut self, within: Duration) -> bool {
        let start = Instant::now();
        while start.elapsed() < within {
            self.lab.poll().expect("poll");
            let target = self.lab.world().target();
            if self.lab.world().client.connect(target, Duration::from_millis(100)).is_ok() {
                return true;
            }
        }
        false
    }

    /// Waits until connections start to fail.
    fn until_connects_fail(&mut self) {
        poll_until(&mut self.lab, WITHIN, "connections fail", |lab| {
            let target = lab.world().target();
            lab.world().client.connect(target, Duration::from_millis(100)).is_err()
        });
    }

    fn member(&self) -> (phalanx_linux::Netlink, u32) {
        let mut netlink = self.lab.world().members[0].netns.netlink().expect("netlink");
        let index = netlink.link("eth0").expect("eth0").index;
        (netlink, index)
    }

    fn backend(&self) -> IpAddr {
        self.lab.world().backends[0].v4
    }
}

#[test]
fn packets_follow_a_neighbour_to_its_new_mac_within_a_second() {
    let mut site = start();
    let host = site.lab.world().backends[0].netns.netlink().expect("netlink").link("eth0").expect("eth0");
    let new = Mac([2, 0xab, 0, 0, 0, 9]);
    site.lab.world().backends[0].netns.netlink().expect("netlink").set_mac(host.index, new).expect("set");
    // Negative control: nothing arrives while the neighbour entry has the old MAC address.
    let old = host.mac.expect("a MAC");
    let (mut netlink, index) = site.member();
    netlink.set_neighbour(index, site.backend(), old).expect("set");
    site.until_connects_fail();
    assert!(!site.connects_within(Duration::from_millis(500)));
    netlink.set_neighbour(index, site.backend(), new).expect("set");
    assert!(site.connects_within(WITHIN), "packets did not follow");
}

#[test]
fn packets_follow_a_route_away_and_back_within_a_second() {
    let mut site = start();
    let (mut netlink, index) = site.member();
    // A route through a gateway that does not exist.
    let nowhere = IpAddr::V4(Ipv4Addr::new(10, 0, 1, 250));
    let away = Route::new(site.backend(), 32, vec![NextHop::via(index, nowhere)]);
    netlink.set_neighbour(index, nowhere, Mac([2, 0xab, 0, 0, 0, 10])).expect("set");
    netlink.add_route(&away).expect("add");
    let start = Instant::now();
    site.until_connects_fail();
    println!("followed away after {:?}", start.elapsed());
    assert!(!site.connects_within(Duration::from_millis(500)));
    netlink.delete_route(&away).expect("delete");
    assert!(site.connects_within(WITHIN), "packets did not follow");
}
