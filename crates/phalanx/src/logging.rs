//! Sets up logging to stderr, as text or JSON, through a dedicated thread.
//!
//! A member that blocks on stderr, because of a full pipe or a busy disk, would miss its probes and be suspected.
//! Callers therefore only queue their lines for that thread. When the queue is full (128,000 lines), new lines are
//! dropped and counted.

use std::io::{IsTerminal as _, Write};
use std::sync::OnceLock;

use tracing_appender::non_blocking::{ErrorCounter, NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::EnvFilter;

use phalanx_config::log_levels::{EXPECTED, Levels};
use phalanx_config::{LogConfig, LogFormat, method_name, shown};
use phalanx_flow::{BackendId, Method};
use phalanx_forwarder::BackendKey;

pub(crate) mod connections;
mod escaping;
mod journal;

/// The guard that [`start`] returns. Logging continues while it lives, and dropping it flushes queued lines for up to a
/// second.
#[must_use = "nothing is logged once this is dropped"]
pub struct Logging {
    _writer: WorkerGuard,
}

/// Counts the lines that were dropped because the queue was full.
static DROPPED: OnceLock<ErrorCounter> = OnceLock::new();

/// The format with which logging has started.
static FORMAT: OnceLock<LogFormat> = OnceLock::new();

/// Starts logging. `PHALANX_LOG` overrides `log.level` if it is set and not empty. A second call changes nothing.
pub fn start(config: &LogConfig) -> Logging {
    let wanted = std::env::var_os("PHALANX_LOG").map(|text| text.to_string_lossy().into_owned());
    let (filter, env_warnings) = choose(wanted.as_deref(), &config.level);
    let stderr: Box<dyn Write + Send> = match config.format {
        LogFormat::Text => Box::new(std::io::stderr()),
        LogFormat::Json => Box::new(escaping::JsonLines(std::io::stderr())),
    };
    let (writer, guard) = NonBlockingBuilder::default().thread_name("log").finish(stderr);
    let dropped = writer.error_counter();
    FORMAT.get_or_init(|| config.format);
    let builder = tracing_subscriber::fmt()
        // The log level was validated when the configuration was read.
        .with_env_filter(
            EnvFilter::try_new(without_kube_client(&filter)).unwrap_or_else(|_| EnvFilter::new("info")),
        )
        .with_writer(writer)
        .with_ansi(std::io::stderr().is_terminal());
    let started = match config.format {
        LogFormat::Text if journal::is_journal(std::io::stderr()) => builder
            .fmt_fields(escaping::TextFields)
            .event_format(journal::JournalFormat::default())
            .try_init(),
        LogFormat::Text => builder.fmt_fields(escaping::TextFields).try_init(),
        LogFormat::Json => builder.json().flatten_event(true).try_init(),
    };
    match started {
        Ok(()) => DROPPED.set(dropped).unwrap_or_default(),
        Err(_) => tracing::debug!("logging was already started"),
    }
    for env_warning in env_warnings {
        tracing::warn!(detail = %env_warning, "problem with PHALANX_LOG");
    }
    Logging { _writer: guard }
}

/// Silences the Kubernetes client unless `filter` names it. It logs each failed request as an error, several times per
/// second during an outage that the member reports once.
fn without_kube_client(filter: &str) -> String {
    if filter.contains("kube_client") { filter.to_owned() } else { format!("{filter},kube_client=off") }
}

/// Returns the effective filter, and any warnings about the one in `PHALANX_LOG`.
fn choose(wanted: Option<&str>, level: &str) -> (String, Vec<String>) {
    match wanted.filter(|text| !text.trim().is_empty()).map(|text| (text, Levels::parse(text))) {
        None => (level.to_owned(), Vec::new()),
        Some((_, Ok(levels))) => (levels.filter, levels.warnings),
        Some((text, Err(_))) => {
            let env_warning = format!(
                "\"{}\" is not a log level, so log.level is used instead: expected {EXPECTED}",
                shown(text)
            );
            (level.to_owned(), vec![env_warning])
        }
    }
}

/// Formats the field `backend`.
pub fn backend_field(backend: &BackendId) -> String {
    format_backend(backend, FORMAT.get().copied().unwrap_or(LogFormat::Text))
}

fn format_backend(backend: &BackendId, format: LogFormat) -> String {
    match Method::from_u8(backend.method) {
        Some(method) if format == LogFormat::Text => {
            format!("{} by {}", BackendKey::of(backend), method_name(method))
        }
        // Log queries may match the value that the releases wrote, which is the `Debug` output.
        _ => format!("{backend:?}"),
    }
}

/// Returns the number of log lines that were dropped because the queue was full.
pub fn dropped_lines() -> u64 {
    DROPPED.get().map_or(0, |dropped| dropped.dropped_lines() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backend_is_plain_in_text_and_unchanged_in_json() {
        let backend = BackendId::new([10, 0, 2, 21].into(), Method::L2, 0);
        assert_eq!(format_backend(&backend, LogFormat::Text), "10.0.2.21 by l2");
        assert_eq!(format_backend(&backend, LogFormat::Json), "10.0.2.21 by Some(L2)");
    }

    #[test]
    fn kube_client_logs_only_on_request() {
        assert_eq!(without_kube_client("debug"), "debug,kube_client=off");
        assert_eq!(without_kube_client("info,kube_client=debug"), "info,kube_client=debug");
    }

    #[test]
    fn environment_overrides_level_unless_invalid() {
        assert_eq!(choose(None, "info"), ("info".to_owned(), vec![]));
        assert_eq!(choose(Some("debug"), "info"), ("debug".to_owned(), vec![]));
        assert_eq!(choose(Some("WARNING"), "info"), ("warn".to_owned(), vec![]));
        for nothing in ["", "  "] {
            assert_eq!(choose(Some(nothing), "info"), ("info".to_owned(), vec![]));
        }
        let (filter, env_warnings) = choose(Some("verbose"), "info");
        assert!(
            filter == "info" && env_warnings.len() == 1 && env_warnings[0].contains("verbose"),
            "{env_warnings:?}"
        );
    }
}
