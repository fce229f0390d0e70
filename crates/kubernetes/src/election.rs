//! Decides when this member takes the allocator's Lease, and for how long it may act on it.
//!
//! As in client-go, a Lease expires when this member has seen no change of it for its duration. The timestamps in the
//! Lease are never read, so the members' clocks may differ.

use std::time::{Duration, Instant};

/// The time after which others take a Lease that was not renewed. It is the default of Kubernetes' own controllers.
pub(crate) const LEASE_DURATION: Duration = Duration::from_secs(15);
/// The holder starts no write later than this after a renewal. The rest of the duration is for writes in flight.
const WRITE_DEADLINE: Duration = Duration::from_secs(10);

/// This member's hold on the Lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tenure {
    /// Counts this member's acquisitions. Within one term, no other member has held the Lease.
    pub(crate) term: u64,
    /// `None` once the term has ended.
    deadline: Option<Instant>,
}

impl Tenure {
    /// Returns the term, unless it is known to have ended.
    pub(crate) fn current_term(&self) -> Option<u64> {
        self.deadline.map(|_| self.term)
    }

    pub(crate) fn may_write(&self, now: Instant) -> bool {
        self.deadline.is_some_and(|deadline| now < deadline)
    }
}

/// The holder of the Lease, as read from the API server.
pub(crate) enum Holder<'a> {
    Nobody,
    ThisMember,
    Another { version: &'a str, duration: Duration },
}

#[derive(Debug, Default)]
pub(crate) struct Election {
    tenure: Tenure,
    /// The version of another member's Lease, and when this member first saw it.
    observed: Option<(String, Instant)>,
}

impl Election {
    pub(crate) const fn tenure(&self) -> Tenure {
        self.tenure
    }

    /// Returns true if this member should write itself into the Lease.
    pub(crate) fn handle_read(&mut self, now: Instant, holder: &Holder<'_>) -> bool {
        if !matches!(holder, Holder::ThisMember) {
            self.resign();
        }
        let Holder::Another { version, duration } = *holder else { return true };
        self.observed.take_if(|(seen, _)| seen != version);
        let (_, since) = self.observed.get_or_insert_with(|| (version.to_owned(), now));
        now.duration_since(*since) >= duration
    }

    /// Records a successful write, which was sent at `sent`.
    pub(crate) fn handle_written(&mut self, sent: Instant) {
        let term = self.tenure.current_term().unwrap_or(self.tenure.term + 1);
        self.tenure = Tenure { term, deadline: Some(sent + WRITE_DEADLINE) };
    }

    /// Records a failed request. The holder probably cannot renew either, so it gets a full duration afterwards.
    pub(crate) fn handle_failure(&mut self) {
        self.observed = None;
    }

    pub(crate) const fn resign(&mut self) {
        self.tenure.deadline = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    const fn another(version: &str) -> Holder<'_> {
        Holder::Another { version, duration: LEASE_DURATION }
    }

    #[test]
    fn lease_is_taken_when_free_or_unchanged_for_its_duration() {
        let (start, mut election) = (Instant::now(), Election::default());
        assert!(election.handle_read(start, &Holder::Nobody));
        assert!(election.handle_read(start, &Holder::ThisMember));
        for (seconds, version, expected) in
            [(0, "1", false), (14, "1", false), (15, "2", false), (30, "2", true)]
        {
            assert_eq!(
                election.handle_read(start + seconds * SECOND, &another(version)),
                expected,
                "{seconds}"
            );
        }
    }

    #[test]
    fn outage_does_not_count_against_the_holder() {
        let (start, mut election) = (Instant::now(), Election::default());
        election.handle_read(start, &another("1"));
        election.handle_failure();
        assert!(!election.handle_read(start + 60 * SECOND, &another("1")));
        assert!(election.handle_read(start + 75 * SECOND, &another("1")));
    }

    #[test]
    fn paused_holder_stops_writing_before_its_lease_expires() {
        let (start, mut election) = (Instant::now(), Election::default());
        assert!(!election.tenure().may_write(start));
        election.handle_written(start);
        assert!(election.tenure().may_write(start + 9 * SECOND));
        assert!(!election.tenure().may_write(start + LEASE_DURATION - 5 * SECOND));
    }

    #[test]
    fn term_ends_only_if_another_member_may_have_held_the_lease() {
        let (start, mut election) = (Instant::now(), Election::default());
        for (holder, term) in
            [(Holder::ThisMember, 1), (Holder::ThisMember, 1), (another("7"), 2), (Holder::Nobody, 3)]
        {
            election.handle_read(start, &holder);
            election.handle_written(start);
            assert_eq!(election.tenure().current_term(), Some(term));
        }
        election.handle_read(start, &another("8"));
        assert_eq!(election.tenure().current_term(), None);
    }
}
