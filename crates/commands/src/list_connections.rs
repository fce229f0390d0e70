//! `phalanx connections`: lists the connections of the whole cluster.

use std::process::ExitCode;
use std::time::Duration;

use ipnet::IpNet;
use phalanx_admin::{BackendKey, ConnectionQuery, ConnectionState};

use crate::Daemon;
use crate::client::Request;
use crate::query::show_response;
use crate::text;

/// The daemon waits up to 15 s for a member that does not reply, and then asks the others again.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The arguments of `phalanx connections`.
#[derive(Debug, clap::Args)]
pub struct Connections {
    /// List only the connections of this service.
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
    /// List only the connections to this address, or to the NAT backend with this address and port.
    #[arg(long, value_name = "ADDRESS[:PORT]", value_parser = ConnectionQuery::parse_backend)]
    backend: Option<BackendKey>,
    /// List only the connections from this address or prefix.
    #[arg(long, value_name = "ADDRESS[/LENGTH]", value_parser = ConnectionQuery::parse_prefix)]
    client: Option<IpNet>,
    /// List only the connections in these states, separated by commas: half-open, established, closing, reset.
    #[arg(long, value_delimiter = ',')]
    state: Vec<ConnectionState>,
    /// List only the connections that this member owns.
    #[arg(long, value_name = "ID")]
    member: Option<u32>,
    /// List at most this many connections, up to 10000. With 0, only count them.
    #[arg(long, value_name = "N", default_value_t = ConnectionQuery::DEFAULT_LIMIT, value_parser = ConnectionQuery::parse_limit)]
    limit: u32,
    #[command(flatten)]
    daemon: Daemon,
}

pub(crate) async fn connections(args: &Connections) -> anyhow::Result<ExitCode> {
    let states: Vec<&str> = args.state.iter().map(|state| state.as_str()).collect();
    let parameters = [
        ("service", args.service.clone()),
        ("backend", args.backend.map(|backend| backend.to_string())),
        ("client", args.client.map(|prefix| prefix.to_string())),
        ("state", (!states.is_empty()).then(|| states.join(","))),
        ("member", args.member.map(|id| id.to_string())),
        ("limit", Some(args.limit.to_string())),
    ];
    let mut request = Request::get("/v1/connections").timeout(TIMEOUT);
    for (name, value) in parameters {
        if let Some(value) = value {
            request = request.parameter(name, &value);
        }
    }
    show_response(&args.daemon, request, text::connections).await
}
