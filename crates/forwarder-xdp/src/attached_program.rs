//! Finds out which XDP program is attached to an interface, and in which mode.

use std::io;
use std::os::fd::AsRawFd as _;
use std::time::{Duration, Instant};

use aya::programs::loaded_programs;
use socket2::{Domain, Protocol, Socket, Type};

use crate::abi::ENTRY;
use crate::link::Mode;

/// The time to wait for a link that was just closed. The kernel detaches it asynchronously.
const GRACE: Duration = Duration::from_millis(500);

/// `IFLA_XDP` and its nested attributes (`include/uapi/linux/if_link.h`).
const IFLA_XDP: u16 = 43;
const PROGRAM_IDS: std::ops::RangeInclusive<u16> = 4..=7;
const ATTACHED: u16 = 2;
/// `XDP_ATTACHED_SKB`: generic mode.
const ATTACHED_SKB: u8 = 2;
/// The sizes of `struct nlmsghdr`, `struct ifinfomsg` and `struct rtattr`, in bytes.
const HEADER: usize = 16;
const LINK: usize = 16;
const ATTRIBUTE: usize = 4;

/// Describes the program that is attached to an interface of the calling thread's namespace, if there is one.
pub(crate) fn of(index: u32) -> Option<String> {
    let start = Instant::now();
    loop {
        let id = program_id(index).ok().flatten()?;
        let name = name(id);
        if name.as_deref() != Some(ENTRY) || start.elapsed() > GRACE {
            let name = name.unwrap_or_else(|| "without a name".to_owned());
            return Some(format!("program {name}, id {id}"));
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn name(id: u32) -> Option<String> {
    let program = loaded_programs().filter_map(Result::ok).find(|program| program.id() == id)?;
    program.name_as_str().filter(|name| !name.is_empty()).map(str::to_owned)
}

/// Returns the id of the XDP program that is attached to an interface of the calling thread's namespace, if there is
/// one. The program need not belong to Phalanx.
pub fn program_id(index: u32) -> io::Result<Option<u32>> {
    let found = attributes_of_xdp(index)?;
    let ids = found.iter().filter(|(kind, _)| PROGRAM_IDS.contains(kind));
    Ok(ids.filter_map(|(_, value)| value.first_chunk()).map(|id| u32::from_ne_bytes(*id)).find(|id| *id != 0))
}

/// Returns the mode of the program that is attached to an interface.
pub(crate) fn mode(index: u32) -> io::Result<Mode> {
    let found = attributes_of_xdp(index)?;
    let is_generic =
        found.iter().any(|(kind, value)| *kind == ATTACHED && value.first() == Some(&ATTACHED_SKB));
    Ok(if is_generic { Mode::Generic } else { Mode::Native })
}

/// Queries rtnetlink for the attributes nested in an interface's `IFLA_XDP`.
fn attributes_of_xdp(index: u32) -> io::Result<Vec<(u16, Vec<u8>)>> {
    let socket =
        Socket::new(Domain::from(libc::AF_NETLINK), Type::RAW, Some(Protocol::from(libc::NETLINK_ROUTE)))?;
    socket.set_read_timeout(Some(Duration::from_secs(1)))?;
    let mut request = Vec::with_capacity(HEADER + LINK);
    request.extend_from_slice(&((HEADER + LINK) as u32).to_ne_bytes());
    request.extend_from_slice(&libc::RTM_GETLINK.to_ne_bytes());
    request.extend_from_slice(&(libc::NLM_F_REQUEST as u16).to_ne_bytes());
    request.extend_from_slice(&[0; 8]);
    // `struct ifinfomsg`: the family and type are ignored, and the index follows them.
    request.extend_from_slice(&[0; 4]);
    request.extend_from_slice(&index.to_ne_bytes());
    request.extend_from_slice(&[0; 8]);
    socket.send(&request)?;
    let mut reply = vec![0_u8; 32 << 10];
    // SAFETY: the buffer outlives the call, and the length passed is its own.
    let length = unsafe { libc::recv(socket.as_raw_fd(), reply.as_mut_ptr().cast(), reply.len(), 0) };
    if length < 0 {
        return Err(io::Error::last_os_error());
    }
    reply.truncate(length.unsigned_abs());
    let kind = reply.get(4..6).and_then(|bytes| bytes.try_into().ok()).map(u16::from_ne_bytes);
    if kind != Some(libc::RTM_NEWLINK) {
        return Ok(Vec::new());
    }
    let link = attributes(reply.get(HEADER + LINK..).unwrap_or_default());
    let xdp = link.into_iter().find(|(kind, _)| *kind == IFLA_XDP);
    let found = xdp.map(|(_, value)| attributes(value)).unwrap_or_default();
    Ok(found.into_iter().map(|(kind, value)| (kind, value.to_vec())).collect())
}

/// Parses a list of `struct rtattr` into types, without their flags, and values.
fn attributes(mut bytes: &[u8]) -> Vec<(u16, &[u8])> {
    let mut found = Vec::new();
    while let Some((head, _)) = bytes.split_first_chunk::<ATTRIBUTE>() {
        let [l0, l1, k0, k1] = *head;
        let length = usize::from(u16::from_ne_bytes([l0, l1]));
        let Some(value) = bytes.get(ATTRIBUTE..length) else { break };
        found.push((u16::from_ne_bytes([k0, k1]) & 0x3fff, value));
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attribute_parsing_stops_at_invalid_length() {
        let bytes = [5_u16.to_ne_bytes(), 1_u16.to_ne_bytes()].concat();
        let bytes = [bytes, vec![7, 0, 0, 0], [9_u16.to_ne_bytes(), 2_u16.to_ne_bytes()].concat()].concat();
        assert_eq!(attributes(&bytes), [(1, &[7][..])]);
        assert_eq!(attributes(&[0, 0, 0, 0]), []);
    }
}
