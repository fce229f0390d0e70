//! Planted faults, which test that the checkers detect bugs.
//!
//! Faults are injected between the core crates: in the forwarder's wrapper ([`crate::forwarder`]), in replication
//! frames, in views, or around the packet decision. The core crates contain no fault code.

pub(crate) mod decision;

use std::sync::Arc;

use phalanx_flow::MemberId;
use phalanx_flow::member::Liveness;
use phalanx_membership::{MemberView, View};
use phalanx_replication::codec::{Item, PeerFrame, Signal};

/// A planted fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Fault {
    /// One member swaps owner and backup in rows where one of their IDs is odd and the other even.
    WrongTieBreak,
    /// One member never acknowledges replication.
    DroppedAck,
    /// Owners do not replicate new flows to the backup.
    ForgottenBackup,
    /// One member keeps an outdated row table after the cluster has started.
    StaleTable,
    /// Leases never expire.
    NoLease,
    /// A SYN is forwarded by a cached record.
    CacheUsedForSyn,
    /// A guessed record replaces one that a SYN created.
    RecoveredOverwrites,
    /// A restart without the flow table is treated as a refuted suspicion.
    BootTakenForRefutation,
    /// There is no handover window.
    NoWindow,
    /// A member that forwards another owner's flow does not report its activity.
    NoTouches,
    /// Transfer tables are acknowledged but not applied.
    TransferLost,
    /// Hand-offs are not counted.
    HopsNotCounted,
    /// Suspected members are not bypassed.
    SuspicionIgnored,
    /// Records of rows of which a member is no longer owner or backup are never dropped.
    FormerKept,
    /// Idle queries never report activity, so owners expire flows that are active elsewhere.
    IdleNotAsked,
    /// A backup drops its records when their owner is removed, instead of taking over.
    BackupForgets,
    /// Replicated records get the hashed backend instead of their own.
    BackendRecomputed,
    /// Microflow cache entries never expire.
    IndexNeverEnds,
    /// Hand-offs carry no record.
    RecordNotCarried,
    /// A member keeps using its cached record after it has handed off a SYN, FIN or RST.
    RecordNotForgotten,
    /// Remote sites are not asked.
    SitesNotAsked,
    /// The last member on the path uses the hashed backend although it has a record.
    LastPlacePicks,
    /// An acting owner picks a backend for an unknown connection without asking other members.
    PickedUnasked,
    /// The member where a SYN enters creates the record, instead of the acting owner.
    SynTakenAnywhere,
    /// The SYN of a reused tuple goes straight to its backend, bypassing the other holder (owner or backup).
    SynNotPassedOn,
    /// Caches are filled with flows whose packets arrive by several paths.
    SpreadFlowCached,
    /// Every member uses its record of an ended connection.
    EndedUsedAnywhere,
    /// A member never reports the flows that it forwards without holding them.
    NoReports,
    /// A member that becomes the holder (owner or backup) of a cached flow does not move the record into its flow table.
    NotInherited,
    /// Cached records are not invalidated when their tuple moves to another backend.
    CacheNotInvalidated,
    /// Records are never marked stale after a pause or the loss of a row. Only a dedicated schedule
    /// exposes this fault.
    AbsenceIgnored,
    /// A member keeps its replica ID across restarts, even if it has lost its disk.
    ReplicaIdReused,
    /// A member that has joined does not pull when a peer's digest differs.
    DigestsIgnored,
    /// A member that has missed an expired removal does not pull a snapshot.
    SnapshotNotPulled,
    /// The last write to the disk is lost in a crash.
    StoreNotFlushed,
    /// A member confirms a change that its full disk has refused.
    FullDiskIgnored,
    /// Versions count writes, and ignore the wall clock.
    WallClockIgnored,
    /// Members do not tell their peers that they are making an edit.
    TicketsHidden,
    /// A NAT reply entry is dropped as soon as its backend is removed from the configuration.
    NatReplyDropped,
    /// Members do not pull each other's lists of NAT reply entries.
    NatListsNotPulled,
    /// With source NAT, a record counts as answered from its SYN on.
    AnswerNotAwaited,
    /// With source NAT, a SYN goes straight from the acting owner to its backend.
    SynSkipsBackup,
    /// With source NAT, a replicated record does not claim its source.
    SourceNotClaimed,
    /// With source NAT, a server's RST resets the record without a probe.
    ResetBelieved,
    /// With source NAT, any segment of the client acknowledges the server's FIN.
    FinNotCompared,
    /// With source NAT, members have no copy of a SYN. That must only cost time.
    SynCopyLost,
    /// With source NAT, members reset unknown connections during a handover without asking suspected members.
    SettledAtOnce,
    /// With source NAT, ended records expire although a missing member knows their sources.
    SourcesNotHeld,
    /// With source NAT, every reply passes, and every RST of a client ends its record.
    RepliesUnchecked,
    /// With source NAT, the other holder learns of no new block.
    NoSteps,
    /// With source NAT, a client gets the last refusal at once.
    RefusalNotWithheld,
    /// With source NAT, an ICMP error is no refusal.
    RejectionIgnored,
    /// With source NAT, the answer to a probe ends an active record.
    ProbeBelieved,
    /// With source NAT, the daemon does not see retransmitted SYNs.
    SilenceUnnoticed,
    /// With source NAT, members reset a server that repeats its SYN-ACK after the client's FIN.
    LateSynAckReset,
    /// A flow table that is nearly full evicts only dormant connections.
    OnlyDormantEvicted,
    /// With source NAT, the acting owner learns nothing from the servers' refusals, FINs and RSTs, and no handover settles.
    ServersIgnored,
    /// One member takes the hash slot from the five-tuple although the service has affinity.
    AffinityIgnored,
    /// Members ignore their pins when the backends change. Only the aimed trials notice.
    PinsIgnored,
    /// Members guess by their current slot table, and not by a lost member's. Only the aimed trials notice.
    EarlierSlotsIgnored,
    /// Members guess among their own site's backends while another site may be lost. Only a dedicated schedule notices.
    SiteSuspicionIgnored,
    /// Every suspicion counts as new, so datagrams go to members that cannot return them. Only a dedicated schedule notices.
    SuspicionStaysNew,
    /// Members replicate as usual while a backend's health is undecided. Only the aimed trials notice.
    FailedCheckIgnored,
    /// Members ignore the overrides that their peers send.
    OverridesIgnored,
    /// Members call every backend unhealthy that a peer asks about.
    VotesForged,
    /// Members do not tell their peers which services they reach.
    ServesUnanswered,
    /// A member that has lost a peer concludes from failing checks that it is cut off.
    FailingChecksIsolate,
    /// A member whose pings the router ignores disregards that the router forwards its pings to a VIP.
    PingsBelieved,
    /// A member does not compare its gateway with its peers'.
    GatewayUntested,
    /// A live record binds a SYN although its backend has failed.
    FailureIgnored,
    /// Dormant records expire at once.
    DormantDropped,
    /// No probe reaches a client whose connection is to be reset.
    ProbesLost,
}

impl Fault {
    /// The faults that random schedules expose.
    pub const ALL: [Self; 32] = [
        Self::WrongTieBreak,
        Self::DroppedAck,
        Self::ForgottenBackup,
        Self::StaleTable,
        Self::NoLease,
        Self::CacheUsedForSyn,
        Self::RecoveredOverwrites,
        Self::BootTakenForRefutation,
        Self::NoWindow,
        Self::NoTouches,
        Self::TransferLost,
        Self::HopsNotCounted,
        Self::SuspicionIgnored,
        Self::FormerKept,
        Self::IdleNotAsked,
        Self::BackupForgets,
        Self::BackendRecomputed,
        Self::IndexNeverEnds,
        Self::RecordNotCarried,
        Self::RecordNotForgotten,
        Self::SitesNotAsked,
        Self::LastPlacePicks,
        Self::PickedUnasked,
        Self::SynTakenAnywhere,
        Self::SynNotPassedOn,
        Self::SpreadFlowCached,
        Self::EndedUsedAnywhere,
        Self::NoReports,
        Self::NotInherited,
        Self::CacheNotInvalidated,
        Self::FailureIgnored,
        Self::DormantDropped,
    ];

    /// The faults that runs with a catalog expose.
    pub const CATALOG: [Self; 7] = [
        Self::ReplicaIdReused,
        Self::DigestsIgnored,
        Self::SnapshotNotPulled,
        Self::StoreNotFlushed,
        Self::FullDiskIgnored,
        Self::WallClockIgnored,
        Self::TicketsHidden,
    ];

    /// The faults that runs with NAT expose.
    pub const NAT: [Self; 2] = [Self::NatReplyDropped, Self::NatListsNotPulled];

    /// The faults that the aimed trials with source NAT expose.
    pub const SOURCE_NAT: [Self; 2] = [Self::SynSkipsBackup, Self::SourceNotClaimed];

    /// The faults that runs in unusual surroundings expose.
    pub const SURROUNDINGS: [Self; 3] =
        [Self::FailingChecksIsolate, Self::PingsBelieved, Self::GatewayUntested];

    /// The faults that runs with coordination expose.
    pub const COORDINATION: [Self; 4] =
        [Self::OverridesIgnored, Self::VotesForged, Self::ServesUnanswered, Self::ProbesLost];

    /// Returns the name used in reports and on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::WrongTieBreak => "wrong-tie-break",
            Self::DroppedAck => "dropped-acknowledgement",
            Self::ForgottenBackup => "forgotten-backup",
            Self::StaleTable => "stale-table",
            Self::NoLease => "no-lease",
            Self::CacheUsedForSyn => "cache-used-for-syn",
            Self::RecoveredOverwrites => "recovered-overwrites",
            Self::BootTakenForRefutation => "boot-taken-for-refutation",
            Self::NoWindow => "no-handover-window",
            Self::NoTouches => "no-touches",
            Self::TransferLost => "transfer-lost",
            Self::HopsNotCounted => "hops-not-counted",
            Self::SuspicionIgnored => "suspicion-ignored",
            Self::FormerKept => "former-entries-kept",
            Self::IdleNotAsked => "idle-not-asked",
            Self::BackupForgets => "backup-forgets",
            Self::BackendRecomputed => "backend-recomputed",
            Self::IndexNeverEnds => "index-never-ends",
            Self::RecordNotCarried => "record-not-carried",
            Self::RecordNotForgotten => "record-not-forgotten",
            Self::SitesNotAsked => "sites-not-asked",
            Self::LastPlacePicks => "last-place-picks",
            Self::PickedUnasked => "picked-unasked",
            Self::SynTakenAnywhere => "syn-taken-anywhere",
            Self::SynNotPassedOn => "syn-not-passed-on",
            Self::SpreadFlowCached => "spread-flow-cached",
            Self::EndedUsedAnywhere => "ended-used-anywhere",
            Self::NoReports => "no-reports",
            Self::NotInherited => "not-inherited",
            Self::CacheNotInvalidated => "cache-not-invalidated",
            Self::AbsenceIgnored => "absence-ignored",
            Self::ReplicaIdReused => "replica-id-reused",
            Self::DigestsIgnored => "digests-ignored",
            Self::SnapshotNotPulled => "snapshot-not-pulled",
            Self::StoreNotFlushed => "store-not-flushed",
            Self::FullDiskIgnored => "full-disk-ignored",
            Self::WallClockIgnored => "wall-clock-ignored",
            Self::TicketsHidden => "tickets-hidden",
            Self::NatReplyDropped => "nat-reply-dropped",
            Self::NatListsNotPulled => "nat-lists-not-pulled",
            Self::AnswerNotAwaited => "answer-not-awaited",
            Self::SynSkipsBackup => "syn-skips-backup",
            Self::SourceNotClaimed => "source-not-claimed",
            Self::ResetBelieved => "reset-believed",
            Self::FinNotCompared => "fin-not-compared",
            Self::SynCopyLost => "syn-copy-lost",
            Self::SettledAtOnce => "settled-at-once",
            Self::SourcesNotHeld => "sources-not-held",
            Self::RepliesUnchecked => "replies-unchecked",
            Self::NoSteps => "no-steps",
            Self::RefusalNotWithheld => "refusal-not-withheld",
            Self::RejectionIgnored => "rejection-ignored",
            Self::ProbeBelieved => "probe-believed",
            Self::SilenceUnnoticed => "silence-unnoticed",
            Self::LateSynAckReset => "late-syn-ack-reset",
            Self::OnlyDormantEvicted => "only-dormant-evicted",
            Self::ServersIgnored => "servers-ignored",
            Self::AffinityIgnored => "affinity-ignored",
            Self::PinsIgnored => "pins-ignored",
            Self::EarlierSlotsIgnored => "earlier-slots-ignored",
            Self::SiteSuspicionIgnored => "site-suspicion-ignored",
            Self::SuspicionStaysNew => "suspicion-stays-new",
            Self::FailedCheckIgnored => "failed-check-ignored",
            Self::OverridesIgnored => "overrides-ignored",
            Self::FailureIgnored => "failure-ignored",
            Self::DormantDropped => "dormant-dropped",
            Self::ProbesLost => "probes-lost",
            Self::VotesForged => "votes-forged",
            Self::ServesUnanswered => "serves-unanswered",
            Self::FailingChecksIsolate => "failing-checks-isolate",
            Self::PingsBelieved => "pings-believed",
            Self::GatewayUntested => "gateway-untested",
        }
    }

    /// Looks up a fault by name.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .chain(Self::CATALOG)
            .chain(Self::NAT)
            .chain(Self::SOURCE_NAT)
            .chain(Self::COORDINATION)
            .chain(Self::SURROUNDINGS)
            .chain([
                Self::AbsenceIgnored,
                Self::AffinityIgnored,
                Self::PinsIgnored,
                Self::EarlierSlotsIgnored,
                Self::SiteSuspicionIgnored,
                Self::SuspicionStaysNew,
                Self::FailedCheckIgnored,
                Self::AnswerNotAwaited,
                Self::ResetBelieved,
                Self::FinNotCompared,
                Self::SynCopyLost,
                Self::SettledAtOnce,
                Self::SourcesNotHeld,
                Self::RepliesUnchecked,
                Self::NoSteps,
                Self::RefusalNotWithheld,
                Self::RejectionIgnored,
                Self::ProbeBelieved,
                Self::SilenceUnnoticed,
                Self::LateSynAckReset,
                Self::OnlyDormantEvicted,
                Self::ServersIgnored,
            ])
            .find(|fault| fault.name() == name)
    }

    /// Returns true if the fault affects `member`. Single-member faults affect member 2, which every cluster has.
    pub fn concerns(self, member: MemberId) -> bool {
        match self {
            Self::WrongTieBreak | Self::StaleTable | Self::DroppedAck | Self::AffinityIgnored => {
                member == MemberId(2)
            }
            _ => true,
        }
    }
}

/// Applies a fault to a new membership view. `before` is the member's previous view.
pub(crate) fn view(fault: Option<Fault>, view: Arc<View>, before: &View) -> Arc<View> {
    let change = |change: &dyn Fn(&mut MemberView)| {
        let mut view = View::clone(&view);
        view.members.iter_mut().for_each(change);
        Arc::new(view)
    };
    match fault {
        Some(Fault::BootTakenForRefutation) => change(&|member| {
            if let Some(was) = before.get(member.id).filter(|was| was.boot != member.boot) {
                // Hide the restart.
                let (state, admitted) = (was.state, was.admitted);
                *member = MemberView { boot: was.boot, state, admitted, ..member.clone() };
            }
        }),
        Some(Fault::SuspicionIgnored) => change(&|member| member.liveness = Liveness::Alive),
        _ => view,
    }
}

/// Applies a fault to an outgoing frame. Returns the frame to send, and a forged reply for the sender.
pub(crate) fn frame(
    fault: Fault,
    local: MemberId,
    frame: PeerFrame,
) -> (Option<PeerFrame>, Option<PeerFrame>) {
    let keep = |frame: PeerFrame, wanted: fn(&Item) -> bool| match frame {
        PeerFrame::Batch { seq, items } => {
            PeerFrame::Batch { seq, items: items.into_iter().filter(wanted).collect() }
        }
        other => other,
    };
    match Some(fault).filter(|fault| fault.concerns(local)) {
        Some(Fault::DroppedAck) if matches!(frame, PeerFrame::Signal(Signal::Ack { .. })) => (None, None),
        Some(Fault::ForgottenBackup) => {
            (Some(keep(frame, |item| !matches!(item, Item::Associate { cache: false, .. }))), None)
        }
        Some(Fault::NoTouches | Fault::NoReports) => {
            (Some(keep(frame, |item| !matches!(item, Item::Touch { .. }))), None)
        }
        Some(Fault::IdleNotAsked) => {
            let PeerFrame::Batch { seq, items } = frame else { return (Some(frame), None) };
            let items = items.into_iter().map(|item| match item {
                Item::IdleReply { key, created_at, .. } => Item::IdleReply { key, created_at, idle_ms: None },
                other => other,
            });
            (Some(PeerFrame::Batch { seq, items: items.collect() }), None)
        }
        Some(Fault::TransferLost) => match frame {
            PeerFrame::Chunk { id, .. } => {
                (None, Some(PeerFrame::Signal(Signal::ChunkAck { id, refused: Vec::new() })))
            }
            other => (Some(other), None),
        },
        _ => (Some(frame), None),
    }
}
