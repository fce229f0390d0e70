//! A member that meets one peer. The simulator has the concurrent cases.

use std::task::{Context, Poll, Waker};
use std::time::Duration;

use super::*;

struct Member {
    catalog: Catalog,
    presence: Presence,
    peer: Catalog,
    is_peer_active: bool,
}

impl CoordinatorHost for Member {
    fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    fn origin(&self) -> Origin {
        self.catalog.origin(Stamp::default()).unwrap_or(Origin::Unknown)
    }

    fn is_in_force(&self) -> bool {
        true
    }

    fn peers(&self) -> Vec<Peer> {
        vec![Peer {
            id: 2,
            is_active: self.is_peer_active,
            is_alive: true,
            is_remote: false,
            digest: self.peer.digest(),
        }]
    }

    fn presence(&self) -> Presence {
        self.presence
    }

    fn wall_ms(&self) -> u64 {
        100
    }

    fn set_ticket(&mut self, _: Option<Ticket>) {}

    async fn fetch(&mut self, _: &[u32], pull: &Pull) -> Vec<Result<Answer, String>> {
        let origin = self.peer.origin(Stamp::default()).unwrap_or(Origin::Unknown);
        vec![Ok(Answer { delta: self.peer.answer(pull), ticket: None, wall_ms: None, origin })]
    }

    async fn commit(&mut self, catalog: Catalog, _: Pulled) {
        self.catalog = catalog;
    }

    async fn sleep(&mut self, _: Duration) {}
}

/// Compares until nothing is left to do, or three times.
fn settle(member: &mut Member) -> Coordinator {
    let mut coordinator = Coordinator::default();
    for _ in 0..3 {
        let compared =
            std::pin::pin!(coordinator.compare(member)).poll(&mut Context::from_waker(Waker::noop()));
        assert!(matches!(compared, Poll::Ready(_)));
    }
    coordinator
}

fn edited(replica: u64, service: &str, stamp: Option<Stamp>) -> Catalog {
    let mut catalog = Catalog::new(ReplicaId(replica));
    if let Some(stamp) = stamp {
        catalog.state(10, Statement { stamp, ..statement(10, service, Some(&definition("v1", &[]))) });
    }
    catalog
}

#[test]
fn catalog_of_another_cluster_neither_joins_nor_is_merged() {
    let [own, rotated, other] = [(0, 0), (0, 1), (1, 1)].map(|(seed, key)| Some(Stamp { seed, key }));
    // The stamps of the cluster's and of the joining member's catalog, where `None` is an empty one.
    for (cluster, joiner, merges) in [
        (own, own, true),
        (own, None, true),
        (other, None, true),
        (None, rotated, true),
        (None, other, false),
        (own, other, false),
        (own, rotated, false),
    ] {
        let [ours, theirs] = [edited(1, "web", cluster), edited(2, "trial", joiner)];
        let mut joining = Member {
            catalog: theirs.clone(),
            presence: Presence::Joining,
            peer: ours.clone(),
            is_peer_active: true,
        };
        assert_eq!(settle(&mut joining).has_caught_up(), merges, "{cluster:?} {joiner:?}");
        let mut active =
            Member { catalog: ours, presence: Presence::Active, peer: theirs, is_peer_active: false };
        assert_eq!(settle(&mut active).foreign_peers().is_empty(), merges);
        assert_eq!(get(&active.catalog, "trial").is_some(), merges && joiner.is_some());
    }
}

#[test]
fn related_catalogs_merge_whatever_their_stamps() {
    let ours = edited(1, "web", Some(Stamp { seed: 1, key: 1 }));
    let mut peer = Catalog::new(ReplicaId(2));
    peer.merge(ours.snapshot());
    set(&mut peer, 20, "mail", Some(&definition("v1", &[])));
    let mut member = Member { catalog: ours, presence: Presence::Joining, peer, is_peer_active: true };
    assert!(settle(&mut member).has_caught_up() && get(&member.catalog, "mail").is_some());
}
