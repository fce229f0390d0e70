//! Keeps the overrides in the state directory.

use std::sync::Arc;
use std::time::Instant;

use phalanx_catalog::Origin;
use phalanx_control::overrides::{Overrides, WireOverrides};
use phalanx_forwarder::engine::wall_ms;
use serde::{Deserialize, Serialize};

use crate::store::StateDirectory;
use crate::writer::{Store, Writer};

/// The overrides' file in the state directory.
const FILE: &str = "overrides";

/// The stored form. Deadlines are durations from `saved_at_ms`, which is a Unix time.
#[derive(Serialize, Deserialize)]
struct Stored {
    saved_at_ms: u64,
    overrides: WireOverrides,
}

/// Writes the overrides in the background.
pub struct OverrideStore(Writer<Arc<Overrides>>);

impl OverrideStore {
    /// Loads the stored overrides, and starts the task that writes them. Without a directory nothing is stored.
    ///
    /// `origin` is that of the stored catalog, and tells whose the directory is.
    pub fn start(directory: Option<Arc<StateDirectory>>, origin: Origin) -> (Self, Overrides) {
        let overrides =
            directory.as_deref().map(|directory| load(directory, origin, wall_ms())).unwrap_or_default();
        let store = Self(Writer::start(directory));
        if !overrides.is_empty() {
            // This replaces a copy that was damaged.
            store.save(Arc::new(overrides.clone()));
        }
        (store, overrides)
    }

    /// Has the overrides written.
    pub fn save(&self, overrides: Arc<Overrides>) {
        self.0.save(overrides);
    }

    /// Completes when the overrides of the last [`Self::save`] are on disk, or with the reason why they are not.
    pub fn saved(&self) -> impl Future<Output = Result<(), String>> + use<> {
        self.0.saved()
    }
}

/// Loads the overrides. The time since they were saved counts towards their deadlines.
pub(crate) fn load(directory: &StateDirectory, origin: Origin, wall_ms: u64) -> Overrides {
    let mut overrides = Overrides::default();
    let copies: Vec<Stored> = match origin {
        Origin::Own => directory.load_of_any_cluster(FILE).into_iter().map(|(stored, _)| stored).collect(),
        Origin::Unknown => directory.load(FILE),
        Origin::Foreign => Vec::new(),
    };
    for stored in copies {
        overrides.merge(Instant::now(), stored.overrides.aged(wall_ms.saturating_sub(stored.saved_at_ms)));
    }
    overrides
}

impl Store<Arc<Overrides>> for Arc<StateDirectory> {
    fn write(&mut self, overrides: &Arc<Overrides>) -> Result<(), String> {
        self.save(FILE, &Stored { saved_at_ms: wall_ms(), overrides: overrides.to_wire(Instant::now()) })
    }

    fn is_due(&self) -> bool {
        self.has_lost(FILE)
    }
}
