//! Hides the passwords and tokens that a health check's request may have.
//!
//! A secret looks like any other text, so a request counts as one unless it consists of well-known words.

use crate::{HealthDefinition, ServiceDefinition};

/// Stands for a hidden value. A check with this value is refused.
pub const NOT_SHOWN: &str = "(not shown)";

/// The fields of a check that make up its request.
pub const REQUEST_FIELDS: [&str; 4] = ["path", "send", "send_hex", "command"];

/// The words of the usual paths and commands.
const PUBLIC_WORDS: &str = "actuator alive api async asynchronous check get head health healthcheck healthy healthz \
    html http index info leader live liveness livez master metrics only options php ping primary quit quorum read \
    readiness ready readyz replica replication slave standby stats status sync synchronous txt up v1 v2 version write";

/// A shorter text, such as an option or a binary opcode, is no secret.
pub(super) const MIN_SECRET: usize = 4;

/// Returns true if a request, or a part of it, may have a password or a token.
pub fn may_be_secret(request: &str) -> bool {
    if request.len() < MIN_SECRET {
        return false;
    }
    // HTTP's versions would otherwise be numbers, which can be a PIN.
    let request = request.replace("HTTP/1.0", "").replace("HTTP/1.1", "");
    let mut words =
        request.split(|character: char| character.is_ascii_whitespace() || "/-_.".contains(character));
    words.any(|word| {
        !word.is_empty() && !PUBLIC_WORDS.split(' ').any(|public| public.eq_ignore_ascii_case(word))
    })
}

/// Returns true if a check's `host` was copied from a URL with a user and a password.
pub fn has_credentials(host: &str) -> bool {
    host.contains('@')
}

/// Returns `reply` without the secrets of a path or of a script's arguments, which a server or the script may repeat.
pub fn without_repeated<'a>(reply: &str, request: impl IntoIterator<Item = &'a str>) -> String {
    let words = request.into_iter().flat_map(arguments_in);
    let pieces = words.flat_map(|word| word.split(['/', '?', '&', '=', ':', '@', '"', '\'']));
    let secrets = pieces.filter(|piece| may_be_secret(piece));
    secrets.fold(reply.to_owned(), |reply, secret| reply.replace(secret, NOT_SHOWN))
}

/// Returns an argument itself or, if it is a shell's script, the arguments of its commands.
fn arguments_in(argument: &str) -> Vec<&str> {
    if !argument.contains(char::is_whitespace) {
        return vec![argument];
    }
    let mut arguments = Vec::new();
    for command in argument.split([';', '|', '\n']).flat_map(|commands| commands.split("&&")) {
        let mut words = command.split_whitespace().peekable();
        // The first word is the program, unless it sets a variable. What the script prints is meant to be shown.
        let program = words.next_if(|word| !word.contains('='));
        if program != Some("echo") || argument.contains('|') && !argument.contains("||") {
            arguments.extend(words);
        }
    }
    arguments
}

/// Returns a script's program for messages. A command that is written as one string has its arguments there too.
pub fn shown_program(program: &str) -> String {
    match program.split_once([' ', '=']) {
        Some((start, _)) => format!("{} {NOT_SHOWN}", crate::shown(start)),
        None => crate::shown(program),
    }
}

impl ServiceDefinition {
    /// Replaces the secrets of the service's checks with [`NOT_SHOWN`].
    pub fn hide_secrets(&mut self) {
        let of_backends = self.backend.iter_mut().filter_map(|backend| backend.health.as_mut());
        for HealthDefinition { host, path, send, send_hex, command, .. } in
            of_backends.chain(&mut self.health)
        {
            if let Some(host) = host.as_mut().filter(|host| has_credentials(host)) {
                *host = NOT_SHOWN.to_owned();
            }
            let is_argument = |(index, word): &(usize, &mut String)| *index > 0 || word.contains(' ');
            let arguments =
                command.iter_mut().flatten().enumerate().filter(is_argument).map(|(_, word)| word);
            for text in [path, send, send_hex].into_iter().flatten().chain(arguments) {
                if may_be_secret(text) {
                    *text = NOT_SHOWN.to_owned();
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_well_known_requests_are_public() {
        for public in [
            "/",
            "/primary",
            "/read-only-sync",
            "/api/v1/healthz",
            "INFO replication\r\nQUIT\r\n",
            "GET / HTTP/1.0\r\n",
        ] {
            assert!(!may_be_secret(public), "{public}");
        }
        for secret in
            ["/health?token=up", "/health/hunter", "/1234", "AUTH ping\r\n", "41 55 54 48", "/été", "/$%!"]
        {
            assert!(may_be_secret(secret), "{secret}");
        }
    }

    #[test]
    fn reply_loses_only_what_it_repeats_of_a_secret() {
        for (request, reply, expected) in [
            (&["/health?key=hunter2"][..], "no /health?key=hunter2", "no /health?key=(not shown)"),
            (&["-a", "hunter2", "ping"], "-a hunter2: ping failed", "-a (not shown): ping failed"),
            (&["--url=redis://app:hunter2@db"], "bad password hunter2", "bad password (not shown)"),
            (&["-c", "echo broken; exit 1"], "broken", "broken"),
            (
                &["-c", "redis-cli AUHT 'hunter2' || echo down"],
                "redis-cli: 'hunter2' down",
                "redis-cli: '(not shown)' down",
            ),
            (&["-c", "echo AUTH hunter2 | nc db 6379"], "wrong: hunter2", "wrong: (not shown)"),
            (&["-c", "KEY=hunter2 check"], "wrong: hunter2", "wrong: (not shown)"),
        ] {
            assert_eq!(without_repeated(reply, request.iter().copied()), expected);
        }
        assert_eq!(shown_program("/bin/redis-cli -a hunter2"), "/bin/redis-cli (not shown)");
    }
}
