//! The `sticky` checker: the invariant of docs/contributing/design/decision.md holds, and no record is lost avoidably.
//!
//! With one site, a misrouted packet is a violation if a reachable holder has its record. The only exceptions are a
//! full table and an earlier loss of all holders.
//!
//! Otherwise a misrouted packet is excused only if its record was lost unavoidably. That requires a change after which
//! no running holder was reachable, and one of these conditions:
//! - Several members were lost at once.
//! - The previous fault, or the start of the connection, was too recent for a second holder to have the record.
//!
//! In chaos runs these conditions excuse no TCP connection. The exception is one that opened just as its owner was
//! lost, and is mistaken for the previous connection on its tuple.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use phalanx_flow::key::TCP;
use phalanx_flow::{FlowKey, FlowState, Record};
use phalanx_membership::MemberView;

use super::{Checker, Findings};
use crate::schedule::Change;
use crate::world::event::Packet;
use crate::world::node::backend_number;
use crate::world::traffic::Phase;
use crate::world::{PacketDecision, World};

/// The time allowed for replicating one flow in a healthy cluster.
pub(super) const REPLICATED: Duration = Duration::from_millis(500);

/// The time allowed for restoring the second holder (owner or backup) after a change: detection, confirmation and
/// transfer.
const RESTORED: Duration = Duration::from_millis(7_500);

/// The time allowed for merging after a partition: retries to down members, hellos and the join.
const MERGED: Duration = Duration::from_secs(25);

/// Checks that each connection stays on its backend.
#[derive(Debug, Default)]
pub struct Sticky {
    /// The time of the last change that may have left flows with one holder (owner or backup).
    trouble: Duration,
    /// For each flow, the members that have lost access to its record.
    lost: Vec<Option<Loss>>,
    /// The members that each member could reach before the current change.
    reach: Vec<BTreeSet<usize>>,
    /// Flows (index and `life`) that did not fit into a full flow table at the time of a change. They stay excused
    /// until they are replicated, even if that member is gone.
    overflowed: BTreeMap<usize, u32>,
    /// The start and end of the period in which a partition may hide new records from some members.
    apart: Option<(Duration, Duration)>,
    /// For each misrouted packet in flight, whether an owner or backup was reachable when it was forwarded.
    misrouted_in_flight: BTreeMap<PacketId, bool>,
    /// The backends that a member has failed to reach, each with the latest sample of that.
    unreached_at: BTreeMap<usize, Duration>,
}

/// The flow, `life`, sequence number and path of a packet.
type PacketId = (usize, u32, u32, Vec<u16>);

fn name(packet: &Packet) -> PacketId {
    (packet.flow, packet.life, packet.sequence, packet.path.clone())
}

#[derive(Clone, Debug)]
struct Loss {
    /// The affected connection on the tuple.
    life: u32,
    /// The members that cannot reach a holder (owner or backup). It is empty if no holder is left.
    by: BTreeSet<usize>,
    until: Option<Duration>,
}

/// Returns the running members that have the flow's correct record and are its owner or backup by their current row
/// table. Records transferred ahead of a change, or kept by previous holders, are not covered by the guarantee.
fn holders(world: &World, flow: usize) -> BTreeSet<usize> {
    let entry = &world.flows[flow];
    world
        .running()
        .filter(|node| {
            record(world, *node, &entry.key).is_some_and(|record| {
                Some(backend_number(&record.backend)) == entry.backend
                    && is_current_holder(world, *node, &entry.key, record.created_at)
            })
        })
        .collect()
}

/// Returns the record of a flow in the flow table of `node`.
pub(super) fn record(world: &World, node: usize, key: &FlowKey) -> Option<Record> {
    let forwarder = world.nodes[node].forwarder.as_ref()?;
    phalanx_forwarder::FlowTable::get(&**forwarder, key)
}

/// Returns true if the current row table of `node` makes it an owner or backup of the flow.
fn is_current_holder(world: &World, node: usize, key: &FlowKey, created_at: u64) -> bool {
    let process = world.nodes[node].process.as_ref();
    process.is_some_and(|process| {
        process.control.planner().rows.is_current_holder(world.nodes[node].id, key, created_at)
    })
}

/// Returns true if the full flow table of `node` rejected the flow. Such a flow is counted, and goes to the hashed
/// backend.
fn was_table_full(world: &World, node: usize, key: &FlowKey, backend: Option<usize>) -> bool {
    let Some(forwarder) = &world.nodes[node].forwarder else { return false };
    let full = phalanx_forwarder::Forwarder::counters(&**forwarder).table_full > 0;
    let (id, process) = (world.nodes[node].id, &world.nodes[node].process);
    let has_row = process
        .as_ref()
        .is_none_or(|process| process.control.planner().rows.is_holder(id, key, world.created_at_of(key)));
    let record = phalanx_forwarder::FlowTable::get(&**forwarder, key);
    // Half-open records are not replicated.
    let has_it = record.is_some_and(|record| {
        record.state != FlowState::HalfOpen && Some(backend_number(&record.backend)) == backend
    });
    full && has_row && !has_it && world.nodes[node].is_cramped()
}

/// Returns the last time the flow was forwarded by a member that could report it to the members on this packet's path.
fn last_reported_activity(world: &World, packet: &Packet) -> Duration {
    let flow = &world.flows[packet.flow];
    let told = flow.unreported.iter().filter(|(node, (life, _))| {
        let may_tell = |by: &u16| world.can_notify(**node, usize::from(*by));
        world.nodes[**node].runs() && world.nodes[**node].life() == *life && packet.path.iter().any(may_tell)
    });
    told.map(|(_, (_, at))| *at).fold(flow.forwarded, Duration::max)
}

/// Returns the members that each member can reach, including itself. A paused member gets the set it would have if it
/// ran.
///
/// After a partition (`apart`), a peer counts only once it is admitted, because no packets are handed to it before
/// that.
fn reach(world: &World, apart: bool) -> Vec<BTreeSet<usize>> {
    (0..world.nodes.len())
        .map(|from| {
            let Some(process) = &world.nodes[from].process else { return BTreeSet::new() };
            let knows = |to: &usize| {
                let known = process.last_view.get(world.nodes[*to].id);
                !apart || known.is_some_and(MemberView::is_in_force)
            };
            world.running().filter(|to| world.linked(from, *to) && knows(to)).chain([from]).collect()
        })
        .collect()
}

/// Returns true if the member that forwarded the packet could have asked a holder (owner or backup) with the record.
/// Both members' row tables must name that holder, and the two members must be linked and consider each other alive.
fn is_within_reach(world: &World, packet: &Packet) -> bool {
    let considers_alive = |node: usize, other: usize| {
        let view = world.nodes[node].process.as_ref().map(|process| &process.last_view);
        view.and_then(|view| view.get(world.nodes[other].id))
            .is_some_and(|it| it.is_in_force() && !it.is_unresponsive())
    };
    let Some(last) = packet.path.last().copied().map(usize::from) else { return false };
    let is_reached = |holder: usize| {
        world.linked(last, holder) && considers_alive(last, holder) && considers_alive(holder, last)
    };
    let Some(process) = &world.nodes[last].process else { return false };
    let key = &world.flows[packet.flow].key;
    let is_holder =
        |holder: &usize| process.control.planner().rows.is_current_holder(world.nodes[*holder].id, key, 0);
    holders(world, packet.flow).into_iter().filter(is_holder).any(is_reached)
}

/// Returns true if the only member with the connection's record was lost before replicating it, and the packet followed
/// the record of the tuple's previous connection (docs/reference/limits.md).
fn is_mistaken_for_previous_connection(world: &World, packet: &Packet) -> bool {
    let flow = &world.flows[packet.flow];
    let knows = |node| {
        record(world, node, &flow.key)
            .is_some_and(|record| Some(backend_number(&record.backend)) == flow.backend)
    };
    let is_loss = |change: &Change| {
        matches!(
            change,
            Change::Crash(_) | Change::CrashDaemon(_) | Change::Stall(..) | Change::StallDaemon(..)
        )
    };
    let opened = flow.established.unwrap_or(world.now);
    let was_new =
        world.schedule.iter().any(|(at, change)| is_loss(change) && at.abs_diff(opened) <= REPLICATED);
    was_new && flow.life > 0 && !flow.guessed && !world.running().any(knows)
}

fn is_trouble(change: &Change) -> bool {
    !matches!(
        change,
        Change::Rehash | Change::Burst(_) | Change::Arrivals(..) | Change::Crowd(..) | Change::StraySyns
    )
}

impl Sticky {
    fn were_apart(&self, world: &World) -> bool {
        self.apart.is_some_and(|(_, until)| until >= world.now)
    }

    /// Excuses a connection in its handshake, because a member that just became unreachable may have its only record.
    fn note_opening(&mut self, world: &World, flow: usize, after: &[BTreeSet<usize>]) {
        let lost_some =
            |node: &usize| self.reach.get(*node).is_some_and(|before| !before.is_subset(&after[*node]));
        let by: BTreeSet<usize> =
            (0..after.len()).filter(|node| !after[*node].is_empty()).filter(lost_some).collect();
        if !by.is_empty() {
            let until = Some(world.now + MERGED * world.settings.slowness());
            self.lost[flow] = Some(Loss { life: world.flows[flow].life, by, until });
        }
    }

    fn note_overflowed(&mut self, world: &World) {
        for (number, flow) in world.flows.iter().enumerate().filter(|(_, flow)| flow.backend.is_some()) {
            if (0..world.nodes.len()).any(|node| was_table_full(world, node, &flow.key, flow.backend)) {
                self.overflowed.insert(number, flow.life);
            } else {
                // A half-open record expires soon, so it does not count as a copy.
                let held = holders(world, number);
                let open = held.iter().filter(|node| {
                    let record = record(world, **node, &flow.key);
                    record.is_some_and(|record| record.state != FlowState::HalfOpen)
                });
                if open.count() > 1 {
                    self.overflowed.remove(&number);
                }
            }
        }
    }

    /// Returns true if the connection was opened during a partition, and a member without its record forwarded the
    /// packet.
    fn is_hidden_by_partition(&self, world: &World, packet: &Packet) -> bool {
        let Some((since, until)) = self.apart else { return false };
        let held = holders(world, packet.flow);
        // The handshake may not have completed at the backend yet.
        let opened = world.flows[packet.flow].established.unwrap_or(world.now);
        opened + REPLICATED >= since
            && until >= world.now
            && packet.path.last().is_some_and(|node| !held.contains(&usize::from(*node)))
    }
}

impl Checker for Sticky {
    fn name(&self) -> &'static str {
        "sticky"
    }

    fn on_decision(&mut self, world: &World, decided: &PacketDecision<'_>, _: &mut Findings) {
        let PacketDecision { packet, backend, .. } = *decided;
        if backend.zip(world.flows[packet.flow].backend).is_some_and(|(to, own)| to != own) {
            self.misrouted_in_flight.insert(name(packet), is_within_reach(world, packet));
        }
    }

    fn before_change(&mut self, world: &World, _: &Change, _: &mut Findings) {
        self.reach = reach(world, self.were_apart(world));
        if world.settings.cramped.is_some() {
            self.note_overflowed(world);
        }
    }

    fn after_change(&mut self, world: &World, change: &Change, findings: &mut Findings) {
        let after = reach(world, self.were_apart(world));
        self.lost.resize(world.flows.len(), None);
        let calm = world.now.saturating_sub(self.trouble) >= RESTORED * world.settings.slowness()
            && !world.has_active_fault();
        for flow in 0..world.flows.len() {
            let entry = &world.flows[flow];
            if entry.backend.is_none() && entry.phase == Phase::Opening {
                self.note_opening(world, flow, &after);
            }
            if entry.backend.is_none() || entry.broken {
                continue;
            }
            let held = holders(world, flow);
            let replicated = entry.established.is_some_and(|at| world.now.saturating_sub(at) >= REPLICATED);
            let mut by = BTreeSet::new();
            for (node, reached) in after.iter().enumerate() {
                if reached.is_empty() || !held.is_disjoint(reached) {
                    continue;
                }
                let gone = self.reach.get(node).map_or(0, |before| before.difference(reached).count());
                let inexcusable = calm && replicated && gone <= 1 && world.settings.cramped.is_none();
                if !inexcusable {
                    by.insert(node);
                }
            }
            if held.is_empty() && after.iter().all(|reached| reached.is_empty() || !by.is_empty()) {
                self.lost[flow] = Some(Loss { life: entry.life, by: BTreeSet::new(), until: None });
                findings.lost.push(flow);
            } else if !by.is_empty() {
                let until = Some(world.now + MERGED * world.settings.slowness());
                match &mut self.lost[flow] {
                    Some(loss) if loss.life == entry.life => {
                        if loss.until.is_some() {
                            loss.by.extend(by);
                            loss.until = until;
                        }
                    }
                    none => *none = Some(Loss { life: entry.life, by, until }),
                }
            }
        }
        if is_trouble(change) {
            self.trouble = world.now + change.length();
        }
    }

    fn on_sample(&mut self, world: &World, _: &mut Findings) {
        self.unreached_at.extend(unreached(world).map(|backend| (backend, world.now)));
        // `all_linked` is expensive, and can be false only during a fault.
        if world.has_active_fault() && !world.all_linked() {
            let since =
                self.apart.filter(|(_, until)| *until >= world.now).map_or(world.now, |(since, _)| since);
            self.apart = Some((since, world.now + MERGED * world.settings.slowness()));
        }
        // A record that one side cannot reach stays excused for as long as the fault lasts.
        if world.has_active_fault() {
            let until = world.now + MERGED * world.settings.slowness();
            for loss in self.lost.iter_mut().flatten() {
                if loss.until.is_some_and(|known| known > world.now) {
                    loss.until = Some(until);
                }
            }
        }
    }

    fn on_misrouted(&mut self, world: &World, packet: &Packet, backend: usize, findings: &mut Findings) {
        let flow = &world.flows[packet.flow];
        // A retransmitted SYN may reach two backends. The client uses the first reply.
        if flow.established.is_none() && flow.asked.len() > 1 && flow.asked.contains(&backend) {
            return findings.excused.push(packet.flow);
        }
        // A member moves the UDP flows of a backend that fails its own checks, without a vote.
        let was_unreached = |own: usize| {
            unreached(world).any(|other| other == own)
                || self
                    .unreached_at
                    .get(&own)
                    .is_some_and(|at| *at + Duration::from_secs(1) >= flow.forwarded)
        };
        if flow.key.protocol != TCP && flow.backend.is_some_and(was_unreached) {
            return findings.excused.push(packet.flow);
        }
        let excused = self.lost.get(packet.flow).and_then(Option::as_ref).is_some_and(|loss| {
            let now = loss.until.is_none_or(|until| until >= world.now);
            let here = loss.by.is_empty()
                || packet.path.iter().any(|node| {
                    let node = usize::from(*node);
                    loss.by.contains(&node) || loss.by.iter().any(|other| world.linked(node, *other))
                });
            loss.life == packet.life && now && here
        });
        if world.settings.chaos.is_some() && is_mistaken_for_previous_connection(world, packet) {
            return findings.excused.push(packet.flow);
        }
        // A flow has expired if no member has seen a packet within its timeout.
        let life = match flow.phase {
            // The client has sent its ACK, but no member has seen it yet.
            Phase::Open if flow.established.is_none() => world.settings.half_open,
            Phase::HalfClosed | Phase::Closing => world.settings.linger,
            // A full table evicts dormant records without counting them as refused.
            _ if flow.key.protocol == TCP && world.settings.cramped.is_none() => {
                world.settings.idle + world.settings.dormant()
            }
            _ => world.settings.idle,
        };
        let over = world.now.saturating_sub(last_reported_activity(world, packet)) > life;
        let table_full = self.overflowed.get(&packet.flow) == Some(&packet.life)
            || (0..world.nodes.len()).any(|node| was_table_full(world, node, &flow.key, flow.backend));
        let was_within_reach = self
            .misrouted_in_flight
            .get(&name(packet))
            .copied()
            .unwrap_or_else(|| is_within_reach(world, packet));
        // If several sites have faults at once, the hop limit may not allow asking all of them.
        let is_promised = world.settings.chaos.is_some() && flow.key.protocol == TCP
            || world.settings.sites == 1 && !flow.lost && !flow.excused && was_within_reach;
        if table_full || !is_promised && (excused || over || self.is_hidden_by_partition(world, packet)) {
            return findings.excused.push(packet.flow);
        }
        let held: Vec<usize> = holders(world, packet.flow).into_iter().map(|node| node + 1).collect();
        let path: Vec<u16> = packet.path.iter().map(|node| node + 1).collect();
        findings.violate(format!(
            "flow {} ({}) of b{:?} reached b{backend} via {path:?} ({:?}); held by {held:?}; last forwarded at {:?}",
            packet.flow, flow.key, flow.backend, packet.kind, flow.forwarded
        ));
    }
}

/// Iterates over the backends to which some member's own path is broken.
fn unreached(world: &World) -> impl Iterator<Item = usize> {
    world.nodes.iter().flat_map(|node| node.unreachable.iter().copied())
}
