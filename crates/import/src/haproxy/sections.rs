//! Reads the files into sections of lines, and links each proxy to its `defaults`.

use std::collections::{BTreeMap, HashMap};

use phalanx_config::{describe_non_ascii, lookalike};

use super::Obstacle;
use super::conditionals::{Blocks, note_unset, refuse_unset};
use super::keywords::is_among;
use super::variables::{self, Variables};
use super::words::{self, Words};
use crate::files::MAX_BYTES;
use crate::limits::{self, MAX_LINE_BYTES, MAX_LINES, MAX_SERVICES, MAX_WORDS};
use crate::notes::{ImportError, Location, Notes};

/// The longest name of a proxy. With a suffix, it must be valid as a file's name.
const MAX_NAME: usize = 200;

/// The most `defaults` sections that inherit from one another. Each proxy reads its whole chain.
const MAX_INHERITANCE: usize = 16;

/// The keywords of the rules on clients.
const CLIENT_RULES: &str = "acl tcp-request use_backend";

/// The other keywords of a proxy that decide whether clients are served, or which rules apply.
const RULE_SELECTORS: &str = "default_backend defaults disabled enabled mode";

/// The sections that only support the proxies or the process.
const SUPPORTING: &[&str] = &[
    "acme",
    "cache",
    "crt-store",
    "fcgi-app",
    "http-errors",
    "mailers",
    "peers",
    "program",
    "resolvers",
    "ring",
    "traces",
    "userlist",
];

pub(super) struct Line {
    pub(super) location: Location,
    /// There is at least one.
    words: Vec<String>,
    pub(super) has_variable: bool,
    /// True if a variable may be a password, so that a check must not print its value.
    pub(super) has_secret: bool,
}

impl Line {
    pub(super) fn keyword(&self) -> &str {
        &self.words[0]
    }

    pub(super) fn words(&self) -> Vec<&str> {
        self.words.iter().map(String::as_str).collect()
    }

    pub(super) fn obstacle(&self, why: impl Into<String>) -> Obstacle {
        self.location.with(why.into())
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Defaults,
    Frontend,
    Backend,
    Listen,
}

/// A proxy, or a `defaults` section.
pub(super) struct Section {
    pub(super) kind: Kind,
    pub(super) name: String,
    pub(super) location: Location,
    /// The index of the section from which this one inherits.
    pub(super) defaults: Option<usize>,
    pub(super) lines: Vec<Line>,
    /// True after `ssl-server-verify none` in `global`. A server's certificate is then verified only with `verify required`.
    pub(super) skips_verification: bool,
    /// The number of its lines' words with those that it inherits. Each section counts as one more.
    size: usize,
}

impl Section {
    /// Returns the section as notes name it.
    pub(super) fn label(&self) -> String {
        let kind = match self.kind {
            Kind::Defaults => "defaults",
            Kind::Frontend => "frontend",
            Kind::Backend => "backend",
            Kind::Listen => "listen",
        };
        format!("{kind} {}", self.name)
    }
}

/// Returns true if a text has a section of HAProxy's, and no block of keepalived's.
pub(crate) fn is_haproxy(text: &str) -> bool {
    let keywords = || {
        text.lines().filter_map(|line| {
            line.trim_start().split(|next: char| next.is_whitespace() || next == '#' || next == '{').next()
        })
    };
    keywords().any(|word| matches!(word, "global" | "defaults" | "frontend" | "backend" | "listen"))
        && !keywords().any(|word| matches!(word, "global_defs" | "virtual_server" | "vrrp_instance"))
}

pub(super) fn read(
    files: &[(Location, String)],
    environment: &BTreeMap<String, String>,
    notes: &mut Notes,
) -> Result<Vec<Section>, ImportError> {
    let mut reader = Reader::default();
    let mut variables = Variables::new(environment);
    for (file, text) in files {
        let lines = || text.lines().enumerate().map(|(index, text)| (file.at_line(index + 1), text));
        if let Some((location, _)) = lines().find(|(_, text)| is_template(text)) {
            return Err(
                location.refuse("this is a template: render it, and import the file that HAProxy reads")
            );
        }
        let mut blocks = Blocks::default();
        reader.place = Place::Nowhere;
        for (location, text) in lines() {
            reader.lines += 1;
            limits::check(reader.lines, MAX_LINES, "lines", &location)?;
            limits::check(text.len(), MAX_LINE_BYTES, "bytes in a line", &location)?;
            let is_directive = text.trim_start().starts_with('.');
            if let Some(name) = blocks.unset().filter(|_| may_restrict(text)) {
                return Err(refuse_unset(&location, name));
            }
            if !is_directive && !blocks.is_active() {
                continue;
            }
            let words = words::split(text, &variables).map_err(|why| location.refuse(why))?;
            if is_directive {
                blocks.handle(&words, &location, &variables, notes)?;
            } else if reader.changes_environment(&words) {
                reader.count_bytes(&words.words, &location)?;
                variables.handle(words, &location, notes)?;
            } else if !words.words.is_empty() {
                reader.line(words, location, notes)?;
            }
        }
        blocks.finish()?;
    }
    Ok(reader.sections)
}

/// Refuses a keyword with a character that HAProxy would refuse too. It may be the header of a section, which would be lost.
fn refuse_garbled(keyword: &str, location: &Location) -> Result<(), ImportError> {
    let control = keyword.chars().find(char::is_ascii_control);
    let control = control.map(|found| format!("a control character (U+{:04X}): remove it", u32::from(found)));
    match control.or_else(|| describe_non_ascii(keyword)) {
        Some(found) => Err(location.refuse(format!("the first word of this line has {found}"))),
        None => Ok(()),
    }
}

fn may_restrict(line: &str) -> bool {
    let keyword = line.trim_start().split([' ', '\t', '#']).next().unwrap_or_default();
    [CLIENT_RULES, RULE_SELECTORS, variables::KEYWORDS].iter().any(|list| is_among(keyword, list))
}

/// Recognises Jinja, Go and ERB. A log format may have `{%` too, but not before a space.
fn is_template(line: &str) -> bool {
    let code = line.split('#').next().unwrap_or_default();
    ["{{", "{% ", "{%-", "<%=", "<%-", "<% "].iter().any(|opening| code.contains(opening))
        || code.trim_start().starts_with("{%")
}

#[derive(Clone, Copy, Default)]
enum Place {
    #[default]
    Nowhere,
    Global,
    /// The last of the sections.
    Proxy,
    Ignored,
}

#[derive(Default)]
struct Reader {
    sections: Vec<Section>,
    place: Place,
    last_defaults: Option<usize>,
    named_defaults: HashMap<String, usize>,
    skips_verification: bool,
    lines: usize,
    words: usize,
    bytes: usize,
}

impl Reader {
    fn changes_environment(&self, line: &Words) -> bool {
        matches!(self.place, Place::Global)
            && line.words.first().is_some_and(|keyword| is_among(keyword, variables::KEYWORDS))
    }

    fn count_bytes(&mut self, words: &[String], location: &Location) -> Result<(), ImportError> {
        self.bytes += words.iter().map(String::len).sum::<usize>();
        limits::check(self.bytes, MAX_BYTES, "bytes", location)
    }

    fn line(&mut self, words: Words, location: Location, notes: &mut Notes) -> Result<(), ImportError> {
        let Words { words, has_variable, has_secret, has_opaque_variable, unset, defaulted } = words;
        let keyword = words[0].as_str();
        refuse_garbled(keyword, &location)?;
        if keyword == "ssl-server-verify" && matches!(self.place, Place::Global) {
            self.skips_verification = words.get(1).is_some_and(|value| value == "none");
        }
        let kind = match keyword {
            "defaults" => Some(Kind::Defaults),
            "frontend" => Some(Kind::Frontend),
            "backend" => Some(Kind::Backend),
            "listen" => Some(Kind::Listen),
            _ => None,
        };
        if kind.is_none() && !self.is_for_proxy(keyword, &location, notes)? {
            return Ok(());
        }
        if keyword != "stats" && !keyword.starts_with("log") {
            if let Some(found) =
                words.iter().find_map(|word| lookalike(word)).filter(|_| keyword != "description")
            {
                notes.review_traffic(&location, format!("this line has {found}"));
            }
            if let Some(name) = unset {
                return Err(location
                    .refuse(format!("the variable {name} is not set: give it the value that HAProxy has")));
            }
            if has_secret
                && !matches!(keyword, "option" | "http-check" | "tcp-check" | "http-request" | "acl")
            {
                return Err(location.refuse(
                    "this line has a variable that seems to be a password: write the value if it is none",
                ));
            }
            if let Some(name) = defaulted {
                if is_among(keyword, CLIENT_RULES) {
                    return Err(refuse_unset(&location, &name));
                }
                note_unset(&location, &name, notes);
            }
        }
        self.count_bytes(&words, &location)?;
        let has_secret = has_secret || has_opaque_variable;
        let line = Line { location: location.clone(), words, has_variable, has_secret };
        match kind {
            Some(kind) => self.open(kind, line)?,
            None => self.add(line),
        }
        limits::check(self.words, MAX_WORDS, "words", &location)
    }

    /// Handles a line that opens no proxy, unless it belongs to one.
    fn is_for_proxy(
        &mut self,
        keyword: &str,
        location: &Location,
        notes: &mut Notes,
    ) -> Result<bool, ImportError> {
        match (keyword, self.place) {
            ("global", _) => {
                self.place = Place::Global;
                notes.usual(location, keyword);
            }
            ("log-forward", _) => {
                self.place = Place::Ignored;
                notes.lost(location, keyword, "Phalanx does not relay log messages");
            }
            _ if SUPPORTING.contains(&keyword) => {
                self.place = Place::Ignored;
                notes.usual(location, keyword);
            }
            ("maxconn" | "maxconnrate" | "maxsessrate", Place::Global) => notes.usual(location, keyword),
            ("bind" | "server" | "default_backend", Place::Global) => {
                return Err(location.refuse(
                    "this line is in the global section: is the header of its own section misspelled?",
                ));
            }
            (_, Place::Global | Place::Ignored) => {}
            (_, Place::Proxy) => return Ok(true),
            (_, Place::Nowhere) => {
                return Err(location.refuse("this line is in no section: is the file one of HAProxy's?"));
            }
        }
        Ok(false)
    }

    fn add(&mut self, line: Line) {
        if let Some(section) = self.sections.last_mut() {
            self.words += line.words.len();
            section.size += line.words.len();
            section.lines.push(line);
        }
    }

    fn open(&mut self, kind: Kind, header: Line) -> Result<(), ImportError> {
        let location = header.location.clone();
        limits::check(self.sections.len(), 2 * MAX_SERVICES, "sections", &location)?;
        let (name, from, address) = match header.words()[1..] {
            [] if kind == Kind::Defaults => ("", None, None),
            ["from", from] if kind == Kind::Defaults => ("", Some(from), None),
            [name] => (name, None, None),
            [name, "from", from] => (name, Some(from), None),
            // Before version 1.6, the header could have the address.
            [name, address] if matches!(kind, Kind::Frontend | Kind::Listen) => (name, None, Some(address)),
            _ => {
                return Err(
                    location.refuse("expected the section's name, and at most `from` with another name")
                );
            }
        };
        let is_valid = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:".contains(&byte));
        if kind != Kind::Defaults && !(is_valid && (1..=MAX_NAME).contains(&name.len())) {
            return Err(location
                .refuse(format!("a name must have 1 to {MAX_NAME} letters, digits, '-', '_', '.' or ':'")));
        }
        let unknown = || location.refuse("no earlier defaults section has the name after `from`");
        let defaults = match from {
            Some(from) => Some(*self.named_defaults.get(from).ok_or_else(unknown)?),
            None if kind == Kind::Defaults => None,
            None => self.last_defaults,
        };
        if kind == Kind::Defaults {
            self.last_defaults = Some(self.sections.len());
            self.named_defaults.insert(name.to_owned(), self.sections.len());
        }
        let chain = std::iter::successors(defaults, |index| self.sections[*index].defaults);
        limits::check(chain.count(), MAX_INHERITANCE, "levels of defaults", &location)?;
        let size = 1 + defaults.map_or(0, |index| self.sections[index].size);
        self.words += size;
        self.place = Place::Proxy;
        self.sections.push(Section {
            kind,
            name: name.to_owned(),
            location,
            defaults,
            lines: Vec::new(),
            skips_verification: self.skips_verification,
            size,
        });
        if let Some(address) = address {
            let words = vec!["bind".to_owned(), address.to_owned()];
            self.add(Line { words, ..header });
        }
        Ok(())
    }
}
