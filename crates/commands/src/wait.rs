//! `phalanx wait`: blocks until a member is ready, for scripts such as a rolling restart.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::bail;
use phalanx_admin::{HealthResponse, Members};
use phalanx_config::printable;

use crate::Connection;
use crate::client::{Client, Request};
use crate::messages::causes;
use crate::output::{print, print_error};

/// The interval between requests to `/healthz`.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The time limit of one request. A daemon answers `/healthz` without waiting for anything.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The shortest time between two progress lines. Reasons contain counts, which can change at every poll.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// The arguments of `phalanx wait`.
#[derive(Debug, clap::Args)]
pub struct WaitArgs {
    /// Also wait until the member is safe to lose.
    #[arg(long)]
    safe: bool,
    /// With --safe: also succeed if the member is ready and has no peer, because waiting cannot make it safe.
    #[arg(long, requires = "safe")]
    or_alone: bool,
    /// Instead, wait until the member has joined and its flows have backups, as far as it has peers. A rolling restart
    /// can go on then, even if no other member advertises one of its VIPs yet.
    #[arg(long, conflicts_with = "safe")]
    replicated: bool,
    /// Also wait until the member has a BGP session for each VIP that other members advertise. That stops a rolling
    /// restart with wrong BGP settings at its first member.
    #[arg(long)]
    peered: bool,
    /// Give up after this time, with exit status 1.
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = humantime::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: Connection,
}

/// Polls the member until it has the requested state. Progress goes to stderr.
pub(crate) async fn wait(args: &WaitArgs) -> anyhow::Result<ExitCode> {
    let client = args.connection.for_query()?;
    let goal = match (args.replicated, args.safe) {
        (true, _) => "active and replicated",
        (false, true) => "ready and safe to lose",
        (false, false) => "ready",
    };
    let is_reached = |health: &HealthResponse| {
        if args.replicated { health.replicated } else { health.ready && (health.safe_to_lose || !args.safe) }
    };
    let started = Instant::now();
    let (mut reported, mut reported_at) = (String::new(), started);
    loop {
        let obstacle = match health(&client).await {
            Ok(HealthResponse { lacks_peering: Some(why), .. }) if args.peered => printable(&why),
            Ok(health) if is_reached(&health) => {
                return Ok(print(&format!("the member is {goal}\n")));
            }
            Ok(health) if health.ready && args.or_alone && is_alone(&client).await => {
                return Ok(print("the member is ready, and has no peer\n"));
            }
            Ok(health) => printable(&health.reasons.join("; ")),
            // The daemon may still be starting.
            Err(error) => causes(&error),
        };
        if started.elapsed() >= args.timeout {
            bail!("the member is not {goal} after {}: {obstacle}", humantime::format_duration(args.timeout));
        }
        if obstacle != reported && reported_at.elapsed() >= PROGRESS_INTERVAL {
            print_error(&format!("waiting: {obstacle}"));
            (reported, reported_at) = (obstacle, Instant::now());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn is_alone(client: &Client) -> bool {
    let members = client.call::<Members>(Request::get("/v1/members").timeout(REQUEST_TIMEOUT)).await;
    members.is_ok_and(|view| view.members.len() == 1)
}

/// Returns the response of `/healthz`, which has the same body with status 200 and 503.
pub(crate) async fn health(client: &Client) -> anyhow::Result<HealthResponse> {
    let response = client.send(Request::get("/healthz").timeout(REQUEST_TIMEOUT)).await?;
    client.parse(&response).map_err(|_| client.refusal(&response))
}
