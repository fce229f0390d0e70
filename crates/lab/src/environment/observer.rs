//! Polls `/v1/problems` on the members, with a thread for each, because a member may wait for unreachable peers.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use phalanx_admin::{ClusterProblem, ClusterProblems};

use crate::metrics::ask_within;
use crate::network::Host;

/// The pause between two requests to a member.
const PERIOD: Duration = Duration::from_secs(1);
/// Longer than a member waits for its peers.
const TIMEOUT: Duration = Duration::from_secs(5);

/// One response of a member.
#[derive(Clone, Debug)]
pub(crate) struct Sample {
    pub(super) at: Instant,
    pub(super) problems: Vec<ClusterProblem>,
}

/// The members' responses so far. The threads exit when it is dropped.
#[derive(Debug)]
pub(crate) struct Observer(Arc<Mutex<Vec<Vec<Sample>>>>);

impl Observer {
    pub(crate) fn start(members: &[Host]) -> Result<Self> {
        let samples = Arc::new(Mutex::new(vec![Vec::new(); members.len()]));
        for (index, member) in members.iter().enumerate() {
            let (netns, samples) = (Arc::clone(&member.netns), Arc::downgrade(&samples));
            thread::Builder::new().name("lab-problems".to_owned()).spawn(move || {
                loop {
                    let response: Option<ClusterProblems> = ask_within(&netns, "/v1/problems", TIMEOUT);
                    let Some(observer) = samples.upgrade().map(Self) else { return };
                    let sample = response.map(|it| Sample { at: Instant::now(), problems: it.problems });
                    observer.samples()[index].extend(sample);
                    drop(observer);
                    thread::sleep(PERIOD);
                }
            })?;
        }
        Ok(Self(samples))
    }

    /// The responses of each member, oldest first.
    pub(crate) fn samples(&self) -> MutexGuard<'_, Vec<Vec<Sample>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Removes the responses so far, and returns their problems.
    pub(crate) fn take(&self) -> Vec<ClusterProblem> {
        self.samples().iter_mut().flat_map(std::mem::take).flat_map(|sample| sample.problems).collect()
    }

    /// Returns the problems in the latest response of each member.
    pub(crate) fn current(&self) -> Vec<ClusterProblem> {
        self.samples().iter().filter_map(|own| own.last()).flat_map(|last| last.problems.clone()).collect()
    }
}
