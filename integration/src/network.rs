//! The network of the tests with NAT, a floating IP or the manual's recipes. Each interface has an IPv4 and an IPv6 address.
//!
//! ```text
//!            subnet 0          subnet 1     eth0         eth1    subnet 2
//!   client ─────────── router ───────────────── members ────────────┬──── near backend
//!                                                                   │                    subnet 3
//!                                                                   └──── inner router ─────────── far backend
//! ```

use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::OwnedFd;
use std::process::Command;
use std::sync::Arc;

use phalanx_forwarder::ForwarderKind;
use phalanx_lab::netns::Netns;
use phalanx_linux::{BpfInstruction, LoadedProgram, Tcx, TcxLink, switch_offloads_off};

use crate::builder::{self, MTU, add_address, bridge, cable, host, prepare_for_xdp};
use crate::{forwarder, ip, stdout_of};

/// The MTU between the members leaves room for hand-offs.
const FRONT_MTU: u32 = 1600;

/// The addresses of one family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    /// `10.0.SUBNET.HOST`
    V4,
    /// `fd00:SUBNET::HOST`
    V6,
}

/// Both families.
pub const FAMILIES: [Family; 2] = [Family::V4, Family::V6];

impl Family {
    /// The address of a host in a subnet.
    pub fn address(self, subnet: u8, host: u8) -> IpAddr {
        match self {
            Self::V4 => [10, 0, subnet, host].into(),
            Self::V6 => Ipv6Addr::new(0xfd00, subnet.into(), 0, 0, 0, 0, 0, host.into()).into(),
        }
    }

    const fn prefix(self) -> u8 {
        if matches!(self, Self::V4) { 24 } else { 64 }
    }

    /// A subnet's prefix.
    pub fn subnet(self, subnet: u8) -> String {
        format!("{}/{}", self.address(subnet, 0), self.prefix())
    }

    /// The client's address.
    pub fn client(self) -> IpAddr {
        self.address(0, 2)
    }

    /// The router's address on the members' LAN.
    pub fn router(self) -> IpAddr {
        self.address(1, 1)
    }

    /// A member's address on `eth0`.
    pub fn member(self, id: u32) -> IpAddr {
        self.address(1, 10 + id as u8)
    }

    /// The VIP is in the members' subnet, so that they can advertise it by ARP and NDP too.
    pub fn vip(self) -> IpAddr {
        self.address(1, 100)
    }

    /// The backends' default gateway, which a member advertises.
    pub fn gateway(self) -> IpAddr {
        self.address(2, 1)
    }

    /// The near backend's address.
    pub fn near(self) -> IpAddr {
        self.address(2, 21)
    }

    /// The far backend's address.
    pub fn far(self) -> IpAddr {
        self.address(3, 21)
    }
}

/// The hosts of the module's diagram.
#[derive(Debug)]
pub struct Network {
    /// The client, behind the router.
    pub client: Netns,
    /// The members' default gateway.
    pub router: Netns,
    /// The members, in the order of their IDs.
    pub members: Vec<Arc<Netns>>,
    /// The backend on the members' second subnet.
    pub near: Netns,
    /// The router to the far backend.
    pub inner_router: Netns,
    /// The backend behind the inner router.
    pub far: Netns,
    /// Has a bridge `subnetN` with ports `portN-HOST` for the subnets 1 and 2.
    pub switch: Netns,
    /// A veth receives from XDP only while it has a program itself.
    pass_programs: Vec<OwnedFd>,
}

impl Network {
    /// Builds the network with this many members.
    pub fn build(members: u32) -> Self {
        let [client, near, far, switch] = ["client", "near", "far", "switch"].map(|name| host(name, false));
        let [router, inner_router] = ["router", "inner"].map(|name| host(name, true));
        let members: Vec<_> = (1..=members).map(|id| Arc::new(host(&format!("member{id}"), true))).collect();
        bridge((&switch, "subnet1"), None);
        bridge((&switch, "subnet2"), None);
        let mut pass_programs = Vec::new();
        let mut plug = |netns: &Netns, interface: &str, subnet: u8, number: u8| {
            pass_programs.extend(plug(&switch, (netns, interface), subnet, number));
        };
        plug(&router, "eth0", 1, 1);
        plug(&inner_router, "eth0", 2, 2);
        plug(&near, "eth0", 2, 21);
        for (member, number) in members.iter().zip(11..) {
            // Strict reverse path filtering is the default of several distributions.
            member.sysctl(&[("net/ipv4/conf/all/rp_filter", "1")]).unwrap();
            plug(member, "eth0", 1, number);
            plug(member, "eth1", 2, number);
        }
        for (router, host, subnet, number) in [(&router, &client, 0, 2), (&inner_router, &far, 3, 21)] {
            cable((router, "eth1"), (host, "eth0"), MTU);
            for (netns, interface, number) in [(router, "eth1", 1), (host, "eth0", number)] {
                add_addresses(netns, interface, subnet, number);
                // Otherwise no receiver would verify the translated checksums.
                netns.enter(|| switch_offloads_off(interface)).unwrap().unwrap();
            }
        }
        for family in FAMILIES {
            let default = |netns: &Netns, via: IpAddr| ip(netns, &format!("route add default via {via}"));
            default(&client, family.address(0, 1));
            default(&near, family.gateway());
            default(&inner_router, family.gateway());
            default(&far, family.address(3, 1));
            for member in &members {
                default(member, family.router());
                ip(member, &format!("route add {} via {}", family.subnet(3), family.address(2, 2)));
            }
        }
        Self { client, router, members, near, inner_router, far, switch, pass_programs }
    }

    /// Moves the near backend to the members' first subnet, where it is host 21 too.
    pub fn plug_near_backend_into_front(&mut self) {
        ip(&self.near, "link set eth0 down");
        self.pass_programs.extend(plug(&self.switch, (&self.near, "eth1"), 1, 21));
        for family in FAMILIES {
            ip(&self.near, &format!("route add default via {}", family.router()));
        }
    }

    /// Moves the near backend to the members' first subnet, and sets their second NIC down.
    pub fn use_one_lan(&mut self) {
        self.plug_near_backend_into_front();
        self.members.iter().for_each(|member| drop(ip(member, "link set eth1 down")));
    }

    /// Gives the members a loose reverse path filter, and no IP forwarding unless XDP needs it.
    pub fn use_defaults_of_distributions(&self) {
        let forwards = if forwarder() == ForwarderKind::Xdp { "1" } else { "0" };
        for member in &self.members {
            member
                .sysctl(&[("net/ipv4/ip_forward", forwards), ("net/ipv4/conf/all/rp_filter", "2")])
                .unwrap();
        }
        // A redirect would tie a host on the members' LAN to one member.
        let redirects =
            ["net/ipv4/conf/all/send_redirects", "net/ipv4/conf/eth0/send_redirects"].map(|name| (name, "0"));
        self.router.sysctl(&redirects).unwrap();
    }

    /// Makes each member's `eth0` a bridge with the port `uplink`, as on a hypervisor. `br_netfilter` is off.
    pub fn use_bridges(&self) {
        for (host, id) in self.members.iter().zip(1..) {
            for command in ["address flush dev eth0", "link set eth0 down", "link set eth0 name uplink"] {
                ip(host, command);
            }
            bridge((host, "eth0"), Some(&format!("02:00:00:00:01:{:02x}", 10 + id)));
            ip(host, "link set uplink master eth0 up");
            for family in FAMILIES {
                add_address((host, "eth0"), family.member(id));
                ip(host, &format!("route replace default via {}", family.router()));
            }
            set_bridge_netfilter(host, false);
        }
    }

    /// Adds a host that forwards nothing to the members' first subnet.
    pub fn add_host(&mut self, number: u8) -> Netns {
        let netns = host("bystander", false);
        self.pass_programs.extend(plug(&self.switch, (&netns, "eth0"), 1, number));
        netns
    }

    /// Makes the router send the packets for the VIP, and for the backends' own addresses, to one member.
    pub fn route_vip(&self, family: Family, member: u32) {
        for to in [family.vip().to_string(), family.subnet(2), family.subnet(3)] {
            ip(&self.router, &format!("route replace {to} via {}", family.member(member)));
        }
    }

    /// Calls [`Self::route_vip`] for both families.
    pub fn route_vips(&self, member: u32) {
        FAMILIES.into_iter().for_each(|family| self.route_vip(family, member));
    }

    /// Returns the member to which the near backend sends its replies.
    pub fn gateway_member(&self, family: Family) -> Option<u32> {
        let entry = ip(&self.near, &format!("neighbour show {}", family.gateway()));
        let mac = |member: &Netns| member.netlink().unwrap().link("eth1").unwrap().mac.unwrap().to_string();
        self.members.iter().zip(1..).find(|(member, _)| entry.contains(&mac(member))).map(|(_, id)| id)
    }
}

/// Connects an interface to a subnet of the switch. Returns the program that the port needs with XDP.
fn plug(switch: &Netns, (netns, interface): (&Netns, &str), subnet: u8, number: u8) -> Option<OwnedFd> {
    let port = format!("port{subnet}-{number}");
    let mtu = if subnet == 1 { FRONT_MTU } else { MTU };
    builder::plug((switch, &format!("subnet{subnet}")), &port, (netns, interface), mtu);
    add_addresses(netns, interface, subnet, number);
    prepare_for_xdp((switch, &port), (netns, interface))
}

/// Sets whether the frames on the host's bridges pass its IP firewall. Loading the module `br_netfilter` turns that on.
pub fn set_bridge_netfilter(host: &Netns, is_on: bool) {
    let names = ["net/bridge/bridge-nf-call-iptables", "net/bridge/bridge-nf-call-ip6tables"];
    let value = if is_on { "1" } else { "0" };
    host.sysctl(&names.map(|name| (name, value))).expect("br_netfilter");
}

/// The verdict `TC_ACT_OK`, after which no other filter runs.
pub const TC_ACCEPT: u32 = 0;
/// The verdict `TC_ACT_UNSPEC`, which passes the packet to the next filter.
pub const TC_CONTINUE: u32 = u32::MAX;

/// Adds a filter with priority 1 to the `ingress` or `egress` of `eth0`, which returns `verdict` for every packet.
pub fn add_foreign_filter(host: &Netns, direction: &str, verdict: u32) {
    stdout_of(host, Command::new("tc").args("qdisc replace dev eth0 clsact".split(' ')));
    let words = format!("filter add dev eth0 {direction} prio 1 bpf da bytecode");
    stdout_of(host, Command::new("tc").args(words.split(' ')).arg(format!("1,6 0 0 {verdict}")));
}

/// Attaches a tc program that accepts every packet, in front of all others on `eth0`.
pub fn attach_accepting_program(host: &Netns) -> TcxLink {
    // `ret #0`, which is `TC_ACT_OK`.
    let program =
        LoadedProgram::load("agent", &[BpfInstruction { code: 6, jt: 0, jf: 0, k: 0 }], None).unwrap();
    let index = host.netlink().unwrap().link("eth0").unwrap().index;
    host.enter(Tcx::open).unwrap().unwrap().link_first(index, &program).expect("tcx, of Linux 6.6")
}

fn add_addresses(netns: &Netns, interface: &str, subnet: u8, host: u8) {
    for family in FAMILIES {
        add_address((netns, interface), family.address(subnet, host));
    }
}
