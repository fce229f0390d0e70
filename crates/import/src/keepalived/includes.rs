//! The `include` directive and its variants.

use std::path::Path;

/// The most patterns that the braces of one directive may expand to.
const MAX_ALTERNATIVES: usize = 1000;

/// The longest pattern, in bytes: `PATH_MAX`.
const MAX_PATTERN: usize = 4096;

pub(super) struct Include<'a> {
    /// The letter after `include`, which selects the checks, or an empty string.
    variant: &'a str,
    pub(super) pattern: &'a str,
}

impl<'a> Include<'a> {
    pub(super) fn parse(line: &'a str) -> Option<Self> {
        let (keyword, pattern) = line.split_once(char::is_whitespace)?;
        let variant =
            keyword.strip_prefix("include").filter(|rest| ["", "r", "m", "w", "b", "a"].contains(rest))?;
        Some(Self { variant, pattern: pattern.trim().trim_matches('"') })
    }

    /// Returns true if keepalived would refuse to start when no file matches.
    pub(super) fn must_match(&self) -> bool {
        let has_wildcard = self.pattern.contains(['*', '?', '[']);
        match self.variant {
            "a" => true,
            "m" => !has_wildcard,
            "w" => has_wildcard,
            "b" => self.pattern.contains('{'),
            _ => false,
        }
    }

    /// Expands `{a,b}`, and makes the patterns start at `directory`. Returns `None` if there are too many.
    pub(super) fn patterns(&self, directory: &Path) -> Option<Vec<String>> {
        if self.pattern.len() > MAX_PATTERN {
            return None;
        }
        let directory = glob::Pattern::escape(&directory.to_string_lossy());
        let (mut pending, mut done) = (vec![self.pattern.to_owned()], Vec::new());
        while let Some(pattern) = pending.pop() {
            match alternatives(&pattern) {
                Some(alternatives) => pending.extend(alternatives.into_iter().rev()),
                None => done.push(Path::new(&directory).join(pattern).to_string_lossy().into_owned()),
            }
            if pending.len() + done.len() > MAX_ALTERNATIVES {
                return None;
            }
        }
        Some(done)
    }
}

/// Expands the first pair of braces, if there is one.
fn alternatives(pattern: &str) -> Option<Vec<String>> {
    let (before, rest) = pattern.split_once('{')?;
    let (mut depth, mut start, mut parts) = (0, 0, Vec::new());
    for (at, character) in rest.char_indices() {
        match character {
            '{' => depth += 1,
            '}' if depth > 0 => depth -= 1,
            ',' | '}' if depth == 0 => {
                parts.push(&rest[start..at]);
                start = at + 1;
                if character == '}' {
                    return Some(parts.iter().map(|part| [before, part, &rest[start..]].concat()).collect());
                }
            }
            _ => {}
        }
    }
    None
}
