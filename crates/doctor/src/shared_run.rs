//! A run of tests whose result all concurrent requests share.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use tokio::sync::watch;

/// A run's result and the time of its end, once it has ended.
type Run<T> = watch::Receiver<Option<(Instant, T)>>;

/// The latest run. At most one is in progress.
#[derive(Debug)]
pub struct SharedRun<T>(Mutex<Option<Run<T>>>);

impl<T> Default for SharedRun<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T: Clone + Send + Sync + 'static> SharedRun<T> {
    /// Returns a result and its age: that of the run in progress, of one that ended less than `max_age` ago, or else of
    /// `run`. A run continues on `runtime` after its caller has gone, so that reconnecting does not start another.
    pub async fn get(
        &self,
        runtime: &Handle,
        max_age: Duration,
        run: impl Future<Output = T> + Send + 'static,
    ) -> (Duration, T) {
        let mut joined = {
            let mut latest = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            latest.take_if(|run| run.borrow().as_ref().is_some_and(|(at, _)| at.elapsed() >= max_age));
            let start = || {
                let (result, receiver) = watch::channel(None);
                runtime.spawn(async move {
                    let value = run.await;
                    result.send_replace(Some((Instant::now(), value)));
                });
                receiver
            };
            latest.get_or_insert_with(start).clone()
        };
        let ended = joined.wait_for(Option::is_some).await.ok().and_then(|result| result.clone());
        match ended {
            Some((at, result)) => (at.elapsed(), result),
            // The runtime is shutting down, and will drop the caller.
            None => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn requests_share_a_run_until_its_result_is_too_old() {
        let (shared, runtime) = (SharedRun::default(), Handle::current());
        let get = async |max_age, value: u8| shared.get(&runtime, max_age, async move { value }).await.1;
        assert_eq!(tokio::join!(biased; get(Duration::ZERO, 1), get(Duration::ZERO, 2)), (1, 1));
        assert_eq!(get(Duration::MAX, 3).await, 1);
        assert_eq!(get(Duration::ZERO, 4).await, 4);
    }
}
