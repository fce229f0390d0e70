//! The `held` checker: in a settled cluster, exactly the owner and the backups store each flow, their records are
//! equal, and the owner knows that the flow is replicated.

use std::collections::BTreeMap;
use std::time::Duration;

use phalanx_control::TableRanking;
use phalanx_flow::entry::site_of;
use phalanx_flow::{FlowFlags, FlowState, Record};
use phalanx_replication::Ranking as _;

use super::backend_stickiness::{REPLICATED, record};
use super::{Checker, Findings};
use crate::schedule::Change;
use crate::world::World;
use crate::world::node::backend_number;
use crate::world::traffic::Phase;

/// Checks the placement and content of every live flow's records.
#[derive(Debug, Default)]
pub struct Held {
    /// The time at which a flow's only established record was lost, just after its handshake. A copy from its SYN is
    /// still half-open, so it expires unless the client sends again (docs/reference/limits.md, "Young connections").
    handshake_lost: BTreeMap<usize, Duration>,
}

/// Slack for a record's idle time. An owner or backup that sees no packets sends an idle query one second after 5/4 of
/// the timeout. It scans once per second, and a slow peer delays the query and the reply by up to 2 s each.
const IDLE_SLACK: Duration = Duration::from_millis(6_500);

impl Checker for Held {
    fn name(&self) -> &'static str {
        "held"
    }

    fn after_change(&mut self, world: &World, _: &Change, _: &mut Findings) {
        // With these settings, a backup must establish the half-open records of a lost member.
        if world.settings.snat || world.settings.balance.least_connections {
            return;
        }
        for (number, flow) in world.flows.iter().enumerate() {
            let is_young = flow.established.is_some_and(|at| world.now.saturating_sub(at) < REPLICATED);
            let has_only_half_open_copies = || {
                let held = records(world, number);
                !held.is_empty() && held.iter().all(|(_, record)| record.state == FlowState::HalfOpen)
            };
            if is_young && has_only_half_open_copies() {
                self.handshake_lost.insert(number, world.now);
            }
        }
    }

    fn on_settled(&mut self, world: &World, findings: &mut Findings) {
        // If no member is ranked there are no holders, and members keep the records they have.
        if world.ranked() == 0 {
            return;
        }
        let Some(table) = world
            .running()
            .find_map(|node| world.nodes[node].process.as_ref())
            .map(|process| process.control.planner().rows.current())
        else {
            return;
        };
        for (number, flow) in world.flows.iter().enumerate() {
            // Skip flows whose creation or last change may still be replicating, and flows whose backend was guessed.
            let old = flow.established.is_some_and(|at| world.now.saturating_sub(at).as_secs() >= 2);
            let replicated = world.now.saturating_sub(flow.changed) >= REPLICATED;
            // A flow has expired if no member with a running daemon has seen it within its timeout.
            let timeout =
                if flow.phase == Phase::HalfClosed { world.settings.linger } else { world.settings.idle };
            let over = world.now.saturating_sub(flow.forwarded) > timeout;
            if !flow.is_live()
                || !old
                || !replicated
                || over
                || flow.excused
                || flow.guessed
                || world.settings.cramped.is_some()
            {
                continue;
            }
            let held = records(world, number);
            // Rule 11: a flow is not lost while some member still forwards it by a record.
            let is_lost = flow.lost && world.now.saturating_sub(flow.forwarded) > REPLICATED;
            let has_expired = self.handshake_lost.get(&number).is_some_and(|at| flow.forwarded <= *at);
            if !(held.is_empty() && (is_lost || has_expired)) {
                check(world, &table, number, &held, findings);
            }
        }
    }
}

/// Returns each running member that has a record of the flow, with that record.
fn records(world: &World, flow: usize) -> Vec<(usize, Record)> {
    world.running().filter_map(|node| Some((node, record(world, node, &world.flows[flow].key)?))).collect()
}

fn check(
    world: &World,
    table: &TableRanking,
    number: usize,
    held: &[(usize, Record)],
    findings: &mut Findings,
) {
    let flow = &world.flows[number];
    // With `owner_site = "entry"`, a flow that enters at a second site has two records, each with its own holders. The
    // global owner has the one that counts.
    let global_owner = table.holders(table.row_of(&flow.key, 0))[0].and_then(|id| world.node_of(id));
    let record = held.iter().find(|(node, _)| Some(*node) == global_owner).or(held.first());
    let created_at = record.map_or(0, |(_, record)| record.created_at);
    let is_same =
        |record: &Record| world.settings.sites == 1 || site_of(record.created_at) == site_of(created_at);
    let held: Vec<(usize, Record)> = held.iter().filter(|(_, record)| is_same(record)).copied().collect();
    let held = &held[..];
    let holders: Vec<usize> = table
        .holders(table.row_of(&flow.key, created_at))
        .into_iter()
        .flatten()
        .filter_map(|id| world.node_of(id))
        .collect();
    let label = format!("flow {number} ({}) of b{:?}", flow.key, flow.backend);
    for holder in &holders {
        if !held.iter().any(|(node, _)| node == holder) {
            let names: Vec<usize> = holders.iter().map(|node| node + 1).collect();
            return findings.violate(format!("{label}: m{} of {names:?} does not hold it", holder + 1));
        }
    }
    if let Some((node, _)) = held.iter().find(|(node, _)| !holders.contains(node)) {
        return findings.violate(format!("{label}: m{} has its record but is not a holder", node + 1));
    }
    let Some((_, first)) = held.iter().find(|(node, _)| Some(node) == holders.first()) else { return };
    for (node, record) in held {
        let same = |record: &Record| (record.backend, record.created_at, record.update, record.state);
        if same(record) != same(first) {
            return findings.violate(format!("{label}: m{} has {record:?}, the owner {first:?}", node + 1));
        }
        let idle_ms = (world.settings.idle * 5 / 4 + IDLE_SLACK).as_millis();
        if u128::from(record.idle_ms) > idle_ms {
            return findings.violate(format!("{label}: m{} saw it {} ms ago", node + 1, record.idle_ms));
        }
    }
    if Some(backend_number(&first.backend)) != flow.backend {
        return findings.violate(format!("{label}: held with {:?}", first.backend));
    }
    let is_open = first.state != FlowState::HalfOpen;
    if is_open && holders.len() > 1 && !first.flags.has(FlowFlags::PROTECTED) {
        findings.violate(format!("{label}: unprotected"));
    }
}
