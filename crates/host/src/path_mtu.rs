//! Path MTU discovery (RFC 1191, RFC 8201).
//!
//! [`probe`] lets the kernel discover a path's MTU. The kernel does not track the packets that the forwarder sends, so
//! [`icmp_error`] parses the ICMP errors about those, and [`cache`] stores the results. [`black_holes`] finds the paths
//! that send no errors.

pub mod black_holes;
pub mod cache;
mod clamp;
pub mod icmp_error;
mod ping;

use std::io;
use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use phalanx_linux::{int_option, set_option};

/// Probes are sent to the discard port (RFC 863), where they disturb no application.
const DISCARD: u16 = 9;

/// The time to wait for a router's "too big" error.
const WAIT: Duration = Duration::from_millis(300);

/// Returns the path MTU from `source` to `destination` in bytes, probed with a packet of `size` bytes that must not be
/// fragmented.
///
/// This cannot detect a router that silently drops oversized packets. The running daemon detects those: see
/// [`black_holes`].
pub fn probe(source: IpAddr, destination: IpAddr, size: u16) -> io::Result<u32> {
    let socket = UdpSocket::bind((source, 0))?;
    let (level, discover, mtu, headers) = if destination.is_ipv4() {
        (libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, libc::IP_MTU, 28)
    } else {
        (libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, libc::IPV6_MTU, 48)
    };
    set_option(&socket, level, discover, &libc::IP_PMTUDISC_DO)?;
    socket.connect((destination, DISCARD))?;
    let payload = vec![0; usize::from(size.saturating_sub(headers))];
    // The send fails at once if the local interface's MTU is too small. A router's ICMP error arrives a little later.
    let _ = socket.send(&payload);
    std::thread::sleep(WAIT);
    let _ = socket.send(&payload);
    let path = int_option(&socket, level, mtu)?;
    Ok(u32::try_from(path).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_fits_a_hand_off_and_mixed_families_fail() {
        let v4 = IpAddr::from([127, 0, 0, 1]);
        assert!(probe(v4, v4, 1600).unwrap() >= 1600);
        assert!(probe(v4, IpAddr::from([0, 0, 0, 0, 0, 0, 0, 1]), 1600).is_err());
    }
}
