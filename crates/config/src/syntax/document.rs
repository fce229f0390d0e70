//! Parses a TOML or JSON document into the tree that the field reader takes, and reports its syntax errors.

use std::collections::BTreeSet;
use std::path::Path;

use toml::de::DeTable;

use crate::counted;
use crate::error::{ConfigError, ConfigErrorKind as Kind};
use crate::syntax::format::{DocumentFormat, TopLevel};
use crate::syntax::suggestions::Schema;
use crate::syntax::toml_reader::{Findings, Source};
use crate::syntax::{commented_headers, json, syntax_errors};

/// The most errors that are reported at once. More usually mean one repeated error, or the wrong file.
const MAX_ERRORS: usize = 20;

/// Parses `text` and passes it to `read_fields`. Returns that function's result, which is meaningless if there are
/// errors.
pub(crate) fn read<T>(
    file: &Path,
    text: &str,
    (format, top_level): (DocumentFormat, TopLevel),
    schema: &'static Schema,
    read_fields: impl FnOnce(&Source<'_>, &DeTable<'_>) -> T,
) -> (T, Findings) {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let source = Source::new(file, text, format, schema);
    match format {
        DocumentFormat::Toml => read_toml(source, file, text, read_fields),
        DocumentFormat::Json => {
            let document = json::parse(&source, text, top_level);
            let is_broken = document.is_none();
            let value = read_fields(&source, &document.unwrap_or_default());
            let mut findings = source.finish();
            findings.errors.retain(|error| !is_broken || error.kind == Kind::Syntax);
            (value, findings)
        }
    }
}

/// Keeps the first errors, and replaces the rest with one that counts them.
pub(crate) fn first_errors(mut errors: Vec<ConfigError>) -> Vec<ConfigError> {
    if errors.len() > MAX_ERRORS {
        let more = counted(errors.len() - MAX_ERRORS, "more error", "more errors");
        errors.truncate(MAX_ERRORS);
        let message = format!("{more} not shown: fix the ones above first");
        let (file, field) = (errors[0].file.clone(), String::new());
        errors.push(ConfigError { file, line: 0, field, kind: Kind::More, message });
    }
    errors
}

fn read_toml<T>(
    source: Source<'_>,
    file: &Path,
    text: &str,
    read_fields: impl FnOnce(&Source<'_>, &DeTable<'_>) -> T,
) -> (T, Findings) {
    let (document, syntax) = DeTable::parse_recoverable(text);
    let mut broken = BTreeSet::new();
    // The first line of an unclosed list. Errors from that line on are unreliable.
    let mut unreliable_from = usize::MAX;
    for error in &syntax {
        let line = error.span().map_or(1, |span| source.line(span.start));
        if let Some(open) = syntax_errors::open_list(&source, line, error.message()) {
            broken.insert(open);
            unreliable_from = open;
            source.fail(open, "", Kind::Syntax, "the list that starts here has no closing ]");
            break;
        }
        // The fields below a rejected header collide with those of the section that it repeats.
        let is_follow_on = error.message().starts_with("duplicate key")
            && syntax_errors::header_above(&source, line).is_some_and(|header| broken.contains(&header));
        // Report one syntax error per line: any further ones follow from the first.
        if broken.insert(line) && !is_follow_on {
            let diagnose = broken.len() <= 2 * MAX_ERRORS;
            let cause =
                if diagnose { syntax_errors::cause(&source, line, error.message()) } else { String::new() };
            source.fail(line, "", Kind::Syntax, cause);
        }
    }
    let value = read_fields(&source, document.get_ref());
    let orphans = commented_headers::find(&source);
    let mut findings = source.finish();
    if !broken.is_empty() {
        // Drop errors that may only follow from a syntax error: those on a broken line, and all missing or unknown
        // fields.
        findings.errors.retain(|error| {
            error.kind == Kind::Syntax
                || error.line < unreliable_from
                    && !(broken.contains(&error.line) || matches!(error.kind, Kind::Missing | Kind::Unknown))
        });
    }
    commented_headers::report(orphans, file, &mut findings.errors, &mut findings.warnings);
    (value, findings)
}
