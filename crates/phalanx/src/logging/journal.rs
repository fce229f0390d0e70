//! The log format for the systemd journal, which adds its own timestamps and reads a priority prefix on each line
//! (sd-daemon(3)).

use std::fmt;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt as _;

use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::{Format, Full, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// Returns true if `stream` is connected to the journal. systemd puts that stream's device and inode in
/// `JOURNAL_STREAM` (systemd.exec(5)).
pub(super) fn is_journal(stream: impl AsFd) -> bool {
    let named = std::env::var("JOURNAL_STREAM").unwrap_or_default();
    let own = stream.as_fd().try_clone_to_owned().and_then(|file| std::fs::File::from(file).metadata());
    own.is_ok_and(|own| named == format!("{}:{}", own.dev(), own.ino()))
}

/// Formats log lines for the systemd journal.
pub(super) struct JournalFormat(Format<Full, ()>);

impl Default for JournalFormat {
    fn default() -> Self {
        Self(Format::default().without_time().with_level(false).with_ansi(false))
    }
}

impl<S, N> FormatEvent<S, N> for JournalFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        // Syslog severities (RFC 5424 §6.2.1).
        let priority = match *event.metadata().level() {
            Level::ERROR => 3,
            Level::WARN => 4,
            Level::INFO => 6,
            Level::DEBUG | Level::TRACE => 7,
        };
        write!(writer, "<{priority}>")?;
        self.0.format_event(context, writer, event)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Seek as _};

    use super::*;

    #[test]
    fn journal_line_has_priority_prefix_and_no_timestamp() {
        let mut file = tempfile::tempfile().expect("a file");
        let own = file.try_clone().expect("a file");
        let subscriber = tracing_subscriber::fmt()
            .with_writer(move || own.try_clone().expect("a file"))
            .event_format(JournalFormat::default())
            .finish();
        tracing::subscriber::with_default(subscriber, || {
            tracing::warn!(target: "phalanx", "backend unhealthy");
            tracing::info!(target: "phalanx", member = 2, "member joined");
        });
        let mut text = String::new();
        file.rewind().expect("rewind");
        file.read_to_string(&mut text).expect("text");
        assert_eq!(text, "<4>phalanx: backend unhealthy\n<6>phalanx: member joined member=2\n");
        assert!(!is_journal(&file), "this file is not a journal stream");
    }
}
