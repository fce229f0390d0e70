//! `phalanx connections`: lists the connections of the whole cluster.

use std::process::ExitCode;
use std::time::Duration;

use ipnet::IpNet;
use phalanx_admin::{ConnectionQuery, ConnectionState};

use crate::DaemonArgs;
use crate::client::Request;
use crate::query::show_response;
use crate::{names, text};

/// The daemon waits up to 15 s for a member that does not reply, and then asks the others again.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// The arguments of `phalanx connections`.
#[derive(Debug, clap::Args)]
pub struct ConnectionsArgs {
    /// List only the connections of this service.
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
    /// List only the connections to the backend with this name or address, or to the NAT backend with this ADDRESS:PORT.
    #[arg(long)]
    backend: Option<String>,
    /// List only the connections from this address or prefix.
    #[arg(long, value_name = "ADDRESS[/LENGTH]", value_parser = ConnectionQuery::parse_prefix)]
    client: Option<IpNet>,
    /// With source NAT, list only the connections that a backend sees as coming from this address and port.
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = ConnectionQuery::parse_source)]
    source: Option<std::net::SocketAddr>,
    /// List only the connections in these states, separated by commas: half-open, established, closing, reset.
    #[arg(long, value_delimiter = ',')]
    state: Vec<ConnectionState>,
    /// List only the connections that the member with this name or ID owns.
    #[arg(long)]
    member: Option<String>,
    /// List at most this many connections, up to 10000. With 0, only count them.
    #[arg(long, value_name = "N", default_value_t = ConnectionQuery::DEFAULT_LIMIT, value_parser = ConnectionQuery::parse_limit)]
    limit: u32,
    #[command(flatten)]
    daemon: DaemonArgs,
}

pub(crate) async fn connections(args: &ConnectionsArgs) -> anyhow::Result<ExitCode> {
    let states: Vec<&str> = args.state.iter().map(|state| state.as_str()).collect();
    let client = args.daemon.connection.for_query()?;
    let backend = match &args.backend {
        Some(backend) => Some(names::backend(&client, args.service.as_deref(), backend).await?),
        None => None,
    };
    let member = match &args.member {
        Some(member) => Some(names::member(&client, member).await?),
        None => None,
    };
    let parameters = [
        ("service", args.service.clone()),
        ("backend", backend.map(|backend| backend.to_string())),
        ("client", args.client.map(|prefix| prefix.to_string())),
        ("source", args.source.map(|source| source.to_string())),
        ("state", (!states.is_empty()).then(|| states.join(","))),
        ("member", member.map(|id| id.to_string())),
        ("limit", Some(args.limit.to_string())),
    ];
    let request = Request::get("/v1/connections").timeout(TIMEOUT).parameters(parameters);
    Ok(show_response(&args.daemon, request, text::connections).await?.0)
}
