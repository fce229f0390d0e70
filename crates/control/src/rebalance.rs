//! Decides which flows `phalanx rebalance` evicts (docs/contributing/design/balance.md).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Instant;

use phalanx_flow::{MemberId, Record};
use phalanx_forwarder::{BackendKey, Counted, Forwarder, RowSet, ServiceKey};
use phalanx_replication::Ranking as _;
use serde::{Deserialize, Serialize};

use crate::{Recoveries, TableRanking};

/// The flows that are worth evicting, which depends on where they go afterwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Victims {
    /// Those beyond each backend's share. Their clients reconnect to the emptiest backends.
    Surplus,
    /// Those that are not on their hashed backend, which is where they go.
    Misplaced,
}

/// The flows of one backend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Load {
    /// The active flows.
    pub active: u64,
    /// Those of them that are not on their hashed backend.
    pub misplaced: u64,
}

/// The flows that one member owns.
pub type Loads = BTreeMap<BackendKey, Load>;

/// The numbers of flows that one member evicts.
pub type Quotas = BTreeMap<BackendKey, u64>;

/// One usable backend in a [`EvictionPlan`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlannedBackend {
    /// The backend.
    pub backend: BackendKey,
    /// Its active flows in the whole cluster.
    pub active: u64,
    /// The flows that it would have if they were spread by weight.
    pub share: u64,
    /// The flows to evict.
    pub evicts: u64,
}

/// The flows to evict.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EvictionPlan {
    /// The flows that it considers.
    pub victims: Victims,
    /// The usable backends, in the order of `weights`.
    pub backends: Vec<PlannedBackend>,
    /// The part of each member, in the order of `members`.
    pub quotas: Vec<Quotas>,
}

impl EvictionPlan {
    /// Plans a rebalance among the backends in `weights`. Flows on other backends are a drain's business.
    pub fn new(victims: Victims, weights: &[(BackendKey, u32)], members: &[Loads]) -> Self {
        let load = |member: &Loads, backend: &BackendKey| member.get(backend).copied().unwrap_or_default();
        let evictable = |load: Load| if victims == Victims::Surplus { load.active } else { load.misplaced };
        let sum =
            |backend, of: &dyn Fn(Load) -> u64| members.iter().map(|member| of(load(member, backend))).sum();
        let active: Vec<u64> = weights.iter().map(|(backend, _)| sum(backend, &|load| load.active)).collect();
        let shares = shares(weights, &active);
        // Small differences are not worth an eviction. Connections come and go, and least connections itself leaves a
        // difference of one for each member.
        let noise = |share: u64| (members.len() as u64).clamp(share / 20, share / 10);
        let is_even =
            active.iter().zip(&shares).all(|(active, share)| active.abs_diff(*share) <= noise(*share));
        let mut quotas = vec![Quotas::new(); members.len()];
        let mut backends = Vec::new();
        for (((backend, _), active), share) in weights.iter().zip(active).zip(shares) {
            let mut candidates: u64 = sum(backend, &evictable);
            let evicts = match victims {
                Victims::Misplaced => candidates,
                Victims::Surplus if is_even => 0,
                Victims::Surplus => active.saturating_sub(share),
            };
            // Each member evicts in proportion to its flows. Dividing what is left each time makes the rounded parts
            // add up.
            let mut left = evicts;
            for (member, quotas) in members.iter().zip(&mut quotas) {
                let own = evictable(load(member, backend));
                let part = (left * own + candidates / 2).checked_div(candidates).unwrap_or(0);
                quotas.extend((part > 0).then_some((*backend, part)));
                left -= part;
                candidates -= own;
            }
            backends.push(PlannedBackend { backend: *backend, active, share, evicts });
        }
        Self { victims, backends, quotas }
    }

    /// The number of flows to evict.
    pub fn evicts(&self) -> u64 {
        self.backends.iter().map(|backend| backend.evicts).sum()
    }
}

/// Divides the total of `active` flows by weight. The remainder of the division stays on the fullest backends.
fn shares(weights: &[(BackendKey, u32)], active: &[u64]) -> Vec<u64> {
    let total: u64 = active.iter().sum();
    let all_weights = weights.iter().map(|(_, weight)| u64::from(*weight)).sum::<u64>().max(1);
    let mut shares: Vec<u64> =
        weights.iter().map(|(_, weight)| total * u64::from(*weight) / all_weights).collect();
    let mut fullest: Vec<usize> = (0..shares.len()).collect();
    fullest.sort_by_key(|at| Reverse(active[*at].saturating_sub(shares[*at])));
    for at in fullest.into_iter().take((total - shares.iter().sum::<u64>()) as usize) {
        shares[at] += 1;
    }
    shares
}

/// The active flows of one service that a member owns, each with whether it is misplaced.
#[derive(Debug)]
pub struct OwnedFlows(Vec<(Record, bool)>);

impl OwnedFlows {
    /// Scans the whole flow table, so the control task must not call this.
    pub fn scan(
        forwarder: &dyn Forwarder,
        table: &TableRanking,
        local: MemberId,
        service: ServiceKey,
        recoveries: &Recoveries,
        now: Instant,
    ) -> Self {
        let compiled = forwarder.read(&phalanx_flow::FlowKey::NONE).plan;
        let mut flows = Vec::new();
        forwarder.visit(&RowSet::All, &mut |record| {
            let Some(own) = compiled.service_of(&record.key).filter(|own| own.key() == service) else {
                return;
            };
            let is_owner = table.holders(table.row_of(&record.key, record.created_at))[0] == Some(local);
            let since_recovery =
                recoveries.get(&(service, record.backend)).map(|at| now.saturating_duration_since(*at));
            if is_owner && Counted::Movable.includes(record, since_recovery) {
                let hashed = compiled.backend(own.slots.get(own.slot(compiled.plan.seed, &record.key)));
                flows.push((*record, hashed.is_some_and(|hashed| hashed.id != record.backend)));
            }
        });
        Self(flows)
    }

    /// Counts the flows of each backend.
    pub fn loads(&self) -> Loads {
        let mut loads = Loads::new();
        for (record, is_misplaced) in &self.0 {
            let load = loads.entry(BackendKey::of(&record.backend)).or_default();
            load.active += 1;
            load.misplaced += u64::from(*is_misplaced);
        }
        loads
    }

    /// Selects the flows to evict. The idlest come first, because they are the least likely to have a request under way.
    pub fn select(mut self, victims: Victims, mut quotas: Quotas) -> Vec<Record> {
        self.0.retain(|(_, is_misplaced)| *is_misplaced || victims == Victims::Surplus);
        self.0.sort_unstable_by_key(|(record, _)| (Reverse(record.idle_ms), record.key));
        let fits = |record: &Record| {
            let Some(quota @ 1..) = quotas.get_mut(&BackendKey::of(&record.backend)) else { return false };
            *quota -= 1;
            true
        };
        self.0.into_iter().map(|(record, _)| record).filter(fits).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;

    fn key(number: usize) -> BackendKey {
        IpAddr::from([10, 0, 0, number as u8]).into()
    }

    /// Plans with these active flows of each member. A quarter of them is misplaced.
    fn plan(victims: Victims, weights: &[u32], members: &[&[u64]]) -> EvictionPlan {
        let weights: Vec<_> =
            weights.iter().enumerate().map(|(number, weight)| (key(number), *weight)).collect();
        let load =
            |(number, active): (usize, &u64)| (key(number), Load { active: *active, misplaced: active / 4 });
        let members: Vec<Loads> =
            members.iter().map(|own| own.iter().enumerate().map(load).collect()).collect();
        EvictionPlan::new(victims, &weights, &members)
    }

    #[test]
    fn only_the_surplus_of_an_uneven_service_is_evicted() {
        for (victims, weights, active, expected) in [
            (Victims::Surplus, &[1, 1, 1, 1][..], &[88, 78, 34, 0][..], &[38, 28, 0, 0][..]),
            (Victims::Surplus, &[3, 1], &[50, 50], &[0, 25]),
            (Victims::Surplus, &[1, 1, 1, 1], &[2, 2, 2, 0], &[0, 0, 1, 0]),
            (Victims::Surplus, &[1, 1, 1, 1], &[1, 2, 1, 2], &[0, 0, 0, 0]),
            (Victims::Surplus, &[1, 1], &[104, 96], &[0, 0]),
            (Victims::Surplus, &[1, 1], &[10, 10, 500], &[0, 0]),
            (Victims::Surplus, &[], &[10], &[]),
            (Victims::Misplaced, &[1, 1], &[40, 0], &[10, 0]),
        ] {
            let evicts: Vec<u64> =
                plan(victims, weights, &[active]).backends.iter().map(|one| one.evicts).collect();
            assert_eq!(evicts, expected, "{active:?}");
        }
    }

    #[test]
    fn one_connection_for_each_member_is_no_imbalance() {
        let members: [&[u64]; 3] = [&[11, 11, 10, 9], &[11, 10, 10, 9], &[10, 10, 10, 9]];
        assert_eq!(plan(Victims::Surplus, &[1; 4], &members).evicts(), 0);
        assert_eq!(plan(Victims::Surplus, &[1; 4], &[&[32, 31, 30, 27]]).evicts(), 3);
    }

    #[test]
    fn members_evict_in_proportion_to_their_flows() {
        let plan = plan(Victims::Surplus, &[1, 1], &[&[60, 0], &[], &[39, 0], &[1, 0]]);
        let parts: Vec<_> = plan.quotas.iter().map(|quotas| quotas.get(&key(0)).copied()).collect();
        assert_eq!(parts, [Some(30), None, Some(20), None]);
    }
}
