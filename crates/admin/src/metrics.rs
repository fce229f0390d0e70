//! The metric definitions.
//!
//! The daemon provides [`Sample`]s of the metrics defined here. `cargo xtask reference` writes
//! `docs/reference/metrics.md` from the definitions.

/// The Prometheus type of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricKind {
    /// Only increases, and resets to zero when the daemon restarts. Its name gets the suffix `_total`.
    Counter,
    /// A metric whose value can go up and down.
    Gauge,
    /// A gauge whose samples are in millionths of its unit.
    FractionalGauge,
}

/// The definition of a metric.
#[derive(Debug, PartialEq, Eq)]
pub struct Metric {
    /// The name without `_total`. It ends with the unit, if there is one.
    pub name: &'static str,
    /// The metric's Prometheus type.
    pub kind: MetricKind,
    /// The metric's help text: one sentence without a full stop.
    pub help: &'static str,
    /// What the reference adds to the help text: the doc comment of the definition, which may be empty.
    pub details: &'static str,
    /// The names of the metric's labels, in order.
    pub labels: &'static [&'static str],
}

macro_rules! metrics {
    ($($(#[doc = $details:literal])* $id:ident = $kind:ident $name:literal [$($label:literal),*] $help:literal;)*) => {
        $(
            #[doc = $help]
            pub static $id: Metric = Metric {
                name: $name,
                kind: MetricKind::$kind,
                help: $help,
                details: concat!($($details),*),
                labels: &[$($label),*],
            };
        )*
        /// All metrics that the admin API exports.
        pub static ALL: &[&Metric] = &[$(&$id),*];
    };
}

metrics! {
    /// Every member reports the same list, so take the maximum over the members. [Problems](problems.md) has the codes.
    PROBLEMS = Gauge "phalanx_problems" ["code", "severity"] "Current problems of the whole cluster, by code and severity (critical or warning)";
    MEMBER_INFO = Gauge "phalanx_member_info" ["member", "name"] "Always 1, labelled with this member's id and name";
    PACKETS = Counter "phalanx_packets" ["verdict"] "Packets processed, by verdict";
    DROPS = Counter "phalanx_drops" ["reason"] "Packets dropped, by reason";
    /// It counts the flows that this member holds as owner or backup. The state is `half-open`, or `established` for
    /// all others. Dormant flows are not included.
    FLOWS = Gauge "phalanx_flows" ["state"] "Flows in the flow table, by state";
    /// It is as of the last scan for expired flows, which takes up to a minute in a large table.
    DORMANT_FLOWS = Gauge "phalanx_dormant_flows" [] "TCP flows in the flow table that no longer count as active: they have outlasted idle_timeout, or with source NAT their server seems to be gone";
    /// With tc or XDP, each address family has a table of its own, and this is the fuller one.
    FLOW_TABLE_USED = Gauge "phalanx_flow_table_used_records" [] "Records in the flow table, including closed and dormant flows";
    FLOW_TABLE_MAX = Gauge "phalanx_flow_table_max_records" [] "The flow table's capacity (forwarder.max_flows)";
    /// A crash of this member would lose their records. Should return to zero within a second of any change.
    UNPROTECTED_FLOWS = Gauge "phalanx_unprotected_flows" [] "Flows whose backup has not acknowledged them";
    /// Members report about once per second.
    CLUSTER_UNPROTECTED_FLOWS = Gauge "phalanx_cluster_unprotected_flows" [] "Flows of all members whose backup has not acknowledged them, as each member last reported";
    /// If it stays 1, `phalanx members` shows which member is not ready.
    CHANGE_PENDING = Gauge "phalanx_change_pending" [] "1 while a membership change is pending, else 0";
    /// A few are normal after a burst of new connections.
    REPAIRED_RECORDS = Counter "phalanx_repaired_records" [] "Flow records sent to repair a difference between holders";
    /// Zero with `cache = "off"`.
    CACHED_FLOWS = Gauge "phalanx_cached_flows" [] "Flows of other members in the cache";
    HANDOFFS = Counter "phalanx_handoffs" ["direction"] "Packets handed off to other members (out) and received from them (in)";
    CROSSINGS = Counter "phalanx_crossings" ["to"] "Client packets that this member sent to another site, by destination (member or backend)";
    SITE_LOSS_BREAKS = Gauge "phalanx_site_loss_breaks" ["site"] "Estimated connections that would break if all members of the site failed now";
    /// A site of which no member is known has no sample.
    SITE_REACHABLE = Gauge "phalanx_site_reachable" ["site"] "1 while this member is at the site or has a direct connection to a member there, else 0";
    SITE_MEMBERS = Gauge "phalanx_site_members" ["site", "state"] "Members of the site by liveness as this member sees it (alive, suspect or down)";
    /// Only other sites that are reachable have a sample.
    SITE_ROUND_TRIP = FractionalGauge "phalanx_site_round_trip_seconds" ["site"] "Round-trip time to the nearest member of the site";
    /// Growth means lost state or stray packets.
    RECOVERED = Counter "phalanx_recovered" [] "Packets forwarded to the hashed backend because no member had a record of the flow";
    /// If it keeps growing, raise `max_flows`. tc and XDP also count a flow that they could not record because another CPU held a lock.
    TABLE_FULL = Counter "phalanx_table_full" [] "Flows not recorded because the flow table was full";
    /// The cause is a SYN flood or a low `max_half_open`.
    HALF_OPEN_EVICTED = Counter "phalanx_half_open_evicted" [] "Half-open flows evicted by newer ones";
    SYNS_UNRECORDED = Counter "phalanx_syns_unrecorded" [] "SYNs forwarded without a record because their rate exceeded syn_flood_rate";
    /// A table scan finds the affected flows, so none is lost.
    EVENTS_LOST = Counter "phalanx_events_lost" [] "Forwarder events dropped because the queue was full";
    FOUND_BY_SCAN = Counter "phalanx_found_by_scan" [] "Flows found by a scan of the table after events were lost or a restart";
    /// Many of them mean that a switch is flooding traffic for a backend that is gone or never transmits.
    OTHER_HOST = Counter "phalanx_other_host" [] "Frames that the BPF program ignored because they were for another host's MAC address";
    /// tc and XDP only. A lookup costs more than all other processing. A few are normal after a start.
    FIB_LOOKUPS = Counter "phalanx_fib_lookups" [] "Packets that needed a kernel route lookup because their next hop was unknown";
    /// Examples are packets that are too big, have an expired TTL or no next hop, and fragments that precede their
    /// first fragment.
    PUNTED = Counter "phalanx_punted" [] "Packets that the BPF program passed to the daemon";
    /// Raise the MTU.
    FRAGMENTED = Counter "phalanx_fragmented" ["path"] "Packets fragmented after encapsulation, by path (handoff or backend)";
    /// A member counts as down for 24 hours.
    MEMBERS = Gauge "phalanx_members" ["state"] "Members by liveness as this member sees it (alive, suspect, or down: failed and not rejoined)";
    VIEW_CHANGES = Counter "phalanx_view_changes" [] "Changes of this member's view";
    /// Without a lease, the member records nothing and hands off all new flows.
    LEASE_VALID = Gauge "phalanx_lease_valid" [] "1 while this member's lease is valid, else 0";
    BACKEND_HEALTHY = Gauge "phalanx_backend_healthy" ["service", "backend"] "1 while the backend is healthy or not checked, else 0";
    BACKEND_FAILURE_EXPECTED = Gauge "phalanx_backend_failure_expected" ["service", "backend"] "1 while the backend is unhealthy only because its server has another role, as a replica has in the primary's service, else 0";
    BACKEND_WEIGHT = Gauge "phalanx_backend_weight" ["service", "backend"] "The backend's weight, from its definition or an override";
    BACKEND_DRAINED = Gauge "phalanx_backend_drained" ["service", "backend"] "1 while the backend is drained, ejected or has weight 0, else 0";
    /// The sum over the members counts each connection once.
    BACKEND_ACTIVE = Gauge "phalanx_backend_active_connections" ["service", "backend"] "Established connections to the backend that this member owns";
    /// It includes copies and closed connections.
    BACKEND_FLOWS = Gauge "phalanx_backend_flows" ["service", "backend"] "Flows to the backend in this member's flow table";
    /// Sum over the members. Only backends with source NAT have it. Services with the same backend share its sources.
    BACKEND_SOURCES_USED = Gauge "phalanx_backend_used_sources" ["backend"] "The backend's sources that are in use by flows that this member owns";
    /// It applies to the whole cluster, so take the maximum over the members.
    BACKEND_SOURCES_MAX = Gauge "phalanx_backend_max_sources" ["backend"] "The backend's capacity with source NAT";
    /// The service's previous load balancer counts as a backend.
    BACKEND_PACKETS = Counter "phalanx_backend_packets" ["service", "backend"] "Packets that this member forwarded to the backend";
    BACKEND_BYTES = Counter "phalanx_backend_bytes" ["service", "backend"] "Bytes that this member forwarded to the backend, in IP packets as the clients sent them";
    BACKEND_CONNECTIONS = Counter "phalanx_backend_connections" ["service", "backend"] "New connections that this member forwarded to the backend";
    /// Only services with `nat` or `snat` have it, because other replies do not pass the members.
    SERVICE_REPLY_PACKETS = Counter "phalanx_service_reply_packets" ["service"] "Packets that this member forwarded to the service's clients";
    SERVICE_REPLY_BYTES = Counter "phalanx_service_reply_bytes" ["service"] "Bytes that this member forwarded to the service's clients, in IP packets";
    /// Sum over the members. [Monitoring](../operate/monitoring.md#handshakes) explains the outcomes.
    BACKEND_HANDSHAKES = Counter "phalanx_backend_handshakes" ["service", "backend", "outcome"] "TCP handshakes that this member saw, by outcome (completed, retried or abandoned)";
    /// Only services with `backends = "members"` have it. A sum over the members above 1 shows a partition.
    SERVICE_VIP_HELD = Gauge "phalanx_service_vip_held" ["service"] "1 while this member has the service's VIP, else 0";
    SERVICE_FAIL_OPEN = Gauge "phalanx_service_fail_open" ["service"] "1 while no backend of the service is healthy and all are used, else 0";
    /// It stays 0 for a service with `may_be_empty` whose backends only fail their checks.
    SERVICE_REFUSING = Gauge "phalanx_service_refusing" ["service"] "1 while the service has no usable backend and refuses new connections, else 0";
    CATALOG_LAGGING = Gauge "phalanx_catalog_lagging_members" [] "Active members that do not have the latest catalog in force and on disk";
    CATALOG_CONFLICTS = Gauge "phalanx_catalog_conflicts" [] "Conflicts that `phalanx services` lists: services that are not in force as written, and overwritten changes";
    STATE_FAILING = Gauge "phalanx_state_directory_failing" [] "1 while the member cannot write to its state directory, as with a full disk, else 0";
    STATE_VOLATILE = Gauge "phalanx_state_directory_volatile" [] "1 if the state directory is in memory, as on tmpfs, else 0";
    /// Absent while the members have not reported.
    TAKEOVER_CONNECTIONS = Gauge "phalanx_takeover_connections" ["service"] "Connections of the whole cluster that go to the service's previous load balancer";
    TAKEOVER_QUIET = Gauge "phalanx_takeover_quiet_seconds" ["service"] "Time for which the cluster has received the VIP's traffic and sent none to the previous load balancer";
    TAKEOVER_SAFE = Gauge "phalanx_takeover_safe" ["service"] "1 if the service no longer needs its previous load balancer, else 0";
    /// Only members with `[bgp]` have the BGP metrics. `peer` is the `address` in the file.
    BGP_ESTABLISHED = Gauge "phalanx_bgp_established" ["peer"] "1 while the BGP session with the router is established, else 0";
    BGP_ROUTES = Gauge "phalanx_bgp_advertised_routes" ["peer"] "Routes that this member has given to the router";
    BGP_DROPS = Counter "phalanx_bgp_drops" ["peer"] "Established BGP sessions that have ended";
    /// Only for peers with `bfd = true`.
    BFD_UP = Gauge "phalanx_bfd_up" ["peer"] "1 while the BFD session with the router is up, else 0";
    /// Only members with `[kubernetes]` have the Kubernetes metrics.
    KUBERNETES_SYNCED = Gauge "phalanx_kubernetes_synced" [] "1 once this process has read all Services, EndpointSlices and Nodes, else 0";
    /// While it is 0, the member forwards by the last state.
    KUBERNETES_API_UP = Gauge "phalanx_kubernetes_api_up" [] "1 while this member receives changes from the Kubernetes API server, else 0";
    KUBERNETES_ALLOCATOR = Gauge "phalanx_kubernetes_allocator" [] "1 while this member allocates the addresses of Kubernetes Services, else 0";
    /// `phalanx status` lists them.
    KUBERNETES_PROBLEMS = Gauge "phalanx_kubernetes_problems" [] "Problems that keep Kubernetes Services from being served as written";
    HEALTH_CHECKS = Counter "phalanx_health_checks" ["service", "backend", "result"] "Health checks run, by result (good or bad)";
    /// `out` includes updates for caches.
    REPLICATED_RECORDS = Counter "phalanx_replicated_records" ["direction"] "Flow records replicated to (out) and from (in) other members as flows change";
    REPLICATION_BEHIND = Gauge "phalanx_replication_behind" [] "1 while connections open faster than they are replicated, and until the member has caught up";
    FLOWS_EVICTED = Counter "phalanx_flows_evicted" [] "Closed flows and finished UDP exchanges removed early, because the flow table was nearly full";
    DORMANT_EVICTED = Counter "phalanx_dormant_flows_evicted" [] "Dormant flows removed early, because the flow table was nearly full";
    /// The result is `sent`, or `failed` if the host could not send the probe, as without a route to the client.
    RESET_PROBES = Counter "phalanx_reset_probes" ["result"] "Probes to silent clients whose connections are to be reset";
    /// Those clients have gone, or a firewall drops the probes. Their servers are not notified.
    RESETS_UNANSWERED = Counter "phalanx_resets_unanswered" [] "Connections that were to be reset, and whose client answered no probe";
    /// With [source NAT](../set-up/source-nat.md#retries): the backend refused it, ignored it, or had another socket at its source.
    SYN_RETRIES = Counter "phalanx_syn_retries" ["cause"] "SYNs that were tried again, by cause (refused, silent, occupied)";
    SERVER_PROBES = Counter "phalanx_server_probes" [] "Probes that ask a backend with source NAT whether it still has a connection";
    SERVER_PROBES_ENDED = Counter "phalanx_server_probes_ended" [] "Connections that were ended because their backend answered a probe as if it had no socket";
    REPLICATION_PENDING = Gauge "phalanx_replication_pending_records" [] "Flow records waiting to be sent or acknowledged";
    TRANSFER_RECORDS = Counter "phalanx_transfer_records" ["direction"] "Flow records in transfer tables, sent (out) and applied (in)";
    /// It shows the progress of a membership change.
    TRANSFER_PENDING = Gauge "phalanx_transfer_pending_records" ["member"] "Flow records in transfer tables that the member has not yet acknowledged";
    TRANSFERS = Counter "phalanx_transfers" ["result"] "Transfer tables finished, by result (done, given_up)";
    GOSSIP_DATAGRAMS = Counter "phalanx_gossip_datagrams" ["direction"] "Gossip datagrams received and accepted (in) and sent (out)";
    /// `foreign` means that no key decrypts them.
    GOSSIP_DROPPED = Counter "phalanx_gossip_dropped" ["reason"] "Gossip datagrams dropped, by reason (foreign, damaged, replayed, stale)";
    /// That member's packet path is failing, even if its gossip works.
    ECHOES_LOST = Counter "phalanx_echoes_lost" ["member"] "Hand-off echoes that the member's forwarder did not answer";
    RELOADS = Counter "phalanx_reloads" ["result"] "Reloads of the configuration, by result (done, refused)";
    /// The control task reads `peers`, `requests`, `membership`, `health` and `results`. `outboxes` has the frames for all
    /// peers, and `catalog` the edits and the peers' requests to pull.
    QUEUE_LENGTH = Gauge "phalanx_queue_length" ["queue"] "Messages that wait for one of the daemon's tasks";
    /// The queue holds 128,000 lines.
    LOG_LINES_DROPPED = Counter "phalanx_log_lines_dropped" [] "Log lines dropped because stderr was not read fast enough";
    /// See [the connection log](connection-log.md).
    CONNECTION_LOG_DROPPED = Counter "phalanx_connection_log_dropped" [] "Lines of the connection log that were dropped, because stdout was too slow or failed";
    /// See [the connection log](connection-log.md#failed-attempts).
    CONNECTION_LOG_SUPPRESSED = Counter "phalanx_connection_log_suppressed" [] "Failed connection attempts that got no line in the connection log, because they exceeded its rate limit";
    /// Only members with `admin.tls_cert` have it. It is that of the file's first certificate, as of the last reload.
    ADMIN_CERTIFICATE_EXPIRY = Gauge "phalanx_admin_certificate_expiry_timestamp_seconds" [] "Time at which the admin API's certificate expires, in seconds since the Unix epoch";
    BUILD_INFO = Gauge "phalanx_build_info" ["version", "forwarder"] "Always 1, labelled with the version and forwarder";
    START_TIME = Gauge "phalanx_start_time_seconds" [] "Start time of the daemon, in seconds since the Unix epoch";
}

/// The values of the label of [`PACKETS`], each with its meaning for operators.
pub static VERDICTS: &[(&str, &str)] = &[
    ("passed", "Neither addressed to a VIP nor a NAT reply, and left to the kernel."),
    ("dropped", "Dropped by the packet decision. `phalanx_drops_total` has the reason."),
    ("echo", "Answered by this member: a ping to a VIP, or another member's probe of the packet path."),
    ("new", "The first packet of a connection, forwarded and, except in a SYN flood, recorded."),
    ("hit", "Forwarded by the flow table, as owner or backup."),
    ("cache_hit", "Forwarded by the cache of other members' flows."),
    ("recovered", "No member knew the connection, so the packet went to the hashed backend."),
    (
        "handed_off",
        "Sent to the owner, or to the backup while the owner is suspected. Normally these are a connection's \
         first packets and those after an idle period. With `cache = \"off\"` and four members, they are \
         about half of all packets.",
    ),
    (
        "asked",
        "This member should hold the connection but has no record, so it sent the packet to another member \
         that may have one. Grows briefly after a membership change. Raw sockets limit it to 16,384 per \
         second.",
    ),
    ("fragment_handed_off", "A fragment, sent to the member that handles all fragments of its packet."),
    ("held", "A fragment that arrived before the first fragment of its packet, and waits for it."),
    ("icmp_steered", "An ICMP error about a connection, sent to that connection's backend."),
    (
        "reset",
        "Answered with a RST to each end, because of `on_failure` or `on_move`, a drain's deadline, a rebalance, or \
         `phalanx leave --reset`.",
    ),
    (
        "nat_reply",
        "A NAT backend's reply, or an ICMP error about a packet to that backend, translated and routed to the \
         client.",
    ),
];

/// One value of a metric.
#[derive(Clone, Debug, PartialEq)]
pub struct Sample {
    /// The metric that this sample belongs to.
    pub metric: &'static Metric,
    /// The label values, in the order of [`Metric::labels`].
    pub labels: Vec<String>,
    /// The metric's value at the time of the scrape.
    pub value: u64,
}

impl Sample {
    /// Creates a sample. `labels` must have one value for each of the metric's labels, in order.
    pub fn new(metric: &'static Metric, labels: &[&str], value: u64) -> Self {
        debug_assert_eq!(metric.labels.len(), labels.len(), "labels of {}", metric.name);
        Self { metric, labels: labels.iter().map(|&label| label.to_owned()).collect(), value }
    }
}
