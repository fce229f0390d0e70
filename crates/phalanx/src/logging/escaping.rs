//! Escapes control and direction characters in the log, whose fields have text from users, peers and backends.

use std::{fmt, io};

use phalanx_config::{printable, printable_json};
use tracing::field::{Field, Visit};
use tracing_subscriber::field::{RecordFields, VisitOutput as _};
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::{DefaultVisitor, Writer};

/// Formats the fields of the text log. Line feeds are escaped too, so that a field cannot forge an event.
pub(super) struct TextFields;

impl<'writer> FormatFields<'writer> for TextFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> fmt::Result {
        let mut text = String::new();
        let mut visitor = NamingMembers(DefaultVisitor::new(Writer::new(&mut text), true));
        fields.record(&mut visitor);
        visitor.0.finish()?;
        writer.write_str(&printable(&text))
    }
}

/// The fields whose value, if it is a number, is a member's ID.
const MEMBER_FIELDS: [&str; 3] = ["member", "peer", "origin"];

/// Writes a member's name in place of its ID.
struct NamingMembers<'a>(DefaultVisitor<'a>);

impl Visit for NamingMembers<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if MEMBER_FIELDS.contains(&field.name())
            && let Ok(id) = format!("{value:?}").parse::<u32>()
        {
            self.0.record_debug(field, &format_args!("{}", phalanx_status::named(id)));
        } else {
            self.0.record_debug(field, value);
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.record_str(field, value);
    }

    fn record_error(&mut self, field: &Field, value: &(dyn std::error::Error + 'static)) {
        self.0.record_error(field, value);
    }
}

/// Writes the JSON log, whose encoder escapes only ASCII's control characters. Each write must be a whole event.
pub(super) struct JsonLines<W>(pub(super) W);

impl<W: io::Write> io::Write for JsonLines<W> {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        self.0.write_all(printable_json(&String::from_utf8_lossy(event)).as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    #[test]
    fn fields_are_escaped_in_both_formats() {
        let detail = "a\u{1b}[2J\n\u{9b}\u{202e}b";
        let log = || tracing::warn!(%detail, "backend unhealthy");
        let [text, json] = [(); 2].map(|()| tempfile::NamedTempFile::new().unwrap());
        let subscriber = tracing_subscriber::fmt().with_writer(Mutex::new(text.reopen().unwrap()));
        tracing::subscriber::with_default(subscriber.with_ansi(false).fmt_fields(TextFields).finish(), log);
        let subscriber = tracing_subscriber::fmt().with_writer(Mutex::new(JsonLines(json.reopen().unwrap())));
        tracing::subscriber::with_default(subscriber.json().finish(), log);

        let [text, json] = [text, json].map(|file| std::fs::read_to_string(file).unwrap());
        assert!(text.ends_with("backend unhealthy detail=a\\u{1b}[2J\\n\\u{9b}\\u{202e}b\n"), "{text:?}");
        assert!(json.is_ascii(), "{json:?}");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&json).unwrap()["fields"]["detail"], detail);
    }
}
