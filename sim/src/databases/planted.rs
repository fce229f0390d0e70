//! Faults that switch one rule off, to show that the checkers notice. Each lies between the cores, and none in them.

/// A rule that is switched off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Planted {
    /// The verdicts do not learn that their member is cut off, so it trusts its outdated checks when it returns.
    CutIgnored,
    /// The verdicts learn of a cut only at its end, so the member keeps its writer meanwhile.
    CutNoticedLate,
    /// The verdicts do not learn of a pause.
    PauseIgnored,
    /// The packets of a member's own host count as those of clients.
    OwnPacketsCount,
    /// A member steps aside as soon as a peer has passed a check.
    FirstPassDemotes,
    /// Peers keep voting against a backend that has passed a check, and withdraw no vote.
    VotesNotWithdrawn,
    /// A backend is drained on the vote alone, although no sibling has outlived it.
    DrainsOnVoteAlone,
    /// A spare gets connections before the backend that it replaces is drained.
    SpareUsedAtOnce,
    /// A peer's silence counts as consent, even after an objection.
    SilenceConsents,
    /// A check's connection has the whole timeout.
    ConnectTimeoutIgnored,
    /// A firewall's rejection counts as a fault of the member's own host.
    RejectionIsLocal,
    /// The members' files have `single_primary = false`.
    SinglePrimaryIgnored,
    /// No member reports a second writer.
    FindingsIgnored,
    /// The verdicts cannot read the forwarder's counters, so no provisional drain becomes firm.
    ConnectionsNotCounted,
    /// The members' files have `all_down = "use"`.
    FailsOpen,
    /// The members' files have `spares = "all"`.
    AllSparesUsed,
    /// The members' files have `on_move = "keep"`.
    ConnectionsKept,
    /// A check has the general default of `timeout`.
    ShortTimeout,
    /// Every peer consents, so each member changes its server by its own checks.
    ChangesAlone,
    /// An answer with the wrong role counts as a timeout.
    WrongRoleIgnored,
    /// A check that times out counts as an answer with the wrong role.
    StallIsWrongRole,
    /// A member resets connections only while it has a server in use.
    ResetsNeedSuccessor,
    /// A server that an operator has drained keeps its connections.
    DrainKeepsConnections,
    /// An operator's commands have `--force`.
    DrainsForced,
    /// The members' files have `on_recovery = "manual"` in place of `"stay"`, so no drain is lifted.
    DrainsNotLifted,
    /// The members' files have `on_recovery = "auto"` in place of `"stay"`.
    WritesMoveBack,
    /// After a pause, the packet path keeps its server until new tables are built.
    WithheldLate,
    /// A replica's answer counts as a refusal, so no member can tell which of two primaries was promoted later.
    PromotionIgnored,
    /// A refusal counts as a replica's answer, so an old primary that restarts seems to have been promoted.
    RefusalIsDenial,
}

impl Planted {
    /// Returns a member's configuration file with this fault.
    pub(super) fn file(self, text: &str) -> String {
        let with_setting = |setting: &str| text.replace("port = 5432", &format!("port = 5432\n{setting}"));
        match self {
            Self::SinglePrimaryIgnored => with_setting("single_primary = false"),
            Self::FailsOpen => with_setting("all_down = \"use\""),
            Self::AllSparesUsed => with_setting("spares = \"all\""),
            Self::ConnectionsKept => with_setting("on_move = \"keep\""),
            Self::ShortTimeout => {
                // The scenario may have timeouts of its own.
                let others: Vec<&str> = text.lines().filter(|line| !line.contains("timeout = ")).collect();
                others.join("\n").replace("port = 8008", "port = 8008\ntimeout = \"1s\"")
            }
            Self::DrainsNotLifted => text.replace("\"stay\"", "\"manual\""),
            Self::WritesMoveBack => text.replace("\"stay\"", "\"auto\""),
            _ => text.to_owned(),
        }
    }
}
