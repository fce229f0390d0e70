//! `phalanx export`: prints services in the form that `phalanx apply` accepts.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use hyper::header;
use phalanx_config::{NOT_SHOWN, printable, printable_toml};

use crate::DaemonArgs;
use crate::client::Request;
use crate::output::{print, print_error, print_json};

/// The arguments of `phalanx export`.
#[derive(Debug, clap::Args)]
pub struct Export {
    /// The services to print: the applied ones (api), those of the daemon's configuration file or of Kubernetes, or all that are in force.
    #[arg(long, default_value = "api", value_parser = ["api", "file", "kubernetes", "all"])]
    source: String,
    /// Print only the services whose `sites` is just this one.
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    site: Option<String>,
    /// Write the catalog's entity tag to this file, for `phalanx apply --if-match`.
    #[arg(long, value_name = "FILE")]
    etag_file: Option<PathBuf>,
    #[command(flatten)]
    daemon: DaemonArgs,
}

pub(crate) async fn export(Export { source, site, etag_file, daemon }: &Export) -> anyhow::Result<ExitCode> {
    let client = daemon.connection.for_full_query()?;
    // The daemon writes the document, so that it keeps fields that this program is too old to know.
    let mut request = Request::get("/v1/services/-/export")
        .parameter("source", source)
        .header(header::ACCEPT, if daemon.json { "application/json" } else { "application/toml" });
    if let Some(site) = site {
        request = request.parameter("site", site);
    }
    let response = client.fetch(request).await?;
    if let Some(file) = etag_file {
        let tag = response.headers().get(header::ETAG).context("the response has no entity tag")?;
        std::fs::write(file, format!("{}\n", tag.to_str()?.trim_matches('"')))
            .with_context(|| format!("cannot write {}", printable(&file.to_string_lossy())))?;
    }
    let text = str::from_utf8(response.body()).context("the response is not UTF-8")?;
    let status = if daemon.json {
        print_json(&client.parse::<serde_json::Value>(&response)?)?
    } else {
        print(&printable_toml(text))
    };
    // A backup must not lack anything unnoticed.
    if text.contains(&format!("\"{NOT_SHOWN}\"")) {
        print_error(&format!(
            "phalanx: the output has \"{NOT_SHOWN}\" for the requests of some checks, so it cannot be applied; run this \
             command as root on a member, or with a read-write token"
        ));
        return Ok(ExitCode::FAILURE);
    }
    Ok(status)
}
