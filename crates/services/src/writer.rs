//! Writes the latest version of a value in the background, so that no other task waits for the disk.

use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::store::HUNG_AFTER;

/// The interval at which a failed write is repeated, and a store is asked whether it is due.
const RETRY_EVERY: Duration = Duration::from_secs(5);

/// A file of the state directory.
pub(crate) trait Store<T>: Send + 'static {
    /// Returns when `value` is on disk.
    fn write(&mut self, value: &T) -> Result<(), String>;

    /// Returns true if the latest value should be written again. Blocks.
    fn is_due(&self) -> bool;
}

/// The handle of the task that writes. Changes that arrive during a write share the next one.
pub(crate) struct Writer<T> {
    /// The latest value, with the number of calls of [`Self::save`].
    wanted: watch::Sender<(u64, Option<T>)>,
    written: watch::Receiver<Written>,
}

#[derive(Clone, Default)]
struct Written {
    /// The number of calls that the last write included, and why it failed.
    count: u64,
    error: Option<String>,
    /// When the write that is under way began.
    began: Option<Instant>,
}

impl<T: Clone + Send + Sync + 'static> Writer<T> {
    /// Starts the task, which needs a multi-threaded runtime. Without a store, every value counts as saved.
    pub(crate) fn start(store: Option<impl Store<T>>) -> Self {
        let (wanted, latest) = watch::channel((0, None));
        let (results, written) = watch::channel(Written::default());
        if let Some(store) = store {
            tokio::spawn(write_latest(store, latest, results));
        }
        Self { wanted, written }
    }

    pub(crate) fn save(&self, value: T) {
        self.wanted.send_modify(|wanted| *wanted = (wanted.0 + 1, Some(value)));
    }

    /// Completes when the value of the last [`Self::save`] is on disk, or with the reason why it is not. It does not wait
    /// for a write that hangs.
    pub(crate) fn saved(&self) -> impl Future<Output = Result<(), String>> + use<T> {
        let mut written = self.written.clone();
        let wanted = self.wanted.borrow().0;
        async move {
            loop {
                let state = written.borrow_and_update().clone();
                if state.count >= wanted {
                    return state.error.map_or(Ok(()), Err);
                }
                let hangs_at = state.began.unwrap_or_else(Instant::now) + HUNG_AFTER;
                match tokio::time::timeout_at(hangs_at.into(), written.changed()).await {
                    Ok(Ok(())) => {}
                    Ok(Err(_)) => return Ok(()),
                    Err(_) => return Err(hung()),
                }
            }
        }
    }

    /// Returns why the disk lacks the latest value, unless a write is merely under way.
    pub(crate) fn failure(&self) -> Option<String> {
        let Written { error, began, .. } = &*self.written.borrow();
        if began.is_some_and(|at| at.elapsed() >= HUNG_AFTER) { Some(hung()) } else { error.clone() }
    }

    /// Completes when [`Self::failure`] may have changed, other than by the passing of time. It is cancel-safe.
    pub(crate) async fn changed(&mut self) {
        if self.written.changed().await.is_err() {
            std::future::pending().await
        }
    }
}

fn hung() -> String {
    format!("the disk has not completed a write for {} s", HUNG_AFTER.as_secs())
}

async fn write_latest<T: Clone>(
    mut store: impl Store<T>,
    mut latest: watch::Receiver<(u64, Option<T>)>,
    results: watch::Sender<Written>,
) {
    loop {
        match tokio::time::timeout(RETRY_EVERY, latest.changed()).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => return,
            Err(_) if results.borrow().error.is_some() => {}
            Err(_) if tokio::task::block_in_place(|| store.is_due()) => {}
            Err(_) => continue,
        }
        let (count, Some(value)) = latest.borrow_and_update().clone() else { continue };
        results.send_modify(|written| written.began = Some(Instant::now()));
        let error = tokio::task::block_in_place(|| store.write(&value)).err();
        results.send_replace(Written { count, error, began: None });
    }
}
