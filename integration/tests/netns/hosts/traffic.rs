//! What members say they forward, held against what a client sent.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::thread::sleep;
use std::time::Duration;

use phalanx::config::ForwarderKind;
use phalanx::lab::{Lab, LabOptions, metrics};
use phalanx_integration::{SOON, poll_until, site};
use serde_json::Value;

/// The service beside the lab's, with the same backends.
const OTHER: u16 = 443;
/// Headers of IPv4 and UDP.
const HEADERS: u64 = 20 + 8;

/// Between the datagrams of two sockets: interfaces of a test hold 256 frames, and lose what is more.
const PAUSE: Duration = Duration::from_millis(5);

/// Sends `each` datagrams of `length` bytes from each of `sockets` sockets; packets, bytes and connections.
fn send(lab: &Lab, to: SocketAddr, sockets: u64, each: u64, length: usize) -> [u64; 3] {
    let send = move || {
        // All are open at once: a port that was closed may be given again, and would be the same connection.
        let open = |_| UdpSocket::bind((IpAddr::from([0; 4]), 0)).expect("a socket");
        let sockets: Vec<UdpSocket> = (0..sockets).map(open).collect();
        for socket in &sockets {
            for _ in 0..each {
                // That nobody listens comes back as an error of the next one.
                while socket.send_to(&vec![7; length], to).is_err() {}
            }
            sleep(PAUSE);
        }
    };
    lab.world().client.enter(send).expect("the client's host");
    let packets = sockets * each;
    [packets, packets * (HEADERS + length as u64), sockets]
}

/// What the members forwarded for a service, all together: as the service's, as the sum of its backends, and as metrics.
fn counted(lab: &Lab, service: &str) -> [[u64; 3]; 3] {
    let names = ["packets", "bytes", "connections"];
    let mut sums = [[0; 3]; 3];
    for member in &lab.world().members {
        let said: Value = metrics::ask(&member.netns, "/v1/services").expect("an answer");
        let services = said["services"].as_array().expect("services");
        let service_said = services.iter().find(|said| said["name"] == service).expect("the service");
        let backends = service_said["backends"].as_array().expect("backends");
        let (_, text) = metrics::get(&member.netns, "/metrics").expect("metrics");
        for (place, name) in names.into_iter().enumerate() {
            let number = |said: &Value| said["traffic"][name].as_u64().expect("a number");
            sums[0][place] += number(service_said);
            sums[1][place] += backends.iter().map(number).sum::<u64>();
            let start = format!("phalanx_backend_{name}_total{{service=\"{service}\"");
            let samples = metrics::samples(&text).filter(|(sample, _)| sample.starts_with(&start));
            sums[2][place] += samples.map(|(_, value)| value as u64).sum::<u64>();
        }
    }
    sums
}

fn services_that_share_backends_are_counted_apart(forwarder: ForwarderKind) {
    // The lab writes its backends last, so they are those of the service that is added here.
    let web = [101, 102].map(|host| format!("[[service.backend]]\naddress = \"10.0.1.{host}\"\n")).concat();
    let other =
        "[[service]]\nname = \"other\"\naddress = \"192.0.2.1\"\nprotocol = \"udp\"\nmethod = \"l2\"\n";
    let mut lab = Lab::new(LabOptions {
        members: 3,
        backends: 2,
        traffic: false,
        udp: true,
        forwarder,
        forwarder_lines: "max_flows = 65536".to_owned(),
        service_lines: format!("{web}{other}port = {OTHER}"),
        ..site(0, &[])
    })
    .expect("a site");
    lab.start_members().expect("a cluster");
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

#[test]
fn with_raw_sockets_services_that_share_backends_are_counted_apart_as_the_client_sent() {
    services_that_share_backends_are_counted_apart(ForwarderKind::Rawsock);
}

#[test]
fn with_xdp_services_that_share_backends_are_counted_apart_as_the_client_sent() {
    services_that_share_backends_are_counted_apart(ForwarderKind::Xdp);
}
