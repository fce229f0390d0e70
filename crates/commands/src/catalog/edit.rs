//! What all changes to the catalog share: their options, the request, and the report of its result.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use hyper::StatusCode;
use phalanx_admin::{EditResult, EditWarning, FieldError};
use phalanx_config::{ConfigError, ConfigErrorKind, printable};

use crate::DaemonArgs;
use crate::actions::author;
use crate::client::{Client, Request, Response, escaped, failure_as_json};
use crate::output::{print, print_error, print_json, report_config_errors, report_invalid_file};
use crate::text::{self, Detail};

/// The exit statuses of the commands that change the catalog, for `--help`.
pub(crate) const EXIT_STATUS: &str = "Exit status: 0 if every active member has the change, 1 if it was refused or the \
    daemon did not respond, 2 if the definition is invalid, 3 if the change was accepted but some members lag.";

/// The exit status when a change was accepted, but is not yet in force and on disk on every active member.
const EXIT_LAGGING: u8 = 3;

/// The time limit of a change. Building the XDP tables of a thousand services takes many seconds.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The options of every change to the catalog.
#[derive(Debug, clap::Args)]
pub(crate) struct EditOptions {
    /// Validate the change and print the difference, but change nothing.
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Proceed even if a service that has connections is removed or loses its last backend, if only drained backends remain, or if another host
    /// uses a new address.
    #[arg(long)]
    pub(super) force: bool,
    /// Print every difference. By default, a large change is summarised.
    #[arg(long)]
    pub(super) verbose: bool,
    #[command(flatten)]
    pub(crate) daemon: DaemonArgs,
}

impl EditOptions {
    /// Sends a change with these options.
    pub(super) async fn send(&self, client: &Client, request: Request) -> anyhow::Result<Response> {
        let author = author();
        let request = if author.is_empty() { request } else { request.parameter("author", &author) };
        client.send(request.flag("dry_run", self.dry_run).flag("force", self.force).timeout(TIMEOUT)).await
    }

    /// With `--json`, prints why the command has sent no change.
    pub(super) fn print_json_refusal(&self, message: &str) -> anyhow::Result<()> {
        if self.daemon.json {
            print_json(&serde_json::json!({ "error": message, "changed": false }))?;
        }
        Ok(())
    }

    /// Prints the response to a change, and returns the exit status. `file` is the origin of the request's body, unless
    /// that was built from the command line.
    pub(super) fn report(
        &self,
        client: &Client,
        response: &Response,
        file: Option<&Path>,
    ) -> anyhow::Result<ExitCode> {
        let detail = if self.verbose { Detail::All } else { Detail::Summarised };
        self.report_as(client, response, file, |result| text::changes(result, detail))
    }

    /// Like [`Self::report`], with another text for an accepted change.
    pub(super) fn report_as(
        &self,
        client: &Client,
        response: &Response,
        file: Option<&Path>,
        describe: impl Fn(&EditResult) -> String,
    ) -> anyhow::Result<ExitCode> {
        if response.status() == StatusCode::OK {
            return self.report_result(client, response, file, describe);
        }
        let errors = client.parse::<Invalid>(response).map(|invalid| invalid.errors).unwrap_or_default();
        if errors.is_empty() {
            return Err(client.refusal(response));
        }
        if self.daemon.json {
            print_json(&failure_as_json(&client.refusal(response)))?;
        }
        let errors: Vec<ConfigError> = errors.into_iter().map(|error| config_error(error, file)).collect();
        Ok(file.map_or_else(|| report_config_errors(&errors), |file| report_invalid_file(file, &errors)))
    }

    fn report_result(
        &self,
        client: &Client,
        response: &Response,
        file: Option<&Path>,
        describe: impl Fn(&EditResult) -> String,
    ) -> anyhow::Result<ExitCode> {
        let result: EditResult = client.parse(response)?;
        let printed = if self.daemon.json {
            print_json(&client.parse::<serde_json::Value>(response)?)?
        } else {
            let notes = result.notes.iter().map(|note| format!("note: {}\n", printable(note)));
            let printed = print(&(describe(&result) + &notes.collect::<String>()));
            for warning in &result.warning_details {
                print_error(&warning_line(warning, file));
            }
            for line in phalanx_config::first::<String>(
                result.problems.iter().map(|one| format!("{}: {}", one.code, one.detail)),
            ) {
                print_error(&format!("problem: {}", printable(&line)));
            }
            printed
        };
        if result.lagging.is_empty() || result.dry_run {
            return Ok(printed);
        }
        result
            .lagging
            .iter()
            .for_each(|member| print_error(&format!("lagging: {}", printable(&member.reason))));
        print_error(&format!(
            "phalanx: accepted, but not yet in force and on disk on {}: `phalanx services` there shows what remains",
            if result.lagging.len() == 1 { "that member" } else { "these members" }
        ));
        Ok(ExitCode::from(EXIT_LAGGING))
    }
}

/// The part of a problem that lists the errors in a definition.
#[derive(serde::Deserialize)]
struct Invalid {
    errors: Vec<FieldError>,
}

/// Converts an error to the type that `phalanx check` prints. A body that was built from flags has no useful lines.
fn config_error(error: FieldError, file: Option<&Path>) -> ConfigError {
    let kind =
        if error.counts_omitted == Some(true) { ConfigErrorKind::More } else { ConfigErrorKind::Value };
    let FieldError { field, line, message, .. } = error;
    let (file, line) = file.map_or((Path::new("phalanx"), 0), |file| (file, line));
    ConfigError { file: file.to_owned(), line, field, kind, message }
}

/// Formats a warning. One that refers to a line of `file` is located as an error is.
fn warning_line(EditWarning { line, message }: &EditWarning, file: Option<&Path>) -> String {
    printable(&match file.filter(|_| *line > 0) {
        Some(file) => format!("{}:{line}: warning: {message}.", file.display()),
        None => format!("warning: {message}"),
    })
}

/// Returns the path of a service's resource.
pub(super) fn service_path(name: &str) -> String {
    format!("/v1/services/{}", escaped(name))
}
