//! The options of a lab run.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use anyhow::{Result, ensure};
use phalanx_flow::Method;
use phalanx_forwarder::ForwarderKind;

use super::action::{LabAction, ScheduledAction};
use super::draw::DrawnService;
use super::services::LabServices;
use super::topology::{INNER_MTU, OwnerSite, Topology, first_source, first_source_of_site};
use super::{affinity, member};

/// Longer than a busy machine may delay the other members' replies. A member that gave up and formed its own cluster
/// could not ask them for records, and would break the connections that deviate from their hashed backend.
const LONG_BOOTSTRAP_WAIT: &str = "bootstrap_wait = \"5s\"";

/// A configuration line that makes members advertise the VIP only while it has a healthy backend.
const WITHDRAWN: &str = "\nall_down = \"withdraw\"";

/// A configuration line that sends all connections of a client address to one backend.
const AFFINITY: &str = "\naffinity = \"client\"";

/// The longest advertisement interval. It is the one that RFC 4271 §10 suggests, and the longest that a drain waits.
const MAX_INTERVAL: Duration = Duration::from_secs(30);

/// The options of a lab run. `LabOptions::default()` is the README's run without events.
#[derive(Clone, Debug)]
pub struct LabOptions {
    /// The network topology.
    pub topology: Topology,
    /// The number of sites, 1 to 8. Each has its own clients and router.
    pub sites: u32,
    /// The value of `cluster.owner_site`, if there are several sites.
    pub owner_site: OwnerSite,
    /// One-way delay between sites.
    pub site_delay: Duration,
    /// Packet loss between sites, in percent.
    pub site_loss: u32,
    /// MTU of the links between sites, in bytes. `None` means [`mtu`](Self::mtu).
    pub site_mtu: Option<u32>,
    /// The number of a reserve site, which receives client traffic only if the other sites are down.
    pub reserve_site: Option<u32>,
    /// With BGP, members advertise through `route_table` and a BIRD on their hosts.
    pub member_bird: bool,
    /// In the fabric topology, members advertise through `route_table` and an FRR on their hosts.
    pub member_frr: bool,
    /// In the fabric topology, members use BFD.
    pub bfd: bool,
    /// In the fabric topology, the minimum time between two updates from a rack router to its upstream router.
    pub advertisement_interval: Duration,
    /// The members' forwarder.
    pub forwarder: ForwarderKind,
    /// The members with even IDs use raw sockets instead.
    pub mixed_forwarders: bool,
    /// The forwarding method to backends. `None` means `l2` on a single segment and `ipip` otherwise.
    pub method: Option<Method>,
    /// Runs each initial backend on the host of the initial member with its number, if there is one. Needs `snat`.
    pub shared_hosts: bool,
    /// Gives the service client affinity and the clients many addresses, and verifies that each keeps its backend.
    pub affinity: bool,
    /// Members at the start, 1 to 99.
    pub members: u32,
    /// Backends at the start, 1 to 99.
    pub backends: u32,
    /// The number of long-lived connections.
    pub connections: u32,
    /// Additional long-lived connections that upload full-size segments.
    pub uploads: u32,
    /// Additional connections that are mostly idle.
    pub idle: u32,
    /// Additional concurrent connections whose client has closed its side and still receives data.
    pub half_closed: u32,
    /// Short connections per second.
    pub short_rate: u32,
    /// Mean time between a reply and the next request on a connection.
    pub interval: Duration,
    /// Long-lived connections opened per second at the start.
    pub ramp: u32,
    /// The length of the run once all long-lived connections are open. `None` means until 10 s after the last event.
    pub duration: Option<Duration>,
    /// The time that the router takes to detect a dead next hop.
    pub router_detect: Duration,
    /// MTU between members and backends, in bytes.
    pub mtu: u32,
    /// Use an IPv6 VIP.
    pub ipv6: bool,
    /// The value of `cluster.replication`.
    pub replication: bool,
    /// Keeps the kernel's default offloads on the client's interface.
    pub client_offloads: bool,
    /// Drops ICMP errors at the client.
    pub filter_icmp: bool,
    /// Gives every member a stateful input firewall.
    pub member_firewall: bool,
    /// The MSS that the servers advertise, in bytes.
    pub server_mss: Option<u32>,
    /// The function that ranks the members for a flow: "rendezvous", "crc8-highest" or "crc8-lowest".
    pub scoring: String,
    /// The value of `member.cache`.
    pub cache: String,
    /// Extra lines for the `[[service]]` section.
    pub service_lines: String,
    /// Extra lines for the `[cluster]` section.
    pub cluster_lines: String,
    /// Extra lines for the `[forwarder]` section.
    pub forwarder_lines: String,
    /// Makes the service UDP. The caller must provide servers and clients, so `traffic` must be off.
    pub udp: bool,
    /// Log level of the members.
    pub log_level: String,
    /// The changes and faults to apply to the cluster, in chronological order.
    pub events: Vec<ScheduledAction>,
    /// The seed of a chaos schedule, which replaces `events`.
    pub chaos: Option<u64>,
    /// Further services, which [`Self::with_draw`] has drawn.
    pub drawn: Vec<DrawnService>,
    /// The seed of a random sequence of faults of the environment, which replaces `events`.
    pub environment: Option<u64>,
    /// Compares the members' problems with the faults and with the clients' failures. See [`Self::with_problem_check`].
    pub checks_problems: bool,
    /// Enable health checks of the backends.
    pub health_checks: bool,
    /// Apply the services through the API, instead of writing them into the members' files.
    pub catalog: bool,
    /// Start no members, and let the router use ECMP directly over the backends. This tests the lab itself.
    pub direct: bool,
    /// Runs the lab's own servers and clients. If false, the caller provides them.
    pub traffic: bool,
    /// The binary for members and decapsulators. `None` means the current executable.
    pub program: Option<PathBuf>,
    /// A binary of another version, which members run until they are upgraded.
    pub upgrade_from: Option<PathBuf>,
    /// Show progress on standard error.
    pub progress: bool,
    /// Keep configurations and logs in this directory.
    pub keep: Option<PathBuf>,
    /// Set this flag to end the run early.
    pub interrupt: Arc<AtomicBool>,
}

impl Default for LabOptions {
    fn default() -> Self {
        Self {
            topology: Topology::Lan,
            sites: 1,
            owner_site: OwnerSite::Entry,
            site_delay: Duration::from_millis(20),
            site_loss: 0,
            site_mtu: None,
            reserve_site: None,
            member_bird: false,
            member_frr: false,
            bfd: true,
            advertisement_interval: Duration::from_secs(15),
            forwarder: ForwarderKind::Rawsock,
            mixed_forwarders: false,
            method: None,
            shared_hosts: false,
            affinity: false,
            members: 3,
            backends: 3,
            connections: 2000,
            uploads: 0,
            idle: 0,
            half_closed: 0,
            short_rate: 50,
            interval: Duration::from_millis(400),
            ramp: 1000,
            duration: None,
            router_detect: Duration::from_millis(300),
            mtu: INNER_MTU,
            ipv6: false,
            replication: true,
            client_offloads: true,
            filter_icmp: false,
            member_firewall: false,
            server_mss: None,
            scoring: "rendezvous".to_owned(),
            cache: member::CACHE.to_owned(),
            service_lines: String::new(),
            cluster_lines: String::new(),
            forwarder_lines: String::new(),
            udp: false,
            log_level: "info".to_owned(),
            events: Vec::new(),
            chaos: None,
            drawn: Vec::new(),
            environment: None,
            checks_problems: false,
            health_checks: false,
            catalog: false,
            direct: false,
            traffic: true,
            program: None,
            upgrade_from: None,
            progress: false,
            keep: None,
            interrupt: Arc::default(),
        }
    }
}

impl LabOptions {
    /// The forwarding method to backends.
    pub fn method(&self) -> Method {
        self.method.unwrap_or(if self.is_routed() { Method::IpIp } else { Method::L2 })
    }

    /// The number of members, from the first on, whose hosts also run a backend.
    pub(crate) fn shared_host_count(&self) -> u32 {
        if self.shared_hosts { self.members.min(self.backends) } else { 0 }
    }

    /// The methods of all services.
    pub(crate) fn methods(&self) -> impl Iterator<Item = Method> {
        self.drawn.iter().map(|service| service.method).chain([self.method()])
    }

    /// The forwarder of the member with this ID.
    pub const fn forwarder_of(&self, id: u32) -> ForwarderKind {
        match (self.mixed_forwarders, self.forwarder) {
            (true, ForwarderKind::Tc) => {
                [ForwarderKind::Xdp, ForwarderKind::Tc, ForwarderKind::Rawsock][id as usize % 3]
            }
            (true, ForwarderKind::Xdp) if id.is_multiple_of(2) => ForwarderKind::Rawsock,
            _ => self.forwarder,
        }
    }

    /// Returns true if there are routers between members and backends.
    pub(crate) const fn is_routed(&self) -> bool {
        self.sites > 1 || matches!(self.topology, Topology::Routed | Topology::Fabric)
    }

    /// Returns true if the members translate addresses, and the backends' replies pass them.
    pub fn uses_nat(&self) -> bool {
        self.method.is_some_and(Method::translates)
    }

    /// Returns true if the members answer the backends' ARP requests, for their gateway or for the source addresses.
    pub(crate) fn answers_backends(&self) -> bool {
        self.methods().any(|method| method == Method::Nat) || self.answers_for_sources()
    }

    /// Returns true if the members answer ARP for a source prefix. Unlike a gateway, that needs `answer_arp`.
    pub(crate) fn answers_for_sources(&self) -> bool {
        self.methods().any(|method| method == Method::Snat) && !self.uses_bgp()
    }

    /// Rejects combinations of options that cannot work.
    pub(crate) fn validate(&self) -> Result<()> {
        ensure!(
            self.method() != Method::L2 || !self.is_routed(),
            "method l2 needs members and backends on one segment: use ipip or gue, or the lan topology"
        );
        ensure!(!(self.uses_catalog() && self.direct), "the catalog needs members");
        ensure!(
            self.uses_fabric() || self.bfd && !self.member_frr,
            "--member-frr and --no-bfd need the fabric topology"
        );
        ensure!(
            !self.uses_fabric() || !(self.ipv6 || self.direct || self.member_bird || self.checks_problems),
            "the fabric topology cannot be combined with --ipv6, --direct, --member-bird or a check of the members' \
             problems"
        );
        ensure!(
            self.advertisement_interval.subsec_nanos() == 0 && self.advertisement_interval <= MAX_INTERVAL,
            "the advertisement interval must be a whole number of seconds, up to {}",
            MAX_INTERVAL.as_secs()
        );
        ensure!(
            !self.mixed_forwarders || self.forwarder.is_in_kernel(),
            "--mixed-forwarders needs --forwarder xdp or tc"
        );
        ensure!(
            !self.shared_hosts || self.method() == Method::Snat && !self.checks_problems,
            "--shared-hosts needs method snat, and does not work with a check of the members' problems"
        );
        ensure!(!(self.uses_nat() && self.direct), "method nat needs members to translate the addresses");
        ensure!(
            !self.affinity || self.sites == 1,
            "the lab verifies affinity with one site only: with several, members prefer the backends of the site \
             where a client enters"
        );
        ensure!(
            !(self.has_local_sites() && self.chaos.is_some() && self.uses_fabric()),
            "--owner-site local does not work with --chaos in a fabric, which drains whole sites"
        );
        ensure!(
            !self.checks_problems
                || !self.direct
                    && self.chaos.is_none()
                    && self.events.iter().all(|event| matches!(event.action, LabAction::Environment(..))),
            "the lab checks the members' problems only with faults of the environment, or without any event"
        );
        Ok(())
    }

    /// Returns true if flows are owned at their entry site. `backup_site` in `cluster_lines` implies [`OwnerSite::Any`].
    pub fn has_owners_at_entry(&self) -> bool {
        self.sites > 1 && self.owner_site != OwnerSite::Any && !self.cluster_lines.contains("backup_site")
    }

    /// Returns true if each site forwards as a cluster of its own.
    pub fn has_local_sites(&self) -> bool {
        self.sites > 1 && self.owner_site == OwnerSite::Local
    }

    /// Returns the extra lines for the `[cluster]` section.
    pub fn cluster_lines(&self) -> String {
        let mut lines = self.cluster_lines.clone();
        if self.has_local_sites() {
            lines.push_str("\nowner_site = \"local\"");
        } else if self.has_owners_at_entry() {
            let sites: Vec<String> = (0..self.sites as usize).map(member::site_name).collect();
            lines.push_str(&format!("\nowner_site = \"entry\"\nsites = {sites:?}"));
        }
        lines
    }

    /// The profile of the members' gossip (docs/contributing/design/membership.md).
    pub fn profile(&self) -> &'static str {
        /// The largest one-way delay whose round trip the gossip timers for a LAN tolerate.
        const LAN: Duration = Duration::from_micros(7_500);
        if self.sites > 1 && self.site_delay > LAN && !self.has_local_sites() { "wan" } else { "lan" }
    }

    /// Returns the number of addresses that the clients connect from, or 0 if they use their host's.
    pub const fn client_addresses(&self) -> u16 {
        if self.affinity { affinity::CLIENTS } else { 0 }
    }

    /// Returns the number of connections that stay open for the whole run.
    pub fn long_lived(&self) -> u64 {
        u64::from(self.connections) + u64::from(self.uploads) + u64::from(self.idle)
    }

    /// Returns true if members advertise the VIP to the router by BGP.
    pub fn uses_bgp(&self) -> bool {
        self.topology == Topology::Bgp && !self.direct
    }

    /// Returns true if BIRD speaks BGP for the members.
    pub fn uses_member_bird(&self) -> bool {
        self.uses_bgp() && self.member_bird
    }

    /// Returns true if each member has uplinks to two routers that run FRR.
    pub fn uses_fabric(&self) -> bool {
        self.topology == Topology::Fabric
    }

    /// Returns true if members answer ARP and NDP for the VIP.
    pub fn uses_arp(&self) -> bool {
        self.topology == Topology::Arp && !self.direct
    }

    /// Returns true if the run may change the services.
    pub fn changes_services(&self) -> bool {
        self.chaos.is_some()
            || self.changes_catalog()
            || self.events.iter().any(|event| matches!(event.action, LabAction::ChangeServices(_)))
    }

    /// Returns true if the run makes random changes to the catalog.
    pub fn changes_catalog(&self) -> bool {
        self.events.iter().any(|event| matches!(event.action, LabAction::ChangeCatalog(_)))
    }

    /// Returns true if the services are in the catalog.
    pub fn uses_catalog(&self) -> bool {
        self.catalog || self.changes_catalog()
    }

    /// Returns the services at the start.
    pub fn services(&self) -> LabServices {
        LabServices::new(self.health_checks || self.uses_bgp() || self.uses_fabric())
    }

    /// Returns the extra lines for each `[[service]]` section, including the health check of `services`.
    pub fn service_lines(&self, services: &LabServices) -> String {
        let withdraws =
            (self.uses_bgp() || self.uses_fabric() || self.uses_arp()) && services.check().is_some();
        let withdrawn = if withdraws { WITHDRAWN } else { "" };
        let affinity = if self.affinity { AFFINITY } else { "" };
        let source = if self.method() == Method::Snat { self.source_line() } else { String::new() };
        format!("{source}{}{affinity}{withdrawn}{}", self.service_lines, services.check_lines())
    }

    /// Returns the line with the source prefix of method `snat`. Each local site needs a prefix of its own.
    pub(crate) fn source_line(&self) -> String {
        let prefix = |first| format!("\"{first}/{}\"", if self.ipv6 { 124 } else { 28 });
        if !self.has_local_sites() {
            return format!("source = {}\n", prefix(first_source(self.ipv6, self.uses_bgp())));
        }
        let entry =
            |site| format!("{} = {}", member::site_name(site), prefix(first_source_of_site(self.ipv6, site)));
        let entries: Vec<String> = (0..self.sites as usize).map(entry).collect();
        format!("site_sources = {{ {} }}\n", entries.join(", "))
    }

    /// Turns the run into a chaos run, with idle and half-closed connections and with health checks.
    pub fn with_chaos(self, seed: u64) -> Self {
        Self {
            chaos: Some(seed),
            idle: self.connections / 4,
            half_closed: self.connections / 10,
            health_checks: true,
            cluster_lines: format!("{}\n{LONG_BOOTSTRAP_WAIT}", self.cluster_lines),
            ..self
        }
    }

    /// Makes the run check the members' problems. It gets health checks, which most faults of the environment pass, and
    /// uploads without segmentation offload, whose packets an MTU limits.
    pub fn with_problem_check(self) -> Self {
        const UPLOADS: u32 = 2;
        let uploads = self.uploads.max(UPLOADS);
        Self { checks_problems: true, health_checks: true, uploads, client_offloads: false, ..self }
    }

    /// Length of the run after all long-lived connections are open.
    pub fn duration(&self) -> Duration {
        /// Long enough to see the effect of an event: more than three times the confirmation time on a LAN.
        const AFTER_LAST: Duration = Duration::from_secs(10);
        const RANDOM: Duration = Duration::from_secs(60);
        let last = self.events.iter().map(|event| event.at).max().unwrap_or_default();
        self.duration.unwrap_or(if self.chaos.or(self.environment).is_some() {
            RANDOM
        } else {
            last + AFTER_LAST
        })
    }
}
