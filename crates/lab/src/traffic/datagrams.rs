//! UDP traffic: a client sends one datagram from a new port, and repeats it until a server has echoed it.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::time::{Instant, timeout};

use super::client::NO_PROGRESS;
use super::server::describe;
use super::{Broken, ConnectionLedger, Kind};

/// A client repeats its request after this time, as a DNS resolver does.
const RETRY: Duration = Duration::from_secs(1);

pub(super) async fn echo(socket: UdpSocket) {
    let mut request = [0; size_of::<u64>()];
    loop {
        if let Ok((length, client)) = socket.recv_from(&mut request).await {
            // The client repeats its request if the reply is lost.
            let _ = socket.send_to(&request[..length], client).await;
        }
    }
}

pub(super) async fn exchange(id: u64, target: SocketAddr, ledger: Arc<ConnectionLedger>) {
    ledger.note_attempt();
    let start = Instant::now();
    let cause = match timeout(NO_PROGRESS, request(id, target)).await {
        Ok(Ok(source)) => {
            ledger.note_opened(id, Kind::Datagram, source, start.into_std(), start.elapsed());
            return ledger.note_completed(id);
        }
        Ok(Err(error)) => describe("datagram", &error),
        Err(_) => format!("datagram: no reply for {} s", NO_PROGRESS.as_secs()),
    };
    ledger.note_broken(Broken { since: Some(start.into_std()), ..Broken::new(id, cause, false, None) });
}

/// Returns the client's address once the reply has arrived.
async fn request(id: u64, target: SocketAddr) -> io::Result<SocketAddr> {
    let any: SocketAddr =
        if target.is_ipv6() { (Ipv6Addr::UNSPECIFIED, 0).into() } else { (Ipv4Addr::UNSPECIFIED, 0).into() };
    let socket = UdpSocket::bind(any).await?;
    socket.connect(target).await?;
    let mut reply = [0; size_of::<u64>()];
    loop {
        socket.send(&id.to_be_bytes()).await?;
        // The late reply to an earlier client of this port has another ID.
        if let Ok(received) = timeout(RETRY, socket.recv(&mut reply)).await
            && reply[..received?] == id.to_be_bytes()
        {
            return socket.local_addr();
        }
    }
}
