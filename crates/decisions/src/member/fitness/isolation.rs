//! Tells a survivor from a member that is cut off. Both have lost their peers.
//!
//! ```text
//!               a peer is missing              a new silence            UNSURE_FOR
//!   Connected ────────────────────► Survivor ─────────────────► Unsure ────────────► CutOff
//!                                       ▲                          │                   │
//!                                       └── a sign of life, or the end of the silence ─┘
//! ```
//! A firewall can cause any silence, so one sign of life since its beginning disproves it for as long as it lasts.

use std::time::{Duration, Instant};

/// The time that a sign of life has to disprove a silence. It covers the default interval of the health checks.
const UNSURE_FOR: Duration = Duration::from_millis(1_250);

/// A member that is cut off misses its peers within this time, with any profile.
const PEERS_MISSED_WITHIN: Duration = Duration::from_secs(10);

/// What a member hears from outside the cluster. Failing checks are no evidence, because a backend that fails one may reply.
#[derive(Clone, Copy, Debug, Default)]
pub struct Contact {
    /// A peer is suspected or lost.
    pub misses_members: bool,
    /// The member has left its addresses to the other side of a partition.
    pub has_ceded: bool,
    /// What has stopped answering.
    pub silences: Silences,
    /// A backend on another host has replied, in any way, to a check that began at this time.
    pub last_backend_reply: Option<Instant>,
    /// A client's packet has arrived after this time. The member's own pings are none.
    pub last_client_packet: Option<Instant>,
    /// A router answers ARP or NDP on a LAN that has backends. A router elsewhere may be cut off from them too.
    pub hears_backends_lan: bool,
}

/// The observations that isolation would explain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Silences {
    /// The links to the LANs of all VIPs are down.
    pub links: bool,
    /// No router answers ARP or NDP.
    pub routers: bool,
    /// The host has no route to any peer.
    pub routes_to_peers: bool,
    /// No backend on another host has a working next hop.
    pub next_hops: bool,
    /// No backend on another host has replied to its latest check.
    pub checks: bool,
}

impl Silences {
    /// Whether anything is silent now that was not silent `before`.
    fn exceed(self, before: Self) -> bool {
        let flags = |Self { links, routers, routes_to_peers, next_hops, checks }| {
            [links, routers, routes_to_peers, next_hops, checks]
        };
        flags(self).into_iter().zip(flags(before)).any(|(is_silent, was_silent)| is_silent && !was_silent)
    }
}

/// Whether a member's missing peers have failed, or the member itself is cut off.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Isolation {
    /// No peer is missing.
    #[default]
    Connected,
    /// Peers are missing, and nothing suggests that this member is the cause.
    Survivor,
    /// Peers are missing, and something else has just fallen silent.
    Unsure,
    /// Its peers may be serving without it, so its records are becoming outdated.
    CutOff,
}

/// An unbroken period in which something outside the cluster is silent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SilentPeriod {
    silences: Silences,
    since: Instant,
    is_disproved: bool,
}

/// Begins, continues or ends the period of silence. `last` is the previous result.
pub(crate) fn track_silence(
    now: Instant,
    contact: &Contact,
    last: Option<SilentPeriod>,
) -> Option<SilentPeriod> {
    let silences = contact.silences;
    if silences == Silences::default() {
        return None;
    }
    // A sign of life disproves only the silences of its time, so a further silence begins a new period.
    let continued = last.filter(|last| !last.is_disproved || !silences.exceed(last.silences));
    let since = continued.map_or(now, |last| last.since);
    let is_recent = |at: Option<Instant>| at.is_some_and(|at| at >= since);
    let has_sign_of_life = contact.hears_backends_lan
        || is_recent(contact.last_backend_reply)
        || is_recent(contact.last_client_packet);
    // A member that was really cut off would have missed its peers by now.
    let has_kept_peers = !contact.misses_members && now >= since + PEERS_MISSED_WITHIN;
    let is_disproved = continued.is_some_and(|last| last.is_disproved) || has_sign_of_life || has_kept_peers;
    Some(SilentPeriod { silences, since, is_disproved })
}

/// Decides whether the member is cut off: it misses peers, and a silence has lasted without being disproved.
pub(crate) fn isolation(now: Instant, contact: &Contact, silent_period: Option<SilentPeriod>) -> Isolation {
    match silent_period.filter(|silent_period| !silent_period.is_disproved) {
        _ if !contact.misses_members => Isolation::Connected,
        // A member that has ceded its source addresses receives no replies to its clients' connections, even if its
        // checks pass.
        _ if contact.has_ceded => Isolation::CutOff,
        None => Isolation::Survivor,
        Some(silent_period) if now < silent_period.since + UNSURE_FOR => Isolation::Unsure,
        Some(_) => Isolation::CutOff,
    }
}

#[cfg(test)]
mod tests {
    use super::Isolation::{Connected, CutOff, Survivor, Unsure};
    use super::*;

    /// Each word has the observations of one second: a missing peer (`m`), ceded addresses (`x`), silent checks (`c`) or routers
    /// (`r`), a backend's reply (`B`), a client's packet (`P`), or the router on the backends' LAN (`L`).
    fn after(seconds: &str) -> Isolation {
        let mut now = crate::test_epoch();
        let mut contact = Contact::default();
        let mut last = None;
        for word in seconds.split(' ') {
            now += Duration::from_secs(1);
            let has = |letter| word.contains(letter);
            contact = Contact {
                misses_members: has('m'),
                has_ceded: has('x'),
                silences: Silences { checks: has('c'), routers: has('r'), ..Silences::default() },
                last_backend_reply: has('B').then_some(now).or(contact.last_backend_reply),
                last_client_packet: has('P').then_some(now).or(contact.last_client_packet),
                hears_backends_lan: has('L'),
            };
            last = track_silence(now, &contact, last);
        }
        isolation(now, &contact, last)
    }

    #[test]
    fn only_a_silence_that_nothing_disproves_cuts_a_member_off() {
        for (name, seconds, expected) in [
            ("has its peers", "c cr cr cr", Connected),
            ("survives its peer", "B m m m m", Survivor),
            ("has just been unplugged", "BP mc", Unsure),
            ("is unplugged", "BP mc mc mcr", CutOff),
            ("is plugged in again", "mc mc mcr mcP", Survivor),
            ("has a silent router, but backends that reply", "mr mrB mr mr mr", Survivor),
            ("has dropped checks, and rare clients", "mc mcP mc mc mc mc mc mc mc mc", Survivor),
            ("has dropped checks on its own LAN", "mcL mcL mcL", Survivor),
            ("had dropped checks long before the loss", "c c c c c c c c c c c mc mc mc", Survivor),
            ("had dropped checks, and is then unplugged", "mcP mc mcr mcr mcr", CutOff),
            ("has ceded its addresses", "mxBPL", CutOff),
        ] {
            assert_eq!(after(seconds), expected, "{name}");
        }
    }
}
