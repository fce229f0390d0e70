//! What the pods of the Kubernetes tests run: the lab's server, and a server that reports who reached whom.
//!
//! Without `POD_IP` it only waits, as a pod's sandbox. As process 1 it ignores SIGTERM, so it serves until it is killed.

use std::io::Write as _;
use std::net::{Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::thread;

use anyhow::Result;
use phalanx_integration::kubernetes::{ECHO_PORT, TRAFFIC_PORT, pod_number};
use phalanx_lab::traffic::LabTraffic;

fn main() -> Result<()> {
    let Ok(address) = std::env::var("POD_IP") else {
        loop {
            thread::park();
        }
    };
    let (number, any) = (pod_number(address.parse()?), Ipv6Addr::UNSPECIFIED);
    let listener = TcpListener::bind((any, TRAFFIC_PORT))?;
    socket2::SockRef::from(&listener).listen(1024)?;
    listener.set_nonblocking(true)?;
    let _traffic = LabTraffic::new(vec![(number, listener)])?;

    // The client notices a reply that could not be sent.
    let reply = move |client: SocketAddr| format!("{number} {}", client.ip().to_canonical());
    let (tcp, udp) = (TcpListener::bind((any, ECHO_PORT))?, UdpSocket::bind((any, ECHO_PORT))?);
    thread::spawn(move || {
        while let Ok((_, client)) = udp.recv_from(&mut [0; 1]) {
            let _ = udp.send_to(reply(client).as_bytes(), client);
        }
    });
    loop {
        if let Ok((mut stream, client)) = tcp.accept() {
            let _ = stream.write_all(reply(client).as_bytes());
        }
    }
}
