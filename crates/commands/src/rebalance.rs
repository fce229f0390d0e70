//! `phalanx rebalance`.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use hyper::Method;
use phalanx_admin::{Done, RebalanceOrder};

use crate::DaemonArgs;
use crate::actions::{author, print_result};
use crate::client::{Client, Request};
use crate::output::{print, print_error};
use crate::text::columns;

/// The time between two requests for the progress. Each makes all members count.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The arguments of `phalanx rebalance`.
#[derive(Clone, Debug, clap::Args)]
pub struct RebalanceArgs {
    /// The service's name.
    service: String,
    /// End or move at most this many connections per second in the whole cluster.
    #[arg(long, value_name = "N", default_value_t = RebalanceOrder::DEFAULT_RATE)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=i64::from(RebalanceOrder::MAX_RATE)))]
    rate: u32,
    /// Show each backend's connections and how many would be ended or moved, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Stop the rebalance that is under way.
    #[arg(long, conflicts_with_all = ["dry_run", "rate"])]
    stop: bool,
    /// With `affinity_timeout`: forget the clients' backends, so that their next connections follow the hash. No connection is ended.
    #[arg(long, conflicts_with_all = ["stop", "rate"])]
    release_pins: bool,
    #[command(flatten)]
    pub(crate) daemon: DaemonArgs,
}

pub(crate) async fn rebalance(args: RebalanceArgs) -> anyhow::Result<ExitCode> {
    let RebalanceArgs { service, rate, dry_run, stop, release_pins, daemon } = args;
    let client = daemon.connection.for_action()?;
    let order = RebalanceOrder {
        service,
        rate: Some(rate),
        dry_run,
        stop,
        release_pins: release_pins.then_some(true),
        author: author(),
    };
    let begun = send(&client, &order).await?;
    if !daemon.json && !stop && !release_pins {
        print(&table(&begun));
    }
    let status = print_result(&begun, daemon.json)?;
    let Some(begun) = begun.rebalance.filter(|begun| !dry_run && begun.remaining > 0) else {
        return Ok(status);
    };
    let mut members = begun.members.clone();
    let mut left = begun.remaining;
    let query = RebalanceOrder { dry_run: true, ..order };
    while left > 0 {
        tokio::time::sleep(POLL_INTERVAL).await;
        let now = send(&client, &query).await.context("stopped waiting; the members continue")?;
        let now = now.rebalance.unwrap_or_default();
        members.retain(|member| now.members.contains(member));
        if std::mem::replace(&mut left, now.remaining) != left {
            print_error(&format!("{left} of {} left", begun.remaining));
        }
    }
    anyhow::ensure!(
        members == begun.members,
        "a member failed or left, and may not have done its part; run the command again"
    );
    if !daemon.json {
        print("done; `phalanx services` shows the new spread once the clients are back\n");
    }
    Ok(status)
}

async fn send(client: &Client, order: &RebalanceOrder) -> anyhow::Result<Done> {
    client.call(Request::new(Method::POST, "/v1/rebalance").json(order)?).await
}

fn table(done: &Done) -> String {
    let mut rows = vec![["backend", "active", "share", "affected"].map(str::to_owned).to_vec()];
    for one in done.rebalance.iter().flat_map(|rebalance| &rebalance.backends) {
        rows.push(vec![
            one.backend.to_string(),
            one.active.to_string(),
            one.share.to_string(),
            one.evicted.to_string(),
        ]);
    }
    columns(&rows)
}
