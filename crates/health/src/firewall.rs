//! Keeps the host's firewall from resetting health checks.
//!
//! Checks leave through a packet socket, so connection tracking does not know them. A firewall that rejects unknown
//! packets with a RST then aborts each check at the backend. Packet sockets receive a reply before the hook `input`
//! does, so an nftables table that drops the replies ahead of that hook's other chains prevents this. The table only drops,
//! and only packets that the kernel would discard anyway (see [`super::ports`]).
//!
//! The table belongs to its netlink socket (`NFT_TABLE_F_OWNER`, Linux 5.12): `nft flush ruleset` leaves it alone, and
//! the kernel deletes it when the process ends. The constants are from `linux/netfilter/nf_tables.h`.

use std::io::{self, Read as _};
use std::net::{IpAddr, SocketAddr};

use socket2::{Domain, Protocol, Socket, Type};

use super::FIRST_PORT;

const CHAIN: &str = "replies";

/// Ahead of the host's own chains.
const PRIORITY: i32 = -450;

const NFT_TABLE_F_OWNER: u32 = 2;

/// An nftables table that drops the replies to health checks. Dropping the value deletes the table.
#[derive(Debug)]
pub(super) struct ReplyFilter {
    socket: Socket,
    table: String,
}

impl ReplyFilter {
    /// Creates the table, without any port.
    pub(super) fn create() -> io::Result<Self> {
        let (domain, protocol) = (Domain::from(libc::AF_NETLINK), Protocol::from(libc::NETLINK_NETFILTER));
        let socket = Socket::new(domain, Type::RAW, Some(protocol))?;
        // The kernel handles a request within `send`, so the acknowledgement is never waited for.
        socket.set_nonblocking(true)?;
        // The random suffix lets several members share a host.
        let filter = Self { socket, table: format!("phalanx_checks_{:08x}", rand::random::<u32>()) };
        filter.request(
            libc::NFT_MSG_NEWTABLE,
            &[text(1, &filter.table), number(2, NFT_TABLE_F_OWNER as i32)],
        )?;
        // With `br_netfilter`, `prerouting` runs before a bridge's packet sockets, and would keep the replies from them too.
        let hook = nested(4, &[number(1, libc::NF_INET_LOCAL_IN), number(2, PRIORITY)]);
        filter.request(
            libc::NFT_MSG_NEWCHAIN,
            &[text(1, &filter.table), text(3, CHAIN), hook, text(7, "filter")],
        )?;
        // Most packets leave the chain at this rule, and go on to the host's own chains.
        let is_lower = compare(libc::NFT_CMP_LT, &FIRST_PORT.to_be_bytes());
        filter.add_rule(&[load_destination_port(), is_lower, verdict(libc::NF_ACCEPT)])?;
        Ok(filter)
    }

    /// Returns the name of the nftables table.
    pub(super) fn table(&self) -> &str {
        &self.table
    }

    /// Makes the firewall drop TCP segments to the address and port `local`.
    pub(super) fn add(&self, local: SocketAddr) -> io::Result<()> {
        let (family, offset, address) = match local.ip() {
            IpAddr::V4(address) => (libc::NFPROTO_IPV4, 16, address.octets().to_vec()),
            IpAddr::V6(address) => (libc::NFPROTO_IPV6, 24, address.octets().to_vec()),
        };
        let equals = |value: &[u8]| compare(libc::NFT_CMP_EQ, value);
        self.add_rule(&[
            load_meta(libc::NFT_META_L4PROTO),
            equals(&[phalanx_flow::key::TCP]),
            load_destination_port(),
            equals(&local.port().to_be_bytes()),
            load_meta(libc::NFT_META_NFPROTO),
            equals(&[family as u8]),
            load(libc::NFT_PAYLOAD_NETWORK_HEADER, offset, address.len() as i32),
            equals(&address),
            verdict(libc::NF_DROP),
        ])
    }

    fn add_rule(&self, expressions: &[Vec<u8>]) -> io::Result<()> {
        self.request(libc::NFT_MSG_NEWRULE, &[text(1, &self.table), text(2, CHAIN), nested(4, expressions)])
    }

    /// Sends one request as a batch, which nftables requires, and returns the first error that the kernel reports.
    fn request(&self, kind: i32, attributes: &[Vec<u8>]) -> io::Result<()> {
        let subsystem = libc::NFNL_SUBSYS_NFTABLES;
        let flags = libc::NLM_F_CREATE | libc::NLM_F_APPEND | libc::NLM_F_ACK;
        let batch = [
            message(libc::NFNL_MSG_BATCH_BEGIN, 0, libc::NFPROTO_UNSPEC, subsystem, &[]),
            message((subsystem << 8) | kind, flags, libc::NFPROTO_INET, 0, &attributes.concat()),
            message(libc::NFNL_MSG_BATCH_END, 0, libc::NFPROTO_UNSPEC, subsystem, &[]),
        ];
        self.socket.send(&batch.concat())?;
        let mut reply = [0; 20];
        let mut result = None;
        // Each netlink reply is an `nlmsghdr` and an error code. The read discards any further bytes.
        while (&self.socket).read(&mut reply).is_ok_and(|length| length == reply.len()) {
            let [.., a, b, c, d] = reply;
            result = result.filter(|code| *code != 0).or(Some(i32::from_ne_bytes([a, b, c, d])));
        }
        match result {
            Some(0) => Ok(()),
            Some(code) => Err(io::Error::from_raw_os_error(code.saturating_neg())),
            None => Err(io::Error::other("the kernel did not acknowledge the request")),
        }
    }
}

/// Encodes an `nlmsghdr`, an `nfgenmsg` and the attributes.
fn message(kind: i32, flags: i32, family: i32, resource: i32, attributes: &[u8]) -> Vec<u8> {
    let length = 20 + attributes.len() as u32;
    [
        &length.to_ne_bytes()[..],
        &(kind as u16).to_ne_bytes(),
        &((libc::NLM_F_REQUEST | flags) as u16).to_ne_bytes(),
        // The netlink header's sequence number and port ID.
        &[0; 8],
        &[family as u8, libc::NFNETLINK_V0 as u8],
        &(resource as u16).to_be_bytes(),
        attributes,
    ]
    .concat()
}

fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut bytes = [&(4 + value.len() as u16).to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

fn nested(kind: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    attribute(kind | libc::NLA_F_NESTED as u16, &attributes.concat())
}

fn number(kind: u16, value: i32) -> Vec<u8> {
    attribute(kind, &value.to_be_bytes())
}

fn text(kind: u16, value: &str) -> Vec<u8> {
    attribute(kind, &[value.as_bytes(), &[0]].concat())
}

/// Encodes an `NFTA_LIST_ELEM` with an expression's name and data.
fn expression(name: &str, data: &[Vec<u8>]) -> Vec<u8> {
    nested(1, &[text(1, name), nested(2, data)])
}

fn load_meta(key: i32) -> Vec<u8> {
    expression("meta", &[number(1, libc::NFT_REG_1), number(2, key)])
}

fn load(header: i32, offset: i32, length: i32) -> Vec<u8> {
    expression(
        "payload",
        &[number(1, libc::NFT_REG_1), number(2, header), number(3, offset), number(4, length)],
    )
}

fn load_destination_port() -> Vec<u8> {
    load(libc::NFT_PAYLOAD_TRANSPORT_HEADER, 2, 2)
}

fn compare(operator: i32, value: &[u8]) -> Vec<u8> {
    expression("cmp", &[number(1, libc::NFT_REG_1), number(2, operator), nested(3, &[attribute(1, value)])])
}

fn verdict(code: i32) -> Vec<u8> {
    expression("immediate", &[number(1, libc::NFT_REG_VERDICT), nested(2, &[nested(2, &[number(1, code)])])])
}
