//! Keeps the cluster whole with `owner_site = "local"`, where each site forwards on its own.
//!
//! The core sees only this site's members, so that no WAN fault moves a flow. The catalog, the peer links, the votes on
//! backends and the advertising span all sites, so this module gives them the other sites' members too.

use std::sync::Arc;

use phalanx_membership::{ClusterView, DirectoryEvent, Event, View};

use crate::daemon::control::ControlDriver;
use crate::daemon::control::inboxes::Finished;
use crate::daemon::peer_rpc;

impl ControlDriver {
    /// Handles an event of the directory, the gossip pool that spans all sites.
    pub(in crate::daemon::control) fn handle_directory(&mut self, event: DirectoryEvent) {
        match event {
            DirectoryEvent::Members(remote) => {
                self.remote = remote;
                self.update_cluster(&Arc::clone(self.core.view()));
            }
            // A member of this site has that ID, and only the site's own gossip decides whether it is up.
            DirectoryEvent::Up(id) | DirectoryEvent::Down(id, _) if self.core.view().get(id).is_some() => {}
            DirectoryEvent::Up(id) => self.handle_member_event(Event::MemberUp(id)),
            DirectoryEvent::Down(id, reason) => self.handle_member_event(Event::MemberDown { id, reason }),
            DirectoryEvent::PushPull(with, state) => {
                self.links.ask(vec![with], peer_rpc::DirectoryState(state), Finished::DirectoryState)
            }
        }
    }

    /// Combines the view of this member's site with the members of the others.
    pub(in crate::daemon::control) fn update_cluster(&mut self, site: &Arc<View>) {
        self.cluster = Arc::new(ClusterView::new(site, &self.remote));
        self.state.inputs.has_previous_release =
            self.cluster.members.iter().any(|member| member.predates(phalanx_membership::Release::V0_10));
        self.links.set_view(&self.cluster, self.state.file().member.id);
        self.known_members.set_view(&self.cluster);
        self.update_peers(Arc::clone(site));
        self.catalog.set_view(Arc::clone(&self.cluster));
        self.advertising.set_remote(&self.cluster);
    }
}
