//! Finds the largest TCP segment that a server is sent, after any router on the path has clamped the MSS of its SYN-ACK.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd as _;
use std::time::Duration;

use tokio::net::{TcpSocket, TcpStream};

/// The time limit for the handshake, which covers one lost SYN.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The offsets of `tcpi_options` and `tcpi_snd_mss` in `struct tcp_info` (include/uapi/linux/tcp.h).
const OPTIONS: usize = 5;
const SEND_MSS: usize = 16;
const TCPI_OPT_TIMESTAMPS: u8 = 1;

/// The bytes that timestamps take of each segment (RFC 7323 §3.2), which the kernel has subtracted from the MSS.
const TIMESTAMP_BYTES: u32 = 12;

/// Opens a connection, sends nothing, and returns its MSS.
pub(super) async fn negotiated_mss(source: IpAddr, server: SocketAddr) -> io::Result<u32> {
    let socket = if server.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.bind((source, 0).into())?;
    mss_of(&tokio::time::timeout(TIMEOUT, socket.connect(server)).await??)
}

fn mss_of(stream: &TcpStream) -> io::Result<u32> {
    let mut info = [0_u8; SEND_MSS + size_of::<u32>()];
    let mut length = info.len() as libc::socklen_t;
    // SAFETY: the descriptor is open for as long as `stream` is borrowed, and the kernel writes at most `length` bytes to `info`.
    let status = unsafe {
        libc::getsockopt(
            stream.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            info.as_mut_ptr().cast(),
            &raw mut length,
        )
    };
    if status != 0 {
        return Err(io::Error::last_os_error());
    }
    let [.., a, b, c, d] = info;
    let timestamps = if info[OPTIONS] & TCPI_OPT_TIMESTAMPS == 0 { 0 } else { TIMESTAMP_BYTES };
    Ok(u32::from_ne_bytes([a, b, c, d]) + timestamps)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn mss_is_that_of_the_syn_ack() {
        let socket = TcpSocket::new_v4().unwrap();
        phalanx_linux::set_option(&socket, libc::IPPROTO_TCP, libc::TCP_MAXSEG, &1300).unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let listener = socket.listen(1).unwrap();
        let server = listener.local_addr().unwrap();
        assert_eq!(negotiated_mss(server.ip(), server).await.unwrap(), 1300);
    }
}
