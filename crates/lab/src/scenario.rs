//! Scenarios: lists of timed events, from the command line, a file or the defaults.

use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use serde::Deserialize;

use super::action::{LabAction, Mistake, ScheduledAction};
use super::environment::{FAULT_LENGTH, Fault};
use super::services::ServiceUpdate;

/// The default length of a temporary fault.
const DEFAULT_LENGTH: Duration = Duration::from_secs(5);

/// The default scenario. It changes the backends, so that many connections are no longer on their hashed backend, and
/// then kills a member. A stateless load balancer would break those connections.
pub fn default_scenario(members: u32, backends: u32) -> Vec<ScheduledAction> {
    /// The last member is never killed, and the last backend is never drained.
    const MIN_COUNT: u32 = 2;
    let at = |seconds, action| ScheduledAction { at: Duration::from_secs(seconds), action };
    let mut events = vec![at(2, LabAction::AddBackend(None))];
    if backends >= MIN_COUNT {
        events.push(at(5, LabAction::DrainBackend(1)));
    }
    if members >= MIN_COUNT {
        events.push(at(9, LabAction::Kill(2)));
    }
    events
}

/// The default scenario for the BGP topology. One member is killed, another leaves, and then the service has no healthy
/// backend for a while.
pub fn bgp_scenario(members: u32, backends: u32) -> Vec<ScheduledAction> {
    /// One member is killed, one leaves, and one must keep serving.
    const MIN_COUNT: u32 = 3;
    let at = |seconds, action| ScheduledAction { at: Duration::from_secs(seconds), action };
    let mut events = default_scenario(members, backends);
    if members >= MIN_COUNT {
        events.push(at(14, LabAction::Leave(3)));
    }
    events.extend([at(19, LabAction::FailBackend(None)), at(25, LabAction::MendBackend(None))]);
    events
}

/// The default scenario for the BGP topology with three sites or more, of two members or more each. A member is killed,
/// another hangs, a router restarts, a site is drained for a while, and a site is lost.
pub fn anycast_scenario(backends: u32) -> Vec<ScheduledAction> {
    let at = |seconds, action| ScheduledAction { at: Duration::from_secs(seconds), action };
    let mut events = default_scenario(2, backends);
    events.extend([
        at(17, LabAction::Pause(3, DEFAULT_LENGTH)),
        at(31, LabAction::RestartRouter(1)),
        at(39, LabAction::DrainSite(1, 2 * DEFAULT_LENGTH)),
        at(57, LabAction::CrashSite(3)),
    ]);
    events
}

/// The default scenario for the fabric topology. A router loses its upstream, an uplink is shut, and a router hangs.
/// With several sites, one is drained before that.
pub fn fabric_scenario(sites: u32, backends: u32) -> Vec<ScheduledAction> {
    let at = |seconds, action| ScheduledAction { at: Duration::from_secs(seconds), action };
    let mut events = default_scenario(1, backends);
    let mut start = 9;
    if sites > 1 {
        events.push(at(start, LabAction::DrainSite(2, 4 * DEFAULT_LENGTH)));
        start += 25;
    }
    events.extend([
        at(start, LabAction::CutUpstream(2, DEFAULT_LENGTH)),
        at(start + 12, LabAction::ShutUplink(1, DEFAULT_LENGTH)),
        at(start + 24, LabAction::HangRouter(1, DEFAULT_LENGTH)),
    ]);
    events
}

/// The default scenario for `--upgrade-from`. It changes the backends, upgrades every member, and then downgrades each.
pub fn upgrade_scenario(backends: u32) -> Vec<ScheduledAction> {
    let mut events = default_scenario(1, backends);
    let at = |seconds, action| ScheduledAction { at: Duration::from_secs(seconds), action };
    events.extend([at(9, LabAction::Upgrade(None)), at(12, LabAction::Downgrade(None))]);
    events
}

/// An event's target and time in command-line syntax: `2@5s`, `5s` without a target, or `2@5s+3s` with a length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct When {
    /// The number of the member or backend that the event affects.
    pub target: Option<u32>,
    /// Time since all long-lived connections were open.
    pub at: Duration,
    /// The length of a temporary fault.
    pub length: Option<Duration>,
}

impl FromStr for When {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let example = "use TARGET@TIME as in 2@5s, TIME alone as in 5s, or TARGET@TIME+LENGTH as in 2@5s+3s";
        let (target, rest) = match text.split_once('@') {
            Some((target, rest)) => {
                let target = target.trim();
                let number = target.parse().map_err(|_| format!("{target:?} is not a number; {example}"))?;
                (Some(number), rest)
            }
            None => (None, text),
        };
        let duration = |text: &str| {
            humantime::parse_duration(text.trim())
                .map_err(|error| format!("{text:?} is not a time ({error}); {example}"))
        };
        let (at, length) = match rest.split_once('+') {
            Some((at, length)) => (duration(at)?, Some(duration(length)?)),
            None => (duration(rest)?, None),
        };
        Ok(Self { target, at, length })
    }
}

/// The command-line flags that add events.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct ScenarioArgs {
    /// Kill a member's daemon (SIGKILL); its host and links stay up.
    #[arg(long, value_name = "ID@TIME")]
    pub kill: Vec<When>,
    /// Kill a member's daemon and take its links down.
    #[arg(long, value_name = "ID@TIME")]
    pub crash: Vec<When>,
    /// Pause a member's daemon (SIGSTOP) for a length of time (default: 5 s).
    #[arg(long, value_name = "ID@TIME[+LENGTH]")]
    pub pause: Vec<When>,
    /// Start a member that is down, or a new one.
    #[arg(long, value_name = "[ID@]TIME")]
    pub join: Vec<When>,
    /// Make a member leave gracefully (SIGTERM).
    #[arg(long, value_name = "ID@TIME")]
    pub leave: Vec<When>,
    /// Kill a member's daemon and restart it immediately.
    #[arg(long, value_name = "ID@TIME")]
    pub restart: Vec<When>,
    /// Restart a member with a wrong cluster key, and correct it after a length of time (default: 5 s).
    #[arg(long, value_name = "ID@TIME[+LENGTH]")]
    pub wrong_key: Vec<When>,
    /// Restart a member behind a firewall that drops all UDP for a length of time (default: 5 s).
    #[arg(long, value_name = "ID@TIME[+LENGTH]")]
    pub firewall: Vec<When>,
    /// Upgrade a member, or every member in turn, each time after the cluster reports that it is safe to lose one.
    #[arg(long, value_name = "[ID@]TIME")]
    pub upgrade: Vec<When>,
    /// Downgrade a member, or every member in turn, to the binary given by --upgrade-from.
    #[arg(long, value_name = "[ID@]TIME", requires = "upgrade_from")]
    pub downgrade: Vec<When>,
    /// Add a backend to every member's configuration.
    #[arg(long, value_name = "[ID@]TIME")]
    pub add_backend: Vec<When>,
    /// Drain a backend: its flows stay, new ones go elsewhere.
    #[arg(long, value_name = "ID@TIME")]
    pub drain_backend: Vec<When>,
    /// Take a backend's links down. This breaks its connections, and shows that the lab detects it.
    #[arg(long, value_name = "ID@TIME")]
    pub crash_backend: Vec<When>,
    /// Reload the configuration of one member, or of all (SIGHUP).
    #[arg(long, value_name = "[ID@]TIME")]
    pub reload: Vec<When>,
    /// Make the router send all packets to one member; without an ID, restore ECMP.
    #[arg(long, value_name = "[ID@]TIME")]
    pub enter: Vec<When>,
    /// Isolate a member from the whole network for a length of time (default: 5 s); its daemon keeps running.
    #[arg(long, value_name = "ID@TIME[+LENGTH]")]
    pub partition: Vec<When>,
    /// Partition a member from the other members only, for a length of time.
    #[arg(long, value_name = "ID@TIME[+LENGTH]")]
    pub split: Vec<When>,
    /// Drop this percentage of packets on every member's link, for a length of time.
    #[arg(long, value_name = "PERCENT@TIME[+LENGTH]")]
    pub loss: Vec<When>,
    /// Set a member's weight to 0: it gives up its flows but keeps forwarding.
    #[arg(long, value_name = "ID@TIME")]
    pub drain: Vec<When>,
    /// Restore a drained member's weight.
    #[arg(long, value_name = "ID@TIME")]
    pub undrain: Vec<When>,
    /// Make one backend, or all, fail the health check while still serving.
    #[arg(long, value_name = "[ID@]TIME")]
    pub fail_backend: Vec<When>,
    /// Make one backend, or all, pass the health check again.
    #[arg(long, value_name = "[ID@]TIME")]
    pub mend_backend: Vec<When>,
    /// Partition a site from all other sites for a length of time (default: 5 s).
    #[arg(long, value_name = "SITE@TIME[+LENGTH]")]
    pub cut_sites: Vec<When>,
    /// Asymmetric partition: drop a site's packets to other sites for a length of time; packets to the site still
    /// arrive.
    #[arg(long, value_name = "SITE@TIME[+LENGTH]")]
    pub mute_site: Vec<When>,
    /// Kill all members of a site and take their links down.
    #[arg(long, value_name = "SITE@TIME")]
    pub crash_site: Vec<When>,
    /// Drain a site for a length of time, as `phalanx drain --site` does. Needs --topology bgp or fabric.
    #[arg(long, value_name = "SITE@TIME[+LENGTH]")]
    pub drain_site: Vec<When>,
    /// Kill BIRD on a site's router, and start it again. Needs --topology bgp.
    #[arg(long, value_name = "SITE@TIME")]
    pub restart_router: Vec<When>,
    /// Make a rack router drop all packets for a length of time (default: 5 s); its links stay up. Site 1 has routers 1
    /// and 2, and site 2 has 3 and 4. Needs --topology fabric.
    #[arg(long, value_name = "ROUTER@TIME[+LENGTH]")]
    pub hang_router: Vec<When>,
    /// Cut a rack router off from its upstream router for a length of time. Needs --topology fabric.
    #[arg(long, value_name = "ROUTER@TIME[+LENGTH]")]
    pub cut_upstream: Vec<When>,
    /// Set an uplink down on its member for a length of time. Member 1 has uplinks 1 and 2, and member 2 has 3 and 4.
    /// Needs --topology fabric.
    #[arg(long, value_name = "UPLINK@TIME[+LENGTH]")]
    pub shut_uplink: Vec<When>,
    /// Route the packets of a site's clients to another site for a length of time.
    #[arg(long, value_name = "SITE@TIME[+LENGTH]")]
    pub reroute: Vec<When>,
    /// Cut the link on which clients' packets reach a member, for a length of time (default: 5 s). With --topology arp
    /// and no ID, cut that of the member that answers ARP.
    #[arg(long, value_name = "[ID@]TIME[+LENGTH]")]
    pub cut_client_link: Vec<When>,
    /// Add a service on a new VIP. Like the other changes of services and checks, this reloads one member after another.
    #[arg(long, value_name = "TIME")]
    pub add_vip: Vec<When>,
    /// Add a service on a new port of the VIP in use.
    #[arg(long, value_name = "TIME")]
    pub add_port: Vec<When>,
    /// Remove the added services.
    #[arg(long, value_name = "TIME")]
    pub remove_services: Vec<When>,
    /// Rename the service that carries the traffic.
    #[arg(long, value_name = "TIME")]
    pub rename_service: Vec<When>,
    /// Add a health check that keeps the connections of an unhealthy backend, or make the existing check keep them.
    #[arg(long, value_name = "TIME")]
    pub add_check: Vec<When>,
    /// Add a health check that resets the connections of an unhealthy backend, or make the existing check reset them.
    #[arg(long, value_name = "TIME")]
    pub add_reset_check: Vec<When>,
    /// Change the path and the interval of the health check.
    #[arg(long, value_name = "TIME")]
    pub change_check: Vec<When>,
    /// Remove the health check.
    #[arg(long, value_name = "TIME")]
    pub remove_check: Vec<When>,
    /// Add, remove and reweight backends, and add and remove services, this many times through the API. Implies
    /// --catalog.
    #[arg(long, value_name = "COUNT@TIME")]
    pub change_catalog: Vec<When>,
    /// Drop the packets of one member, or of all, whose source address is not the member's. Like the other faults of the
    /// environment, this lasts 40 s by default, and implies --check-problems.
    #[arg(long, value_name = "[ID@]TIME[+LENGTH]")]
    pub filter_sources: Vec<When>,
    /// Remove a backend's route to the clients.
    #[arg(long, value_name = "ID@TIME[+LENGTH]")]
    pub drop_reply_route: Vec<When>,
    /// Drop the SYNs of half of a backend's clients.
    #[arg(long, value_name = "ID@TIME[+LENGTH]")]
    pub drop_some_clients: Vec<When>,
    /// Remove a member's routes to the other members and the backends.
    #[arg(long, value_name = "ID@TIME[+LENGTH]")]
    pub drop_member_routes: Vec<When>,
    /// Drop the gossip that a member should receive.
    #[arg(long, value_name = "ID@TIME[+LENGTH]")]
    pub block_gossip_in: Vec<When>,
    /// Drop the gossip that a member sends.
    #[arg(long, value_name = "ID@TIME[+LENGTH]")]
    pub block_gossip_out: Vec<When>,
    /// Drop the QUIC packets that a member should receive.
    #[arg(long, value_name = "ID@TIME[+LENGTH]")]
    pub block_quic_in: Vec<When>,
    /// Drop the QUIC packets that a member sends.
    #[arg(long, value_name = "ID@TIME[+LENGTH]")]
    pub block_quic_out: Vec<When>,
    /// Drop the hand-offs that a member should receive.
    #[arg(long, value_name = "ID@TIME[+LENGTH]")]
    pub block_handoffs_in: Vec<When>,
    /// Drop the hand-offs that a member sends.
    #[arg(long, value_name = "ID@TIME[+LENGTH]")]
    pub block_handoffs_out: Vec<When>,
    /// Lower the MTU of a member's switch port, so that it silently drops hand-offs of full-size packets.
    #[arg(long, value_name = "ID@TIME[+LENGTH]")]
    pub small_member_mtu: Vec<When>,
    /// Lower the MTU of a backend's switch port, so that it silently drops full-size packets.
    #[arg(long, value_name = "ID@TIME[+LENGTH]")]
    pub small_backend_mtu: Vec<When>,
    /// Make a backend answer ARP for the VIP. Needs --topology arp.
    #[arg(long, value_name = "ID@TIME[+LENGTH]")]
    pub backend_arp: Vec<When>,
    /// Drop the router's frames to a member on the client-side LAN. Needs --topology arp.
    #[arg(long, value_name = "ID@TIME[+LENGTH]")]
    pub isolate_from_router: Vec<When>,
    /// Make a member's link lose 7 % of its frames.
    #[arg(long, value_name = "ID@TIME[+LENGTH]")]
    pub lossy_link: Vec<When>,
    /// Make a member's writes to its state directory hang.
    #[arg(long, value_name = "ID@TIME[+LENGTH]")]
    pub hang_disk: Vec<When>,
}

impl ScenarioArgs {
    /// Returns the events in chronological order.
    pub fn events(&self) -> Result<Vec<ScheduledAction>> {
        let lists: [(&str, &[When]); _] = [
            ("kill", &self.kill),
            ("crash", &self.crash),
            ("pause", &self.pause),
            ("join", &self.join),
            ("leave", &self.leave),
            ("restart", &self.restart),
            ("wrong-key", &self.wrong_key),
            ("firewall", &self.firewall),
            ("upgrade", &self.upgrade),
            ("downgrade", &self.downgrade),
            ("add-backend", &self.add_backend),
            ("drain-backend", &self.drain_backend),
            ("crash-backend", &self.crash_backend),
            ("reload", &self.reload),
            ("enter", &self.enter),
            ("partition", &self.partition),
            ("split", &self.split),
            ("loss", &self.loss),
            ("drain", &self.drain),
            ("undrain", &self.undrain),
            ("fail-backend", &self.fail_backend),
            ("mend-backend", &self.mend_backend),
            ("cut-sites", &self.cut_sites),
            ("mute-site", &self.mute_site),
            ("crash-site", &self.crash_site),
            ("drain-site", &self.drain_site),
            ("restart-router", &self.restart_router),
            ("hang-router", &self.hang_router),
            ("cut-upstream", &self.cut_upstream),
            ("shut-uplink", &self.shut_uplink),
            ("reroute", &self.reroute),
            ("cut-client-link", &self.cut_client_link),
            ("add-vip", &self.add_vip),
            ("add-port", &self.add_port),
            ("remove-services", &self.remove_services),
            ("rename-service", &self.rename_service),
            ("add-check", &self.add_check),
            ("add-reset-check", &self.add_reset_check),
            ("change-check", &self.change_check),
            ("remove-check", &self.remove_check),
            ("change-catalog", &self.change_catalog),
            ("filter-sources", &self.filter_sources),
            ("drop-reply-route", &self.drop_reply_route),
            ("drop-some-clients", &self.drop_some_clients),
            ("drop-member-routes", &self.drop_member_routes),
            ("block-gossip-in", &self.block_gossip_in),
            ("block-gossip-out", &self.block_gossip_out),
            ("block-quic-in", &self.block_quic_in),
            ("block-quic-out", &self.block_quic_out),
            ("block-handoffs-in", &self.block_handoffs_in),
            ("block-handoffs-out", &self.block_handoffs_out),
            ("small-member-mtu", &self.small_member_mtu),
            ("small-backend-mtu", &self.small_backend_mtu),
            ("backend-arp", &self.backend_arp),
            ("isolate-from-router", &self.isolate_from_router),
            ("lossy-link", &self.lossy_link),
            ("hang-disk", &self.hang_disk),
        ];
        let mut events = Vec::new();
        for (name, whens) in lists {
            for when in whens {
                events.push(event(name, *when)?);
            }
        }
        events.sort_by_key(|event| event.at);
        Ok(events)
    }
}

/// The events that take a length of time.
const TEMPORARY_EVENTS: [&str; 14] = [
    "pause",
    "partition",
    "split",
    "loss",
    "cut-sites",
    "mute-site",
    "drain-site",
    "hang-router",
    "cut-upstream",
    "shut-uplink",
    "reroute",
    "cut-client-link",
    "wrong-key",
    "firewall",
];

fn event(name: &str, when: When) -> Result<ScheduledAction> {
    let target = when
        .target
        .with_context(|| format!("{name} needs a target: write its number before the time, as in 2@5s"));
    let faults = Fault::all(when.target.unwrap_or_default(), when.target.unwrap_or_default());
    if let Some(fault) = faults.into_iter().find(|fault| fault.name() == name) {
        let fault = match fault {
            Fault::FilterSources(_) => Fault::FilterSources(when.target),
            other => target.map(|_| other)?,
        };
        return Ok(ScheduledAction {
            at: when.at,
            action: LabAction::Environment(fault, when.length.unwrap_or(FAULT_LENGTH)),
        });
    }
    if when.length.is_some() && !TEMPORARY_EVENTS.contains(&name) {
        bail!(
            "{name} takes no duration; the events that do are the faults of the environment and: {}",
            TEMPORARY_EVENTS.join(", ")
        );
    }
    if let Some(change) = ServiceUpdate::ALL.into_iter().find(|it| it.as_str().replace(' ', "-") == name) {
        if when.target.is_some() {
            bail!("{name} takes no target: give only the time, as in 5s");
        }
        return Ok(ScheduledAction { at: when.at, action: LabAction::ChangeServices(change) });
    }
    let length = when.length.unwrap_or(DEFAULT_LENGTH);
    let action = match name {
        "kill" => LabAction::Kill(target?),
        "crash" => LabAction::Crash(target?),
        "pause" => LabAction::Pause(target?, length),
        "join" => LabAction::Join(when.target),
        "leave" => LabAction::Leave(target?),
        "restart" => LabAction::Restart(target?),
        "wrong-key" => LabAction::RestartWith(Mistake::WrongKey, target?, length),
        "firewall" => LabAction::RestartWith(Mistake::Firewall, target?, length),
        "upgrade" => LabAction::Upgrade(when.target),
        "downgrade" => LabAction::Downgrade(when.target),
        "add-backend" => LabAction::AddBackend(when.target),
        "drain-backend" => LabAction::DrainBackend(target?),
        "crash-backend" => LabAction::CrashBackend(target?),
        "reload" => LabAction::Reload(when.target),
        "enter" => LabAction::Enter(when.target),
        "partition" => LabAction::Partition(target?, length),
        "split" => LabAction::Split(target?, length),
        "loss" => match target? {
            share @ 1..=100 => LabAction::Loss(share, length),
            share => bail!("loss must be a percentage from 1 to 100, not {share}"),
        },
        "drain" => LabAction::Drain(target?),
        "undrain" => LabAction::Undrain(target?),
        "fail-backend" => LabAction::FailBackend(when.target),
        "mend-backend" => LabAction::MendBackend(when.target),
        "cut-sites" => LabAction::CutSite(target?, length),
        "mute-site" => LabAction::MuteSite(target?, length),
        "crash-site" => LabAction::CrashSite(target?),
        "drain-site" => LabAction::DrainSite(target?, length),
        "restart-router" => LabAction::RestartRouter(target?),
        "hang-router" => LabAction::HangRouter(target?, length),
        "cut-upstream" => LabAction::CutUpstream(target?, length),
        "shut-uplink" => LabAction::ShutUplink(target?, length),
        "reroute" => LabAction::Reroute(target?, length),
        "cut-client-link" => LabAction::CutClientLink(when.target, length),
        "change-catalog" => LabAction::ChangeCatalog(target?),
        _ => bail!(
            "unknown event {name:?}: expected kill, crash, pause, join, leave, restart, wrong-key, firewall, \
             upgrade, downgrade, add-backend, \
             drain-backend, crash-backend, fail-backend, mend-backend, reload, enter, partition, split, loss, drain, undrain, \
             cut-sites, mute-site, crash-site, drain-site, restart-router, reroute, cut-client-link, \
             hang-router, cut-upstream, shut-uplink, add-vip, add-port, remove-services, \
             rename-service, add-check, add-reset-check, change-check, remove-check, change-catalog, or a fault of the \
             environment such as filter-sources"
        ),
    };
    Ok(ScheduledAction { at: when.at, action })
}

/// A scenario file: a list of `[[event]]` with `at`, `do`, and where needed `target` and `for`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(default)]
    event: Vec<FileEvent>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct FileEvent {
    #[serde(with = "humantime_serde")]
    at: Duration,
    r#do: String,
    target: Option<u32>,
    #[serde(default, with = "humantime_serde::option")]
    r#for: Option<Duration>,
}

/// Reads a scenario file and returns its events in chronological order.
pub fn read(path: &Path) -> Result<Vec<ScheduledAction>> {
    let text = std::fs::read_to_string(path)
        .with_context(|| format!("cannot read the scenario {}", path.display()))?;
    parse(&text).with_context(|| format!("invalid scenario {}", path.display()))
}

fn parse(text: &str) -> Result<Vec<ScheduledAction>> {
    let file: File = toml::from_str(text)?;
    let mut events = file
        .event
        .into_iter()
        .map(|line| event(&line.r#do, When { target: line.target, at: line.at, length: line.r#for }))
        .collect::<Result<Vec<_>>>()?;
    events.sort_by_key(|event| event.at);
    Ok(events)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_time_and_length_are_parsed() {
        let when = |text: &str| text.parse::<When>();
        let seconds = Duration::from_secs;
        assert_eq!(when("2@5s"), Ok(When { target: Some(2), at: seconds(5), length: None }));
        assert_eq!(when("1m"), Ok(When { target: None, at: seconds(60), length: None }));
        assert_eq!(when("3@5s+2s"), Ok(When { target: Some(3), at: seconds(5), length: Some(seconds(2)) }));
        for wrong in ["", "@5s", "x@5s", "2@", "2@5", "-1@5s", "2@5s+", "2@5s+x"] {
            assert!(when(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn scenario_file_matches_command_line() {
        let file = parse(
            "[[event]]\nat = \"5s\"\ndo = \"pause\"\ntarget = 2\nfor = \"1s\"\n\
             [[event]]\nat = \"1s\"\ndo = \"add-backend\"\n",
        )
        .unwrap();
        let arguments = ScenarioArgs {
            pause: vec!["2@5s+1s".parse().unwrap()],
            add_backend: vec!["1s".parse().unwrap()],
            ..ScenarioArgs::default()
        };
        assert_eq!(file, arguments.events().unwrap());
        assert_eq!(file[0].action, LabAction::AddBackend(None), "earlier events come first");
    }

    #[test]
    fn invalid_scenario_is_rejected_with_a_reason() {
        for (text, reason) in [
            ("[[event]]\nat = \"1s\"\ndo = \"kill\"\n", "needs a target"),
            ("[[event]]\nat = \"1s\"\ndo = \"explode\"\ntarget = 1\n", "unknown event"),
            ("[[event]]\nat = \"1s\"\ndo = \"kill\"\ntarget = 1\nfor = \"1s\"\n", "no duration"),
            ("[[event]]\nat = \"soon\"\ndo = \"kill\"\ntarget = 1\n", "at"),
            ("[[event]]\nat = \"1s\"\ndo = \"kill\"\ntarget = 1\nwho = 2\n", "who"),
            ("[[event]]\nat = \"1s\"\ndo = \"loss\"\ntarget = 101\n", "1 to 100"),
            ("[[event]]\nat = \"1s\"\ndo = \"add-vip\"\ntarget = 1\n", "no target"),
        ] {
            let error = format!("{:#}", parse(text).unwrap_err());
            assert!(error.contains(reason), "{error}");
        }
    }
}
