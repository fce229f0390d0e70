//! The command line of `phalanx lab`.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use phalanx_flow::Method;
use phalanx_forwarder::ForwarderKind;

use super::action::{Action, Event};
use super::scenario::{self, ScenarioArgs};
use super::world::{CLIENT_MTU, INNER_MTU, MAX_SITES, Topology};
use super::{LabOptions, chart, complain, member, privilege, run};

/// Members in chaos, unless told otherwise: one may be down and another drained, and three still own flows.
const CHAOS_MEMBERS: u32 = 4;

/// How `phalanx lab` is called.
#[derive(Clone, Debug, clap::Args)]
pub struct LabArgs {
    /// How the site is laid out.
    #[arg(long, value_enum, default_value_t)]
    topology: Topology,
    /// Sites, each with clients and a router of its own, behind links with a delay; members and backends are dealt out to them in turn.
    #[arg(long, default_value_t = 1, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_SITES)))]
    sites: u32,
    /// How long packets take from one site to another.
    #[arg(long, default_value = "20ms", value_parser = humantime::parse_duration)]
    site_delay: Duration,
    /// How many of 100 packets are lost on their way from one site to another.
    #[arg(long, default_value_t = 0, value_name = "PERCENT", value_parser = clap::value_parser!(u32).range(0..100))]
    site_loss: u32,
    /// MTU of the links between sites; default: that of --mtu. 1420 is what WireGuard has.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1280..=9000))]
    site_mtu: Option<u32>,
    /// A site whose members announce a longer way: clients enter at others while these serve. With --topology bgp.
    #[arg(long, value_name = "SITE")]
    reserve_site: Option<u32>,
    /// Which forwarder members have; xdp needs root.
    #[arg(long, default_value = "rawsock", value_parser = parse_forwarder, value_name = "rawsock|xdp")]
    forwarder: ForwarderKind,
    /// How members reach backends; default: l2 for lan, ipip for routed.
    #[arg(long, value_parser = parse_method, value_name = "l2|ipip|gue")]
    method: Option<Method>,
    /// Members at the start; default: 3 a site, with --chaos 4 at the least.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=99))]
    members: Option<u32>,
    /// Backends at the start.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=99))]
    backends: u32,
    /// Long-lived connections.
    #[arg(long, default_value_t = 2000)]
    connections: u32,
    /// Connections beside those that upload full-size segments.
    #[arg(long, default_value_t = 0, value_name = "COUNT")]
    upload: u32,
    /// Short connections per second.
    #[arg(long, default_value_t = 50)]
    short_rate: u32,
    /// Mean time between an answer and the next request of a connection.
    #[arg(long, default_value = "400ms", value_parser = humantime::parse_duration)]
    interval: Duration,
    /// Long-lived connections opened per second at the start.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..))]
    ramp: u32,
    /// Length of the run after they are all open; default: 10 s after the last event.
    #[arg(long, value_parser = humantime::parse_duration)]
    duration: Option<Duration>,
    /// How long the router uses a dead next hop; with --topology bgp that is up to BIRD.
    #[arg(long, default_value = "300ms", value_parser = humantime::parse_duration)]
    router_detect: Duration,
    /// MTU between members and backends; 1500 leaves no room for encapsulation, so hand-offs are fragmented then.
    #[arg(long, default_value_t = INNER_MTU, value_parser = clap::value_parser!(u32).range(i64::from(CLIENT_MTU)..=9000))]
    mtu: u32,
    /// Give the service an IPv6 address.
    #[arg(long)]
    ipv6: bool,
    /// Switch replication off: connections break when members die. Shows that the lab can tell.
    #[arg(long)]
    no_replication: bool,
    /// Switch the client's segmentation and checksum offloads off.
    #[arg(long)]
    no_client_offloads: bool,
    /// Keep ICMP errors from the client; packets too large for the way to a backend are then fragmented, unless --server-mss is given.
    #[arg(long)]
    filter_icmp: bool,
    /// The largest segment the servers announce, in bytes.
    #[arg(long)]
    server_mss: Option<u32>,
    /// How members share the flows.
    #[arg(long, default_value = "rendezvous", value_parser = ["rendezvous", "crc8-highest", "crc8-lowest"])]
    scoring: String,
    /// What members keep of each other's flows; without a value, all of them.
    #[arg(long, default_value = member::CACHE, default_missing_value = "all", num_args = 0..=1, value_parser = ["learned", "off", "all"])]
    cache: String,
    /// Members beside the owner that hold each connection; default: 1.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=2))]
    backups: Option<u32>,
    /// Read the events from a file.
    #[arg(long, value_name = "FILE", conflicts_with = "ScenarioArgs")]
    scenario: Option<PathBuf>,
    #[command(flatten)]
    events: ScenarioArgs,
    /// Change the site at random, as this number decides, one or two changes at a time and never more than the promise covers.
    #[arg(long, value_name = "SEED", conflicts_with_all = ["scenario", "no_events", "direct", "upgrade_from", "ScenarioArgs"])]
    chaos: Option<u64>,
    /// Draw connections and stalls over time into this file, as SVG; with --chaos only.
    #[arg(long, value_name = "FILE", requires = "chaos")]
    picture: Option<PathBuf>,
    /// Start the members with another version's program, and have --upgrade go on with this one. Without an event a backend is added, one
    /// drained, every member upgraded, and the first one taken back.
    #[arg(long, value_name = "PROGRAM", conflicts_with = "direct")]
    upgrade_from: Option<PathBuf>,
    /// Connections beside those that say something only now and then; default: none, with --upgrade-from a quarter of --connections.
    #[arg(long, value_name = "COUNT")]
    idle: Option<u32>,
    /// Connections at a time whose client has ended its side and still receives.
    #[arg(long, default_value_t = 0, value_name = "COUNT")]
    half_closed: u32,
    /// Have members check the health of backends.
    #[arg(long)]
    health_checks: bool,
    /// Do nothing to the site. Without this, without an event and without --duration, a backend is added after 2 s,
    /// backend 1 drained after 5 s, and member 2 killed after 9 s; with --topology bgp member 3 leaves after 14 s, and all backends fail
    /// their health checks from 19 s to 25 s.
    #[arg(long)]
    no_events: bool,
    /// Print the report as JSON.
    #[arg(long)]
    json: bool,
    /// Show no progress.
    #[arg(long, short)]
    quiet: bool,
    /// Leave configurations and logs behind in this directory.
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    /// Log level of the members.
    #[arg(long, default_value = "info")]
    log_level: String,
    /// Let the router spread packets over the backends themselves, without any member: shows the instrument alone.
    #[arg(long, hide = true)]
    direct: bool,
}

fn parse_forwarder(text: &str) -> Result<ForwarderKind, String> {
    match text {
        "rawsock" if cfg!(feature = "rawsock") => Ok(ForwarderKind::Rawsock),
        "xdp" if cfg!(feature = "xdp") => Ok(ForwarderKind::Xdp),
        "rawsock" | "xdp" => Err("this program was built without that forwarder".to_owned()),
        _ => Err("a forwarder is rawsock or xdp".to_owned()),
    }
}

fn parse_method(text: &str) -> Result<Method, String> {
    match text {
        "l2" => Ok(Method::L2),
        "ipip" => Ok(Method::IpIp),
        "gue" => Ok(Method::Gue),
        _ => Err("a method is l2, ipip or gue".to_owned()),
    }
}

impl LabArgs {
    /// What the command line asks for.
    pub fn options(&self) -> Result<LabOptions> {
        let members = self.members.unwrap_or((3 * self.sites).max(self.chaos.map_or(0, |_| CHAOS_MEMBERS)));
        let events = match &self.scenario {
            Some(file) => scenario::read(file)?,
            None => match self.events.events()? {
                none if none.is_empty()
                    && self.duration.is_none()
                    && !self.no_events
                    && !self.direct
                    && self.chaos.is_none() =>
                {
                    match self.upgrade_from {
                        Some(_) => scenario::upgrade_story(self.backends),
                        None if self.topology == Topology::Bgp => {
                            scenario::announced_story(members, self.backends)
                        }
                        None => scenario::story(members, self.backends),
                    }
                }
                events => events,
            },
        };
        let fragment = self.filter_icmp && self.server_mss.is_none();
        let fails = |event: &Event| matches!(event.action, Action::FailBackend(_));
        let options = LabOptions {
            topology: match self.topology {
                Topology::Lan if self.sites > 1 => Topology::Routed,
                topology => topology,
            },
            sites: self.sites,
            site_delay: self.site_delay,
            site_loss: self.site_loss,
            site_mtu: self.site_mtu,
            reserve_site: self.reserve_site,
            forwarder: self.forwarder,
            method: self.method,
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
            server_mss: self.server_mss,
            scoring: self.scoring.clone(),
            cache: self.cache.clone(),
            service_lines: if fragment { "fragment = true".to_owned() } else { String::new() },
            cluster_lines: self.backups.map(|backups| format!("backups = {backups}")).unwrap_or_default(),
            forwarder_lines: String::new(),
            udp: false,
            log_level: self.log_level.clone(),
            chaos: None,
            health_checks: self.health_checks || events.iter().any(fails),
            events,
            direct: self.direct,
            traffic: true,
            program: None,
            upgrade_from: self.upgrade_from.clone(),
            progress: !self.quiet,
            keep: self.keep.clone(),
            interrupt: Arc::default(),
        };
        Ok(match self.chaos {
            Some(seed) => options.with_chaos(seed),
            None => options,
        })
    }
}

/// What the command line is to print, and whether that is good news.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The report.
    pub text: String,
    /// No connection broke, and nothing else went wrong.
    pub is_good: bool,
}

/// Runs the lab as the command line asks.
///
/// Call it while the process has one thread: it may start the program again in a user namespace.
pub fn command(args: &LabArgs) -> Result<Outcome> {
    let report = prepare(args).and_then(run)?;
    if let Some((file, svg)) = args.picture.as_ref().zip(chart::draw(&report))
        && let Err(error) = std::fs::write(file, svg)
    {
        complain(&format!("phalanx lab: cannot write {}: {error}", file.display()));
    }
    let text = if args.json {
        serde_json::to_string_pretty(&report).context("the report cannot be written as JSON")?
    } else {
        report.to_string()
    };
    let is_good = report.broken == 0 && report.problems.is_empty() && !report.interrupted;
    Ok(Outcome { text: text + "\n", is_good })
}

fn prepare(args: &LabArgs) -> Result<LabOptions> {
    let options = args.options()?;
    // SAFETY: no preconditions.
    if options.forwarder == ForwarderKind::Xdp && unsafe { libc::geteuid() } != 0 {
        bail!(
            "XDP programs cannot be loaded from a user namespace: run the lab as root, or without --forwarder xdp"
        );
    }
    privilege::become_root()?;
    // The first signal ends the run in good order, the second one at once.
    for signal in [signal_hook::consts::SIGINT, signal_hook::consts::SIGTERM, signal_hook::consts::SIGHUP] {
        let twice = options.interrupt.clone();
        signal_hook::flag::register_conditional_shutdown(signal, 1, twice).context("cannot catch signals")?;
        signal_hook::flag::register(signal, options.interrupt.clone()).context("cannot catch signals")?;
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
    fn the_defaults_of_the_command_line_are_those_of_the_library() {
        let (line, library) = (options(&["--no-events"]).unwrap(), LabOptions::default());
        assert_eq!(
            format!("{:?}", LabOptions { progress: false, ..line }),
            format!("{library:?}"),
            "but for progress"
        );
    }

    #[test]
    fn the_number_of_backups_reaches_the_members() {
        assert_eq!(options(&["--backups", "2"]).unwrap().cluster_lines(), "backups = 2");
    }

    #[test]
    fn told_nothing_the_lab_changes_the_backends_and_then_kills_a_member() {
        let actions = |words: &[&str]| {
            let events = options(words).unwrap().events;
            events.iter().map(|event| event.action).collect::<Vec<_>>()
        };
        let story = [Action::AddBackend(None), Action::DrainBackend(1), Action::Kill(2)];
        assert_eq!(actions(&[]), story);
        assert_eq!(actions(&["--no-replication"]), story, "the twin goes through the same");
        assert_eq!(actions(&["--members", "1"]), story[..2], "the only member is not killed");
        let announced = [Action::Leave(3), Action::FailBackend(None), Action::MendBackend(None)];
        assert_eq!(actions(&["--topology", "bgp"]), [story, announced].concat());
        for quiet in [&["--no-events"][..], &["--duration", "5s"], &["--direct"]] {
            assert!(actions(quiet).is_empty(), "{quiet:?}");
        }
        assert_eq!(actions(&["--kill", "1@1s"]), [Action::Kill(1)]);
    }

    #[test]
    fn told_what_to_upgrade_from_it_upgrades_every_member_and_takes_one_back() {
        let options = options(&["--upgrade-from", "old"]).unwrap();
        let actions: Vec<_> = options.events.iter().map(|event| event.action).collect();
        let changes = [Action::AddBackend(None), Action::DrainBackend(1)];
        assert_eq!(actions[..2], changes, "so that connections deviate");
        assert_eq!(actions[2..], [Action::Upgrade(None), Action::Downgrade(1)]);
        assert_eq!((options.connections, options.idle), (2000, 500));
    }

    #[test]
    fn the_run_ends_ten_seconds_after_the_last_event() {
        let options = options(&["--kill", "2@5s", "--add-backend", "1s"]).unwrap();
        assert_eq!(options.duration(), Duration::from_secs(15));
        assert_eq!(options.events.len(), 2);
        assert_eq!(options.events[1].action, Action::Kill(2));
    }

    #[test]
    fn what_makes_no_sense_is_refused() {
        for words in [
            &["--kill", "5s"][..],
            &["--members", "0"],
            &["--mtu", "1400"],
            &["--method", "nat"],
            &["--scenario", "x", "--kill", "1@1s"],
            &["--downgrade", "1@1s"],
        ] {
            assert!(options(words).is_err(), "{words:?}");
        }
    }

    #[test]
    fn filtered_icmp_means_fragments_unless_the_servers_announce_small_segments() {
        assert!(options(&["--filter-icmp"]).unwrap().service_lines.contains("fragment"));
        assert!(options(&["--filter-icmp", "--server-mss", "1400"]).unwrap().service_lines.is_empty());
    }
}
