//! The firewalls, routers and members' hosts that are healthy, but differ from the plain network.

use phalanx_integration::clients::PORT;
use phalanx_integration::network::{
    Family, Network, TC_ACCEPT, add_foreign_filter, attach_accepting_program, set_bridge_netfilter,
};
use phalanx_integration::{ip, nft};
use phalanx_lab::netns::Netns;
use phalanx_linux::TcxLink;

use super::super::recipes::Site;

const V4: Family = Family::V4;
const IS_SYN: &str = "tcp flags & (syn|ack|fin|rst) == syn";
const IS_PING: &str = "icmp type echo-request";
const RESET: &str = "reject with tcp reset";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Surrounding {
    /// The server's port is published as a container's is.
    Dnat,
    /// The server's firewall drops what connection tracking finds invalid.
    StrictFirewall,
    SynProxy,
    SynCookies,
    /// The server's firewall refuses the members' new connections, except while a cell's clients connect.
    RejectsNew,
    DropsNew,
    NoTimestamps,
    /// The clients are behind a NAT that forgets a connection after 10 s, and then drops the server's segments.
    ClientNat,
    /// The clients' firewall does this with the segments that it does not know.
    ClientDrops,
    ClientResets,
    /// The router stops answering pings: all, those of the member without the VIP, or those beyond two per second.
    MuteRouter,
    RouterIgnoresOne,
    RouterLimitsPings,
    RouterForwardsNoPings,
    /// It begins to drop the pings for itself and those that it forwards.
    RouterDropsPings,
    /// The router's address moves to another MAC address, which accepts no packets for it.
    VrrpBackup,
    /// The server's firewall does this with the health checks, and passes the clients.
    ChecksDropped,
    ChecksRefused,
    /// The members' firewall denies by default, and admits their own ports, the service and pings.
    DefaultDeny,
    /// The members' interface is a bridge.
    Bridge,
    /// The same, with `br_netfilter` and a stateful firewall, as on a container host.
    BridgeNetfilter,
    /// Another program has a tcx program and a filter on the members' ingress, which accept every packet.
    ForeignIngress,
    /// It has such a filter on their egress.
    ForeignEgress,
}

impl Surrounding {
    /// Returns true if this is a property of the members' own hosts.
    pub(super) const fn is_of_members(self) -> bool {
        matches!(
            self,
            Self::DefaultDeny
                | Self::Bridge
                | Self::BridgeNetfilter
                | Self::ForeignIngress
                | Self::ForeignEgress
        )
    }

    /// The problems that are true.
    pub(super) const fn problems(self) -> &'static [&'static str] {
        match self {
            Self::RejectsNew | Self::DropsNew => &["service_handshakes_fail"],
            Self::RouterDropsPings => &["router_silent"],
            Self::ChecksDropped | Self::ChecksRefused => &["backend_unhealthy", "service_fails_open"],
            _ => &[],
        }
    }

    /// Sets up what is there before the members start. Returns the programs that stay attached as long as they live.
    pub(super) fn prepare(self, network: &Network) -> Vec<TcxLink> {
        let Network { near: server, client, router, members, .. } = network;
        let is_unknown = "meta l4proto tcp ct state invalid,new";
        match self {
            Self::Dnat => {
                let inner = V4.address(7, 1);
                ip(server, &format!("address add {inner}/32 dev lo"));
                self.add(
                    server,
                    "nat hook prerouting priority dstnat",
                    &format!("tcp dport {PORT} dnat to {inner}"),
                );
            }
            Self::StrictFirewall => self.track_strictly(server, "ct state invalid drop"),
            Self::SynProxy => {
                self.add(
                    server,
                    "filter hook prerouting priority raw",
                    &format!("tcp dport {PORT} {IS_SYN} notrack"),
                );
                // With timestamps, recent kernels reject their own proxy's ACK, and the server's greeting waits for a second.
                let proxy = "ct state invalid,untracked synproxy mss 1460 wscale 7 sack-perm";
                self.track_strictly(server, &format!("tcp dport {PORT} {proxy}; ct state invalid drop"));
                // As the manual says. The proxy accepts no connection whose addresses and ports it still tracks.
                let timeouts = [
                    ("net/netfilter/nf_conntrack_tcp_timeout_time_wait", "1"),
                    ("net/netfilter/nf_conntrack_tcp_timeout_close", "0"),
                ];
                server.sysctl(&timeouts).unwrap();
            }
            Self::SynCookies => server.sysctl(&[("net/ipv4/tcp_syncookies", "2")]).unwrap(),
            Self::NoTimestamps => server.sysctl(&[("net/ipv4/tcp_timestamps", "0")]).unwrap(),
            Self::ClientNat => {
                self.add(router, "nat hook postrouting priority srcnat", "iifname eth1 masquerade");
                self.filter(router, "meta l4proto tcp drop");
                for state in ["established", "fin_wait", "close_wait", "time_wait"] {
                    router
                        .sysctl(&[(&format!("net/netfilter/nf_conntrack_tcp_timeout_{state}"), "10")])
                        .unwrap();
                }
            }
            Self::ClientDrops => self.track_strictly(client, &format!("{is_unknown} drop")),
            Self::ClientResets => self.track_strictly(client, &format!("{is_unknown} {RESET}")),
            Self::RouterForwardsNoPings => {
                self.add(router, "filter hook forward priority 0", "ip protocol icmp drop")
            }
            Self::DefaultDeny => {
                let rules = format!(
                    "policy drop; ct state established,related accept; iifname lo accept; ip protocol icmp accept; \
                     udp dport {{ 6081, 7946, 7947 }} accept; tcp dport {PORT} accept"
                );
                members.iter().for_each(|host| self.filter(host, &rules));
            }
            Self::Bridge => network.use_bridges(),
            Self::BridgeNetfilter => {
                network.use_bridges();
                let rules = format!(
                    "ct state established,related accept; iifname lo accept; tcp dport != {PORT} drop"
                );
                for host in members {
                    set_bridge_netfilter(host, true);
                    self.filter(host, &rules);
                }
            }
            Self::ForeignIngress => {
                members.iter().for_each(|host| add_foreign_filter(host, "ingress", TC_ACCEPT));
                return members.iter().map(|host| attach_accepting_program(host)).collect();
            }
            Self::ForeignEgress => {
                members.iter().for_each(|host| add_foreign_filter(host, "egress", TC_ACCEPT))
            }
            _ => {}
        }
        Vec::new()
    }

    /// Sets up what changes once the members have seen the plain network.
    pub(super) fn begin(self, site: &Site) {
        let Network { near: server, router, .. } = &site.network;
        let is_check = format!("ip saddr {{ {}, {} }} tcp dport {PORT}", V4.member(1), V4.member(2));
        match self {
            Self::MuteRouter => self.filter(router, &format!("{IS_PING} drop")),
            Self::RouterDropsPings => {
                self.add(router, "filter hook prerouting priority 0", &format!("{IS_PING} drop"));
            }
            Self::RouterIgnoresOne => {
                self.filter(router, &format!("ip saddr {} {IS_PING} drop", V4.member(3 - site.holder())));
            }
            Self::RouterLimitsPings => {
                self.filter(router, &format!("{IS_PING} limit rate over 2/second drop"))
            }
            Self::VrrpBackup => {
                self.filter(router, &format!("ip daddr {} drop", V4.router()));
                router.sysctl(&[("net/ipv4/conf/eth0/arp_notify", "1")]).unwrap();
                ip(router, "link set eth0 address 02:00:00:00:01:02");
            }
            Self::ChecksDropped => self.filter(server, &format!("{is_check} drop")),
            Self::ChecksRefused => self.filter(server, &format!("{is_check} {RESET}")),
            _ => {}
        }
    }

    /// Switches the rule against new connections on or off, if there is one.
    pub(super) fn bar_new_connections(self, site: &Site, is_barred: bool) {
        let verdict = match self {
            Self::RejectsNew => RESET,
            Self::DropsNew => "drop",
            _ => return,
        };
        if is_barred {
            self.filter(
                &site.network.near,
                &format!("ip saddr {}/29 {IS_SYN} {verdict}", V4.address(1, 224)),
            );
        } else {
            nft(&site.network.near, &format!("delete table ip {self:?}"));
        }
    }

    fn track_strictly(self, host: &Netns, rules: &str) {
        self.filter(host, rules);
        host.sysctl(&[("net/netfilter/nf_conntrack_tcp_loose", "0")]).unwrap();
    }

    fn filter(self, host: &Netns, rules: &str) {
        self.add(host, "filter hook input priority 0", rules);
    }

    /// Adds a chain of this type to the surrounding's own table.
    fn add(self, host: &Netns, kind: &str, rules: &str) {
        let chain = kind.replace(' ', "_");
        nft(host, &format!("table ip {self:?} {{ chain {chain} {{ type {kind}; {rules}; }}; }}"));
    }
}
