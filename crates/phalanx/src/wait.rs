//! `phalanx wait`: blocks until a member is ready, for scripts such as a rolling restart.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::bail;
use phalanx_admin::Health;
use phalanx_config::printable;
use phalanx_health::http;

use crate::output::print_error;
use crate::query;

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
    /// Give up after this time, with exit status 1.
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = humantime::parse_duration)]
    timeout: Duration,
    /// Address or host name of the daemon's admin API, with its port.
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:7980", env = "PHALANX_ADMIN")]
    admin: String,
}

/// Polls the member until it has the requested state, and returns the line to print. Progress goes to stderr.
pub(crate) fn command(args: &WaitArgs) -> anyhow::Result<String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let sockets = query::sockets(&args.admin)?;
    let goal = if args.safe { "ready and safe to lose" } else { "ready" };
    let started = Instant::now();
    let (mut reported, mut reported_at) = (String::new(), started);
    loop {
        let obstacle = match runtime.block_on(health(&sockets)) {
            Ok(health) if health.ready && (health.safe_to_lose || !args.safe) => {
                return Ok(format!("the member is {goal}\n"));
            }
            Ok(health) => printable(&health.reasons.join("; ")),
            // The daemon may still be starting.
            Err(error) => error,
        };
        if started.elapsed() >= args.timeout {
            bail!("the member is not {goal} after {}: {obstacle}", humantime::format_duration(args.timeout));
        }
        if obstacle != reported && reported_at.elapsed() >= PROGRESS_INTERVAL {
            print_error(&format!("waiting: {obstacle}"));
            (reported, reported_at) = (obstacle, Instant::now());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the `/healthz` response of the first address that has one, or the reason why the last one has none.
async fn health(sockets: &[SocketAddr]) -> Result<Health, String> {
    let mut failure = String::new();
    for socket in sockets {
        failure = match http::get_from(*socket, "/healthz", REQUEST_TIMEOUT).await {
            Ok((status, body)) => match serde_json::from_slice(&body) {
                Ok(health) => return Ok(health),
                Err(_) => format!("{socket} returned HTTP status {status}, but is not a Phalanx admin API"),
            },
            Err(error) => format!("cannot reach the daemon at {socket} ({error})"),
        };
    }
    Err(failure)
}
