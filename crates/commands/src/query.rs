//! The read-only commands: `phalanx status`, `members`, `services` and `explain`.

use std::net::SocketAddr;
use std::process::ExitCode;

use phalanx_admin::MemberNames;
use phalanx_config::parse_socket;
use serde::de::DeserializeOwned;

use crate::DaemonArgs;
use crate::client::{Client, Request};
use crate::output::{print, print_json};
use crate::{names, text};

pub(crate) const SERVICES: &str = "/v1/services?wait=true";

/// The arguments of `phalanx services`.
#[derive(Debug, clap::Args)]
pub struct ServicesArgs {
    /// Show only the service with this name, or each site's NAME-SITE.
    #[arg(value_name = "NAME")]
    name: Option<String>,
    /// Show this member's connections, packets and bytes per second, over the last few seconds.
    #[arg(long)]
    rate: bool,
    /// Show this member's total connections, packets and bytes since it started.
    #[arg(long, conflicts_with = "rate")]
    stats: bool,
    #[command(flatten)]
    daemon: DaemonArgs,
}

/// The arguments of `phalanx explain`.
#[derive(Debug, clap::Args)]
pub struct ExplainArgs {
    /// The client's address and port, or with source NAT those that the backend sees.
    #[arg(value_name = "SRC", value_parser = endpoint)]
    source: SocketAddr,
    /// The service's VIP and port, or in that case the backend's address and port.
    #[arg(value_name = "DST", value_parser = endpoint)]
    destination: SocketAddr,
    /// The transport protocol.
    #[arg(long, default_value = "tcp", value_parser = ["tcp", "udp"])]
    protocol: String,
    #[command(flatten)]
    daemon: DaemonArgs,
}

/// Parses an address with a port, including the forms that appear in server logs.
pub(crate) fn endpoint(text: &str) -> Result<SocketAddr, String> {
    parse_socket(text).ok_or_else(|| {
        "expected an address with a port, like 198.51.100.7:1234 or [2001:db8::7]:1234".to_owned()
    })
}

pub(crate) async fn status(daemon: &DaemonArgs) -> anyhow::Result<ExitCode> {
    show(daemon, "/v1/status?wait=true", |answer, _| text::status(answer)).await
}

pub(crate) async fn members(daemon: &DaemonArgs) -> anyhow::Result<ExitCode> {
    show(daemon, "/v1/members", |answer, _| text::members(answer)).await
}

pub(crate) async fn services(
    ServicesArgs { name, rate, stats, daemon }: &ServicesArgs,
) -> anyhow::Result<ExitCode> {
    let table: fn(&phalanx_admin::Services, &MemberNames) -> String = match () {
        () if *rate => |answer, _| text::rates(answer),
        () if *stats => |answer, _| text::stats(answer),
        () => text::services,
    };
    let Some(name) = name else { return show(daemon, SERVICES, table).await };
    let client = daemon.connection.for_query()?;
    let response = client.fetch(Request::get(SERVICES)).await?;
    let mut answer: phalanx_admin::Services = client.parse(&response)?;
    names::retain_service(&mut answer, name)?;
    answer.vips.retain(|vip| {
        answer.services.iter().any(|service| {
            let is_source = vip.source_prefix.is_some() && vip.source_prefix == service.source_prefix;
            is_source || [Some(service.address), service.gateway].contains(&Some(vip.address))
        })
    });
    if daemon.json {
        print_json(&answer)
    } else {
        Ok(print(&table(&answer, &names::of_members(&client).await)))
    }
}

pub(crate) async fn explain(args: &ExplainArgs) -> anyhow::Result<ExitCode> {
    let ExplainArgs { source, destination, protocol, daemon } = args;
    show(daemon, &format!("/v1/explain?src={source}&dst={destination}&protocol={protocol}"), text::explain)
        .await
}

/// GETs `target`, and prints the response as JSON or formatted by `table`.
async fn show<T: DeserializeOwned>(
    daemon: &DaemonArgs,
    target: &str,
    table: fn(&T, &MemberNames) -> String,
) -> anyhow::Result<ExitCode> {
    Ok(show_response(daemon, Request::get(target), table).await?.0)
}

/// Sends a request that only reads, and prints the response as JSON or formatted by `table`. Returns the exit status of
/// printing, and the response.
pub(crate) async fn show_response<T: DeserializeOwned>(
    daemon: &DaemonArgs,
    request: Request,
    table: impl Fn(&T, &MemberNames) -> String,
) -> anyhow::Result<(ExitCode, T)> {
    show_from(&daemon.connection.for_query()?, daemon.json, request, table).await
}

/// Like [`show_response`], with this client.
pub(crate) async fn show_from<T: DeserializeOwned>(
    client: &Client,
    json: bool,
    request: Request,
    table: impl Fn(&T, &MemberNames) -> String,
) -> anyhow::Result<(ExitCode, T)> {
    let response = client.fetch(request).await?;
    let answer: T = client.parse(&response)?;
    let printed = if json {
        print_json(&client.parse::<serde_json::Value>(&response)?)?
    } else {
        print(&table(&answer, &names::of_members(client).await))
    };
    Ok((printed, answer))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Servers that listen on IPv6 log IPv4 clients in this form.
    #[test]
    fn ipv4_mapped_endpoint_is_ipv4() {
        for text in ["::ffff:198.51.100.7:1234", "[::ffff:198.51.100.7]:1234"] {
            assert_eq!(endpoint(text), Ok("198.51.100.7:1234".parse().unwrap()));
        }
    }
}
