//! Decides when a joining member asks to join, or forms a cluster, and what it waits for until then.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use phalanx_flow::MemberId;

use super::Membership;
use crate::{
    cluster_signs::Sign, incompatible_peers::UPGRADE_REMEDY, item::MemberState, release::Release,
    view::MemberView,
};

/// The number of gossip rounds that a resuming member waits after finding its first peer, to learn about the others.
const RESUME_ROUNDS: u32 = 4;

/// How long a joiner waits for missing metadata of other members before it proceeds.
const METADATA_WAIT: Duration = Duration::from_secs(1);

/// How long a joiner waits for its flow table memory to be reserved. Kernels zero at least 400 MB, or two million
/// flows, per second.
const TABLE_MEMORY_WAIT: Duration = Duration::from_secs(10);

/// How long a joiner waits for the first results of its health checks. It bounds the effect of a check with a long timeout.
const HEALTH_CHECK_WAIT: Duration = Duration::from_secs(5);

/// What a joining member waits for. It displays as one sentence for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JoinWait {
    /// A reply from a seed, until [`crate::Config::bootstrap_wait`] has passed.
    Seeds,
    /// One of the [successors](crate::Config::successors).
    Successor(MemberId),
    /// The end of a sign that the cluster is running without this member.
    Cluster(Sign),
    /// The upgrade or the end of a member that runs a release before 0.9.
    OldMember {
        /// Its name, or else its ID.
        name: String,
        /// Its release.
        release: Release,
        /// A cluster runs without this member.
        is_served: bool,
    },
    /// This joiner with a lower ID, which is the one to form the cluster.
    Founder(MemberId),
    /// The metadata of other members.
    Metadata,
    /// The reservation of the flow table's memory.
    TableMemory,
    /// The catalog of the active members.
    Catalog,
    /// The first results of the health checks.
    HealthChecks,
    /// The flow transfers of the active members.
    Transfers,
}

impl JoinWait {
    /// Returns the cause and the remedy as a sentence. `name` gives the members' names.
    pub fn describe(&self, name: impl Fn(MemberId) -> String) -> String {
        const QUIC: &str = "check that firewalls allow UDP on cluster.transfer_port in both directions";
        match self {
            Self::Seeds => "no active member has replied yet; this member forms a cluster when cluster.bootstrap_wait has passed".to_owned(),
            Self::Successor(id) => format!(
                "this member has just left its connections to member {}, which may be restarting with them; it forms no \
                 cluster of its own until 30 s after that",
                name(*id)
            ),
            Self::Cluster(sign) => format!("this member forms no cluster of its own and takes no traffic: {}", sign.describe(name)),
            Self::OldMember { name, release, .. } => {
                format!("member {name} runs version {release}, so this member stays out and takes no traffic; {UPGRADE_REMEDY}")
            }
            Self::Founder(id) => format!(
                "no member is active, and member {} has not formed the cluster yet; its status says why",
                name(*id)
            ),
            Self::Metadata => "this member waits for the gossip of other members".to_owned(),
            Self::TableMemory => "this member is reserving memory for its flow table".to_owned(),
            Self::Catalog => format!("this member does not have the cluster's service catalog in force yet; {QUIC}"),
            Self::HealthChecks => "this member waits for the first results of its health checks".to_owned(),
            Self::Transfers => format!("the active members are transferring flows to this member; if that does not end, {QUIC}"),
        }
    }
}

/// The next step of a joining member.
enum Step {
    RequestJoin,
    /// Become active without a planned change.
    Activate,
    Wait(JoinWait),
}

impl Membership {
    /// Returns what this member waits for, or `None` if it is not joining.
    pub fn join_wait(&self, now: Instant) -> Option<JoinWait> {
        match (self.state, self.next_step(now)) {
            (MemberState::Joining, Step::Wait(wait)) => Some(wait),
            _ => None,
        }
    }

    /// Handles a sign of other members that the driver has observed.
    pub fn handle_sign(&mut self, now: Instant, sign: Sign) {
        self.catch_up(now);
        let is_harmless = match sign {
            Sign::Hello { member, is_starting, .. } => {
                self.is_member(member) || is_starting && self.goes_before(member)
            }
            _ => false,
        };
        if !is_harmless {
            self.joining.signs.record(now, sign);
        }
    }

    /// Handles a notice from a process that cannot decrypt this member's gossip, and is starting too.
    pub(super) fn handle_starting(&mut self, now: Instant, from: SocketAddr, sender: MemberId) {
        if self.config.seeds.contains(&from) && self.goes_before(sender) {
            self.joining.signs.record_waiting_seed(now, from);
        }
    }

    /// Of starting members, the one with the lowest ID forms the cluster, even if they cannot communicate. Otherwise each
    /// would take the other for a running cluster, and none would serve.
    fn goes_before(&self, other: MemberId) -> bool {
        self.config.id <= other
    }

    /// Reports that flow table memory is reserved for the records that peers will transfer. See
    /// [`crate::Config::waits_for_table_memory`].
    pub fn report_table_reserved(&mut self, now: Instant) {
        if !std::mem::replace(&mut self.joining.is_table_reserved, true) {
            self.update(now);
        }
    }

    /// Reports whether a service has no usable backend only because its checks have no result yet. A joiner waits
    /// meanwhile, because it would drop that service's new flows.
    pub fn set_awaits_health_checks(&mut self, now: Instant, awaits: bool) {
        let since = awaits.then(|| self.joining.awaits_checks_since.unwrap_or(now));
        if std::mem::replace(&mut self.joining.awaits_checks_since, since) != since {
            self.update(now);
        }
    }

    /// Requests to join, or forms a cluster, if it is time. Returns true if anything changed.
    pub(super) fn advance_join(&mut self, now: Instant) -> bool {
        if self.state != MemberState::Joining
            || self.config.hold_joining
            || self.frozen.is_some()
            || self.departed
        {
            return false;
        }
        if !self.peers().any(|member| member.known && member.state != MemberState::Joining) {
            self.joining.met_active = None;
            if self.change_request.take().is_some() {
                // All active members are gone, so withdraw the join request.
                self.publish(now);
            }
        } else if self.joining.met_active.is_none() {
            self.joining.met_active = Some(now);
            self.request_push_pull();
        }
        match self.next_step(now) {
            Step::RequestJoin => self.request_join(now),
            Step::Activate => self.activate_alone(now),
            // Peers take a resuming member for active. Under a new boot number, they take over its rows.
            Step::Wait(JoinWait::OldMember { .. }) if self.is_resuming() => {
                self.supersede_boot(now, self.config.boot.saturating_add(1));
            }
            // The request would take effect by itself once the peers are ready, or have been silent for long enough.
            Step::Wait(JoinWait::OldMember { .. }) if self.change_request.is_some() => {
                self.change_request = None;
                self.publish(now);
            }
            Step::Wait(_) => return false,
        }
        true
    }

    fn next_step(&self, now: Instant) -> Step {
        if let Some(wait) = self.wait_for_old_member(now) {
            return Step::Wait(wait);
        }
        let step = match self.joining.met_active {
            Some(met) => self.step_into_cluster(now.saturating_duration_since(met)),
            None => self.step_without_cluster(now),
        };
        let awaits_checks =
            self.joining.awaits_checks_since.is_some_and(|since| now < since + HEALTH_CHECK_WAIT);
        match step {
            // A resuming member has flows, which must not wait.
            Step::RequestJoin | Step::Activate if awaits_checks && !self.is_resuming() => {
                Step::Wait(JoinWait::HealthChecks)
            }
            step => step,
        }
    }

    /// `waited` is the time since this member met the first active one.
    fn step_into_cluster(&self, waited: Duration) -> Step {
        // A resuming member's row table covers the whole cluster, so it waits to learn about all members before
        // replacing it.
        let has_heard = !self.is_resuming() || waited >= self.config.timing.gossip_interval * RESUME_ROUNDS;
        let knows_all = has_heard && self.peers().all(|member| member.known);
        let awaits_memory = self.config.waits_for_table_memory && !self.joining.is_table_reserved;
        if self.change_request.is_some() {
            Step::Wait(JoinWait::Transfers)
        } else if !knows_all && waited < METADATA_WAIT {
            Step::Wait(JoinWait::Metadata)
        } else if self.is_resuming() {
            // Peers already see this member as active. If they have removed it, they merge with it as with a partition.
            Step::Activate
        } else if awaits_memory && waited < TABLE_MEMORY_WAIT {
            Step::Wait(JoinWait::TableMemory)
        } else if self.config.metadata.catalog.is_some_and(|own| !own.has_caught_up) {
            Step::Wait(JoinWait::Catalog)
        } else {
            Step::RequestJoin
        }
    }

    fn step_without_cluster(&self, now: Instant) -> Step {
        let (waited, wait) = (now.saturating_duration_since(self.started), self.config.bootstrap_wait);
        // A resuming member goes first, because the joiners see it as active.
        let founder = self.peers().next().filter(|lowest| lowest.id < self.config.id && !self.is_resuming());
        let (successors, awaited_for) = &self.config.successors;
        let misses_successors = waited < *awaited_for
            && !self.is_resuming()
            && !self.peers().any(|member| successors.contains(&member.id));
        let sign = self.joining.signs.current(now).find(|sign| self.counts(now, sign));
        // If this member hears an active member but cannot join it, it reports that cause instead of a missing successor.
        let blames_successor = misses_successors && !sign.is_some_and(Sign::shows_active_member);
        if waited < wait {
            Step::Wait(JoinWait::Seeds)
        } else if let Some(successor) = successors.first().filter(|_| blames_successor) {
            Step::Wait(JoinWait::Successor(*successor))
        } else if let Some(sign) = sign {
            Step::Wait(JoinWait::Cluster(sign.clone()))
        } else if let Some(sign) = self
            .joining
            .signs
            .any_gossip()
            .filter(|_| self.config.has_no_services && self.peers().next().is_none())
        {
            Step::Wait(JoinWait::Cluster(sign.clone()))
        } else if waited < wait * 2 && self.peers().any(|member| !member.known) {
            // A member whose metadata is missing may be active.
            Step::Wait(JoinWait::Metadata)
        } else if let Some(founder) = founder {
            Step::Wait(JoinWait::Founder(founder.id))
        } else {
            Step::Activate
        }
    }

    /// An answer through a router is weak evidence. A static route may lead to a fellow joiner, and an anycast VIP to
    /// another cluster. It therefore counts only for a member that expects peers and has found none.
    fn counts(&self, now: Instant, sign: &Sign) -> bool {
        let expects_peers = || {
            self.config.seeds.iter().any(|seed| *seed != self.config.address)
                || !self.incompatible_peers(now).is_empty()
        };
        let has_found_none = self.peers().next().is_none() && !self.joining.signs.has_waiting_seed(now);
        !matches!(sign, Sign::Answer { is_on_link: false, .. }) || has_found_none && expects_peers()
    }

    /// The other members in the view, by ascending ID.
    fn peers(&self) -> impl Iterator<Item = &MemberView> {
        self.view.members.iter().filter(|member| member.id != self.config.id)
    }
}
