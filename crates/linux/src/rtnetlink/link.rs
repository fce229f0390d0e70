//! Network interfaces.

use std::fmt;
use std::os::fd::{AsRawFd, BorrowedFd};

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{
    BondMode, InfoBond, InfoData, InfoKind, InfoVeth, LinkAttribute, LinkFlags, LinkInfo, LinkLayerType,
    LinkMessage, LinkXdp,
};

use crate::{Error, Netlink, Result};

/// `XDP_FLAGS_UPDATE_IF_NOEXIST` and `XDP_FLAGS_DRV_MODE` (include/uapi/linux/if_link.h).
const XDP_UNLESS_OCCUPIED: u32 = 1;
const XDP_DRIVER_MODE: u32 = 4;
/// `GRO_LEGACY_MAX_SIZE` and `GSO_LEGACY_MAX_SIZE`, the defaults.
const MAX_MERGED: u32 = 1 << 16;

/// The index of `lo` in every network namespace.
pub const LOOPBACK: u32 = 1;

/// A MAC address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Mac(pub [u8; 6]);

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

/// An interface as the kernel describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkLink {
    /// The interface index, which is above 0 and unique in its namespace.
    pub index: u32,
    /// The name, at most 15 bytes long.
    pub name: String,
    /// The MAC address, or `None` if the interface has no six-byte address, as with a TUN device.
    pub mac: Option<Mac>,
    /// The largest packet in bytes, excluding the link header.
    pub mtu: u32,
    /// The interface is administratively up.
    pub up: bool,
    /// The interface has a carrier. For a veth this means that its peer is up.
    pub running: bool,
    /// The interface is a loopback interface.
    pub loopback: bool,
    /// The interface's frames start with an Ethernet header. That includes loopback.
    pub ethernet: bool,
    /// The bridge or bond it belongs to.
    pub master: Option<u32>,
    /// The index of the linked interface: the parent of a VLAN or macvlan, or the peer of a veth. `None` if that
    /// interface is in another network namespace, whose indexes mean nothing here.
    pub lower: Option<u32>,
    /// The kind of virtual interface ("veth", "bridge", "tun"), or `None` for hardware.
    pub kind: Option<String>,
    /// The interface is a bond in mode `balance-alb`, which gives different neighbours the MAC addresses of different
    /// ports.
    pub is_alb_bond: bool,
}

/// The parameters of a veth pair to create.
#[derive(Clone, Debug)]
pub struct Veth<'a> {
    /// Name of the end that stays in this namespace.
    pub name: &'a str,
    /// Name of the other end.
    pub peer: &'a str,
    /// The namespace in which to create the other end. `None` means this one.
    pub peer_netns: Option<BorrowedFd<'a>>,
    /// The MTU of both ends in bytes. `None` means 1,500.
    pub mtu: Option<u32>,
    /// The MAC address of this end. `None` picks a random one.
    pub mac: Option<Mac>,
    /// The MAC address of the other end. `None` picks a random one.
    pub peer_mac: Option<Mac>,
}

impl NetworkLink {
    /// Returns true if this is a Linux bridge.
    pub fn is_bridge(&self) -> bool {
        self.kind.as_deref() == Some("bridge")
    }
}

impl Netlink {
    /// All interfaces.
    pub fn links(&mut self) -> Result<Vec<NetworkLink>> {
        let replies = self.dump(
            &|| "list the interfaces".to_owned(),
            RouteNetlinkMessage::GetLink(LinkMessage::default()),
        )?;
        Ok(replies.into_iter().filter_map(link_of).collect())
    }

    /// The interface called `name`.
    pub fn link(&mut self, name: &str) -> Result<NetworkLink> {
        let mut message = LinkMessage::default();
        message.attributes.push(LinkAttribute::IfName(name.to_owned()));
        self.get_link(name, message)
    }

    /// The interface with this index.
    pub fn link_by_index(&mut self, index: u32) -> Result<NetworkLink> {
        self.get_link(&format!("number {index}"), link_message(index))
    }

    /// The id of the XDP program that is attached to the interface with this index, if there is one. If programs are
    /// attached in several modes, it is the first that the kernel reports.
    pub fn xdp_program(&mut self, index: u32) -> Result<Option<u32>> {
        let replies = self.request(
            &|| format!("look up the XDP program of link {index}"),
            RouteNetlinkMessage::GetLink(link_message(index)),
            0,
        )?;
        Ok(replies.into_iter().find_map(xdp_program_of))
    }

    /// Returns the kernel's reason for refusing `program` in native mode, or `None` if it gives none. Only netlink
    /// reports the reason; `bpf(2)` has just an error number.
    pub fn native_xdp_refusal(&mut self, index: u32, program: BorrowedFd<'_>) -> Option<String> {
        let mut set = |fd, flags| {
            let attribute =
                LinkAttribute::Xdp(vec![LinkXdp::Fd(fd), LinkXdp::Flags(XDP_DRIVER_MODE | flags)]);
            self.set_attribute(index, attribute, &|| format!("set the XDP program of link {index}"))
        };
        match set(program.as_raw_fd(), XDP_UNLESS_OCCUPIED) {
            Ok(()) => {
                // The cause has gone meanwhile. The caller has only asked, so the program must not stay.
                let _ = set(-1, 0);
                None
            }
            Err(Error::Kernel { hint, .. }) => hint,
            Err(_) => None,
        }
    }

    /// Keeps GRO from merging more than fits an IP packet's length field (BIG TCP). Returns true if it could before.
    pub fn switch_big_tcp_off(&mut self, index: u32) -> Result<bool> {
        self.limit_merging(index, |attribute| match *attribute {
            LinkAttribute::GroMaxSize(size) if size > MAX_MERGED => {
                Some(LinkAttribute::GroMaxSize(MAX_MERGED))
            }
            LinkAttribute::GroIpv4MaxSize(size) if size > MAX_MERGED => {
                Some(LinkAttribute::GroIpv4MaxSize(MAX_MERGED))
            }
            _ => None,
        })
    }

    /// Like [`Self::switch_big_tcp_off`], for the packets that the host's new connections send through the link.
    pub fn switch_sent_big_tcp_off(&mut self, index: u32) -> Result<bool> {
        self.limit_merging(index, |attribute| match *attribute {
            LinkAttribute::GsoMaxSize(size) if size > MAX_MERGED => {
                Some(LinkAttribute::GsoMaxSize(MAX_MERGED))
            }
            LinkAttribute::GsoIpv4MaxSize(size) if size > MAX_MERGED => {
                Some(LinkAttribute::GsoIpv4MaxSize(MAX_MERGED))
            }
            _ => None,
        })
    }

    /// Sets the attributes that `limit` returns for the link's current ones. Returns true if there were any.
    fn limit_merging(
        &mut self,
        index: u32,
        limit: fn(&LinkAttribute) -> Option<LinkAttribute>,
    ) -> Result<bool> {
        let operation = || format!("limit the size of merged packets on link {index}");
        let replies = self.request(&operation, RouteNetlinkMessage::GetLink(link_message(index)), 0)?;
        let Some(RouteNetlinkMessage::NewLink(link)) = replies.into_iter().next() else { return Ok(false) };
        let mut was_on = false;
        for limited in link.attributes.iter().filter_map(limit) {
            self.set_attribute(index, limited, &operation)?;
            was_on = true;
        }
        Ok(was_on)
    }

    fn get_link(&mut self, name: &str, message: LinkMessage) -> Result<NetworkLink> {
        let replies = self.request(&|| format!("look up {name}"), RouteNetlinkMessage::GetLink(message), 0);
        match replies {
            Ok(replies) => {
                replies.into_iter().find_map(link_of).ok_or_else(|| Error::NoLink(name.to_owned()))
            }
            Err(error) if error.is_not_found() => Err(Error::NoLink(name.to_owned())),
            Err(error) => Err(error),
        }
    }

    /// Creates a veth pair. Both ends are down.
    pub fn create_veth(&mut self, veth: &Veth<'_>) -> Result<()> {
        self.request(
            &|| format!("create the veth pair {} and {}", veth.name, veth.peer),
            RouteNetlinkMessage::NewLink(veth_message(veth)),
            NLM_F_CREATE | NLM_F_EXCL,
        )
        .map(drop)
    }

    /// Creates a bridge without spanning tree. It is down.
    pub fn create_bridge(&mut self, name: &str) -> Result<()> {
        let mut message = LinkMessage::default();
        message.attributes.push(LinkAttribute::IfName(name.to_owned()));
        message.attributes.push(LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::Bridge)]));
        self.request(
            &|| format!("create the bridge {name}"),
            RouteNetlinkMessage::NewLink(message),
            NLM_F_CREATE | NLM_F_EXCL,
        )
        .map(drop)
    }

    /// Deletes an interface. Deleting one end of a veth pair deletes both.
    pub fn delete_link(&mut self, index: u32) -> Result<()> {
        self.request(&|| format!("delete link {index}"), RouteNetlinkMessage::DelLink(link_message(index)), 0)
            .map(drop)
    }

    /// Sets an interface up.
    pub fn set_up(&mut self, index: u32) -> Result<()> {
        self.set_flags(index, LinkFlags::Up)
    }

    /// Sets an interface down.
    pub fn set_down(&mut self, index: u32) -> Result<()> {
        self.set_flags(index, LinkFlags::empty())
    }

    fn set_flags(&mut self, index: u32, flags: LinkFlags) -> Result<()> {
        let mut message = link_message(index);
        message.header.flags = flags;
        message.header.change_mask = LinkFlags::Up;
        let state = if flags.contains(LinkFlags::Up) { "up" } else { "down" };
        self.request(&|| format!("set link {index} {state}"), RouteNetlinkMessage::SetLink(message), 0)
            .map(drop)
    }

    /// Puts a link into a group, which routing rules can name.
    pub fn set_group(&mut self, index: u32, group: u32) -> Result<()> {
        self.set_attribute(index, LinkAttribute::Group(group), &|| format!("set the group of link {index}"))
    }

    /// Sets the MTU, in bytes.
    pub fn set_mtu(&mut self, index: u32, mtu: u32) -> Result<()> {
        self.set_attribute(index, LinkAttribute::Mtu(mtu), &|| {
            format!("set the MTU of link {index} to {mtu}")
        })
    }

    /// Sets the length of the transmit queue, in packets.
    pub fn set_queue(&mut self, index: u32, packets: u32) -> Result<()> {
        self.set_attribute(index, LinkAttribute::TxQueueLen(packets), &|| {
            format!("set the transmit queue length of link {index} to {packets} packets")
        })
    }

    /// Sets the MAC address.
    pub fn set_mac(&mut self, index: u32, mac: Mac) -> Result<()> {
        self.set_attribute(index, LinkAttribute::Address(mac.0.to_vec()), &|| {
            format!("set the MAC address of link {index} to {mac}")
        })
    }

    /// Makes an interface a port of the bridge `master`, or detaches it with `None`.
    pub fn set_master(&mut self, index: u32, master: Option<u32>) -> Result<()> {
        self.set_attribute(index, LinkAttribute::Controller(master.unwrap_or(0)), &|| match master {
            Some(master) => format!("make link {index} a port of link {master}"),
            None => format!("remove link {index} from its bridge"),
        })
    }

    /// Renames an interface (it must be down).
    pub fn set_name(&mut self, index: u32, name: &str) -> Result<()> {
        self.set_attribute(index, LinkAttribute::IfName(name.to_owned()), &|| {
            format!("rename link {index} to {name}")
        })
    }

    /// Moves an interface to another network namespace, where it is down and without addresses.
    pub fn set_netns(&mut self, index: u32, netns: BorrowedFd<'_>) -> Result<()> {
        self.set_attribute(index, LinkAttribute::NetNsFd(netns.as_raw_fd()), &|| {
            format!("move link {index} to another network namespace")
        })
    }

    pub(crate) fn set_attribute(
        &mut self,
        index: u32,
        attribute: LinkAttribute,
        operation: &dyn Fn() -> String,
    ) -> Result<()> {
        let mut message = link_message(index);
        message.attributes.push(attribute);
        self.request(operation, RouteNetlinkMessage::SetLink(message), 0).map(drop)
    }
}

pub(crate) fn link_message(index: u32) -> LinkMessage {
    let mut message = LinkMessage::default();
    message.header.index = index;
    message
}

fn veth_message(veth: &Veth<'_>) -> LinkMessage {
    let end = |name: &str, mac: Option<Mac>| {
        let mut message = LinkMessage::default();
        message.attributes.push(LinkAttribute::IfName(name.to_owned()));
        message.attributes.extend(veth.mtu.map(LinkAttribute::Mtu));
        message.attributes.extend(mac.map(|mac| LinkAttribute::Address(mac.0.to_vec())));
        message
    };
    let mut peer = end(veth.peer, veth.peer_mac);
    peer.attributes.extend(veth.peer_netns.map(|netns| LinkAttribute::NetNsFd(netns.as_raw_fd())));
    let mut message = end(veth.name, veth.mac);
    message.attributes.push(LinkAttribute::LinkInfo(vec![
        LinkInfo::Kind(InfoKind::Veth),
        LinkInfo::Data(InfoData::Veth(InfoVeth::Peer(peer))),
    ]));
    message
}

fn xdp_program_of(message: RouteNetlinkMessage) -> Option<u32> {
    let RouteNetlinkMessage::NewLink(message) = message else { return None };
    let xdp = message.attributes.into_iter().find_map(|attribute| match attribute {
        LinkAttribute::Xdp(xdp) => Some(xdp),
        _ => None,
    })?;
    xdp.iter().find_map(|attribute| match *attribute {
        LinkXdp::ProgId(id) | LinkXdp::DrvProgId(id) | LinkXdp::SkbProgId(id) | LinkXdp::HwProgId(id)
            if id != 0 =>
        {
            Some(id)
        }
        _ => None,
    })
}

fn link_of(message: RouteNetlinkMessage) -> Option<NetworkLink> {
    let RouteNetlinkMessage::NewLink(message) = message else { return None };
    let layer = message.header.link_layer_type;
    let mut link = NetworkLink {
        index: message.header.index,
        name: String::new(),
        mac: None,
        mtu: 0,
        up: message.header.flags.contains(LinkFlags::Up),
        running: message.header.flags.contains(LinkFlags::LowerUp),
        loopback: message.header.flags.contains(LinkFlags::Loopback),
        ethernet: matches!(layer, LinkLayerType::Ether | LinkLayerType::Loopback),
        master: None,
        lower: None,
        kind: None,
        is_alb_bond: false,
    };
    let mut lower_is_foreign = false;
    for attribute in message.attributes {
        match attribute {
            LinkAttribute::IfName(name) => link.name = name,
            LinkAttribute::Mtu(mtu) => link.mtu = mtu,
            LinkAttribute::Address(bytes) => link.mac = bytes.try_into().ok().map(Mac),
            LinkAttribute::Controller(master) => link.master = Some(master),
            LinkAttribute::Link(lower) => link.lower = Some(lower),
            LinkAttribute::LinkNetNsId(_) => lower_is_foreign = true,
            LinkAttribute::LinkInfo(infos) => {
                for info in infos {
                    match info {
                        LinkInfo::Kind(kind) => link.kind = Some(kind.to_string()),
                        LinkInfo::Data(InfoData::Bond(options)) => {
                            link.is_alb_bond = options.contains(&InfoBond::Mode(BondMode::BalanceAlb));
                        }
                        _ => {}
                    }
                }
            }
            _ => {}
        }
    }
    link.lower = link.lower.filter(|_| !lower_is_foreign);
    Some(link)
}

#[cfg(test)]
mod tests {
    use netlink_packet_core::Emitable;
    use netlink_packet_route::link::XdpAttached;

    use super::*;

    #[test]
    fn xdp_attribute_gives_program_id_and_mode() {
        let program = |mode, id: Option<LinkXdp>| {
            let mut message = link_message(1);
            message
                .attributes
                .push(LinkAttribute::Xdp(id.into_iter().chain([LinkXdp::Attached(mode)]).collect()));
            xdp_program_of(RouteNetlinkMessage::NewLink(message))
        };
        assert_eq!(program(XdpAttached::None, None), None);
        assert_eq!(program(XdpAttached::Driver, Some(LinkXdp::DrvProgId(7))), Some(7));
        assert_eq!(program(XdpAttached::SocketBuffer, Some(LinkXdp::SkbProgId(8))), Some(8));
    }

    #[test]
    fn a_veth_request_names_both_ends_and_both_addresses() {
        let message = veth_message(&Veth {
            name: "left0",
            peer: "right0",
            peer_netns: None,
            mtu: Some(1700),
            mac: Some(Mac([2, 0, 0, 0, 0, 1])),
            peer_mac: None,
        });
        let mut bytes = vec![0; message.buffer_len()];
        message.emit(&mut bytes);
        let has = |part: &[u8]| bytes.windows(part.len()).any(|window| window == part);
        assert!(has(b"left0\0") && has(b"right0\0") && has(b"veth"));
        assert!(has(&1700u32.to_ne_bytes()) && has(&[2, 0, 0, 0, 0, 1]));
        // IFLA_NET_NS_FD (28) is present only if a namespace was given.
        assert!(!message.attributes.iter().any(|attribute| matches!(attribute, LinkAttribute::NetNsFd(_))));
        assert!(!has(&[8, 0, 28, 0]));
    }

    #[test]
    fn only_a_new_link_message_yields_a_link() {
        assert_eq!(link_of(RouteNetlinkMessage::DelLink(LinkMessage::default())), None);
        assert!(link_of(RouteNetlinkMessage::NewLink(LinkMessage::default())).is_some());
    }
}
