//! Recognises the checks of Patroni and Redis that tell a server's role.

use crate::model::to_definition::Defaults;
use crate::{DatabaseRole, HealthDefinition, HealthSpec, ServiceSpec, StatusList, StatusRange};

/// The port of Patroni's REST API, on which `/` passes only on the primary.
pub const PATRONI_PORT: u16 = 8008;

/// The port of PostgreSQL.
const POSTGRES_PORT: u16 = 5432;

impl HealthDefinition {
    /// Returns the role that the check evidently selects. A web server may listen on [`PATRONI_PORT`] too, so the path `/`
    /// counts only if the server `may_be_postgres`.
    pub fn role(&self, may_be_postgres: bool) -> Option<DatabaseRole> {
        if let Some(command) = &self.command {
            return of_path(fetched_path(command)?);
        }
        let Some(path) = &self.path else {
            return match self.expect.as_ref()?.trim() {
                "role:master" => Some(DatabaseRole::Primary),
                "role:slave" => Some(DatabaseRole::Replica),
                _ => None,
            };
        };
        // Patroni answers with status 200 if the server has the role, and otherwise with 503.
        let passes =
            |status| self.expect_status.as_ref().map_or(status == 200, |list| contains(list, status));
        let names_role =
            |text: &String| ["primary", "master", "replica"].iter().any(|role| text.contains(role));
        if !passes(200) || (passes(503) && !self.expect_body.as_ref().is_some_and(names_role)) {
            return None;
        }
        if path.split('?').next() == Some("/") && self.port == Some(PATRONI_PORT) && may_be_postgres {
            return Some(DatabaseRole::Primary);
        }
        of_path(path)
    }
}

impl ServiceSpec {
    /// Returns true if the check of every regular backend evidently passes only on a primary.
    pub(crate) fn checks_for_primary(&self) -> bool {
        let selects_primary = |check: Option<&HealthSpec>, port: u16| {
            let role =
                check.and_then(|check| Defaults::Written.health(check, self).role(port == POSTGRES_PORT));
            role == Some(DatabaseRole::Primary)
        };
        let mut regular = self.listed_backends().iter().filter(|backend| !backend.spare).peekable();
        if regular.peek().is_none() {
            return selects_primary(self.health.as_ref(), self.port);
        }
        regular.all(|backend| selects_primary(self.health_of(backend), backend.port.unwrap_or(self.port)))
    }
}

/// Returns the role for which Patroni passes a request for `path`.
fn of_path(path: &str) -> Option<DatabaseRole> {
    match path.split('?').next()? {
        "/primary" | "/master" | "/leader" | "/read-write" => Some(DatabaseRole::Primary),
        "/replica" => Some(DatabaseRole::Replica),
        "/sync" | "/synchronous" | "/async" | "/asynchronous" | "/quorum" | "/standby-leader" => {
            Some(DatabaseRole::Optional)
        }
        // `/read-only` and its variants pass on the primary too, so a service without a server is an outage.
        _ => None,
    }
}

/// Returns the path of the URL if the command is one call of `curl --fail` or `wget`, whose exit status follows the response's.
fn fetched_path(command: &[String]) -> Option<&str> {
    let is = |word: &str, program: &str| word.rsplit('/').next() == Some(program);
    let words =
        command.iter().flat_map(|word| word.split_whitespace()).map(|word| word.trim_matches(['"', '\'']));
    let words: Vec<&str> = words.collect();
    let words = match &words[..] {
        [shell, "-c", rest @ ..] if is(shell, "sh") || is(shell, "bash") => rest,
        all => all,
    };
    let (program, arguments) = words.split_first()?;
    let is_fail_option = |word: &&str| match word.strip_prefix("--") {
        Some(name) => matches!(name, "fail" | "fail-with-body"),
        None => word.starts_with('-') && word.contains('f'),
    };
    let follows_status = is(program, "wget") || is(program, "curl") && arguments.iter().any(is_fail_option);
    let has_more_commands = arguments.iter().any(|word| word.contains(['|', ';']) || word.contains("&&"));
    if !follows_status || has_more_commands {
        return None;
    }
    let url = arguments.iter().find(|word| word.contains(':') && word.contains('/'))?;
    let address_and_path = url.split_once("://").map_or(*url, |(_, rest)| rest);
    Some(&address_and_path[address_and_path.find('/')?..])
}

fn contains(statuses: &StatusList, wanted: u16) -> bool {
    let ranges = match statuses {
        StatusList::One(range) => std::slice::from_ref(range),
        StatusList::Several(ranges) => ranges,
    };
    ranges.iter().any(|range| match range {
        StatusRange::Status(status) => *status == wanted,
        // Each status has three digits, so the texts compare as the numbers do.
        StatusRange::Range(text) => {
            text.split_once('-').is_some_and(|(first, last)| (first..=last).contains(&&*wanted.to_string()))
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn script_tells_a_role_only_if_its_exit_status_follows_the_response() {
        for (command, is_primary) in [
            ("/usr/bin/curl -sf http://10.0.1.21:8008/primary", true),
            ("/usr/bin/curl --fail -o /dev/null localhost:8008/leader", true),
            ("/usr/bin/wget -q --spider http://[::1]:8008/master", true),
            ("/bin/sh -c curl -f 'http://$PHALANX_BACKEND:8008/primary' >/dev/null 2>&1", true),
            ("/usr/bin/curl -s http://10.0.1.21:8008/primary", false),
            ("/usr/bin/curl -f http://10.0.1.21:8008/health", false),
            ("/usr/bin/curl -f http://primary", false),
            ("/bin/sh -c ! curl -f http://10.0.1.21:8008/primary", false),
            ("/bin/sh -c curl -f http://10.0.1.21:8008/primary || true", false),
            ("/usr/local/bin/check /primary", false),
        ] {
            let command = Some(command.splitn(3, ' ').map(str::to_owned).collect());
            let check = HealthDefinition { command, ..HealthDefinition::default() };
            assert_eq!(check.role(true) == Some(DatabaseRole::Primary), is_primary, "{check:?}");
        }
    }
}
