//! `phalanx service add` and `phalanx service remove`.

use std::net::SocketAddr;
use std::process::ExitCode;

use clap::builder::NonEmptyStringValueParser;
use hyper::{Method, header};
use serde_json::{Value, json};

use super::edit::{EXIT_STATUS, EditOptions, service_path};
use crate::client::Request;
use crate::query::endpoint;

/// The subcommands of `phalanx service`.
#[derive(Debug, clap::Subcommand)]
pub enum ServiceCommand {
    /// Add a service. To change an existing one, or for settings that have no flag, use `phalanx apply`.
    #[command(after_long_help = EXIT_STATUS)]
    Add(AddService),
    /// Remove an applied service. While it has connections, this needs --force.
    #[command(after_long_help = EXIT_STATUS)]
    Remove(RemoveService),
}

/// The arguments of `phalanx service add`.
#[derive(Debug, clap::Args)]
pub struct AddService {
    /// The service's name.
    #[arg(value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    name: String,
    /// The service's VIP and port.
    #[arg(value_name = "VIP:PORT", value_parser = endpoint)]
    vip: SocketAddr,
    /// How packets reach the backends.
    #[arg(long, value_parser = ["l2", "ipip", "gue"])]
    method: String,
    /// The transport protocol.
    #[arg(long, default_value = "tcp", value_parser = ["tcp", "udp"])]
    protocol: String,
    /// A backend's address. Repeat the flag, or separate addresses with commas.
    #[arg(long, value_name = "ADDR", value_delimiter = ',')]
    backend: Vec<String>,
    /// Check the backends' health in this way. By default, they are not checked.
    #[arg(long, value_name = "KIND", value_parser = ["tcp", "http", "https", "dns"])]
    health: Option<String>,
    /// The path that an HTTP or HTTPS check requests, instead of /.
    #[arg(long, value_name = "PATH", requires = "health")]
    health_path: Option<String>,
    /// The port that is checked, instead of the service's.
    #[arg(long, value_name = "PORT", requires = "health")]
    health_port: Option<u16>,
    #[command(flatten)]
    options: EditOptions,
}

/// The arguments of `phalanx service remove`.
#[derive(Debug, clap::Args)]
pub struct RemoveService {
    /// The service's name.
    #[arg(value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    name: String,
    #[command(flatten)]
    options: EditOptions,
}

pub(crate) async fn service(command: &ServiceCommand) -> anyhow::Result<ExitCode> {
    match command {
        ServiceCommand::Add(args) => add(args).await,
        ServiceCommand::Remove(RemoveService { name, options }) => {
            let client = options.daemon.connection.for_action()?;
            let response = options.send(&client, Request::new(Method::DELETE, service_path(name))).await?;
            options.report(&client, &response, None)
        }
    }
}

async fn add(args: &AddService) -> anyhow::Result<ExitCode> {
    let client = args.options.daemon.connection.for_action()?;
    // Without the precondition, a PUT would replace an existing service and its backends.
    let request = Request::new(Method::PUT, service_path(&args.name)).header(header::IF_NONE_MATCH, "*");
    let response = args.options.send(&client, request.json(&args.definition())?).await?;
    args.options.report(&client, &response, None)
}

impl AddService {
    /// Returns the fields of the `[[service]]` section. The daemon validates them.
    fn definition(&self) -> Value {
        let backends: Vec<Value> =
            self.backend.iter().map(|address| json!({ "address": address.trim() })).collect();
        let mut service = json!({
            "address": self.vip.ip(),
            "port": self.vip.port(),
            "protocol": self.protocol,
            "method": self.method,
            "backend": backends,
        });
        if let Some(kind) = &self.health {
            service["health"] = json!({ "kind": kind });
        }
        if let Some(path) = &self.health_path {
            service["health"]["path"] = json!(path);
        }
        if let Some(port) = self.health_port {
            service["health"]["port"] = json!(port);
        }
        service
    }
}
