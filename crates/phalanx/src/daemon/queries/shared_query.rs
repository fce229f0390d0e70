//! A question to all peers, or a run of tests, whose answer concurrent clients share.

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
    /// The answer, and when it was complete.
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
        let wait = match freshness {
            Freshness::Recent => SHORT_WAIT,
            Freshness::Current => MAX_AGE,
        };
        let _ = tokio::time::timeout(wait, self.wait(runtime, REUSE, ask)).await;
        self.0.borrow().younger_than(MAX_AGE).map(|(_, answer)| answer)
    }

    /// Returns an answer and its age: the one that is under way, one younger than `max_age`, or else that of `ask`.
    pub(super) async fn wait(
        &self,
        runtime: &Handle,
        max_age: Duration,
        ask: impl Future<Output = T> + Send + 'static,
    ) -> (Duration, Arc<T>) {
        let is_due = self.0.send_if_modified(|latest| {
            let is_due = !latest.is_asking && latest.younger_than(max_age).is_none();
            latest.is_asking |= is_due;
            is_due
        });
        if is_due {
            let latest = self.0.clone();
            runtime.spawn(async move {
                let answer = Arc::new(ask.await);
                latest.send_replace(Latest { answer: Some((Instant::now(), answer)), is_asking: false });
            });
        }
        self.finished().await
    }

    /// Returns the answer of the latest question, once it is complete, and its age. One must have been asked.
    pub(super) async fn finished(&self) -> (Duration, Arc<T>) {
        let mut latest = self.0.subscribe();
        let ended = latest
            .wait_for(|latest| !latest.is_asking)
            .await
            .ok()
            .and_then(|latest| latest.younger_than(Duration::MAX));
        match ended {
            Some(answer) => answer,
            // `self` has the sender, and only an answer ends the asking.
            None => std::future::pending().await,
        }
    }
}

impl<T> Latest<T> {
    fn younger_than(&self, max_age: Duration) -> Option<(Duration, Arc<T>)> {
        let (at, answer) = self.answer.as_ref()?;
        Some((at.elapsed(), Arc::clone(answer))).filter(|(age, _)| *age < max_age)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn requests_share_an_answer_until_it_is_too_old() {
        let shared = SharedQuery::default();
        let runtime = Handle::current();
        let get = async |max_age, value: u8| *shared.wait(&runtime, max_age, async move { value }).await.1;
        assert_eq!(tokio::join!(biased; get(Duration::ZERO, 1), get(Duration::ZERO, 2)), (1, 1));
        assert_eq!(get(Duration::MAX, 3).await, 1);
        assert_eq!(get(Duration::ZERO, 4).await, 4);
    }
}
