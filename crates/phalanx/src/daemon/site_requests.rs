//! What one member of another site does for this one, with `owner_site = "local"`.
//!
//! Only a site's own members know its row table, its LAN and the health of the backends that only it uses.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use phalanx_admin::{Order, RebalanceOrder};
pub(super) use phalanx_decisions::sites::site_replies::{Description, MemberShare, SiteReply};
use phalanx_flow::MemberId;
use phalanx_flow::member::Liveness;
use phalanx_membership::{ClusterView, MemberState};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use super::peer_rpc::{AtSite, Json, Limits};
use super::peers::Peers;

/// The time for a request that has the site scan its flow tables or probe its LAN.
const LONG_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum SiteRequest {
    /// Asks for the site's members, and for the services with these names.
    Describe(BTreeSet<String>),
    /// Explains the flow with this client, VIP and IP protocol number.
    Explain(SocketAddr, SocketAddr, u8),
    /// Asks whether this drain needs `force` at the site, and changes nothing.
    TryDrain(Order),
    Rebalance(RebalanceOrder),
    /// Probes the new addresses of the services in this TOML document.
    CheckAddresses(String),
}

impl Peers {
    /// Sends each other site the request that `request_for` returns for it, if any. Returns the replies in the order of the
    /// sites' names, with `None` for a site that sent none.
    pub(super) async fn ask_sites(
        &self,
        cluster: &ClusterView,
        request_for: impl Fn(&str) -> Option<SiteRequest>,
    ) -> Vec<(String, Option<SiteReply>)> {
        let mut requests = JoinSet::new();
        for (site, members) in cluster.remote_sites() {
            let Some(request) = request_for(site) else { continue };
            let delegate = members.iter().find(|member| {
                member.state == MemberState::Active
                    && member.liveness == Liveness::Alive
                    && self.round_trip(member.id).is_some()
            });
            let delegate = delegate.map(|member| member.id);
            let peers = self.clone();
            let site = site.to_owned();
            requests.spawn(async move { (site, peers.ask_delegate(delegate, request).await) });
        }
        let mut replies = Vec::new();
        while let Some(Ok(reply)) = requests.join_next().await {
            replies.push(reply);
        }
        replies.sort_by(|(one, _), (other, _)| one.cmp(other));
        replies
    }

    async fn ask_delegate(&self, delegate: Option<MemberId>, request: SiteRequest) -> Option<SiteReply> {
        let limits = match request {
            SiteRequest::Describe(_) | SiteRequest::Explain(..) => Limits::DEFAULT,
            _ => Limits { timeout: LONG_TIMEOUT, ..Limits::DEFAULT },
        };
        let Json(reply) = self.ask(delegate?, AtSite(Json(request)), limits).await.ok()?;
        Some(reply)
    }
}
