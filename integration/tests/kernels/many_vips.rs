//! A thousand VIPs, at start and by reload, with the `net.core.optmem_max` that kernels before Linux 6.8 have by default.

use std::net::{Ipv4Addr, Ipv6Addr};

use crate::network_fixture::{GuestSite, MEMBER, NEIGHBOUR4, NEIGHBOUR6, unchecked_service, within};
use crate::reload::{Optmem, assert_kernel_receives, assert_served, reload, route_test_prefixes};

const VIPS: u32 = 1000;
const OPTMEM: u32 = 20_480;

#[test]
fn rawsock_serves_a_thousand_vips() {
    serve_a_thousand_vips("rawsock");
}

#[test]
fn xdp_serves_a_thousand_vips() {
    serve_a_thousand_vips("xdp");
}

fn serve_a_thousand_vips(forwarder: &str) {
    let site = GuestSite::with_veth();
    let _optmem = Optmem::set(&site.member, OPTMEM);
    route_test_prefixes(&site);
    let head = site.config(MEMBER, forwarder, &["eth0"], "");
    // This service has two backends, so XDP gives it a slot table block of its own, which has to survive the table's growth.
    site.neighbour.ip("address add 10.9.1.22/24 dev eth0");
    let first = unchecked_service("198.19.255.1", &[NEIGHBOUR4, "10.9.1.22"]);
    let config = |vips: &[String]| head.clone() + &first + &services(vips);
    let check = |vips: &[String]| {
        for vip in vips.iter().step_by(37).chain(vips.last()) {
            assert_served(&site, vip);
        }
        assert_served(&site, "198.19.255.1");
        // These addresses lie between VIPs, so the forwarder must leave them to the kernel.
        assert_kernel_receives(&site, &ipv4(VIPS));
        assert_kernel_receives(&site, &ipv6(VIPS));
    };
    let only4: Vec<String> = (0..VIPS).map(ipv4).collect();
    let only6: Vec<String> = (0..VIPS).map(ipv6).collect();
    let mixed: Vec<String> = (0..VIPS / 2).flat_map(|number| [ipv4(number), ipv6(number)]).collect();

    let mut member = site.start(&site.member, &config(&[]));
    for (vips, absent) in [(&only4, &only6[0]), (&only6, &only4[0]), (&mixed, &only6[999])] {
        assert!(reload(&member, &config(vips)), "the reload is refused");
        check(vips);
        assert_kernel_receives(&site, absent);
    }

    member.process.leave().expect("stop the member");
    within(120, "the member has left", || member.log().contains("dropping VIP traffic"));
    drop(member);
    let _member = site.start(&site.member, &config(&mixed));
    check(&mixed);
}

#[test]
fn answer_arp_joins_the_groups_of_a_thousand_ipv6_vips() {
    let site = GuestSite::with_veth();
    let _optmem = Optmem::set(&site.member, OPTMEM);
    site.neighbour.ip("route add local fd09:1::1:0/112 dev lo\nroute add local 10.9.1.128/25 dev lo");
    let vips6 = (0..VIPS).map(|number| format!("fd09:1::1:{number:x}"));
    let vips: Vec<String> = vips6.chain((130..230).map(|host| format!("10.9.1.{host}"))).collect();
    let head = site.config(&format!("{MEMBER}\nanswer_arp = true"), "rawsock", &["eth0"], "");
    let groups = || {
        let read = || std::fs::read_to_string("/proc/thread-self/net/igmp6");
        let table = site.member.netns.enter(read).expect("enter the namespace").expect("read the groups");
        table.matches("ff0200000000000000000001ff01").count()
    };

    let member = site.start(&site.member, &(head.clone() + &services(&vips)));
    within(60, "all groups are joined", || groups() >= VIPS as usize);
    for vip in [&vips[0], &vips[999], &vips[1099]] {
        within(30, &format!("a connection to {vip}"), || site.client.upload(vip, 1, 2).is_ok());
    }
    assert!(reload(&member, &(head + &services(&vips[..10]))));
    within(60, "the groups of removed VIPs are left", || (10..20).contains(&groups()));
}

/// Scattered over 198.18.0.0/16, so that the VIPs do not merge into a few ranges.
fn ipv4(number: u32) -> String {
    Ipv4Addr::from_bits(0xc612_0001 + number * 40_502 % 0x1_0000).to_string()
}

/// Scattered over 2001:db8::/32, and different in each of the other three words.
fn ipv6(number: u32) -> String {
    let scattered = u128::from(number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835) >> 32;
    Ipv6Addr::from_bits(0x2001_0db8 << 96 | scattered).to_string()
}

fn services(vips: &[String]) -> String {
    vips.iter()
        .map(|vip| unchecked_service(vip, &[if vip.contains(':') { NEIGHBOUR6 } else { NEIGHBOUR4 }]))
        .collect()
}
