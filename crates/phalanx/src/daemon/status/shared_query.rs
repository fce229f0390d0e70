//! A question to all peers whose answer concurrent clients share.

use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_admin::Freshness;
use tokio::runtime::Handle;
use tokio::sync::watch;

/// An answer is reused for this long, so that many clients cause no more work than one.
const REUSE: Duration = Duration::from_millis(500);

/// How long a request for a [`Freshness::Recent`] answer waits for the peers.
const SHORT_WAIT: Duration = Duration::from_millis(150);

/// An older answer is not used.
const MAX_AGE: Duration = Duration::from_secs(30);

/// The latest answer.
pub(super) struct SharedQuery<T>(watch::Sender<Latest<T>>);

struct Latest<T> {
    /// The answer, and when the peers were asked for it.
    answer: Option<(Instant, Arc<T>)>,
    is_asking: bool,
}

impl<T> Default for SharedQuery<T> {
    fn default() -> Self {
        Self(watch::Sender::new(Latest { answer: None, is_asking: false }))
    }
}

impl<T: Send + Sync + 'static> SharedQuery<T> {
    /// Returns the latest answer. If a new one is due, `ask` runs on `runtime`, also after the caller has gone.
    pub(super) async fn get(
        &self,
        runtime: &Handle,
        freshness: Freshness,
        ask: impl Future<Output = T> + Send + 'static,
    ) -> Option<Arc<T>> {
        let younger = |latest: &Latest<T>, age| {
            latest.answer.as_ref().filter(|(at, _)| at.elapsed() < age).map(|(_, answer)| Arc::clone(answer))
        };
        let is_due = self.0.send_if_modified(|latest| {
            let is_due = !latest.is_asking && younger(latest, REUSE).is_none();
            latest.is_asking |= is_due;
            is_due
        });
        if is_due {
            let latest = self.0.clone();
            runtime.spawn(async move {
                let answer = Some((Instant::now(), Arc::new(ask.await)));
                latest.send_replace(Latest { answer, is_asking: false });
            });
        }
        let wait = match freshness {
            Freshness::Recent => SHORT_WAIT,
            Freshness::Current => MAX_AGE,
        };
        let mut latest = self.0.subscribe();
        let _ = tokio::time::timeout(wait, latest.wait_for(|latest| !latest.is_asking)).await;
        younger(&self.0.borrow(), MAX_AGE)
    }
}
