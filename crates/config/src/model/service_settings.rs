//! The settings of `[[service]]`. [`declaration`](super::declaration) explains the syntax.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ipnet::IpNet;
use phalanx_flow::Method;

use crate::model::declaration::{duration, integer, optional, settings};
use crate::read::vip_interface;
use crate::syntax::keywords::keyword;
use crate::syntax::values::{self, HOUR, INVALID_ADDRESS, MINUTE, MS, SECOND, boolean};
use crate::{
    Active, Affinity, AllDown, BackendDefinition, BackendSource, BackendSpec, Balance, DatabaseRole,
    ForwardingMethod, GUE_PORT, HealthDefinition, HealthSpec, MAX_AFFINITY_TIMEOUT, OnMembers, OnMove,
    Previous, Priority, Protocol, RouteAttributes, ServiceOrigins, ServicePorts, Spares,
};

settings! {
    /// A service, with the fields of `[[service]]` in the configuration file. Durations have a unit, as in `500ms` or `15m`.
    pub struct ServiceDefinition {
        /// A unique label for logs, metrics and the admin API. The VIP, protocol and first port identify the service, so a
        /// rename changes nothing else. A request to the API may omit it if its path has it.
        ///
        /// Value: a name.
        pub name: Option<String>,
        /// The VIP, unless the service has `site_addresses`. Except with `nat` and `snat`, backends must have it on a loopback or
        /// tunnel device.
        ///
        /// Value: an IPv4 or IPv6 address.
        #[schema(value_type = String, example = "192.0.2.1", required = true)]
        pub address: IpAddr,
        /// With `owner_site = "local"`, in place of `address` and `sites`: the VIP of each site. It stands for
        /// [one service at each site](local-sites.md#one-service-for-all-sites), named `NAME-SITE`. JSON responses list those.
        ///
        /// Value: a table such as `{ berlin = "10.1.0.100", paris = "10.2.0.100" }`, with up to 32 sites. Default: none.
        #[serde(default)]
        pub site_addresses: BTreeMap<String, String>,
        /// The ports that clients connect to.
        ///
        /// Value: 1 to 65535, a range such as `"20000-20100"`, or `"all"`.
        #[schema(required = true)]
        pub port: ServicePorts,
        /// The transport protocol.
        ///
        /// Default: `"tcp"`.
        pub protocol: Option<Protocol>,
        /// How packets reach backends. `l2` rewrites the MAC address, and needs backends on the same segment with addresses
        /// of the VIP's family. `ipip` (IP in IP) and `gue` (IP in UDP) work with any families; `gue` also spreads flows
        /// over a backend's receive queues. `nat` rewrites the destination to the backend's address and port, and needs a
        /// single port and backends of the VIP's family. `snat` also rewrites the source, so that backends need no set-up,
        /// and needs TCP and `source`. With `backends = "members"` it is `l2` if omitted, or `gue`, with
        /// any families.
        #[schema(required = true)]
        pub method: ForwardingMethod,
        /// With `members`, each member's own server is a backend, and the service has no others. Members set their hosts up,
        /// check their own servers, and share the results.
        ///
        /// Value: `"members"`. Default: the backends in `[[service.backend]]`.
        pub backends: Option<BackendSource>,
        /// With `backends = "members"`: whether all members take new connections, or only the one that has the VIP. `on_move`
        /// decides what happens to the open connections when the VIP moves.
        ///
        /// Default: `"all"`.
        pub active: Option<Active>,
        /// With `backends = "members"`: of the members with healthy servers, the one with the highest priority has the VIP.
        /// A number is the priority of the member whose file has it. A table such as `{ lb1 = 150, lb2 = 100 }` gives
        /// priorities by name or address, and 0 to other members.
        ///
        /// Value: 0 to 65535, or a table of these. Default: `100`.
        pub priority: Option<Priority>,
        /// With `backends = "members"`: if true, this member takes the VIP from one with a lower priority. If false, it
        /// waits until that member fails, leaves or is drained.
        ///
        /// Default: `true`.
        pub preempt: Option<bool>,
        /// With `backends = "members"`: the VIPs of services with the same group move together, when any of their checks
        /// fails. Services that share a group or a VIP need the same `group`, `priority` and `preempt`.
        ///
        /// Value: a name. Default: none.
        pub group: Option<String>,
        /// With `backends = "members"`: how long no member must have had the VIP before this one takes it, because its holder
        /// is silent, or this member has started or regained its link. A planned move and a failed check do not wait.
        /// Services that move together need the same value.
        ///
        /// Default: `"0s"`; with `active = "one"`, `"3s"` on a member that has an `on_take` hook which does not advertise.
        pub takeover_delay: Option<String>,
        /// If true, the check is meant to pass on only one server, such as a database's primary, and a TCP service has
        /// [one writer](failed-backends.md#one-writer). The other servers' failures are no problem while one passes.
        /// With `backends = "members"`, `phalanx wait --safe` does not wait for a second.
        ///
        /// Default: `false`; `true` with `single_primary`, or if a TCP service names no role and its check
        /// [evidently selects the primary](failed-backends.md#checks-that-imply-primary_only).
        pub primary_only: Option<bool>,
        /// If true, new connections wait while several undrained backends pass the check, so that a database gets no second
        /// writer. Open connections continue. It implies `primary_only`, and needs TCP, `[service.health]` and backends in
        /// `[[service.backend]]`.
        ///
        /// Default: `false`; with `primary_only`, `true` where this field is valid.
        pub single_primary: Option<bool> => bool { default: false, read: boolean },
        /// If true, the check is meant to fail on a database's primary, so that failure is no problem.
        ///
        /// Default: `false`.
        pub replicas_only: Option<bool>,
        /// If true, the check selects a role that any number of servers may have, even none, such as a synchronous replica's.
        /// Neither failed checks nor the lack of a healthy backend are then a problem.
        ///
        /// Default: `false`.
        pub may_be_empty: Option<bool>,
        /// What happens to a spare's connections when a regular backend is usable again, or with `active = "one"`, to a
        /// member's when another becomes the active one. With `reset`, TCP connections are reset and UDP flows move along.
        /// In a service with [one writer](failed-backends.md#one-writer), `reset` ends the connections of every server but the
        /// writer.
        ///
        /// Default: `"keep"`; with one writer, `"reset"`.
        pub on_move: Option<OnMove> => OnMove { default: OnMove::Keep, read: keyword },
        /// The interface on which members answer ARP or NDP for the VIP. It must be one of `forwarder.interfaces`, and the same
        /// in all services of the VIP that have this field.
        ///
        /// Value: an interface's name. Default: the interface in whose subnet the VIP is.
        pub interface: Option<String> => Option<String> {
            default: None,
            read: optional(vip_interface::name),
        },
        /// Only members at these sites advertise the VIP. With `owner_site = "entry"` or `"local"`, the others do not check the
        /// backends, but with `"entry"` they must reach them. All services of a VIP must have the same value.
        ///
        /// Value: a list of names. Default: the sites that `site_sources` or `site_gateways` names, or else all.
        #[serde(default)]
        pub sites: Vec<String>,
        /// Only if `method` or `previous_method` is `gue`: the UDP port on which the recipient decapsulates.
        ///
        /// Default: `6080`.
        pub gue_port: Option<u16> => u16 { default: GUE_PORT, read: values::port },
        /// For `nat`: a free address in the backends' subnet, which they use as their gateway. One member answers ARP or
        /// NDP for it. Several services may share it. After a change to `snat`, it keeps the open connections.
        ///
        /// Value: an address of the VIP's family. Default: none.
        #[schema(value_type = Option<String>)]
        pub gateway: Option<IpAddr>,
        /// With `owner_site = "local"`, in place of `gateway`: the gateway of each site.
        ///
        /// Value: a table such as `{ berlin = "10.1.0.9", paris = "10.2.0.9" }`. Default: none.
        #[serde(default)]
        pub site_gateways: BTreeMap<String, String>,
        /// Required with `snat`: spare addresses from which the backends are reached. Members advertise them like VIPs.
        /// Several services may share the prefix. After a change to another method, it keeps the open connections.
        ///
        /// Value: a /28 or /29, or for IPv6 a /124 or /125. Default: none.
        pub source: Option<String>,
        /// With `owner_site = "local"`, in place of `source`: the source prefix of each site.
        ///
        /// Value: a table such as `{ berlin = "10.1.0.224/29", paris = "10.2.0.224/29" }`. Default: none.
        #[serde(default)]
        pub site_sources: BTreeMap<String, String>,
        /// For `nat`: the hosts to which a backend's packets are routed without translation, because they connect to the
        /// backend's own address. A prefix of length 0 is an error.
        ///
        /// Value: a list of addresses and prefixes of the VIP's family. Default: none.
        pub direct_clients: Option<Vec<String>>,
        /// With `client`, all connections of a client go to one backend.
        ///
        /// Default: `"none"`.
        pub affinity: Option<Affinity>,
        /// With `affinity = "client"`: clients that share a prefix of this length count as one.
        ///
        /// Value: 1 to 32, or to 128 for IPv6. Default: `32`, or `128` for IPv6.
        pub affinity_prefix: Option<u8>,
        /// With `affinity = "client"`: a client keeps its backend while it is connected and for this time afterwards, also
        /// when backends are added, drained or reweighted.
        ///
        /// Default: clients follow a change of the backends at once.
        pub affinity_timeout: Option<String> => Option<Duration> {
            default: None,
            read: optional(duration(SECOND..=MAX_AFFINITY_TIMEOUT)),
        },
        /// What chooses the backend of a new connection. `least_connections` takes the one with the fewest connections for
        /// its weight. It needs TCP, and works with neither `affinity`, `previous` nor `owner_site = "entry"`.
        ///
        /// Default: `"hash"`.
        pub balance: Option<Balance> => Balance { default: Balance::Hash, read: keyword },
        /// A backend that is added, recovers or is undrained reaches its weight in five steps over this time.
        ///
        /// Default: it has its weight at once.
        pub slow_start: Option<String> => Option<Duration> {
            default: None,
            read: optional(duration(SECOND..=HOUR)),
        },
        /// Packets from other sources are dropped and counted as `source_not_allowed`, also on open connections. An empty
        /// list is an error, and so is a prefix with host bits.
        ///
        /// Value: a list of addresses and prefixes of the VIP's family. Default: all sources.
        pub allowed_sources: Option<Vec<String>>,
        /// Packets from these sources are dropped and counted as `source_not_allowed`, also on open connections and also if
        /// `allowed_sources` covers them. A prefix with host bits or of length 0 is an error.
        ///
        /// Value: a list of addresses and prefixes of the VIP's family. Default: none.
        pub denied_sources: Option<Vec<String>>,
        /// UDP only: if true, each datagram goes to its hashed backend from the member where it enters, without a record or a
        /// hand-off. A change of backends then moves some clients to another backend.
        ///
        /// Default: `false`.
        pub stateless: Option<bool>,
        /// Writes [a line for each connection](connection-log.md) to the standard output of one member, when the connection ends.
        ///
        /// Default: `false`.
        pub log_connections: Option<bool>,
        /// TCP only: the load balancer that is being replaced. Connections that began on it are sent on to it.
        ///
        /// Value: an IPv4 or IPv6 address. Default: none.
        #[schema(value_type = Option<String>)]
        pub previous: Option<IpAddr>,
        /// How packets reach `previous`. `l2` needs an address of the VIP's family on the members' segment, and `nat` is
        /// refused.
        ///
        /// Default: `"l2"`.
        pub previous_method: Option<ForwardingMethod>,
        /// How long a flow may be idle. 25 % later, a TCP connection becomes dormant: it keeps its backend for another day,
        /// but no longer counts as active. A UDP flow loses its record, so its next datagram goes to the hashed backend.
        ///
        /// Default: `"15m"`, or `"1m"` for UDP.
        pub idle_timeout: Option<String> => Duration {
            default: if service.protocol == Protocol::Udp { MINUTE } else { 15 * MINUTE },
            read: duration(SECOND..=7 * 24 * HOUR),
        },
        /// How long a flow is kept after a FIN, counted from its last packet, because the client may still send ACKs.
        /// Members add 25 % and one second, since they report activity to each other that late. With source NAT they then
        /// probe the client instead, and keep the flow as long as an idle one.
        ///
        /// Default: `"1m"`.
        pub linger: Option<String> => Duration { default: MINUTE, read: duration(SECOND..=HOUR) },
        /// How long a flow is kept after a RST.
        ///
        /// Default: `"5s"`.
        pub reset_linger: Option<String> => Duration {
            default: 5 * SECOND,
            read: duration(100 * MS..=10 * MINUTE),
        },
        /// How long a flow is kept if its handshake does not complete.
        ///
        /// Default: `"10s"`.
        pub half_open_timeout: Option<String> => Duration {
            default: 10 * SECOND,
            read: duration(SECOND..=5 * MINUTE),
        },
        /// If true, an encapsulated packet that exceeds the path MTU is fragmented. If false, the client gets an ICMP "too
        /// big" error, and only a UDP datagram to another port than 443 still arrives.
        ///
        /// Default: `false`.
        pub fragment: Option<bool> => bool { default: false, read: boolean },
        /// With method `snat`: the largest TCP segment in either direction, in bytes of payload. Set it if clients or backends
        /// are behind a tunnel that drops ICMP errors, or that fragments replies. It applies to new connections.
        ///
        /// Value: 536 to 65495. Default: what the members' own links allow.
        pub mss: Option<u32> => Option<u32> {
            default: None,
            read: optional(integer(536..=65_495)),
            since: V0_10,
        },
        /// With `owner_site = "entry"` or `"local"`, new connections use the entry site's backends while at least this percentage of
        /// them, by weight, is healthy. Otherwise they use the backends of all sites.
        ///
        /// Default: `50`.
        pub local_percent: Option<u32> => u32 { default: 50, read: integer(1..=100) },
        /// What happens when no backend is healthy. With `use`, all backends are used (fail open). With `withdraw`, the VIP
        /// is also withdrawn, and packets that still arrive go to all backends, or are refused with `backends = "members"`. It is also withdrawn when all backends are
        /// drained or removed and the last connection has ended. With `refuse`, members reject new connections.
        ///
        /// Default: `"use"`; with [one writer](failed-backends.md#one-writer), `"refuse"`.
        pub all_down: Option<AllDown> => AllDown { default: AllDown::Use, read: keyword },
        /// Which spare backends take new connections while no regular one is usable: all that are usable, or only the first of
        /// those, in the order of their definition.
        ///
        /// Default: `"all"`; with [one writer](failed-backends.md#one-writer), `"first"`.
        pub spares: Option<Spares> => Spares { default: Spares::All, read: keyword },
        /// With method `snat`: the number of further backends that get a SYN which a backend has refused or ignored. After
        /// those, the client's retransmissions are further attempts for 3 s. With `0`, the client is refused at once.
        ///
        /// Value: 0 to 10. Default: `2`, and `0` with `affinity`.
        pub retries: Option<u32>,
        /// TCP only: a backend whose handshakes fail while those of other backends complete is drained for this time, and
        /// is then tried again. The last usable backend is never ejected.
        ///
        /// Default: no backend is ejected.
        pub eject_for: Option<String> => Option<Duration> {
            default: None,
            read: optional(duration(5 * SECOND..=HOUR)),
        },
        /// The attributes of the BGP route to the VIP, default none.
        pub bgp: Option<RouteAttributes>,
        /// The health check, default none.
        pub health: Option<HealthDefinition>,
        /// The backends.
        #[serde(default)]
        pub backend: Vec<BackendDefinition>,
    }

    /// `[[service]]`: one VIP and protocol, with one port, a range of ports or all ports.
    pub struct ServiceSpec as service {
        /// The name in logs, metrics and the admin API. It must be unique, and has the same syntax as `cluster.name`.
        /// Required.
        pub name: String = String::new(),
        /// The service's VIP. Required.
        pub address: IpAddr = INVALID_ADDRESS,
        /// The service's port, the first port of its range, or 0 for all ports. Required.
        pub port: u16 = 0,
        /// The last port of the service's range: equal to `port` for a single port, and 65535 for all ports.
        pub last_port: u16 = 0,
        /// The service's protocol: TCP (the default) or UDP.
        pub protocol: Protocol = Protocol::Tcp,
        /// The forwarding method by which packets reach the backends. Required.
        pub method: Method = Method::L2,
        /// The sites whose members advertise the VIP, sorted. Empty for all.
        pub sites: Vec<String> = Vec::new(),
        /// The floating address that the backends use as their gateway, default none. For method nat only.
        pub gateway: Option<IpAddr> = None,
        /// The addresses from which backends are reached with source NAT. Required with method snat, and for TCP only.
        pub source: Option<IpNet> = None,
        /// The gateway of each site. [`Self::select_addresses`] copies one to `gateway`.
        pub site_gateways: BTreeMap<String, IpAddr> = BTreeMap::new(),
        /// The source prefix of each site. [`Self::select_addresses`] copies one to `source`.
        pub site_sources: BTreeMap<String, IpNet> = BTreeMap::new(),
        /// The prefixes to which a backend's packets are routed without translation, default none. For method nat only.
        pub direct_clients: Vec<IpNet> = Vec::new(),
        /// With `affinity = "client"`, the length of the client's prefix that chooses the backend: default 32 or 128.
        pub affinity: Option<u8> = None,
        /// The clients whose packets are forwarded, in the order of their definition. If empty (the default), all are.
        pub allowed_sources: Vec<IpNet> = Vec::new(),
        /// The clients whose packets are dropped even if `allowed_sources` covers them, default none.
        pub denied_sources: Vec<IpNet> = Vec::new(),
        /// The load balancer that is being replaced, default none. For TCP only.
        pub previous: Option<Previous> = None,
        /// If true, each datagram is hashed where it enters, and no flow is recorded. Default false. For UDP only.
        pub is_stateless: bool = false,
        /// With source NAT, the number of further backends that a refused SYN may try: 0 to 10. `None` stands for the
        /// [default](Self::default_retries).
        pub retries: Option<u32> = None,
        /// Each connection is logged at its end.
        pub logs_connections: bool = false,
        /// The attributes of the BGP route to the VIP, default none.
        pub bgp: RouteAttributes = RouteAttributes::default(),
        /// The health check of the backends that have none of their own. Unchecked backends count as healthy.
        pub health: Option<HealthSpec> = None,
        /// The role that the health check selects, from `primary_only`, `single_primary`, `replicas_only` and `may_be_empty`.
        /// Default none.
        pub role: Option<DatabaseRole> = None,
        /// Present with `backends = "members"`. The daemon then fills `backends` in.
        pub on_members: Option<OnMembers> = None,
        /// The service's backends, in the order of their definition. Without any, its packets are dropped.
        pub backends: Vec<BackendSpec> = Vec::new(),
        /// Which settings have the default for one writer.
        pub origins: ServiceOrigins = ServiceOrigins::default(),
        /// The members treat the service as version 0.9 does, because one of them runs it.
        pub has_previous_rules: bool = false,
    }
}

impl ServiceDefinition {
    /// Returns a definition that has only the required fields.
    pub fn new(address: IpAddr, port: ServicePorts, method: ForwardingMethod) -> Self {
        let required = serde_json::json!({ "address": address, "port": port, "method": method });
        serde_json::from_value(required).expect("all other fields are optional")
    }
}

impl ServiceSpec {
    /// Returns a service on one port, without backends and with the default of every other field.
    pub fn new(name: String, socket: SocketAddr, protocol: Protocol, method: Method) -> Self {
        let port = socket.port();
        Self { name, address: socket.ip(), port, last_port: port, protocol, method, ..Self::blank() }
            .with_defaults()
    }
}
