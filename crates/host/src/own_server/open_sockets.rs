//! Finds the addresses on which this host has open TCP connections.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::net::IpAddr;

/// `TCP_TIME_WAIT`, `TCP_CLOSE` and `TCP_LISTEN` (include/net/tcp_states.h).
const NOT_OPEN: [&str; 3] = ["06", "07", "0A"];

pub(super) fn local_addresses() -> BTreeSet<IpAddr> {
    let files = ["/proc/net/tcp", "/proc/net/tcp6"].into_iter().filter_map(|path| File::open(path).ok());
    let lines = files.flat_map(|file| BufReader::new(file).lines().map_while(Result::ok));
    lines.filter_map(|line| local_address(&line)).collect()
}

/// Parses a line of an open connection. The kernel prints an address as 32-bit words in host order.
fn local_address(line: &str) -> Option<IpAddr> {
    let mut fields = line.split_whitespace();
    let (address, _) = fields.nth(1)?.split_once(':')?;
    fields.nth(1).filter(|state| !NOT_OPEN.contains(state))?;
    let word = |at| u32::from_str_radix(address.get(at..at + 8)?, 16).ok().map(u32::to_ne_bytes);
    let bytes = (0..address.len()).step_by(8).map(word).collect::<Option<Vec<_>>>()?.concat();
    let ipv6 = <[u8; 16]>::try_from(&bytes[..]).map(|bytes| IpAddr::from(bytes).to_canonical());
    ipv6.or_else(|_| <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from)).ok()
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn connection_counts_and_listener_does_not() {
        let address = IpAddr::from([127, 80, 1, 2]);
        let listener = TcpListener::bind((address, 0)).unwrap();
        assert!(!local_addresses().contains(&address));
        let _ends = (TcpStream::connect(listener.local_addr().unwrap()).unwrap(), listener.accept().unwrap());
        assert!(local_addresses().contains(&address));
    }
}
