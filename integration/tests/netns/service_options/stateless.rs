//! A stateless UDP service: no records, no hand-offs, and a drain that takes effect at once.

use phalanx_integration::{udp_answers, until};

use super::{SILENCE, UDP, Variant};

const DNS: u16 = 53;

test_variants!(datagrams_are_hashed_where_they_enter);

fn datagrams_are_hashed_where_they_enter(variant: Variant) {
    let site = variant.site(3, 2, &[DNS]);
    let total = |name, label| site.ids().map(|member| site.metric(member, name, label)).sum::<f64>();
    let clients = site.add_clients(4, 8);
    variant.deploy(&site, &site.service("dns", DNS, &format!("{UDP}\nstateless = true")));
    let flows = site.udp_flows_from(&clients, DNS, SILENCE);

    let backends = udp_answers(&flows);
    assert!(backends.contains(&0) && backends.contains(&1), "{backends:?}");
    assert_eq!(udp_answers(&flows), backends);
    assert_eq!((total("phalanx_flows", "established"), total("phalanx_handoffs_total", "out")), (0.0, 0.0));
    assert!(site.run_ok(2, &["services"]).contains("stateless"));
    let [client, vip] =
        [flows[0].local_addr(), flows[0].peer_addr()].map(|end| end.expect("an address").to_string());
    assert!(
        site.run_ok(2, &["explain", "--protocol", "udp", &client, &vip]).contains("the service is stateless")
    );

    site.run_ok(1, &["drain", "dns", &site.backend_address(1)]);
    until("all datagrams reach the other backend", || {
        udp_answers(&flows).iter().all(|backend| *backend == 1)
    });

    // Negative control: an ordinary service records these flows and hands some off.
    variant.deploy(&site, &site.service("dns", DNS, UDP));
    until("the flows are recorded", || {
        udp_answers(&flows);
        total("phalanx_flows", "established") > 0.0 && total("phalanx_handoffs_total", "out") > 0.0
    });
    variant.deploy(&site, &site.service("dns", DNS, &format!("{UDP}\nstateless = true")));
    until("the records have expired", || total("phalanx_flows", "established") == 0.0);
}
