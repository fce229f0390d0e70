//! Finds lines that stayed when their section's header was commented out. TOML adds them to the section above, where
//! they are often valid: the backends of a disabled service silently join the previous service.

use std::path::Path;

use crate::error::{ConfigError, ConfigErrorKind, ConfigWarning};
use crate::syntax::suggestions::head;
use crate::syntax::syntax_errors::{header_name, without_comment};
use crate::syntax::toml_reader::{MAX_FINDINGS, Source};

/// Configuration lines that were left behind when their section's header was commented out.
pub(crate) struct Orphan {
    /// The number of the first line that was left behind by the commented-out section header.
    line: usize,
    /// The line of the next header, or `usize::MAX`.
    end: usize,
    /// The field or section on `line`.
    field: String,
    message: String,
}

/// Returns the first orphan after each commented-out header.
pub(crate) fn find(source: &Source<'_>) -> Vec<Orphan> {
    let mut orphans: Vec<Orphan> = Vec::new();
    // The commented-out headers since the last active one: the latest, and the latest `[[service]]`.
    let (mut latest, mut service) = (None, None);
    for line in 1..=source.line_count() {
        let text = source.line_text(line).trim();
        let code = without_comment(text.trim_start_matches(['#', ' ', '\t'])).trim();
        let (commented, field) = match (text.starts_with('#'), header_name(code)) {
            (true, Some(name)) => {
                latest = Some((name, line));
                service = latest.filter(|_| name == "service").or(service);
                continue;
            }
            (true, None) => continue,
            (false, Some(name)) => {
                if let Some(previous) = orphans.last_mut() {
                    previous.end = previous.end.min(line);
                }
                latest = None;
                (service.take().filter(|_| name.starts_with("service.")), name.to_owned())
            }
            (false, None) => {
                let (Some((section, _)), Some((key, _))) = (latest, code.split_once('=')) else { continue };
                let field = format!("{section}.{}", key.trim());
                (latest.take_if(|_| source.schema.contains(&field)), field)
            }
        };
        if let Some((section, header_line)) = commented {
            let message = format!(
                "the {} on line {header_line} is commented out, so line {line} is part of the {} above it: comment \
                 out the whole section, or restore its header",
                head(section),
                if header_name(code).is_some() { "service" } else { "section" },
            );
            orphans.push(Orphan { line, end: usize::MAX, field, message });
            if orphans.len() == MAX_FINDINGS {
                break;
            }
        }
    }
    orphans
}

/// Reports each orphan as a warning. Warnings are not shown for an invalid file, so the orphan's first error, if it has
/// one, also gets the explanation. `errors` are sorted by line.
pub(crate) fn report(
    orphans: Vec<Orphan>,
    file: &Path,
    errors: &mut [ConfigError],
    warnings: &mut Vec<ConfigWarning>,
) {
    for Orphan { line, end, field, message } in orphans {
        let first = errors.partition_point(|error| error.line < line);
        if let Some(error) = errors.get_mut(first).filter(|error| error.line < end)
            && matches!(
                error.kind,
                ConfigErrorKind::Syntax | ConfigErrorKind::Unknown | ConfigErrorKind::Duplicate
            )
        {
            error.message = format!("{}; note that {message}", error.message);
        }
        warnings.push(ConfigWarning { file: file.to_owned(), line, field, message });
    }
    warnings.sort_by_key(|warning| warning.line);
}
