//! Keeps a member's counts of handshakes: since its start, and for each second of the last minute.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;

use phalanx_admin::Handshakes;
use phalanx_forwarder::ServiceKey;
use serde::{Deserialize, Serialize};

use super::watcher::Failure;
use crate::backends::ServiceBackend;
use crate::handshakes::diagnosis::{Evidence, SPANS, Span};

/// The number of seconds that [`Ledger::last_minute`] covers.
const MINUTE: u64 = 60;

/// Numbers of handshakes by outcome. The order of the fields is the wire format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tally {
    pub(super) completed: u64,
    pub(super) retried: u64,
    pub(super) abandoned: u64,
    /// The [`Failure::AbandonedAgain`] among the abandoned ones.
    pub(super) again: u64,
    /// The [`Failure::CompletedLate`] among the completed ones.
    pub(super) late: u64,
}

/// The outcomes by service and backend. Times are whole seconds since any fixed moment.
#[derive(Debug, Default)]
pub struct Ledger {
    accounts: BTreeMap<ServiceBackend, Account>,
    now: u64,
}

#[derive(Debug, Default)]
struct Account {
    total: Tally,
    /// The seconds that had outcomes, oldest first.
    recent: VecDeque<(u64, Tally)>,
    /// Earlier outcomes are no evidence, because the backend has been out of use since.
    evidence_from: u64,
}

impl Tally {
    /// This many completed handshakes.
    pub fn completed(completed: u64) -> Self {
        Self { completed, ..Self::default() }
    }

    /// One failed handshake.
    pub fn failed(failure: Failure) -> Self {
        if failure == Failure::CompletedLate {
            return Self { late: 1, ..Self::default() };
        }
        let is_retried = failure == Failure::Retried;
        let is_again = failure == Failure::AbandonedAgain;
        Self {
            completed: 0,
            retried: is_retried.into(),
            abandoned: (!is_retried).into(),
            again: is_again.into(),
            late: 0,
        }
    }

    /// The tally of SYNs that a backend has refused or ignored. Like a retransmission, that shows a real failure.
    pub fn refused(count: u64) -> Self {
        Self { retried: count, ..Self::default() }
    }

    /// The counts as the admin API has them.
    pub const fn handshakes(self) -> Handshakes {
        Handshakes { completed: self.completed, retried: self.retried, abandoned: self.abandoned }
    }

    /// Returns the sum of both tallies.
    #[must_use]
    pub const fn plus(self, other: Self) -> Self {
        Self {
            completed: self.completed.saturating_add(other.completed),
            retried: self.retried.saturating_add(other.retried),
            abandoned: self.abandoned.saturating_add(other.abandoned),
            again: self.again.saturating_add(other.again),
            late: self.late.saturating_add(other.late),
        }
    }

    pub(super) const fn failures(self) -> u64 {
        self.retried.saturating_add(self.abandoned)
    }

    /// The failures of clients that have tried more than once.
    pub(super) const fn credible(self) -> u64 {
        self.retried.saturating_add(self.again)
    }
}

impl Ledger {
    /// Adds the outcomes that were found at second `now`. `is_in_use` tells whether a backend takes new connections, and
    /// returns `None` for one that is not configured.
    pub fn update(
        &mut self,
        now: u64,
        outcomes: impl Iterator<Item = (ServiceBackend, Tally)>,
        is_in_use: impl Fn(&ServiceBackend) -> Option<bool>,
    ) {
        self.now = now;
        for (backend, tally) in outcomes {
            let account = self.accounts.entry(backend).or_default();
            account.total = account.total.plus(tally);
            match account.recent.back_mut() {
                Some((second, sum)) if *second == now => *sum = sum.plus(tally),
                _ => account.recent.push_back((now, tally)),
            }
        }
        self.accounts.retain(|backend, account| {
            while account.recent.pop_front_if(|(second, _)| *second + MINUTE <= now).is_some() {}
            let is_in_use = is_in_use(backend);
            if is_in_use != Some(true) {
                // A backend that returns to use must not be judged by its earlier failures.
                account.evidence_from = now + 1;
            }
            // A removed backend stays for as long as it counts towards the last minute.
            is_in_use.is_some() || !account.recent.is_empty()
        });
    }

    /// The outcomes since the start.
    pub fn totals(&self) -> BTreeMap<ServiceBackend, Handshakes> {
        self.accounts.iter().map(|(backend, account)| (*backend, account.total.handshakes())).collect()
    }

    /// The outcomes of the last minute, for the backends that had any.
    pub fn last_minute(&self) -> impl Iterator<Item = (ServiceBackend, Tally)> {
        let active = self.accounts.iter().filter(|(_, account)| !account.recent.is_empty());
        active.map(|(backend, account)| {
            (*backend, account.recent.iter().fold(Tally::default(), |sum, (_, tally)| sum.plus(*tally)))
        })
    }

    /// The services with a backend that fails a share of its clients here. Only these are worth judging.
    pub fn suspects(&self) -> BTreeSet<ServiceKey> {
        let accounts = self.accounts.iter();
        let suspects = accounts.filter(|(_, account)| account.evidence(self.now).is_suspect());
        suspects.map(|((service, _), _)| *service).collect()
    }

    /// The evidence about each backend of these services.
    pub fn evidence(
        &self,
        services: impl IntoIterator<Item = ServiceKey>,
    ) -> Vec<(ServiceBackend, Evidence)> {
        let accounts = services.into_iter().flat_map(|service| {
            let from = self.accounts.range((service, IpAddr::from([0; 4]).into())..);
            from.take_while(move |((of, _), _)| *of == service)
        });
        accounts.map(|(backend, account)| (*backend, account.evidence(self.now))).collect()
    }
}

impl Account {
    fn evidence(&self, now: u64) -> Evidence {
        let mut evidence = Evidence::default();
        for (second, tally) in self.recent.iter().filter(|(second, _)| *second >= self.evidence_from) {
            let age = now.saturating_sub(*second);
            for (span, _) in evidence.0.iter_mut().zip(SPANS).filter(|(_, length)| age < *length) {
                span.add(age, *tally);
            }
        }
        evidence.0.iter_mut().for_each(Span::discount_late);
        evidence
    }
}
