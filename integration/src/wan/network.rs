//! The network of several sites. Site `a` has N = 1, and so on.
//!
//! ```text
//!   client ─────── router ─── LAN 10.N.0.0/24 ─┬─ members .11 and .12
//!   10.N.9.2         │                         └─ backend .21
//!                   WAN: a link to each other router
//! ```

use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use phalanx_flow::encap::GENEVE_LENGTH;
use phalanx_flow::key::TCP;
use phalanx_flow::packet::{Link, parse};
use phalanx_forwarder::ForwarderKind;
use phalanx_lab::netns::Netns;
use phalanx_lab::wan::{End, Quality, Wan};

use crate::builder::{self, MTU, add_address, bridge, host, prepare_for_xdp};
use crate::{forwarder, ip};

/// A link without a fault, with a round trip of 80 ms.
pub const SOUND: Quality = Quality { delay: Duration::from_millis(40), loss: 0, largest: usize::MAX };
/// A link that loses every packet.
pub const CUT: Quality = Quality { loss: 100, ..SOUND };

/// The subnets of a site.
pub(super) const LAN: u8 = 0;
pub(super) const ROUTED: u8 = 5;
const CLIENTS: u8 = 9;

/// The numbers of hosts in a subnet.
pub(super) const ROUTER: u8 = 1;
const CLIENT: u8 = 2;
pub(super) const BACKEND: u8 = 21;
pub(super) const FIRST_SOURCE: u8 = 224;

pub(super) fn address(site: usize, subnet: u8, host: u8) -> IpAddr {
    [10, site as u8 + 1, subnet, host].into()
}

/// The name of the site with this index.
pub fn name(site: usize) -> String {
    char::from(b'a' + site as u8).to_string()
}

/// A site's hosts, other than its members.
#[derive(Debug)]
pub struct Hosts {
    pub(super) router: Netns,
    /// The host of the site's clients.
    pub client: Netns,
    pub(super) backend: Netns,
}

/// The host of a member.
#[derive(Debug)]
pub struct MemberHost {
    /// The member's ID.
    pub id: u32,
    pub(super) site: usize,
    pub(super) address: IpAddr,
    /// The host's namespace.
    pub netns: Arc<Netns>,
    port: String,
}

/// All sites.
#[derive(Debug)]
pub struct Network {
    /// The links between the routers.
    pub wan: Wan,
    /// The hosts of each site.
    pub sites: Vec<Hosts>,
    /// The members of all sites, in the order of their IDs.
    pub members: Vec<MemberHost>,
    _pass_programs: Vec<OwnedFd>,
}

impl Network {
    /// `sizes` has the number of members at each site.
    pub(super) fn build(sizes: &[u8]) -> Self {
        let mut sites = Vec::new();
        let mut members = Vec::new();
        let mut ends = Vec::new();
        let mut pass_programs = Vec::new();
        for (site, size) in sizes.iter().enumerate() {
            let router = router(site);
            let mut plug = |port: &str, subnet, number, forwards| {
                let netns = host(port, forwards);
                builder::plug((&router, &format!("subnet{subnet}")), port, (&netns, "eth0"), MTU);
                add_address((&netns, "eth0"), address(site, subnet, number));
                ip(&netns, &format!("route add default via {}", address(site, subnet, ROUTER)));
                pass_programs.extend(prepare_for_xdp((&router, port), (&netns, "eth0")));
                netns
            };
            for number in 11..11 + size {
                let id = members.len() as u32 + 1;
                let port = format!("member{id}");
                let netns = Arc::new(plug(&port, LAN, number, forwarder() == ForwarderKind::Xdp));
                members.push(MemberHost { id, site, address: address(site, LAN, number), netns, port });
            }
            let client = plug("client", CLIENTS, CLIENT, false);
            let backend = plug("backend", LAN, BACKEND, false);
            for other in (0..sizes.len()).filter(|other| *other != site) {
                ends.push(End::new(&router, &format!("wan{other}"), site, other).unwrap());
                ip(&router, &format!("link set wan{other} mtu 1400 txqueuelen 4000 up"));
                ip(&router, &format!("route add {}/16 dev wan{other}", address(other, 0, 0)));
            }
            sites.push(Hosts { router, client, backend });
        }
        Self {
            wan: Wan::start(ends, SOUND, client_packet).unwrap(),
            sites,
            members,
            _pass_programs: pass_programs,
        }
    }

    /// The members of one site.
    pub fn members_at(&self, site: usize) -> impl Iterator<Item = &MemberHost> {
        self.members.iter().filter(move |member| member.site == site)
    }

    /// Sets a member's switch port `up` or `down`.
    pub(super) fn set_port(&self, id: u32, state: &str) {
        let member = &self.members[id as usize - 1];
        ip(&self.sites[member.site].router, &format!("link set {} {state}", member.port));
    }

    /// Gives all links of a site this quality, and repairs the others.
    pub fn set_links(&self, site: usize, quality: Quality) {
        self.wan.set_qualities(|from, to| if from == site || to == site { quality } else { SOUND });
    }
}

fn router(site: usize) -> Netns {
    let router = host("router", true);
    let settings = [
        ("net/ipv4/conf/all/send_redirects", "0"),
        ("net/ipv4/conf/default/send_redirects", "0"),
        ("net/ipv4/conf/all/rp_filter", "0"),
        ("net/ipv4/conf/default/rp_filter", "0"),
        ("net/ipv4/fib_multipath_hash_policy", "1"),
    ];
    router.sysctl(&settings).unwrap();
    for subnet in [LAN, CLIENTS] {
        let name = format!("subnet{subnet}");
        bridge((&router, &name), Some(&format!("02:00:00:00:0{site}:0{subnet}")));
        add_address((&router, &name), address(site, subnet, ROUTER));
    }
    router
}

/// Finds a packet from or to a client or a source address: a bare one, or one in GUE or a hand-off.
fn client_packet(packet: &[u8]) -> Option<&[u8]> {
    const IP_AND_UDP: usize = 28;
    let mut candidates =
        [0, IP_AND_UDP, IP_AND_UDP + GENEVE_LENGTH].into_iter().filter_map(|at| packet.get(at..));
    candidates.find(|inner| {
        let is_of_client = |address: &[u8]| match address {
            [10, _, CLIENTS, CLIENT] => true,
            [10, _, LAN | ROUTED, FIRST_SOURCE..=u8::MAX] => !is_source_check(inner),
            _ => false,
        };
        inner.starts_with(&[0x45])
            && inner.get(12..20).is_some_and(|addresses| addresses.chunks(4).any(is_of_client))
    })
}

/// Returns true if the packet belongs to a handshake by which a member tests a source address, also against the backends of
/// other sites. The SYN has sequence number 0, so the SYN-ACK acknowledges 1, and the member's RST has sequence number 1.
fn is_source_check(packet: &[u8]) -> bool {
    parse(packet, Link::Ip).is_ok_and(|packet| {
        packet.key.protocol == TCP && (packet.tcp_sequence <= 1 || packet.tcp_acknowledgment == 1)
    })
}
