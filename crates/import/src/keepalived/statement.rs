//! A statement of `keepalived.conf`, which remembers how much of it has been read.

use std::cell::Cell;

use crate::ipvs;
use crate::notes::{Location, Obstacle};

pub(super) struct Statement {
    pub(super) location: Location,
    /// The first word in lower case, with `_` for `-`.
    pub(super) keyword: String,
    /// The keyword as it is written, and the arguments.
    words: Vec<String>,
    /// The content of the block, or `None` if there are no braces.
    pub(super) block: Option<Vec<Self>>,
    /// True if the tokenizer has forgiven something that keepalived does not.
    has_slip: bool,
    /// The number of words that have been read.
    read: Cell<usize>,
    is_overridden: Cell<bool>,
    is_dismissed: Cell<bool>,
}

/// All checkers, beginning with those that test the most.
pub(super) const CHECKERS: &[&str] = &[
    "misc_check",
    "ssl_get",
    "http_get",
    "dns_check",
    "smtp_check",
    "tcp_check",
    "udp_check",
    "ping_check",
    "bfd_check",
    "file_check",
];

/// What the converter has made of a statement.
pub(super) enum Usage {
    Whole,
    /// It has not read the last arguments.
    Partial,
    /// It has read another statement with the same keyword.
    Overridden,
    /// It has left the statement out with a note.
    Dismissed,
    Unread,
}

impl Statement {
    pub(super) fn new(location: Location, mut words: Vec<String>, has_slip: bool) -> Self {
        words.shrink_to_fit();
        let keyword =
            words.first().map(|word| word.to_ascii_lowercase().replace('-', "_")).unwrap_or_default();
        let (read, is_overridden, is_dismissed) = Default::default();
        Self { location, keyword, words, block: None, has_slip, read, is_overridden, is_dismissed }
    }

    /// Completes the block. Its real servers move to the end, so that each finds the settings that it inherits without
    /// passing all others.
    pub(super) fn finish(mut self) -> Self {
        if let Some(block) = &mut self.block {
            block.sort_by_key(Self::is_real_server);
            block.shrink_to_fit();
        }
        self
    }

    pub(super) fn is_real_server(&self) -> bool {
        self.keyword == "real_server"
    }

    /// Returns the statements in the block, without marking them.
    pub(super) fn children(&self) -> &[Self] {
        self.block.as_deref().unwrap_or_default()
    }

    /// Reads the keyword of each statement in the block that has one of `keywords`.
    pub(super) fn all<'a>(&'a self, keywords: &[&str]) -> impl Iterator<Item = &'a Self> {
        let wants_real_servers = keywords.contains(&"real_server");
        self.children()
            .iter()
            .take_while(move |child| wants_real_servers || !child.is_real_server())
            .filter(|child| keywords.contains(&&*child.keyword))
            .inspect(|child| child.mark(1))
    }

    /// Reads the keyword of the last statement in the block that has one of `keywords`.
    pub(super) fn last(&self, keywords: &[&str]) -> Option<&Self> {
        self.all(keywords).reduce(|earlier, later| {
            earlier.set_overridden();
            later
        })
    }

    /// Like [`Self::last`], for the few settings of which keepalived keeps the first.
    pub(super) fn first(&self, keywords: &[&str]) -> Option<&Self> {
        self.all(keywords).reduce(|earlier, later| {
            later.set_overridden();
            earlier
        })
    }

    pub(super) fn set_overridden(&self) {
        self.is_overridden.set(true);
    }

    /// Reads the word at `index`. The keyword has index 0.
    pub(super) fn word(&self, index: usize) -> Option<&str> {
        self.mark(index + 1);
        self.peek(index)
    }

    /// Returns the word at `index` without marking it.
    pub(super) fn peek(&self, index: usize) -> Option<&str> {
        self.words.get(index).map(String::as_str)
    }

    /// Reads the argument at `index`.
    pub(super) fn argument(&self, index: usize) -> Option<&str> {
        self.word(index + 1)
    }

    /// Reads all arguments.
    pub(super) fn arguments(&self) -> &[String] {
        self.mark(self.words.len());
        self.words.get(1..).unwrap_or_default()
    }

    /// Records that a note covers the statement and its block.
    pub(super) fn dismiss(&self) {
        self.is_dismissed.set(true);
    }

    /// Returns true if keepalived, which is strict about case and quotes, may not read the statement as this crate does.
    /// `parent` is the block that has it.
    pub(super) fn is_misspelled(&self, parent: &Self) -> bool {
        // The entries of these blocks are names that the user has chosen, not keywords.
        if parent.keyword == "group" || parent.keyword.starts_with("track_") {
            return self.has_slip;
        }
        let keyword = self.keyword.as_str();
        let exact = if CHECKERS.contains(&keyword) {
            keyword.to_ascii_uppercase()
        } else if ["sh_", "mh_", "flag_"].iter().any(|start| keyword.starts_with(start)) {
            keyword.replace('_', "-")
        } else {
            keyword.to_owned()
        };
        // The entry of a list has an address in place of a keyword.
        self.has_slip || self.peek(0) == Some(self.label()) && self.label() != exact
    }

    /// Returns true if the statement stands for a service, a backend or a check.
    pub(super) fn is_essential(&self) -> bool {
        let keyword = self.keyword.as_str();
        ["virtual_server", "real_server", "sorry_server", "url", "host"].contains(&keyword)
            || CHECKERS.contains(&keyword)
    }

    pub(super) fn has_variable(&self) -> bool {
        self.words.iter().any(|word| ipvs::has_variable(word))
    }

    /// Names the statement in a note. Arguments and other free text are never shown, because they may be passwords.
    pub(super) fn label(&self) -> &str {
        const MAX_KEYWORD: usize = 40;
        let is_keyword = |word: &&str| {
            let is_plain = word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
            is_plain && word.len() <= MAX_KEYWORD && word.starts_with(char::is_alphabetic)
        };
        self.peek(0).filter(is_keyword).unwrap_or("this line")
    }

    pub(super) fn obstacle(&self, why: &str) -> Obstacle {
        self.location.with(format!("{}: {why}", self.label()))
    }

    pub(super) fn usage(&self) -> Usage {
        match self.read.get() {
            _ if self.is_dismissed.get() => Usage::Dismissed,
            _ if self.is_overridden.get() => Usage::Overridden,
            0 => Usage::Unread,
            read if read < self.words.len() => Usage::Partial,
            _ => Usage::Whole,
        }
    }

    fn mark(&self, words: usize) {
        self.read.set(self.read.get().max(words));
    }
}

/// Nested blocks, from the innermost outwards. An inner block inherits the settings that it lacks.
#[derive(Clone, Copy)]
pub(super) struct Scope<'a>(pub(super) &'a [&'a Statement]);

impl<'a> Scope<'a> {
    pub(super) fn get(self, keywords: &[&str]) -> Option<&'a Statement> {
        self.0.iter().find_map(|block| block.last(keywords))
    }
}
