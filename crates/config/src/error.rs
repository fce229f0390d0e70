//! Configuration errors and warnings.

use std::fmt;
use std::path::{Path, PathBuf};

use crate::lookalike_characters;

/// One configuration error: its location, and one sentence with the remedy.
///
/// An error changes no state: a daemon whose reload fails keeps its old configuration. Text from the file is escaped
/// when displayed, so it cannot inject escape codes or line breaks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigError {
    /// The path of the configuration file that contains the error. Empty for a document that came from the API.
    pub file: PathBuf,
    /// The line number, starting at 1, or 0 if the error concerns no particular line.
    pub line: usize,
    /// The field, as `section.field`. Empty if the error concerns no particular field.
    pub field: String,
    /// The category of the error.
    pub kind: ConfigErrorKind,
    /// The error message, in one sentence: what is wrong and what to do.
    pub message: String,
}

/// The categories of configuration errors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConfigErrorKind {
    /// The file could not be read: wrong path, permission, size or encoding.
    File,
    /// The line is not valid TOML or JSON.
    Syntax,
    /// The configuration has no field or section of this name.
    Unknown,
    /// A required field or section is missing.
    Missing,
    /// The value has the wrong type or form.
    Value,
    /// A field's value is outside its allowed range.
    Range,
    /// Two values that must differ are equal.
    Duplicate,
    /// Two configuration fields contradict each other.
    Conflict,
    /// The host lacks what the field names: an interface, a key file or a forwarder.
    Environment,
    /// Summarises the errors beyond the reporting limit.
    More,
}

/// A setting that is valid but risky, or that cannot work in the host's current state. The `{:#}` format labels it as a
/// warning.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigWarning {
    /// The path of the configuration file that the warning is about.
    pub file: PathBuf,
    /// The line number, starting at 1, or 0 if the warning concerns no particular line.
    pub line: usize,
    /// The configuration field that the warning is about, as `section.field`.
    pub field: String,
    /// The warning's message, in one sentence: what is wrong and what to do.
    pub message: String,
}

impl ConfigError {
    pub(super) fn file(path: &Path, error: &std::io::Error) -> Self {
        let message = match error.kind() {
            std::io::ErrorKind::IsADirectory => {
                "this is a directory: specify the configuration file".to_owned()
            }
            _ => format!("cannot read the file ({error}): check the path and its permissions"),
        };
        Self { file: path.to_owned(), line: 0, field: String::new(), kind: ConfigErrorKind::File, message }
    }
}

/// Writes the parts of a message that are not empty, with colons between them.
fn sentence(
    f: &mut fmt::Formatter<'_>,
    (file, line): (&Path, usize),
    label: &str,
    field: &str,
    message: &str,
) -> fmt::Result {
    let file = lookalike_characters::printable(&file.to_string_lossy());
    let place = match line {
        0 => file,
        _ if file.is_empty() => format!("line {line}"),
        _ => format!("{file}:{line}"),
    };
    for part in [&place, label, &lookalike_characters::shown(field)] {
        if !part.is_empty() {
            write!(f, "{part}: ")?;
        }
    }
    write!(f, "{}.", lookalike_characters::message(message))
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        sentence(f, (&self.file, self.line), "", &self.field, &self.message)
    }
}

impl std::error::Error for ConfigError {}

impl fmt::Display for ConfigWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let label = if f.alternate() { "warning" } else { "" };
        sentence(f, (&self.file, self.line), label, &self.field, &self.message)
    }
}
