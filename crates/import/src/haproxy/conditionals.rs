//! Evaluates `.if`, `.elif`, `.else` and `.endif` (configuration.txt §2.4).

use phalanx_config::shown;

use super::variables::Variables;
use super::words::Words;
use crate::notes::{ImportError, Location, Notes};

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

struct Block {
    branch: Branch,
    location: Location,
    /// A variable that HAProxy may have, and whose absence has decided a condition of this block or of one around it.
    unset: Option<String>,
}

/// The open blocks of a file.
#[derive(Default)]
pub(super) struct Blocks(Vec<Block>);

impl Blocks {
    pub(super) fn is_active(&self) -> bool {
        self.0.last().is_none_or(|block| block.branch == Branch::Taken)
    }

    /// Returns an unset variable that may change whether the current line applies.
    pub(super) fn unset(&self) -> Option<&str> {
        self.0.last()?.unset.as_deref()
    }

    /// Handles a line whose first word begins with a dot.
    pub(super) fn handle(
        &mut self,
        line: &Words,
        location: &Location,
        variables: &Variables,
        notes: &mut Notes,
    ) -> Result<(), ImportError> {
        let words = &line.words;
        let mut evaluate = |unset: &mut Option<String>| {
            if let Some(name) = line.unset.as_ref().or(line.defaulted.as_ref()) {
                note_unset(location, name, notes);
                *unset = Some(name.clone());
            }
            let text = words[1..].join(" ");
            let mut condition = Condition { rest: &text, location, variables, unset, notes };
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
                let mut unset = self.unset().map(str::to_owned);
                let branch = if self.is_active() { evaluate(&mut unset)? } else { Branch::Over };
                self.0.push(Block { branch, location: location.clone(), unset });
            }
            keyword @ (".elif" | ".else" | ".endif") => {
                let Some(Block { branch, unset, .. }) = self.0.last_mut() else {
                    return Err(location.refuse(format!("{keyword} has no .if")));
                };
                match (keyword, *branch) {
                    (".endif", _) => drop(self.0.pop()),
                    (".elif", Branch::Awaited) => *branch = evaluate(unset)?,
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

    pub(super) fn finish(self) -> Result<(), ImportError> {
        self.0.last().map_or(Ok(()), |block| Err(block.location.refuse(".if has no .endif")))
    }
}

/// A parser whose methods return `None` for invalid syntax.
struct Condition<'a> {
    rest: &'a str,
    location: &'a Location,
    variables: &'a Variables,
    unset: &'a mut Option<String>,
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
                if self.variables.is_unknown(arguments) {
                    note_unset(self.location, arguments, self.notes);
                    *self.unset = Some(arguments.to_owned());
                }
                Some(self.variables.get(arguments).is_some())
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

/// Refuses a line that may restrict clients, and that depends on a variable which HAProxy may have.
pub(super) fn refuse_unset(location: &Location, name: &str) -> ImportError {
    let name = shown(name);
    location.refuse(format!(
        "this line may decide which clients are admitted, and depends on the variable {name}, which is not set: give it \
         the value that HAProxy has, or add `unsetenv {name}` to global in a copy if HAProxy has none"
    ))
}

/// Notes a variable whose absence has decided something.
pub(super) fn note_unset(location: &Location, name: &str, notes: &mut Notes) {
    let what = format!("the variable {} is not set: if HAProxy has it, set it and import again", shown(name));
    notes.review_traffic(location, what);
}
