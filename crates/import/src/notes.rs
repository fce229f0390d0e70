//! Notes about what an import changed or left out, and the reasons for refusing one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use phalanx_config::printable;

use crate::limits::MAX_NOTES;

/// The manual's list of the differences from HAProxy that nearly every file has.
const USUAL_DIFFERENCES: &str = "docs/reference/haproxy.md#usual-differences";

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

    pub(crate) fn refuse(&self, message: impl Into<String>) -> ImportError {
        ImportError { location: Some(self.clone()), message: message.into() }
    }

    /// Refuses a line that a template engine has yet to fill in. The variable is not named: it may be a password.
    pub(crate) fn refuse_template(&self) -> ImportError {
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

/// The reason why a section is left out, at the line that causes it.
pub(crate) type Obstacle = At<String>;

/// How much a kind of note matters, from most to least.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Importance {
    /// A service, a backend or a check is not in the output.
    Loss,
    /// Traffic may go elsewhere, or by another protocol.
    Traffic,
    /// The operator must verify or complete something else.
    Review,
    /// Any other difference in behaviour.
    Other,
    /// A summary of differences that do not affect the clients.
    Harmless,
    /// The link to the differences that nearly every file has.
    Usual,
}

/// One thing that an import changed or left out, or a summary of harmless ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Note {
    /// The settings that the note is about, in order. There is at least one, and only a summary spans files.
    pub locations: Vec<Location>,
    /// One sentence, without the final full stop.
    pub message: String,
    /// How much the note matters.
    pub importance: Importance,
}

impl Note {
    /// Returns true for a note that sums up harmless or usual differences.
    pub fn is_summary(&self) -> bool {
        self.importance >= Importance::Harmless
    }
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some((first, others)) = self.locations.split_first() else { return Ok(()) };
        write!(f, "{first}: {}", printable(&self.message))?;
        if !self.is_summary() && !others.is_empty() {
            let lines: Vec<String> = others.iter().map(|other| other.line.to_string()).collect();
            write!(f, " (also line{} {})", if lines.len() == 1 { "" } else { "s" }, lines.join(", "))?;
        }
        f.write_str(".")
    }
}

/// The reason why there is no configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImportError {
    /// The cause's place in the input, or `None` if an option is the cause.
    pub location: Option<Location>,
    /// One sentence, without the final full stop.
    pub message: String,
}

impl ImportError {
    pub(crate) fn of_options(message: impl Into<String>) -> Self {
        Self { location: None, message: message.into() }
    }
}

impl fmt::Display for ImportError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(location) = &self.location {
            write!(f, "{location}: ")?;
        }
        write!(f, "error: {}.", printable(&self.message))
    }
}

impl std::error::Error for ImportError {}

/// A note's text, with the importance of its kind.
type Message = (Importance, String);

/// The text that ends a summary, with the importance of its kind.
type Reason = (Importance, &'static str);

/// Collects notes. Equal notes on several lines of a file become one, and so do harmless ones with the same reason.
#[derive(Default)]
pub(crate) struct Notes {
    /// The places of each message in each file.
    changes: BTreeMap<(Arc<str>, Message), BTreeSet<Location>>,
    /// The subjects and places of each summary, by its reason.
    summaries: BTreeMap<Reason, (BTreeSet<String>, BTreeSet<Location>)>,
    /// The number of subjects in `summaries`.
    subjects: usize,
    /// The lines of the servers that a service lacks.
    lost_servers: BTreeSet<Location>,
}

impl Notes {
    /// Notes a service, a backend or a check that is not in the output.
    pub(crate) fn lost(&mut self, location: &Location, what: impl fmt::Display, why: impl fmt::Display) {
        self.add(location, (Importance::Loss, format!("left out: {what}: {why}")));
    }

    /// Like [`Self::lost`], and counts the server for the import's summary.
    pub(crate) fn lost_server(
        &mut self,
        location: &Location,
        what: impl fmt::Display,
        why: impl fmt::Display,
    ) {
        self.lost(location, what, why);
        self.lost_servers.insert(location.clone());
    }

    /// Notes a floating address that the members do not advertise.
    pub(crate) fn not_advertised(&mut self, location: &Location, address: IpAddr, why: &str) {
        self.add(location, (Importance::Traffic, format!("left out: address {address}: {why}")));
    }

    /// Notes a setting whose counterpart sends traffic elsewhere, or by another protocol.
    pub(crate) fn rerouted(&mut self, location: &Location, what: impl fmt::Display) {
        self.add(location, (Importance::Traffic, format!("changed: {what}")));
    }

    /// Notes something that the operator must verify or complete, or else traffic may not arrive.
    pub(crate) fn review_traffic(&mut self, location: &Location, what: impl fmt::Display) {
        self.add(location, (Importance::Traffic, format!("review: {what}")));
    }

    /// Notes a setting whose counterpart behaves differently.
    pub(crate) fn changed(&mut self, location: &Location, what: impl fmt::Display) {
        self.add(location, (Importance::Other, format!("changed: {what}")));
    }

    /// Notes a setting that is not in the output.
    pub(crate) fn left_out(&mut self, location: &Location, what: impl fmt::Display, why: impl fmt::Display) {
        self.add(location, (Importance::Other, format!("left out: {what}: {why}")));
    }

    /// Notes something that the operator should verify or complete.
    pub(crate) fn review(&mut self, location: &Location, what: impl fmt::Display) {
        self.add(location, (Importance::Review, format!("review: {what}")));
    }

    /// Notes a difference that does not affect the clients.
    pub(crate) fn harmless(&mut self, location: &Location, what: impl fmt::Display, why: &'static str) {
        self.summarize(location, what, (Importance::Harmless, why));
    }

    /// Notes a difference that nearly every file of HAProxy's has. The manual explains those, so one note links to it.
    pub(crate) fn usual(&mut self, location: &Location, what: impl fmt::Display) {
        self.summarize(location, what, (Importance::Usual, USUAL_DIFFERENCES));
    }

    /// Adds the notes of `other`.
    pub(crate) fn extend(&mut self, other: &Self) {
        for ((_, message), locations) in &other.changes {
            locations.iter().for_each(|location| self.add(location, message.clone()));
        }
        self.lost_servers.extend(other.lost_servers.iter().cloned());
        for (reason, (subjects, locations)) in &other.summaries {
            let own = self.summaries.entry(*reason).or_default();
            let before = own.0.len();
            own.0.extend(subjects.iter().cloned());
            own.1.extend(locations.iter().cloned());
            self.subjects += own.0.len() - before;
        }
    }

    /// Returns the number of distinct notes. Above [`MAX_NOTES`] no more are kept, so the import must be refused.
    pub(crate) fn count(&self) -> usize {
        self.changes.len() + self.subjects
    }

    pub(crate) fn lost_servers(&self) -> usize {
        self.lost_servers.len()
    }

    fn summarize(&mut self, location: &Location, what: impl fmt::Display, reason: Reason) {
        if self.count() > MAX_NOTES {
            return;
        }
        let (subjects, locations) = self.summaries.entry(reason).or_default();
        self.subjects += usize::from(subjects.insert(what.to_string()));
        locations.insert(location.clone());
    }

    fn add(&mut self, location: &Location, message: Message) {
        if self.count() > MAX_NOTES {
            return;
        }
        self.changes.entry((Arc::clone(&location.file), message)).or_default().insert(location.clone());
    }

    /// Returns the notes by rising importance, and within that by file and line. A terminal shows the last ones.
    pub(crate) fn into_sorted(self) -> Vec<Note> {
        let changes = self.changes.into_iter().map(|((_, (importance, message)), locations)| Note {
            locations: Vec::from_iter(locations),
            message,
            importance,
        });
        let summaries = self.summaries.into_iter().map(|((importance, why), (subjects, locations))| {
            let subjects = Vec::from_iter(subjects).join(", ");
            let message = if importance == Importance::Usual {
                format!("usual differences: {subjects}: see {why}")
            } else {
                format!("harmless: {subjects}: {why}")
            };
            Note { locations: Vec::from_iter(locations), message, importance }
        });
        let mut notes: Vec<Note> = changes.chain(summaries).collect();
        notes.sort_by_key(|note| (Reverse(note.importance), note.locations.first().cloned()));
        notes
    }
}
