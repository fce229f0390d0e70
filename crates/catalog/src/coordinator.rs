//! One member's part in keeping the replicas equal, and in giving edits one order.
//!
//! Before an edit, a member publishes a [`Ticket`] and fetches from all peers. It proceeds once no answer has a ticket.
//! Of two members that do so at once, at least one sees the other's ticket, and the later ticket yields. So edits exclude
//! each other among members that reach each other, and each starts from the result of the one before.
//!
//! The functions are `async` only to wait for the [`CoordinatorHost`]. They need no runtime, so the simulator runs them too.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::catalog::Catalog;
use crate::clocks::{self, WrongClock};
use crate::notes::Conflict;
use crate::origin::{Origin, Side, may_merge};
use crate::pull_schedule::PullSchedule;
use crate::sync::{Delta, Pull};

/// The delay before a joining member pulls again, usually because its connections were not open yet.
const RECONNECT_WAIT: Duration = Duration::from_millis(20);
/// The delay after a failed pull.
const RETRY_WAIT: Duration = Duration::from_millis(200);
/// The delay before a joining member with another catalog than the cluster's asks again.
const FOREIGN_WAIT: Duration = Duration::from_secs(5);

/// The pauses between an edit's attempts grow from the first value to the second.
const TURN_PAUSES: [Duration; 2] = [Duration::from_millis(4), Duration::from_millis(100)];
/// An edit gives up after pausing this long. The other member's edit may be building a thousand tables.
const TURN_TIMEOUT: Duration = Duration::from_secs(60);

/// Another member that has a catalog, as gossip shows it.
#[derive(Clone, Copy, Debug)]
pub struct Peer {
    /// The member's ID.
    pub id: u32,
    /// It has joined the cluster.
    pub is_active: bool,
    /// It is not suspected.
    pub is_alive: bool,
    /// It is at a site that this member must not wait for, except in an edit.
    pub is_remote: bool,
    /// The digest of its catalog.
    pub digest: u64,
}

/// How far this member has joined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// It knows no active member.
    Searching,
    /// It knows an active member, and is not active itself.
    Joining,
    /// It has joined.
    Active,
}

/// A member's claim to make the next edit. The earlier one has priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Ticket {
    since_ms: u64,
    member: u32,
}

/// A peer's answer to a [`Pull`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// The records, from the same moment as `ticket`.
    pub delta: Delta,
    /// The peer's ticket, while it makes an edit.
    pub ticket: Option<Ticket>,
    /// The peer's Unix time. Without it, the clocks are not compared.
    pub wall_ms: Option<u64>,
    /// Where the peer's catalog was last edited.
    pub origin: Origin,
}

/// What merging has done, for [`CoordinatorHost::commit`].
#[derive(Debug, Default)]
pub struct Pulled {
    /// The conflicts that this member was the first to see.
    pub conflicts: Vec<Conflict>,
    /// A snapshot may have dropped records, which no [`Delta`] can express.
    pub has_snapshot: bool,
}

/// The member around a [`Coordinator`].
#[expect(async_fn_in_trait, reason = "the daemon's futures are `Send`, and the simulator's are not")]
pub trait CoordinatorHost {
    /// The catalog that was last committed.
    fn catalog(&self) -> &Catalog;
    /// Where that catalog was last edited.
    fn origin(&self) -> Origin;
    /// False if that catalog could not be put in force.
    fn is_in_force(&self) -> bool;
    /// The other members that have a catalog, sorted by ID.
    fn peers(&self) -> Vec<Peer>;
    /// How far this member has joined.
    fn presence(&self) -> Presence;
    /// The Unix time.
    fn wall_ms(&self) -> u64;
    /// Sets the ticket that this member's answers have from now on.
    fn set_ticket(&mut self, ticket: Option<Ticket>);
    /// Sends `pull` to these peers at once, and returns their answers in the same order.
    async fn fetch(&mut self, peers: &[u32], pull: &Pull) -> Vec<Result<Answer, String>>;
    /// Puts a catalog in force, stores it, and uses it for this member's answers.
    async fn commit(&mut self, catalog: Catalog, pulled: Pulled);
    /// Lets time pass.
    async fn sleep(&mut self, time: Duration);
}

/// The permission to edit the host's catalog, which now has the edits of all peers that answered. It lasts until the
/// caller clears the ticket, which it must do after it has committed.
#[derive(Debug, Default)]
pub struct Turn {
    /// The active peers that did not answer, and why. They may be making an edit of their own.
    pub silent: Vec<(u32, String)>,
}

/// Why a member must not edit.
#[derive(Debug, PartialEq, Eq)]
pub enum Denied {
    /// This peer's edit did not end in time.
    Busy(u32),
    /// The edit would be ordered wrongly after a partition.
    Clock(WrongClock),
}

/// The results of one pull from several peers.
#[derive(Default)]
struct Round {
    failed: Vec<(u32, String)>,
    tickets: Vec<Ticket>,
    clocks: Vec<(u32, u64)>,
}

/// Decides when a member pulls, joins and edits.
#[derive(Debug, Default)]
pub struct Coordinator {
    schedule: PullSchedule,
    remote_schedule: PullSchedule,
    /// The member has pulled from an active one before joining.
    has_pulled: bool,
    has_caught_up: bool,
    foreign: BTreeSet<u32>,
}

impl Coordinator {
    /// True once the member has had the active members' catalog in force. It must not join or edit before.
    pub const fn has_caught_up(&self) -> bool {
        self.has_caught_up
    }

    /// The peers whose catalog cannot be merged with this member's, because one of the two is another cluster's.
    pub const fn foreign_peers(&self) -> &BTreeSet<u32> {
        &self.foreign
    }

    /// Pulls from one peer whose digest differs, if any. Returns the delay until the next call, or `None` if the next
    /// call is due only when gossip shows a change.
    pub async fn compare(&mut self, host: &mut impl CoordinatorHost) -> Option<Duration> {
        let peers = host.peers();
        self.foreign.retain(|id| peers.iter().any(|peer| peer.id == *id));
        if let Some(delay) = self.catch_up(host).await {
            return Some(delay);
        }
        let digests = digests(peers.iter().filter(|peer| !peer.is_remote));
        let due = self.schedule.poll_peer(host.catalog().digest(), &digests)?;
        let &(peer, digest) = digests.iter().find(|(id, _)| *id == due)?;
        if self.pull(host, peer).await.is_err() && !self.foreign.contains(&peer) {
            return Some(RETRY_WAIT);
        }
        self.schedule.handle_pulled(peer, digest, host.catalog().digest());
        Some(Duration::ZERO)
    }

    /// Returns a remote peer whose digest differs, if any. The caller fetches from it in the background, so that the WAN
    /// delays no pull within the site, and passes the answer to [`Self::handle_remote`].
    pub fn poll_remote(&mut self, host: &impl CoordinatorHost) -> Option<Peer> {
        if !self.has_caught_up {
            return None;
        }
        let peers = host.peers();
        let digests = digests(peers.iter().filter(|peer| peer.is_remote && peer.is_active));
        let due = self.remote_schedule.poll_peer(host.catalog().digest(), &digests)?;
        peers.into_iter().find(|peer| peer.id == due)
    }

    /// Merges a remote peer's answer. `peer` is from before the fetch.
    pub async fn handle_remote(
        &mut self,
        host: &mut impl CoordinatorHost,
        peer: Peer,
        answer: Result<Answer, String>,
    ) -> Result<(), String> {
        let failure = self.merge(host, &[peer.id], vec![answer]).await.failed.pop();
        if failure.is_none() || self.foreign.contains(&peer.id) {
            self.remote_schedule.handle_pulled(peer.id, peer.digest, host.catalog().digest());
        }
        failure.map_or(Ok(()), |(_, why)| Err(why))
    }

    /// Merges what a peer has.
    pub async fn pull(&mut self, host: &mut impl CoordinatorHost, peer: u32) -> Result<(), String> {
        self.pull_from(host, &[peer]).await.failed.pop().map_or(Ok(()), |(_, why)| Err(why))
    }

    /// Merges what all peers have, without waiting for their edits. That suffices for a dry run.
    pub async fn refresh(&mut self, host: &mut impl CoordinatorHost) -> Result<Turn, Denied> {
        self.catch_up(host).await;
        let round = self.pull_from_all(host).await;
        turn(host, round)
    }

    /// Waits until `member`, which is this one, may edit. After an error it has no ticket.
    pub async fn take_turn(&mut self, host: &mut impl CoordinatorHost, member: u32) -> Result<Turn, Denied> {
        self.catch_up(host).await;
        let own = Ticket { since_ms: host.wall_ms(), member };
        let ([mut pause, longest], mut waited, mut claims) = (TURN_PAUSES, Duration::ZERO, true);
        let result = loop {
            host.set_ticket(claims.then_some(own));
            let round = self.pull_from_all(host).await;
            let Some(&first) = round.tickets.iter().min() else {
                if std::mem::replace(&mut claims, true) {
                    break turn(host, round);
                }
                continue;
            };
            if waited > TURN_TIMEOUT {
                break Err(Denied::Busy(first.member));
            }
            claims = own < first;
            host.set_ticket(claims.then_some(own));
            host.sleep(pause).await;
            (waited, pause) = (waited + pause, longest.min(pause * 2));
        };
        result.inspect_err(|_| host.set_ticket(None))
    }

    /// Lets a joining member go on once it has the active members' catalog in force. Until then it would drop the
    /// connections of the services that it lacks. Returns the delay until the next attempt if it could pull from none.
    async fn catch_up(&mut self, host: &mut impl CoordinatorHost) -> Option<Duration> {
        if self.has_caught_up || host.presence() == Presence::Searching {
            return None;
        }
        let active: Vec<Peer> =
            host.peers().into_iter().filter(|peer| peer.is_active && !peer.is_remote).collect();
        let sources = digests(active.iter());
        // It always pulls from one of them, because their gossiped digests may be older than the last change.
        if host.presence() == Presence::Joining && !active.is_empty() {
            for (source, _) in &sources {
                self.has_pulled = self.has_pulled || self.pull(host, *source).await.is_ok();
            }
            if !self.has_pulled {
                return Some(if self.foreign.is_empty() { RECONNECT_WAIT } else { FOREIGN_WAIT });
            }
        }
        self.has_caught_up =
            host.is_in_force() && self.schedule.has_caught_up(host.catalog().digest(), &sources);
        None
    }

    /// Suspected and joining peers are asked too, because they may regard themselves as active.
    async fn pull_from_all(&mut self, host: &mut impl CoordinatorHost) -> Round {
        let peers = host.peers();
        let mut round = self.pull_from(host, &peers.iter().map(|peer| peer.id).collect::<Vec<_>>()).await;
        round.failed.retain(|(id, _)| peers.iter().any(|peer| peer.id == *id && peer.is_active));
        round
    }

    async fn pull_from(&mut self, host: &mut impl CoordinatorHost, peers: &[u32]) -> Round {
        let pull = host.catalog().pull();
        let answers = host.fetch(peers, &pull).await;
        self.merge(host, peers, answers).await
    }

    async fn merge(
        &mut self,
        host: &mut impl CoordinatorHost,
        peers: &[u32],
        answers: Vec<Result<Answer, String>>,
    ) -> Round {
        let mut round = Round::default();
        let mut pulled = Pulled::default();
        let mut draft: Option<Catalog> = None;
        for (&peer, answer) in peers.iter().zip(answers) {
            let answer = match answer.and_then(|answer| self.admit(host, peer, answer)) {
                Ok(answer) => answer,
                Err(why) => {
                    round.failed.push((peer, why));
                    continue;
                }
            };
            round.tickets.extend(answer.ticket);
            round.clocks.extend(answer.wall_ms.map(|wall_ms| (peer, wall_ms)));
            if draft.as_ref().unwrap_or(host.catalog()).is_same_as(&answer.delta) {
                continue;
            }
            let draft = draft.get_or_insert_with(|| host.catalog().clone());
            let merged = draft.merge(answer.delta);
            pulled.conflicts.extend(merged.conflicts);
            if merged.needs_snapshot {
                pulled.has_snapshot = true;
                for snapshot in host.fetch(&[peer], &Pull::SNAPSHOT).await {
                    match snapshot {
                        Ok(snapshot) => pulled.conflicts.extend(draft.merge(snapshot.delta).conflicts),
                        Err(why) => round.failed.push((peer, why)),
                    }
                }
            }
        }
        if let Some(mut draft) = draft.filter(|draft| draft.digest() != host.catalog().digest()) {
            draft.record_conflicts(&pulled.conflicts);
            draft.expire(host.wall_ms());
            host.commit(draft, pulled).await;
        }
        round
    }

    /// Rejects an answer if it and this member's catalog belong to different clusters.
    fn admit(&mut self, host: &impl CoordinatorHost, peer: u32, answer: Answer) -> Result<Answer, String> {
        let ours = Side {
            is_empty: host.catalog().latest_ms() == 0,
            origin: host.origin(),
            is_active: host.presence() == Presence::Active,
        };
        let is_active = host.peers().iter().any(|one| one.id == peer && one.is_active);
        let theirs = Side { is_empty: answer.delta.is_of_empty_catalog(), origin: answer.origin, is_active };
        if host.catalog().is_related_to(&answer.delta) || may_merge(ours, theirs) {
            self.foreign.remove(&peer);
            return Ok(answer);
        }
        self.foreign.insert(peer);
        Err("the two members have the catalogs of different clusters".to_owned())
    }
}

fn turn(host: &impl CoordinatorHost, Round { failed, clocks, .. }: Round) -> Result<Turn, Denied> {
    clocks::check(host.wall_ms(), &clocks, host.catalog().latest_ms()).map_err(Denied::Clock)?;
    Ok(Turn { silent: failed })
}

/// Returns the IDs and digests of the peers that are not suspected.
fn digests<'a>(peers: impl Iterator<Item = &'a Peer>) -> Vec<(u32, u64)> {
    peers.filter(|peer| peer.is_alive).map(|peer| (peer.id, peer.digest)).collect()
}
