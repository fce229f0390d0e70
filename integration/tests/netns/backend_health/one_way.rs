//! A service whose servers never reply, such as syslog, and whose check must therefore accept silence.

use std::net::UdpSocket;

use phalanx_integration::{Site, ip, until};
use phalanx_lab::network::INTERFACE;

const PORT: u16 = 514;

#[test]
fn collector_is_unhealthy_while_its_host_does_not_answer_arp() {
    let mut site = Site::builder(1).build();
    let vip = site.vip(PORT);
    let _collectors = [0, 1].map(|backend| {
        site.world.backends[backend].netns.enter(|| UdpSocket::bind(vip)).expect("enter").expect("bind")
    });
    let lines = "protocol = 'udp'\nhealth = { kind = 'udp', interval = '200ms', timeout = '200ms' }";
    site.start(&site.service("syslog", PORT, lines));
    site.until_health(1, 0, ["healthy", "healthy"]);

    let collector = &site.world.backends[0].netns;
    ip(collector, &format!("link set {INTERFACE} down"));
    // The kernel would trust its entry for up to a minute.
    ip(&site.host(1).netns, &format!("neighbour flush to {}", site.backend_address(1)));
    site.until_health(1, 0, ["unhealthy", "healthy"]);
    until("the problem names the cause", || {
        site.ask(1, "/v1/problems").to_string().contains("the host does not answer ARP or NDP")
    });

    ip(collector, &format!("link set {INTERFACE} up"));
    site.until_health(1, 0, ["healthy", "healthy"]);
}
