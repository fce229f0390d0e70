//! `phalanx backend add` and `phalanx backend remove`.

use std::process::ExitCode;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use hyper::Method;
use phalanx_admin::Services;
use phalanx_config::ResolvedDocument;
use serde::Serialize;

use super::edit::{EXIT_STATUS, EditOptions, service_path};
use super::host_names::{NamedBackend, annotated};
use crate::client::{Request, escaped};
use crate::drain_wait;
use crate::messages::causes;
use crate::output::{fail, print};

/// The subcommands of `phalanx backend`.
#[derive(Debug, clap::Subcommand)]
pub enum BackendCommand {
    /// Add a backend. If the service already has it, replace its settings.
    #[command(after_long_help = EXIT_STATUS)]
    Add(AddBackend),
    /// Remove a backend. It keeps its connections until they end, and gets no new ones.
    #[command(after_long_help = EXIT_STATUS)]
    Remove(RemoveBackend),
}

/// The arguments of `phalanx backend add`.
#[derive(Debug, clap::Args)]
pub struct AddBackend {
    #[command(flatten)]
    backend: Backend,
    #[command(flatten)]
    settings: Settings,
    #[command(flatten)]
    pub(crate) options: EditOptions,
}

/// The arguments of `phalanx backend remove`.
#[derive(Debug, clap::Args)]
pub struct RemoveBackend {
    #[command(flatten)]
    backend: Backend,
    /// Show the progress, and return when the backend has no active connection in the whole cluster.
    #[arg(long, conflicts_with = "dry_run")]
    wait: bool,
    /// With --wait: give up after this time, with exit status 1. The backend stays removed.
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration, requires = "wait")]
    timeout: Option<Duration>,
    #[command(flatten)]
    pub(crate) options: EditOptions,
}

#[derive(Clone, Debug, clap::Args)]
struct Backend {
    /// The service's name. With several sites, NAME stands for each NAME-SITE.
    #[arg(value_name = "SERVICE", value_parser = NonEmptyStringValueParser::new())]
    service: String,
    /// The backend's address, or ADDRESS:PORT for a NAT backend. `add` also accepts a host name, which it resolves once, and `remove` the backend's name.
    #[arg(value_name = "ADDR", value_parser = NonEmptyStringValueParser::new())]
    address: String,
}

// The flags are also the fields of the request's body.
#[derive(Clone, Debug, clap::Args, Serialize)]
struct Settings {
    /// The name under which the backend appears in output, and by which commands accept it.
    #[arg(long)]
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    /// The backend's share of new connections, relative to the service's other backends. The default is 100.
    #[arg(long)]
    #[serde(skip_serializing_if = "Option::is_none")]
    weight: Option<u32>,
    /// The site whose connections prefer this backend.
    #[arg(long)]
    #[serde(skip_serializing_if = "Option::is_none")]
    site: Option<String>,
    /// Give the backend no new connections.
    #[arg(long)]
    drain: bool,
    /// Use the backend only while no regular backend is usable.
    #[arg(long)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    spare: bool,
}

impl Backend {
    fn request(&self, method: Method) -> Request {
        Request::new(method, format!("{}/backends/{}", service_path(&self.service), escaped(&self.address)))
    }
}

pub(crate) async fn backend(command: &BackendCommand) -> anyhow::Result<ExitCode> {
    match command {
        BackendCommand::Add(args) => add(args).await,
        BackendCommand::Remove(args) => remove(args).await,
    }
}

async fn add(AddBackend { backend, settings, options }: &AddBackend) -> anyhow::Result<ExitCode> {
    let client = options.daemon.connection.for_action()?;
    let mut backend = backend.clone();
    let mut settings = settings.clone();
    let mut resolved = ResolvedDocument::default();
    if let Some(named) = NamedBackend::parse(&backend.address) {
        let Services { services, .. } = client.call(Request::get("/v1/services")).await?;
        let service = services.iter().find(|service| service.is_called(&backend.service));
        backend.address = named.resolve(service.map(|service| service.address), &mut resolved)?;
        settings.name = settings.name.or_else(|| named.host.backend_name().map(str::to_owned));
    }
    let response = options.send(&client, backend.request(Method::PUT).json(&settings)?).await?;
    options.report(&client, &annotated(response, &resolved), None)
}

async fn remove(
    RemoveBackend { backend, wait, timeout, options }: &RemoveBackend,
) -> anyhow::Result<ExitCode> {
    let client = options.daemon.connection.for_action()?;
    let is_name = NamedBackend::parse(&backend.address).is_some();
    let address = match crate::names::backend(&client, Some(&backend.service), &backend.address).await {
        Ok(key) => key.to_string(),
        Err(error) if is_name => return Err(error),
        // The daemon explains what is wrong with a malformed address.
        Err(_) => backend.address.clone(),
    };
    let backend = Backend { service: backend.service.clone(), address };
    let response = options.send(&client, backend.request(Method::DELETE)).await?;
    let status = options.report(&client, &response, None)?;
    // A member that lags may still send new connections to the backend, so a count of 0 would prove nothing.
    if !wait || status != ExitCode::SUCCESS {
        return Ok(status);
    }
    let end = drain_wait::after_removal(&client, &backend.service, &backend.address);
    // With `--json`, the command has printed its one object already.
    Ok(match drain_wait::within(*timeout, end).await {
        Ok(_) if options.daemon.json => status,
        Ok(done) => print(&format!("{done}\n")),
        Err(error) => fail(&format!("the backend is removed, but {}", causes(&error))),
    })
}
