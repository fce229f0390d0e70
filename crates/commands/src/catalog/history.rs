//! `phalanx history`, `rollback` and `acknowledge`.

use std::process::ExitCode;

use clap::builder::NonEmptyStringValueParser;
use hyper::Method;
use phalanx_admin::History;

use super::edit::EditOptions;
use crate::DaemonArgs;
use crate::client::{Request, escaped};
use crate::output::{print, print_json};
use crate::text::{self, Detail};

/// The arguments of `phalanx history`.
#[derive(Debug, clap::Args)]
pub struct ListHistory {
    /// Print only this many of the latest revisions.
    #[arg(long, value_name = "COUNT")]
    limit: Option<u32>,
    /// Print every difference. By default, a large change is summarised.
    #[arg(long)]
    verbose: bool,
    #[command(flatten)]
    pub(crate) daemon: DaemonArgs,
}

/// The arguments of `phalanx rollback`.
#[derive(Debug, clap::Args)]
pub struct Rollback {
    /// The revision whose result to restore, as `phalanx history` names it.
    #[arg(value_name = "REVISION", value_parser = NonEmptyStringValueParser::new())]
    revision: String,
    #[command(flatten)]
    pub(crate) options: EditOptions,
}

pub(crate) async fn history(
    ListHistory { limit, verbose, daemon }: &ListHistory,
) -> anyhow::Result<ExitCode> {
    let client = daemon.connection.for_query()?;
    let request = limit
        .iter()
        .fold(Request::get("/v1/history"), |request, limit| request.parameter("limit", &limit.to_string()));
    if daemon.json {
        return print_json(&client.call::<serde_json::Value>(request).await?);
    }
    let history: History = client.call(request).await?;
    let detail = if *verbose { Detail::All } else { Detail::Summarised };
    Ok(print(&text::history(history, detail, &crate::names::of_members(&client).await)))
}

pub(crate) async fn rollback(Rollback { revision, options }: &Rollback) -> anyhow::Result<ExitCode> {
    let client = options.daemon.connection.for_action()?;
    let request = Request::new(Method::POST, format!("/v1/history/{}/rollback", escaped(revision)));
    options.report(&client, &options.send(&client, request).await?, None)
}

pub(crate) async fn acknowledge(daemon: &DaemonArgs) -> anyhow::Result<ExitCode> {
    let client = daemon.connection.for_action()?;
    let options = EditOptions { dry_run: false, force: false, verbose: false, daemon: daemon.clone() };
    let response = options.send(&client, Request::new(Method::DELETE, "/v1/conflicts")).await?;
    options.report_as(&client, &response, None, |_| "no overwritten change is reported any more\n".to_owned())
}
