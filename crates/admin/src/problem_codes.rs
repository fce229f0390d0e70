//! The kinds of problem that members report.
//!
//! A code never changes its meaning, and is never removed. `cargo xtask reference` writes `docs/reference/problems.md`
//! from this table.

use std::time::Duration;

use crate::problem_types::ProblemSeverity;

/// Each entry has the code, the usual severity, its delays in seconds, the meaning and the remedy. Its doc comment is what
/// the manual adds, with links relative to `docs/reference`.
macro_rules! codes {
    ($(
        $(#[doc = $details:literal])*
        $id:ident = $code:literal $severity:ident $(raise_after $raise:literal)? $(clear_after $clear:literal)?
        $meaning:literal $remedy:literal;
    )*) => {
        /// The kind of a problem.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Code {
            $(#[doc = $meaning] $id),*
        }

        impl Code {
            /// All codes.
            pub const ALL: &[Self] = &[$(Self::$id),*];

            /// The code's entry in the table.
            pub const fn definition(self) -> CodeDefinition {
                match self {
                    $(Self::$id => CodeDefinition {
                        name: $code,
                        severity: ProblemSeverity::$severity,
                        raise_after: Duration::from_secs(0 $(+ $raise)?),
                        clear_after: Duration::from_secs(0 $(+ $clear)?),
                        meaning: $meaning,
                        remedy: $remedy,
                        details: concat!($($details),*),
                    }),*
                }
            }
        }
    };
}

/// What a [`Code`] means.
#[derive(Clone, Copy, Debug)]
pub struct CodeDefinition {
    /// The code as the API and the metrics have it.
    pub name: &'static str,
    /// The usual severity. A problem that makes its member not ready is critical, unless a peer has taken over.
    pub severity: ProblemSeverity,
    /// How long a condition must last to be a problem. Some also occur in passing: during a start, a failover or an edit.
    pub raise_after: Duration,
    /// How long a condition must be absent for its problem to end, so that an intermittent one is reported once.
    pub clear_after: Duration,
    /// What is wrong, as a sentence without a full stop.
    pub meaning: &'static str,
    /// What the operator should do, as a sentence without a full stop.
    pub remedy: &'static str,
    /// What the manual adds, which may be empty.
    pub details: &'static str,
}

impl Code {
    /// The code as the API and the metrics have it.
    pub const fn name(self) -> &'static str {
        self.definition().name
    }
}

codes! {
    // Services and backends.

    /// More than three on one host are one problem, whose subject has no service.
    /// See [the usual causes](../on-call/symptoms.md#a-backend-is-unhealthy-although-its-server-runs).
    BackendUnhealthy = "backend_unhealthy" Warning
        "A backend fails its health checks, and gets no new connections"
        "Repair the server or its setup, starting from the reason that the problem names";
    /// The problem is a warning until clients have failed for 8 s.
    /// Members judge the handshakes of the last 48 s, so a warning can remain until 70 s after the repair.
    /// See [clients cannot connect](../on-call/symptoms.md#clients-cannot-connect-although-the-backends-are-healthy).
    ServiceHandshakesFail = "service_handshakes_fail" Critical clear_after 15
        "Clients' SYNs reach a service, but a twentieth or more of their handshakes do not complete"
        "Check the likely causes that the problem names; `phalanx doctor` tests some of them";
    /// The problem is a warning until clients have failed for 8 s, while [retries](../set-up/source-nat.md#retries) on other
    /// backends serve them, and while the backend is ejected.
    /// Members judge the handshakes of the last 48 s, so a warning can remain until 70 s after the repair.
    /// See [clients cannot connect](../on-call/symptoms.md#clients-cannot-connect-although-the-backends-are-healthy), and
    /// [ejection](../operate/handle-failed-backends.md#backends-that-pass-their-checks-and-fail-their-clients).
    BackendHandshakesFail = "backend_handshakes_fail" Critical clear_after 15
        "Some or all handshakes with one backend do not complete, while those with others do"
        "Unless the server is only restarting, drain the backend and compare it with one that works, starting from the likely causes that the problem names";
    /// Members report it only if a `dns` check, or a `udp` check with an expected reply, passes on the backends' own port.
    /// They count replies by service, so they do not notice if only some backends' replies are missing.
    /// See [NAT](../set-up/use-nat.md#set-it-up).
    ServiceRepliesMissing = "service_replies_missing" Critical clear_after 10
        "Clients' datagrams reach a UDP service with NAT, but no reply passes a member"
        "Route the backends' replies through the service's `gateway`, and let the servers admit the clients";
    /// It has [`on_recovery = "manual"`](../operate/handle-failed-backends.md#databases).
    BackendStaysDrained = "backend_stays_drained" Warning
        "A backend has failed, and stays drained although it may have recovered"
        "Run `phalanx undrain` when it may take connections again";
    /// See [drains during a partition](site-failures.md#automatic-drains-during-a-partition).
    FailoverDisputed = "failover_disputed" Critical
        "Some members have failed over from a backend that worked for others, as in a partition, so two servers may have taken writes"
        "Compare the servers' data; then run `phalanx drain` for the backend to confirm the failover, or `phalanx undrain` to return to it";
    /// See [one writer](../reference/failed-backends.md#one-writer) and [manual recovery](../reference/failed-backends.md#manual-recovery).
    FailoverBlocked = "failover_blocked" Critical
        "A service's only writer, or a backend with `on_recovery`, fails one member's checks but not another's, and that member cannot step aside, so it ignores new connections"
        "Mend that member's path to the backend, or run `phalanx drain` for the backend to fail over";
    /// See [databases](../operate/handle-failed-backends.md#databases).
    SeveralPrimaries = "several_primaries" Critical
        "Several backends of a service with `primary_only` have been healthy for 5 s. New connections wait, also for a former primary that hangs. Where `single_primary` does not apply, all get connections"
        "Stop, demote or drain the false primary. If several servers may take writes, set `primary_only = false`";
    /// The problem is a warning for its first 8 s, in which a server may restart.
    /// See [failed backends](../operate/handle-failed-backends.md).
    ServiceFailsOpen = "service_fails_open" Critical
        "No backend of a service is healthy, so all of them are used"
        "Repair the backends; `phalanx services` shows why their checks fail";
    /// With `all_down = "refuse"`, the problem is reported at once, and is a warning for its first 8 s, which cover a switchover.
    /// See [failed backends](../operate/handle-failed-backends.md).
    ServiceHasNoBackend = "service_has_no_backend" Critical raise_after 5
        "A service has no usable backend, so it serves no new connections"
        "Repair, undrain or add a backend";
    /// See [failed backends](../operate/handle-failed-backends.md).
    ServiceOnSpares = "service_on_spares" Warning
        "No regular backend of a service is usable, so new connections go to its spares"
        "Repair or undrain the regular backends";
    /// See [client affinity](../operate/balance.md#keep-clients-on-their-backend).
    MostSlotsPinned = "most_slots_pinned" Warning
        "Most hash slots of a service are pinned by affinity_timeout, so a new backend gets few clients, and a drain may never finish"
        "Shorten or remove affinity_timeout, or shorten affinity_prefix; give drains a deadline";
    /// It is critical once the backend has more than the prefix allows, because members then drop SYNs.
    /// See [source NAT](../set-up/source-nat.md#capacity).
    SourcesRunLow = "sources_run_low" Warning clear_after 30
        "A backend with source NAT has over half of the connections that its source prefix allows"
        "Add backends, or use a prefix of 16 addresses";
    /// See [backends that stand by](site-failures.md#backends-that-stand-by).
    SourcePrefixBlocked = "source_prefix_blocked" Warning
        "A spare or a backend at another site answers a member's checks but not the source prefix, so a failover to it would fail"
        "Admit the prefix in the firewalls of the WAN and of the server, and route it back to the members";
    /// The problem is a warning once another member has taken over.
    BackendsUnreachable = "backends_unreachable" Critical
        "A member cannot reach the backends, so it takes no traffic"
        "Check that member's links and routes to the backends";
    /// The problem is a warning for its first 8 s, and once another member has taken over.
    /// See [the clients' side](../reference/failures.md#a-member-cannot-reach-the-clients).
    ClientsUnreachable = "clients_unreachable" Critical
        "A member cannot deliver a service's replies to its clients"
        "Check that member's routes and links to the clients";
    /// The problem is a warning, unless the program keeps returning to the front and no other member takes over within 8 s.
    /// See [other tc programs](tc-and-xdp.md#other-tc-programs).
    ForwarderBypassed = "forwarder_bypassed" Critical
        "Another tc program has attached in front of a member's, and has passed its packets to the host"
        "Make that program return TC_ACT_UNSPEC for the packets that it does not handle, or attach it last";
    /// See [blocking clients](../operate/security.md#block-clients).
    BlocksIgnored = "blocks_ignored" Warning
        "No longer reported, because every member of a cluster supports `phalanx block`"
        "Remove any alert on this code";
    NoNextHop = "no_next_hop" Warning
        "A member has no route or neighbour for a backend, another member or a previous load balancer"
        "Start the destination's host, or correct the route to it";
    HealthChecksNotRun = "health_checks_not_run" Warning clear_after 30
        "A member cannot run some health checks, so those backends keep their last state"
        "Correct the fault on the member, such as a missing script or too few open files";

    // VIPs.

    /// See [address conflicts](../set-up/lan.md#address-conflicts).
    VipConflict = "vip_conflict" Critical
        "A host that is no member claims a VIP, a source address or a NAT gateway, so clients may bypass the cluster"
        "Stop keepalived if it runs on that host, or run `phalanx backend-setup` there if it is a DSR backend. Otherwise remove the address from it, or give the service another VIP or source prefix";
    /// See [address conflicts](../set-up/lan.md#address-conflicts).
    VipOnInterface = "vip_on_interface" Warning
        "A VIP is configured on a member's interface, so that host answers ARP and NDP for it even if it cannot serve it"
        "Stop keepalived or whatever has added the address, and delete it from the interface";
    /// See [a VIP that another program has](../operate/members.md#a-vip-that-another-program-has).
    VipSuspended = "vip_suspended" Warning raise_after 2
        "Another program had a VIP when a member started, so the site puts no service of that VIP in force"
        "To take the VIP, apply one of its services, or run `phalanx undrain --member` at that site";
    /// The problem is a warning if one has left the VIP to the other, and is then reported after 10 s.
    /// See [members do not find each other](../on-call/symptoms.md#members-do-not-find-each-other). In JSON, `peer` is the other member.
    SplitBrain = "split_brain" Critical raise_after 3
        "Two members on one LAN do not see each other, so both advertise the same VIP, or one has left it to the other"
        "Let gossip and hand-offs pass between them in both directions, and give them the same key";
    VipNotAdvertised = "vip_not_advertised" Critical raise_after 5
        "No member advertises a VIP, although some are configured to"
        "Remove the cause that the problem names; `phalanx status` shows it for each member";
    /// For a gateway, see [NAT](../set-up/use-nat.md#warnings).
    VipOffLink = "vip_off_link" Warning
        "A VIP or a NAT gateway is on none of a member's subnets, so it cannot answer ARP or NDP for it"
        "Correct the address or `forwarder.interfaces`";
    AdvertisingFails = "advertising_fails" Warning
        "The kernel refuses a route, a socket or a multicast group that a member needs to advertise VIPs"
        "Remove the cause that the problem names, such as a missing capability";
    /// See [hooks](../operate/hooks.md).
    HookFails = "hook_fails" Warning
        "A hook's program fails or exceeds its time limit when a member takes or releases a VIP"
        "Repair the program; the member runs it again within 30 seconds";
    /// See [BGP](../set-up/bgp.md#when-a-peering-is-down).
    BgpPeeringDown = "bgp_peering_down" Warning raise_after 4 clear_after 1
        "A member's BGP session with a router is down, so that router sends it no traffic"
        "Compare the `[[bgp.peer]]` with the router's settings for this member, starting from the reason that the problem names";
    /// See [BGP](../set-up/bgp.md#set-it-up).
    BgpInterfaceUnserved = "bgp_interface_unserved" Critical
        "A member peers with a router over an interface on which its forwarder does not receive, so it advertises no VIP to that router"
        "Add the interface to `forwarder.interfaces`, and restart the member";
    BfdDown = "bfd_down" Warning raise_after 5
        "BGP is established but BFD is down, so the router notices a hung member only after the hold time"
        "Enable BFD for this member on the router and let UDP ports 3784 and 4784 pass, or set `bfd = false`";
    /// See [two uplinks](../set-up/two-routers.md).
    BgpDefaultRouteUnused = "bgp_default_route_unused" Warning raise_after 10
        "A member with `bgp.install_default_route` gets no default route from its routers, cannot install it, or has a preferred one, so its gossip does not avoid a failed router"
        "Let the routers advertise a default route, and remove the host's own or give it a metric above 80";
    /// See [the router](../set-up/lan.md#the-router).
    RouterMissesMember = "router_misses_member" Warning raise_after 1
        "The router answers other members but not this one, so its VIPs and gateways have moved to them"
        "Check that member's switch port for isolation, a missing VLAN or a filter";
    /// The problem is a warning while the router answers ARP or NDP.
    /// See [the router](../set-up/lan.md#the-router).
    RouterSilent = "router_silent" Critical raise_after 3
        "The router does not answer the member that has a VIP or a gateway, and no member that it answers can take it"
        "Check the router, the switch between it and the members, and the members' default route";
    /// See [the router](../set-up/lan.md#the-router).
    RouterMissesVip = "router_misses_vip" Critical
        "The router reaches the member that has a VIP, but no longer sends that VIP's packets to a member"
        "Clear the router's ARP or neighbour entry for the VIP, and remove any static entry, route or filter for it";
    MemberNotOnLan = "member_not_on_lan" Warning raise_after 2
        "Broadcasts do not pass between two members of one LAN, so both advertise its VIPs"
        "Check both members' switch ports: VLAN, port isolation and ARP suppression";

    // Members.

    /// `phalanx problems` and the web UI show it in place of the problems about that site's members.
    /// It is critical if the site has a VIP of its own, and its servers answer for 10 s while none of its members does.
    /// See [unreachable sites](site-failures.md#unreachable-sites).
    SiteUnreachable = "site_unreachable" Warning raise_after 3
        "A member reaches no member of another site"
        "Check the link between the sites, and the members there; `phalanx members` shows which other sites still reach it";
    /// It ends when the member returns, is [replaced or forgotten](../operate/members.md#replace-or-forget-a-failed-member), or after 24 hours.
    MemberDown = "member_down" Warning
        "A member has failed, or is cut off"
        "Restart it, or let its gossip pass if it is running, and change no other member until the rest are safe to lose";
    /// It is reported at once if the member waits for a successor, and after 1 s if it cannot reach a running cluster.
    /// The problem is a warning if the member hears an active member.
    /// See [members do not find each other](../on-call/symptoms.md#members-do-not-find-each-other).
    MemberCannotJoin = "member_cannot_join" Critical raise_after 10
        "A member has not joined its cluster, and takes no traffic"
        "Remove what it waits for, such as a firewall or a wrong key";
    /// See [retire the cluster](../operate/members.md#retire-the-cluster).
    MemberRetired = "member_retired" Warning
        "A member or its site has retired with `phalanx leave --reset`, so the member puts no service in force"
        "Stop the member; or check the stored services, and run `phalanx apply` or `phalanx undrain --member` at its site";
    /// That is a pause of a second, or three of 0.15 s within a minute.
    /// See [members without CPU time](limits.md#paused-members).
    MemberPaused = "member_paused" Warning clear_after 60
        "A member did not run for a while, so its clients waited and its peers may have taken over"
        "Give its machine CPU time and memory of its own, remove CPU limits, and drain the member before a snapshot or a live migration";
    MemberStalled = "member_stalled" Critical raise_after 5
        "A member's forwarder or control task has stopped running"
        "Give the daemon CPU time, or restart it";
    /// The problem is a warning if gossip still passes, and another member has taken over.
    /// See [members do not find each other](../on-call/symptoms.md#members-do-not-find-each-other).
    MemberIsolated = "member_isolated" Critical raise_after 5
        "Half or more of a member's peers do not respond to it"
        "Check that member's links and routes, and that its firewall passes gossip and hand-offs (UDP ports 7946 and 6081 by default)";
    /// See [members do not find each other](../on-call/symptoms.md#members-do-not-find-each-other).
    SeedSilent = "seed_silent" Warning
        "No member answers at one of `member.seeds`"
        "Start that member and let gossip pass (UDP port 7946 by default), or remove the seed if it is gone for good";
    /// See [members do not find each other](../on-call/symptoms.md#members-do-not-find-each-other).
    PeerIncompatible = "peer_incompatible" Warning
        "A seed or a peer has another key, cluster name or cluster-wide setting, runs a version before 0.9, is behind NAT, or receives none of a member's gossip"
        "Give all members the same `[cluster]` section and key, and let gossip pass (UDP port 7946 by default) without NAT. Upgrade an older member to 0.9 first";
    /// See [the ports](../set-up/hosts.md#requirements).
    GossipPortBlocked = "gossip_port_blocked" Warning raise_after 5
        "Gossip reaches a member only over QUIC, so a member that restarts may not join"
        "Let `cluster.gossip_port` (UDP port 7946 by default) pass between the members in both directions";
    /// See [the ports](../set-up/hosts.md#requirements).
    TransferPortBlocked = "transfer_port_blocked" Warning raise_after 5
        "Gossip reaches a member but QUIC does not, so the connections that the two share have no backup"
        "Let `cluster.transfer_port` (UDP port 7947 by default) pass between the members in both directions";
    /// See [the ports](../set-up/hosts.md#requirements).
    HandOffsBlocked = "handoffs_blocked" Warning raise_after 5
        "Gossip reaches a member but hand-offs do not"
        "Let `cluster.handoff_port` (UDP port 6081 by default) pass between the members in both directions";
    /// See [MTU](../set-up/mtu.md).
    PathMtuTooSmall = "path_mtu_too_small" Warning
        "The path between two members is too small for hand-offs of full-size packets"
        "Raise the MTU, or remove `cluster.handoff_fragment`";
    /// The problem is a warning for a host at another site to which the member sends no new connections.
    /// With NAT and source NAT, a path is sound if it [clamps the MSS](limits.md#large-packets) to what it carries.
    /// See [MTU](../set-up/mtu.md#path-mtu-discovery).
    PathMtuBlackHole = "path_mtu_black_hole" Critical
        "The path to a member or a backend drops full-size packets without an ICMP error, so uploads hang"
        "Raise the MTU of every switch port on the path, or lower it on the members' interfaces or routes";
    /// It ends within a minute of the last losses. See [a lossy link](../on-call/symptoms.md#a-member-is-suspected-again-and-again).
    MemberUnstable = "member_unstable" Warning clear_after 5
        "Most members keep losing packets to one member, or suspecting it, so it leaves its VIPs to stable ones"
        "Drain that member, and check its cable, its switch port and its host's load";
    /// It ends within a minute of the last losses. See [a lossy link](../on-call/symptoms.md#a-member-is-suspected-again-and-again).
    LinkUnstable = "link_unstable" Warning raise_after 15
        "Packets between two members keep getting lost, and no two others can tell which of them is at fault"
        "Check the cables, switch ports and load of both, and the links between them";
    PeerSlow = "peer_slow" Warning clear_after 60
        "A member answers probes so late that it may be taken for dead"
        "Give both daemons more CPU time, or set `profile = \"wan\"` if the latency is normal; sites over 200 ms apart need `owner_site = \"local\"`";
    /// See [a join or leave does not finish](../on-call/symptoms.md#a-join-or-leave-does-not-finish).
    TransferIncomplete = "transfer_incomplete" Warning clear_after 60
        "A join, leave or new weight took effect before every member had its flow records"
        "Read the log of the member that the problem names";
    SettingsDiffer = "settings_differ" Warning
        "A cluster-wide setting differs between members"
        "Give all members the same value, and reload or restart them";
    /// See [services in the configuration file](../operate/services.md#services-in-the-configuration-file).
    ServicesDiffer = "services_differ" Critical raise_after 5
        "Members have different services on one VIP, so each drops its share of the services that it lacks"
        "Give all members the same services, or use `phalanx apply`";
    BackendsDiffer = "backends_differ" Warning raise_after 5
        "Members have different backends, weights or options for a service"
        "Reload all members with the same services";
    ClockWrong = "clock_wrong" Warning
        "A member's clock differs from the others', or was wrong when it started"
        "Synchronize the clocks, and restart a member that started with a wrong one";

    // Load.

    /// See [overload](../operate/sizing.md#overload).
    ReplicationBehind = "replication_behind" Warning raise_after 3
        "Connections open faster than the members replicate them, so the newest have no backup"
        "Add members or CPUs";
    /// The problem names the service with the most records. If the table is nearly full, the first refused or evicted connection
    /// raises it at once. See [the flow table](../operate/sizing.md#the-flow-table).
    FlowTableFull = "flow_table_full" Critical raise_after 2 clear_after 60
        "A member's flow table is full, so new connections get no record, or idle connections lose theirs"
        "Raise `forwarder.max_flows`, and restart the member";
    /// The problem is a warning if no service has source NAT.
    /// The problem names the service with the most half-open records. See [the flow table](../operate/sizing.md#half-open-flows).
    HalfOpenTableFull = "half_open_table_full" Critical raise_after 2 clear_after 10
        "New flows displace a member's half-open records within seconds, so handshakes with source NAT can fail, and least connections falls back to the hash"
        "Raise `forwarder.max_half_open`, and restart the member; filter a SYN flood upstream";
    /// They are the [drops](../on-call/drops.md) with the reason `ring_full`.
    PacketsLost = "packets_lost" Critical raise_after 2 clear_after 10
        "Packets arrive faster than a member, or the slow path of its tc or XDP forwarder, can handle them"
        "Add threads or members; with tc or XDP, remove what sends packets to the slow path, such as a small MTU";
    /// They are the [drops](../on-call/drops.md) with the reason `fragmented_reply`.
    /// See [a narrow path](../set-up/mtu.md#a-narrow-path-with-source-nat).
    RepliesFragmented = "replies_fragmented" Critical raise_after 2 clear_after 30
        "With source NAT, a router fragments a backend's replies, which members drop, so downloads hang"
        "Set the service's `mss` to the smallest MTU on the path to its backends, minus 40, or minus 60 for IPv6";
    /// [Leave the backends unchanged](../operate/security.md#syn-floods) meanwhile.
    SynFlood = "syn_flood" Warning clear_after 5
        "SYNs arrive faster than `forwarder.syn_flood_rate`"
        "Filter the flood upstream, or raise the rate if the traffic is legitimate";

    // A member's host.

    InterfaceUnavailable = "interface_unavailable" Warning
        "An interface of a member is missing, down or has just returned"
        "Restore it; the member rejoins by itself";
    MemberAddressMissing = "member_address_missing" Critical
        "A member's host no longer has `member.address`"
        "Restore the address; the member rejoins by itself";
    /// See [the slow path](../set-up/forwarders.md#the-slow-path).
    SlowForwarding = "slow_forwarding" Warning raise_after 2
        "An interface has a setting or a driver that slows forwarding"
        "Change what the problem names";
    /// See [NAT](../set-up/use-nat.md#warnings).
    NatHostSetup = "nat_host_setup" Warning
        "A member's host lacks a sysctl or a route that NAT replies need"
        "Set the sysctl or restore the route that the problem names";
    /// See [capabilities](../set-up/hosts.md#capabilities).
    HostSetup = "host_setup" Warning
        "A member cannot install a routing rule, a filter or a socket that it needs"
        "Remove the cause that the problem names, such as a missing capability";
    /// See [a port that was never opened](../set-up/firewall.md#a-port-that-was-never-opened).
    FirewallClosed = "firewall_closed" Warning
        "A member's firewall refuses a service's clients and has never admitted one, so the member leaves the VIP to its peers"
        "Open the service's port on that member";
    /// See [a port that was never opened](../set-up/firewall.md#a-port-that-was-never-opened).
    FirewallRefusesClients = "firewall_refuses_clients" Critical
        "A member's firewall has refused all clients of a service that have entered there"
        "Open the service's port on that member, or set `forwarder.bypass_firewall`";
    TablesRejected = "tables_rejected" Critical
        "A member's forwarder rejects new tables, so changes of members and backends do not take effect there"
        "Raise the limit that the problem names, and restart the member";

    // Configuration and state.

    /// It ends with the next reload that succeeds.
    ReloadRefused = "reload_refused" Warning
        "A member has refused its configuration file, and could not restart with it"
        "Run `phalanx check`, correct the file, and reload";
    /// Members read their file only at a start or a reload. With a ConfigMap, they report `kubernetes_restart_required` instead.
    RestartRequired = "restart_required" Warning
        "A member has reloaded a file with a changed setting that only a restart applies"
        "Restart the members one at a time, or revert the setting and reload";
    /// See [lagging members](../operate/services.md#lagging-members).
    CatalogLags = "catalog_lags" Warning raise_after 5
        "A member does not have the latest applied services in force and on disk"
        "Remove the cause that the problem names; the member catches up by itself";
    /// See [partitions](../operate/services.md#partitions).
    CatalogConflict = "catalog_conflict" Warning
        "An applied service is not in force as written, or a partition has overwritten a change"
        "Compare the changes in `phalanx history`, and apply the service as it should be, with `--site` if it is one site's: a rollback would also undo other sites' changes. If the result is right, run `phalanx acknowledge`";
    /// See [storage](../operate/services.md#storage).
    CatalogForeign = "catalog_foreign" Warning
        "A member has the catalog of another cluster"
        "Stop the member that has the wrong one, empty its state directory, and start it";
    /// See [lagging members](../operate/services.md#lagging-members).
    StateNotStored = "state_not_stored" Warning
        "A member cannot write to its state directory, or a write has not completed for 5 s"
        "Free disk space, repair the disk, or correct `member.state_dir`";
    CertificateExpiring = "certificate_expiring" Warning
        "The certificate of a member's admin API expires within 14 days; forwarding is not affected"
        "Replace the certificate and its key, and run `phalanx reload`";

    // Kubernetes.

    KubernetesApiUnreachable = "kubernetes_api_unreachable" Warning
        "A member cannot reach the Kubernetes API server"
        "Check the API server, and the member's route and permissions";
    KubernetesServiceNotServed = "kubernetes_service_not_served" Warning
        "Kubernetes Services are not served as written"
        "Run `kubectl describe service` for the Services that the problem names";
    /// See [without the API server](../set-up/kubernetes.md#without-the-api-server).
    KubernetesViewStale = "kubernetes_view_stale" Warning
        "A member has lost the API server while others have not, and leaves its connections to them"
        "Repair that node's path to the API server";
    /// See [nodes in several subnets](../set-up/kubernetes.md#nodes-in-several-subnets).
    KubernetesNodeOffSegment = "kubernetes_node_off_segment" Warning
        "A member's node is behind a router, and gets no traffic with method `l2`"
        "Set `kubernetes.method` to `gue`, or run no member on that node";
    KubernetesRestartRequired = "kubernetes_restart_required" Warning
        "The ConfigMap has changed a setting that a reload does not apply"
        "Run `kubectl rollout restart` on the DaemonSet";
}
