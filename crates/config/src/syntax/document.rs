//! Parses a TOML or JSON document into the tree that the field reader takes, and reports its syntax errors.

use std::collections::BTreeSet;
use std::path::Path;

use toml::de::DeTable;

use crate::counted;
use crate::error::{ConfigError, ConfigErrorKind as Kind};
use crate::syntax::format::{DocumentFormat, TopLevel};
use crate::syntax::large_tree::with_parsed;
use crate::syntax::suggestions::Schema;
use crate::syntax::toml_reader::{Findings, MAX_FINDINGS, Source, at_least};
use crate::syntax::{commented_headers, json, size_limits, syntax_errors};

/// The most errors that are reported at once. More usually mean one repeated error, or the wrong file.
const MAX_ERRORS: usize = 20;

/// The largest TOML document of which all syntax errors are reported, instead of one. The parser cannot be told to stop,
/// and keeps up to one error of 250 bytes for each byte.
pub(crate) const MAX_RECOVERED_BYTES: usize = 250_000;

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
    let bytes = match size_limits::estimate(text, format) {
        Ok(bytes) => bytes,
        Err(excess) => {
            let source = Source::new(file, "", format, schema);
            source.fail(excess.line(text), "", Kind::Syntax, excess.message());
            return read_unparsed(source, read_fields);
        }
    };
    let source = Source::new(file, text, format, schema);
    match format {
        DocumentFormat::Toml => {
            with_parsed(bytes, || parse_toml(text), |parsed| read_toml(source, file, parsed, read_fields))
        }
        DocumentFormat::Json => with_parsed(
            bytes,
            || json::parse(text, top_level),
            |parsed| match parsed {
                Ok(document) => (read_fields(&source, document), source.finish()),
                Err((line, message)) => {
                    source.fail(*line, "", Kind::Syntax, message);
                    read_unparsed(source, read_fields)
                }
            },
        ),
    }
}

/// Returns true if what can be parsed of a TOML document `fits`.
pub(crate) fn satisfies(text: &str, fits: impl Fn(&DeTable<'_>) -> bool) -> bool {
    size_limits::estimate(text, DocumentFormat::Toml).is_ok_and(|bytes| {
        with_parsed(bytes, || parse_toml(text), |(table, _)| table.as_ref().is_some_and(&fits))
    })
}

/// Keeps the first errors, and replaces the rest with one that counts them.
pub(crate) fn first_errors(mut errors: Vec<ConfigError>) -> Vec<ConfigError> {
    if errors.len() > MAX_ERRORS {
        let at_least = at_least(errors.len());
        let more = counted(errors.len() - MAX_ERRORS, "more error", "more errors");
        errors.truncate(MAX_ERRORS);
        let message = format!("{at_least}{more} not shown: fix the ones above first");
        let (file, field) = (errors[0].file.clone(), String::new());
        errors.push(ConfigError { file, line: 0, field, kind: Kind::More, message });
    }
    errors
}

/// Returns a meaningless value, and only the errors that explain why the document was not parsed.
fn read_unparsed<T>(
    source: Source<'_>,
    read_fields: impl FnOnce(&Source<'_>, &DeTable<'_>) -> T,
) -> (T, Findings) {
    let value = read_fields(&source, &DeTable::new());
    let mut findings = source.finish();
    findings.errors.retain(|error| error.kind == Kind::Syntax);
    (value, findings)
}

/// A TOML document's tree, unless it is large and invalid, and its syntax errors.
type ParsedToml<'i> = (Option<DeTable<'i>>, Vec<toml::de::Error>);

fn parse_toml(text: &str) -> ParsedToml<'_> {
    if text.len() <= MAX_RECOVERED_BYTES {
        let (document, errors) = DeTable::parse_recoverable(text);
        return (Some(document.into_inner()), errors);
    }
    match DeTable::parse(text) {
        Ok(document) => (Some(document.into_inner()), Vec::new()),
        Err(error) => (None, vec![error]),
    }
}

fn read_toml<T>(
    source: Source<'_>,
    file: &Path,
    (document, syntax): &ParsedToml<'_>,
    read_fields: impl FnOnce(&Source<'_>, &DeTable<'_>) -> T,
) -> (T, Findings) {
    let mut broken = BTreeSet::new();
    // The first line of an unclosed list. Errors from that line on are unreliable.
    let mut unreliable_from = usize::MAX;
    // Diagnosing an error searches the lines above it, so repetitions are skipped.
    let mut seen = BTreeSet::new();
    for error in syntax {
        let line = error.span().map_or(1, |span| source.line(span.start));
        if !seen.insert((line, error.message())) {
            continue;
        }
        if broken.len() == MAX_FINDINGS {
            unreliable_from = line;
            break;
        }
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
    let Some(document) = document else { return read_unparsed(source, read_fields) };
    let value = read_fields(&source, document);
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
