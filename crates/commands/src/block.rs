//! `phalanx block` and `unblock`.

use std::process::ExitCode;
use std::time::Duration;

use hyper::Method;
use phalanx_admin::BlockOrder;

use crate::DaemonArgs;
use crate::actions::{author, print_result};
use crate::client::Request;
use crate::drain_wait::millis;

/// The arguments of `phalanx block`.
#[derive(Clone, Debug, clap::Args)]
pub struct BlockArgs {
    #[command(flatten)]
    pub(crate) clients: ClientArgs,
    /// Clear the block after this time, for example 1h.
    #[arg(long = "for", value_name = "TIME", value_parser = humantime::parse_duration)]
    lasts: Option<Duration>,
    /// Proceed even if the prefix is very short, or covers a member, a VIP or all of a service's allowed sources.
    #[arg(long)]
    force: bool,
}

/// The arguments of `phalanx unblock`, which `phalanx block` has too.
#[derive(Clone, Debug, clap::Args)]
pub struct ClientArgs {
    /// A client's address, or a prefix such as 198.51.100.0/24.
    prefix: String,
    /// The one service that the block is for. By default it is for all services.
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
    #[command(flatten)]
    pub(crate) daemon: DaemonArgs,
}

pub(crate) async fn block(BlockArgs { clients, lasts, force }: BlockArgs) -> anyhow::Result<ExitCode> {
    send("/v1/block", clients, BlockOrder { for_ms: lasts.map(millis), force, ..BlockOrder::default() }).await
}

pub(crate) async fn unblock(clients: ClientArgs) -> anyhow::Result<ExitCode> {
    send("/v1/unblock", clients, BlockOrder::default()).await
}

async fn send(
    path: &str,
    ClientArgs { prefix, service, daemon }: ClientArgs,
    order: BlockOrder,
) -> anyhow::Result<ExitCode> {
    let request =
        Request::new(Method::POST, path).json(&BlockOrder { prefix, service, author: author(), ..order })?;
    print_result(&daemon.connection.for_action()?.call(request).await?, daemon.json)
}
