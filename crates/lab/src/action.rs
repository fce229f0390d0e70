//! The changes and faults that the lab can apply to a running cluster.

use std::fmt;
use std::time::Duration;

use super::environment::Fault;
use super::services::ServiceUpdate;

/// A change or fault that the lab applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LabAction {
    /// Sends SIGKILL to a member's daemon. Its host and links stay up.
    Kill(u32),
    /// Sends SIGKILL to a member's daemon and takes its links down.
    Crash(u32),
    /// Sends SIGSTOP to a member's daemon, and SIGCONT after the given time.
    Pause(u32, Duration),
    /// Starts a member that is down, or a new member if `None`.
    Join(Option<u32>),
    /// Sends SIGTERM to a member's daemon. The router withdraws the next hop immediately.
    Leave(u32),
    /// Sends SIGKILL to a member's daemon and restarts it immediately.
    Restart(u32),
    /// Like [`LabAction::Restart`], with a mistake that is corrected after the given time. The member must not become ready
    /// until then.
    RestartWith(Mistake, u32, Duration),
    /// Restarts a member, or every member in turn if `None`, each time after the cluster reports that it is safe to
    /// lose one. With raw sockets the member leaves and rejoins. With tc or XDP it is killed and adopts its pinned tables
    /// (docs/operate/upgrade.md). A member that ran [`upgrade_from`](super::LabOptions::upgrade_from) runs the
    /// current binary afterwards.
    Upgrade(Option<u32>),
    /// Makes a member, or with `None` every member in turn, leave once the cluster is safe to lose one, and restarts it
    /// with the binary in [`upgrade_from`](super::LabOptions::upgrade_from).
    Downgrade(Option<u32>),
    /// Adds a backend to every member's configuration, or undrains it if it is already listed. `None` adds a new one.
    AddBackend(Option<u32>),
    /// Drains a backend, so that it gets no new flows.
    DrainBackend(u32),
    /// Takes a backend's links down. Its connections break, which shows that the lab detects broken connections.
    CrashBackend(u32),
    /// Sends SIGHUP to one member, or to all if `None`.
    Reload(Option<u32>),
    /// Makes the router send all packets to one member, or restores ECMP if `None`.
    Enter(Option<u32>),
    /// Drops all packets to and from a member for the given time. Its daemon keeps running.
    Partition(u32, Duration),
    /// Partitions a member from the other members for the given time. Clients and backends still reach all members.
    Split(u32, Duration),
    /// Drops this percentage of packets on every member's link, in both directions, for the given time.
    Loss(u32, Duration),
    /// Sets a member's weight to 0. It gives up its rows but keeps forwarding.
    Drain(u32),
    /// Restores a drained member's weight.
    Undrain(u32),
    /// Makes a backend, or all if `None`, fail the health check while still serving connections.
    FailBackend(Option<u32>),
    /// Makes a backend, or all if `None`, pass the health check again.
    MendBackend(Option<u32>),
    /// Partitions a site from all other sites for the given time.
    CutSite(u32, Duration),
    /// Asymmetric partition: drops a site's packets to other sites for the given time. Packets to the site still
    /// arrive.
    MuteSite(u32, Duration),
    /// Crashes all members of a site.
    CrashSite(u32),
    /// Drains a site for the given time, so that its members withdraw their routes.
    DrainSite(u32, Duration),
    /// Kills the BGP daemon of a site's router, and starts it again.
    RestartRouter(u32),
    /// Makes a rack router drop all packets for the given time. Its links stay up. Site 1 has routers 1 and 2.
    HangRouter(u32, Duration),
    /// Drops all packets between a rack router and its upstream router for the given time.
    CutUpstream(u32, Duration),
    /// Sets an uplink down on its member for the given time. Member 1 has uplinks 1 and 2.
    ShutUplink(u32, Duration),
    /// Routes the packets of a site's clients to another site for the given time.
    Reroute(u32, Duration),
    /// Cuts the link on which clients' packets reach a member, for the given time. The member still reaches the other
    /// members and the backends. `None` selects the member that answers ARP for the VIP.
    CutClientLink(Option<u32>, Duration),
    /// Changes the services or their health check, and reloads one member after another.
    ChangeServices(ServiceUpdate),
    /// Makes this many random changes to the services and backends in the catalog, each through another member.
    ChangeCatalog(u32),
    /// Applies a fault of the environment for the given time.
    Environment(Fault, Duration),
}

/// An operator's mistake that keeps a starting member from its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mistake {
    /// The member has a cluster key that no other member has.
    WrongKey,
    /// The member's link drops all UDP packets.
    Firewall,
}

impl Mistake {
    /// The mistake's name in reports.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::WrongKey => "wrong key",
            Self::Firewall => "firewall",
        }
    }
}

/// A change or fault of a lab scenario, and the time at which it is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScheduledAction {
    /// Time since all long-lived connections were open.
    pub at: Duration,
    /// The change or fault to apply to the cluster.
    pub action: LabAction,
}

impl fmt::Display for LabAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Kill(id) => write!(f, "kill {id}"),
            Self::Crash(id) => write!(f, "crash {id}"),
            Self::Pause(id, length) => write!(f, "pause {id} for {}", humantime::format_duration(*length)),
            Self::Join(Some(id)) => write!(f, "join {id}"),
            Self::Join(None) => write!(f, "join"),
            Self::Leave(id) => write!(f, "leave {id}"),
            Self::Restart(id) => write!(f, "restart {id}"),
            Self::RestartWith(mistake, id, length) => {
                write!(f, "{} on {id} for {}", mistake.as_str(), humantime::format_duration(*length))
            }
            Self::Upgrade(Some(id)) => write!(f, "upgrade {id}"),
            Self::Upgrade(None) => write!(f, "upgrade all"),
            Self::Downgrade(Some(id)) => write!(f, "downgrade {id}"),
            Self::Downgrade(None) => write!(f, "downgrade all"),
            Self::AddBackend(Some(id)) => write!(f, "add backend {id}"),
            Self::AddBackend(None) => write!(f, "add a backend"),
            Self::DrainBackend(id) => write!(f, "drain backend {id}"),
            Self::CrashBackend(id) => write!(f, "crash backend {id}"),
            Self::Reload(Some(id)) => write!(f, "reload {id}"),
            Self::Reload(None) => write!(f, "reload all"),
            Self::Enter(Some(id)) => write!(f, "enter by {id}"),
            Self::Enter(None) => write!(f, "enter by all"),
            Self::Partition(id, length) => {
                write!(f, "partition {id} for {}", humantime::format_duration(*length))
            }
            Self::Split(id, length) => write!(f, "split {id} for {}", humantime::format_duration(*length)),
            Self::Loss(share, length) => {
                write!(f, "loss {share} % for {}", humantime::format_duration(*length))
            }
            Self::Drain(id) => write!(f, "drain {id}"),
            Self::Undrain(id) => write!(f, "undrain {id}"),
            Self::FailBackend(Some(id)) => write!(f, "fail backend {id}"),
            Self::FailBackend(None) => write!(f, "fail all backends"),
            Self::MendBackend(Some(id)) => write!(f, "mend backend {id}"),
            Self::MendBackend(None) => write!(f, "mend all backends"),
            Self::CutSite(id, length) => {
                write!(f, "cut site {id} for {}", humantime::format_duration(*length))
            }
            Self::MuteSite(id, length) => {
                write!(f, "mute site {id} for {}", humantime::format_duration(*length))
            }
            Self::CrashSite(id) => write!(f, "crash site {id}"),
            Self::DrainSite(id, length) => {
                write!(f, "drain site {id} for {}", humantime::format_duration(*length))
            }
            Self::RestartRouter(id) => write!(f, "restart router {id}"),
            Self::HangRouter(id, length) | Self::CutUpstream(id, length) | Self::ShutUplink(id, length) => {
                write!(f, "{} {id} for {}", self.kind(), humantime::format_duration(*length))
            }
            Self::Reroute(id, length) => {
                write!(f, "reroute {id} for {}", humantime::format_duration(*length))
            }
            Self::CutClientLink(Some(id), length) => {
                write!(f, "cut client link {id} for {}", humantime::format_duration(*length))
            }
            Self::CutClientLink(None, length) => {
                write!(f, "cut client link for {}", humantime::format_duration(*length))
            }
            Self::ChangeServices(change) => f.write_str(change.as_str()),
            Self::ChangeCatalog(count) => write!(f, "change catalog {count} times"),
            Self::Environment(fault, length) => {
                write!(f, "{fault} for {}", humantime::format_duration(*length))
            }
        }
    }
}

impl LabAction {
    /// The kind of action. Reports group actions by it.
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Kill(_) => "kill",
            Self::Crash(_) => "crash",
            Self::Pause(..) => "pause",
            Self::Join(_) => "join",
            Self::Leave(_) => "leave",
            Self::Restart(_) => "restart",
            Self::RestartWith(mistake, ..) => mistake.as_str(),
            Self::Upgrade(_) => "upgrade",
            Self::Downgrade(_) => "downgrade",
            Self::AddBackend(_) => "add backend",
            Self::DrainBackend(_) => "drain backend",
            Self::CrashBackend(_) => "crash backend",
            Self::Reload(_) => "reload",
            Self::Enter(_) => "enter",
            Self::Partition(..) => "partition",
            Self::Split(..) => "split",
            Self::Loss(..) => "loss",
            Self::Drain(_) => "drain",
            Self::Undrain(_) => "undrain",
            Self::FailBackend(_) => "fail backend",
            Self::MendBackend(_) => "mend backend",
            Self::CutSite(..) => "cut site",
            Self::MuteSite(..) => "mute site",
            Self::CrashSite(_) => "crash site",
            Self::DrainSite(..) => "drain site",
            Self::RestartRouter(_) => "restart router",
            Self::HangRouter(..) => "hang router",
            Self::CutUpstream(..) => "cut upstream",
            Self::ShutUplink(..) => "shut uplink",
            Self::Reroute(..) => "reroute",
            Self::CutClientLink(..) => "cut client link",
            Self::ChangeServices(change) => change.as_str(),
            Self::ChangeCatalog(_) => "change catalog",
            Self::Environment(fault, _) => fault.name(),
        }
    }

    /// Returns the kind of an action from its [`fmt::Display`] text.
    pub fn kind_of(words: &str) -> Option<&'static str> {
        const KINDS: [&str; 34] = [
            "kill",
            "cut client link",
            "cut site",
            "mute site",
            "crash site",
            "drain site",
            "restart router",
            "hang router",
            "cut upstream",
            "shut uplink",
            "reroute",
            "crash backend",
            "crash",
            "pause",
            "join",
            "leave",
            "restart",
            Mistake::WrongKey.as_str(),
            Mistake::Firewall.as_str(),
            "upgrade",
            "downgrade",
            "add backend",
            "drain backend",
            "reload",
            "enter",
            "partition",
            "split",
            "loss",
            "drain",
            "undrain",
            "fail backend",
            "mend backend",
            "change catalog",
            "change balance",
        ];
        // The descriptions of these actions do not start with the name of their kind.
        match words {
            "add a backend" => return Some("add backend"),
            "fail all backends" => return Some("fail backend"),
            "mend all backends" => return Some("mend backend"),
            _ => {}
        }
        let faults = Fault::all(1, 1).map(Fault::name);
        KINDS.into_iter().chain(ServiceUpdate::ALL.map(ServiceUpdate::as_str)).chain(faults).find(|kind| {
            words.strip_prefix(kind).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
        })
    }

    /// Returns true if the action removes or adds a member, or moves flows between members.
    pub const fn changes_members(&self) -> bool {
        match self {
            Self::Kill(_)
            | Self::Crash(_)
            | Self::Pause(..)
            | Self::Join(_)
            | Self::Leave(_)
            | Self::Restart(_)
            | Self::RestartWith(..)
            | Self::Upgrade(_)
            | Self::Downgrade(_)
            | Self::Partition(..)
            | Self::Split(..)
            | Self::Drain(_)
            | Self::Undrain(_)
            | Self::CutSite(..)
            | Self::MuteSite(..)
            | Self::DrainSite(..)
            | Self::CrashSite(_) => true,
            Self::AddBackend(_)
            | Self::DrainBackend(_)
            | Self::CrashBackend(_)
            | Self::Reload(_)
            | Self::Enter(_)
            | Self::Loss(..)
            | Self::FailBackend(_)
            | Self::MendBackend(_)
            | Self::CutClientLink(..)
            | Self::ChangeServices(_)
            | Self::ChangeCatalog(_)
            | Self::Environment(..)
            | Self::RestartRouter(_)
            | Self::HangRouter(..)
            | Self::CutUpstream(..)
            | Self::ShutUplink(..)
            | Self::Reroute(..) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kind_is_recovered_from_display_text() {
        let length = Duration::from_secs(1);
        for action in [
            LabAction::Kill(1),
            LabAction::Crash(1),
            LabAction::CrashBackend(1),
            LabAction::Pause(1, length),
            LabAction::Join(None),
            LabAction::Leave(1),
            LabAction::Restart(1),
            LabAction::RestartWith(Mistake::WrongKey, 1, length),
            LabAction::RestartWith(Mistake::Firewall, 1, length),
            LabAction::Upgrade(None),
            LabAction::Upgrade(Some(1)),
            LabAction::Downgrade(None),
            LabAction::Downgrade(Some(1)),
            LabAction::AddBackend(None),
            LabAction::AddBackend(Some(1)),
            LabAction::DrainBackend(1),
            LabAction::Reload(None),
            LabAction::Enter(None),
            LabAction::Partition(1, length),
            LabAction::Split(1, length),
            LabAction::Loss(1, length),
            LabAction::Drain(1),
            LabAction::Undrain(1),
            LabAction::FailBackend(Some(1)),
            LabAction::FailBackend(None),
            LabAction::MendBackend(Some(1)),
            LabAction::MendBackend(None),
            LabAction::CutSite(1, length),
            LabAction::MuteSite(1, length),
            LabAction::CrashSite(1),
            LabAction::DrainSite(1, length),
            LabAction::RestartRouter(1),
            LabAction::HangRouter(1, length),
            LabAction::CutUpstream(1, length),
            LabAction::ShutUplink(1, length),
            LabAction::Reroute(1, length),
            LabAction::CutClientLink(None, length),
            LabAction::CutClientLink(Some(1), length),
            LabAction::ChangeCatalog(1),
        ]
        .into_iter()
        .chain(ServiceUpdate::ALL.map(LabAction::ChangeServices))
        .chain(Fault::all(1, 1).map(|fault| LabAction::Environment(fault, length)))
        {
            assert_eq!(LabAction::kind_of(&action.to_string()), Some(action.kind()), "{action}");
        }
        assert_eq!(LabAction::kind_of("opening"), None);
    }
}
