//! Per-interface IP settings. Netlink can change them even where `/proc/sys` is read-only, as in a container.

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{
    AfSpecInet, AfSpecInet6, AfSpecUnspec, In6AddrGenMode, InetDevConf, LinkAttribute, LinkFlags,
};

use crate::rtnetlink::link::link_message;
use crate::{Error, Netlink, Result};

/// How an interface validates the source addresses of IPv4 packets: two of the sysctls in `net.ipv4.conf.NAME`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SourceValidation {
    /// The reverse path filter: 0 is off, 1 strict and 2 loose. The kernel uses the higher of this and `all.rp_filter`.
    pub rp_filter: i32,
    /// The interface accepts packets from this host's own addresses.
    pub accept_local: bool,
}

impl Netlink {
    /// Reads an interface's source validation.
    pub fn source_validation(&mut self, index: u32) -> Result<SourceValidation> {
        let operation = || format!("read the IPv4 settings of link {index}");
        let replies = self.request(&operation, RouteNetlinkMessage::GetLink(link_message(index)), 0)?;
        replies.into_iter().find_map(source_validation_of).ok_or_else(|| Error::Answer {
            operation: operation(),
            reason: "it contains no IPv4 settings".to_owned(),
        })
    }

    /// Sets an interface's `rp_filter` to 2.
    pub fn set_loose_reverse_path(&mut self, index: u32) -> Result<()> {
        let mut settings = InetDevConf::default();
        settings.rp_filter = 2;
        self.set_attribute(index, ipv4(settings), &|| format!("set rp_filter of link {index} to 2"))
    }

    /// Sets an interface's `arp_ignore` to 1: it answers ARP only for its own addresses.
    pub fn set_arp_ignore(&mut self, index: u32) -> Result<()> {
        let mut settings = InetDevConf::default();
        settings.arp_ignore = 1;
        self.set_attribute(index, ipv4(settings), &|| format!("set arp_ignore of link {index} to 1"))
    }

    /// Sets an interface's `arp_announce` to 2: its ARP requests name only its own addresses as their sender.
    pub fn set_arp_announce(&mut self, index: u32) -> Result<()> {
        let mut settings = InetDevConf::default();
        settings.arp_announce = 2;
        self.set_attribute(index, ipv4(settings), &|| format!("set arp_announce of link {index} to 2"))
    }

    /// Sets an interface's `accept_local` to 1.
    pub fn set_accept_local(&mut self, index: u32) -> Result<()> {
        let mut settings = InetDevConf::default();
        settings.accept_local = 1;
        self.set_attribute(index, ipv4(settings), &|| format!("set accept_local of link {index} to 1"))
    }

    /// Keeps an interface from generating an IPv6 link-local address when it comes up. Does nothing on a host without
    /// IPv6.
    pub fn disable_link_local_address(&mut self, index: u32) -> Result<()> {
        let mode = AfSpecUnspec::Inet6(vec![AfSpecInet6::AddrGenMode(In6AddrGenMode::None)]);
        let operation = || format!("disable the link-local address of link {index}");
        match self.set_attribute(index, LinkAttribute::AfSpecUnspec(vec![mode]), &operation) {
            Err(error) if error.errno() == Some(libc::EAFNOSUPPORT) => Ok(()),
            result => result,
        }
    }

    /// Makes an interface send without resolving neighbours.
    pub fn disable_arp(&mut self, index: u32) -> Result<()> {
        let mut message = link_message(index);
        message.header.flags = LinkFlags::Noarp;
        message.header.change_mask = LinkFlags::Noarp;
        self.request(&|| format!("disable ARP on link {index}"), RouteNetlinkMessage::SetLink(message), 0)
            .map(drop)
    }

    /// Makes the kernel segment GSO packets before an interface sends them.
    pub fn disable_gso(&mut self, index: u32) -> Result<()> {
        self.set_attribute(index, LinkAttribute::GsoMaxSegs(1), &|| format!("disable GSO on link {index}"))
    }
}

/// The attribute that changes the settings that are not 0.
fn ipv4(settings: InetDevConf) -> LinkAttribute {
    LinkAttribute::AfSpecUnspec(vec![AfSpecUnspec::Inet(vec![AfSpecInet::DevConfRequest(settings)])])
}

fn source_validation_of(message: RouteNetlinkMessage) -> Option<SourceValidation> {
    let RouteNetlinkMessage::NewLink(message) = message else { return None };
    let families = message.attributes.into_iter().find_map(|attribute| match attribute {
        LinkAttribute::AfSpecUnspec(families) => Some(families),
        _ => None,
    })?;
    let ipv4 = families.into_iter().find_map(|family| match family {
        AfSpecUnspec::Inet(attributes) => Some(attributes),
        _ => None,
    })?;
    ipv4.into_iter().find_map(|attribute| match attribute {
        AfSpecInet::DevConf(InetDevConf { rp_filter, accept_local, .. }) => {
            Some(SourceValidation { rp_filter, accept_local: accept_local != 0 })
        }
        _ => None,
    })
}

impl Netlink {
    /// Returns true if an interface's reverse path filter is strict (RFC 3704 §2.2), by its own setting and that of `all`.
    /// An unreadable value of `all` counts as strict.
    pub fn has_strict_reverse_path(&mut self, index: u32) -> Result<bool> {
        const STRICT: i32 = 1;
        let all = std::fs::read_to_string("/proc/sys/net/ipv4/conf/all/rp_filter");
        let all = all.ok().and_then(|value| value.trim().parse().ok()).unwrap_or(STRICT);
        Ok(all.max(self.source_validation(index)?.rp_filter) == STRICT)
    }
}
