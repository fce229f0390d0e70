//! Looks a flow up in the row and backend tables, for `phalanx explain`.

use phalanx_admin::Ranked;
use phalanx_config::{ClusterConfig, OwnerSite, ServiceSpec};
use phalanx_control::Control;
use phalanx_flow::entry::SITES;
use phalanx_flow::member::Liveness;
use phalanx_flow::{FlowKey, MemberId, flow_hash};
use phalanx_forwarder::BackendKey;
use phalanx_replication::Ranking as _;

use crate::daemon::operator_request::{FlowFacts, liveness_name};

impl FlowFacts {
    /// Looks the flow up in the current tables.
    pub(super) fn of(
        core: &Control,
        cluster: &ClusterConfig,
        services: &[ServiceSpec],
        key: &FlowKey,
    ) -> Self {
        let planner = core.planner();
        let table = planner.rows.current();
        let created_at = core.created_at_of(key);
        let row = table.row_of(key, created_at);
        let [owner, backup, second_backup] = table.holders(row);
        let liveness = |id: MemberId| core.view().get(id).map_or(Liveness::Down, |member| member.liveness);
        let ranked = table.table.members();
        let ranking = table
            .table
            .full_ranking(row)
            .into_iter()
            .map(|(id, score)| Ranked {
                member: id.0,
                score: score.to_string(),
                weight: ranked.iter().find(|member| member.id == id).map_or(0, |member| member.weight),
                liveness: liveness_name(liveness(id)).to_owned(),
                site: core
                    .view()
                    .get(id)
                    .map(|member| member.metadata.site.clone())
                    .filter(|site| !site.is_empty()),
            })
            .collect();
        let consistent = planner.hashed_backend(key);
        Self {
            hash: flow_hash(cluster.hash_seed, key),
            row,
            site: entry_site(cluster, row),
            ranking,
            owner,
            backup,
            second_backup,
            slot: consistent.as_ref().map(|_| u32::from(planner.slot(key))),
            service: consistent.map(|(service, _)| services[service].name.clone()),
            consistent: consistent.and_then(|(_, backend)| backend).map(|backend| BackendKey::of(&backend)),
            pinned_for: core
                .pin_of(key)
                .map(|pin| pin.until.saturating_duration_since(std::time::Instant::now())),
            previous_owner: planner.rows.asked().and_then(|table| table.holders(row)[0]),
        }
    }
}

/// Returns the entry site of a row's connections, if `owner_site = "entry"`.
fn entry_site(cluster: &ClusterConfig, row: u32) -> Option<String> {
    let index = ((row & SITES) as usize).checked_sub(1).filter(|_| cluster.owner_site == OwnerSite::Entry)?;
    cluster.sites.get(index).cloned()
}
