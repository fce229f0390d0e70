//! Checks on a client's link that no segment carries the bytes of another client.
//!
//! A client's kernel discards such a segment, because its sequence number is wrong, so only a packet socket sees it.

use std::io::Read as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use phalanx_lab::netns::Netns;
use socket2::{Domain, Protocol, Socket, Type};

const MARK: &[u8] = b"port:";
/// The length of one of the server's messages.
pub const MESSAGE_BYTES: usize = MARK.len() + 2;

/// The server's message for the client with this port.
pub(super) fn message_for(port: [u8; 2]) -> Vec<u8> {
    [MARK, &port].concat()
}

/// Counts until it is dropped.
#[derive(Debug)]
pub struct WireCheck(Arc<AtomicUsize>);

impl WireCheck {
    /// Captures the IPv4 packets that reach `client`.
    pub fn start(client: &Netns) -> Self {
        let ipv4 = Protocol::from(i32::from((libc::ETH_P_IP as u16).to_be()));
        let mut socket =
            client.enter(|| Socket::new(Domain::PACKET, Type::DGRAM, Some(ipv4))).unwrap().unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
        let count = Arc::new(AtomicUsize::new(0));
        let owner = Arc::downgrade(&count);
        thread::spawn(move || {
            let mut packet = [0; 160];
            while let Some(count) = owner.upgrade() {
                let length = socket.read(&mut packet).unwrap_or(0);
                if is_foreign(&packet[..length]) == Some(true) {
                    count.fetch_add(1, Ordering::Relaxed);
                }
            }
        });
        Self(count)
    }

    /// The number of segments with the message for another client.
    pub fn foreign_segments(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

/// Whether the message in an IPv4 packet names another port than its destination. `None` if it has no message.
fn is_foreign(packet: &[u8]) -> Option<bool> {
    let segment = packet.get(usize::from(packet.first()? & 15) * 4..)?;
    let payload = segment.get(usize::from(segment.get(12)? >> 4) * 4..)?;
    Some(payload.strip_prefix(MARK)?.get(..2)? != &segment[2..4])
}
