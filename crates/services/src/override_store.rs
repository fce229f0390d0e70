//! Keeps the overrides in the state directory.

use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_catalog::Origin;
use phalanx_control::overrides::{Overrides, WireOverrides};
use phalanx_forwarder::engine::wall_ms;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::store::StateDirectory;

/// The overrides' file in the state directory.
const FILE: &str = "overrides";

/// The interval at which a failed write is repeated.
const RETRY_EVERY: Duration = Duration::from_secs(5);

/// The stored form. Deadlines are durations from `saved_at_ms`, which is a Unix time.
#[derive(Serialize, Deserialize)]
struct Stored {
    saved_at_ms: u64,
    overrides: WireOverrides,
}

/// Writes the overrides in the background. Changes that arrive during a write share the next one.
pub struct OverrideStore {
    /// The latest overrides, with the number of calls of [`Self::save`].
    wanted: watch::Sender<(u64, Arc<Overrides>)>,
    /// The number of calls that the last write included, and its result.
    written: watch::Receiver<(u64, Result<(), String>)>,
}

impl OverrideStore {
    /// Loads the stored overrides, and starts the task that writes them. Without a directory nothing is stored.
    ///
    /// `origin` is that of the stored catalog, and tells whose the directory is.
    pub fn start(directory: Option<Arc<StateDirectory>>, origin: Origin) -> (Self, Overrides) {
        let overrides =
            directory.as_deref().map(|directory| load(directory, origin, wall_ms())).unwrap_or_default();
        let (wanted, latest) = watch::channel((0, Arc::default()));
        let (results, written) = watch::channel((0, Ok(())));
        if let Some(directory) = directory {
            tokio::spawn(write_latest(directory, latest, results));
        }
        let store = Self { wanted, written };
        if !overrides.is_empty() {
            // This replaces a copy that was damaged.
            store.save(Arc::new(overrides.clone()));
        }
        (store, overrides)
    }

    /// Has the overrides written.
    pub fn save(&self, overrides: Arc<Overrides>) {
        self.wanted.send_modify(|wanted| *wanted = (wanted.0 + 1, overrides));
    }

    /// Completes when the overrides of the last [`Self::save`] are on disk, or with the reason why they are not.
    pub fn saved(&self) -> impl Future<Output = Result<(), String>> + use<> {
        let (mut written, wanted) = (self.written.clone(), self.wanted.borrow().0);
        async move { written.wait_for(|(count, _)| *count >= wanted).await.map_or(Ok(()), |done| done.1.clone()) }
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

async fn write_latest(
    directory: Arc<StateDirectory>,
    mut latest: watch::Receiver<(u64, Arc<Overrides>)>,
    results: watch::Sender<(u64, Result<(), String>)>,
) {
    loop {
        let has_failed = results.borrow().1.is_err();
        tokio::select! {
            changed = latest.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(RETRY_EVERY), if has_failed => {}
        }
        let (count, overrides) = latest.borrow_and_update().clone();
        let stored = Stored { saved_at_ms: wall_ms(), overrides: overrides.to_wire(Instant::now()) };
        results.send_modify({
            let result = tokio::task::block_in_place(|| directory.save(FILE, &stored));
            move |written| *written = (count, result)
        });
    }
}
