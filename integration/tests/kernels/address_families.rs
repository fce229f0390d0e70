//! Tunnels whose outer header is of either family, whichever `member.address` has, into the kernel's own tunnel devices.
//!
//! `backend_setup.rs` runs raw sockets on an IPv4 `member.address` and XDP on an IPv6 one. This file runs the other two pairs.

use crate::backend_setup::{COMBINATIONS, backend_setup, harden, route_vip};
use crate::network_fixture::{GuestSite, service, within};

/// Runs the eight tunnel combinations to a backend behind the router, and the same to the member's own server.
fn uploads_and_health_checks_pass(kind: &str, member_address: &str) {
    let site = GuestSite::with_veth();
    let _server = site.member.serve();
    harden(&site.member);
    let (mut services, mut all_vips) = (String::new(), Vec::new());
    for method in ["ipip", "gue"] {
        let (mut remote_vips, mut own_vips) = (Vec::new(), Vec::new());
        for (_, vip, backend) in COMBINATIONS.into_iter().filter(|one| one.0 == method) {
            let own_vip = format!("{vip}0");
            let own_address = if backend.contains(':') { "fd09:1::11" } else { "10.9.1.11" };
            services += &(service(vip, method, &[backend]) + &service(&own_vip, method, &[own_address]));
            remote_vips.push(vip.to_owned());
            own_vips.push(own_vip);
        }
        backend_setup(&site.backend, &format!("--vip {} --method {method}", remote_vips.join(",")), 0);
        backend_setup(&site.member, &format!("--vip {} --method {method} --member", own_vips.join(",")), 0);
        all_vips.extend(remote_vips.into_iter().chain(own_vips));
    }
    let config = site.config(&format!("id = 1\naddress = \"{member_address}\""), kind, &["eth0"], &services);
    let member = site.start(&site.member, &config);
    for vip in &all_vips {
        route_vip(&site, vip, 11);
        site.client.upload(vip, 100_000, 20).unwrap_or_else(|error| panic!("upload to {vip}: {error}"));
    }
    // A backend counts as healthy until checks fail, so only a passed check is evidence.
    within(20, "every backend passes a health check", || {
        let metrics = member.get("/metrics").map(|(_, body)| body).unwrap_or_default();
        let passed = metrics.lines().filter(|line| {
            line.starts_with("phalanx_health_checks_total")
                && line.contains("\"good\"")
                && !line.ends_with(" 0")
        });
        passed.count() == all_vips.len()
    });
}

#[test]
fn rawsock_member_with_ipv6_address_reaches_both_families() {
    uploads_and_health_checks_pass("rawsock", "fd09:1::11");
}

#[test]
fn xdp_member_with_ipv4_address_reaches_both_families() {
    uploads_and_health_checks_pass("xdp", "10.9.1.11");
}
