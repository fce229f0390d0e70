//! Allowed sources: other clients' packets are dropped and counted, and health checks are exempt.

use std::io::{Read as _, Write as _};

use phalanx_integration::{SOON, Site, until};
use phalanx_lab::network::client_address;

use super::{Flows, SILENCE, UDP, Variant, backends_of, is_answered};

const FILTERED: u16 = 80;
const OPEN: u16 = 81;
const MEMBERS: u32 = 2;

test_variants!(only_allowed_sources_are_served);

fn services(site: &Site, allowed: &[&str]) -> String {
    let allowed = format!("allowed_sources = {allowed:?}");
    let check = "[service.health]\nkind = \"tcp\"\ninterval = \"200ms\"\ntimeout = \"10s\"";
    [
        site.service_on(0..1, "filtered", FILTERED, &format!("{allowed}\n{check}")),
        site.service_on(0..1, "filtered-udp", FILTERED, &format!("{allowed}\n{UDP}")),
        site.service_on(0..1, "open", OPEN, ""),
    ]
    .concat()
}

fn only_allowed_sources_are_served(variant: Variant) {
    let site = variant.site(MEMBERS, 1, &[FILTERED, OPEN]);
    // Two hosts in each of three subnets. The list has the first subnet, and one host of the second.
    let clients = site.add_clients(3, 2);
    let (allowed, refused) = clients.split_at(3);
    let subnet = format!("{}/{}", client_address(variant.ipv6, 1 << 8), if variant.ipv6 { 64 } else { 24 });
    let host = allowed[2].to_string();
    let total =
        |name, label| site.ids().map(|member| site.metric(member, name, label) as usize).sum::<usize>();
    let dropped = || total("phalanx_drops_total", "source_not_allowed");
    variant.deploy(&site, &services(&site, &[&subnet, &host]));

    until("health checks pass", || total("phalanx_health_checks_total", "good") >= 5 * MEMBERS as usize);
    assert_eq!(total("phalanx_health_checks_total", "bad"), 0);
    let flows = Flows::open(&site, allowed, FILTERED);
    assert_eq!(flows.backends(), [0; 3]);
    assert_eq!(backends_of(&site.connect_from(refused, OPEN)), [0; 3], "another service has no list");
    assert_eq!(dropped(), 0);

    assert!(!site.udp_flows_from(refused, FILTERED, SILENCE).iter().any(is_answered));
    until("the datagrams are counted", || dropped() >= refused.len());
    assert_eq!(dropped(), refused.len(), "each packet counts once");
    for client in refused {
        assert!(site.try_connect_from(*client, FILTERED, SILENCE).is_err(), "{client}");
    }
    until("the SYNs are counted", || dropped() >= 2 * refused.len());

    // The list also applies to open flows, which resume when it allows them again.
    variant.deploy(&site, &services(&site, &[&subnet]));
    let mut connection = &flows.tcp[2];
    connection.set_read_timeout(Some(SILENCE)).expect("a timeout");
    connection.write_all(&[0]).expect("write");
    assert!(connection.read(&mut [0]).is_err() && !is_answered(&flows.udp[2]));
    assert_eq!(backends_of(&flows.tcp[..2]), [0; 2]);
    variant.deploy(&site, &services(&site, &[&subnet, &host]));
    connection.set_read_timeout(Some(SOON)).expect("a timeout");
    connection.read_exact(&mut [0]).expect("the retransmission is answered");
    assert_eq!(flows.backends(), [0; 3]);
}
