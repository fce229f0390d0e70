//! Services on a range of ports and on all ports. Each service uses one backend, whose answer therefore names the service.

use phalanx_integration::Site;

use super::{Flows, SILENCE, UDP, Variant, is_answered, kill_third_member};

const SINGLE: [u16; 1] = [80];
const RANGE: [u16; 3] = [20_000, 20_050, 20_100];
const OTHERS: [u16; 6] = [1, 79, 81, 19_999, 20_101, 65_535];
/// The name and the `port` of the services for those three groups.
const SERVICES: [(&str, &str); 3] = [("single", "80"), ("range", "\"20000-20100\""), ("rest", "\"all\"")];

test_variants!(most_specific_service_takes_the_port);

/// Returns the first of [`SERVICES`] for TCP and UDP. Each has all backends drained except its own from `backends`.
fn services(site: &Site, backends: &[usize]) -> String {
    let mut text = String::new();
    for ((name, port), used) in SERVICES.into_iter().zip(backends) {
        for (name, lines) in [(name.to_owned(), ""), (format!("{name}-udp"), UDP)] {
            text += &site.service_on(0..0, &name, port, lines);
            for (index, backend) in site.world.backends.iter().enumerate() {
                let address = backend.address(site.world.options.ipv6);
                text +=
                    &format!("[[service.backend]]\naddress = \"{address}\"\ndrain = {}\n", index != *used);
            }
        }
    }
    text
}

fn most_specific_service_takes_the_port(variant: Variant) {
    let groups = [&SINGLE[..], &RANGE, &OTHERS];
    let mut site = variant.site(3, 3, &groups.concat());
    let clients = site.add_clients(1, 6);
    let open = |site: &Site, backends: &[usize]| {
        let mut opened = Vec::new();
        for (ports, backend) in groups.iter().zip(backends) {
            opened
                .extend(ports.iter().map(|port| (*port, *backend as u8, Flows::open(site, &clients, *port))));
        }
        assert_reach_their_backends(&opened);
        opened
    };

    variant.deploy(&site, &services(&site, &[0, 1]));
    let first = open(&site, &[0, 1]);
    for port in [81, 19_999, 20_101] {
        assert!(site.try_connect_from(clients[0], port, SILENCE).is_err(), "port {port} has no service");
        assert!(
            !is_answered(&site.udp_flows_from(&clients[..1], port, SILENCE)[0]),
            "port {port} has no service"
        );
    }

    variant.deploy(&site, &services(&site, &[0, 1, 2]));
    let second = open(&site, &[0, 1, 2]);
    for (ports, (name, _)) in groups.iter().zip(SERVICES) {
        let (client, vip) = (std::net::SocketAddr::new(clients[0], 1234), site.vip(ports[ports.len() / 2]));
        let explained = site.run_ok(1, &["explain", &client.to_string(), &vip.to_string(), "--json"]);
        let explained: serde_json::Value = serde_json::from_str(&explained).expect("JSON");
        assert_eq!(explained["service"], name, "{vip}");
    }

    // From here on, the open flows depend on their records.
    variant.deploy(&site, &services(&site, &[1, 2, 0]));
    let third = open(&site, &[1, 2, 0]);
    kill_third_member(&mut site);
    [first, second, third].iter().for_each(|flows| assert_reach_their_backends(flows));
}

#[track_caller]
fn assert_reach_their_backends(flows: &[(u16, u8, Flows)]) {
    for (port, backend, flows) in flows {
        assert_eq!(flows.backends(), vec![*backend; flows.tcp.len()], "port {port}");
    }
}
