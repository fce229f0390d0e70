//! Notes about what an import changed or left out, and the reasons for refusing one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;
use std::sync::Arc;

use phalanx_config::printable;

/// A place in the input.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Location {
    /// The file's path.
    pub file: Arc<str>,
    /// The line number, starting at 1, or 0 for the whole file.
    pub line: usize,
}

impl Location {
    pub(crate) fn file(path: &Path) -> Self {
        Self { file: path.to_string_lossy().into(), line: 0 }
    }

    pub(crate) fn at_line(&self, line: usize) -> Self {
        Self { file: Arc::clone(&self.file), line }
    }

    pub(crate) fn with<T>(&self, value: T) -> At<T> {
        At { value, location: self.clone() }
    }

    pub(crate) fn refuse(&self, message: impl Into<String>) -> Refusal {
        Refusal { location: Some(self.clone()), message: message.into() }
    }

    /// Refuses a line that a template engine has yet to fill in. The variable is not named: it may be a password.
    pub(crate) fn refuse_template(&self) -> Refusal {
        self.refuse(
            "this line has a template variable without a value: import the file that the template produces",
        )
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&printable(&self.file))?;
        if self.line > 0 { write!(f, ":{}", self.line) } else { Ok(()) }
    }
}

/// A value with its place in the input.
#[derive(Clone, Debug)]
pub(crate) struct At<T> {
    pub(crate) value: T,
    pub(crate) location: Location,
}

/// One thing that an import changed or left out, or a summary of harmless ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Note {
    /// The settings that the note is about, in order. There is at least one, and only a summary spans files.
    pub locations: Vec<Location>,
    /// One sentence, without the final full stop.
    pub message: String,
    /// True for a summary of differences that do not affect the clients.
    pub is_harmless: bool,
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some((first, others)) = self.locations.split_first() else { return Ok(()) };
        write!(f, "{first}: {}", printable(&self.message))?;
        if !self.is_harmless && !others.is_empty() {
            let lines: Vec<String> = others.iter().map(|other| other.line.to_string()).collect();
            write!(f, " (also line{} {})", if lines.len() == 1 { "" } else { "s" }, lines.join(", "))?;
        }
        f.write_str(".")
    }
}

/// The reason why there is no configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The cause's place in the input, or `None` if an option is the cause.
    pub location: Option<Location>,
    /// One sentence, without the final full stop.
    pub message: String,
}

impl Refusal {
    pub(crate) fn of_options(message: impl Into<String>) -> Self {
        Self { location: None, message: message.into() }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(location) = &self.location {
            write!(f, "{location}: ")?;
        }
        write!(f, "error: {}.", printable(&self.message))
    }
}

impl std::error::Error for Refusal {}

/// Collects notes. Equal notes on several lines of a file become one, and so do harmless ones with the same reason.
#[derive(Default)]
pub(crate) struct Notes {
    /// The places of each message in each file.
    changes: BTreeMap<(Arc<str>, String), BTreeSet<Location>>,
    /// The subjects and places of each reason.
    harmless: BTreeMap<&'static str, (BTreeSet<String>, BTreeSet<Location>)>,
}

impl Notes {
    /// Notes a setting whose counterpart behaves differently.
    pub(crate) fn changed(&mut self, location: &Location, what: impl fmt::Display) {
        self.add(location, format!("changed: {what}"));
    }

    /// Notes a setting that is not in the output.
    pub(crate) fn left_out(&mut self, location: &Location, what: impl fmt::Display, why: impl fmt::Display) {
        self.add(location, format!("left out: {what}: {why}"));
    }

    /// Notes something that the operator should verify or complete.
    pub(crate) fn review(&mut self, location: &Location, what: impl fmt::Display) {
        self.add(location, format!("review: {what}"));
    }

    /// Notes a difference that does not affect the clients.
    pub(crate) fn harmless(&mut self, location: &Location, what: impl fmt::Display, why: &'static str) {
        let (subjects, locations) = self.harmless.entry(why).or_default();
        subjects.insert(what.to_string());
        locations.insert(location.clone());
    }

    fn add(&mut self, location: &Location, message: String) {
        self.changes.entry((Arc::clone(&location.file), message)).or_default().insert(location.clone());
    }

    /// Returns the notes that change behaviour and then the harmless ones, each by file and line.
    pub(crate) fn into_sorted(self) -> Vec<Note> {
        let changes = self.changes.into_iter().map(|((_, message), locations)| Note {
            locations: Vec::from_iter(locations),
            message,
            is_harmless: false,
        });
        let summaries = self.harmless.into_iter().map(|(why, (subjects, locations))| Note {
            locations: Vec::from_iter(locations),
            message: format!("harmless: {}: {why}", Vec::from_iter(subjects).join(", ")),
            is_harmless: true,
        });
        let mut notes: Vec<Note> = changes.chain(summaries).collect();
        notes.sort_by_key(|note| (note.is_harmless, note.locations.first().cloned()));
        notes
    }
}
