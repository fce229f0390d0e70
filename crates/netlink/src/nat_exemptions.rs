//! An nftables table that exempts addresses from the host's destination NAT.
//!
//! Its chains translate each address to itself, before the usual priority. The kernel consults no further NAT chain once
//! a connection has a mapping (`nf_nat_inet_fn` in net/netfilter/nf_nat_core.c), whether of nftables or of iptables.
//! The numbers are those of include/uapi/linux/netfilter/nf_tables.h.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_DUMP, NLM_F_REQUEST, NlasIterator};
use netlink_sys::{Socket, protocols::NETLINK_NETFILTER};

use crate::socket::{HEADER_BYTES, RECEIVE_BYTES};
use crate::{Error, Result};

/// The exempt addresses, each with the interfaces on which its packets are translated all the same.
pub type Exemptions = BTreeMap<IpAddr, BTreeSet<String>>;

/// Before `dstnat` (-100), and after connection tracking (-200).
const PRIORITY: i32 = -150;

/// `NFT_TABLE_F_OWNER`, since Linux 5.12: the table ends with its socket, and `nft flush ruleset` skips it.
const OWNED: i32 = 2;

/// Size of `struct nfgenmsg`, which precedes the attributes.
const FAMILY_BYTES: usize = 4;

/// Owns the table, which the kernel removes however the process ends.
#[derive(Debug)]
pub struct NatExemptions {
    name: String,
    /// The socket that owns the table, and the table's content.
    installed: Option<(Socket, Exemptions)>,
}

impl NatExemptions {
    /// Changes nothing until [`Self::set`]. `name` is that of the table.
    pub const fn new(name: String) -> Self {
        Self { name, installed: None }
    }

    /// Replaces the exemptions. On a host without NAT it does nothing, because the table would turn connection tracking
    /// on.
    pub fn set(&mut self, wanted: &Exemptions) -> Result<()> {
        let is_current = match &self.installed {
            Some((_, installed)) => installed == wanted,
            None => wanted.is_empty() || !(has_iptables_nat() || has_nat_chain().unwrap_or(false)),
        };
        if is_current {
            return Ok(());
        }
        self.replace(wanted).map_err(|source| Error::Kernel {
            operation: format!("set up the nftables table {}", self.name),
            source,
            hint: None,
        })
    }

    fn replace(&mut self, wanted: &Exemptions) -> io::Result<()> {
        let socket = self.installed.take().map_or_else(open, |(socket, _)| Ok(socket))?;
        socket.send(&batch(&self.name, wanted), 0)?;
        // The kernel has run the batch by now, and replies only to what has failed.
        receive_any(&socket, |_| false)?;
        self.installed = (!wanted.is_empty()).then(|| (socket, wanted.clone()));
        Ok(())
    }
}

fn open() -> io::Result<Socket> {
    let mut socket = Socket::new(NETLINK_NETFILTER)?;
    socket.bind_auto()?;
    socket.set_non_blocking(true)?;
    Ok(socket)
}

fn has_iptables_nat() -> bool {
    ["ip", "ip6"].iter().any(|family| {
        std::fs::read_to_string(format!("/proc/thread-self/net/{family}_tables_names"))
            .is_ok_and(|names| names.lines().any(|name| name == "nat"))
    })
}

fn has_nat_chain() -> io::Result<bool> {
    let socket = open()?;
    socket.send(&message(nftables(libc::NFT_MSG_GETCHAIN), NLM_F_DUMP, [0; FAMILY_BYTES], &[]), 0)?;
    // NFTA_CHAIN_TYPE.
    receive_any(&socket, |chain| {
        NlasIterator::new(chain)
            .map_while(|one| one.ok())
            .any(|one| one.kind() == 7 && one.value() == b"nat\0")
    })
}

/// Reads the pending replies, until the attributes of one pass `test` or one is an error.
fn receive_any(socket: &Socket, test: impl Fn(&[u8]) -> bool) -> io::Result<bool> {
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

/// Returns the transaction that replaces the table. Without exemptions, it deletes the table.
fn batch(table: &str, exemptions: &Exemptions) -> Vec<u8> {
    let mark = |kind: i32| message(kind as u16, 0, [0, 0, 0, libc::NFNL_SUBSYS_NFTABLES as u8], &[]);
    let request = |kind: i32, flags: u16, attributes: &[Vec<u8>]| {
        let attributes = [text(1, table), attributes.concat()].concat();
        message(nftables(kind), flags, [libc::NFPROTO_INET as u8, 0, 0, 0], &attributes)
    };
    let new_table = || request(libc::NFT_MSG_NEWTABLE, NLM_F_CREATE, &[number(2, OWNED)]);
    // Only an existing table can be deleted.
    let mut messages =
        vec![mark(libc::NFNL_MSG_BATCH_BEGIN), new_table(), request(libc::NFT_MSG_DELTABLE, 0, &[])];
    if !exemptions.is_empty() {
        messages.push(new_table());
        for (chain, hook) in [("prerouting", libc::NF_INET_PRE_ROUTING), ("output", libc::NF_INET_LOCAL_OUT)]
        {
            let attributes =
                [text(3, chain), nested(4, &[number(1, hook), number(2, PRIORITY)]), text(7, "nat")];
            messages.push(request(libc::NFT_MSG_NEWCHAIN, NLM_F_CREATE, &attributes));
            for (address, interfaces) in exemptions {
                let except = interfaces.iter().filter(|_| hook == libc::NF_INET_PRE_ROUTING);
                let attributes = [text(2, chain), nested(4, &rule(*address, except))];
                messages.push(request(libc::NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, &attributes));
            }
        }
    }
    messages.push(mark(libc::NFNL_MSG_BATCH_END));
    messages.concat()
}

/// Returns the expressions of `ip daddr ADDRESS iifname != INTERFACE… dnat to ADDRESS`.
fn rule<'a>(address: IpAddr, interfaces: impl Iterator<Item = &'a String>) -> Vec<Vec<u8>> {
    let (family, offset, octets) = match address {
        IpAddr::V4(address) => (libc::NFPROTO_IPV4, 16, address.octets().to_vec()),
        IpAddr::V6(address) => (libc::NFPROTO_IPV6, 24, address.octets().to_vec()),
    };
    let expression = |name: &str, data: &[Vec<u8>]| nested(1, &[text(1, name), nested(2, data)]);
    let register = |kind: u16| number(kind, libc::NFT_REG_1);
    let value = |kind: u16, bytes: &[u8]| nested(kind, &[attribute(1, bytes)]);
    let meta = |key: i32| expression("meta", &[register(1), number(2, key)]);
    let compare =
        |operator: i32, bytes: &[u8]| expression("cmp", &[register(1), number(2, operator), value(3, bytes)]);
    let destination = [
        register(1),
        number(2, libc::NFT_PAYLOAD_NETWORK_HEADER),
        number(3, offset),
        number(4, octets.len() as i32),
    ];
    let mut expressions = vec![
        meta(libc::NFT_META_NFPROTO),
        compare(libc::NFT_CMP_EQ, &[family as u8]),
        expression("payload", &destination),
        compare(libc::NFT_CMP_EQ, &octets),
    ];
    for interface in interfaces {
        let mut name = interface.clone().into_bytes();
        name.resize(libc::IFNAMSIZ, 0);
        expressions.extend([meta(libc::NFT_META_IIFNAME), compare(libc::NFT_CMP_NEQ, &name)]);
    }
    expressions.push(expression("immediate", &[register(1), value(2, &octets)]));
    expressions.push(expression("nat", &[number(1, libc::NFT_NAT_DNAT), number(2, family), register(3)]));
    expressions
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
