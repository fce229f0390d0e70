//! Compares the members' traffic counters with what a client sent.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::thread::sleep;
use std::time::Duration;

use phalanx_integration::{SOON, poll_until, site, start_members};
use phalanx_lab::{Lab, LabOptions, metrics};
use serde_json::Value;

/// The port of a second service, which has the same backends.
const OTHER: u16 = 443;
/// The size in bytes of the IPv4 and UDP headers.
const HEADERS: u64 = 20 + 8;

/// The pause between sockets. The test interfaces queue only 256 frames and drop the rest.
const PAUSE: Duration = Duration::from_millis(5);

/// Sends `each` datagrams of `length` bytes from each of `sockets` sockets. Returns the packets, bytes and connections
/// sent.
fn send(lab: &Lab, to: SocketAddr, sockets: u64, each: u64, length: usize) -> [u64; 3] {
    let send = move || {
        // Open all sockets at once. A closed socket's port could be reused, and would count as the same connection.
        let open = |_| UdpSocket::bind((IpAddr::from([0; 4]), 0)).expect("a socket");
        let sockets: Vec<UdpSocket> = (0..sockets).map(open).collect();
        for socket in &sockets {
            for _ in 0..each {
                // No server listens, so a send can fail with the ICMP error of the previous datagram.
                while socket.send_to(&vec![7; length], to).is_err() {}
            }
            sleep(PAUSE);
        }
    };
    lab.world().client.enter(send).expect("the client's host");
    let packets = sockets * each;
    [packets, packets * (HEADERS + length as u64), sockets]
}

/// Returns a service's counters summed over all members, from three sources: the service, its backends, and the
/// metrics.
fn counted(lab: &Lab, service: &str) -> [[u64; 3]; 3] {
    let names = ["packets", "bytes", "connections"];
    let mut sums = [[0; 3]; 3];
    for member in &lab.world().members {
        let json: Value = metrics::ask(&member.netns, "/v1/services").expect("an answer");
        let services = json["services"].as_array().expect("services");
        let service_json = services.iter().find(|json| json["name"] == service).expect("the service");
        let backends = service_json["backends"].as_array().expect("backends");
        let (_, text) = metrics::get(&member.netns, "/metrics").expect("metrics");
        for (place, name) in names.into_iter().enumerate() {
            let number = |json: &Value| json["traffic"][name].as_u64().expect("a number");
            sums[0][place] += number(service_json);
            sums[1][place] += backends.iter().map(number).sum::<u64>();
            let start = format!("phalanx_backend_{name}_total{{service=\"{service}\"");
            let samples = metrics::samples(&text).filter(|(sample, _)| sample.starts_with(&start));
            sums[2][place] += samples.map(|(_, value)| value as u64).sum::<u64>();
        }
    }
    sums
}

#[test]
fn services_that_share_backends_are_counted_apart() {
    // The lab appends its backends at the end of the file, so they belong to the service added here.
    let web = [101, 102].map(|host| format!("[[service.backend]]\naddress = \"10.0.1.{host}\"\n")).concat();
    let other =
        "[[service]]\nname = \"other\"\naddress = \"192.0.2.1\"\nprotocol = \"udp\"\nmethod = \"l2\"\n";
    let mut lab = Lab::new(LabOptions {
        members: 3,
        backends: 2,
        traffic: false,
        udp: true,
        service_lines: format!("{web}{other}port = {OTHER}"),
        ..site(0, &[])
    })
    .expect("a site");
    start_members(&mut lab);
    poll_until(&mut lab, SOON, "all serve", |lab| {
        let ready = |netns| metrics::get(netns, "/healthz").is_ok_and(|(status, _)| status == 200);
        lab.world().members.iter().all(|member| ready(&member.netns))
    });
    let target = lab.world().target();
    let web = send(&lab, target, 40, 25, 100);
    let other = send(&lab, SocketAddr::new(target.ip(), OTHER), 30, 20, 700);
    poll_until(&mut lab, SOON, "all is counted", |lab| {
        counted(lab, "web")[0][0] >= web[0] && counted(lab, "other")[0][0] >= other[0]
    });
    assert_eq!(counted(&lab, "web"), [web; 3]);
    assert_eq!(counted(&lab, "other"), [other; 3]);
}
