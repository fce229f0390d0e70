//! Evaluates `.if`, `.elif`, `.else` and `.endif` (configuration.txt §2.4).

use std::collections::BTreeMap;

use phalanx_config::shown;

use crate::notes::{Location, Notes, Refusal};

/// The deepest nesting of blocks or parentheses: HAProxy's `MAXNESTEDCONDS`.
const MAX_DEPTH: usize = 100;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Branch {
    Taken,
    /// No branch of the block has been taken yet.
    Awaited,
    /// An earlier branch was taken, or the whole block is skipped.
    Over,
}

/// The open blocks of a file.
#[derive(Default)]
pub(super) struct Blocks(Vec<(Branch, Location)>);

impl Blocks {
    pub(super) fn is_active(&self) -> bool {
        self.0.last().is_none_or(|(branch, _)| *branch == Branch::Taken)
    }

    /// Handles a line whose first word begins with a dot.
    pub(super) fn handle(
        &mut self,
        words: &[String],
        location: &Location,
        variables: &BTreeMap<String, String>,
        notes: &mut Notes,
    ) -> Result<(), Refusal> {
        let mut evaluate = || {
            let text = words[1..].join(" ");
            let mut condition = Condition { rest: &text, location, variables, notes };
            let holds = if text.trim().is_empty() { Some(false) } else { condition.any(0) };
            match holds.filter(|_| condition.rest.trim().is_empty()) {
                Some(true) => Ok(Branch::Taken),
                Some(false) => Ok(Branch::Awaited),
                None => {
                    Err(location.refuse("cannot evaluate this condition: keep only the lines that apply"))
                }
            }
        };
        match words[0].as_str() {
            ".if" if self.0.len() == MAX_DEPTH => {
                return Err(location.refuse("the blocks are nested too deeply"));
            }
            ".if" => {
                let branch = if self.is_active() { evaluate()? } else { Branch::Over };
                self.0.push((branch, location.clone()));
            }
            keyword @ (".elif" | ".else" | ".endif") => {
                let Some((branch, _)) = self.0.last_mut() else {
                    return Err(location.refuse(format!("{keyword} has no .if")));
                };
                match (keyword, *branch) {
                    (".endif", _) => drop(self.0.pop()),
                    (".elif", Branch::Awaited) => *branch = evaluate()?,
                    (_, Branch::Awaited) => *branch = Branch::Taken,
                    _ => *branch = Branch::Over,
                }
            }
            ".alert" if self.is_active() => {
                return Err(
                    location.refuse("HAProxy stops at this .alert: set the variables that the file needs")
                );
            }
            _ => {}
        }
        Ok(())
    }

    pub(super) fn finish(self) -> Result<(), Refusal> {
        self.0.last().map_or(Ok(()), |(_, location)| Err(location.refuse(".if has no .endif")))
    }
}

/// A parser whose methods return `None` for invalid syntax.
struct Condition<'a> {
    rest: &'a str,
    location: &'a Location,
    variables: &'a BTreeMap<String, String>,
    notes: &'a mut Notes,
}

impl Condition<'_> {
    fn skip(&mut self, token: &str) -> bool {
        let Some(rest) = self.rest.trim_start().strip_prefix(token) else { return false };
        self.rest = rest;
        true
    }

    fn any(&mut self, depth: usize) -> Option<bool> {
        let mut holds = self.all(depth)?;
        while self.skip("||") {
            holds |= self.all(depth)?;
        }
        Some(holds)
    }

    fn all(&mut self, depth: usize) -> Option<bool> {
        let mut holds = self.term(depth)?;
        while self.skip("&&") {
            holds &= self.term(depth)?;
        }
        Some(holds)
    }

    fn term(&mut self, depth: usize) -> Option<bool> {
        if depth > MAX_DEPTH {
            return None;
        }
        if self.skip("!") {
            return Some(!self.term(depth + 1)?);
        }
        if self.skip("(") {
            let holds = self.any(depth + 1)?;
            return self.skip(")").then_some(holds);
        }
        let text = self.rest.trim_start();
        let end = text.find(|next: char| !next.is_ascii_alphanumeric() && next != '_').unwrap_or(text.len());
        let (name, rest) = text.split_at(end);
        self.rest = rest;
        if let Ok(number) = name.parse::<u64>() {
            return Some(number != 0);
        }
        let (arguments, rest) = rest.strip_prefix('(')?.split_once(')')?;
        self.rest = rest;
        self.predicate(name, arguments)
    }

    fn predicate(&mut self, name: &str, arguments: &str) -> Option<bool> {
        match name {
            "defined" => {
                let is_set = self.variables.contains_key(arguments);
                if !is_set {
                    note_unset(self.location, arguments, self.notes);
                }
                Some(is_set)
            }
            "streq" => arguments.split_once(',').map(|(one, other)| one == other),
            "strneq" => arguments.split_once(',').map(|(one, other)| one != other),
            "strstr" => arguments.split_once(',').map(|(text, part)| text.contains(part)),
            "feature" | "version_atleast" | "version_before" => {
                let what = "this condition is evaluated as for the latest HAProxy with all features";
                self.notes.review_traffic(self.location, what);
                Some(name != "version_before")
            }
            _ => None,
        }
    }
}

/// Notes a variable whose absence has decided something.
pub(super) fn note_unset(location: &Location, name: &str, notes: &mut Notes) {
    let what = format!("the variable {} is not set: if HAProxy has it, set it and import again", shown(name));
    notes.review_traffic(location, what);
}
