//! Counts what became of a member's connections after it failed or left, for the summary event.
//!
//! Each remaining member notices the [`Departure`] in its views, and scans its flow table [`SETTLE_TIME`] later. It then
//! asks the others for their [`FailoverShare`], so that each of them stores the whole summary.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::{Duration, Instant};

use phalanx_admin::{ChangeLevel, Event, EventKind, EventSummary, Subject, rough_duration};
use phalanx_flow::entry::TIMESTAMP_MS_BITS;
use phalanx_flow::member::Liveness;
use phalanx_flow::{FlowFlags, FlowSeed, FlowState, MemberId, Record, flow_hash};
use phalanx_forwarder::Counted;
use phalanx_membership::{MemberState, View};
use serde::{Deserialize, Serialize};

use crate::history::event;
use crate::named;

#[cfg(test)]
pub(crate) mod tests;

/// The time in which stalled clients have retransmitted. The record of an unconfirmed guess lasts longer, by default.
pub const SETTLE_TIME: Duration = Duration::from_secs(5);

/// The time in which the clients of lost records with source NAT have been reset. Members first confirm the loss, and
/// Linux then retransmits 12.6 s after its first attempt.
pub const RESETS_WITHIN: Duration = Duration::from_secs(15);

/// A client that still sends this long after a guess has not received a RST from a nearby backend. It is below the 0.1 s
/// after which the member where packets enter caches the flow, and the holder sees no more of them.
const CONFIRMED_AFTER_MS: u64 = 80;

/// The most guesses that a member lists, in about 500 kB. It only counts further ones.
const MAX_LISTED: usize = 50_000;

/// The seed of the hash by which members list their guesses. It is part of the wire format.
const LISTING_SEED: FlowSeed = FlowSeed([0x243f_6a88_85a3_08d3, 0x1319_8a2e_0370_7344]);

/// A member whose rows have just passed to other members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Departure {
    /// The member.
    pub member: MemberId,
    /// It has handed over its records.
    pub is_graceful: bool,
}

/// What a view change means for the history.
#[derive(Debug, PartialEq, Eq)]
pub enum ViewTransition {
    /// A summary is due after [`SETTLE_TIME`].
    Departure(Departure),
    /// A member that was confirmed down has returned with its flow table, after this time.
    Return(MemberId, Duration),
}

/// Finds departures and returns in a member's views.
#[derive(Debug, Default)]
pub struct Departures {
    /// The latest departure of each member that has not returned: its boot, and the time.
    absent: BTreeMap<MemberId, (u64, Instant)>,
}

/// What one member has counted. The order of the fields is the wire format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverShare {
    /// The time since the departed member last answered this one, if it ever did.
    pub heard_ago_ms: Option<u64>,
    /// The time since this member began to serve the departed member's rows.
    pub resumed_ago_ms: u64,
    continued: u64,
    /// The hash of each guessed flow, and whether its client fell silent. Any member on a packet's route may guess, and
    /// only the one that forwards the flow sees its later packets, so the members' lists overlap and may differ.
    guesses: Vec<(u64, bool)>,
    /// The guesses that were not listed, and the connections that may have broken and are not listed.
    unlisted: (u64, u64),
}

impl Departures {
    /// Compares two successive views of member `local`.
    pub fn handle_view(
        &mut self,
        now: Instant,
        local: MemberId,
        before: &View,
        after: &View,
    ) -> Vec<ViewTransition> {
        let mut transitions = Vec::new();
        for member in after.members.iter().filter(|member| member.liveness == Liveness::Alive) {
            let was_removed = before.get(member.id).is_none();
            if let Some((boot, since)) = self.absent.remove(&member.id)
                && was_removed
                && boot == member.boot
            {
                transitions.push(ViewTransition::Return(member.id, now - since));
            }
        }
        if !after.get(local).is_some_and(|own| own.is_in_force()) {
            return transitions;
        }
        let owners = before.ranked().map(|(member, _)| member);
        for member in owners.filter(|member| member.id != local && member.liveness == Liveness::Alive) {
            let current = after.get(member.id).filter(|current| current.boot == member.boot);
            let is_graceful = match current {
                Some(current) => current.state == MemberState::Leaving,
                None => member.pending_weight().is_none(),
            };
            if is_graceful || current.is_none_or(|current| current.liveness != Liveness::Alive) {
                transitions.push(ViewTransition::Departure(Departure { member: member.id, is_graceful }));
                self.absent.extend((!is_graceful).then_some((member.id, (member.boot, now))));
            }
        }
        transitions
    }
}

impl FailoverShare {
    /// Counts a record from a row of the departed member. `resumed` and `now` are creation timestamps. Of the members
    /// that may have the record, exactly one `is_responsible`.
    ///
    /// A sole survivor has restarted the idle timers of ended flows, so it cannot tell when they ended.
    pub fn add(
        &mut self,
        record: &Record,
        is_responsible: bool,
        is_sole_survivor: bool,
        resumed: u64,
        now: u64,
    ) {
        let [created_ms, resumed_ms, now_ms] =
            [record.created_at, resumed, now].map(|at| at >> TIMESTAMP_MS_BITS);
        let last_packet_ms = now_ms.saturating_sub(record.idle_ms.into());
        // Another member may have noticed the failure a moment earlier.
        let is_new_guess = record.flags.has(FlowFlags::RECOVERED) && created_ms + 1000 >= resumed_ms;
        if is_new_guess {
            let is_silent = record.state.is_live() && last_packet_ms < created_ms + CONFIRMED_AFTER_MS;
            if self.guesses.len() < MAX_LISTED {
                self.guesses.push((flow_hash(LISTING_SEED, &record.key), is_silent));
            } else if is_responsible {
                self.unlisted = (self.unlisted.0 + 1, self.unlisted.1 + u64::from(is_silent));
            }
        } else if is_responsible && created_ms < resumed_ms {
            let has_ended_since =
                !is_sole_survivor && !record.state.is_live() && last_packet_ms >= resumed_ms;
            self.continued += u64::from(Counted::Established.includes(record, None) || has_ended_since);
        }
    }

    /// Counts a record whose server was on the failed member, if the connection was open then.
    pub fn add_of_lost_server(&mut self, record: &Record, resumed: u64, now: u64) {
        let last_packet_ms = (now >> TIMESTAMP_MS_BITS).saturating_sub(record.idle_ms.into());
        let was_reset_since =
            record.state == FlowState::Reset && last_packet_ms >= resumed >> TIMESTAMP_MS_BITS;
        if record.created_at < resumed && (record.state == FlowState::Established || was_reset_since) {
            self.add_broken(1);
        }
    }

    /// Counts connections that have broken, and that no other member counts.
    pub const fn add_broken(&mut self, count: usize) {
        self.unlisted.1 += count as u64;
    }
}

impl Departure {
    /// Creates the summary event from the members' shares. The members in `missing` sent none. A member that
    /// `is_back` may only have been suspected.
    pub fn summary(self, shares: &[FailoverShare], missing: Vec<u32>, is_back: bool) -> Event {
        let sum = |count: fn(&FailoverShare) -> u64| shares.iter().map(count).fold(0, u64::saturating_add);
        let mut guesses: BTreeMap<u64, bool> = BTreeMap::new();
        for (flow, is_silent) in shares.iter().flat_map(|share| &share.guesses) {
            *guesses.entry(*flow).or_insert(true) &= is_silent;
        }
        let silent = guesses.values().filter(|is_silent| **is_silent).count();
        let continued = sum(|share| share.continued);
        let hashed = sum(|share| share.unlisted.0).saturating_add(guesses.len() as u64);
        let broken = sum(|share| share.unlisted.1).saturating_add(silent as u64);
        let resumed_ago_ms = shares.iter().map(|share| share.resumed_ago_ms).min().unwrap_or_default();
        let heard_ago_ms =
            shares.iter().filter_map(|share| share.heard_ago_ms).min().filter(|_| !self.is_graceful);
        let duration_ms = heard_ago_ms.map(|heard| heard.saturating_sub(resumed_ago_ms));
        let member = self.member;
        let failed = if is_back { "briefly did not respond" } else { "failed" };
        let mut text = match duration_ms {
            _ if self.is_graceful => format!("member {member} left", member = named(member)),
            Some(ms) => format!(
                "member {member} {failed}, and other members took over after {:.1} s",
                ms as f64 / 1000.0,
                member = named(member)
            ),
            None => format!("member {member} {failed}, and other members took over", member = named(member)),
        };
        let _ = write!(
            text,
            "; {continued} of its connections continued from their backup, {hashed} depended on the hash, and {broken} may \
             have broken"
        );
        for id in &missing {
            let _ = write!(text, "; the counts of member {id} are missing", id = named(id));
        }
        let (kind, level) = match (self.is_graceful, broken) {
            (true, 0) => (EventKind::Leave, ChangeLevel::Info),
            (true, _) => (EventKind::Leave, ChangeLevel::Warning),
            (false, _) => (EventKind::Failover, ChangeLevel::Warning),
        };
        let event = event(kind, level, &text);
        let summary = EventSummary {
            began_ms: event.at_ms.saturating_sub(heard_ago_ms.unwrap_or(resumed_ago_ms)),
            duration_ms,
            continued: Some(continued),
            hashed: Some(hashed),
            may_have_broken: Some(broken),
            connections: None,
            missing,
        };
        Event { subject: Subject::member(member.0), summary: Some(summary), ..event }
    }
}

/// Creates the summary event of a [`ViewTransition::Return`].
pub fn partition_summary(member: MemberId, duration: Duration) -> Event {
    let duration_ms = duration.as_millis() as u64;
    let text = format!(
        "member {member} is reachable again after {}; it has kept its flow table, which suggests a partition, a stall, \
         or a restart with pinned BPF tables",
        rough_duration(duration_ms),
        member = named(member)
    );
    let event = event(EventKind::Partition, ChangeLevel::Warning, &text);
    let began_ms = event.at_ms.saturating_sub(duration_ms);
    let summary = EventSummary { began_ms, duration_ms: Some(duration_ms), ..EventSummary::default() };
    Event { subject: Subject::member(member.0), summary: Some(summary), ..event }
}
