//! Queries the XDP features of interfaces through the generic netlink family `netdev` (Linux 6.3 and later).

use std::collections::HashMap;
use std::io;

use netlink_packet_core::{
    NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkDeserializable, NetlinkHeader, NetlinkMessage,
    NetlinkPayload, NetlinkSerializable, NlasIterator,
};
use netlink_sys::{Socket, SocketAddr, protocols::NETLINK_GENERIC};

use crate::rtnetlink::socket::{HEADER_BYTES, RECEIVE_BYTES, REPLY_TIMEOUT, set_receive_timeout};
use crate::{Error, Result};

/// The control family, which resolves family names to numbers: `GENL_ID_CTRL`, `CTRL_CMD_GETFAMILY`,
/// `CTRL_ATTR_FAMILY_ID` and `CTRL_ATTR_FAMILY_NAME` in include/uapi/linux/genetlink.h.
const CONTROL: u16 = 16;
const GET_FAMILY: u8 = 3;
const FAMILY_ID: u16 = 1;
const FAMILY_NAME: u16 = 2;
/// `NETDEV_CMD_DEV_GET`, `NETDEV_A_DEV_IFINDEX`, `NETDEV_A_DEV_XDP_FEATURES` and `NETDEV_XDP_ACT_NDO_XMIT`, include/uapi/linux/netdev.h.
const GET_DEVICE: u8 = 1;
const INDEX: u16 = 1;
const XDP_FEATURES: u16 = 3;
const NDO_XMIT: u64 = 4;
/// Size of `struct genlmsghdr`: command, version, two reserved bytes.
const COMMAND_BYTES: usize = 4;

/// A netlink socket for querying the XDP features of interfaces, in the network namespace in which it was opened.
#[derive(Debug)]
pub struct Netdev {
    socket: Socket,
    family: u16,
    sequence: u32,
    buffer: Vec<u8>,
}

/// A message of any generic netlink family.
#[derive(Debug)]
struct Generic {
    family: u16,
    command: u8,
    attributes: Vec<u8>,
}

impl NetlinkSerializable for Generic {
    fn message_type(&self) -> u16 {
        self.family
    }

    fn buffer_len(&self) -> usize {
        COMMAND_BYTES + self.attributes.len()
    }

    fn serialize(&self, buffer: &mut [u8]) {
        let (head, attributes) = buffer.split_at_mut(COMMAND_BYTES);
        head.copy_from_slice(&[self.command, 1, 0, 0]);
        attributes.copy_from_slice(&self.attributes);
    }
}

impl NetlinkDeserializable for Generic {
    type Error = io::Error;

    fn deserialize(header: &NetlinkHeader, payload: &[u8]) -> io::Result<Self> {
        let (head, attributes) =
            payload.split_first_chunk::<COMMAND_BYTES>().ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok(Self { family: header.message_type, command: head[0], attributes: attributes.to_vec() })
    }
}

impl Generic {
    /// The first `N` bytes of an attribute's value.
    fn attribute<const N: usize>(&self, kind: u16) -> Option<[u8; N]> {
        NlasIterator::new(&self.attributes[..])
            .filter_map(|attribute| attribute.ok())
            .find(|attribute| attribute.kind() == kind)
            .and_then(|attribute| attribute.value().first_chunk().copied())
    }
}

impl Netdev {
    /// Opens the socket in the calling thread's current network namespace. Returns `None` if the kernel lacks the
    /// `netdev` family.
    pub fn open() -> Result<Option<Self>> {
        let open = || -> io::Result<Socket> {
            let mut socket = Socket::new(NETLINK_GENERIC)?;
            socket.bind_auto()?;
            socket.connect(&SocketAddr::new(0, 0))?;
            set_receive_timeout(&socket, REPLY_TIMEOUT)?;
            Ok(socket)
        };
        let socket = open()
            .map_err(|source| Error::Socket { operation: "open generic netlink".to_owned(), source })?;
        let mut netdev = Self { socket, family: CONTROL, sequence: 0, buffer: vec![0; RECEIVE_BYTES] };
        let name = b"netdev\0";
        let mut attributes = ((4 + name.len()) as u16).to_ne_bytes().to_vec();
        attributes.extend_from_slice(&FAMILY_NAME.to_ne_bytes());
        attributes.extend_from_slice(name);
        attributes.resize(attributes.len().next_multiple_of(4), 0);
        match netdev.exchange("find the netlink family netdev", GET_FAMILY, attributes, NLM_F_ACK) {
            Ok(replies) => {
                let family = replies.iter().find_map(|reply| reply.attribute(FAMILY_ID));
                netdev.family = match family {
                    Some(family) => u16::from_ne_bytes(family),
                    None => return Ok(None),
                };
                Ok(Some(netdev))
            }
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Reports for each interface index whether the interface accepts frames that XDP programs redirect to it
    /// (`ndo-xmit`). For a veth this shows whether its peer accepts XDP frames at all.
    pub fn accepts_xdp_frames(&mut self) -> Result<HashMap<u32, bool>> {
        let replies =
            self.exchange("query the XDP features of the interfaces", GET_DEVICE, Vec::new(), NLM_F_DUMP)?;
        Ok(replies.iter().filter_map(device).collect())
    }

    /// Sends a request and returns the replies.
    fn exchange(
        &mut self,
        operation: &str,
        command: u8,
        attributes: Vec<u8>,
        flags: u16,
    ) -> Result<Vec<Generic>> {
        let socket_error = |source| Error::Socket { operation: operation.to_owned(), source };
        let reply_error = |reason: String| Error::Answer { operation: operation.to_owned(), reason };
        let kernel_error = |source| Error::Kernel { operation: operation.to_owned(), source, hint: None };

        self.sequence = self.sequence.wrapping_add(1);
        let mut header = NetlinkHeader::default();
        header.flags = NLM_F_REQUEST | flags;
        header.sequence_number = self.sequence;
        let request = Generic { family: self.family, command, attributes };
        let mut message = NetlinkMessage::new(header, NetlinkPayload::InnerMessage(request));
        message.finalize();
        let mut out = vec![0; message.buffer_len()];
        message.serialize(&mut out);
        self.socket.send(&out, 0).map_err(socket_error)?;

        let mut replies = Vec::new();
        loop {
            let received = self.socket.recv(&mut &mut self.buffer[..], 0).map_err(socket_error)?;
            let mut rest = self.buffer.get(..received).unwrap_or_default();
            while let Some(length) = rest.first_chunk().map(|bytes| u32::from_ne_bytes(*bytes) as usize) {
                let message = rest.get(..length).filter(|_| length >= HEADER_BYTES);
                let message = message.ok_or_else(|| reply_error(format!("a message of {length} bytes")))?;
                rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
                let message = NetlinkMessage::<Generic>::deserialize(message)
                    .map_err(|error| reply_error(error.to_string()))?;
                if message.header.sequence_number != self.sequence {
                    continue;
                }
                match message.payload {
                    NetlinkPayload::InnerMessage(reply) => replies.push(reply),
                    NetlinkPayload::Error(error) if error.code.is_some() => {
                        return Err(kernel_error(error.to_io()));
                    }
                    NetlinkPayload::Done(done) if done.code < 0 => {
                        return Err(kernel_error(io::Error::from_raw_os_error(done.code.saturating_neg())));
                    }
                    NetlinkPayload::Error(_) | NetlinkPayload::Done(_) => return Ok(replies),
                    _ => {}
                }
            }
        }
    }
}

/// The interface index in a reply, and whether that interface accepts redirected frames.
fn device(reply: &Generic) -> Option<(u32, bool)> {
    let features = u64::from_ne_bytes(reply.attribute(XDP_FEATURES)?);
    Some((u32::from_ne_bytes(reply.attribute(INDEX)?), features & NDO_XMIT != 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The kernel's reply for an interface: its index, padding for the 64-bit value that follows, and its features.
    fn reply(index: u32, features: u64) -> Generic {
        let attribute = |kind: u16, value: &[u8]| {
            [&((4 + value.len()) as u16).to_ne_bytes(), &kind.to_ne_bytes(), value].concat()
        };
        let attributes = [
            attribute(INDEX, &index.to_ne_bytes()),
            attribute(2, &[]),
            attribute(XDP_FEATURES, &features.to_ne_bytes()),
        ]
        .concat();
        Generic { family: 30, command: GET_DEVICE, attributes }
    }

    #[test]
    fn ndo_xmit_is_read_from_the_xdp_features() {
        // A veth whose peer has an XDP program, a veth whose peer has none, and a bridge.
        assert_eq!(device(&reply(7, 0x67)), Some((7, true)));
        assert_eq!(device(&reply(7, 0x23)), Some((7, false)));
        assert_eq!(device(&reply(7, 0)), Some((7, false)));
        let cut = Generic { attributes: reply(7, 0x67).attributes[..20].to_vec(), ..reply(0, 0) };
        assert_eq!(device(&cut), None, "a truncated reply is ignored");
    }
}
