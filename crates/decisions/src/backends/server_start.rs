//! Decides when the servers of a member that has just started have had their chance to pass their checks.
//!
//! A check can depend on the member, as one of `/healthz` does. Such a server is unhealthy for some seconds after its member
//! has become ready, and a rolling restart that went on then would take the service's only usable server.

use std::time::{Duration, Instant};

/// The longest wait after the member has become ready, so that a check with a long interval holds up no restart.
const WAIT_LIMIT: Duration = Duration::from_secs(30);

/// The time for the peers to learn that a server has become healthy, and to fetch this member's offer.
const PEERS_LEARN_WITHIN: Duration = Duration::from_secs(1);

/// One of this member's own servers that is not healthy.
#[derive(Clone, Copy, Debug)]
pub struct UnprovenServer<'a> {
    /// The name of its service.
    pub service: &'a str,
    /// The start of its latest check, if that check has failed.
    pub failed_at: Option<Instant>,
}

/// The progress of a member's start.
#[derive(Debug, Default)]
pub struct ServerStart {
    /// When the member was first ready.
    ready_at: Option<Instant>,
    /// The service whose server was last awaited, and when.
    awaited: Option<(String, Instant)>,
}

impl ServerStart {
    /// Returns true once the start is over, whatever the checks show.
    pub fn is_over(&self, now: Instant) -> bool {
        self.ready_at.is_some_and(|at| now >= at + WAIT_LIMIT)
    }

    /// Takes the current state, and returns the name of a service whose server is still awaited.
    ///
    /// A server that has failed a check of the ready member is not awaited: it is broken, and waiting would not mend it.
    pub fn update(&mut self, now: Instant, is_ready: bool, servers: &[UnprovenServer<'_>]) -> Option<&str> {
        if is_ready {
            self.ready_at.get_or_insert(now);
        }
        if self.is_over(now) {
            return None;
        }
        let is_broken = |server: &UnprovenServer<'_>| {
            server.failed_at.zip(self.ready_at).is_some_and(|(failed_at, ready_at)| failed_at >= ready_at)
        };
        if let Some(server) = servers.iter().find(|server| !is_broken(server)) {
            self.awaited = Some((server.service.to_owned(), now));
        }
        let (service, at) = self.awaited.as_ref()?;
        (now < *at + PEERS_LEARN_WITHIN).then_some(service.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns `w` for each second in which the server is awaited. The member is ready from second 2 on.
    ///
    /// The server is healthy (`.`), has passed too few checks (`+`), fails a check (`x`), or is not checked again (`-`).
    fn walk(states: &str) -> String {
        let mut start = ServerStart::default();
        let mut now = crate::test_epoch();
        let mut failed_at = None;
        let mut waits = String::new();
        for (second, state) in states.chars().enumerate() {
            now += Duration::from_secs(1);
            match state {
                'x' => failed_at = Some(now),
                '-' => {}
                _ => failed_at = None,
            }
            let servers = [UnprovenServer { service: "web", failed_at }];
            let servers = if state == '.' { &[][..] } else { &servers[..] };
            waits.push(if start.update(now, second >= 2, servers).is_some() { 'w' } else { '.' });
        }
        waits
    }

    #[test]
    fn server_is_awaited_until_it_is_healthy_or_fails_a_check_of_the_ready_member() {
        for (states, expected) in
            [(".....", "....."), ("xx-+..", "wwww.."), ("xx-x--", "www..."), ("...x--", "......")]
        {
            assert_eq!(walk(states), expected, "{states}");
        }
    }

    #[test]
    fn check_with_a_long_interval_is_not_awaited_for_ever() {
        assert_eq!(walk(&format!("x{}", "-".repeat(33))), "w".repeat(32) + "..");
    }

    #[test]
    fn peers_get_time_to_learn_of_a_healthy_server() {
        let now = crate::test_epoch();
        let mut start = ServerStart::default();
        start.update(now, true, &[UnprovenServer { service: "web", failed_at: None }]);
        assert_eq!(start.update(now + PEERS_LEARN_WITHIN / 2, true, &[]), Some("web"));
        assert_eq!(start.update(now + PEERS_LEARN_WITHIN, true, &[]), None);
    }
}
