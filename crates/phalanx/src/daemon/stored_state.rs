//! Loads what the state directory has, so that a member's first forwarding plan already includes it.

use std::sync::Arc;

use phalanx_config::Config;
use phalanx_control::overrides::Overrides;
use phalanx_services::{
    CatalogDriver, CatalogHandle, EventStore, KubernetesServices, OverrideStore, StateDirectory,
};
use phalanx_status::Problems;

/// The stored catalog, overrides and events, with the parts that keep them stored.
pub(super) struct StoredState {
    pub(super) problems: Problems,
    pub(super) directory: Option<Arc<StateDirectory>>,
    pub(super) catalog: CatalogHandle,
    pub(super) catalog_driver: CatalogDriver,
    pub(super) overrides: Overrides,
    pub(super) override_store: OverrideStore,
    pub(super) event_store: Option<EventStore>,
    /// The Kubernetes services that the member starts with.
    pub(super) kubernetes: Arc<KubernetesServices>,
}

impl StoredState {
    pub(super) fn load(
        file: &Config,
        directory: Option<Arc<StateDirectory>>,
        problems: Problems,
    ) -> std::io::Result<Self> {
        let events =
            directory.clone().map(|directory| EventStore::start(directory, problems.history().clone()));
        let event_store = events.transpose()?;
        let (catalog_driver, catalog) = CatalogDriver::load(file, directory.clone(), problems.clone());
        let (override_store, overrides) = OverrideStore::start(directory.clone(), catalog_driver.origin());
        Ok(Self {
            problems,
            directory,
            catalog,
            catalog_driver,
            overrides,
            override_store,
            event_store,
            kubernetes: Arc::default(),
        })
    }
}
