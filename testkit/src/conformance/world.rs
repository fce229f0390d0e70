//! The simulated cluster of the conformance suite and the packet table. The forwarder under test is member 1.
//!
//! ```text
//!  clients 10.9.0.0/16, 2001:db8:9::/48 ── router ── us, member 1, 10.0.0.1; members 2 to 4 at 10.0.0.2 to .4
//!  services 192.0.2.1: tcp 80, tcp 443 (fragments), tcp 81 (no backend), udp 53;  2001:db8::1: tcp 80, udp 53
//!  backends 0: l2 10.0.1.1   1: ipip 10.0.1.2   2: gue 10.0.1.3   3: ipip fd00:1::4   4: gue fd00:1::5   5: l2 10.0.1.6
//!  with `nat`, all services use 6: 10.9.2.21:8080 or 7: [2001:db8:9:2::21]:8080, which are routed like the clients
//! ```

use phalanx_forwarder::ServiceSettings;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use phalanx_flow::decide::Admission;
use phalanx_flow::member::Liveness;
use phalanx_flow::{
    BackendId, BackendIndex, FlowKey, FlowSeed, MemberId, MemberSlot, Method, Row, RowFunction,
};
use phalanx_forwarder::plan::{
    Handoff, NatReply, NextHop, NextHops, Plan, PlanBackend, PlanMember, PlanService, SlotSet, Slots,
};

use super::frames::{COOKIE, OUR_MAC, ROUTER_MAC};

/// The UDP port of the hand-off tunnel.
pub const HANDOFF_PORT: u16 = 6081;
/// The data address of the member under test.
pub const OUR_ADDRESS: &str = "10.0.0.1";

/// The port of the NAT backends.
pub const NAT_PORT: u16 = 8080;

/// The addresses of one family.
#[derive(Clone, Copy, Debug)]
pub struct Family {
    /// `ip4` or `ip6`, as in a [frame's description](super::frames).
    pub name: &'static str,
    /// A client.
    pub client: &'static str,
    /// The VIP.
    pub vip: &'static str,
    /// The NAT backend.
    pub backend: &'static str,
    /// The NAT backend's gateway.
    pub gateway: &'static str,
    /// Another host that is routed like the clients.
    pub other: &'static str,
    /// The ICMP type and code of "packet too big".
    pub too_big: &'static str,
}

/// IPv4 and IPv6.
pub const FAMILIES: [Family; 2] = [
    Family {
        name: "ip4",
        client: "10.9.0.1",
        vip: "192.0.2.1",
        backend: "10.9.2.21",
        gateway: "192.0.2.254",
        other: "10.9.7.7",
        too_big: "3 4",
    },
    Family {
        name: "ip6",
        client: "2001:db8:9::1",
        vip: "2001:db8::1",
        backend: "2001:db8:9:2::21",
        gateway: "2001:db8::fe",
        other: "2001:db8:9:7::7",
        too_big: "2 0",
    },
];

impl Family {
    /// Completes a frame's description. `template` lacks the first word, and has `CLIENT`, `VIP`, `BACKEND`, `GATEWAY`,
    /// `OTHER` and `TOO_BIG` in place of the fields, `IP` for the first word of a nested packet, and `DF` for the
    /// options of an IPv4 packet that must not be fragmented.
    pub fn line(&self, template: &str) -> String {
        // The kernel replaces an identification of 0 in the packets that it sends.
        let dont_fragment = if self.name == "ip4" { "id=1 df " } else { "" };
        let fields = [
            ("CLIENT", self.client),
            ("VIP", self.vip),
            ("BACKEND", self.backend),
            ("GATEWAY", self.gateway),
            ("OTHER", self.other),
            ("TOO_BIG", self.too_big),
            ("IP", self.name),
            ("DF ", dont_fragment),
        ];
        fields.iter().fold(format!("IP {template}"), |line, (name, value)| line.replace(name, value))
    }

    /// The ID of the NAT backend.
    pub fn nat_backend_id(&self) -> BackendId {
        BackendId::new(ip(self.backend), Method::Nat, NAT_PORT)
    }
}

/// The settings that vary between test cases.
#[derive(Clone, Debug)]
pub struct World {
    /// The owner and backups of every row, by member id.
    pub row: Vec<u32>,
    /// The flags of every row, such as [`Row::HAS_SECOND_BACKUP`].
    pub row_flags: u16,
    /// The owner and backups of every row of the previous table, during a handover.
    pub previous: Option<Vec<u32>>,
    /// The liveness of the members that are not alive.
    pub liveness: Vec<(u32, Liveness)>,
    /// The hashed backend of every hash slot.
    pub backend: u32,
    /// The hashed backend of every hash slot before a member was lost.
    pub earlier: Option<u32>,
    /// Marks every hash slot as having just changed its backend.
    pub remapped: bool,
    /// A backend that has failed and whose flows are reset.
    pub failed: Option<u32>,
    /// A backend that takes no new connections, and the reason.
    pub closed: Option<(u32, Admission)>,
    /// The UDP services keep no records.
    pub stateless: bool,
    /// Replicate on the first packet.
    pub replicate_syn: bool,
    /// Fragment hand-offs that exceed the path MTU.
    pub fragment_hand_offs: bool,
    /// Request a cache fill for flows that are handed off.
    pub uses_cache_fill: bool,
    /// Whether a member has been suspected for so short a time that the suspicion may well be false. See
    /// [`Plan::has_new_suspect`].
    pub has_new_suspect: bool,
    /// The path MTU to all members and backends.
    pub mtu: u16,
    /// Whether next hops are resolved.
    pub resolved: bool,
    /// All services use the NAT backend of their address family.
    pub nat: bool,
}

impl Default for World {
    fn default() -> Self {
        Self {
            row: vec![1, 2, 3],
            row_flags: 0,
            previous: None,
            liveness: Vec::new(),
            backend: 0,
            earlier: None,
            remapped: false,
            failed: None,
            closed: None,
            stateless: false,
            replicate_syn: false,
            fragment_hand_offs: false,
            uses_cache_fill: false,
            has_new_suspect: false,
            mtu: 1500,
            resolved: true,
            nat: false,
        }
    }
}

/// Parses an IP address.
///
/// # Panics
/// If the text is not an address.
pub fn ip(text: &str) -> IpAddr {
    text.parse().expect("an address")
}

/// Parses a flow key such as `tcp 10.9.0.1 40000 192.0.2.1 80`.
///
/// # Panics
/// If the line is malformed.
pub fn key(line: &str) -> FlowKey {
    let words: Vec<&str> = line.split(' ').collect();
    let port = |text: &str| text.parse::<u16>().expect("a port");
    let protocol = if words[0] == "tcp" { 6 } else { 17 };
    FlowKey::new(protocol, (ip(words[1]), port(words[2])), (ip(words[3]), port(words[4])))
        .expect("same address family")
}

/// The backends, by their index.
pub fn backends() -> Vec<BackendId> {
    vec![
        BackendId::new(ip("10.0.1.1"), Method::L2, 0),
        BackendId::new(ip("10.0.1.2"), Method::IpIp, 0),
        BackendId::new(ip("10.0.1.3"), Method::Gue, 5555),
        BackendId::new(ip("fd00:1::4"), Method::IpIp, 0),
        BackendId::new(ip("fd00:1::5"), Method::Gue, 5555),
        BackendId::new(ip("10.0.1.6"), Method::L2, 0),
    ]
}

impl World {
    /// The forwarding plan of member 1.
    pub fn plan(&self) -> Plan {
        let slot = |id: u32| MemberSlot(id as u16 - 1);
        let row = |ids: &[u32]| {
            let mut row = Row { flags: self.row_flags, ..Row::EMPTY };
            for (place, id) in row.ranks.iter_mut().zip(ids) {
                *place = slot(*id);
            }
            row
        };
        let row_function = RowFunction::Rendezvous { mask: 0xffff, sites: 0 };
        let rows = |ids: &[u32]| -> Arc<[Row]> { vec![row(ids); row_function.row_count() as usize].into() };
        let liveness = |id| {
            let known = self.liveness.iter().find(|(member, _)| *member == id);
            known.map_or(Liveness::Alive, |(_, liveness)| *liveness)
        };
        let slots = |backend| Arc::new(Slots::all(BackendIndex(backend)));
        let service = |address: &str, port, protocol| PlanService {
            backend_count: backends().len(),
            settings: ServiceSettings {
                address: ip(address),
                port,
                last_port: port,
                protocol,
                affinity: None,
                allowed_sources: Arc::default(),
                denied_sources: Arc::default(),
                direct_clients: Arc::default(),
                dormant: Duration::from_secs(3_600),
                mss: None,
                idle: Duration::from_secs(60),
                linger: Duration::from_secs(10),
                reset_linger: Duration::from_secs(1),
                half_open: Duration::from_secs(5),
                has_picks: false,
                source: None,
                is_stateless: self.stateless && protocol == phalanx_flow::key::UDP,
                asks_firewall: false,
                replicate_syn: self.replicate_syn,
                fragment: false,
            },
            slots: slots(self.backend),
            earlier: self.earlier.map(slots),
            remapped: self.remapped.then(|| Arc::new(SlotSet::differing([slots(0), slots(1)]))),
            evicted: self.failed.map(BackendIndex).into_iter().collect(),
            closed: self
                .closed
                .map(|(index, admission)| (BackendIndex(index), admission))
                .into_iter()
                .collect(),
            refuses: false,
        };
        let plan = Plan {
            local: MemberSlot(0),
            site: 0,
            seed: FlowSeed([1, 2]),
            row_function,
            members: (1..=4)
                .map(|id| PlanMember {
                    is_remote: false,
                    id: MemberId(id),
                    address: ip(&format!("10.0.0.{id}")),
                    liveness: liveness(id),
                })
                .collect(),
            has_new_suspect: self.has_new_suspect,
            is_settled: false,
            checks_replies: true,
            rows: rows(&self.row),
            previous: self.previous.as_deref().map(rows),
            handoff: Handoff {
                port: HANDOFF_PORT,
                cookie: COOKIE,
                old_cookie: Some(COOKIE + 1),
                fragment: self.fragment_hand_offs,
                uses_cache_fill: self.uses_cache_fill,
            },
            services: vec![
                service("192.0.2.1", 80, 6),
                PlanService {
                    settings: ServiceSettings { fragment: true, ..service("192.0.2.1", 443, 6).settings },
                    ..service("192.0.2.1", 443, 6)
                },
                PlanService { slots: slots(u32::MAX), ..service("192.0.2.1", 81, 6) },
                service("192.0.2.1", 53, 17),
                service("2001:db8::1", 80, 6),
                service("2001:db8::1", 53, 17),
            ],
            backends: backends()
                .into_iter()
                .map(|id| PlanBackend {
                    id,
                    source: if id.family == 4 { ip(OUR_ADDRESS) } else { ip("fd00::1") },
                })
                .collect(),
            nat_replies: Arc::default(),
            gateways: Vec::new(),
            blocks: [].into(),
        };
        if self.nat { with_nat(plan) } else { plan }
    }

    /// Next hops that reach all members and backends through the router on `interface`.
    pub fn next_hops(&self, interface: u32) -> NextHops {
        let hop = self.resolved.then_some(NextHop {
            interface,
            source_mac: OUR_MAC,
            destination_mac: ROUTER_MAC,
            mtu: self.mtu,
            group: 0,
        });
        let backends = backends().len() + if self.nat { FAMILIES.len() } else { 0 };
        NextHops { members: vec![hop; 4], backends: vec![hop; backends], ..NextHops::default() }
    }
}

/// Adds the NAT backends and gateways, and gives every service the backend of its family.
fn with_nat(mut plan: Plan) -> Plan {
    let mut replies = Vec::new();
    for family in FAMILIES {
        let slots = Arc::new(Slots::all(BackendIndex(plan.backends.len() as u32)));
        let id = family.nat_backend_id();
        let source = if id.family == 4 { ip(OUR_ADDRESS) } else { ip("fd00::1") };
        plan.backends.push(PlanBackend { id, source });
        plan.gateways.push(ip(family.gateway));
        plan.services.retain(|service| matches!(service.port, 53 | 80));
        for service in plan.services.iter_mut().filter(|service| service.address == ip(family.vip)) {
            service.slots = Arc::clone(&slots);
            replies.push(NatReply { backend: SocketAddr::new(id.ip(), NAT_PORT), service: service.key() });
        }
    }
    replies.sort_unstable();
    Plan { nat_replies: replies.into(), ..plan }
}
