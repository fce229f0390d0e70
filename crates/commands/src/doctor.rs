//! `phalanx doctor`.

use std::process::ExitCode;
use std::time::Duration;

use phalanx_admin::{DoctorOutcome, DoctorReport};

use crate::client::Request;
use crate::query::show_from;
use crate::{DaemonArgs, text};

const EXIT_FAILED: u8 = 3;
const EXIT_UNTESTED: u8 = 4;

/// The daemon responds within 12 s, whatever its peers do.
const TIMEOUT: Duration = Duration::from_secs(14);

/// The arguments of `phalanx doctor`.
#[derive(Debug, clap::Args)]
pub struct Doctor {
    /// List every result, including the tests that passed.
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    daemon: DaemonArgs,
}

pub(crate) async fn doctor(Doctor { all, daemon }: &Doctor) -> anyhow::Result<ExitCode> {
    let request = Request::get("/v1/doctor").timeout(TIMEOUT);
    let (printed, report): (_, DoctorReport) =
        show_from(&daemon.connection.for_full_query()?, daemon.json, request, |report, names| {
            text::doctor::report(report, names, *all)
        })
        .await?;
    Ok(match report.outcome {
        DoctorOutcome::Failed if printed == ExitCode::SUCCESS => ExitCode::from(EXIT_FAILED),
        DoctorOutcome::Untested if printed == ExitCode::SUCCESS => ExitCode::from(EXIT_UNTESTED),
        _ => printed,
    })
}
