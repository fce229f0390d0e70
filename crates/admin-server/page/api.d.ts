// The API's JSON types. Generated from crates/admin/src by a test in src/page/tests.rs.

/** The response of `/v1/members`. */
export interface Members {
  /** The cluster's name. */
  cluster: string;
  /** The id of the responding member. */
  local: number;
  /** The digest of the responding member's view, as 16 hexadecimal digits. Members that agree have the same digest. */
  view_digest: string;
  /** During a planned membership change, the digest that the view will have afterwards. */
  pending_view: string | null;
  /** The details of this member's problems, except those that other fields show, such as unhealthy backends. */
  warnings: string[];
  /** The members, sorted by id. */
  members: MemberStatus[];
  /** Members that disappeared without leaving in the last 24 hours and have not returned, sorted by id. */
  lost: LostMember[];
  /** The known sites, sorted by name: those of the members, of the lost members, and of the configuration. */
  sites: SiteStatus[];
}

/** A site, as the responding member sees it. */
export interface SiteStatus {
  /** The site's name. */
  name: string;
  /** The number of members at the site, without the lost ones. */
  members: number;
  /** The approximate number of connections whose holders are all at this site. They would break if the site failed now. */
  loss_breaks: number;
  /** Whether the responding member is at the site, or has a direct connection to a member there. Null if it knows no member of the site. */
  reachable: boolean | null;
  /** The number of its members that are not suspected. Gossip through a third site can keep unreachable ones alive. */
  alive: number;
  /** The number of its lost members. */
  lost: number;
  /** The round-trip time to its nearest member. Null for the responding member's own site, and without a connection. */
  round_trip_ms: number | null;
  /** True for the other sites with `owner_site = "local"`. Their members have a view and a row table of their own. */
  separate: boolean;
  /** Its links to the other sites, as one of its members reported them in the last seconds. Empty if none could be asked. */
  links: SiteLink[];
}

/** The path from one site to another. */
export interface SiteLink {
  /** The other site's name. */
  to: string;
  /** Whether there is a direct connection to a member of the other site. */
  reachable: boolean;
  /** The round-trip time, or null without a connection. */
  round_trip_ms: number | null;
}

/** A member that disappeared without leaving the cluster. */
export interface LostMember {
  /** The member's id. */
  id: number;
  /** The member's name, or empty if it is unknown. */
  name: string;
  /** The member's last known address. */
  address: string | null;
  /** The member's site, or empty if it has none. */
  site: string;
  /** The time since the member was declared dead. */
  lost_ms: number;
}

/** One member. */
export interface MemberStatus {
  /** The member's id. */
  id: number;
  /** The member's name, or empty if it is unknown. */
  name: string;
  /** The member's data address. */
  address: string;
  /** The member's site, or empty if it has none. */
  site: string;
  /** The member's weight. A member with weight 0 is a director, which owns no flows. */
  weight: number;
  /** The state that the member reports: `joining`, `active` or `leaving`. */
  state: string;
  /** The member's liveness as the responding member sees it: `alive`, `suspect` or `down`. */
  liveness: string;
  /** The boot number, which increases with every start that lost the flow table. */
  boot: number;
  /** The SWIM generation, which increases whenever the member has to refute a suspicion. */
  generation: number;
  /** Whether the member caches other members' flows. */
  cache: boolean;
  /** The member's Phalanx version. */
  version: string;
  /** The address of the member's admin API, if other hosts can reach it. */
  admin_address: string | null;
  /** The view digest that the member last reported, or empty if it is unknown. */
  view_digest: string;
  /** The member's pending change: `to join`, `to leave`, `weight N`, or `to merge` after a partition. */
  waits: string | null;
  /** The new weight, if the pending change is one of weight. */
  pending_weight?: number;
  /** During a planned membership change at its site, whether the member has sent all its records for that change. Otherwise, whether it is active and alive. Only its own `/healthz` says whether it takes traffic. */
  ready: boolean;
  /** The number of flows that the member holds, as it last reported. */
  flows: number;
  /** The number of flows that the backup has not yet acknowledged, as the member last reported. They would be lost if it failed. */
  unprotected_flows: number;
  /** The number of rows that the member owns, in the responding member's view. */
  rows_owned: number;
  /** The number of rows for which the member is the backup, in the responding member's view. */
  rows_backed_up: number;
  /** The VIPs for which the member answers ARP and NDP requests on its segment (`answer_arp`). */
  answers_for?: string[];
  /** The operator's override of the member's configuration file, if any. */
  overridden: Override | null;
}

/** A cluster-wide runtime setting by an operator, which takes precedence over the configuration files. */
export interface Override {
  /** The override's value: `drain`, `weight N` or `block`. */
  says: string;
  /** The value in the responding member's configuration file, or null if the file has none. */
  file: string | null;
  /** The operator who set the override. */
  author: string;
  /** The member that received the request. */
  member: number;
  /** The time of the request by that member's clock, in milliseconds since the Unix epoch. */
  at_ms: number;
  /** The time until the override expires, or null if it lasts until an operator clears it. */
  ends_in_ms: number | null;
  /** The time until a drained backend's remaining connections are reset, or null if they are kept. */
  resets_in_ms: number | null;
}

/** The state of the responding member's route advertisement for a VIP. */
export interface Announcement {
  /** Whether the member advertises the VIP over an established BGP peering, or has a route to it in `route_table`. */
  announced: boolean;
  /** The reason, if the VIP is not advertised. */
  reason: string | null;
}

/** The response of `/v1/services`. */
export interface Services {
  /** How current and complete the `usage` figures are. Absent if they have not been counted yet. */
  coverage?: Coverage;
  /** The services, in configuration order. */
  services: ServiceStatus[];
  /** The VIPs of the services, sorted by address. */
  vips: VipStatus[];
  /** The state of the service catalog. */
  catalog?: CatalogStatus;
}

/** One VIP, and the members that advertise it. */
export interface VipStatus {
  /** The VIP. */
  address: string;
  /** True if the address is the floating gateway of NAT backends. */
  gateway: boolean;
  /** Present if the address is a source address of source NAT: its prefix. */
  source_prefix?: string;
  /** True if a hook advertises the VIP instead of ARP or NDP. `answered_by` is then the member that runs it. */
  by_hook: boolean;
  /** True while that hook has not succeeded. */
  awaits_hook: boolean;
  /** The members with a hook that has yet to succeed since they took or released the VIP. */
  hooks_pending_on?: number[];
  /** The member that answers ARP or NDP requests for the VIP, or null if none does. */
  answered_by: number | null;
  /** The members that advertise the VIP by a route. */
  routed_by: number[];
  /** True if the responding member advertises the VIP, by ARP, NDP or a route. */
  advertised: boolean;
  /** The reason why the responding member does not advertise the VIP, or null if it does. */
  reason: string | null;
}

/** One service. */
export interface ServiceStatus {
  /** The service's name. */
  name: string;
  /** The service's site, if it has exactly one. */
  site?: string;
  /** `NAME`, if the service is named `NAME-SITE` after its site. Requests accept it for all services that have it. */
  common_name?: string;
  /** Where the service is defined. */
  source: ServiceSource;
  /** The VIP. */
  address: string;
  /** The service's port, the first port of its range, or 0 for all ports. */
  port: number;
  /** The last port of the service's range, or 65535 for all ports. Absent for a single port. */
  last_port?: number;
  /** `tcp` or `udp`. */
  protocol: string;
  /** `l2`, `ipip`, `gue`, `nat` or `snat`. */
  method: string;
  /** `all` or `one`: the members that take new connections. Present only if the backends are the members. */
  active_members?: string;
  /** The floating gateway of the NAT backends, if there is one. */
  gateway?: string;
  /** The service's `source`: the addresses from which backends are reached with source NAT. */
  source_prefix?: string;
  /** The length of the client's prefix that selects the backend. Present only with client affinity. */
  affinity_prefix?: number;
  /** The service's `affinity_timeout`, if it has one. */
  affinity_timeout_ms?: number;
  /** True with `balance = "least_connections"`. Otherwise absent. */
  least_connections?: boolean;
  /** The prefixes from which packets are accepted. Absent if they are accepted from all. */
  allowed_sources?: string[];
  /** The prefixes from which packets are dropped, apart from the blocks in `/v1/status`. Absent if there are none. */
  denied_sources?: string[];
  /** True if datagrams are hashed without records, so that the service has no connections to count. Otherwise absent. */
  stateless?: boolean;
  /** The progress of the takeover from the previous load balancer. Present only with `previous`. */
  takeover?: Takeover;
  /** True if no backend is healthy, so that all of them are used. */
  fail_open: boolean;
  /** True if no backend is usable, so that new connections get a RST or an ICMP error (`all_down = "refuse"`). */
  refuses: boolean;
  /** True if no server may have the service's role (`may_be_empty`), so that failing checks are no problem. Otherwise absent. */
  may_be_empty?: boolean;
  /** True if new flows go to the spare backends, because no regular one is usable. */
  uses_spares: boolean;
  /** Whether this member advertises the VIP to routers. Present only with `[bgp]` or `route_table`. */
  announcement?: Announcement;
  /** The member that answers ARP and NDP requests for the VIP, if any (`answer_arp`). */
  answered_by?: number;
  /** The traffic that this member forwarded to the service's backends, including removed ones. */
  traffic: Traffic | null;
  /** The connections and rates of the service in the whole cluster. */
  usage?: Usage;
  /** True if no connection of this service is uncounted. That can hold without `coverage.complete`, if the members that could not be asked are at sites that do not have the service. Otherwise absent. */
  usage_complete?: boolean;
  /** The configured backends in configuration order, followed by removed backends that still have flows. */
  backends: BackendStatus[];
}

/** The traffic that a member forwarded to backends. Only the member that sends a packet to the backend counts it, so the sum over all members is the cluster's traffic. */
export interface Traffic {
  /** Packets since the daemon started. */
  packets: number;
  /** Bytes in those IP packets, as the clients sent them. */
  bytes: number;
  /** New connections since the daemon started. */
  connections: number;
  /** Packets per second, averaged over the last few seconds. */
  packets_per_second: number;
  /** Bytes per second, averaged over the last few seconds. */
  bytes_per_second: number;
  /** New connections per second, averaged over the last few seconds. */
  connections_per_second: number;
}

/** One backend of a service. */
export interface BackendStatus {
  /** The backend's address. */
  address: string;
  /** The backend's port. Present only with NAT, where it is part of the backend's name. */
  port?: number;
  /** The backend's name, if it has one. */
  name?: string;
  /** The backend's `site`, or else the site that has a VIP or a source prefix in the backend's LAN, if any. */
  site?: string;
  /** The member whose own server this is. Present only if the service's backends are the members. `health` is then that member's result, and `spare` means that it is on standby. */
  member?: number;
  /** That member's priority for the VIP, unless it is unknown. */
  priority?: number;
  /** The effective weight, from the configuration or an override. */
  weight: number;
  /** True if the backend gets no new flows, because it is drained by the configuration or an override, or was removed. */
  drain: boolean;
  /** True if the backend no longer belongs to the service, and is listed only because it still has flows. */
  removed: boolean;
  /** True if the backend gets new flows only while no regular backend is usable. */
  spare: boolean;
  /** True if `on_recovery = "stay"` keeps the backend drained until no other is usable. Otherwise absent. */
  standby?: boolean;
  /** The result of this member's health checks. */
  health: BackendHealth;
  /** True if the backend has a health check that has not decided yet. `health` is then `unchecked`. */
  awaits_check: boolean;
  /** True if only other sites use the backend, and none of them can be asked about it. `health` is then `unchecked`. Otherwise absent. */
  health_unknown?: boolean;
  /** True if the backend is unhealthy only because its server has another role, as a replica has in the primary's service. Otherwise absent. */
  failure_expected?: boolean;
  /** The reason for the last failed check, while the backend is unhealthy. */
  reason: string | null;
  /** When the backend became unhealthy, in milliseconds since the Unix epoch. Present only while it is unhealthy. */
  down_since_ms?: number;
  /** The duration of this member's last health check of the backend, whether it passed or not. */
  check_ms?: number;
  /** The number of this member's checks that the backend has passed. Absent if this member does not check it. */
  checks_passed?: number;
  /** The number of this member's checks that the server has answered with the wrong status, content or exit status, as a replica answers the primary's check. Absent if this member does not check it. */
  checks_denied?: number;
  /** True if the backend is drained for a while because its handshakes fail (`eject_for`). */
  ejected: boolean;
  /** The percentage of its weight that the backend has on this member. Present only during its slow start. */
  slow_start_percent?: number;
  /** The clients that keep the backend for their new connections. Present only with `affinity_timeout`. */
  pinned_clients?: number;
  /** The number of flows to the backend in this member's flow table. */
  flows: number;
  /** The connections and rates of the backend in the whole cluster. */
  usage?: Usage;
  /** With source NAT, the backend's sources that the whole cluster uses for all services. Absent if they have not been counted. */
  sources?: Occupancy;
  /** The service's traffic that this member forwarded to the backend. */
  traffic: Traffic | null;
  /** The operator's override of the configuration files, if any. */
  overridden: Override | null;
}

/** The result of a backend's health checks. */
export type BackendHealth = "unchecked" | "healthy" | "unhealthy";

/** The response of `/v1/changes`. */
export interface Changes {
  /** The latest changes that this member noticed since it started, oldest first. */
  changes: Change[];
}

/** An event, such as a change in a member, a backend or the distribution of connections. */
export interface Change {
  /** A sequence number that starts at 1 when the daemon starts. A polling client can use it to find new changes. */
  number: number;
  /** The time of the change by this member's clock, in milliseconds since the Unix epoch. */
  at_ms: number;
  /** The severity. */
  level: ChangeLevel;
  /** A one-sentence description of the change. */
  text: string;
}

/** The severity of a change. */
export type ChangeLevel = "info" | "warning" | "error";

/** The response of `/v1/explain`: where a flow's packets go, and why. */
export interface Explain {
  /** The client. */
  source: string;
  /** The VIP and port. */
  destination: string;
  /** `tcp` or `udp`. */
  protocol: string;
  /** The service's name, or null if the flow matches no service. */
  service: string | null;
  /** The service's ports: a range such as `20000-20100`, or `all`. Absent for a single port. */
  ports?: string;
  /** Whether the service accepts packets from the client. Present only with `allowed_sources`, or if it does not. */
  source_allowed?: boolean;
  /** The block or the entry of `denied_sources` that refuses the client, for people. Absent if there is none. */
  source_denial?: string;
  /** The client's prefix, which selects the slot. Present only with client affinity. */
  affinity?: string;
  /** The flow hash, as 16 hexadecimal digits. */
  hash: string;
  /** The flow's row: the hash bucket that determines its owner and backup. */
  row: number;
  /** The site where the connection began. Present only with `owner_site = "entry"` or `"local"`. */
  site?: string;
  /** The members of the row's ranking, best first. */
  ranking: Ranked[];
  /** The owner, which is the first member of the ranking. */
  owner: number | null;
  /** The backup, which is the second member of the ranking or the best-ranked one at another site. */
  backup: number | null;
  /** The second backup, which is the third member of the ranking. Present only with `backups = 2`. */
  second_backup?: number;
  /** The member that currently handles the flow: the owner, or the backup while the owner is suspected. */
  acting_owner: number | null;
  /** The flow's slot in the backend table. */
  slot: number | null;
  /** The hashed backend, which consistent hashing selects for the flow. NAT backends are named by address and port. */
  consistent_backend: string | null;
  /** The backend in the holders' record, which receives the flow's packets. */
  recorded_backend: string | null;
  /** True if the recorded backend is not the hashed backend, so that the flow depends on its record. */
  deviates: boolean;
  /** The service's spare backends. Present only if it has any. */
  spares?: string[];
  /** With NAT, the destination to which the flow's packets are translated. Replies get `destination` as their source. */
  translated_to?: string;
  /** With source NAT, the address and port that the backend sees in place of `source`. */
  translated_from?: string;
  /** The previous load balancer, which receives the TCP segments of connections without a record. Present only with `previous`. */
  previous?: string;
  /** The members that have a record of the flow. */
  holders: Holder[];
  /** Members that did not answer the query in time, and may also have a record. */
  silent: number[];
  /** One sentence that says what this member would do with a packet of the flow. */
  verdict: string;
}

/** A member in a row's ranking. */
export interface Ranked {
  /** The member's id. */
  member: number;
  /** The member's score for the row before weighting, as 16 hexadecimal digits. */
  score: string;
  /** The member's weight. */
  weight: number;
  /** `alive`, `suspect` or `down`. */
  liveness: string;
  /** The member's site. */
  site?: string;
}

/** A member that holds a flow. */
export interface Holder {
  /** The member's id. */
  member: number;
  /** `owner`, `backup`, `second backup`, `former` (a stale record) or `cache`. */
  role: string;
  /** The backend in the member's record. */
  backend: string;
  /** `half-open`, `established`, `closing` or `reset`. */
  state: string;
  /** True if no member knew the flow, so that the record was recreated with the hashed backend. */
  recovered: boolean;
  /** True if the record is replicated: the backup has acknowledged it. */
  protected: boolean;
  /** True if the connection has been idle for longer than `idle_timeout`. Absent otherwise. */
  dormant?: boolean;
  /** The time since the member last saw a packet of the flow. */
  idle_ms: number;
}

/** The response of `/healthz`. */
export interface HealthResponse {
  /** True if routers may send packets here. The member forwards them, or hands them off to one that does. */
  ready: boolean;
  /** True if no connection would break if this member failed now. */
  safe_to_lose: boolean;
  /** True if the member has joined, and its flows have all the backups that the cluster can give them. Unlike `safe_to_lose`, it also holds for the only member, and for the only one that advertises a VIP. */
  replicated: boolean;
  /** The reasons why the member is not ready, followed by those why it is not safe to lose. Each is one sentence. */
  reasons: string[];
  /** True if one of the reasons is that backups have not acknowledged some flows yet. */
  awaits_acknowledgements: boolean;
  /** Why the member has no BGP session for a VIP that other members advertise. Otherwise absent. */
  lacks_peering?: string;
  /** Further information that affects neither `ready` nor `safe_to_lose`. */
  notes: string[];
}

/** The response of `/healthz/services/{name}`. */
export interface ServiceHealth {
  /** True if clients of the service should be sent to this member's site. */
  serving: boolean;
  /** Why they should not, or null if they should. */
  reason: string | null;
}

/** The body of an error response, on any route. */
export interface ErrorBody {
  /** One sentence that says what is wrong and what to do. */
  error: string;
  /** The offending parameter, if there is one. With status 404, it is absent only if the route itself is unknown. */
  parameter?: string;
  /** Present if `force` would override the refusal: the same sentence without its advice to use `--force`. */
  forcible?: string;
}

/** Connections and rates. Each connection is counted once, although several members have its record. */
export interface Usage {
  /** TCP connections that are established, and UDP flows that have not expired. */
  active: number;
  /** TCP connections whose handshake has not completed. */
  half_open: number;
  /** TCP connections that the client has closed or reset, and whose records linger. */
  closing: number;
  /** Those of the closing connections that carried a packet in the last 2 s, such as a download that continues after the client's FIN. With source NAT, also the silent ones whose server has not finished. */
  finishing: number;
  /** TCP connections that have been silent for longer than `idle_timeout`. No other figure includes them. */
  dormant: number;
  /** The rates over the last few seconds. */
  rates: Rates;
  /** The outcomes of the TCP handshakes of the last minute. Absent for a UDP service and its backends. */
  handshakes?: Handshakes;
}

/** How much of a limited resource is in use. */
export interface Occupancy {
  /** The number in use. */
  used: number;
  /** The capacity. The number of sources in use can exceed it, while a growing share of the SYNs is dropped. */
  max: number;
}

/** Numbers of TCP handshakes by outcome. */
export interface Handshakes {
  /** The client has acknowledged the backend's reply. */
  completed: number;
  /** The client has retransmitted its SYN, and the handshake did not complete within 4 s. These are real clients that get no reply. With source NAT, it also counts each SYN that the backend has refused. */
  retried: number;
  /** Nothing followed the SYN for 4 s: the backend refused it, the client gave up early, or the SYN was forged. */
  abandoned: number;
}

/** Rates of traffic, from clients to backends unless a field says otherwise. */
export interface Rates {
  /** New connections per second. */
  connections_per_second: number;
  /** Packets per second. */
  packets_per_second: number;
  /** Bytes per second. */
  bytes_per_second: number;
  /** Bytes per second from backends to clients. Present only for a service or the cluster, once replies have passed a member. */
  reply_bytes_per_second?: number;
}

/** How current and complete the cluster-wide figures are. */
export interface Coverage {
  /** The age of the oldest count that the figures include. */
  age_ms: number;
  /** False if connections may be uncounted: none of their holders could be asked, or they are moving between members. */
  complete: boolean;
  /** The members that could not be asked. Their backups count their connections, and their traffic is not included. */
  missing: number[];
  /** What the figures lack and why, one sentence each. */
  warnings: string[];
}

/** The response of `/v1/actions`. */
export interface Actions {
  /** Whether this listener accepts actions from the client. */
  taken: boolean;
  /** If this listener accepts no actions at all, the Unix socket that does. Null if the member has none. */
  socket: string | null;
  /** The name of the client's token. Present only if this listener needs one. */
  token?: string;
}

/** The request for `/v1/drain`, `/v1/undrain` and `/v1/weight`. It names a backend, a member or a site, and applies to the whole cluster. */
export interface Order {
  /** The backend's name or address, or `ADDRESS:PORT` for one NAT backend. An address stands for all of the service's backends on it. */
  backend?: string;
  /** The name of the backend's service. Required if several services have a backend with this address. */
  service?: string;
  /** A backend's name or address, instead of `backend`. It stands for the backends of all services on that host. */
  host?: string;
  /** A member's id, instead of a backend. */
  member?: number;
  /** A site's name, instead of a backend, for `/v1/drain` and `/v1/undrain`. Its members withdraw their routes and own no connections. */
  site?: string;
  /** The weight, for `/v1/weight`. */
  weight?: number;
  /** The time after which the remaining connections of a drained backend, or of a drained member's own server, are reset. */
  deadline_ms?: number;
  /** The time after which the override expires and the configuration files apply again. */
  for_ms?: number;
  /** Proceed even if no backend or member would be left to take new connections. */
  force: boolean;
  /** For `/v1/drain`: change nothing, and report what would happen to the current connections. */
  dry_run?: boolean;
  /** For `/v1/undrain`: keep a weight override, or restore the one that the drain has replaced. */
  keep_weight?: boolean;
  /** For `/v1/drain` and `/v1/undrain` with `host`: leave the drains of other authors in force. */
  keep_others?: boolean;
  /** The name of the operator, which is shown with the override, after the name of the token if there is one. */
  author: string;
}

/** The request for `/v1/leave`. */
export interface LeaveOrder {
  /** Respond only after the member has left, and report how many connections broke. */
  wait: boolean;
  /** Leave even if no other member can take over the connections. */
  force: boolean;
  /** Change nothing, and report what would happen to the current connections. */
  dry_run?: boolean;
  /** Retire the cluster: the last member resets its connections, and none leaves a filter. */
  reset?: boolean;
}

/** The request for `/v1/forget`. */
export interface ForgetOrder {
  /** The id of the member that has failed. */
  member: number;
}

/** The result of a successful action. */
export interface Done {
  /** A one-sentence summary of what was done. */
  done: string;
  /** False if the requested state was in force already, and after a dry run. */
  changed?: boolean;
  /** Warnings of one sentence each, for example about members that cannot apply the action. */
  warnings: string[];
  /** After a leave with `wait`: the number of connections whose records were not replicated when the member exited. */
  broken?: number;
  /** After a dry run: what the action would do. */
  forecast?: Forecast;
  /** After `/v1/rebalance`: the spread of the connections. */
  rebalance?: Rebalance;
  /** The drains that an undrain of a host has left in force. Absent if there is none. */
  kept_drains?: KeptDrain[];
}

/** A backend that stays drained. */
export interface KeptDrain {
  /** The service's name. */
  service: string;
  /** The backend's address, and with NAT its port. */
  backend: string;
}

/** What a drain or a leave would do to the connections that are active now. */
export interface Forecast {
  /** The connections that would stay where they are. */
  stay: number;
  /** The connections that would move to other members, without breaking. */
  moved: number;
  /** The most connections that would break. With a deadline, it includes those that stay until then. */
  broken: number;
  /** The VIPs that the member would stop advertising. */
  vips: string[];
}

/** The response of `/v1/status`: an overview of the member and its cluster. */
export interface Overview {
  /** The cluster's name. */
  cluster: string;
  /** The id of the responding member. */
  local: number;
  /** The responding member's Phalanx version. */
  version: string;
  /** The responding member's forwarder: `rawsock`, `tc` or `xdp`. */
  forwarder: string;
  /** Why `kind = "auto"` has chosen that forwarder. Absent with any other kind. */
  forwarder_reason?: string;
  /** Where the responding member's BPF program runs on each interface. Absent with raw sockets. */
  hooks?: InterfaceHook[];
  /** The time since the responding member's daemon started. */
  uptime_ms: number;
  /** Whether the responding member is ready and safe to lose, as in `/healthz`. */
  health: HealthResponse;
  /** The responding member's current warnings, one sentence each. */
  warnings: string[];
  /** The problems of all members, as in `/v1/problems`. */
  problems?: ClusterProblems;
  /** The members, sorted by id. */
  members: MemberOverview[];
  /** Members that disappeared without leaving in the last 24 hours and have not returned, sorted by id. */
  lost: LostMember[];
  /** The known sites, as in `/v1/members`. Absent if there are none. */
  sites?: SiteStatus[];
  /** The VIPs and the members that advertise them, sorted by address. */
  vips: VipStatus[];
  /** The responding member's BGP peerings. Absent if it has none. */
  peerings?: BgpPeering[];
  /** The members that wait for the routers before they withdraw their routes. Absent if there are none. */
  withdrawals?: PlannedWithdrawal[];
  /** The number of services. */
  services: number;
  /** The number of backends, summed over the services. */
  backends: number;
  /** The state of the service catalog. */
  catalog?: CatalogStatus;
  /** The backends that fail the responding member's health checks. */
  unhealthy: UnhealthyBackend[];
  /** The overrides in force. */
  overrides: OverrideStatus[];
  /** The drained sites, sorted by name. Absent if there are none. */
  drained_sites?: DrainedSite[];
  /** The blocked prefixes, the latest first. */
  blocks: BlockStatus[];
  /** The services that are being taken over from another load balancer. Absent if there are none. */
  takeovers?: Takeover[];
  /** The packets that the responding member has dropped since its daemon started. Absent if there are none. */
  drops?: DropCount[];
  /** The replies of NAT backends that the responding member has translated since its daemon started. Present only with a NAT service. */
  nat_replies?: number;
  /** The backends with source NAT that have sources in use, the fullest first. Absent if there are none. */
  sources?: BackendSources[];
  /** The result of the latest reload, or null if there has been none since the daemon started. */
  last_reload: Reload | null;
  /** The whole cluster's connections and rates, or null if they have not been counted yet. */
  usage: Usage | null;
  /** How current and complete the cluster-wide figures are, or null if they have not been counted yet. */
  coverage: Coverage | null;
  /** The whole cluster's rates in intervals of 5 s, over the last five minutes at most, oldest first. */
  history: Rates[];
}

/** The place in the kernel where the forwarder gets an interface's packets. */
export interface InterfaceHook {
  /** The interface's name. */
  interface: string;
  /** `xdp` for the NIC's driver, or `tc`. */
  hook: string;
}

/** The packets that were dropped for one reason. */
export interface DropCount {
  /** The reason, as in the label of `phalanx_drops_total`. */
  reason: string;
  /** The number of packets. */
  packets: number;
}

/** A member in the overview. */
export interface MemberOverview {
  /** The member's id. */
  id: number;
  /** The member's name, or empty if it is unknown. */
  name: string;
  /** The member's data address. */
  address: string;
  /** The member's site, or empty if it has none. */
  site: string;
  /** The state that the member reports: `joining`, `active` or `leaving`. */
  state: string;
  /** The member's liveness as the responding member sees it: `alive`, `suspect` or `down`. */
  liveness: string;
  /** The member's weight. */
  weight: number;
  /** The member's Phalanx version. */
  version: string;
  /** The time since the member's daemon started, or null if the member could not be asked. */
  uptime_ms: number | null;
  /** The connections that the member owns and the traffic that it forwards, or null if it could not be asked. */
  usage: Usage | null;
  /** The records in the member's flow table, of its `forwarder.max_flows`. Absent if the member could not be asked, or runs a version before 0.9. */
  flow_table?: Occupancy;
}

/** The sources of a backend with source NAT. */
export interface BackendSources {
  /** The backend's address and port. */
  backend: string;
  /** The sources that the whole cluster uses, for all services that have this backend. */
  sources: Occupancy;
}

/** A backend that fails its health checks. */
export interface UnhealthyBackend {
  /** The name of the backend's service. */
  service: string;
  /** The backend's address. */
  address: string;
  /** The backend's port. Present only with NAT. */
  port?: number;
  /** Why the check fails. */
  reason: string | null;
  /** When the backend became unhealthy, in milliseconds since the Unix epoch. */
  down_since_ms: number | null;
  /** True if the backend is unhealthy only because its server has another role, as in `/v1/services`. Otherwise absent. */
  failure_expected?: boolean;
}

/** An override, and the backend or member that it applies to. */
export interface OverrideStatus {
  /** The name of the backend's service, or null for a member. */
  service: string | null;
  /** The backend's address, with its port if it is a NAT backend. Null for a member. */
  backend: string | null;
  /** The member's id, or null for a backend. */
  member: number | null;
  /** True if the backend or member is gone. The override applies again if it returns. */
  absent?: boolean;
  /** The override. */
  overridden: Override;
}

/** The result of a reload of the configuration file. */
export interface Reload {
  /** True if the file is now in force. Otherwise the reload was refused, and nothing changed. */
  applied: boolean;
  /** True if a setting, a service or the cluster's keys have changed. */
  changed?: boolean;
  /** The path of the configuration file. */
  file: string;
  /** The time of the reload by the member's clock, in milliseconds since the Unix epoch. */
  at_ms: number;
  /** What requested the reload. */
  trigger: ReloadTrigger;
  /** Why the reload was refused. An error in the file begins with `FILE:LINE`. */
  errors: string[];
  /** Settings that are valid but risky. Each begins with `FILE:LINE`. */
  warnings: string[];
  /** Changed settings, such as `admin.listen`, that keep their previous values until the daemon restarts. */
  needs_restart: string[];
}

/** The source of a reload request. */
export type ReloadTrigger = "signal" | "api";

/** Where a service is defined. */
export type ServiceSource = "file" | "api" | "kubernetes";

/** The result of a change to the catalog. */
export interface EditResult {
  /** True if nothing was changed, because the request was a dry run. */
  dry_run: boolean;
  /** True if the request has changed a service, or in a dry run would. */
  changed: boolean;
  /** The ID of the revision that the change has created, if any. */
  revision?: string;
  /** The services that the request changes. Empty if the catalog already had the requested state. */
  changes: ServiceChange[];
  /** The active members that do not yet have the change in force and on disk. Each has the reason. */
  lagging: LaggingMember[];
  /** Warnings of one sentence each. */
  warnings: string[];
  /** The same warnings, each with its line as a field. */
  warning_details?: EditWarning[];
  /** The capacity of each changed service with source NAT, and other notes, in one sentence each. */
  notes?: string[];
  /** The cluster's problems that are critical, or are about a changed service. The change may not have affected them yet. */
  problems?: ClusterProblem[];
}

/** The latest revisions of the catalog. */
export interface History {
  /** The revisions, newest first. */
  revisions: Revision[];
}

/** One change to the catalog. */
export interface Revision {
  /** The ID, which is the same on all members. */
  id: string;
  /** The Unix time of the change. */
  at_ms: number;
  /** The name of the operator or token. */
  author: string;
  /** The member that accepted the change. */
  member: number;
  /** True if a concurrent change has overwritten this one, and nobody has acknowledged that. */
  overwritten: boolean;
  /** The difference that the change made. Empty for the state before the first recorded change. */
  changes: ServiceChange[];
}

/** A warning about a change to the catalog. */
export interface EditWarning {
  /** The line in the request body, starting at 1, or 0 if the warning concerns no particular line. */
  line: number;
  /** The warning, without its line. */
  message: string;
}

/** The difference in one service. */
export interface ServiceChange {
  /** The service's name. */
  service: string;
  /** What happens to the service. */
  kind: ChangeKind;
  /** The settings that differ. For an added service, all that are not defaults. */
  fields: FieldChange[];
  /** The backends that differ. */
  backends: BackendChange[];
}

/** The difference in one backend. */
export interface BackendChange {
  /** The backend's address, with its port if it is a NAT backend. */
  backend: string;
  /** What happens to the backend. */
  kind: ChangeKind;
  /** The settings that differ, apart from the address. */
  fields: FieldChange[];
}

/** What happens to a service or backend. */
export type ChangeKind = "added" | "updated" | "removed";

/** The difference in one setting. */
export interface FieldChange {
  /** The setting's name within its service or backend, such as `weight` or `health.interval`. */
  field: string;
  /** The old value as written in TOML, or null for the default. */
  old: string | null;
  /** The new value as written in TOML, or null for the default. */
  new: string | null;
}

/** A member whose catalog is not current. */
export interface LaggingMember {
  /** The member's id. */
  member: number;
  /** What the member lacks, as a sentence that names it. */
  reason: string;
}

/** The state of the catalog, as the responding member sees it. */
export interface CatalogStatus {
  /** The catalog's entity tag, without quotes. It is equal on all members that have the same catalog. */
  etag: string;
  /** The active members that do not have the latest catalog in force and on disk. */
  lagging: LaggingMember[];
  /** The applied services that are not in force as written, with one sentence each. For example, the configuration file defines the same VIP, protocol and port, or a concurrent change has overwritten another. */
  conflicts: string[];
}

/** One reason why a definition was refused. */
export interface FieldError {
  /** The field as the configuration file names it, such as `service.backend.weight`. Empty for a syntax error. */
  field: string;
  /** The line in the request body, starting at 1, or 0 if the error concerns no particular line. */
  line: number;
  /** What is wrong and what to do. */
  message: string;
  /** True for a last entry that is no error itself, but counts those that were omitted. */
  counts_omitted?: boolean;
}

/** The progress of one service's takeover, in the whole cluster. */
export interface Takeover {
  /** The service's name. */
  service: string;
  /** The address of the previous load balancer. */
  previous: string;
  /** Whether the service still needs the previous load balancer. */
  state: TakeoverState;
  /** The connections that go to the previous load balancer. An idle one is counted only once it has sent a packet. */
  connections: number;
  /** The time for which the cluster has received the VIP's traffic and sent none to the previous load balancer, or null if it is not receiving that traffic. */
  quiet_ms: number | null;
  /** The service's `idle_timeout`, which `quiet_ms` must reach. */
  idle_timeout_ms: number;
  /** The members that did not report on the takeover. */
  missing: number[];
  /** The state and its figures, as `phalanx status` prints them. */
  summary: string;
}

/** Whether a service still needs its previous load balancer. */
export type TakeoverState = "waiting" | "active" | "quiet" | "safe" | "unknown";

/** The response of `/v1/problems`. */
export interface ClusterProblems {
  /** The current problems of all members, the critical ones first. Each member reports up to 100 with one code. */
  problems: ClusterProblem[];
  /** The members whose problems are unknown, because they did not reply. */
  missing: number[];
}

/** Something that is wrong now. */
export interface ClusterProblem {
  /** The kind of problem, such as `member_down`. The manual has an entry for each code, and later versions add codes. */
  code: string;
  /** Whether clients may be affected now. */
  severity: ProblemSeverity;
  /** The members that report the problem. "This member" in `detail` means them. */
  seen_by: number[];
  /** What the problem is about. */
  subject: Subject;
  /** When the first of those members noticed it, in milliseconds since the Unix epoch. */
  since_ms: number;
  /** What is wrong and why, as a sentence for people. */
  detail: string;
  /** What to do about problems with this code, as a sentence for people. */
  remedy: string;
  /** The site whose problem `site_unreachable` explains this one. Displays for people leave such a problem out. */
  unreachable_site?: string;
  /** With `split_brain`, the member on the other side of the partition. */
  peer?: number;
}

/** The severity of a problem. */
export type ProblemSeverity = "critical" | "warning";

/** What a problem or an event is about. Without any field, it is about the members that report it. */
export interface Subject {
  /** A member's id. */
  member?: number;
  /** A service's name. */
  service?: string;
  /** A backend's address, with its port if it is a NAT backend. Without `service`, it is that host in several services. */
  backend?: string;
  /** A VIP or a NAT gateway. */
  vip?: string;
  /** An interface of the reporting members. */
  interface?: string;
  /** A BGP peer of the reporting members, as `peerings` in `/v1/status` names it. */
  bgp_peer?: string;
  /** A site's name. */
  site?: string;
}

/** The response of `/v1/events`. */
export interface Events {
  /** The latest matching events of all members, oldest first. */
  events: Event[];
  /** The members whose events are not included, because they did not reply. */
  missing: number[];
}

/** Something that has happened in the cluster. */
export interface Event {
  /** The time by the clock of the first member that recorded it, in milliseconds since the Unix epoch. */
  at_ms: number;
  /** The kind of event. */
  kind: EventKind;
  /** The severity. */
  level: ChangeLevel;
  /** The members that recorded the event. "This member" in `text` means them. */
  seen_by: number[];
  /** What the event is about. */
  subject: Subject;
  /** The code of the problem that began or ended. Present only with the kind `problem`. */
  code?: string;
  /** The severity of the problem that began or changed. `level` says only whether its member is ready. */
  severity?: ProblemSeverity;
  /** What has happened, as a sentence for people. */
  text: string;
  /** The figures of a failover, a leave, a partition or a backend's failure that has ended. */
  summary?: EventSummary;
  /** The site whose problem `site_unreachable`, or its end, explains this event. Displays for people leave the event out if they list that problem's. */
  unreachable_site?: string;
}

/** The kind of an event. Each kind has its own share of the history, so that many events of one cannot erase another. */
export type EventKind = "failover" | "leave" | "partition" | "member" | "backend" | "catalog" | "override" | "vip" | "problem" | "other";

/** The figures of an incident. A field is absent if it does not apply or is unknown. */
export interface EventSummary {
  /** When the incident began, in milliseconds since the Unix epoch. For a failover, it is the member's last reply. */
  began_ms: number;
  /** For a failover, the time until the other members served the connections. For a partition or a backend's failure, the time until it ended. */
  duration_ms?: number;
  /** Counted: the member's connections that continued from a record on another member. */
  continued?: number;
  /** Counted: the member's connections that had no record, and went to their hashed backend. Only those that sent a packet within 5 s are included. */
  hashed?: number;
  /** Inferred: those of the hashed connections whose client then fell silent, as it does after a backend's RST. It also counts the connections with source NAT that were reset for lack of a record, and those of the member's own server. */
  may_have_broken?: number;
  /** Counted: the connections that a backend had when it was found unhealthy. */
  connections?: number;
  /** The members whose counts are not included. */
  missing?: number[];
}

/** The response of `/v1/connections`. */
export interface Connections {
  /** The first matching connections, sorted by the client's address and port. */
  connections: ConnectionStatus[];
  /** The number of matching connections in the whole cluster, including those beyond the limit. */
  matched: number;
  /** How current and complete the list is. */
  coverage: Coverage;
}

/** One TCP connection or UDP flow. */
export interface ConnectionStatus {
  /** `tcp` or `udp`. */
  protocol: string;
  /** The client. */
  client: ConnectionClient;
  /** The service to which the client connected. */
  service: ConnectionService;
  /** The backend that receives the client's packets. */
  backend: ConnectionBackend;
  /** With source NAT, the address and port that the backend sees in place of the client's. */
  source?: ConnectionClient;
  /** The connection's state. */
  state: ConnectionState;
  /** True if the state is `reset` because both ends have closed, which members see only with source NAT. */
  closed?: boolean;
  /** The time since a packet of the connection last passed any member. */
  idle_ms: number;
  /** The time since the connection's record was created. Absent if the connection has just ended, or only members of 0.9 have its record. */
  age_ms?: number;
  /** The id of the owner, also while it is suspected. */
  owner: number;
  /** The id of the backup, or null if there is none. */
  backup: number | null;
  /** The id of the second backup, if there is one. */
  second_backup?: number;
}

/** The client of a connection. */
export interface ConnectionClient {
  /** The client's address. */
  address: string;
  /** The client's port. */
  port: number;
}

/** The service of a connection. */
export interface ConnectionService {
  /** The service's name, or null if the responding member does not have the service. */
  name: string | null;
  /** The VIP. */
  address: string;
  /** The port to which the client connected. */
  port: number;
}

/** The backend of a connection. */
export interface ConnectionBackend {
  /** The backend's address. */
  address: string;
  /** The backend's port. Present only with NAT. */
  port?: number;
}

/**  */
export type ConnectionState = "half-open" | "established" | "closing" | "reset";

/** The response of `/v1/top`. */
export interface TopClients {
  /** The prefixes with the most connections in any state, in descending order. */
  clients: TopClient[];
  /** The number of connections of all clients. */
  connections: number;
  /** True if there were so many prefixes that a listed one may have somewhat more connections than shown. */
  approximate: boolean;
  /** How current and complete the figures are. */
  coverage: Coverage;
}

/** The connections from one prefix, in the whole cluster. */
export interface TopClient {
  /** The client's address or prefix. */
  prefix: string;
  /** Established TCP connections, and UDP flows with more than one datagram. */
  established: number;
  /** Connections that have sent only their first packet. */
  half_open: number;
  /** Connections that have ended, and whose records linger. */
  closed: number;
}

/** One of the responding member's BGP peerings. */
export interface BgpPeering {
  /** The peer's `address` or `interface` in the configuration file, followed by its port if that is not 179. Each further router of a `gateway` is followed by its address. */
  peer: string;
  /** The router's address, or null until it is found. */
  address: string | null;
  /** The router's AS number. With `asn = "external"`, it is null until the router has sent it. */
  asn: number | null;
  /** True while the session is established. */
  established: boolean;
  /** When `established` last changed, in milliseconds since the Unix epoch. */
  since_ms: number;
  /** Why the session is down, with the router's own reason if it gave one. Null while it is established, and during the first attempt. */
  reason: string | null;
  /** True while the session carries IPv4 routes. */
  ipv4: boolean;
  /** True while the session carries IPv6 routes. */
  ipv6: boolean;
  /** The number of routes that the router was given. Its policy may reject them. */
  routes: number;
  /** How often an established session has ended, since the peer's settings last changed. */
  drops: number;
  /** Whether BFD is up, or null if the peer has none. */
  bfd: boolean | null;
  /** Why BFD is down, or null. */
  bfd_reason: string | null;
  /** The interface on which the router sends the VIPs' packets, if the forwarder does not receive on it. Otherwise absent. */
  unserved_interface?: string;
  /** Why the member sends no packets through this router while it has another, or absent. */
  avoided?: string;
  /** True while the member waits, because another daemon on its host has the session. */
  yields: boolean;
}

/** A member that is about to withdraw its routes, and waits for the routers to stop sending to it. */
export interface PlannedWithdrawal {
  /** The member's id. */
  member: number;
  /** The rate at which clients' packets still arrive there. */
  packets_per_second: number;
}

/** A site whose members advertise no routes and own no connections. */
export interface DrainedSite {
  /** The site's name. */
  site: string;
  /** Who has drained it, and until when. */
  overridden: Override;
  /** The drain only withdraws the site's routes, and moves no connections. That is so with `owner_site = "local"`. */
  routes_only?: boolean;
}

/** The request for `/v1/block` and `/v1/unblock`. It applies to the whole cluster. */
export interface BlockOrder {
  /** A client's address, or a prefix such as `198.51.100.0/24`. */
  prefix: string;
  /** The name of a service. Without it, the block is that of all services. */
  service?: string;
  /** For `/v1/block`: the time after which the block expires. Without it, the block lasts until it is cleared. */
  for_ms?: number;
  /** Proceed even if the prefix is very short, or covers a member, a VIP or all of a service's allowed sources. */
  force: boolean;
  /** The name of the operator, which is shown with the block, after the name of the token if there is one. */
  author: string;
}

/** A blocked prefix. */
export interface BlockStatus {
  /** The clients whose packets are dropped. */
  prefix: string;
  /** The service's name, or null if the prefix is blocked in all services. */
  service: string | null;
  /** Who set the block, and when it expires. */
  overridden: Override;
}

/** The request for `/v1/rebalance`. */
export interface RebalanceOrder {
  /** The service's name. */
  service: string;
  /** The most connections that the whole cluster ends or moves per second: 1 to 5,000, default 20. */
  rate?: number;
  /** Change nothing, and only report the spread of the connections and what is under way. */
  dry_run: boolean;
  /** Stop the rebalance that is under way. */
  stop: boolean;
  /** With `affinity_timeout`: forget the clients' backends, and end no connection. */
  release_pins?: boolean;
  /** The operator's name, for the event. */
  author: string;
}

/** The spread of a service's connections, and what a rebalance does about it. */
export interface Rebalance {
  /** The backends that take new connections. */
  backends: BackendShare[];
  /** The connections that the members have yet to end or move, for this request or an earlier one. */
  remaining: number;
  /** The IDs of the members that have counted. One that fails or leaves takes its part of `remaining` with it. */
  members: number[];
}

/** One backend in a [`Rebalance`]. */
export interface BackendShare {
  /** The backend's address, with its port if it has one. */
  backend: string;
  /** Its active connections in the whole cluster. */
  active: number;
  /** The connections that it would have if they were spread by weight. */
  share: number;
  /** The connections that a rebalance ends or moves. */
  evicted: number;
}
