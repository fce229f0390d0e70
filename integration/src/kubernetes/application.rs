//! What every pod except a member's runs: the lab's server, and a server that reports who reached whom.

use std::io::Write as _;
use std::net::{Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use phalanx::lab::traffic::Traffic;

use super::Host;
use super::worker::Worker;
use crate::ip;

/// The port of the lab's server, which names the pod by its number.
pub const TRAFFIC_PORT: u16 = 8080;
/// The port that answers each TCP connection and UDP datagram with the pod's number and the client's address.
pub const ECHO_PORT: u16 = 8081;

/// The servers of one pod. Dropping them closes their connections and removes the pod's interface.
pub(super) struct Application {
    pub(super) host: Host,
    servers: Option<(Traffic, Worker)>,
}

impl Application {
    pub(super) fn start(host: Host, number: u32) -> Self {
        let any = |port| SocketAddr::from((Ipv6Addr::UNSPECIFIED, port));
        let traffic =
            Traffic::new(vec![(number, host.netns.listen(any(TRAFFIC_PORT), 1024).unwrap())]).unwrap();
        let tcp = host.netns.listen(any(ECHO_PORT), 128).unwrap();
        let udp = host.netns.enter(|| UdpSocket::bind(any(ECHO_PORT))).unwrap().unwrap();
        udp.set_nonblocking(true).unwrap();
        let reply = move |client: SocketAddr| format!("{number} {}", client.ip().to_canonical());
        let echo = Worker::spawn(move |stop| {
            // The client notices a reply that could not be sent.
            while stop.pause(Duration::from_millis(20)) {
                while let Ok((mut stream, client)) = tcp.accept() {
                    let _ = stream.write_all(reply(client).as_bytes());
                }
                while let Ok((_, client)) = udp.recv_from(&mut [0; 1]) {
                    let _ = udp.send_to(reply(client).as_bytes(), client);
                }
            }
        });
        Self { host, servers: Some((traffic, echo)) }
    }
}

impl Drop for Application {
    fn drop(&mut self) {
        if let Some((traffic, _echo)) = self.servers.take() {
            traffic.join().unwrap();
        }
        // A runtime also needs a moment to remove the network, in which the closed sockets send their last packets.
        std::thread::sleep(Duration::from_secs(1));
        ip(&self.host.netns, "link delete eth0");
    }
}
