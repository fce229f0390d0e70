//! `phalanx drain --wait`: polls the daemon and prints the progress until the drain has finished.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use phalanx_admin::{DrainProgress, DrainedBackend, Order};
use serde::de::DeserializeOwned;

use super::{POLL_INTERVAL, TIMEOUT, millis, request};
use crate::output::print_error;

/// How long the count may stay incomplete before the command gives up. A membership change takes less.
const UNCERTAIN_TIMEOUT: Duration = Duration::from_secs(30);

const SERVICES: &str = "/v1/services?wait=true";

/// Waits for the drain that `order` has just begun, and returns a sentence that describes its end.
pub(super) async fn wait(socket: &Path, order: &Order) -> anyhow::Result<String> {
    let began = Instant::now();
    let backend = match &order.backend {
        Some(backend) => {
            let found =
                DrainedBackend::find(&get(socket, SERVICES).await?, order.service.as_deref(), backend);
            Some(found.with_context(|| format!("the drain of {backend} was cleared or has expired"))?)
        }
        None => None,
    };
    let (mut printed, mut certain_at) = (String::new(), began);
    loop {
        let elapsed_ms = millis(began.elapsed());
        let progress = match &backend {
            Some(backend) => backend.progress(&get(socket, SERVICES).await?, elapsed_ms),
            None => {
                DrainProgress::of_member(&get(socket, "/v1/members").await?, order.member.unwrap_or_default())
            }
        };
        let line = match progress {
            DrainProgress::Done(done) => return Ok(done),
            DrainProgress::Failed(why) => bail!("{why}"),
            DrainProgress::Uncertain(why) if certain_at.elapsed() > UNCERTAIN_TIMEOUT => {
                bail!("{why}; the drain stays in force: check `phalanx services` on each member")
            }
            DrainProgress::Uncertain(line) => line,
            DrainProgress::Waiting(line) => {
                certain_at = Instant::now();
                line
            }
        };
        if line != printed {
            print_error(&line);
            printed = line;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn get<T: DeserializeOwned>(socket: &Path, path: &str) -> anyhow::Result<T> {
    request(socket, path, None, TIMEOUT).await.context("stopped waiting; the drain stays in force")
}
