//! Recognises passwords in the free text that an import would copy: commands and URLs.

use std::collections::HashSet;

/// The keywords whose argument is a password.
pub(super) const KEYWORDS: &[&str] = &["auth_pass", "auth-pass", "password"];

/// Parts of the names that options, variables and URL parameters for credentials have.
const NAMES: &[&str] =
    &["pass", "pwd", "secret", "token", "apikey", "api_key", "api-key", "auth", "credential", "community"];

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
    ("curl", "-u"),
    ("curl", "--user"),
];

/// The passwords that the input has in places meant for them.
#[derive(Default)]
pub(super) struct Passwords(HashSet<String>);

impl Passwords {
    pub(super) fn insert(&mut self, word: &str) {
        let word = word.trim_matches(['"', '\'']);
        if !word.is_empty() {
            self.0.insert(word.to_owned());
        }
    }

    /// Returns true if an argument of the command looks like a password.
    pub(super) fn in_command(&self, command: &[String]) -> bool {
        // An argument may itself be a command, as for `sh -c`.
        let words: Vec<&str> = command.iter().flat_map(|word| word.split_whitespace()).collect();
        let has_program = |name: &str| words.iter().any(|word| word.to_ascii_lowercase().contains(name));
        let has_option = |option: &str| words.iter().any(|word| word.starts_with(option));
        let is_password_option =
            |word: &str| word.starts_with('-') && is_credential(word) && !word.contains("file");
        // Elsewhere, `-p` takes a port.
        let is_not_port = |value: &str| !value.is_empty() && value.parse::<u16>().is_err();
        SHORT_OPTIONS.iter().any(|(program, option)| has_program(program) && has_option(option))
            || words.windows(2).any(|pair| pair[0] == "-p" && is_not_port(pair[1]))
            || words.iter().any(|word| word.strip_prefix("-p").is_some_and(is_not_port))
            || words
                .iter()
                .any(|word| is_password_option(word) || word.eq_ignore_ascii_case("authorization:"))
            || words.iter().any(|word| self.in_url(word))
    }

    /// Returns true if the text has a known password, `user:password@`, or a parameter such as `token=`.
    pub(super) fn in_url(&self, text: &str) -> bool {
        let names_credential = |parameter: &str| {
            parameter.split_once('=').is_some_and(|(name, _)| is_credential(name) && !name.contains("file"))
        };
        let authority = text.split_once("://").map_or(text, |(_, rest)| rest);
        self.0.contains(text)
            || text.split(['/', '?', '&', '=', ':', '@']).any(|part| self.0.contains(part))
            || text.split(['?', '&']).any(names_credential)
            || authority.split_once('@').is_some_and(|(user, _)| user.contains(':'))
    }
}

/// Returns true if an option, variable or parameter of this name probably holds a credential.
pub(super) fn is_credential(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    NAMES.iter().any(|part| name.contains(part)) || ["key", "pw"].contains(&name.trim_start_matches('-'))
}
