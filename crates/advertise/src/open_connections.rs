//! Finds out whether services that take no new connections still have open ones in this member's flow table.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use phalanx_config::ServiceSpec;
use phalanx_forwarder::{Counted, Forwarder, RowSet, ServiceKey, ServiceLookup};

use crate::Advertiser;
use crate::backend_monitor::Watched;

/// The interval between two scans. The table is scanned only while a service is watched.
const SCAN_EVERY: Duration = Duration::from_secs(1);

/// Spawns the task that reports open connections to `advertiser`. It ends with the runtime.
pub fn watch_connections(advertiser: Arc<Advertiser>, forwarder: &Arc<dyn Forwarder>) {
    // The task must not delay the forwarder's shutdown.
    let forwarder = Arc::downgrade(forwarder);
    tokio::spawn(async move {
        loop {
            phalanx_status::next_tick(SCAN_EVERY).await;
            let (watched, services) = advertiser.watched();
            if watched.is_empty() {
                continue;
            }
            let Some(forwarder) = forwarder.upgrade() else { return };
            let Ok(open) = tokio::task::spawn_blocking(move || scan(&*forwarder, &services, &watched)).await
            else {
                return;
            };
            advertiser.set_open_connections(open);
        }
    });
}

fn scan(
    forwarder: &dyn Forwarder,
    services: &[ServiceSpec],
    watched: &Watched,
) -> BTreeMap<ServiceKey, bool> {
    let mut open: BTreeMap<ServiceKey, bool> = watched.keys().map(|service| (*service, false)).collect();
    let lookup: ServiceLookup = services.iter().map(|service| (service.key(), service.last_port)).collect();
    forwarder.visit(&RowSet::All, &mut |record| {
        let Some(service) = lookup.of_flow(&record.key).map(|at| services[at].key()) else { return };
        let counts = watched.get(&service).is_some_and(|dead| !dead.contains(&record.backend));
        if counts && Counted::Established.includes(record, None) {
            open.insert(service, true);
        }
    });
    open
}
