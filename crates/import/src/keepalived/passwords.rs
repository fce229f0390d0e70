//! Recognises passwords in the free text that an import would copy: commands and URLs.

use std::collections::HashSet;

/// The keywords whose argument is a password.
pub(super) const KEYWORDS: &[&str] = &["auth_pass", "auth-pass", "password"];

/// Parts of the names that options, variables and URL parameters for credentials have.
const NAMES: &[&str] =
    &["pass", "pwd", "secret", "token", "apikey", "api_key", "api-key", "auth", "credential", "community"];

/// The endings of further names that query parameters for credentials have.
const QUERY_NAMES: &[&str] =
    &["key", "sig", "signature", "hmac", "jwt", "bearer", "otp", "session", "sessionid", "sid"];

/// The fewest letters and digits in a row that are taken for a random key. Words and versions are shorter.
const MIN_KEY: usize = 16;

/// Parts of program names, each with the short option that takes a password in such programs.
const SHORT_OPTIONS: &[(&str, &str)] = &[
    ("mysql", "-p"),
    ("maria", "-p"),
    ("galera", "-p"),
    ("mongo", "-p"),
    ("pgsql", "-p"),
    ("radius", "-p"),
    ("sshpass", "-p"),
    ("redis", "-a"),
    ("check_http", "-a"),
    ("ldap", "-w"),
    ("ldap", "-P"),
    ("snmp", "-c"),
    ("snmp", "-C"),
    ("curl", "--user"),
    ("curl", "--proxy-user"),
];

/// curl's short options without a value. They may precede `u` in one word, as in `-fsu`.
const CURL_FLAGS: &str = "#012346aBfgGiIjJklLnNOpqRsSvZ";

/// The passwords that the input has in places meant for them.
#[derive(Default)]
pub(crate) struct Passwords(HashSet<String>);

impl Passwords {
    pub(super) fn insert(&mut self, word: &str) {
        let word = word.trim_matches(['"', '\'']);
        if !word.is_empty() {
            self.0.insert(word.to_owned());
        }
    }

    /// Returns true if an argument of the command looks like a password.
    pub(super) fn in_command(&self, command: &[String]) -> bool {
        let words: Vec<&str> = words(command).collect();
        let has_program = |name: &str| words.iter().any(|word| word.to_ascii_lowercase().contains(name));
        let has_option = |option: &str| words.iter().any(|word| word.starts_with(option));
        let is_password_option =
            |word: &str| word.starts_with('-') && is_credential(word) && !word.contains("file");
        // Elsewhere, `-p` takes a port.
        let is_not_port = |value: &str| !value.is_empty() && value.parse::<u16>().is_err();
        SHORT_OPTIONS.iter().any(|(program, option)| has_program(program) && has_option(option))
            || words.windows(2).any(|pair| pair[0] == "-p" && is_not_port(pair[1]))
            || words.iter().any(|word| word.strip_prefix("-p").is_some_and(is_not_port))
            || has_program("curl") && words.iter().any(|word| is_curl_user_option(word))
            || words.iter().any(|word| is_password_option(word) || is_credential_header(word))
            || words.iter().any(|word| self.in_url(word))
    }

    /// Returns true if the text has a known password, `user:password@`, or a parameter such as `token=`.
    pub(crate) fn in_url(&self, text: &str) -> bool {
        let names_credential = |parameter: &str| {
            parameter.split_once('=').is_some_and(|(name, _)| is_credential(name) && !name.contains("file"))
        };
        let authority = text.split_once("://").map_or(text, |(_, rest)| rest);
        self.0.contains(text)
            || text.split(['/', '?', '&', '=', ':', '@']).any(|part| self.0.contains(part))
            || text.split(['?', '&']).any(names_credential)
            || text.split_once('?').is_some_and(|(_, query)| query.split(['&', ';']).any(is_secret_parameter))
            || authority.split_once('@').is_some_and(|(user, _)| user.contains(':'))
    }
}

/// Returns true if the name or the value of a query parameter looks like a credential.
fn is_secret_parameter(parameter: &str) -> bool {
    let (name, value) = parameter.split_once('=').unwrap_or(("", parameter));
    let name = name.to_ascii_lowercase();
    let is_random = |part: &str| {
        part.len() >= MIN_KEY
            && part.bytes().any(|byte| byte.is_ascii_digit())
            && part.bytes().any(|byte| byte.is_ascii_alphabetic())
    };
    let is_uuid = is_random(value) && value.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
    is_credential(&name) && !name.ends_with("file")
        || QUERY_NAMES.iter().any(|ending| name.ends_with(ending))
        || is_uuid
        || value.split(|character: char| !character.is_ascii_alphanumeric()).any(is_random)
}

/// Returns true if an argument has the form `user:password`. Harmless arguments can have it too.
pub(super) fn may_have_login(command: &[String]) -> bool {
    words(command)
        .filter_map(pair)
        .any(|(name, value)| !value.is_empty() && !value.contains(':') && !name.eq_ignore_ascii_case("host"))
}

/// Returns the words of a command. An argument may itself be a command, as for `sh -c`.
fn words(command: &[String]) -> impl Iterator<Item = &str> {
    command.iter().flat_map(|word| word.split_whitespace()).map(|word| word.trim_matches(['"', '\'']))
}

/// Splits `name:value`, unless it is a URL or a host with a port.
fn pair(word: &str) -> Option<(&str, &str)> {
    let (name, value) = word.split_once(':')?;
    let is_port = value.split('/').next().is_some_and(|port| port.parse::<u16>().is_ok());
    (!name.is_empty() && !name.contains('/') && !value.starts_with('/') && !is_port).then_some((name, value))
}

fn is_credential_header(word: &str) -> bool {
    pair(word).is_some_and(|(name, _)| !name.contains(['.', '=']) && is_credential(name))
}

fn is_curl_user_option(word: &str) -> bool {
    word.strip_prefix('-').is_some_and(|flags| {
        flags.trim_start_matches(|flag| CURL_FLAGS.contains(flag)).starts_with(['u', 'U'])
    })
}

/// Returns true if an option, variable or parameter of this name probably holds a credential.
pub(crate) fn is_credential(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    NAMES.iter().any(|part| name.contains(part)) || ["key", "pw"].contains(&name.trim_start_matches('-'))
}
