//! Decides when the control plane runs, and when it sends frames.
//!
//! A wake-up or a datagram costs as much as dozens of records. Records and acknowledgements therefore leave together,
//! once per flush interval. The delay is harmless for a flow on its hashed backend, which a backup finds without a
//! record, and for one with source NAT, whose handshake has given the backup its record. Other flows are urgent, and so is
//! every flow while members or backends change.
//!
//! Between sites even an urgent record takes the link's delay to arrive. Holding it for as long again at most doubles
//! the time for which it is unprotected, and lets the records of that time share one datagram.

use std::time::{Duration, Instant};

use phalanx_flow::{FlowEvent, FlowEventKind};
use phalanx_forwarder::WakeOn;

use super::Control;

/// The poll interval while there is urgent work. It is also the least time that a flow stays unprotected.
pub(super) const URGENT_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The poll intervals without flow activity, normally and after a change of members or backends. They delay only timers,
/// because the forwarder's next event ends the sleep.
pub(super) const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(125);
const CHANGING_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// For this long after an urgent event, further ones are likely.
const BUSY_FOR: Duration = Duration::from_millis(200);

/// The longest that a distant site extends the flush interval to, which is the default interval within one site.
const MAX_SITE_DELAY: Duration = Duration::from_millis(50);

/// When [`Control::handle_timeout`] must run next, unless another input arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sleep {
    /// The longest time after its last call.
    pub interval: Duration,
    /// The forwarder's events that end the sleep earlier.
    pub wake_on: Option<WakeOn>,
}

/// Opens once per flush interval, and closes when the frames have been sent.
#[derive(Debug, Default)]
pub(super) struct FlushPacer {
    /// The time of the next flush. `None` while frames may leave at once.
    closed_until: Option<Instant>,
    has_sent: bool,
    /// Until this time, frames are never held back.
    expedited_until: Option<Instant>,
    /// Until this time, further urgent events are likely.
    urgent_until: Option<Instant>,
    /// The one-way delay to the nearest other site, or zero if flows are not owned by site.
    site_delay: Duration,
}

impl FlushPacer {
    pub(super) fn is_open(&self, now: Instant) -> bool {
        self.closed_until.is_none() || self.is_expedited(now)
    }

    pub(super) fn is_expedited(&self, now: Instant) -> bool {
        self.expedited_until.is_some_and(|until| now < until)
    }

    pub(super) fn expedite_until(&mut self, until: Instant) {
        self.expedited_until = Some(until);
    }

    pub(super) fn set_site_delay(&mut self, delay: Duration) {
        self.site_delay = delay.min(MAX_SITE_DELAY);
    }

    /// Lets frames leave at once if the event is urgent, unless the backups are at a distant site.
    pub(super) fn note_event(&mut self, now: Instant, event: &FlowEvent) {
        match event.kind {
            // Further retries are likely, and polling for them costs less than a wake-up for each.
            FlowEventKind::Refused | FlowEventKind::Occupied => self.urgent_until = Some(now + BUSY_FOR),
            // For a cache fill, `urgent` only means that the flow's packets arrive by several paths.
            FlowEventKind::CacheFill => {}
            _ if event.urgent && self.site_delay <= URGENT_POLL_INTERVAL => {
                self.closed_until = None;
                self.urgent_until = Some(now + BUSY_FOR);
            }
            _ => {}
        }
    }

    /// Lets frames leave if the flush interval has passed. Call this after polling the forwarder, so that the flush
    /// includes its events.
    pub(super) fn handle_timeout(&mut self, now: Instant) {
        self.closed_until.take_if(|until| *until <= now);
    }

    pub(super) const fn note_sent(&mut self) {
        self.has_sent = true;
    }

    /// Holds further frames back for `interval`, if this flush has sent anything.
    pub(super) fn end_flush(&mut self, now: Instant, interval: Duration) {
        if std::mem::take(&mut self.has_sent) && interval > URGENT_POLL_INTERVAL {
            self.closed_until = Some(now + interval);
        }
    }
}

impl Control {
    /// Sets the one-way delay to the nearest member at another site. It matters only with `owner_site = "entry"`.
    pub fn set_site_delay(&mut self, delay: Duration) {
        if self.planner.site() != 0 {
            self.pacer.set_site_delay(delay);
        }
    }

    /// The time for which frames are held back: the configured interval, or the delay to the nearest site if that is
    /// longer.
    pub(super) fn flush_interval(&self) -> Duration {
        self.settings.flush_interval.max(self.pacer.site_delay)
    }

    /// Whether records may be held back, which they are not for a while after a change of members or backends.
    pub fn is_batching(&self, now: Instant) -> bool {
        !self.pacer.is_expedited(now)
    }

    /// When to call [`Self::handle_timeout`] again.
    pub fn sleep(&self) -> Sleep {
        let Some(last_run) = self.last_run else { return Sleep { interval: Duration::ZERO, wake_on: None } };
        let is_busy = self.transferring || self.last_activity.is_some_and(|at| at >= last_run);
        let idle =
            if self.pacer.is_expedited(last_run) { CHANGING_POLL_INTERVAL } else { IDLE_POLL_INTERVAL };
        // A wake-up costs more than an event's work. So a busy member polls, and wakes early only for a SYN that it
        // must repeat. An idle member sleeps until the next event.
        match self.work_interval().or_else(|| is_busy.then(|| self.busy_poll_interval())) {
            Some(interval) if interval <= URGENT_POLL_INTERVAL => Sleep { interval, wake_on: None },
            Some(interval) => Sleep { interval: interval.min(idle), wake_on: Some(WakeOn::FailedSyn) },
            None => Sleep { interval: idle, wake_on: Some(WakeOn::AnyEvent) },
        }
    }

    /// The [`Sleep::interval`] if there is unfinished work: waiting events, a scan, or frames or young flows that are
    /// held back.
    pub fn work_interval(&self) -> Option<Duration> {
        if self.has_waiting_events {
            Some(Duration::ZERO)
        } else if self.last_run.is_some_and(|now| {
            self.scans.is_urgent(now)
                || self.source_nat.probes.is_due(now)
                || self.source_nat.drains.is_due(now)
        }) || self.ended.is_late
        {
            Some(URGENT_POLL_INTERVAL)
        } else {
            let has_timers = self.young.is_waiting() || self.source_nat.check.is_waiting();
            (self.pacer.closed_until.is_some() || has_timers).then(|| self.busy_poll_interval())
        }
    }

    /// The [`Sleep::interval`] while flows open and close.
    pub fn busy_poll_interval(&self) -> Duration {
        let Some(last_run) = self.last_run else { return URGENT_POLL_INTERVAL };
        if self.transferring
            || self.pacer.is_expedited(last_run)
            || self.pacer.urgent_until.is_some_and(|until| last_run < until)
        {
            return URGENT_POLL_INTERVAL;
        }
        let until_flush = self.pacer.closed_until.map(|until| until.saturating_duration_since(last_run));
        until_flush.unwrap_or_else(|| self.flush_interval()).max(URGENT_POLL_INTERVAL)
    }
}
