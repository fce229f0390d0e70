//! Service definitions in the form that operators write: for the API, for `export` and for `check --show`.
//!
//! These types only serialise and describe a definition. Input goes through the [`Validator`](crate::Validator), which
//! reports every error.

use std::collections::BTreeMap;
use std::net::IpAddr;

use phalanx_flow::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{
    Active, AllDown, BackendSource, CheckTarget, OnFailure, OnRecovery, Priority, Protocol, RecordType,
    RouteAttributes, printable_toml,
};

/// A document with service definitions, as `phalanx apply` accepts it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ServiceDefinitions {
    /// The services.
    #[serde(default)]
    pub service: Vec<ServiceDefinition>,
}

/// A service, with the fields of `[[service]]` in the configuration file. Durations have a unit, as in `500ms` or `15m`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ServiceDefinition {
    /// A unique label for logs, metrics and the admin API. The VIP, protocol and first port identify the service, so a
    /// rename changes nothing else. A request to the API may omit it if its path has it.
    ///
    /// Value: a name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The VIP. Except with `nat` and `snat`, backends must have it on a loopback or tunnel device.
    ///
    /// Value: an IPv4 or IPv6 address.
    #[schema(value_type = String, example = "192.0.2.1")]
    pub address: IpAddr,
    /// The ports that clients connect to.
    ///
    /// Value: 1 to 65535, a range such as `"20000-20100"`, or `"all"`.
    pub port: ServicePorts,
    /// The transport protocol.
    ///
    /// Default: `"tcp"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protocol: Option<Protocol>,
    /// How packets reach backends. `l2` rewrites the MAC address, and needs backends on the same segment with addresses
    /// of the VIP's family. `ipip` (IP in IP) and `gue` (IP in UDP) work with any families; `gue` also spreads flows
    /// over a backend's receive queues. `nat` rewrites the destination to the backend's address and port, and needs a
    /// single port and backends of the VIP's family. `snat` also rewrites the source, so that backends need no set-up,
    /// and needs TCP and `source`. With `backends = "members"` it is `l2` if omitted, or `gue`, with
    /// any families.
    pub method: ForwardingMethod,
    /// With `members`, each member's own server is a backend, and the service has no others. Members set their hosts up,
    /// check their own servers, and share the results.
    ///
    /// Value: `"members"`. Default: the backends in `[[service.backend]]`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backends: Option<BackendSource>,
    /// With `backends = "members"`: whether all members take new connections, or only the one that has the VIP. Open
    /// connections stay on their server when the VIP moves.
    ///
    /// Default: `"all"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub active: Option<Active>,
    /// With `backends = "members"`: of the members with healthy servers, the one with the highest priority has the VIP.
    /// A number is the priority of the member whose file has it. A table such as `{ lb1 = 150, lb2 = 100 }` gives
    /// priorities by name or address, and 0 to other members.
    ///
    /// Value: 0 to 65535, or a table of these. Default: `100`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority: Option<Priority>,
    /// With `backends = "members"`: if true, this member takes the VIP from one with a lower priority. If false, it
    /// waits until that member fails, leaves or is drained.
    ///
    /// Default: `true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub preempt: Option<bool>,
    /// With `backends = "members"`: the VIPs of services with the same group move together, when any of their checks
    /// fails. Services that share a group or a VIP need the same `group`, `priority` and `preempt`.
    ///
    /// Value: a name. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// With `backends = "members"`: how long no member must have had the VIP before this one takes it, because its holder
    /// is silent, or this member has started or regained its link. A planned move and a failed check do not wait.
    /// Services that move together need the same value.
    ///
    /// Default: `"0s"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub takeover_delay: Option<String>,
    /// If true, the check is meant to pass on only one server, such as a database's primary. The others' failures are then
    /// no problem while one passes. With `backends = "members"`, `phalanx wait --safe` does not wait for a second.
    ///
    /// Default: the value of `single_primary`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub primary_only: Option<bool>,
    /// If true, new connections wait while several undrained backends pass the check, so that a database gets no second
    /// writer. Open connections continue. It implies `primary_only`, and needs TCP, `[service.health]` and backends in
    /// `[[service.backend]]`.
    ///
    /// Default: `false`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub single_primary: Option<bool>,
    /// If true, the check is meant to fail on a database's primary, so that failure is no problem.
    ///
    /// Default: `false`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replicas_only: Option<bool>,
    /// With `active = "one"`: what happens to open connections when another member becomes the active one. With `reset`,
    /// TCP connections are reset and UDP flows move along. A drain with a deadline waits for that first.
    ///
    /// Default: `"keep"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_move: Option<crate::OnMove>,
    /// The interface on which members answer ARP or NDP for the VIP. It must be one of `forwarder.interfaces`, and the same
    /// in all services of the VIP that have this field.
    ///
    /// Value: an interface's name. Default: the interface in whose subnet the VIP is.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub interface: Option<String>,
    /// Only members at these sites advertise the VIP. With `owner_site = "entry"` or `"local"`, the others do not check the
    /// backends, but with `"entry"` they must reach them. All services of a VIP must have the same value.
    ///
    /// Value: a list of names. Default: the sites that `site_sources` or `site_gateways` names, or else all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sites: Vec<String>,
    /// Only if `method` or `previous_method` is `gue`: the UDP port on which the recipient decapsulates.
    ///
    /// Default: `6080`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gue_port: Option<u16>,
    /// For `nat`: a free address in the backends' subnet, which they use as their gateway. One member answers ARP or
    /// NDP for it. Several services may share it. After a change to `snat`, it keeps the open connections.
    ///
    /// Value: an address of the VIP's family. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub gateway: Option<IpAddr>,
    /// With `owner_site = "local"`, in place of `gateway`: the gateway of each site.
    ///
    /// Value: a table such as `{ berlin = "10.1.0.9", paris = "10.2.0.9" }`. Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub site_gateways: BTreeMap<String, String>,
    /// Required with `snat`: spare addresses from which the backends are reached. Members advertise them like VIPs.
    /// Several services may share the prefix. After a change to another method, it keeps the open connections.
    ///
    /// Value: a /28 or /29, or for IPv6 a /124 or /125. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    /// With `owner_site = "local"`, in place of `source`: the source prefix of each site.
    ///
    /// Value: a table such as `{ berlin = "10.1.0.224/29", paris = "10.2.0.224/29" }`. Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub site_sources: BTreeMap<String, String>,
    /// For `nat`: the hosts to which a backend's packets are routed without translation, because they connect to the
    /// backend's own address. A prefix of length 0 is an error.
    ///
    /// Value: a list of addresses and prefixes of the VIP's family. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub direct_clients: Option<Vec<String>>,
    /// With `client`, all connections of a client go to one backend.
    ///
    /// Default: `"none"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub affinity: Option<Affinity>,
    /// With `affinity = "client"`: clients that share a prefix of this length count as one.
    ///
    /// Value: 1 to 32, or to 128 for IPv6. Default: `32`, or `128` for IPv6.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub affinity_prefix: Option<u8>,
    /// With `affinity = "client"`: a client keeps its backend while it is connected and for this time afterwards, also
    /// when backends are added, drained or reweighted.
    ///
    /// Default: clients follow a change of the backends at once.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub affinity_timeout: Option<String>,
    /// What chooses the backend of a new connection. `least_connections` takes the one with the fewest connections for
    /// its weight. It needs TCP, and works with neither `affinity`, `previous` nor `owner_site = "entry"`.
    ///
    /// Default: `"hash"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub balance: Option<crate::Balance>,
    /// A backend that is added, recovers or is undrained reaches its weight in five steps over this time.
    ///
    /// Default: it has its weight at once.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slow_start: Option<String>,
    /// Packets from other sources are dropped and counted as `source_not_allowed`, also on open connections. An empty
    /// list is an error, and so is a prefix with host bits.
    ///
    /// Value: a list of addresses and prefixes of the VIP's family. Default: all sources.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allowed_sources: Option<Vec<String>>,
    /// Packets from these sources are dropped and counted as `source_not_allowed`, also on open connections and also if
    /// `allowed_sources` covers them. A prefix with host bits or of length 0 is an error.
    ///
    /// Value: a list of addresses and prefixes of the VIP's family. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub denied_sources: Option<Vec<String>>,
    /// UDP only: if true, each datagram goes to its hashed backend from the member where it enters, without a record or a
    /// hand-off. A change of backends then moves some clients to another backend.
    ///
    /// Default: `false`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stateless: Option<bool>,
    /// Writes [a line for each connection](connection-log.md) to the standard output of one member, when the connection ends.
    ///
    /// Default: `false`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_connections: Option<bool>,
    /// TCP only: the load balancer that is being replaced. Connections that began on it are sent on to it.
    ///
    /// Value: an IPv4 or IPv6 address. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub previous: Option<IpAddr>,
    /// How packets reach `previous`. `l2` needs an address of the VIP's family on the members' segment, and `nat` is
    /// refused.
    ///
    /// Default: `"l2"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previous_method: Option<ForwardingMethod>,
    /// How long a flow may be idle. 25 % later, a TCP connection becomes dormant: it keeps its backend for another day,
    /// but no longer counts as active. A UDP flow loses its record, so its next datagram goes to the hashed backend.
    ///
    /// Default: `"15m"`, or `"1m"` for UDP.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub idle_timeout: Option<String>,
    /// How long a flow is kept after a FIN, counted from its last packet, because the client may still send ACKs.
    /// Members add 25 % and one second, since they report activity to each other that late.
    ///
    /// Default: `"1m"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub linger: Option<String>,
    /// How long a flow is kept after a RST.
    ///
    /// Default: `"5s"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reset_linger: Option<String>,
    /// How long a flow is kept if its handshake does not complete.
    ///
    /// Default: `"10s"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub half_open_timeout: Option<String>,
    /// If true, an encapsulated packet that exceeds the path MTU is fragmented. If false, the client gets an ICMP "too
    /// big" error, and only a UDP datagram to another port than 443 still arrives.
    ///
    /// Default: `false`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fragment: Option<bool>,
    /// With `owner_site = "entry"` or `"local"`, new connections use the entry site's backends while at least this percentage of
    /// them, by weight, is healthy. Otherwise they use the backends of all sites.
    ///
    /// Default: `50`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local_percent: Option<u32>,
    /// What happens when no backend is healthy. With `use`, all backends are used (fail open). With `withdraw`, the VIP
    /// is also withdrawn, and packets that still arrive go to all backends, or are refused with `backends = "members"`. It is also withdrawn when all backends are
    /// drained or removed and the last connection has ended. With `refuse`, members reject new connections.
    ///
    /// Default: `"use"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub all_down: Option<AllDown>,
    /// Which spare backends take new connections while no regular one is usable: all that are usable, or only the first of
    /// those, in the order of their definition.
    ///
    /// Default: `"all"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub spares: Option<crate::Spares>,
    /// With method `snat`: the number of further backends that get a SYN which a backend has refused or ignored. After
    /// those, the client's retransmissions are further attempts for 3 s. With `0`, the client is refused at once.
    ///
    /// Value: 0 to 10. Default: `2`, and `0` with `affinity`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retries: Option<u32>,
    /// TCP only: a backend whose handshakes fail while those of other backends complete is drained for this time, and
    /// is then tried again. The last usable backend is never ejected.
    ///
    /// Default: no backend is ejected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub eject_for: Option<String>,
    /// The attributes of the BGP route to the VIP, default none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bgp: Option<RouteAttributes>,
    /// The health check, default none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthDefinition>,
    /// The backends.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub backend: Vec<BackendDefinition>,
}

/// A health check, with the fields of `[service.health]` in the configuration file.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct HealthDefinition {
    /// `tcp` passes if the connection is accepted, and the expected reply arrives if there is one. `udp` sends a datagram
    /// and fails on an ICMP error; silence passes unless a reply is expected. `http` passes if a request returns the expected
    /// response. `https` sends the request over TLS 1.2 or 1.3, with a full handshake each time, and does not verify the
    /// certificate. `grpc` passes if the standard health service reports SERVING, `dns` if a query gets NOERROR,
    /// `mysql` if `user` can log in without a password, `postgres` if the server asks `user` for credentials or admits it,
    /// and `script` if `command` exits with status 0.
    pub kind: CheckProtocol,
    /// The address to check: the VIP on the backend, or the backend's own address. With `backend`, a script gets no VIP
    /// and no port, and runs once for all services that have the same check.
    ///
    /// Default: `"vip"`; with `nat` and `snat`, only `"backend"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<CheckTarget>,
    /// The port to check. Required for a service with several ports, unless `kind` is `script`. Also required if the
    /// check uses TCP and the service UDP, or the reverse.
    ///
    /// Default: the service's port; with `nat` and `snat`, the backend's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// HTTP and HTTPS only: the request's method.
    ///
    /// Default: `"GET"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub method: Option<crate::HttpMethod>,
    /// HTTP and HTTPS only: what to request.
    ///
    /// Value: a path and query. Default: `"/"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// HTTP, HTTPS and gRPC only: the `Host` header or `:authority`, and the TLS server name (SNI).
    ///
    /// Value: a host name. Default: the checked address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// HTTP and HTTPS only: the accepted statuses.
    ///
    /// Value: 100 to 599, a range such as `"200-299"`, or a list of these. Default: `200`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expect_status: Option<StatusList>,
    /// HTTP and HTTPS only: a text that the first MiB of the body must contain.
    ///
    /// Value: a text of up to 1,024 bytes. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expect_body: Option<String>,
    /// HTTP and HTTPS only: the MD5 digest of the body, which may have up to 1 MiB.
    ///
    /// Value: 32 hexadecimal digits. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expect_md5: Option<String>,
    /// TCP and UDP only: the text to send. A TCP check sends it as soon as it is connected, and must expect a reply.
    ///
    /// Value: a text of up to 1,024 bytes. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub send: Option<String>,
    /// TCP and UDP only: the bytes to send, in place of `send`.
    ///
    /// Value: up to 1,024 pairs of hexadecimal digits, such as `"00 01 ff"`. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub send_hex: Option<String>,
    /// TCP and UDP only: a file of up to 1,024 bytes that is sent in place of `send`, for a request with a password. The
    /// member reads it at each start and reload, and shows neither the request nor the reply. Only the configuration file
    /// may have this field; the API exports it, but refuses it.
    ///
    /// Value: a path. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub send_file: Option<String>,
    /// TCP and UDP only: a text that the reply must contain. A TCP check reads up to 64 KiB.
    ///
    /// Value: a text of up to 1,024 bytes. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expect: Option<String>,
    /// TCP and UDP only: the bytes with which the reply must begin. An `x` stands for any digit.
    ///
    /// Value: up to 1,024 pairs of hexadecimal digits, such as `"00 xx ff"`. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expect_hex: Option<String>,
    /// UDP only: the length of the reply, in bytes.
    ///
    /// Value: 0 to 65535, or a range such as `"20-512"`. Default: any length.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expect_length: Option<ReplyLength>,
    /// TCP and UDP only: if true, the server must reply, with any content. `expect`, `expect_hex` and `expect_length`
    /// imply it.
    ///
    /// Default: `false`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expect_reply: Option<bool>,
    /// gRPC only: the service whose status is requested. The empty name stands for the whole server.
    ///
    /// Value: a text of up to 1,024 bytes. Default: `""`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grpc_service: Option<String>,
    /// gRPC and PostgreSQL only: if true, the check uses TLS, as `https` does.
    ///
    /// Default: `false`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls: Option<bool>,
    /// DNS only: the name to query.
    ///
    /// Value: a domain name. Default: `"."`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub query_name: Option<String>,
    /// DNS only: the record type to query.
    ///
    /// Default: `"SOA"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub query_type: Option<RecordType>,
    /// Required for scripts: the program's absolute path and its arguments. Only the configuration file may have a
    /// script check; the API exports it, but refuses it.
    ///
    /// Value: a list of strings. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<Vec<String>>,
    /// PostgreSQL only: the database that the check names.
    ///
    /// Value: a name. Default: `"postgres"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub database: Option<String>,
    /// For scripts: the user as whom the program runs. That needs the drop-in `script-users.conf` for the systemd unit.
    /// Required for MySQL: an account without a password. For PostgreSQL: the role that the check names.
    ///
    /// Value: a name, or for scripts a number. Default: `"postgres"` for PostgreSQL; for scripts, the daemon's user.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// With a script's `user`: the primary group.
    ///
    /// Value: a name or a number. Default: the user's group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// The time between checks of a backend, with 10 % jitter.
    ///
    /// Default: `"1s"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub interval: Option<String>,
    /// The time between checks after a result that differs from the backend's state.
    ///
    /// Default: the value of `interval`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_interval: Option<String>,
    /// The time limit of a check.
    ///
    /// Default: `"1s"`, or `interval` if that is shorter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout: Option<String>,
    /// Only for checks over TCP: the time limit for establishing the connection. It is part of `timeout`, and must not
    /// exceed it. A short limit detects a dead machine early, while a busy server has all of `timeout` to reply.
    ///
    /// Default: the value of `timeout`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connect_timeout: Option<String>,
    /// Consecutive successes that make a backend healthy again.
    ///
    /// Default: `2`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rise: Option<u32>,
    /// Consecutive failures that make a backend unhealthy. Until its first success after the daemon starts, one
    /// explicit failure (a wrong response or a refused connection) is enough.
    ///
    /// Default: `3`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fall: Option<u32>,
    /// What happens to an unhealthy backend's TCP connections. `keep` forwards them in case it recovers. `reset`
    /// sends the client and the server a RST, if the other members agree and another backend is healthy. UDP
    /// flows always move to another backend.
    ///
    /// Default: `"keep"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_failure: Option<OnFailure>,
    /// What happens when a backend that failed passes its checks again. With `auto` it takes new connections. With
    /// `manual` it stays drained until `phalanx undrain`.
    ///
    /// Default: `"auto"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_recovery: Option<OnRecovery>,
}

/// A backend, with the fields of `[[service.backend]]` in the configuration file.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct BackendDefinition {
    /// The backend's own address. Together with `port`, it must be unique in the service. A request to the API may omit
    /// both if its path has them.
    ///
    /// Value: an IPv4 or IPv6 address.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, example = "10.0.2.21")]
    pub address: Option<IpAddr>,
    /// `nat` and `snat` only: the port to which packets are translated. Commands name such a backend as `10.0.2.21:8080`.
    ///
    /// Default: the service's port.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The name under which the backend appears in output, and by which commands accept it. Within a service, only backends
    /// on one address may share a name.
    ///
    /// Value: a name that is not a number or an address. Default: `""`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The backend's relative share of the service's flows. With 0 it gets no new flows.
    ///
    /// Default: `100`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weight: Option<u32>,
    /// If true, the backend keeps its flows and gets no new ones.
    ///
    /// Default: `false`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain: Option<bool>,
    /// If true, the backend gets new flows only while no regular backend is usable.
    ///
    /// Default: `false`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub spare: Option<bool>,
    /// The backend's site, for the service's `local_percent`.
    ///
    /// Value: a name. Default: `""`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// The health check that replaces the service's for this backend.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthDefinition>,
}

/// The value of `service.port`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(untagged)]
pub enum ServicePorts {
    /// A port from 1 to 65535.
    One(u16),
    /// A range that includes both ends, such as `20000-20100`, or `all` for the ports that no other service has.
    Several(String),
}

impl From<u16> for ServicePorts {
    fn from(port: u16) -> Self {
        Self::One(port)
    }
}

/// The values of `service.affinity`: what chooses the backend of a new connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Affinity {
    /// The connection's addresses, ports and protocol.
    None,
    /// The client's address or prefix alone.
    Client,
}

/// The value of `health.expect_status`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(untagged)]
pub enum StatusList {
    /// One status or range.
    One(StatusRange),
    /// Several statuses or ranges.
    Several(Vec<StatusRange>),
}

/// An HTTP status, or a range of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(untagged)]
pub enum StatusRange {
    /// A status from 100 to 599.
    Status(u16),
    /// A range that includes both ends, such as `200-299`.
    Range(String),
}

/// The value of `health.expect_length`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(untagged)]
pub enum ReplyLength {
    /// A number of bytes.
    Exact(u16),
    /// A range that includes both ends, such as `20-512`.
    Range(String),
}

/// The values of `service.method`: how packets reach the backends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum ForwardingMethod {
    /// The destination MAC address is rewritten.
    L2,
    /// IP-in-IP encapsulation.
    Ipip,
    /// Generic UDP Encapsulation.
    Gue,
    /// The destination is translated to the backend's address and port, and replies return through the members.
    Nat,
    /// The source is translated too, so that replies return without a route through the members.
    Snat,
}

impl From<Method> for ForwardingMethod {
    fn from(method: Method) -> Self {
        match method {
            Method::L2 => Self::L2,
            Method::IpIp => Self::Ipip,
            Method::Gue => Self::Gue,
            Method::Nat => Self::Nat,
            Method::Snat => Self::Snat,
        }
    }
}

/// The values of `health.kind`: the protocol of a health check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum CheckProtocol {
    /// The backend must accept a TCP connection, and send the expected reply if there is one.
    #[default]
    Tcp,
    /// The backend must answer a request with the expected response.
    Http,
    /// Like `http`, over TLS. The certificate is not verified.
    Https,
    /// The backend must answer a DNS query with NOERROR, over the service's protocol.
    Dns,
    /// A program on the member must exit with status 0. Only the configuration file can define it.
    Script,
    /// A datagram must cause no ICMP error, and get the expected reply if there is one.
    Udp,
    /// The backend's `grpc.health.v1.Health` service must report SERVING.
    Grpc,
    /// A MySQL or MariaDB server must let `user` log in without a password.
    Mysql,
    /// A PostgreSQL server must ask `user` for credentials, or admit it without any.
    Postgres,
}

impl ServiceDefinitions {
    /// Returns the document as TOML, with unprintable characters escaped.
    pub fn to_toml(&self) -> String {
        printable_toml(&toml::to_string(self).expect("TOML can represent every field of a definition"))
    }
}
