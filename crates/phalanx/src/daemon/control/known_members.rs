//! The members that this one has seen, including those that have failed or left.
//!
//! A member that is gone is no longer in the view, but messages still need its name and address, and operators need to
//! see that it is missing.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::time::Instant;

use phalanx_decisions::actions::name_lookup;
use phalanx_decisions::backends::LostMember;
use phalanx_decisions::member::lost_members::{Forgotten, LostMembers};
use phalanx_flow::MemberId;
use phalanx_membership::{ClusterView, DownReason, Event};
use phalanx_status::names;

/// The addresses and sites of the members, and which of them are lost.
pub(crate) struct KnownMembers {
    own_address: IpAddr,
    lost: LostMembers,
    /// The addresses of the members in the view that share this member's row table.
    in_view: Vec<IpAddr>,
    addresses: HashMap<MemberId, IpAddr>,
    sites: HashMap<MemberId, String>,
    /// The site of each live or lost member that does not share this member's row table.
    remote_sites: BTreeMap<MemberId, String>,
}

impl KnownMembers {
    pub(crate) fn new(own_address: IpAddr) -> Self {
        Self {
            own_address,
            lost: LostMembers::default(),
            in_view: Vec::new(),
            addresses: HashMap::new(),
            sites: HashMap::new(),
            remote_sites: BTreeMap::new(),
        }
    }

    pub(super) const fn remote_sites(&self) -> &BTreeMap<MemberId, String> {
        &self.remote_sites
    }

    /// Learns the names, addresses and sites of the members in `view`. Those of departed members are kept for messages.
    pub(super) fn set_view(&mut self, view: &ClusterView) {
        names::learn(&view.members);
        let at_sites = view.members.iter().filter(|member| !member.metadata.site.is_empty());
        self.sites.extend(at_sites.map(|member| (member.id, member.metadata.site.clone())));
        self.remote_sites.retain(|id, _| view.get(*id).is_none());
        self.remote_sites.extend(view.remote().map(|member| (member.id, member.metadata.site.clone())));
        self.in_view = view
            .members
            .iter()
            .filter(|member| !view.is_remote(member.id))
            .map(|member| member.address.ip())
            .collect();
        self.addresses.extend(view.members.iter().map(|member| (member.id, member.address.ip())));
    }

    /// Returns true if this host has no route to any peer. Its view then says nothing about them, and keeps changing
    /// because it still hears them.
    pub(super) fn lacks_route_to_peers(&self) -> bool {
        let all = self.in_view.iter().copied().chain(self.lost_addresses());
        let mut peers = all.filter(|peer| *peer != self.own_address).peekable();
        peers.peek().is_some() && peers.all(|peer| phalanx_linux::lacks_route(Some(self.own_address), peer))
    }

    /// Iterates over the members that are confirmed dead, each with its address and the time of its failure.
    pub(super) fn lost(&self) -> impl Iterator<Item = (MemberId, Option<IpAddr>, Instant)> {
        self.lost.iter()
    }

    /// Returns the members that are confirmed dead, with their sites.
    pub(super) fn lost_members(&self) -> BTreeMap<MemberId, LostMember> {
        let describe = |id| LostMember {
            site: self.sites.get(&id).cloned().unwrap_or_default(),
            is_remote: self.remote_sites.contains_key(&id),
        };
        self.lost().map(|(id, ..)| (id, describe(id))).collect()
    }

    /// Formats a member's ID and address for messages.
    pub(super) fn name_of(&self, id: MemberId) -> String {
        name_lookup::describe_member(id, self.addresses.get(&id).copied())
    }

    /// The addresses of the members that are confirmed dead. Suspected ones do not count: their backups first recover
    /// the unreplicated flows, which needs the hashed backends to stay as they were.
    pub(super) fn lost_addresses(&self) -> Vec<IpAddr> {
        let sharing_rows = self.lost().filter(|(id, ..)| !self.remote_sites.contains_key(id));
        sharing_rows.filter_map(|(_, address, _)| address).collect()
    }

    /// Updates the list of lost members. Returns true if the event is about a member that was lost until now.
    pub(super) fn handle_event(&mut self, now: Instant, event: &Event, view: &ClusterView) -> bool {
        match *event {
            Event::MemberUp(id) => self.lost.remove(id),
            // A member of another site may have left during a partition, and so be listed as lost.
            Event::MemberDown { id, reason: DownReason::Left } => self.forget(id),
            Event::MemberDown { id, reason: DownReason::Confirmed } => {
                let name = names::all().get(id.0).map(str::to_owned);
                self.lost.insert(now, id, self.address_of(id), name, view);
                false
            }
            _ => false,
        }
    }

    /// Forgets the lost members that will not return, and returns them.
    pub(super) fn poll_forgotten(&mut self, now: Instant, view: &ClusterView) -> Vec<(MemberId, Forgotten)> {
        let forgotten = self.lost.poll_forgotten(now, view);
        self.remote_sites.retain(|id, _| forgotten.iter().all(|(gone, _)| gone != id));
        forgotten
    }

    /// Forgets a member that is not in the view. Returns true if it was lost.
    pub(super) fn forget(&mut self, id: MemberId) -> bool {
        self.remote_sites.remove(&id);
        self.lost.remove(id)
    }

    pub(super) fn is_lost(&self, id: MemberId) -> bool {
        self.lost().any(|(lost, ..)| lost == id)
    }

    pub(super) fn address_of(&self, id: MemberId) -> Option<IpAddr> {
        self.addresses.get(&id).copied()
    }

    pub(super) fn site_of(&self, id: MemberId) -> Option<&str> {
        self.sites.get(&id).map(String::as_str)
    }
}
