//! Writes nftables tables that end with the process. The numbers are those of include/uapi/linux/netfilter/nf_tables.h.

use std::io;
use std::net::IpAddr;

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_DUMP, NLM_F_REQUEST, NlasIterator};
use netlink_sys::{Socket, protocols::NETLINK_NETFILTER};

use crate::socket::{HEADER_BYTES, RECEIVE_BYTES};
use crate::{Error, Mac, Result};

/// `NFT_TABLE_F_OWNER`, since Linux 5.12: the table ends with its socket, and `nft flush ruleset` skips it.
const OWNED: i32 = 2;

/// Size of `struct nfgenmsg`, which precedes the attributes.
const FAMILY_BYTES: usize = 4;

/// An encoded expression. All of them use the first register.
pub(crate) type Expression = Vec<u8>;

/// A base chain, which accepts what its rules leave.
pub(crate) struct Chain {
    pub(crate) name: &'static str,
    /// `filter` or `nat`.
    pub(crate) kind: &'static str,
    pub(crate) hook: i32,
    pub(crate) priority: i32,
    pub(crate) rules: Vec<Vec<Expression>>,
}

/// A table of the family `inet`, which the kernel removes however the process ends.
#[derive(Debug)]
pub(crate) struct OwnedTable {
    name: String,
    owner: Option<Socket>,
}

impl OwnedTable {
    pub(crate) const fn new(name: String) -> Self {
        Self { name, owner: None }
    }

    /// Replaces the table in one transaction. Without chains, and after an error, there is no table.
    pub(crate) fn replace(&mut self, chains: &[Chain]) -> Result<()> {
        self.commit(chains).map_err(|source| Error::Kernel {
            operation: format!("set up the nftables table {}", self.name),
            source,
            hint: None,
        })
    }

    fn commit(&mut self, chains: &[Chain]) -> io::Result<()> {
        let socket = self.owner.take().map_or_else(open, Ok)?;
        socket.send(&batch(&self.name, chains), 0)?;
        // The kernel has run the batch by now, and replies only to what has failed.
        receive_any(&socket, |_| false)?;
        self.owner = (!chains.is_empty()).then_some(socket);
        Ok(())
    }
}

pub(crate) fn has_nat_chain() -> io::Result<bool> {
    let socket = open()?;
    socket.send(&message(nftables(libc::NFT_MSG_GETCHAIN), NLM_F_DUMP, [0; FAMILY_BYTES], &[]), 0)?;
    // NFTA_CHAIN_TYPE.
    receive_any(&socket, |chain| {
        NlasIterator::new(chain)
            .map_while(|one| one.ok())
            .any(|one| one.kind() == 7 && one.value() == b"nat\0")
    })
}

/// Calls `visit` with the attributes of each chain or rule of a family. `request` is `NFT_MSG_GETCHAIN` or `NFT_MSG_GETRULE`.
pub(crate) fn dump(request: i32, family: i32, filter: &[u8], mut visit: impl FnMut(&[u8])) -> io::Result<()> {
    let socket = open()?;
    socket.send(&message(nftables(request), NLM_F_DUMP, [family as u8, 0, 0, 0], filter), 0)?;
    receive_any(&socket, |attributes| {
        visit(attributes);
        false
    })
    .map(drop)
}

/// Loads a property of the packet.
pub(crate) fn meta(key: i32) -> Expression {
    expression("meta", &[register(1), number(2, key)])
}

/// Loads bytes of a header.
pub(crate) fn payload(header: i32, offset: i32, length: usize) -> Expression {
    expression("payload", &[register(1), number(2, header), number(3, offset), number(4, length as i32)])
}

/// Ends the rule unless the loaded value compares so with `bytes`.
pub(crate) fn compare(operator: i32, bytes: &[u8]) -> Expression {
    expression("cmp", &[register(1), number(2, operator), value(3, bytes)])
}

/// `accept` or `drop`.
pub(crate) fn verdict(code: i32) -> Expression {
    expression("immediate", &[number(1, libc::NFT_REG_VERDICT), nested(2, &[nested(2, &[number(1, code)])])])
}

/// `ip daddr ADDRESS`.
pub(crate) fn has_destination(address: IpAddr) -> Vec<Expression> {
    let (family, octets) = family_and_octets(address);
    vec![
        meta(libc::NFT_META_NFPROTO),
        compare(libc::NFT_CMP_EQ, &[family as u8]),
        payload(libc::NFT_PAYLOAD_NETWORK_HEADER, if address.is_ipv4() { 16 } else { 24 }, octets.len()),
        compare(libc::NFT_CMP_EQ, &octets),
    ]
}

/// The offsets of the addresses in an Ethernet header.
pub(crate) const DESTINATION_MAC: i32 = 0;
pub(crate) const SOURCE_MAC: i32 = 6;

/// Compares the MAC address at this offset with `mac`. A packet without an Ethernet header never matches.
pub(crate) fn compare_mac(offset: i32, operator: i32, mac: Mac) -> Vec<Expression> {
    vec![
        meta(libc::NFT_META_IIFTYPE),
        compare(libc::NFT_CMP_EQ, &libc::ARPHRD_ETHER.to_ne_bytes()),
        payload(libc::NFT_PAYLOAD_LL_HEADER, offset, mac.0.len()),
        compare(operator, &mac.0),
    ]
}

/// `iif INDEX`.
pub(crate) fn arrives_on(index: u32) -> [Expression; 2] {
    [meta(libc::NFT_META_IIF), compare(libc::NFT_CMP_EQ, &index.to_ne_bytes())]
}

/// `notrack`.
pub(crate) fn no_tracking() -> Expression {
    expression("notrack", &[])
}

/// `dnat to ADDRESS`.
pub(crate) fn translate_to(address: IpAddr) -> [Expression; 2] {
    let (family, octets) = family_and_octets(address);
    [
        expression("immediate", &[register(1), value(2, &octets)]),
        expression("nat", &[number(1, libc::NFT_NAT_DNAT), number(2, family), register(3)]),
    ]
}

fn family_and_octets(address: IpAddr) -> (i32, Vec<u8>) {
    match address {
        IpAddr::V4(address) => (libc::NFPROTO_IPV4, address.octets().to_vec()),
        IpAddr::V6(address) => (libc::NFPROTO_IPV6, address.octets().to_vec()),
    }
}

fn open() -> io::Result<Socket> {
    let mut socket = Socket::new(NETLINK_NETFILTER)?;
    socket.bind_auto()?;
    socket.set_non_blocking(true)?;
    Ok(socket)
}

/// Reads the pending replies, until the attributes of one pass `test` or one is an error.
fn receive_any(socket: &Socket, mut test: impl FnMut(&[u8]) -> bool) -> io::Result<bool> {
    let mut buffer = vec![0; RECEIVE_BYTES];
    loop {
        let received = match socket.recv(&mut &mut buffer[..], 0) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
            result => result?,
        };
        let mut rest = &buffer[..received.min(buffer.len())];
        while let Some(&[l0, l1, l2, l3, k0, k1, .., e0, e1, e2, e3]) =
            rest.first_chunk::<{ HEADER_BYTES + FAMILY_BYTES }>()
        {
            let length = u32::from_ne_bytes([l0, l1, l2, l3]) as usize;
            let attributes =
                rest.get(HEADER_BYTES + FAMILY_BYTES..length).ok_or(io::ErrorKind::InvalidData)?;
            if i32::from(u16::from_ne_bytes([k0, k1])) == libc::NLMSG_ERROR {
                return Err(io::Error::from_raw_os_error(-i32::from_ne_bytes([e0, e1, e2, e3])));
            }
            if test(attributes) {
                return Ok(true);
            }
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
    }
}

/// Returns the transaction that replaces the table. Without chains, it deletes the table.
fn batch(table: &str, chains: &[Chain]) -> Vec<u8> {
    let mark = |kind: i32| message(kind as u16, 0, [0, 0, 0, libc::NFNL_SUBSYS_NFTABLES as u8], &[]);
    let request = |kind: i32, flags: u16, attributes: &[Vec<u8>]| {
        let attributes = [text(1, table), attributes.concat()].concat();
        message(nftables(kind), flags, [libc::NFPROTO_INET as u8, 0, 0, 0], &attributes)
    };
    let new_table = || request(libc::NFT_MSG_NEWTABLE, NLM_F_CREATE, &[number(2, OWNED)]);
    // Only an existing table can be deleted.
    let mut messages =
        vec![mark(libc::NFNL_MSG_BATCH_BEGIN), new_table(), request(libc::NFT_MSG_DELTABLE, 0, &[])];
    if !chains.is_empty() {
        messages.push(new_table());
    }
    for chain in chains {
        let hook = nested(4, &[number(1, chain.hook), number(2, chain.priority)]);
        let attributes = [text(3, chain.name), hook, text(7, chain.kind)];
        messages.push(request(libc::NFT_MSG_NEWCHAIN, NLM_F_CREATE, &attributes));
        for rule in &chain.rules {
            let attributes = [text(2, chain.name), nested(4, rule)];
            messages.push(request(libc::NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, &attributes));
        }
    }
    messages.push(mark(libc::NFNL_MSG_BATCH_END));
    messages.concat()
}

fn expression(name: &str, data: &[Vec<u8>]) -> Expression {
    nested(1, &[text(1, name), nested(2, data)])
}

fn register(kind: u16) -> Vec<u8> {
    number(kind, libc::NFT_REG_1)
}

fn value(kind: u16, bytes: &[u8]) -> Vec<u8> {
    nested(kind, &[attribute(1, bytes)])
}

const fn nftables(kind: i32) -> u16 {
    (libc::NFNL_SUBSYS_NFTABLES << 8 | kind) as u16
}

fn message(kind: u16, flags: u16, family: [u8; FAMILY_BYTES], attributes: &[u8]) -> Vec<u8> {
    let length = (HEADER_BYTES + FAMILY_BYTES + attributes.len()) as u32;
    let flags = NLM_F_REQUEST | flags;
    [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8], &family, attributes]
        .concat()
}

pub(crate) fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = 4 + value.len();
    let mut bytes = [&(length as u16).to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat();
    bytes.resize(length.next_multiple_of(4), 0);
    bytes
}

fn number(kind: u16, value: i32) -> Vec<u8> {
    attribute(kind, &value.to_be_bytes())
}

fn text(kind: u16, value: &str) -> Vec<u8> {
    attribute(kind, &[value.as_bytes(), &[0]].concat())
}

fn nested(kind: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    attribute(kind | libc::NLA_F_NESTED as u16, &attributes.concat())
}
