//! Converts a proxy's check option and rules to what a check sends and expects.
//!
//! A check that only shows that a server runs may become a weaker one, with a note. Rules may select a role, such as a
//! database's primary, so the section is left out if they have no counterpart.

use std::path::Path;

use phalanx_config::{BytePattern, CheckProtocol, HealthDefinition};

use super::check_lines::CheckLines;
use super::keywords::{self, PROXY_PROTOCOL};
use super::sections::Line;
use super::{Obstacle, http_check, tcp_check, values};
use crate::SecretFile;
use crate::notes::Notes;

/// The longest text that a check can expect, and the longest path that is imported.
pub(super) const MAX_TEXT: usize = 1024;

/// The part of a check that all servers of a proxy share.
#[derive(Default)]
pub(super) struct Probe {
    /// The kind, the request and the expected reply.
    pub(super) settings: HealthDefinition,
    pub(super) connect: Connect,
    /// The request, if it may have a password.
    pub(super) secret: Option<SecretFile>,
}

/// A `connect` rule.
#[derive(Default)]
pub(super) struct Connect {
    /// True unless the rule has `default`. The server's `check-ssl` then does not apply.
    pub(super) ignores_server: bool,
    pub(super) port: Option<u16>,
    pub(super) tls: bool,
    pub(super) sni: Option<String>,
}

/// A request with a password goes to `request_file`.
pub(super) fn read(
    check: &CheckLines<'_>,
    request_file: &Path,
    notes: &mut Notes,
) -> Result<Probe, Obstacle> {
    check.note_unused(notes);
    let Some(option) = check.option else { return Ok(Probe::default()) };
    let lines = check.in_force();
    lines.iter().for_each(|line| note_minor_words(line, notes));
    let (connect, rules) = split_connect(lines, notes)?;
    let mut changed = |what: &str| notes.changed(&option.location, what);
    let greeting = |digits: String| HealthDefinition { expect_hex: Some(digits), ..Default::default() };
    let login =
        |kind, user: &str| HealthDefinition { kind, user: Some(user.to_owned()), ..Default::default() };
    let mut secret = None;
    let settings = match option.words()[1..] {
        ["httpchk", ..] => {
            if let Some(line) = check.rule_without_own_option() {
                let what =
                    "the check combines this rule with the request in defaults, which HAProxy 2.6 does not";
                notes.review_traffic(&line.location, what);
            }
            http_check::read(&rules, option, notes)?
        }
        ["tcp-check", ..] => {
            let (settings, file) = tcp_check::read(&rules, request_file, notes)?;
            secret = file;
            settings
        }
        ["redis-check", ..] => HealthDefinition {
            send: Some("PING\r\n".to_owned()),
            expect: Some("+PONG".to_owned()),
            ..Default::default()
        },
        ["mysql-check" | "pgsql-check", "user", ..] if option.has_secret => {
            return Err(option.obstacle(HAS_PASSWORD));
        }
        ["mysql-check", "user", user, ..] => login(CheckProtocol::Mysql, user),
        ["mysql-check", ..] => {
            changed(
                "without a user, the check only waits for the greeting, for which MySQL may block a member: use kind = \"mysql\"",
            );
            // Three bytes of length, packet number 0, and protocol version 10.
            greeting("xx xx xx 00 0a".to_owned())
        }
        // HAProxy names no database.
        ["pgsql-check", "user", user, ..] => {
            HealthDefinition { database: Some(String::new()), ..login(CheckProtocol::Postgres, user) }
        }
        ["smtpchk", ..] => {
            changed(
                "the check waits for the greeting, but sends no HELO, so a server that greets and then fails HELO passes",
            );
            greeting(BytePattern::from(&b"2"[..]).to_string())
        }
        [name @ ("ssl-hello-chk" | "ldap-check" | "spop-check" | "pgsql-check"), ..] => {
            changed(&format!(
                "{name} becomes a TCP check, which only connects and so passes a server that hangs or replies with an error"
            ));
            HealthDefinition::default()
        }
        ["external-check", ..] => {
            return Err(option.obstacle(
                "its check is a program with HAProxy's arguments: import it without, and add a script check",
            ));
        }
        ref words => return Err(option.obstacle(keywords::unknown(words[0]))),
    };
    Ok(Probe { settings, connect, secret })
}

pub(super) const HAS_PASSWORD: &str = "its check seems to have a password, which the import does not copy: write the check by hand, or replace a variable that is no password with its value";

/// Notes the words of a check's line that the conversion skips.
fn note_minor_words(line: &Line, notes: &mut Notes) {
    let location = &line.location;
    let words = line.words();
    let skipped = match words[..] {
        ["option", "httpchk" | "smtpchk", ..] => return,
        ["option", "mysql-check" | "pgsql-check", "user", _, ref rest @ ..]
        | ["option", _, ref rest @ ..] => rest,
        _ => &[],
    };
    match skipped {
        [] => {}
        [protocol @ ("post-41" | "post-80")] => {
            notes.harmless(location, protocol, "the check uses MySQL's current protocol")
        }
        _ => notes.left_out(location, "the last words of the check option", "the check has no such setting"),
    }
    for &word in &words[1..] {
        match word {
            "min-recv" => notes
                .changed(location, "min-recv is left out, so a matching reply passes whatever its length is"),
            "alpn" => notes.left_out(location, word, "a check negotiates no application protocol"),
            "linger" => notes.left_out(location, word, "a check ends its connection with a RST"),
            "comment" | "on-success" | "on-error" | "ok-status" | "error-status" | "tout-status"
            | "status-code" => {
                notes.harmless(location, word, "members describe a check's result in their own words");
            }
            _ => {}
        }
    }
}

/// Returns the `connect` rule, and the other lines that matter.
fn split_connect<'a>(lines: Vec<&'a Line>, notes: &mut Notes) -> Result<(Connect, Vec<&'a Line>), Obstacle> {
    let mut connect = None;
    let mut rules = Vec::new();
    for line in lines {
        match line.words()[1..] {
            ["comment", ..] => {}
            ["connect", ..] if line.has_secret => return Err(line.obstacle(HAS_PASSWORD)),
            ["send-state"] => notes.left_out(&line.location, "send-state", "a check has no such header"),
            ["connect", ..] if connect.is_some() => {
                return Err(line.obstacle("its check opens several connections, which needs a script check"));
            }
            ["connect", ref options @ ..] => connect = Some(read_connect(options, line)?),
            _ => rules.push(line),
        }
    }
    Ok((connect.unwrap_or_default(), rules))
}

fn read_connect(mut options: &[&str], line: &Line) -> Result<Connect, Obstacle> {
    let mut connect = Connect { ignores_server: true, ..Connect::default() };
    while let Some(&name) = options.split_off_first() {
        let mut value = || options.split_off_first().copied().unwrap_or_default();
        match name {
            "default" => connect.ignores_server = false,
            "ssl" => connect.tls = true,
            "linger" => {}
            "port" => connect.port = Some(values::port(value(), line)?),
            "sni" => connect.sni = Some(value().to_owned()),
            "comment" | "alpn" => _ = value(),
            "send-proxy" => return Err(line.obstacle(PROXY_PROTOCOL)),
            _ => {
                return Err(line.obstacle(format!(
                    "a check has no counterpart of {} in a connect rule",
                    keywords::named(name)
                )));
            }
        }
    }
    Ok(connect)
}

/// An `expect` rule.
pub(super) struct Expect<'a> {
    pub(super) is_negated: bool,
    /// The kind of match, such as `string`.
    pub(super) kind: &'a str,
    pub(super) pattern: &'a str,
}

impl<'a> Expect<'a> {
    /// Parses the words after `expect`.
    pub(super) fn parse(mut words: &[&'a str], line: &Line) -> Result<Self, Obstacle> {
        if line.has_secret {
            return Err(line.obstacle(HAS_PASSWORD));
        }
        let mut is_negated = false;
        let mut found = None;
        while let Some(&word) = words.split_off_first() {
            let name = word.trim_start_matches('!');
            is_negated ^= (word.len() - name.len()) % 2 == 1;
            if name.is_empty() {
                continue;
            }
            match (name, words.split_off_first()) {
                ("comment" | "min-recv" | "on-success" | "on-error" | "tout-status" | "status-code", _) => {}
                ("ok-status" | "error-status", Some(&status)) if !status.eq_ignore_ascii_case("L7OKC") => {}
                (kind, Some(&pattern)) if found.is_none() => found = Some((kind, pattern)),
                _ => return Err(unsupported_expect(line)),
            }
        }
        found
            .map(|(kind, pattern)| Self { is_negated, kind, pattern })
            .ok_or_else(|| unsupported_expect(line))
    }

    /// Returns the text that the reply must contain, if the rule demands just that.
    pub(super) fn text(&self) -> Option<String> {
        let text = match self.kind {
            "string" => Some(self.pattern.to_owned()),
            "rstring" => crate::keepalived::http_check::literal(self.pattern),
            _ => None,
        };
        let is_valid = |text: &String| {
            (1..=MAX_TEXT).contains(&text.len()) && !text.contains(char::REPLACEMENT_CHARACTER)
        };
        text.filter(is_valid).filter(|_| !self.is_negated)
    }
}

pub(super) fn unsupported_expect(line: &Line) -> Obstacle {
    line.obstacle("its check expects more than statuses and one plain text, which needs a script check")
}
