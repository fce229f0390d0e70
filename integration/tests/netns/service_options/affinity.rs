//! Client affinity: a client's backend depends on neither member, port nor protocol.

use std::collections::BTreeSet;

use phalanx_integration::Site;
use phalanx_lab::privilege::raise_file_limit;

use super::{Flows, UDP, Variant, backends_of, kill_third_member};

const SUBNETS: u16 = 20;
const HOSTS: u16 = 8;
const AFFINITY: &str = "affinity = \"client\"";
const HTTP: u16 = 80;
const HTTPS: u16 = 443;
const BY_PREFIX: u16 = 81;
const WITHOUT_AFFINITY: u16 = 82;

test_variants!(client_keeps_its_backend);

fn services(site: &Site, backends: usize) -> String {
    let prefix = if site.world.options.ipv6 { 64 } else { 24 };
    let service = |name, port: u16, lines: &str| site.service_on(0..backends, name, port, lines);
    [
        service("http", HTTP, AFFINITY),
        service("datagrams", HTTP, &format!("{AFFINITY}\n{UDP}")),
        service("https", HTTPS, AFFINITY),
        service("by-prefix", BY_PREFIX, &format!("{AFFINITY}\naffinity_prefix = {prefix}")),
        service("control", WITHOUT_AFFINITY, ""),
    ]
    .concat()
}

fn client_keeps_its_backend(variant: Variant) {
    raise_file_limit(4096).expect("enough files");
    let mut site = variant.site(3, 4, &[HTTP, HTTPS, BY_PREFIX, WITHOUT_AFFINITY]);
    let clients = site.add_clients(SUBNETS, HOSTS);
    let reached = |site: &Site, port| backends_of(&site.connect_from(&clients, port));
    variant.deploy(&site, &services(&site, 3));

    let early = Flows::open(&site, &clients, HTTP);
    let before = early.backends();
    assert_eq!(distinct(&before), 3, "clients are spread over the backends");
    for member in 1..=3 {
        site.route(&[member]);
        assert_eq!(reached(&site, HTTPS), before, "through member {member}");
    }
    site.route(&[1, 2, 3]);
    assert_ne!(reached(&site, WITHOUT_AFFINITY), reached(&site, WITHOUT_AFFINITY));

    let splits_a_subnet = |backends: &[u8]| backends.chunks(HOSTS.into()).any(|subnet| distinct(subnet) > 1);
    let by_prefix = reached(&site, BY_PREFIX);
    assert!(!splits_a_subnet(&by_prefix) && distinct(&by_prefix) == 3, "{by_prefix:?}");
    assert!(splits_a_subnet(&before), "without a prefix, each address counts");

    variant.deploy(&site, &services(&site, 4));
    let late = Flows::open(&site, &clients, HTTP);
    let after = late.backends();
    let moved: Vec<u8> =
        before.iter().zip(&after).filter(|(old, new)| old != new).map(|(_, new)| *new).collect();
    assert!(moved.iter().all(|backend| *backend == 3), "clients move only to the new backend: {moved:?}");
    // A quarter of 160 clients, within three standard deviations.
    assert!((24..=56).contains(&moved.len()), "{} clients moved", moved.len());
    assert_eq!(early.backends(), before, "open flows stay");

    kill_third_member(&mut site);
    assert_eq!(reached(&site, HTTPS), after);
    assert_eq!(Flows::open(&site, &clients, HTTP).backends(), after);
    assert_eq!((early.backends(), late.backends()), (before, after));
}

fn distinct(backends: &[u8]) -> usize {
    backends.iter().collect::<BTreeSet<_>>().len()
}
