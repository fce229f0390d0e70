//! Faults that switch one rule off, to show that the checkers notice. Each lies between the cores, and none in them.

/// A rule that is switched off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Planted {
    /// The verdicts do not learn that their member is cut off, so it trusts its outdated checks when it returns.
    CutIgnored,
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
    /// The members' files have `primary_only` in place of `single_primary`.
    SinglePrimaryIgnored,
    /// No member reports a second writer.
    FindingsIgnored,
    /// The verdicts cannot read the forwarder's counters, so no provisional drain becomes firm.
    ConnectionsNotCounted,
}
