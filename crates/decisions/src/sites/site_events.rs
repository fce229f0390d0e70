//! Marks the events that a cut between sites explains, so that displays show the cut as one event, and its heal as another.
//!
//! Most of them are recorded before the member knows of the cut, so they are marked when they are listed.

use phalanx_admin::{ChangeLevel, Code, Event, EventKind};
use phalanx_config::{BackendSites, ServiceSpec};
use phalanx_flow::MemberId;

use super::site_reach::{site_of_backend, site_that_explains};

/// Checks and gossip notice a cut or its heal within this time of the problem `site_unreachable`.
const NOTICED_WITHIN_MS: u64 = 20_000;

/// A time in which a member reported a site as unreachable.
#[derive(Debug)]
pub struct SiteOutage {
    site: String,
    began_ms: u64,
    end: End,
}

#[derive(Clone, Copy, Debug)]
enum End {
    Lasts,
    HealedAt(u64),
    /// The member stopped meanwhile.
    Unknown,
}

/// Finds the outages in one member's `events`, which are sorted by time. `lasts` says whether a site is unreachable now.
pub fn outages(events: &[Event], lasts: impl Fn(&str) -> bool) -> Vec<SiteOutage> {
    let mut outages: Vec<SiteOutage> = Vec::new();
    for event in events.iter().filter(|event| event.code.as_deref() == Some(Code::SiteUnreachable.name())) {
        let Some(site) = &event.subject.site else { continue };
        let is_heal = event.level == ChangeLevel::Info;
        // A heal ends the site's open outage. A second cut without a heal means that the member has stopped meanwhile.
        if let Some(open) = outages.iter_mut().rfind(|one| one.site == *site && matches!(one.end, End::Lasts))
        {
            open.end = if is_heal { End::HealedAt(event.at_ms) } else { End::Unknown };
        }
        if !is_heal {
            outages.push(SiteOutage { site: site.clone(), began_ms: event.at_ms, end: End::Lasts });
        }
    }
    // These sites are no longer unreachable, but no event says since when.
    for outage in outages.iter_mut().filter(|one| matches!(one.end, End::Lasts) && !lasts(&one.site)) {
        outage.end = End::Unknown;
    }
    outages
}

/// Marks those of one member's events that one of its `outages` explains.
pub fn mark_explained(
    events: &mut [Event],
    outages: &[SiteOutage],
    services: &[ServiceSpec],
    site_of: impl Fn(MemberId) -> String,
) {
    let sites = BackendSites::new(services);
    for event in events {
        let mut concurrent = outages.iter().filter(|outage| outage.coincides_with(event)).peekable();
        if concurrent.peek().is_none() {
            continue;
        }
        let site = match (event.kind, &event.code) {
            (EventKind::Member, _) => event.subject.member.map(|id| site_of(MemberId(id))),
            (EventKind::Backend, _) => site_of_backend((services, &sites), &event.subject),
            (EventKind::Problem, Some(code)) => {
                site_that_explains(code, &event.subject, (services, &sites), &site_of)
            }
            _ => None,
        };
        event.unreachable_site = site.filter(|site| concurrent.any(|outage| outage.site == *site));
    }
}

impl SiteOutage {
    /// Whether this outage can explain the event by its time. A failure must coincide with the cut, and a recovery with
    /// the heal.
    fn coincides_with(&self, event: &Event) -> bool {
        let is_near = |at_ms: u64| event.at_ms.abs_diff(at_ms) <= NOTICED_WITHIN_MS;
        let is_recovery = event.level == ChangeLevel::Info;
        let has_begun = event.at_ms + NOTICED_WITHIN_MS >= self.began_ms;
        match self.end {
            End::HealedAt(at_ms) if is_recovery => event.at_ms >= self.began_ms && is_near(at_ms),
            End::HealedAt(at_ms) => has_begun && event.at_ms <= at_ms,
            End::Lasts => has_begun && !is_recovery,
            End::Unknown => is_near(self.began_ms) && !is_recovery,
        }
    }
}
