//! Reads fields from a TOML document and collects the errors with their line numbers.
//!
//! `serde` stops at the first error, but an operator wants to see all of them. This reader therefore takes each field
//! by name, and reports the fields that remain as unknown.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Duration;

use serde::de::DeserializeOwned;
use toml::de::{DeTable, DeValue};

use crate::error::{ConfigError, ConfigErrorKind, ConfigWarning};
use crate::lookalike_characters::{self, lookalike, shown};
use crate::syntax::format::DocumentFormat;
use crate::syntax::keywords::keyword;
use crate::syntax::suggestions::{self, Schema};
use crate::syntax::values::{self, Read, wrong};

/// The most errors, and the most warnings, that are kept. The reader stops at this many errors.
pub(crate) const MAX_FINDINGS: usize = 1000;

/// The most items in a list of a member's settings, such as its interfaces: one for each VLAN. Such items are compared
/// with each other.
pub(crate) const MAX_SHORT_LIST: usize = 4096;

/// The longest line, in bytes, that is searched for the cause of a mistake. No person has typed a longer one.
const MAX_DIAGNOSED_LINE: usize = 10_000;

/// The longest text, in bytes, for which the fields that the reader looks up are collected. Only a [`Schema`] needs them,
/// and they would take a quarter of the time for a large document.
const MAX_SCHEMA_TEXT: usize = 100_000;

/// Returns the words to put before a count of findings, of which some may not have been kept.
pub(crate) const fn at_least(findings: usize) -> &'static str {
    if findings >= MAX_FINDINGS { "at least " } else { "" }
}

/// The text of the file, and the errors and warnings found so far.
pub(crate) struct Source<'a> {
    file: &'a Path,
    text: &'a str,
    format: DocumentFormat,
    pub(crate) schema: &'a Schema,
    /// The byte offset at which each line starts, so that finding the line of a field does not read the file again.
    starts: Vec<usize>,
    errors: RefCell<Vec<ConfigError>>,
    warnings: RefCell<Vec<ConfigWarning>>,
    known: RefCell<BTreeSet<String>>,
}

/// The errors and warnings found in a configuration file.
pub(crate) struct Findings {
    /// The configuration errors, sorted by line.
    pub(crate) errors: Vec<ConfigError>,
    /// The configuration warnings, sorted by line.
    pub(crate) warnings: Vec<ConfigWarning>,
    /// Every field that the reader looked up, unless the text is longer than [`MAX_SCHEMA_TEXT`].
    pub(crate) known: BTreeSet<String>,
}

impl<'a> Source<'a> {
    pub(crate) fn new(file: &'a Path, text: &'a str, format: DocumentFormat, schema: &'a Schema) -> Self {
        let ends = text.bytes().enumerate().filter(|(_, byte)| *byte == b'\n');
        Self {
            file,
            text,
            format,
            schema,
            starts: std::iter::once(0).chain(ends.map(|(at, _)| at + 1)).collect(),
            errors: RefCell::default(),
            warnings: RefCell::default(),
            known: RefCell::default(),
        }
    }

    /// Returns the line number of a byte offset, starting at 1.
    pub(crate) fn line(&self, offset: usize) -> usize {
        self.starts.partition_point(|start| *start <= offset).max(1)
    }

    pub(crate) fn line_count(&self) -> usize {
        self.starts.len()
    }

    /// Returns the text of a line without its line ending, or nothing if it is too long to diagnose.
    pub(crate) fn line_text(&self, line: usize) -> &'a str {
        let start = self.starts.get(line.saturating_sub(1)).copied().unwrap_or(self.text.len());
        let end = self.starts.get(line).copied().unwrap_or(self.text.len());
        if end - start > MAX_DIAGNOSED_LINE {
            ""
        } else {
            self.text[start..end].trim_end_matches(['\n', '\r'])
        }
    }

    /// Returns true if further errors are not kept, so that reading on is useless.
    fn is_full(&self) -> bool {
        self.errors.borrow().len() >= MAX_FINDINGS
    }

    pub(crate) fn fail(&self, line: usize, field: &str, kind: ConfigErrorKind, message: impl Into<String>) {
        if self.is_full() {
            return;
        }
        self.errors.borrow_mut().push(ConfigError {
            file: self.file.to_owned(),
            line,
            field: field.to_owned(),
            kind,
            message: lookalike_characters::message(&message.into()),
        });
    }

    /// Records a warning, which does not reject the file.
    pub(crate) fn warn(&self, line: usize, field: &str, message: impl Into<String>) {
        if self.warnings.borrow().len() >= MAX_FINDINGS {
            return;
        }
        self.warnings.borrow_mut().push(ConfigWarning {
            file: self.file.to_owned(),
            line,
            field: field.to_owned(),
            message: message.into(),
        });
    }

    pub(crate) fn finish(self) -> Findings {
        let (mut errors, mut warnings) = (self.errors.into_inner(), self.warnings.into_inner());
        errors.sort_by_key(|error| error.line);
        warnings.sort_by_key(|warning| warning.line);
        Findings { errors, warnings, known: self.known.into_inner() }
    }
}

/// One table of the TOML document.
pub(crate) struct Section<'a, 'i> {
    source: &'a Source<'a>,
    name: String,
    line: usize,
    /// True for an element of an array of tables, `[[name]]`.
    repeats: bool,
    table: Option<&'a DeTable<'i>>,
    asked: BTreeSet<&'static str>,
    /// The fields whose values [`Self::take`] has rejected.
    invalid: Vec<&'static str>,
    /// The service and backend that the section belongs to. It is set only for JSON, which is often a single line.
    owner: String,
}

/// A value from the TOML document, with its line number.
#[derive(Clone, Debug)]
pub(crate) struct At<T> {
    pub(crate) value: T,
    pub(crate) line: usize,
}

impl<'a, 'i> Section<'a, 'i> {
    /// The document's top level, which holds the fields of section `name`. The name is empty for a whole file.
    pub(crate) fn root(source: &'a Source<'a>, name: &str, table: &'a DeTable<'i>) -> Self {
        Self {
            source,
            name: name.to_owned(),
            line: 1,
            repeats: false,
            table: Some(table),
            asked: BTreeSet::new(),
            invalid: Vec::new(),
            owner: String::new(),
        }
    }

    /// Accepts `key` without reading its value. Returns its line number if it is present.
    pub(crate) fn skip(&mut self, key: &'static str) -> Option<usize> {
        self.ask(key).map(|(_, line)| line)
    }

    /// Returns true if the file lacks this section.
    pub(crate) fn is_missing(&self) -> bool {
        self.table.is_none()
    }

    /// Returns true if a subsection that could not be read is present in another form, which was already reported.
    pub(crate) fn is_malformed(&self, key: &str) -> bool {
        let value = self.table.and_then(|table| table.get(key));
        value.is_some_and(|value| value.get_ref().as_array().is_none_or(|items| !items.is_empty()))
    }

    /// The line number of the TOML section's header.
    pub(crate) fn line(&self) -> usize {
        self.line
    }

    /// The full name of a configuration field, including its section.
    pub(crate) fn field(&self, key: &str) -> String {
        if self.name.is_empty() { key.to_owned() } else { format!("{}.{key}", self.name) }
    }

    pub(crate) fn fail(&self, line: usize, key: &str, kind: ConfigErrorKind, message: impl Into<String>) {
        self.source.fail(line, &self.field(key), kind, self.with_owner(message.into()));
    }

    /// Reports that the field `key` contradicts other settings, unless it is absent or already has an invalid value.
    pub(crate) fn conflict(&mut self, key: &'static str, message: impl Into<String>) {
        if let Some(line) = self.skip(key).filter(|_| !self.is_invalid(key)) {
            self.fail(line, key, ConfigErrorKind::Conflict, message);
        }
    }

    /// Calls `read`, which reads this section several times, and keeps each of its errors and warnings once.
    pub(crate) fn read_repeatedly<T>(&mut self, read: impl FnOnce(&mut Self) -> T) -> T {
        fn drop_repetitions<T: PartialEq>(findings: &mut Vec<T>, from: usize) {
            for finding in findings.split_off(from) {
                if !findings[from..].contains(&finding) {
                    findings.push(finding);
                }
            }
        }
        let errors = self.source.errors.borrow().len();
        let warnings = self.source.warnings.borrow().len();
        let result = read(self);
        drop_repetitions(&mut self.source.errors.borrow_mut(), errors);
        drop_repetitions(&mut self.source.warnings.borrow_mut(), warnings);
        result
    }

    /// Returns true if the field `key` has been read, and its value was rejected.
    pub(crate) fn is_invalid(&self, key: &'static str) -> bool {
        self.invalid.contains(&key)
    }

    pub(crate) fn warn(&self, line: usize, key: &str, message: impl Into<String>) {
        self.source.warn(line, &self.field(key), self.with_owner(message.into()));
    }

    fn with_owner(&self, message: String) -> String {
        if self.owner.is_empty() { message } else { format!("in {}: {message}", self.owner) }
    }

    /// Returns the path of the document.
    pub(crate) const fn file(&self) -> &Path {
        self.source.file
    }

    fn is_json(&self) -> bool {
        self.source.format == DocumentFormat::Json
    }

    /// Warns about a path with a space at either end, which is valid but rarely intended.
    pub(crate) fn warn_of_spaces(&self, line: usize, key: &str, path: &Path) {
        let path = path.to_string_lossy();
        if path.trim() != path {
            let message =
                format!("the path has a leading or trailing space: write \"{}\"", shown(path.trim()));
            self.warn(line, key, message);
        }
    }

    fn ask(&mut self, key: &'static str) -> Option<(&'a DeValue<'i>, usize)> {
        self.asked.insert(key);
        if self.source.text.len() <= MAX_SCHEMA_TEXT {
            self.source.known.borrow_mut().insert(self.field(key));
        }
        let (at, value) = self.table?.get_key_value(key)?;
        Some((value.get_ref(), self.source.line(at.span().start)))
    }

    /// Reports that the required field `key` is missing from this section.
    fn missing(&self, key: &str, example: &str) {
        if self.table.is_none() {
            // The whole section is missing, which was already reported.
            return;
        }
        let section = match (self.name.as_str(), self.repeats) {
            _ if self.is_json() => "the object".to_owned(),
            ("", _) => "the file".to_owned(),
            (name, false) => format!("section [{name}]"),
            (name, true) => format!("this [[{name}]]"),
        };
        let example =
            if self.is_json() { format!("\"{key}\": {example}") } else { format!("{key} = {example}") };
        self.fail(
            self.line,
            key,
            ConfigErrorKind::Missing,
            format!("{section} lacks this required field: add it, for example {example}"),
        );
    }

    /// Reads an optional field of any type. `read` converts the value, or describes the expected form.
    pub(crate) fn take<T>(
        &mut self,
        key: &'static str,
        read: impl FnOnce(&'a DeValue<'i>) -> Read<T>,
    ) -> Option<At<T>> {
        let (value, line) = self.ask(key)?;
        match read(value) {
            Ok(value) => Some(At { value, line }),
            Err((kind, message)) => {
                self.fail(line, key, kind, message);
                self.invalid.push(key);
                None
            }
        }
    }

    /// Reads a field that has a default. Returns `None` if it is invalid, so that the rules that depend on it can be
    /// skipped.
    pub(crate) fn take_or<T>(
        &mut self,
        key: &'static str,
        default: T,
        read: impl FnOnce(&'a DeValue<'i>) -> Read<T>,
    ) -> Option<T> {
        if self.ask(key).is_none() { Some(default) } else { self.take(key, read).map(|at| at.value) }
    }

    /// Reads a required configuration field.
    pub(crate) fn require<T>(
        &mut self,
        key: &'static str,
        example: &str,
        read: impl FnOnce(&'a DeValue<'i>) -> Read<T>,
    ) -> Option<At<T>> {
        if self.ask(key).is_none() {
            self.missing(key, example);
            return None;
        }
        self.take(key, read)
    }

    pub(crate) fn integer(&mut self, key: &'static str, range: RangeInclusive<u32>, default: u32) -> u32 {
        self.take(key, |value| values::integer(value, range)).map_or(default, |at| at.value)
    }

    pub(crate) fn port(&mut self, key: &'static str, default: u16) -> At<u16> {
        self.take(key, values::port).unwrap_or(At { value: default, line: self.line })
    }

    pub(crate) fn boolean(&mut self, key: &'static str, default: bool) -> bool {
        self.optional_boolean(key).unwrap_or(default)
    }

    /// Reads an optional boolean, for fields where an explicit value means something different from an absent one.
    pub(crate) fn optional_boolean(&mut self, key: &'static str) -> Option<bool> {
        self.take(key, values::boolean).map(|at| at.value)
    }

    pub(crate) fn duration(
        &mut self,
        key: &'static str,
        range: RangeInclusive<Duration>,
        default: Duration,
    ) -> At<Duration> {
        self.take(key, |value| values::duration(value, range))
            .unwrap_or(At { value: default, line: self.line })
    }

    /// Reads a configuration field whose value is one of several keywords.
    pub(crate) fn keyword<T: DeserializeOwned + Default>(&mut self, key: &'static str) -> T {
        self.take(key, keyword::<T>).map(|at| at.value).unwrap_or_default()
    }

    /// Reads an optional list of strings, and converts each with `read`.
    pub(crate) fn list<T>(
        &mut self,
        key: &'static str,
        mut read: impl FnMut(&str) -> Result<T, String>,
    ) -> Option<Vec<At<T>>> {
        let (value, line) = self.ask(key)?;
        let Some(array) = value.as_array() else {
            let one = value.as_str().map(|text| {
                format!(
                    "[{}]",
                    values::as_items(text).unwrap_or_else(|| format!("\"{}\"", shown(text.trim())))
                )
            });
            let (kind, message) =
                values::wrong_with_suggestion("a list of strings: [\"..\", \"..\"]".to_owned(), value, one);
            self.fail(line, key, kind, message);
            return None;
        };
        let mut out = Vec::new();
        for item in array.iter().take_while(|_| !self.source.is_full()) {
            let line = self.source.line(item.span().start);
            match item.get_ref().as_str() {
                Some(text) => match read(text) {
                    Ok(value) => out.push(At { value, line }),
                    Err(mut message) => {
                        if let Some(items) = values::as_items(text)
                            && values::items(text).all(|item| read(item).is_ok())
                        {
                            message = format!("{message}; for several items, write {items}");
                        }
                        self.fail(line, key, ConfigErrorKind::Value, message);
                    }
                },
                None => {
                    let (kind, message) = wrong("a list of strings".to_owned(), item.get_ref());
                    self.fail(line, key, kind, message);
                }
            }
        }
        Some(out)
    }

    /// Like [`Self::list`], for at most [`MAX_SHORT_LIST`] items.
    pub(crate) fn short_list<T>(
        &mut self,
        key: &'static str,
        read: impl FnMut(&str) -> Result<T, String>,
    ) -> Option<Vec<At<T>>> {
        let (value, line) = self.ask(key)?;
        if let Some(count) = value.as_array().map(|items| items.len()).filter(|count| *count > MAX_SHORT_LIST)
        {
            let message = format!("too many items ({count}): list at most {MAX_SHORT_LIST}");
            self.fail(line, key, ConfigErrorKind::Range, message);
            return None;
        }
        self.list(key, read)
    }

    fn child(&self, key: &str, line: usize, table: Option<&'a DeTable<'i>>) -> Self {
        Self {
            source: self.source,
            name: self.field(key),
            line,
            repeats: false,
            table,
            asked: BTreeSet::new(),
            invalid: Vec::new(),
            owner: self.owner.clone(),
        }
    }

    /// Returns a subsection if the file has it.
    pub(crate) fn section(&mut self, key: &'static str) -> Option<Self> {
        let (value, line) = self.ask(key)?;
        let table = value.as_table();
        if table.is_none() {
            let head = self.field(key);
            let what = if value.is_array() { "cannot be repeated" } else { "needs a header" };
            self.fail_shape(line, key, "an object", format!("this section {what}: write [{head}]"));
        }
        table.map(|table| self.child(key, line, Some(table)))
    }

    /// Returns a subsection, or an empty one if the file lacks it.
    pub(crate) fn section_or_empty(&mut self, key: &'static str) -> Self {
        self.section(key).unwrap_or_else(|| self.child(key, self.line, None))
    }

    /// Returns the elements of an array of tables, or none if the key is absent.
    pub(crate) fn sections(&mut self, key: &'static str) -> impl Iterator<Item = Self> + use<'a, 'i> {
        const LIST: &str = "a list of objects";
        let (source, head) = (self.source, self.field(key));
        let array = self.ask(key).and_then(|(value, line)| {
            if !value.is_array() {
                let message =
                    format!("this section is repeatable and needs double brackets: write [[{head}]]");
                self.fail_shape(line, key, LIST, message);
            }
            value.as_array()
        });
        // The caller goes on using this section while it reads the elements.
        let parent = Self { name: self.name.clone(), ..self.child(key, self.line, None) };
        let items = array.into_iter().flat_map(|array| array.iter()).enumerate();
        items.take_while(move |_| !source.is_full()).filter_map(move |(index, item)| {
            let line = source.line(item.span().start);
            let Some(table) = item.get_ref().as_table() else {
                parent.fail_shape(line, key, LIST, format!("this is a section: write [[{head}]]"));
                return None;
            };
            let owner = parent.owner_of(key, index, table);
            Some(Self { repeats: true, owner, ..parent.child(key, line, Some(table)) })
        })
    }

    /// Identifies an element of the array `key` by its name, else by its address, else by its position.
    fn owner_of(&self, key: &str, index: usize, table: &DeTable<'_>) -> String {
        if !self.is_json() {
            return String::new();
        }
        let label = ["name", "address"].into_iter().find_map(|field| table.get(field)?.get_ref().as_str());
        let label =
            label.filter(|label| !label.is_empty()).map_or_else(|| format!("number {}", index + 1), shown);
        let separator = if self.owner.is_empty() { "" } else { ", " };
        format!("{}{separator}{key} {label}", self.owner)
    }

    /// Reports that `key` does not hold a section, in the terms of the document's format.
    fn fail_shape(&self, line: usize, key: &str, json_shape: &str, toml_message: String) {
        let message = if self.is_json() { format!("expected {json_shape}") } else { toml_message };
        self.fail(line, key, ConfigErrorKind::Value, message);
    }

    /// Reports each field that was never looked up as unknown.
    pub(crate) fn finish(self) {
        for (key, _) in self.table.into_iter().flat_map(DeTable::iter) {
            let name: &str = key.get_ref();
            if self.asked.contains(name) {
                continue;
            }
            if self.source.is_full() {
                return;
            }
            let message = if let Some(lookalike) = lookalike(name) {
                format!("it contains {lookalike}")
            } else {
                suggestions::advice(self.source.schema, &self.name, name, &self.asked)
            };
            let message = format!("unknown field; {message}");
            self.fail(self.source.line(key.span().start), &shown(name), ConfigErrorKind::Unknown, message);
        }
    }
}
