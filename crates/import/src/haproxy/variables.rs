//! HAProxy's environment, which `setenv`, `presetenv`, `unsetenv` and `resetenv` change for all later lines.

use std::collections::{BTreeMap, BTreeSet};

use super::conditionals::note_unset;
use super::words::Words;
use crate::notes::{ImportError, Location, Notes};

/// The keywords of `global` that change the environment.
pub(super) const KEYWORDS: &str = "setenv presetenv unsetenv resetenv";

pub(super) struct Variables {
    values: BTreeMap<String, Value>,
    /// The names that `unsetenv` has removed.
    removed: BTreeSet<String>,
    /// After `resetenv`, the only names that HAProxy can still have from its own environment.
    kept: Option<BTreeSet<String>>,
}

/// A variable's text. The other fields are those of the [`Words`] of the line that set it.
#[derive(Default)]
pub(super) struct Value {
    pub(super) text: String,
    pub(super) has_secret: bool,
    pub(super) unset: Option<String>,
    pub(super) defaulted: Option<String>,
}

impl Variables {
    pub(super) fn new(environment: &BTreeMap<String, String>) -> Self {
        let value = |text: &String| Value { text: text.clone(), ..Value::default() };
        let values = environment.iter().map(|(name, text)| (name.clone(), value(text))).collect();
        Self { values, removed: BTreeSet::new(), kept: None }
    }

    pub(super) fn get(&self, name: &str) -> Option<&Value> {
        self.values.get(name)
    }

    /// Returns true if the import lacks a variable that HAProxy's environment may have.
    pub(super) fn is_unknown(&self, name: &str) -> bool {
        !self.values.contains_key(name)
            && !self.removed.contains(name)
            && self.kept.as_ref().is_none_or(|kept| kept.contains(name))
    }

    /// Applies a line with one of [`KEYWORDS`], as `cfg_parse_global` in src/cfgparse-global.c does.
    pub(super) fn handle(
        &mut self,
        line: Words,
        location: &Location,
        notes: &mut Notes,
    ) -> Result<(), ImportError> {
        let Words { words, has_secret, unset, defaulted, .. } = line;
        match (words[0].as_str(), &words[1..]) {
            ("presetenv", [name, _]) if self.values.contains_key(name) => {}
            (keyword @ ("setenv" | "presetenv"), [name, text]) => {
                if keyword == "presetenv" && self.is_unknown(name) {
                    note_unset(location, name, notes);
                }
                self.values.insert(name.clone(), Value { text: text.clone(), has_secret, unset, defaulted });
            }
            ("unsetenv", names) => {
                for name in names {
                    self.values.remove(name);
                    self.removed.insert(name.clone());
                }
            }
            ("resetenv", names) => {
                let mut names: BTreeSet<String> = names.iter().cloned().collect();
                self.values.retain(|name, _| names.contains(name));
                names.retain(|name| self.is_unknown(name));
                self.kept = Some(names);
            }
            _ => return Err(location.refuse("expected a variable's name and one value")),
        }
        Ok(())
    }
}
