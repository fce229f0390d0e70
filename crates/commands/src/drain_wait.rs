//! `phalanx drain --wait` and `backend remove --wait`: polls the daemon and prints the progress until a drain has finished.

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use phalanx_admin::Order;
use serde::de::DeserializeOwned;

use crate::client::{Client, Request};
use crate::drain_progress::{DrainProgress, DrainedBackend};
use crate::output::print_error;
use crate::query::SERVICES;

/// How often `--wait` polls the daemon for progress.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long the count may stay incomplete before the command gives up. A membership change takes less.
const UNCERTAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// After a deadline, the wait ends if no connection is reset for this long. A member gives up on a client after 3 s, and
/// the counts are up to 2 s old.
const RESET_STALL: Duration = Duration::from_secs(10);

/// What is being drained.
enum Drained {
    Backend(DrainedBackend),
    /// The name of a host or a backend, and its backends in each of its services.
    Host(String, Vec<DrainedBackend>),
    Member(u32),
    Site(String),
}

impl Drained {
    /// Returns `None` if no service has the backend.
    fn backend(name: &str, mut found: Vec<DrainedBackend>) -> Option<Self> {
        if found.len() > 1 {
            Some(Self::Host(name.to_owned(), found))
        } else {
            found.pop().map(Self::Backend)
        }
    }
}

/// Waits for the drain that `order` has just begun, and returns a sentence that describes its end.
pub(crate) async fn after_order(client: &Client, order: &Order) -> anyhow::Result<String> {
    let began = Instant::now();
    let drained = match (&order.backend, &order.host) {
        (_, Some(host)) => {
            Drained::Host(host.clone(), DrainedBackend::on_host(&get(client, SERVICES).await?, host))
        }
        (Some(backend), None) => {
            let found =
                DrainedBackend::find(&get(client, SERVICES).await?, order.service.as_deref(), backend);
            Drained::backend(backend, found)
                .with_context(|| format!("the drain of {backend} was cleared or has expired"))?
        }
        (None, None) => {
            order.site.clone().map_or(Drained::Member(order.member.unwrap_or_default()), Drained::Site)
        }
    };
    wait(client, &drained, began).await
}

/// Waits for the connections of a backend that was just removed, and returns a sentence that describes their end.
pub(crate) async fn after_removal(client: &Client, service: &str, backend: &str) -> anyhow::Result<String> {
    let began = Instant::now();
    let found = DrainedBackend::removed(&get(client, SERVICES).await?, service, backend);
    let found = Drained::backend(backend, found)
        .with_context(|| format!("cannot wait for {backend}: service {service} is not in force"))?;
    wait(client, &found, began).await
}

/// Ends a wait with an error after `timeout`.
pub(crate) async fn within(
    timeout: Option<Duration>,
    wait: impl Future<Output = anyhow::Result<String>>,
) -> anyhow::Result<String> {
    let limit = timeout.unwrap_or(Duration::MAX);
    let Ok(end) = tokio::time::timeout(limit, wait).await else {
        bail!("the drain has not finished after {}; it stays in force", humantime::format_duration(limit));
    };
    end
}

async fn wait(client: &Client, drained: &Drained, began: Instant) -> anyhow::Result<String> {
    let (mut printed, mut certain_at) = (String::new(), began);
    let mut printed_at = began;
    let mut overdue_since = None;
    loop {
        let elapsed_ms = millis(began.elapsed());
        let progress = match drained {
            Drained::Backend(backend) => backend.progress(&get(client, SERVICES).await?, elapsed_ms),
            Drained::Host(host, backends) => {
                DrainProgress::of_host(&get(client, SERVICES).await?, host, backends, elapsed_ms)
            }
            Drained::Site(site) => DrainProgress::of_site(
                &get(client, "/v1/status").await?,
                &get(client, "/v1/members").await?,
                site,
            ),
            Drained::Member(id) => DrainProgress::of_machine(
                &get(client, "/v1/members").await?,
                &get(client, SERVICES).await?,
                *id,
                elapsed_ms,
            ),
        };
        if matches!(progress, DrainProgress::Resetting { .. } | DrainProgress::Probing { .. }) {
            overdue_since.get_or_insert_with(Instant::now);
        } else {
            // A connection that becomes dormant later needs the time for its probes too.
            overdue_since = None;
        }
        let line = match progress {
            DrainProgress::Done(done) => return Ok(done),
            DrainProgress::Failed(why) => bail!("{why}"),
            DrainProgress::Uncertain(why) if certain_at.elapsed() > UNCERTAIN_TIMEOUT => {
                bail!("{why}; the drain stays in force: check `phalanx services` on each member")
            }
            DrainProgress::Uncertain(line) => line,
            DrainProgress::Resetting { line, otherwise }
                if line == printed && printed_at.elapsed() > RESET_STALL =>
            {
                return Ok(otherwise);
            }
            DrainProgress::Probing { limit, otherwise, .. }
                if overdue_since.is_some_and(|since| since.elapsed() > limit) =>
            {
                return Ok(otherwise);
            }
            DrainProgress::Waiting(line)
            | DrainProgress::Resetting { line, .. }
            | DrainProgress::Probing { line, .. } => {
                certain_at = Instant::now();
                line
            }
        };
        if line != printed {
            print_error(&line);
            printed = line;
            printed_at = Instant::now();
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn get<T: DeserializeOwned>(client: &Client, path: &str) -> anyhow::Result<T> {
    client.call(Request::get(path)).await.context("stopped waiting; the drain stays in force")
}

pub(crate) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
