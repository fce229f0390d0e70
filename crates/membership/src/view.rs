//! The cluster as one member sees it.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc};

use phalanx_flow::{MemberId, member::Liveness};

use crate::{
    digest::Digest,
    item::{ChangeRequest, MemberState, Metadata},
    release::Release,
};

/// The members that are not confirmed down, including this one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct View {
    /// The members, sorted by ID.
    pub members: Vec<MemberView>,
    /// The digest of the ranking's inputs: ID, boot, weight, serial and site of each active member. It does not depend
    /// on the order in which a member learned them.
    pub digest: Digest,
    /// The digest that the view will have once all requested changes take effect. It identifies the pending view, and
    /// is `None` if no change is planned.
    pub pending: Option<Digest>,
    /// So many peers are unresponsive that this member assumes its own link is at fault. Every [`MemberView::liveness`]
    /// is then `Alive`.
    pub assumes_isolated: bool,
}

/// One member of a view.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberView {
    /// Its ID.
    pub id: MemberId,
    /// Its data address and gossip port.
    pub address: SocketAddr,
    /// Its boot number, which changes when it loses its flow table.
    pub boot: u64,
    /// Its generation, which changes when it renews its identity and keeps its state.
    pub generation: u32,
    /// Its state, which is `Joining` until its metadata is known.
    pub state: MemberState,
    /// Its metadata, or the defaults (weight 0) until that is known.
    pub metadata: Arc<Metadata>,
    /// The serial of its last [`ChangeRequest`] that took effect.
    pub serial: u64,
    /// The change that it has requested.
    pub change_request: Option<ChangeRequest>,
    /// False for an active member of another partition. Such a member is ranked only after both sides have exchanged
    /// their records.
    pub admitted: bool,
    /// The pending view for which it has finished its transfers, or 0.
    pub done: Digest,
    /// True if its metadata has been received.
    pub known: bool,
    /// The view digest that it last published, which shows whether it has switched.
    pub view_digest: Digest,
    /// The liveness that the forwarder should assume: `Alive` or `Suspect`.
    pub liveness: Liveness,
    /// SWIM suspects the member. Unlike `liveness`, this ignores [`View::assumes_isolated`].
    pub suspected: bool,
    /// Its hand-off echoes do not return.
    pub echo_failing: bool,
    /// Its hand-off echoes get lost again and again, although it keeps returning.
    pub is_lossy: bool,
}

impl MemberView {
    /// Returns its site, if it has one.
    pub(crate) fn site(&self) -> Option<&str> {
        Some(&*self.metadata.site).filter(|site| !site.is_empty())
    }

    /// Returns its release, or `None` while its metadata is unknown.
    pub fn release(&self) -> Option<Release> {
        if self.known { Release::of(&self.metadata.version) } else { None }
    }

    /// Returns true if it is known to run a release before `release`. A member whose release is unknown is not ranked,
    /// and so holds back no feature.
    pub fn predates(&self, release: Release) -> bool {
        self.release().is_some_and(|own| own < release)
    }

    /// Returns true if it is unresponsive: SWIM suspects it or its echoes fail.
    pub fn is_unresponsive(&self) -> bool {
        self.suspected || self.echo_failing
    }

    /// Returns true if it is active and admitted.
    pub fn is_in_force(&self) -> bool {
        self.state == MemberState::Active && self.admitted
    }

    /// Returns its weight in the pending view, or `None` if it is not active there.
    pub fn pending_weight(&self) -> Option<u32> {
        self.wanted().map(|(weight, _)| weight)
    }

    /// Returns its weight and serial in the pending view.
    fn wanted(&self) -> Option<(u32, u64)> {
        match (self.state, self.change_request) {
            (MemberState::Leaving, _) | (MemberState::Joining, None) => None,
            (_, Some(change_request)) => {
                change_request.active.then_some((change_request.weight, change_request.serial))
            }
            (MemberState::Active, None) => Some((self.metadata.weight, self.serial)),
        }
    }

    fn in_force(&self) -> Option<(u32, u64)> {
        self.is_in_force().then_some((self.metadata.weight, self.serial))
    }

    /// Returns true if it has finished its transfers for the pending view `name`, or has switched to that view.
    pub fn is_ready_for(&self, name: Digest) -> bool {
        self.done == name || self.view_digest == name
    }
}

impl View {
    /// Whether the members have only gossiped new counts of their flows, or new digests of their services. That happens every
    /// second under traffic, and after every edit.
    pub fn differs_only_in_reports(&self, other: &Self) -> bool {
        let without_reports = |member: &MemberView| {
            let metadata = Metadata {
                flows: 0,
                unprotected: 0,
                backends: Digest::default(),
                catalog: None,
                offer: None,
                ..Metadata::clone(&member.metadata)
            };
            MemberView { metadata: Arc::new(metadata), serial: 0, ..member.clone() }
        };
        let Self { members, digest, pending, assumes_isolated } = self;
        (*digest, *pending, *assumes_isolated) == (other.digest, other.pending, other.assumes_isolated)
            && members.iter().map(without_reports).eq(other.members.iter().map(without_reports))
    }

    /// Returns the member with this ID.
    pub fn get(&self, id: MemberId) -> Option<&MemberView> {
        self.members.binary_search_by_key(&id, |member| member.id).ok().and_then(|at| self.members.get(at))
    }

    /// Returns true if this member has joined or formed a cluster.
    pub fn has_joined(&self, id: MemberId) -> bool {
        self.get(id).is_some_and(|member| member.state != MemberState::Joining)
    }

    /// Returns the members that the forwarder bypasses.
    pub fn suspects(&self) -> BTreeSet<MemberId> {
        self.members
            .iter()
            .filter(|member| member.liveness != Liveness::Alive)
            .map(|member| member.id)
            .collect()
    }

    /// Returns the peers of `local` that are in force, and have not yet switched to this view.
    pub fn lagging_peers(&self, local: MemberId) -> impl Iterator<Item = &MemberView> {
        let peers = self.members.iter().filter(move |member| member.is_in_force() && member.id != local);
        peers.filter(|peer| peer.view_digest != self.digest)
    }

    /// Returns the members that own rows, with their weights.
    pub fn ranked(&self) -> impl Iterator<Item = (&MemberView, u32)> {
        self.weighted(|member| member.in_force().map(|(weight, _)| weight))
    }

    /// Returns the members that are handing over their rows. If no member is ranked, they are still the
    /// owners and backups of all flows.
    pub fn leaving(&self) -> impl Iterator<Item = (&MemberView, u32)> {
        self.weighted(|member| (member.state == MemberState::Leaving).then_some(member.metadata.weight))
    }

    /// Returns the members that own rows in the pending view, with their weights there.
    pub fn pending_ranked(&self) -> impl Iterator<Item = (&MemberView, u32)> {
        self.weighted(MemberView::pending_weight)
    }

    /// Returns the members whose `weight` is above 0. If all weights are 0 they count as 1, because every flow needs an
    /// owner.
    fn weighted(
        &self,
        weight: impl Fn(&MemberView) -> Option<u32>,
    ) -> impl Iterator<Item = (&MemberView, u32)> {
        let is_any = self.members.iter().any(|member| weight(member).is_some_and(|weight| weight > 0));
        self.members.iter().filter_map(move |member| {
            let weight = if is_any { weight(member)? } else { weight(member).map(|_| 1)? };
            (weight > 0).then_some((member, weight))
        })
    }

    /// Sorts the members, sets their liveness and computes the digests.
    pub(crate) fn new(mut members: Vec<MemberView>, own: MemberId) -> Self {
        members.sort_unstable_by_key(|member| member.id);
        let mut view = Self { members, digest: Digest::default(), pending: None, assumes_isolated: false };
        view.judge(own);
        view.compute_digests();
        view
    }

    /// Sets [`Self::assumes_isolated`] and each [`MemberView::liveness`], from the perspective of member `own`.
    pub fn judge(&mut self, own: MemberId) {
        let is_unresponsive = |member: &MemberView| member.id != own && member.is_unresponsive();
        // Responsive neighbours prove that the local link works, even if the links to other sites are down.
        let (neighbours, unresponsive) = self.count(own, |member| self.are_neighbours(own, member.id));
        let site_is_reachable = unresponsive < neighbours && !assumes_isolated(neighbours, unresponsive);
        self.assumes_isolated =
            self.half_are_unresponsive(own) && !site_is_reachable && !self.only_one_site_is_unresponsive(own);
        for member in &mut self.members {
            member.liveness = if is_unresponsive(member) && !self.assumes_isolated {
                Liveness::Suspect
            } else {
                Liveness::Alive
            };
        }
    }

    /// Returns true if so many peers of `own` are unresponsive that it, or its site, is probably partitioned.
    pub fn half_are_unresponsive(&self, own: MemberId) -> bool {
        let (others, unresponsive) = self.count(own, |_| true);
        assumes_isolated(others, unresponsive)
    }

    /// Returns true if all unresponsive peers are in one remote site, and a peer elsewhere responds. A failure of the
    /// local link would affect both.
    fn only_one_site_is_unresponsive(&self, own: MemberId) -> bool {
        let others = || self.members.iter().filter(move |member| member.id != own);
        let missed = others().find(|member| member.is_unresponsive()).and_then(MemberView::site);
        let is_elsewhere = |member: &&MemberView| member.site() != missed;
        missed.is_some()
            && missed != self.site_of(own)
            && others().filter(is_elsewhere).all(|member| !member.is_unresponsive())
            && others().any(|member| is_elsewhere(&member))
    }

    /// Returns the number of peers that match the predicate, and how many of them are unresponsive.
    fn count(&self, own: MemberId, predicate: impl Fn(&MemberView) -> bool) -> (usize, usize) {
        let matching = self.members.iter().filter(|member| member.id != own && predicate(member));
        matching.fold((0, 0), |(all, unresponsive), member| {
            (all + 1, unresponsive + usize::from(member.is_unresponsive()))
        })
    }

    /// Returns a member's site, if it has one.
    pub(crate) fn site_of(&self, id: MemberId) -> Option<&str> {
        self.get(id)?.site()
    }

    /// Returns true if both members are in the same named site.
    pub(crate) fn are_neighbours(&self, one: MemberId, other: MemberId) -> bool {
        self.site_of(one).is_some_and(|site| self.site_of(other) == Some(site))
    }

    /// Clears all suspicions, and sets [`Self::assumes_isolated`] if there were any.
    pub(crate) fn suppress_suspicions(&mut self) {
        for member in &mut self.members {
            self.assumes_isolated |= member.liveness == Liveness::Suspect;
            member.liveness = Liveness::Alive;
        }
    }

    fn compute_digests(&mut self) {
        self.digest = digest(&self.members, MemberView::in_force);
        let pending = digest(&self.members, MemberView::wanted);
        self.pending = (pending != self.digest).then_some(pending);
    }

    /// Replaces a member's entry but keeps its liveness. Returns the old and the new entry.
    pub(crate) fn replace(&mut self, after: MemberView) -> Option<(MemberView, &MemberView)> {
        let at = self.members.binary_search_by_key(&after.id, |member| member.id).ok()?;
        let member = self.members.get_mut(at)?;
        let after = MemberView { liveness: member.liveness, ..after };
        let rank = |of: &MemberView| (of.in_force(), of.wanted());
        let before = std::mem::replace(member, after);
        if rank(&before) != rank(member) || before.metadata.site != member.metadata.site {
            self.compute_digests();
        }
        self.members.get(at).map(|after| (before, after))
    }
}

/// Returns true if at least half of the peers are unresponsive, so that the local link is the more likely fault.
///
/// A single unresponsive peer never counts. With one or two peers, any failure is half of them, and an HA pair would
/// never fail over (docs/contributing/design/membership.md).
pub(crate) const fn assumes_isolated(others: usize, unresponsive: usize) -> bool {
    unresponsive >= 2 && unresponsive * 2 >= others
}

fn digest(members: &[MemberView], ranked: impl Fn(&MemberView) -> Option<(u32, u64)>) -> Digest {
    let mut bytes = Vec::with_capacity(members.len() * 32);
    for member in members {
        let Some((weight, serial)) = ranked(member) else { continue };
        bytes.extend_from_slice(&member.id.0.to_be_bytes());
        bytes.extend_from_slice(&member.boot.to_be_bytes());
        bytes.extend_from_slice(&weight.to_be_bytes());
        bytes.extend_from_slice(&serial.to_be_bytes());
        // The length prefix makes the encoding unambiguous. `MAX_NAME_BYTES` fits into it.
        bytes.extend_from_slice(&(member.metadata.site.len() as u32).to_be_bytes());
        bytes.extend_from_slice(member.metadata.site.as_bytes());
    }
    Digest::of(&bytes)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    fn member(id: u32) -> MemberView {
        MemberView {
            id: MemberId(id),
            address: ([10, 0, 0, id as u8], 7000).into(),
            boot: 1,
            generation: 0,
            state: MemberState::Active,
            metadata: Arc::new(Metadata { weight: 1, ..Metadata::default() }),
            known: true,
            serial: 1,
            change_request: None,
            admitted: true,
            done: Digest(0),
            view_digest: Digest(0),
            liveness: Liveness::Alive,
            suspected: false,
            echo_failing: false,
            is_lossy: false,
        }
    }

    /// Builds member 1's view. Each letter of `sites` is the site of one member.
    pub(crate) fn over_sites(sites: &str, suspects: &[u32]) -> View {
        let of = |(id, site): (u32, char)| MemberView {
            metadata: Arc::new(Metadata { site: site.to_string(), ..Metadata::default() }),
            suspected: suspects.contains(&id),
            ..member(id)
        };
        View::new((1..).zip(sites.chars()).map(of).collect(), MemberId(1))
    }

    #[test]
    fn digest_ignores_order_generation_and_unranked_members() {
        let a = View::new(vec![member(1), member(2), member(3)], MemberId(1));
        let renewed = MemberView { generation: 9, address: ([10, 9, 9, 9], 1).into(), ..member(2) };
        let joining = MemberView { state: MemberState::Joining, ..member(4) };
        let b = View::new(vec![joining, member(3), renewed, member(1)], MemberId(3));
        assert_eq!(a.digest, b.digest);
        assert_eq!(b.ranked().count(), 3);
    }

    #[test]
    fn weight_0_owns_rows_only_if_all_weights_are_0() {
        let ranked = |weights: &[u32]| {
            let metadata = |weight| Arc::new(Metadata { weight, ..Metadata::default() });
            let of = |(id, weight): (u32, &u32)| MemberView { metadata: metadata(*weight), ..member(id) };
            let view = View::new((1..).zip(weights).map(of).collect(), MemberId(1));
            view.ranked().map(|(member, weight)| (member.id.0, weight)).collect::<Vec<_>>()
        };
        assert_eq!(ranked(&[0, 7, 0]), [(2, 7)]);
        assert_eq!(ranked(&[0, 0]), [(1, 1), (2, 1)]);
    }

    #[test]
    fn digest_covers_boot_weight_site_and_membership() {
        let base = View::new(vec![member(1), member(2)], MemberId(1)).digest;
        let metadata =
            |weight, site: &str| Arc::new(Metadata { weight, site: site.to_owned(), ..Metadata::default() });
        for changed in [
            MemberView { boot: 2, ..member(2) },
            MemberView { metadata: metadata(2, ""), ..member(2) },
            MemberView { metadata: metadata(1, "a"), ..member(2) },
            MemberView { state: MemberState::Leaving, ..member(2) },
            MemberView { serial: 2, ..member(2) },
            MemberView { admitted: false, ..member(2) },
            member(3),
        ] {
            assert_ne!(View::new(vec![member(1), changed], MemberId(1)).digest, base);
        }
    }

    #[test]
    fn pending_digest_equals_digest_after_change() {
        let change_request = |active, weight, serial| Some(ChangeRequest { active, weight, serial });
        let joiner = MemberView {
            state: MemberState::Joining,
            change_request: change_request(true, 5, 7),
            ..member(3)
        };
        let leaver = MemberView { change_request: change_request(false, 1, 8), ..member(2) };
        let heavier = MemberView { change_request: change_request(true, 9, 9), ..member(1) };
        let before = View::new(vec![heavier, leaver, joiner.clone()], MemberId(1));
        assert_eq!(before.digest, View::new(vec![member(1), member(2)], MemberId(1)).digest);
        let pending: Vec<_> = before.pending_ranked().map(|(member, weight)| (member.id.0, weight)).collect();
        assert_eq!(pending, [(1, 9), (3, 5)]);

        let with = |id, weight, serial| MemberView {
            metadata: Arc::new(Metadata { weight, ..Metadata::default() }),
            serial,
            ..member(id)
        };
        let after = View::new(vec![with(1, 9, 9), with(3, 5, 7)], MemberId(1));
        assert_eq!(before.pending, Some(after.digest));
        assert_eq!(after.pending, None);
        // The pending digest stays the same after some of the requests have taken effect.
        let between = View::new(vec![with(1, 9, 9), member(2), joiner], MemberId(1));
        assert_ne!(between.pending, before.pending, "this view has no leave request");
        let leaving = MemberView { state: MemberState::Leaving, ..member(2) };
        let joiner = MemberView {
            state: MemberState::Joining,
            change_request: change_request(true, 5, 7),
            ..member(3)
        };
        let between = View::new(vec![with(1, 9, 9), leaving, joiner], MemberId(1));
        assert_eq!(between.pending, before.pending);
    }

    #[test]
    fn idle_joiner_or_leaving_member_creates_no_pending_view() {
        let idle = MemberView { state: MemberState::Joining, ..member(2) };
        let gone = MemberView { state: MemberState::Leaving, ..member(3) };
        assert_eq!(View::new(vec![member(1), idle, gone], MemberId(1)).pending, None);
        // Negative control: a member of another partition does create a pending view.
        let foreign = MemberView { admitted: false, ..member(2) };
        let view = View::new(vec![member(1), foreign], MemberId(1));
        assert_eq!(view.pending, Some(View::new(vec![member(1), member(2)], MemberId(1)).digest));
        assert_eq!(view.ranked().count(), 1);
    }

    #[test]
    fn suspicions_are_suppressed_if_half_of_peers_fail() {
        let suspecting = |ids: &[u32], count: u32| {
            let members =
                (1..=count).map(|id| MemberView { suspected: ids.contains(&id), ..member(id) }).collect();
            View::new(members, MemberId(1))
        };
        for count in [2, 3, 10] {
            let view = suspecting(&[2], count);
            assert!(!view.assumes_isolated);
            assert_eq!(view.get(MemberId(2)).map(|m| m.liveness), Some(Liveness::Suspect));
        }
        let view = suspecting(&[2, 3], 5);
        assert!(view.assumes_isolated);
        assert!(view.members.iter().all(|m| m.liveness == Liveness::Alive));
        assert!(!suspecting(&[2, 3], 6).assumes_isolated);
    }

    #[test]
    fn responsive_neighbours_keep_remote_suspicions_valid() {
        assert!(!over_sites("aabbc", &[3, 4, 5]).assumes_isolated);
        assert!(!over_sites("aaabbb", &[3, 4, 5, 6]).assumes_isolated, "one neighbour is down too");
        assert!(over_sites("aaaab", &[2, 3]).assumes_isolated, "half of its neighbours are down");
        assert!(over_sites("aabbb", &[2, 3]).assumes_isolated, "its only neighbour is down");
        assert!(over_sites("abbb", &[2, 3]).assumes_isolated, "it has no neighbours");
    }

    #[test]
    fn lone_member_suspects_a_site_if_a_third_responds() {
        assert!(!over_sites("abbc", &[2, 3]).assumes_isolated);
        assert!(over_sites("abbcc", &[2, 3, 4]).assumes_isolated, "part of the third site is down too");
    }
}
