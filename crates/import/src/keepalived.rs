//! Reads `keepalived.conf`, as keepalived 2.2 does.
//!
//! The result is complete: each setting that the file lacks has the value that keepalived inherits, implies or takes
//! from `defaults`.
//!
//! Reading a statement or an argument marks it as used. At the end, `unused` adds a note for everything that has no
//! mark, so a setting that this crate does not know cannot disappear in silence.

use std::path::Path;
use std::str::FromStr;

use phalanx_config::Environment;

use crate::files::Files;
use crate::ipvs::{self, Director};
use crate::notes::{At, ImportError, Location, Notes, Obstacle};
use crate::{Options, floating, limits};

mod checks;
mod defaults;
mod frontends;
pub(crate) mod http_check;
mod includes;
mod instances;
mod keywords;
mod loops;
mod notify;
mod parser;
pub(crate) mod passwords;
mod preprocessor;
mod quoting;
mod sandbox;
mod scheduling;
mod script_check;
mod statement;
mod tokenizer;
mod trackers;
mod udp_check;
mod unused;
mod users;
mod virtual_server;
mod vrrp;

use passwords::Passwords;
use sandbox::Sandbox;
use statement::{Scope, Statement, Usage};

pub(crate) fn read(
    text: &str,
    path: &Path,
    options: &Options,
    files: &dyn Files,
    host: &dyn Environment,
    notes: &mut Notes,
) -> Result<Director, ImportError> {
    let mut passwords = Passwords::default();
    let lines = preprocessor::expand(text, path, &options.config_id, files, &mut passwords, notes)?;
    let root = parser::parse(&lines, &mut passwords, notes)?;
    let mut reader = Reader {
        notes,
        passwords,
        sandbox: Sandbox::new(files),
        default_user: Ok(None),
        is_on_members: false,
        refusal: None,
        obstacle: None,
    };
    reader.default_user = users::default(&root, host, &mut reader);
    let mut director = Director::default();
    virtual_server::read_all(&root, &mut director, &mut reader)?;
    let instances = vrrp::read_all(&root, &options.marks, &mut director, &mut reader);
    director.is_on_members = !instances.is_empty() && floating::applies(&director, options);
    reader.is_on_members = director.is_on_members;
    if director.is_on_members {
        let (count, file) = (director.floating.len(), Location::file(path));
        limits::check(count, limits::MAX_ADDRESSES_ON_MEMBERS, "floating addresses", &file)?;
        director.floating.iter_mut().for_each(|floating| floating.is_vip = true);
        director.groups = instances::read(&root, instances, &mut reader);
    }
    if let Some(obstacle) = unused::namespace(&root) {
        director.virtual_servers.iter_mut().for_each(|server| server.obstacle = Some(obstacle.clone()));
        director.groups.iter_mut().for_each(|group| group.obstacle = Some(obstacle.clone()));
    }
    unused::note(&root, &mut reader);
    reader.refusal.map_or(Ok(director), Err)
}

/// Reads the values of statements, and notes those that are invalid. As keepalived does, it then uses the default.
struct Reader<'a> {
    notes: &'a mut Notes,
    passwords: Passwords,
    sandbox: Sandbox<'a>,
    /// The user of the scripts that name none.
    default_user: users::User,
    /// See [`Director::is_on_members`]. It is set after the virtual servers have been read.
    is_on_members: bool,
    /// The first template variable where a value is needed. It ends the import.
    refusal: Option<ImportError>,
    /// The first obstacle in the virtual server or the VRRP instance that is being read.
    obstacle: Option<Obstacle>,
}

/// The reason why a checker or a script is not converted.
#[derive(Clone, Copy)]
enum Unconverted {
    /// keepalived does not run it either.
    Ignored(&'static str),
    Lost(&'static str),
}

impl From<&'static str> for Unconverted {
    fn from(why: &'static str) -> Self {
        Self::Lost(why)
    }
}

impl Reader<'_> {
    /// Parses a statement's first argument. `expected` describes a valid one.
    fn value<T>(
        &mut self,
        statement: Option<&Statement>,
        expected: &str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Option<At<T>> {
        let statement = statement?;
        let value = statement.argument(0).and_then(parse);
        if value.is_none() {
            self.leave_out(statement, &format!("expected {expected}"));
        }
        value.map(|value| statement.location.with(value))
    }

    /// Like [`Self::setting_with`], for a setting whose value is its first argument.
    fn setting<T>(
        &mut self,
        scope: Scope<'_>,
        keywords: &[&str],
        expected: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Option<At<T>> {
        self.setting_with(scope, keywords, expected, |statement| statement.argument(0).and_then(&parse))
    }

    /// Returns the last valid value in the innermost block that has one. keepalived skips invalid values.
    fn setting_with<T>(
        &mut self,
        scope: Scope<'_>,
        keywords: &[&str],
        expected: &str,
        parse: impl Fn(&Statement) -> Option<T>,
    ) -> Option<At<T>> {
        scope.0.iter().find_map(|block| {
            // An invalid setting is noted once, and not for each real server that would inherit it.
            let is_kept = |statement: &&Statement| !matches!(statement.usage(), Usage::Dismissed);
            let mut statements: Vec<&Statement> = block.all(keywords).filter(is_kept).collect();
            while let Some(statement) = statements.pop() {
                if let Some(value) = parse(statement) {
                    statements.into_iter().for_each(Statement::set_overridden);
                    return Some(statement.location.with(value));
                }
                self.leave_out(statement, &format!("expected {expected}"));
            }
            None
        })
    }

    /// Returns a statement's first argument, which is a name.
    fn name(&mut self, statement: Option<&Statement>) -> Option<At<String>> {
        /// The longest domain name (RFC 1035 §2.3.4) with a port. Each real server has a copy of an inherited name.
        const MAX_NAME: usize = 261;
        let is_name = |word: &str| word.len() <= MAX_NAME && !ipvs::has_variable(word);
        self.value(statement, "a name", |word| is_name(word).then(|| word.to_owned()))
    }

    /// Leaves out a statement with its block, because it cannot be used.
    fn leave_out(&mut self, statement: &Statement, why: &str) {
        self.refuse_if(statement.has_variable(), statement);
        self.note_left_out(statement, why);
        statement.dismiss();
    }

    /// Like [`Self::leave_out`], for a statement that stands for services or a check without the keyword of one.
    fn leave_out_entry(&mut self, entry: &Statement, why: &str) {
        self.refuse_if(entry.has_variable(), entry);
        self.notes.lost(&entry.location, entry.label(), why);
        entry.dismiss();
    }

    /// Leaves out the section of a statement that has no counterpart, and may restrict its clients or choose its servers.
    fn obstruct(&mut self, statement: &Statement, why: &str) {
        self.obstacle.get_or_insert_with(|| statement.obstacle(why));
        statement.dismiss();
    }

    /// Handles a script of a VRRP instance that is not converted.
    fn lose_script(&mut self, statement: &Statement, reason: Unconverted) {
        self.refuse_if(statement.has_variable(), statement);
        match reason {
            Unconverted::Ignored(why) => self.leave_out_entry(statement, why),
            Unconverted::Lost(why) => self.obstruct(statement, why),
        }
    }

    fn note_left_out(&mut self, statement: &Statement, why: &str) {
        if ["real_server", "sorry_server"].contains(&statement.keyword.as_str()) {
            self.notes.lost_server(&statement.location, statement.label(), why);
        } else if statement.is_essential() {
            self.notes.lost(&statement.location, statement.label(), why);
        } else {
            self.notes.left_out(&statement.location, statement.label(), why);
        }
    }

    /// Leaves out a statement that makes no difference to the clients.
    fn skip(&mut self, statement: &Statement, why: &'static str) {
        self.notes.harmless(&statement.location, statement.label(), why);
        statement.dismiss();
    }

    fn refuse_if(&mut self, has_variable: bool, statement: &Statement) {
        if has_variable {
            self.refusal.get_or_insert_with(|| statement.location.refuse_template());
        }
    }
}

/// Parses the decimal number at the start of a word. For weights and retries, keepalived ignores the rest.
fn leading_number<T: FromStr>(word: &str) -> Option<T> {
    let end = word.find(|character: char| !character.is_ascii_digit() && character != '.');
    let digits = &word[..end.unwrap_or(word.len())];
    digits.parse().ok().or_else(|| digits.split('.').next()?.parse().ok())
}
