//! Configuration errors and warnings.

use std::fmt;
use std::path::{Path, PathBuf};

use super::lookalike_characters;

/// One configuration error: its location, and one sentence with the remedy.
///
/// An error changes no state: a daemon whose reload fails keeps its old configuration. Text from the file is escaped
/// when displayed, so it cannot inject escape codes or line breaks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigError {
    /// The path of the configuration file that contains the error.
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
    /// The line is not valid TOML.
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

/// Writes `file:line`, or only the file if `line` is 0.
fn place(f: &mut fmt::Formatter<'_>, file: &Path, line: usize) -> fmt::Result {
    write!(f, "{}", lookalike_characters::printable(&file.to_string_lossy()))?;
    if line > 0 { write!(f, ":{line}") } else { Ok(()) }
}

fn sentence(f: &mut fmt::Formatter<'_>, field: &str, message: &str) -> fmt::Result {
    if !field.is_empty() {
        write!(f, ": {}", lookalike_characters::shown(field))?;
    }
    write!(f, ": {}.", lookalike_characters::message(message))
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        place(f, &self.file, self.line)?;
        sentence(f, &self.field, &self.message)
    }
}

impl std::error::Error for ConfigError {}

impl fmt::Display for ConfigWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        place(f, &self.file, self.line)?;
        if f.alternate() {
            f.write_str(": warning")?;
        }
        sentence(f, &self.field, &self.message)
    }
}
