//! The command line of `phalanx lab`.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use phalanx_flow::Method;
use phalanx_forwarder::ForwarderKind;

use super::action::{LabAction, ScheduledAction};
use super::draw::{DrawnService, ServiceKind};
use super::scenario::{self, ScenarioArgs};
use super::services::ServiceUpdate;
use super::topology::{CLIENT_MTU, INNER_MTU, MAX_SITES, OwnerSite, Topology};
use super::{LabOptions, chart, member, print_error, privilege, run};

/// The default number of members in a chaos run: one can be down and another drained while two still own flows.
const CHAOS_MEMBERS: u32 = 4;

/// Arguments of `phalanx lab`.
#[derive(Clone, Debug, clap::Args)]
pub struct LabArgs {
    /// The network topology.
    #[arg(long, value_enum, default_value_t)]
    topology: Topology,
    /// Number of sites, each with its own clients and router, connected by links with a delay. Members and backends are
    /// assigned to them round-robin.
    #[arg(long, default_value_t = 1, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_SITES)))]
    sites: u32,
    /// With several sites, where a connection's owner and backup are.
    #[arg(long, value_enum, default_value = "entry", value_name = "MODE", requires = "sites")]
    owner_site: OwnerSite,
    /// One-way delay between sites.
    #[arg(long, default_value = "20ms", value_parser = humantime::parse_duration)]
    site_delay: Duration,
    /// Packet loss between sites, in percent.
    #[arg(long, default_value_t = 0, value_name = "PERCENT", value_parser = clap::value_parser!(u32).range(0..100))]
    site_loss: u32,
    /// MTU of the links between sites; default: the value of --mtu. WireGuard uses 1420.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1280..=9000))]
    site_mtu: Option<u32>,
    /// Make this site a reserve: its members advertise a longer AS path, so clients use it only if the other sites are
    /// down. Needs --topology bgp.
    #[arg(long, value_name = "SITE")]
    reserve_site: Option<u32>,
    /// With --topology bgp, let the members advertise through `route_table` and a BIRD on each host, instead of speaking
    /// BGP themselves.
    #[arg(long)]
    member_bird: bool,
    /// With --topology fabric, let the members advertise through `route_table` and an FRR on each host, instead of
    /// speaking BGP themselves.
    #[arg(long)]
    member_frr: bool,
    /// With --topology fabric, disable the members' BFD, so that clients wait too long when a router hangs. Shows that
    /// the lab detects this.
    #[arg(long)]
    no_bfd: bool,
    /// With --topology fabric, the minimum time between two BGP updates from a rack router to its upstream router.
    #[arg(long, default_value = "15s", value_name = "DURATION", value_parser = humantime::parse_duration)]
    advertisement_interval: Duration,
    /// The members' forwarder; tc and xdp need root.
    #[arg(long, default_value = "rawsock", value_parser = parse_forwarder, value_name = "rawsock|tc|xdp")]
    forwarder: ForwarderKind,
    /// With xdp, give every second member raw sockets instead. With tc, give the members tc, raw sockets and xdp in turn.
    #[arg(long)]
    mixed_forwarders: bool,
    /// Forwarding method to backends; default: l2 for lan, ipip for routed. With nat and snat, backends listen on another
    /// port, and their replies pass the members.
    #[arg(long, value_parser = parse_method, value_name = "l2|ipip|gue|nat|snat")]
    method: Option<Method>,
    /// Run each initial backend on the host of the member with its number. Implies --method snat. Such a backend's
    /// connections break with its host, so --chaos neither crashes nor cuts off those hosts.
    #[arg(long, conflicts_with_all = ["draw", "direct"])]
    shared_hosts: bool,
    /// Give the service client affinity, connect from 250 addresses, and fail if a client reaches two backends while the
    /// backends are unchanged.
    #[arg(long)]
    affinity: bool,
    /// Add this line to the service's section, such as 'balance = "least_connections"'. May be repeated.
    #[arg(long, value_name = "LINE")]
    service_setting: Vec<String>,
    /// Initial number of members; default: 3 per site, and at least 4 with --chaos.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=99))]
    members: Option<u32>,
    /// Initial number of backends.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=99))]
    backends: u32,
    /// Long-lived connections.
    #[arg(long, default_value_t = 2000)]
    connections: u32,
    /// Additional long-lived connections that upload full-size segments.
    #[arg(long, default_value_t = 0, value_name = "COUNT")]
    upload: u32,
    /// Short connections per second.
    #[arg(long, default_value_t = 50)]
    short_rate: u32,
    /// Mean time between a reply and the next request on a connection.
    #[arg(long, default_value = "400ms", value_parser = humantime::parse_duration)]
    interval: Duration,
    /// Long-lived connections opened per second at the start.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..))]
    ramp: u32,
    /// Length of the run once all long-lived connections are open; default: until 10 s after the last event.
    #[arg(long, value_parser = humantime::parse_duration)]
    duration: Option<Duration>,
    /// Time that the router takes to detect a dead next hop. With --topology bgp, BIRD detects it instead, and
    /// with --topology arp the members do.
    #[arg(long, default_value = "300ms", value_parser = humantime::parse_duration)]
    router_detect: Duration,
    /// MTU between members and backends; 1500 leaves no room for encapsulation, so hand-offs are fragmented.
    #[arg(long, default_value_t = INNER_MTU, value_parser = clap::value_parser!(u32).range(i64::from(CLIENT_MTU)..=9000))]
    mtu: u32,
    /// Use an IPv6 VIP.
    #[arg(long)]
    ipv6: bool,
    /// The members' `cluster.replicate_after`, such as 250ms.
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    replicate_after: Option<Duration>,
    /// Disable replication, so that connections break when a member fails. Shows that the lab detects this.
    #[arg(long)]
    no_replication: bool,
    /// Disable the client's segmentation and checksum offloads.
    #[arg(long)]
    no_client_offloads: bool,
    /// Drop ICMP errors at the client. Packets that exceed the path MTU to a backend are then fragmented, unless
    /// --server-mss is given.
    #[arg(long)]
    filter_icmp: bool,
    /// Give every member a stateful input firewall that drops what the lab does not need. Needs nftables.
    #[arg(long)]
    member_firewall: bool,
    /// The MSS that the servers advertise, in bytes.
    #[arg(long)]
    server_mss: Option<u32>,
    /// The scoring function that assigns flows to members.
    #[arg(long, default_value = "rendezvous", value_parser = ["rendezvous", "crc8-highest", "crc8-lowest"])]
    scoring: String,
    /// Which flows of other members each member caches; without a value, all of them.
    #[arg(long, default_value = member::CACHE, default_missing_value = "all", num_args = 0..=1, value_parser = ["learned", "off", "all"])]
    cache: String,
    /// Number of backups per connection; default: 1.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=2))]
    backups: Option<u32>,
    /// Read the events from a file.
    #[arg(long, value_name = "FILE", conflicts_with = "ScenarioArgs")]
    scenario: Option<PathBuf>,
    #[command(flatten)]
    events: ScenarioArgs,
    /// Apply random changes from this seed, one or two at a time. Fail if a connection breaks that no documented limit
    /// explains, or if more than 1 in 50,000 break.
    #[arg(long, value_name = "SEED", conflicts_with_all = ["scenario", "no_events", "direct", "upgrade_from", "ScenarioArgs"])]
    chaos: Option<u64>,
    /// With --chaos, draw the network and further services from the seed: each method, each way to balance, a service on
    /// the members and stateless UDP. Fail on a problem without a cause, and in a run of two hours or more if memory,
    /// descriptors or the state directory keep growing. Most draws need root.
    #[arg(long, requires = "chaos", conflicts_with_all = ["topology", "sites", "members", "forwarder", "mixed_forwarders", "method", "ipv6", "catalog", "affinity"])]
    draw: bool,
    /// Apply random faults of the environment from this seed, one at a time. Implies --check-problems.
    #[arg(long, value_name = "SEED", conflicts_with_all = ["chaos", "scenario", "no_events", "direct", "upgrade_from", "ScenarioArgs"])]
    environment: Option<u64>,
    /// Fail if clients fail for 30 s while no problem names the cause, or if a problem outlasts its cause by 90 s. Without
    /// faults of the environment, fail on any problem.
    #[arg(long, conflicts_with_all = ["chaos", "direct"])]
    check_problems: bool,
    /// Write an SVG chart of connections and stalls over time to this file. Needs --chaos.
    #[arg(long, value_name = "FILE", requires = "chaos")]
    picture: Option<PathBuf>,
    /// Start the members with this binary of another version; --upgrade then switches them to the current one. If no
    /// event is given, the lab adds a backend, drains one, upgrades every member, and downgrades every member.
    #[arg(long, value_name = "PROGRAM", conflicts_with = "direct")]
    upgrade_from: Option<PathBuf>,
    /// Additional connections that are mostly idle; default: none, or a quarter of --connections with --upgrade-from.
    #[arg(long, value_name = "COUNT")]
    idle: Option<u32>,
    /// Additional concurrent connections whose client has closed its side and still receives data.
    #[arg(long, default_value_t = 0, value_name = "COUNT")]
    half_closed: u32,
    /// Enable health checks of the backends.
    #[arg(long)]
    health_checks: bool,
    /// Apply the services and their changes through the API, instead of writing them into the members' files.
    #[arg(long)]
    catalog: bool,
    /// Apply no events. If this flag, events and --duration are all absent, the lab adds a backend after 2 s, drains
    /// backend 1 after 5 s, and kills member 2 after 9 s. With --topology bgp, member 3 also leaves after 14 s, and all
    /// backends fail their health checks from 19 s to 25 s. With three sites it has a hung member, a router
    /// restart, a site drain and a site crash instead of those two. With --topology fabric, routers and an uplink fail
    /// instead of a member.
    #[arg(long)]
    no_events: bool,
    /// Print the report as JSON.
    #[arg(long)]
    json: bool,
    /// Do not show progress.
    #[arg(long, short)]
    quiet: bool,
    /// Keep configurations and logs in this directory.
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    /// Log level of the members.
    #[arg(long, default_value = "info")]
    log_level: String,
    /// Start no members, and let the router use ECMP directly over the backends. This tests the lab itself.
    #[arg(long, hide = true)]
    direct: bool,
}

fn parse_forwarder(text: &str) -> Result<ForwarderKind, String> {
    match text {
        "rawsock" if cfg!(feature = "rawsock") => Ok(ForwarderKind::Rawsock),
        "xdp" if cfg!(feature = "xdp") => Ok(ForwarderKind::Xdp),
        "tc" if cfg!(feature = "xdp") => Ok(ForwarderKind::Tc),
        "rawsock" | "tc" | "xdp" => Err("this binary was built without that forwarder".to_owned()),
        _ => Err("expected rawsock, tc or xdp".to_owned()),
    }
}

fn parse_method(text: &str) -> Result<Method, String> {
    match text {
        "l2" => Ok(Method::L2),
        "ipip" => Ok(Method::IpIp),
        "gue" => Ok(Method::Gue),
        "nat" => Ok(Method::Nat),
        "snat" => Ok(Method::Snat),
        _ => Err("expected l2, ipip, gue, nat or snat".to_owned()),
    }
}

impl LabArgs {
    fn cluster_lines(&self) -> String {
        let backups = self.backups.map(|backups| format!("backups = {backups}"));
        let young = self.replicate_after.map(|age| format!("replicate_after = \"{}ms\"", age.as_millis()));
        backups.into_iter().chain(young).collect::<Vec<_>>().join("\n")
    }

    /// Converts the arguments to [`LabOptions`].
    pub fn options(&self) -> Result<LabOptions> {
        let members = self.members.unwrap_or((3 * self.sites).max(self.chaos.map_or(0, |_| CHAOS_MEMBERS)));
        let events = match &self.scenario {
            Some(file) => scenario::read(file)?,
            None => match self.events.events()? {
                none if none.is_empty()
                    && self.duration.is_none()
                    && !self.no_events
                    && !self.direct
                    && !self.check_problems
                    && self.chaos.or(self.environment).is_none() =>
                {
                    match self.upgrade_from {
                        Some(_) => scenario::upgrade_scenario(self.backends),
                        // The other scenarios for several sites move connections between them.
                        None if self.owner_site == OwnerSite::Local => {
                            scenario::default_scenario(members, self.backends)
                        }
                        None if self.topology == Topology::Bgp
                            && self.sites >= 3
                            && members >= 2 * self.sites =>
                        {
                            scenario::anycast_scenario(self.backends)
                        }
                        None if self.topology == Topology::Bgp => {
                            scenario::bgp_scenario(members, self.backends)
                        }
                        None if self.topology == Topology::Fabric => {
                            scenario::fabric_scenario(self.sites, self.backends)
                        }
                        None => scenario::default_scenario(members, self.backends),
                    }
                }
                events => events,
            },
        };
        let fragment = self.filter_icmp && self.server_mss.is_none();
        let options = LabOptions {
            topology: match self.topology {
                Topology::Lan if self.sites > 1 => Topology::Routed,
                topology => topology,
            },
            sites: self.sites,
            owner_site: self.owner_site,
            site_delay: self.site_delay,
            site_loss: self.site_loss,
            site_mtu: self.site_mtu,
            reserve_site: self.reserve_site,
            member_bird: self.member_bird,
            member_frr: self.member_frr,
            bfd: !self.no_bfd,
            advertisement_interval: self.advertisement_interval,
            forwarder: self.forwarder,
            mixed_forwarders: self.mixed_forwarders,
            method: self.method.or(self.shared_hosts.then_some(Method::Snat)),
            shared_hosts: self.shared_hosts,
            affinity: self.affinity,
            members,
            backends: self.backends,
            connections: self.connections,
            uploads: self.upload,
            idle: self.idle.unwrap_or(if self.upgrade_from.is_some() { self.connections / 4 } else { 0 }),
            half_closed: self.half_closed,
            short_rate: self.short_rate,
            interval: self.interval,
            ramp: self.ramp,
            duration: self.duration,
            router_detect: self.router_detect,
            mtu: self.mtu,
            ipv6: self.ipv6,
            replication: !self.no_replication,
            client_offloads: !self.no_client_offloads,
            filter_icmp: self.filter_icmp,
            member_firewall: self.member_firewall,
            server_mss: self.server_mss,
            scoring: self.scoring.clone(),
            cache: self.cache.clone(),
            service_lines: self
                .service_setting
                .iter()
                .map(String::as_str)
                .chain(fragment.then_some("fragment = true"))
                .collect::<Vec<_>>()
                .join("\n"),
            cluster_lines: self.cluster_lines(),
            forwarder_lines: String::new(),
            udp: false,
            log_level: self.log_level.clone(),
            chaos: None,
            drawn: Vec::new(),
            environment: self.environment,
            checks_problems: false,
            health_checks: self.health_checks || needs_initial_check(&events),
            events,
            catalog: self.catalog,
            direct: self.direct,
            traffic: true,
            program: None,
            upgrade_from: self.upgrade_from.clone(),
            progress: !self.quiet,
            keep: self.keep.clone(),
            interrupt: Arc::default(),
        };
        let has_faults =
            options.events.iter().any(|event| matches!(event.action, LabAction::Environment(..)));
        Ok(match self.chaos {
            Some(seed) if self.draw => options.with_draw(seed).with_chaos(seed),
            Some(seed) => options.with_chaos(seed),
            None if self.check_problems || self.environment.is_some() || has_faults => {
                options.with_problem_check()
            }
            None => options,
        })
    }
}

/// Returns true if an event depends on a health check that no earlier event has added.
fn needs_initial_check(events: &[ScheduledAction]) -> bool {
    let needs_check = |event: &ScheduledAction| match event.action {
        LabAction::ChangeServices(ServiceUpdate::AddCheck | ServiceUpdate::AddResetCheck) => Some(false),
        LabAction::ChangeServices(ServiceUpdate::ChangeCheck | ServiceUpdate::RemoveCheck)
        | LabAction::FailBackend(_) => Some(true),
        _ => None,
    };
    events.iter().find_map(needs_check).unwrap_or_default()
}

/// The result of `phalanx lab`.
#[derive(Clone, Debug)]
pub struct LabOutcome {
    /// The lab's report, as it is printed.
    pub text: String,
    /// True if the run [has passed](crate::Report::has_passed).
    pub is_good: bool,
}

/// Runs the lab with the given arguments.
///
/// Call this while the process has only one thread, because it may re-execute the program in a user namespace.
pub fn command(args: &LabArgs) -> Result<LabOutcome> {
    let report = prepare(args).and_then(run)?;
    if let Some((file, svg)) = args.picture.as_ref().zip(chart::draw(&report))
        && let Err(error) = std::fs::write(file, svg)
    {
        print_error(&format!("phalanx lab: cannot write {}: {error}", file.display()));
    }
    let text = if args.json {
        serde_json::to_string_pretty(&report).context("cannot serialise the report as JSON")?
    } else {
        report.to_string()
    };
    Ok(LabOutcome { text: text + "\n", is_good: report.has_passed() })
}

/// Returns why a user namespace is not enough for this run, and what to do instead.
fn why_root_is_needed(options: &LabOptions, can_open_tun: bool) -> Option<String> {
    let instead = if options.drawn.is_empty() {
        format!("without --forwarder {}", options.forwarder.as_str())
    } else {
        "with another seed".to_owned()
    };
    let decapsulates =
        |service: &DrawnService| service.role == ServiceKind::OnMembers && service.method == Method::Gue;
    let reason = if options.forwarder.is_in_kernel() {
        "BPF programs cannot be loaded from a user namespace"
    } else if options.uses_fabric() {
        return Some(
            "FRR cannot change to its own user in a user namespace: run the fabric topology as root".into(),
        );
    } else if !can_open_tun && options.drawn.iter().any(decapsulates) {
        "the drawn service on the members needs /dev/net/tun, which this user cannot open"
    } else {
        return None;
    };
    Some(format!("{reason}: run the lab as root, or {instead}"))
}

fn prepare(args: &LabArgs) -> Result<LabOptions> {
    let options = args.options()?;
    if !rustix::process::geteuid().is_root() {
        let can_open_tun = phalanx_linux::Tun::check_access().is_ok();
        if let Some(reason) = why_root_is_needed(&options, can_open_tun) {
            bail!(reason);
        }
    }
    privilege::become_root()?;
    if args.draw && !args.quiet {
        print_error(&format!("drawn: {}", options.describe_draw()));
    }
    // The first signal ends the run gracefully. A second one exits immediately.
    for signal in [signal_hook::consts::SIGINT, signal_hook::consts::SIGTERM, signal_hook::consts::SIGHUP] {
        let twice = options.interrupt.clone();
        signal_hook::flag::register_conditional_shutdown(signal, 1, twice)
            .context("cannot install the signal handlers")?;
        signal_hook::flag::register(signal, options.interrupt.clone())
            .context("cannot install the signal handlers")?;
    }
    Ok(options)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        lab: LabArgs,
    }

    fn options(words: &[&str]) -> Result<LabOptions, String> {
        let line = Line::try_parse_from(["lab"].iter().chain(words)).map_err(|error| error.to_string())?;
        line.lab.options().map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn command_line_defaults_match_library_defaults() {
        let (line, library) = (options(&["--no-events"]).unwrap(), LabOptions::default());
        assert_eq!(
            format!("{:?}", LabOptions { progress: false, ..line }),
            format!("{library:?}"),
            "all options except progress must match"
        );
    }

    #[test]
    fn run_that_needs_root_is_refused_with_advice_that_applies() {
        for (words, can_open_tun, expected) in [
            ("--no-events", false, None),
            ("--forwarder xdp", true, Some("or without --forwarder xdp")),
            ("--topology fabric", true, Some("run the fabric topology as root")),
            // Seed 21 draws tc. Seed 5 draws raw sockets, and `gue` for the service on the members.
            ("--chaos 21 --draw", true, Some("or with another seed")),
            ("--chaos 5 --draw", true, None),
            ("--chaos 5 --draw", false, Some("/dev/net/tun")),
        ] {
            let options = options(&words.split(' ').collect::<Vec<_>>()).unwrap();
            match (why_root_is_needed(&options, can_open_tun), expected) {
                (Some(reason), Some(part)) => assert!(reason.contains(part), "{words}: {reason}"),
                (reason, _) => assert_eq!(reason.as_deref(), expected, "{words}"),
            }
        }
    }

    #[test]
    fn backups_flag_reaches_the_configuration() {
        assert_eq!(options(&["--backups", "2"]).unwrap().cluster_lines(), "backups = 2");
    }

    #[test]
    fn default_scenario_changes_backends_then_kills_a_member() {
        let actions = |words: &[&str]| {
            let events = options(words).unwrap().events;
            events.iter().map(|event| event.action).collect::<Vec<_>>()
        };
        let expected = [LabAction::AddBackend(None), LabAction::DrainBackend(1), LabAction::Kill(2)];
        assert_eq!(actions(&[]), expected);
        assert_eq!(actions(&["--no-replication"]), expected, "the negative control runs the same scenario");
        assert_eq!(actions(&["--members", "1"]), expected[..2], "the only member is not killed");
        let announced = [LabAction::Leave(3), LabAction::FailBackend(None), LabAction::MendBackend(None)];
        assert_eq!(actions(&["--topology", "bgp"]), [expected, announced].concat());
        for quiet in [&["--no-events"][..], &["--duration", "5s"], &["--direct"]] {
            assert!(actions(quiet).is_empty(), "{quiet:?}");
        }
        assert_eq!(actions(&["--kill", "1@1s"]), [LabAction::Kill(1)]);
    }

    #[test]
    fn upgrade_scenario_upgrades_all_members_and_downgrades_them() {
        let options = options(&["--upgrade-from", "old"]).unwrap();
        let actions: Vec<_> = options.events.iter().map(|event| event.action).collect();
        let changes = [LabAction::AddBackend(None), LabAction::DrainBackend(1)];
        assert_eq!(actions[..2], changes, "so that connections deviate");
        assert_eq!(actions[2..], [LabAction::Upgrade(None), LabAction::Downgrade(None)]);
        assert_eq!((options.connections, options.idle), (2000, 500));
    }

    #[test]
    fn run_ends_ten_seconds_after_the_last_event() {
        let options = options(&["--kill", "2@5s", "--add-backend", "1s"]).unwrap();
        assert_eq!(options.duration(), Duration::from_secs(15));
        assert_eq!(options.events.len(), 2);
        assert_eq!(options.events[1].action, LabAction::Kill(2));
    }

    #[test]
    fn each_service_change_has_a_flag() {
        for change in ServiceUpdate::ALL {
            let flag = format!("--{}", change.as_str().replace(' ', "-"));
            let options = options(&[&flag, "1s"]).unwrap();
            assert_eq!(options.events[0].action, LabAction::ChangeServices(change));
            let needs_check = matches!(change, ServiceUpdate::ChangeCheck | ServiceUpdate::RemoveCheck);
            assert_eq!(options.health_checks, needs_check, "{flag}");
        }
        assert!(!options(&["--add-check", "1s", "--remove-check", "2s"]).unwrap().health_checks);
    }

    #[test]
    fn each_fault_of_the_environment_has_a_flag() {
        for fault in crate::environment::Fault::all(2, 2) {
            let when = if fault.target().is_some() { "2@1s+3s" } else { "1s+3s" };
            let options = options(&[&format!("--{}", fault.name()), when]).unwrap();
            assert_eq!(options.events[0].action, LabAction::Environment(fault, Duration::from_secs(3)));
            assert!(options.checks_problems);
        }
        assert!(options(&["--check-problems"]).unwrap().events.is_empty());
    }

    #[test]
    fn invalid_arguments_are_rejected() {
        for words in [
            &["--kill", "5s"][..],
            &["--backend-arp", "5s"],
            &["--members", "0"],
            &["--mtu", "1400"],
            &["--method", "gre"],
            &["--scenario", "x", "--kill", "1@1s"],
            &["--downgrade", "1@1s"],
        ] {
            assert!(options(words).is_err(), "{words:?}");
        }
    }

    #[test]
    fn impossible_combinations_are_refused_before_the_network_is_built() {
        for (words, reason) in [
            (
                &["--method", "nat", "--sites", "2"][..],
                "method nat needs members and backends on one segment",
            ),
            (
                &["--method", "nat", "--topology", "routed"],
                "method nat needs members and backends on one segment",
            ),
            (&["--method", "nat", "--direct"], "method nat needs members to translate"),
            (&["--method", "l2", "--topology", "routed"], "method l2 needs"),
            (&["--filter-sources", "1s", "--kill", "1@1s"], "only with faults of the environment"),
            (
                &["--sites", "2", "--owner-site", "local", "--chaos", "1", "--topology", "fabric"],
                "drains whole sites",
            ),
            (&["--affinity", "--sites", "2"], "affinity with one site only"),
            (&["--member-frr"], "need the fabric topology"),
            (&["--topology", "fabric", "--ipv6"], "cannot be combined with --ipv6"),
            (&["--topology", "fabric", "--method", "l2"], "method l2 needs"),
            (&["--topology", "fabric", "--advertisement-interval", "1500ms"], "whole number of seconds"),
        ] {
            let error = crate::Lab::new(options(words).unwrap()).unwrap_err().to_string();
            assert!(error.contains(reason), "{words:?}: {error}");
        }
    }

    #[test]
    fn icmp_filter_enables_fragmentation_unless_mss_is_set() {
        assert!(options(&["--filter-icmp"]).unwrap().service_lines.contains("fragment"));
        assert!(options(&["--filter-icmp", "--server-mss", "1400"]).unwrap().service_lines.is_empty());
    }
}
