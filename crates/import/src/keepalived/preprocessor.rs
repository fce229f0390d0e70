//! Removes comments, and expands includes, `$NAME=` definitions, `@name` conditions and loops.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use phalanx_config::shown;

use super::includes::Include;
use super::loops::Loop;
use super::passwords::{self, Passwords};
use super::tokenizer::{is_space, strip_comment};
use crate::files::{self, Files, MAX_BYTES, MAX_FILES};
use crate::limits::{self, MAX_LINE_BYTES, MAX_LINES, MAX_WORDS};
use crate::notes::{At, ImportError, Location, Notes};

/// The deepest nesting of includes, definitions and loops. Only a definition that contains itself gets there.
const MAX_DEPTH: usize = 64;

/// The most bytes that are processed. A line counts when it is included, substituted and kept.
const MAX_EXPANDED_BYTES: usize = 3 * MAX_BYTES;

/// Returns the lines that keepalived would parse.
pub(super) fn expand(
    text: &str,
    path: &Path,
    config_id: &str,
    files: &dyn Files,
    passwords: &mut Passwords,
    notes: &mut Notes,
) -> Result<Vec<At<String>>, ImportError> {
    let predefined = [("_INSTANCE", config_id), ("_HASH", "#"), ("_BANG", "!")];
    let mut preprocessor = Preprocessor {
        config_id,
        files,
        passwords,
        notes,
        definitions: predefined.map(|(name, value)| (name.to_owned(), value.into())).into(),
        open_files: Vec::new(),
        directory: PathBuf::new(),
        spent: Spent::default(),
        lines: Vec::new(),
    };
    preprocessor.file(text, path, 0)?;
    Ok(preprocessor.lines)
}

/// The line that takes the place of a file that is included and does not exist.
pub(super) const MISSING_FILE: &str = "include";

struct Preprocessor<'a> {
    config_id: &'a str,
    files: &'a dyn Files,
    passwords: &'a mut Passwords,
    notes: &'a mut Notes,
    definitions: HashMap<String, Rc<str>>,
    /// The canonical paths of the current file and of those that include it.
    open_files: Vec<PathBuf>,
    /// The directory of the current file.
    directory: PathBuf,
    spent: Spent,
    lines: Vec<At<String>>,
}

/// The work so far. A short file can expand exponentially.
#[derive(Default)]
struct Spent {
    bytes: usize,
    lines: usize,
    words: usize,
    files: usize,
}

impl Preprocessor<'_> {
    fn file(&mut self, text: &str, path: &Path, depth: usize) -> Result<(), ImportError> {
        let file = Location::file(path);
        self.open_files.push(self.files.canonical(path));
        let outer = std::mem::replace(&mut self.directory, path.parent().unwrap_or(path).to_owned());
        let mut lines = text.lines().map(strip_comment).zip(1..).filter(|(line, _)| !line.is_empty());
        while let Some((mut line, number)) = lines.next() {
            // A backslash continues only a definition.
            let is_definition = line.split_whitespace().take(2).any(|word| definition(word).is_some());
            while is_definition && line.ends_with('\\') {
                line.pop();
                line.extend(["\n", &lines.next().unwrap_or_default().0]);
            }
            self.line(&line, &file.at_line(number), depth)?;
        }
        self.directory = outer;
        self.open_files.pop();
        Ok(())
    }

    fn line(&mut self, line: &str, location: &Location, depth: usize) -> Result<(), ImportError> {
        let line = line.trim();
        self.spent.lines += 1;
        self.spend(0, location)?;
        if depth > MAX_DEPTH {
            return Err(location.refuse(format!(
                "includes and definitions are nested more than {MAX_DEPTH} deep: check for a definition that contains \
                 itself"
            )));
        }
        // A definition may span many lines.
        if !line.starts_with('@') && definition(line).is_none() {
            limits::check(line.len(), MAX_LINE_BYTES, "bytes in a line", location)?;
        }
        if let Some(rest) = line.strip_prefix('@') {
            let (condition, rest) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
            let name = condition.trim_start_matches('^');
            if (name == self.config_id) == (name == condition) {
                return self.line(rest, location, depth + 1);
            }
            let why = format!("its condition does not hold for {}; see --config-id", shown(self.config_id));
            self.notes.left_out(location, "this line", why);
        } else if let Some((name, value)) = definition(line) {
            self.spend(value.len(), location)?;
            if passwords::is_credential(name) {
                self.passwords.insert(value);
            }
            self.definitions.insert(name.to_owned(), value.into());
        } else if let Some((header, body)) = Loop::split(line) {
            self.repeat(header, body, location, depth)?;
        } else if let Some(replaced) = self.substitute(line, location)? {
            replaced.lines().try_for_each(|line| self.line(line, location, depth + 1))?;
        } else if let Some(include) = Include::parse(line) {
            self.include(&include, location, depth)?;
        } else if !line.is_empty() {
            let words =
                line.split(|next| is_space(next) || "{}".contains(next)).filter(|word| !word.is_empty());
            self.spent.words += words.count() + line.matches(['{', '}']).count();
            self.spend(line.len(), location)?;
            self.lines.push(location.with(line.to_owned()));
        }
        Ok(())
    }

    fn repeat(
        &mut self,
        header: &str,
        body: &str,
        location: &Location,
        depth: usize,
    ) -> Result<(), ImportError> {
        if let Some(header) = self.substitute(header, location)? {
            return self.line(&format!("{header} {body}"), location, depth + 1);
        }
        let invalid = || location.refuse("this ~SEQ or ~LST is invalid: see keepalived.conf(5)");
        let Loop { names, rounds } = Loop::parse(header).ok_or_else(invalid)?;
        for values in rounds {
            self.spend(header.len() + body.len(), location)?;
            self.definitions
                .extend(names.iter().zip(values).map(|(name, value)| ((*name).to_owned(), value.into())));
            self.line(body, location, depth + 1)?;
        }
        for name in names {
            self.definitions.remove(name);
        }
        Ok(())
    }

    /// Replaces each defined `$NAME` and `${NAME}` once. Returns `None` if there is none.
    fn substitute(&mut self, line: &str, location: &Location) -> Result<Option<String>, ImportError> {
        let mut parts = line.split('$');
        let (mut out, mut is_changed) = (parts.next().unwrap_or_default().to_owned(), false);
        for part in parts {
            let (name, rest) = match part.strip_prefix('{') {
                Some(braced) => braced.split_once('}').unwrap_or_default(),
                None => part.split_at(part.find(|character| !is_name(character)).unwrap_or(part.len())),
            };
            let directory = || self.files.canonical(&self.directory.join(".")).to_string_lossy().into();
            match self.definitions.get(name).cloned().or_else(|| (name == "_PWD").then(directory)) {
                Some(value) => {
                    self.spend(value.len(), location)?;
                    out.extend([&*value, rest]);
                    is_changed = true;
                }
                None => out.extend(["$", part]),
            }
        }
        self.spend(if is_changed { line.len() } else { 0 }, location)?;
        Ok(is_changed.then_some(out))
    }

    fn include(
        &mut self,
        include: &Include<'_>,
        location: &Location,
        depth: usize,
    ) -> Result<(), ImportError> {
        if crate::ipvs::has_delimited_variable(include.pattern) {
            return Err(location.refuse_template());
        }
        let patterns =
            include.patterns(&self.directory).ok_or_else(|| location.refuse("too many alternatives"))?;
        self.spent.files += patterns.len() - 1;
        self.spend(0, location)?;
        let paths: Vec<PathBuf> =
            patterns.iter().flat_map(|pattern| self.files.find(pattern)).take(MAX_FILES + 1).collect();
        if paths.is_empty() {
            let why = format!("no file matches {}", shown(include.pattern));
            if include.must_match() {
                return Err(location.refuse(why));
            }
            self.spent.files += 1;
            self.notes.left_out(location, "include", why);
            // A pattern may be meant to match nothing, but a plain name means that the input is incomplete.
            if !include.pattern.contains(['*', '?', '[']) {
                self.lines.push(location.with(MISSING_FILE.to_owned()));
            }
        }
        for path in paths {
            let file = Location::file(&path);
            if self.open_files.contains(&self.files.canonical(&path)) {
                return Err(location.refuse(format!("circular include: {file} is already being read")));
            }
            // Unlike keepalived, an import may lack the permission, and would then miss services.
            let bytes = self.files.read(&path);
            let bytes = bytes.map_err(|error| location.refuse(format!("cannot read {file} ({error})")))?;
            self.spent.files += 1;
            self.spend(bytes.len(), location)?;
            self.file(&files::decode(&bytes, &file)?, &path, depth + 1)?;
        }
        Ok(())
    }

    fn spend(&mut self, bytes: usize, location: &Location) -> Result<(), ImportError> {
        self.spent.bytes += bytes;
        limits::check(self.spent.bytes, MAX_EXPANDED_BYTES, "bytes", location)?;
        limits::check(self.spent.lines, MAX_LINES, "lines", location)?;
        limits::check(self.spent.words, MAX_WORDS, "words", location)?;
        limits::check(self.spent.files, MAX_FILES, "files", location)
    }
}

/// Splits `$NAME=VALUE`.
fn definition(line: &str) -> Option<(&str, &str)> {
    let (name, value) = line.strip_prefix('$')?.split_once('=')?;
    (!name.is_empty() && name.chars().all(is_name)).then(|| (name, value.trim()))
}

const fn is_name(character: char) -> bool {
    character.is_ascii_alphanumeric() || character == '_'
}
