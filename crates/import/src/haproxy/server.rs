//! Reads the options of `server` and `default-server` lines (configuration.txt §5.2).

use std::collections::BTreeMap;

use super::Obstacle;
use super::keywords::{self, Absence, HTTP_ONLY, PROXY_PROTOCOL, TUNING, is_among};
use super::sections::Line;
use crate::notes::Notes;

/// The options that the import reads, without and with a value.
const FLAGS: &str = "agent-check backup check check-send-proxy check-ssl check-via-socks4 disabled non-stick ssl send-proxy \
    send-proxy-v2 send-proxy-v2-ssl send-proxy-v2-ssl-cn";
const SETTINGS: &str = "addr ca-file check-proto check-sni crt downinter fall fastinter id init-addr inter maxconn namespace observe \
    on-marked-down on-marked-up port resolvers rise slowstart socks4 source track usesrc verify weight";

/// The options that the import does not read, without and with a value. [`ABSENT`] has the reason for each.
const MINOR_FLAGS: &str = "allow-0rtt force-sslv3 force-tlsv10 force-tlsv11 force-tlsv12 force-tlsv13 no-renegotiate \
    no-ssl-reuse no-sslv3 no-tfo no-tls-tickets no-tlsv10 no-tlsv11 no-tlsv12 no-tlsv13 no-verifyhost ssl-reuse tfo tls-tickets";
const MINOR_SETTINGS: &str = "agent-addr agent-inter agent-port agent-send alpn check-alpn ciphers ciphersuites cookie \
    crl-file error-limit guid init-state interface log-proto max-reuse maxqueue minconn npn on-error pool-conn-name \
    pool-low-conn pool-max-conn pool-purge-delay proto proxy-v2-options redir resolve-net resolve-opts resolve-prefer sni \
    ssl-max-ver ssl-min-ver tcp-ut verifyhost ws";

/// The options that have no counterpart.
const ABSENT: &[(&str, Absence)] = &[
    ("send-proxy* check-send-proxy", Absence::Fatal(PROXY_PROTOCOL)),
    ("ssl", Absence::Fatal("it encrypts the connections to a server, and Phalanx has no TLS")),
    (
        "agent-check",
        Absence::Fatal("an agent sets a server's weight or state, and Phalanx has no agent check"),
    ),
    (
        "socks4 check-via-socks4 namespace",
        Absence::Fatal("it reaches a server through SOCKS or another namespace"),
    ),
    ("usesrc", Absence::Fatal(TRANSPARENT)),
    ("maxconn maxqueue minconn guid id log-proto", Absence::Usual),
    ("source interface", Absence::Noted(OTHER_SOURCE)),
    ("resolvers resolve-*", Absence::Noted("Phalanx does not follow changes in DNS")),
    (
        "observe error-limit on-error",
        Absence::Noted("clients' errors do not fail a backend, unless you set eject_for"),
    ),
    ("downinter", Absence::Noted("an unhealthy backend is checked at the usual interval")),
    ("init-state", Absence::Noted("a backend's first checks decide its state")),
    ("init-addr", Absence::Harmless("the import follows this list once")),
    (
        "agent-* proxy-v2-options",
        Absence::Harmless("HAProxy ignores these without agent-check or send-proxy"),
    ),
    ("cookie max-reuse pool-* proto redir ws", Absence::Harmless(HTTP_ONLY)),
    ("tcp-ut tfo no-tfo", Absence::Harmless(TUNING)),
    (
        "allow-0rtt alpn ca-file check-alpn ciphers ciphersuites crl-file crt force-* no-* npn sni ssl-* tls-tickets verify \
         verifyhost",
        Absence::Harmless(
            "only a check can use TLS, and HAProxy verifies no certificate in this section's checks",
        ),
    ),
];

pub(super) const TRANSPARENT: &str =
    "its servers see the client's address, which needs another method than snat";
pub(super) const OTHER_SOURCE: &str =
    "connections come from the source prefix, and checks from the members' addresses";

/// An option's value, which is empty for a flag, and its line.
#[derive(Clone, Copy)]
pub(super) struct Setting<'a> {
    pub(super) value: &'a str,
    pub(super) line: &'a Line,
}

/// The options of a server, with those of the `default-server` lines before it.
#[derive(Clone, Default)]
pub(super) struct Options<'a>(BTreeMap<&'a str, Setting<'a>>);

pub(super) struct Server<'a> {
    pub(super) name: &'a str,
    pub(super) address: &'a str,
    pub(super) line: &'a Line,
    pub(super) options: Options<'a>,
}

impl<'a> Options<'a> {
    pub(super) fn get(&self, name: &str) -> Option<Setting<'a>> {
        self.0.get(name).copied()
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Adds the options in `words`, which override earlier ones. It reports the minor options at once.
    pub(super) fn read(
        &mut self,
        mut words: &[&'a str],
        line: &'a Line,
        notes: &mut Notes,
    ) -> Result<(), Obstacle> {
        while let Some(&name) = words.split_off_first() {
            let negated = match name {
                "enabled" => Some("disabled"),
                "stick" => Some("non-stick"),
                _ => name.strip_prefix("no-").filter(|flag| is_among(flag, FLAGS)),
            };
            if let Some(flag) = negated {
                self.0.remove(flag);
                continue;
            }
            let value = if is_among(name, SETTINGS) || is_among(name, MINOR_SETTINGS) {
                *words.split_off_first().ok_or_else(|| line.obstacle("the last option lacks its value"))?
            } else if is_among(name, FLAGS) || is_among(name, MINOR_FLAGS) {
                ""
            } else {
                return Err(line.obstacle(keywords::unknown(name)));
            };
            if is_among(name, FLAGS) || is_among(name, SETTINGS) {
                self.0.insert(name, Setting { value, line });
            } else {
                report(name, line, notes)?;
            }
        }
        Ok(())
    }

    /// Reports the options that have no counterpart.
    pub(super) fn note_absent(&self, notes: &mut Notes, obstacles: &mut Vec<Obstacle>) {
        for (name, Setting { line, .. }) in &self.0 {
            obstacles.extend(report(name, line, notes).err());
        }
    }
}

/// Reports an option if it has no counterpart.
fn report(name: &str, line: &Line, notes: &mut Notes) -> Result<(), Obstacle> {
    match ABSENT.iter().find(|(list, _)| is_among(name, list)) {
        Some((_, absence)) => absence.report(name, line, notes),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_minor_option_has_a_note() {
        for name in MINOR_FLAGS.split(' ').chain(MINOR_SETTINGS.split(' ')) {
            assert!(ABSENT.iter().any(|(list, _)| is_among(name, list)), "{name}");
        }
    }
}
