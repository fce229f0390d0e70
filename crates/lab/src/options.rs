//! What a run of the lab is told.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use phalanx_flow::Method;
use phalanx_forwarder::ForwarderKind;

use super::action::Event;
use super::member;
use super::world::{INNER_MTU, Topology};

/// The lab's servers answer checks on the service's port.
const HEALTH_CHECKS: &str =
    "\n[service.health]\nkind = \"http\"\npath = \"/\"\ninterval = \"1s\"\ntimeout = \"3s\"\n";

/// Longer than a busy machine may keep the others from answering: a member that starts a cluster of its own while the others run has
/// nobody to ask, and what deviates is lost.
const PATIENT_BOOTSTRAP: &str = "bootstrap_wait = \"5s\"";

/// An address that is announced leads to a healthy backend.
const WITHDRAWN: &str = "\nall_down = \"withdraw\"";

/// What the lab is to do. `LabOptions::default()` is the README's run without events.
#[derive(Clone, Debug)]
pub struct LabOptions {
    /// How the site is laid out.
    pub topology: Topology,
    /// Sites, 1 to 8, each with clients and a router of its own.
    pub sites: u32,
    /// How long packets take from one site to another.
    pub site_delay: Duration,
    /// How many of 100 packets are lost on that way.
    pub site_loss: u32,
    /// MTU of the links between sites, in bytes; `None`: as between members.
    pub site_mtu: Option<u32>,
    /// The number of a site whose clients enter at others while these serve.
    pub reserve_site: Option<u32>,
    /// Which forwarder members have.
    pub forwarder: ForwarderKind,
    /// How members reach backends; `None`: `l2` on one segment, `ipip` when routed.
    pub method: Option<Method>,
    /// Members at the start, 1 to 99.
    pub members: u32,
    /// Backends at the start, 1 to 99.
    pub backends: u32,
    /// Long-lived connections.
    pub connections: u32,
    /// Long-lived connections beside those that upload full-size segments.
    pub uploads: u32,
    /// Connections beside those that say something only now and then.
    pub idle: u32,
    /// Connections at a time, beside those, whose client has ended its side and still receives.
    pub half_closed: u32,
    /// Short connections per second.
    pub short_rate: u32,
    /// Mean time between an answer and the next request of a connection.
    pub interval: Duration,
    /// Long-lived connections opened per second at the start.
    pub ramp: u32,
    /// Length of the run after they are all open; `None`: 10 s after the last event.
    pub duration: Option<Duration>,
    /// How long the router uses a dead next hop.
    pub router_detect: Duration,
    /// MTU between members and backends, in bytes.
    pub mtu: u32,
    /// The service has an IPv6 address.
    pub ipv6: bool,
    /// Whether owners tell backups of their flows.
    pub replication: bool,
    /// Whether the client's interface keeps the kernel's default offloads.
    pub client_offloads: bool,
    /// ICMP does not reach the client.
    pub filter_icmp: bool,
    /// The largest segment the servers announce, in bytes.
    pub server_mss: Option<u32>,
    /// "rendezvous", "crc8-highest" or "crc8-lowest".
    pub scoring: String,
    /// The members' `cache`.
    pub cache: String,
    /// Lines to add to the service's section of every member's configuration.
    pub service_lines: String,
    /// Lines to add to the cluster's section of every member's configuration.
    pub cluster_lines: String,
    /// Lines to add to the forwarder's section of every member's configuration.
    pub forwarder_lines: String,
    /// The service is for datagrams; the caller brings its own servers and clients, so `traffic` must be off.
    pub udp: bool,
    /// Log level of the members.
    pub log_level: String,
    /// What is done, in order of time.
    pub events: Vec<Event>,
    /// Changes as this seed decides, in place of events.
    pub chaos: Option<u64>,
    /// Members check the backends' health.
    pub health_checks: bool,
    /// The router spreads packets over the backends themselves, and no member is started: shows the instrument alone.
    pub direct: bool,
    /// The lab's own servers and clients run; without them the caller brings its own.
    pub traffic: bool,
    /// The program to start members and decapsulators with; `None`: this one.
    pub program: Option<PathBuf>,
    /// Another version's program, which members run until they are upgraded.
    pub upgrade_from: Option<PathBuf>,
    /// Show progress on standard error.
    pub progress: bool,
    /// Leave configurations and logs behind in this directory.
    pub keep: Option<PathBuf>,
    /// Turns true when the run is to end early.
    pub interrupt: Arc<AtomicBool>,
}

impl Default for LabOptions {
    fn default() -> Self {
        Self {
            topology: Topology::Lan,
            sites: 1,
            site_delay: Duration::from_millis(20),
            site_loss: 0,
            site_mtu: None,
            reserve_site: None,
            forwarder: ForwarderKind::Rawsock,
            method: None,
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
            health_checks: false,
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
    /// How members reach backends.
    pub fn method(&self) -> Method {
        let is_routed = self.sites > 1 || self.topology == Topology::Routed;
        self.method.unwrap_or(if is_routed { Method::IpIp } else { Method::L2 })
    }

    /// Whether owners stand where connections enter: with several sites, unless the cluster's lines say where backups do.
    pub fn has_owners_at_entry(&self) -> bool {
        self.sites > 1 && !self.cluster_lines.contains("backup_site")
    }

    /// Lines to add to the cluster's section.
    pub fn cluster_lines(&self) -> String {
        let mut lines = self.cluster_lines.clone();
        if self.has_owners_at_entry() {
            let sites: Vec<String> = (0..self.sites as usize).map(member::site_name).collect();
            lines.push_str(&format!("\nowner_site = \"entry\"\nsites = {sites:?}"));
        }
        lines
    }

    /// The profile of the members' gossip (docs/operating/membership.md).
    pub fn profile(&self) -> &'static str {
        /// There and back this takes as long as a LAN may.
        const LAN: Duration = Duration::from_micros(7_500);
        if self.sites > 1 && self.site_delay > LAN { "wan" } else { "lan" }
    }

    /// Connections that are opened at the start and live to the end.
    pub fn long_lived(&self) -> u64 {
        u64::from(self.connections) + u64::from(self.uploads) + u64::from(self.idle)
    }

    /// Whether BIRD tells the router who serves.
    pub fn is_announced(&self) -> bool {
        self.topology == Topology::Bgp && !self.direct
    }

    /// Lines to add to the service's section, with the health checks.
    pub fn service_lines(&self) -> String {
        let withdrawn = if self.is_announced() { WITHDRAWN } else { "" };
        let health = if self.health_checks || self.is_announced() { HEALTH_CHECKS } else { "" };
        format!("{}{withdrawn}{health}", self.service_lines)
    }

    /// The site in chaos: members and backends to spare, every kind of connection, health checks.
    pub fn with_chaos(self, seed: u64) -> Self {
        Self {
            chaos: Some(seed),
            idle: self.connections / 4,
            half_closed: self.connections / 10,
            health_checks: true,
            cluster_lines: format!("{}\n{PATIENT_BOOTSTRAP}", self.cluster_lines),
            ..self
        }
    }

    /// Length of the run after all long-lived connections are open.
    pub fn duration(&self) -> Duration {
        /// Long enough to see what an event did: three times the confirmation time on a LAN, and some.
        const AFTER_LAST: Duration = Duration::from_secs(10);
        const CHAOS: Duration = Duration::from_secs(60);
        let last = self.events.iter().map(|event| event.at).max().unwrap_or_default();
        self.duration.unwrap_or(if self.chaos.is_some() { CHAOS } else { last + AFTER_LAST })
    }
}
