//! Decides for how long a member that has failed stays listed.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use phalanx_admin::{Done, Refusal};
use phalanx_flow::MemberId;
use phalanx_membership::{ClusterView, MemberState};

use crate::problems::named;

/// How long a dead member stays listed if nothing replaces it.
const LOST_KEPT: Duration = Duration::from_secs(24 * 3600);

/// The members that failed without leaving, and have not returned.
#[derive(Debug, Default)]
pub struct LostMembers(BTreeMap<MemberId, Lost>);

#[derive(Debug)]
struct Lost {
    /// When gossip confirmed the failure.
    at: Instant,
    address: Option<IpAddr>,
    /// Its name, unless a live member had that too. Cloned hosts may all have the same.
    name: Option<String>,
}

/// Why a lost member is no longer listed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forgotten {
    /// It has been listed for the longest time allowed.
    Expired,
    /// This active member has its name or its address.
    ReplacedBy(MemberId),
}

impl LostMembers {
    /// Lists a member as lost.
    pub fn insert(
        &mut self,
        now: Instant,
        id: MemberId,
        address: Option<IpAddr>,
        name: Option<String>,
        view: &ClusterView,
    ) {
        // A name that a live member has too, as on cloned hosts, would make that member look like a replacement.
        let is_shared =
            |name: &String| view.members.iter().any(|other| other.id != id && other.metadata.name == *name);
        self.0.insert(id, Lost { at: now, address, name: name.filter(|name| !is_shared(name)) });
    }

    /// Returns true if the member was lost.
    pub fn remove(&mut self, id: MemberId) -> bool {
        self.0.remove(&id).is_some()
    }

    /// Iterates over the members, each with its address and the time of its failure.
    pub fn iter(&self) -> impl Iterator<Item = (MemberId, Option<IpAddr>, Instant)> {
        self.0.iter().map(|(id, lost)| (*id, lost.address, lost.at))
    }

    /// Removes and returns the lost members that will not return: an active member has taken their name or address, or
    /// they have been down for a day.
    pub fn poll_forgotten(&mut self, now: Instant, view: &ClusterView) -> Vec<(MemberId, Forgotten)> {
        let mut forgotten = Vec::new();
        self.0.retain(|id, lost| {
            let mut others =
                view.members.iter().filter(|other| other.id != *id && other.state == MemberState::Active);
            let successor = others.find(|other| {
                lost.name.as_ref() == Some(&other.metadata.name) || lost.address == Some(other.address.ip())
            });
            let reason = match successor {
                Some(successor) => Forgotten::ReplacedBy(successor.id),
                None if now >= lost.at + LOST_KEPT => Forgotten::Expired,
                None => return true,
            };
            forgotten.push((*id, reason));
            false
        });
        forgotten
    }
}

/// Words the result of `phalanx forget`. `missing` has the members that did not confirm it, and `is_seed`
/// says that this member has the forgotten one in `member.seeds`.
pub fn outcome_of_forgetting(
    name: &str,
    was_lost: bool,
    is_seed: bool,
    missing: &[u32],
) -> Result<Done, Refusal> {
    if !was_lost {
        return Err(Refusal::Unknown(
            "member",
            format!("{name} is not listed as down; `phalanx status` shows the lost members"),
        ));
    }
    let warn = |id: &u32| format!("member {} did not respond, and may still list it", named(id));
    let advice = if is_seed {
        "; also remove it from member.seeds on all members, and run `phalanx reload`"
    } else {
        ""
    };
    Ok(Done {
        changed: Some(was_lost),
        done: format!("{name} is no longer listed as down{advice}"),
        warnings: missing.iter().map(warn).collect(),
        ..Done::default()
    })
}
