//! Keeps a service that fails open from sending clients into a cut.

use std::collections::BTreeSet;

use phalanx_config::ServiceSpec;
use phalanx_flow::{BackendId, RankedBackend};

/// Removes the backends of `lost_sites` from those that a service fails open to, if others remain. The member's own site
/// is not preferred, because its backends may be the ones that have stopped.
pub fn leave_out_lost_sites(
    usable: &mut Vec<RankedBackend>,
    service: &ServiceSpec,
    lost_sites: &BTreeSet<String>,
) {
    let at_lost_sites = service.backends.iter().filter(|backend| lost_sites.contains(&backend.site));
    let lost: BTreeSet<BackendId> = at_lost_sites.map(|backend| service.backend_id(backend)).collect();
    if usable.iter().any(|backend| !lost.contains(&backend.id)) {
        usable.retain(|backend| !lost.contains(&backend.id));
    }
}
