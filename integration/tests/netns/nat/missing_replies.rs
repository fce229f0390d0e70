//! A UDP service whose replies pass no member is a problem, unless it is not meant to reply.

use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use phalanx_integration::network::Family;
use phalanx_integration::{SOON, ip, text, within};

use super::translation::udp_socket;
use super::{NatSite, service};

const ECHO: u16 = 7;
const SYSLOG: u16 = 514;
const CODE: &str = "service_replies_missing";

/// The time in which members would report missing replies, with a margin.
const QUIET: Duration = Duration::from_secs(13);

fn udp_service(port: u16, check: &str) -> String {
    let lines = format!("protocol = 'udp'\nhealth = {{ kind = 'udp'{check} }}");
    service(Family::V4, port, &lines, &[SocketAddr::new(Family::V4.near(), port)])
}

#[test]
fn unanswered_service_is_a_problem_but_a_one_way_service_is_not() {
    let family = Family::V4;
    let mut site = NatSite::new();
    let _collector = udp_socket(&site.network.near, family.near(), SYSLOG);
    let echo = udp_socket(&site.network.near, family.near(), ECHO);
    echo.set_read_timeout(Some(SOON)).unwrap();
    // The thread ends when its socket's read times out.
    std::thread::spawn(move || {
        let mut buffer = [0; 16];
        while let Ok((length, client)) = echo.recv_from(&mut buffer) {
            let _ = echo.send_to(&buffer[..length], client);
        }
    });
    site.start("", &(udp_service(ECHO, ", send = 'ping', expect = 'ping'") + &udp_service(SYSLOG, "")));
    site.until_healthy(2);
    site.split_directions(family);

    // Each call has new flows, so both members forward requests, while only one has the replies.
    let send = |port: u16| -> UdpSocket {
        let socket = udp_socket(&site.network.client, family.client(), 0);
        socket.send_to(b"ping", (family.vip(), port)).unwrap();
        socket
    };
    let send_until = |what: &str, done: &dyn Fn() -> bool| {
        within(SOON, Duration::from_millis(100), what, || {
            send(ECHO);
            send(SYSLOG);
            done()
        });
    };
    let is_reported = || site.problem_codes().contains(CODE);

    let began = Instant::now();
    send_until("members have had time for a false alarm", &|| {
        assert!(!is_reported());
        began.elapsed() > QUIET
    });
    assert_eq!(send(ECHO).recv(&mut [0; 16]).unwrap(), 4);

    let route = format!("{} via {}", family.subnet(0), family.address(2, 99));
    ip(&site.network.near, &format!("route add {route}"));
    send_until("the missing replies are reported", &is_reported);
    let doctor = site.phalanx(1, &["doctor", "--json"]);
    let report = text(&doctor.stdout);
    assert!(!doctor.status.success() && report.contains("to service port7-v4, but no reply"), "{doctor:?}");
    assert!(!report.contains("to service port514-v4"), "{report}");

    ip(&site.network.near, &format!("route delete {route}"));
    send_until("the problem ends", &|| !is_reported());
}
