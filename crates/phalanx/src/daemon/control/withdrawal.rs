//! Withdraws this member's routes for a drain of its site, or for its leave.
//!
//! ```text
//!   Advertising ── with BGP ──► AwaitingRouters ── the wait ends ──► Withdrawn ── the drain ends ──► Returning
//!     ▲  └──────────────────────── otherwise ───────────────────────────▲                                │
//!     └───────────────────────────────── the member's weight is in force ────────────────────────────────┘
//! ```

use std::time::{Duration, Instant};

use phalanx_admin::ChangeLevel;
use phalanx_advertise::{Advertiser, WITHDRAWN_FOR};
use phalanx_config::Config;
use phalanx_decisions::member::planned_withdrawal::{ClientTraffic, RouterWait, WaitEnd};
use phalanx_decisions::sites::site_return::SiteReturn;
use phalanx_flow::MemberId;
use phalanx_forwarder::Forwarder;
use phalanx_membership::View;
use phalanx_status::{EventKind, Problems, Subject};

/// The interval at which the traffic is sampled, except during the wait.
const SAMPLE_EVERY: Duration = Duration::from_secs(1);

/// The progress of the withdrawal, and the traffic that it waits for.
#[derive(Default)]
pub(crate) struct Withdrawal {
    phase: Phase,
    /// A leave cannot be cancelled.
    pub(super) is_final: bool,
    traffic: ClientTraffic,
    sample_at: Option<Instant>,
}

#[derive(Clone, Copy, Default)]
enum Phase {
    #[default]
    Advertising,
    AwaitingRouters(RouterWait),
    /// Packets may arrive until then.
    Withdrawn(Instant),
    /// The drain ended at this time, and the routes stay withdrawn until [`SiteReturn`] allows them.
    Returning(Instant),
}

impl Withdrawal {
    /// Returns true while routers may still send packets to this member, although it drains or leaves.
    pub(super) fn is_pending(&self, now: Instant) -> bool {
        match self.phase {
            Phase::Advertising | Phase::Returning(_) => false,
            Phase::AwaitingRouters(_) => true,
            Phase::Withdrawn(until) => now < until,
        }
    }

    /// Begins the withdrawal, unless it has begun. Call it before the advertiser learns of the cause.
    pub(super) fn begin(&mut self, now: Instant, advertiser: &Advertiser) {
        let (Phase::Advertising | Phase::Returning(_)) = self.phase else { return };
        let current = advertiser.current();
        // With BGP, the routes first lose preference, and are withdrawn only once the routers have stopped sending.
        self.phase = if current.uses_bgp() {
            let wait = RouterWait::new(now);
            advertiser.set_shutdown(Some((wait.stage, self.traffic.packets_per_second)));
            Phase::AwaitingRouters(wait)
        } else {
            Phase::Withdrawn(if current.advertises_any() { now + WITHDRAWN_FOR } else { now })
        };
    }

    /// Handles the end of the site's drain. Routes that are not withdrawn yet stay.
    pub(super) fn cancel(&mut self, now: Instant, advertiser: &Advertiser) {
        match self.phase {
            _ if self.is_final => {}
            Phase::Advertising | Phase::AwaitingRouters(_) => self.advertise(advertiser),
            Phase::Withdrawn(_) => self.phase = Phase::Returning(now),
            Phase::Returning(_) => {}
        }
    }

    /// Advertises the routes again after a drain, once the cluster is ready. `weight` is the one that the member asks for.
    pub(super) fn return_if_ready(
        &mut self,
        now: Instant,
        local: MemberId,
        weight: u32,
        view: &View,
        advertiser: &Advertiser,
    ) {
        let Phase::Returning(since) = self.phase else { return };
        let has_other_routes = advertiser.current().has_other_routes(local);
        let waited = now.saturating_duration_since(since);
        if (SiteReturn { local, view, weight, has_other_routes, waited }).may_advertise() {
            self.advertise(advertiser);
        }
    }

    fn advertise(&mut self, advertiser: &Advertiser) {
        self.phase = Phase::Advertising;
        advertiser.set_site_drained(false);
        advertiser.set_shutdown(None);
    }

    /// Follows the clients' traffic, and withdraws the routes that have waited for it to stop.
    pub(super) fn handle_timeout(
        &mut self,
        now: Instant,
        file: &Config,
        forwarder: &dyn Forwarder,
        advertiser: &Advertiser,
        problems: &Problems,
    ) {
        let is_due = file.bgp.is_some() && self.sample_at.is_none_or(|at| at <= now);
        if is_due {
            self.sample_at = Some(now + SAMPLE_EVERY);
        }
        if is_due || matches!(self.phase, Phase::AwaitingRouters(_)) {
            self.traffic.handle_counters(now, &forwarder.counters());
        }
        let Phase::AwaitingRouters(wait) = &mut self.phase else { return };
        let packets_per_second = self.traffic.packets_per_second;
        let stage = wait.stage;
        let Some(end) =
            wait.advance(now, &self.traffic, advertiser.current().has_other_routes(file.member.id))
        else {
            // Each new rate makes the peers fetch the offer, so the rate is published only once per sample interval.
            if is_due || wait.stage != stage {
                advertiser.set_shutdown(Some((wait.stage, packets_per_second)));
            }
            return;
        };
        if end == WaitEnd::Limit {
            tracing::warn!(packets_per_second, "withdrawing routes although routers still send packets");
            let text = format!(
                "this member withdraws its routes, although routers still send it {packets_per_second} packets per second"
            );
            problems.history().add(EventKind::Vip, ChangeLevel::Warning, Subject::default(), &text);
        }
        self.phase = Phase::Withdrawn(now + WITHDRAWN_FOR);
        advertiser.set_shutdown(None);
    }
}
