//! Writes nftables tables that end with the process. The numbers are those of include/uapi/linux/netfilter/nf_tables.h.

pub(crate) mod input_detour;
pub(crate) mod input_filter;
pub(crate) mod nat_exemptions;
pub(crate) mod sender_filter;

use std::io;
use std::net::IpAddr;

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_DUMP, NLM_F_REQUEST, NlasIterator};
use netlink_sys::{Socket, protocols::NETLINK_NETFILTER};

use crate::rtnetlink::socket::{HEADER_BYTES, RECEIVE_BYTES};
use crate::{Error, LateClose, Mac, Result};

/// `NFT_TABLE_F_OWNER`, since Linux 5.12: the table ends with its socket, and `nft flush ruleset` skips it.
pub(crate) const OWNED: i32 = 2;

/// Size of `struct nfgenmsg`, which precedes the attributes.
const FAMILY_BYTES: usize = 4;

/// An encoded expression. Most of them use the first register.
pub(crate) type Expression = Vec<u8>;

/// The most set elements in one message, whose attributes have a length of 16 bits.
const ELEMENTS_AT_ONCE: usize = 1024;

/// `NFT_REG32_00`: the first four bytes of the first register. Each following number names the next four.
const FIRST_WORD: i32 = 8;

pub(crate) struct Chain {
    name: &'static str,
    base: Option<Base>,
    rules: Vec<Vec<Expression>>,
}

/// Where the kernel calls a base chain.
#[derive(Clone, Copy)]
struct Base {
    /// `filter` or `nat`.
    kind: &'static str,
    hook: i32,
    priority: i32,
}

impl Chain {
    /// A base chain of type `filter`, which accepts what its rules leave.
    pub(crate) const fn filter(
        name: &'static str,
        hook: i32,
        priority: i32,
        rules: Vec<Vec<Expression>>,
    ) -> Self {
        Self { name, base: Some(Base { kind: "filter", hook, priority }), rules }
    }

    /// A base chain of type `nat`.
    pub(crate) const fn nat(
        name: &'static str,
        hook: i32,
        priority: i32,
        rules: Vec<Vec<Expression>>,
    ) -> Self {
        Self { name, base: Some(Base { kind: "nat", hook, priority }), rules }
    }

    /// A chain that only other chains call.
    pub(crate) const fn regular(name: &'static str, rules: Vec<Vec<Expression>>) -> Self {
        Self { name, base: None, rules }
    }
}

/// A named set of keys that have one length.
pub(crate) struct Set {
    pub(crate) name: &'static str,
    /// The number by which `nft` knows how to show the keys (`enum datatypes` in its include/datatype.h).
    pub(crate) key_type: i32,
    pub(crate) key_bytes: usize,
    pub(crate) keys: Vec<Vec<u8>>,
}

/// A table that the kernel removes however the process ends. After a crash, the kernel removes it last, even after
/// the files with a [`LateClose`]. Its rules therefore apply as long as a BPF program passes packets to them.
#[derive(Debug)]
pub(crate) struct OwnedTable {
    name: String,
    family: i32,
    owner: Option<(Socket, LateClose)>,
}

impl OwnedTable {
    /// A table of the family `inet`.
    pub(crate) const fn new(name: String) -> Self {
        Self::of_family(name, libc::NFPROTO_INET)
    }

    pub(crate) const fn of_family(name: String, family: i32) -> Self {
        Self { name, family, owner: None }
    }

    /// Replaces the table in one transaction. Without chains, and after an error, there is no table.
    pub(crate) fn replace(&mut self, chains: &[Chain]) -> Result<()> {
        self.replace_with_sets(&[], chains)
    }

    /// Like [`Self::replace`], for chains that look keys up in `sets`.
    pub(crate) fn replace_with_sets(&mut self, sets: &[Set], chains: &[Chain]) -> Result<()> {
        self.commit(sets, chains).map_err(|source| self.error(source))
    }

    /// Checks that the kernel would take the table, and changes nothing.
    pub(crate) fn try_out(&self, sets: &[Set], chains: &[Chain]) -> Result<()> {
        // The kernel rolls back a batch that has no end.
        let result = open().and_then(|socket| run(&socket, &self.requests(sets, chains)));
        result.map_err(|source| self.error(source))
    }

    fn error(&self, source: io::Error) -> Error {
        Error::Kernel { operation: format!("set up the nftables table {}", self.name), source, hint: None }
    }

    fn commit(&mut self, sets: &[Set], chains: &[Chain]) -> io::Result<()> {
        if chains.is_empty() && self.owner.is_none() {
            return Ok(());
        }
        let owner = self.owner.take().map_or_else(open_owner, Ok)?;
        run(&owner.0, &[self.requests(sets, chains), batch_mark(libc::NFNL_MSG_BATCH_END)].concat())?;
        self.owner = (!chains.is_empty()).then_some(owner);
        Ok(())
    }

    /// Returns the transaction that replaces the table, without its end. Without chains, it deletes the table.
    fn requests(&self, sets: &[Set], chains: &[Chain]) -> Vec<u8> {
        let request = |kind: i32, flags: u16, attributes: &[Vec<u8>]| {
            let attributes = [text(1, &self.name), attributes.concat()].concat();
            message(nftables(kind), flags, [self.family as u8, 0, 0, 0], &attributes)
        };
        let new_table = || request(libc::NFT_MSG_NEWTABLE, NLM_F_CREATE, &[number(2, OWNED)]);
        // Only an existing table can be deleted.
        let mut messages = vec![
            batch_mark(libc::NFNL_MSG_BATCH_BEGIN),
            new_table(),
            request(libc::NFT_MSG_DELTABLE, 0, &[]),
        ];
        if !chains.is_empty() {
            messages.push(new_table());
        }
        for (id, set) in (1..).zip(sets) {
            // With a size, the kernel chooses a hash table that it never resizes, which is the fastest.
            let size = nested(9, &[number(1, set.keys.len().max(1) as i32)]);
            let key = [number(4, set.key_type), number(5, set.key_bytes as i32)].concat();
            messages.push(request(
                libc::NFT_MSG_NEWSET,
                NLM_F_CREATE,
                &[text(2, set.name), key, size, number(10, id)],
            ));
            for keys in set.keys.chunks(ELEMENTS_AT_ONCE) {
                let elements: Vec<_> = keys.iter().map(|key| nested(1, &[value(1, key)])).collect();
                let attributes = [text(2, set.name), nested(3, &elements)];
                messages.push(request(libc::NFT_MSG_NEWSETELEM, NLM_F_CREATE, &attributes));
            }
        }
        for chain in chains {
            let mut attributes = vec![text(3, chain.name)];
            if let Some(Base { kind, hook, priority }) = chain.base {
                attributes.extend([nested(4, &[number(1, hook), number(2, priority)]), text(7, kind)]);
            }
            messages.push(request(libc::NFT_MSG_NEWCHAIN, NLM_F_CREATE, &attributes));
        }
        for chain in chains {
            for rule in &chain.rules {
                let attributes = [text(2, chain.name), nested(4, rule)];
                messages.push(request(libc::NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, &attributes));
            }
        }
        messages.concat()
    }
}

fn open_owner() -> io::Result<(Socket, LateClose)> {
    let socket = open()?;
    let late_close = LateClose::new(&socket)?.later()?;
    Ok((socket, late_close))
}

fn run(socket: &Socket, batch: &[u8]) -> io::Result<()> {
    // A batch must fit the socket's buffer. If that stays too small, sending fails.
    let _ = crate::set_send_buffer(socket, batch.len().max(RECEIVE_BYTES) as libc::c_int);
    socket.send(batch, 0)?;
    // The kernel has run the batch by now, and replies only to what has failed.
    receive_any(socket, |_| false).map(drop)
}

fn batch_mark(kind: i32) -> Vec<u8> {
    message(kind as u16, 0, [0, 0, 0, libc::NFNL_SUBSYS_NFTABLES as u8], &[])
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

/// Calls `visit` with the attributes of each object of a family. `request` is `NFT_MSG_GETTABLE` or `NFT_MSG_GETCHAIN`.
pub(crate) fn visit_all(request: i32, family: i32, mut visit: impl FnMut(&[u8])) -> io::Result<()> {
    let socket = open()?;
    socket.send(&message(nftables(request), NLM_F_DUMP, [family as u8, 0, 0, 0], &[]), 0)?;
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

/// `accept`, `drop` or `return`.
pub(crate) fn verdict(code: i32) -> Expression {
    expression("immediate", &[number(1, libc::NFT_REG_VERDICT), nested(2, &[nested(2, &[number(1, code)])])])
}

/// `jump CHAIN`.
pub(crate) fn jump(chain: &str) -> Expression {
    let to = nested(2, &[number(1, libc::NFT_JUMP), text(2, chain)]);
    expression("immediate", &[number(1, libc::NFT_REG_VERDICT), nested(2, &[to])])
}

/// Ends the rule unless the set has the loaded value.
pub(crate) fn is_in(set: &str) -> Expression {
    expression("lookup", &[text(1, set), register(2)])
}

/// Ends the rule if the set has the loaded value.
pub(crate) fn is_not_in(set: &str) -> Expression {
    expression("lookup", &[text(1, set), register(2), number(5, libc::NFT_LOOKUP_F_INV)])
}

/// Replaces the loaded value by `value & mask ^ flipped`.
pub(crate) fn bitwise(mask: &[u8], flipped: &[u8]) -> Expression {
    let length = number(3, mask.len() as i32);
    expression("bitwise", &[register(1), register(2), length, value(4, mask), value(5, flipped)])
}

/// Loads a constant.
pub(crate) fn constant(bytes: &[u8]) -> Expression {
    expression("immediate", &[register(1), value(2, bytes)])
}

/// Makes the loaded value the packet's mark.
pub(crate) fn store_mark() -> Expression {
    expression("meta", &[number(2, libc::NFT_META_MARK), register(3)])
}

/// Loads `meta l4proto . th dport` behind a loaded address of this many bytes. Each of the two takes four bytes.
pub(crate) fn append_protocol_and_port(address_bytes: usize) -> [Expression; 2] {
    let word = FIRST_WORD + address_bytes as i32 / 4;
    let port = [number(2, libc::NFT_PAYLOAD_TRANSPORT_HEADER), number(3, 2), number(4, 2)];
    [
        expression("meta", &[number(1, word), number(2, libc::NFT_META_L4PROTO)]),
        expression("payload", &[number(1, word + 1), port.concat()]),
    ]
}

/// `dup to ADDRESS device INDEX`, in a table of the address's family.
pub(crate) fn duplicate_to(address: IpAddr, device: u32) -> [Expression; 3] {
    [
        constant(&family_and_octets(address).1),
        expression("immediate", &[number(1, libc::NFT_REG_2), value(2, &device.to_ne_bytes())]),
        expression("dup", &[register(1), number(2, libc::NFT_REG_2)]),
    ]
}

/// `tproxy to :1`.
pub(crate) fn transparent_proxy(family: i32) -> [Expression; 2] {
    [constant(&1_u16.to_be_bytes()), expression("tproxy", &[number(1, family), register(3)])]
}

/// `dnat to` the loaded address.
pub(crate) fn translate(family: i32) -> Expression {
    expression("nat", &[number(1, libc::NFT_NAT_DNAT), number(2, family), register(3)])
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
    [constant(&octets), translate(family)]
}

pub(crate) fn family_and_octets(address: IpAddr) -> (i32, Vec<u8>) {
    match address {
        IpAddr::V4(address) => (libc::NFPROTO_IPV4, address.octets().to_vec()),
        IpAddr::V6(address) => (libc::NFPROTO_IPV6, address.octets().to_vec()),
    }
}

pub(crate) fn open() -> io::Result<Socket> {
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

fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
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
