//! Asks the other members before the connections of an unhealthy backend are reset. See [`ResetAgreement`].

use std::collections::HashMap;
use std::time::Instant;

use phalanx_control::reset_agreement::{Reply, ResetAgreement, ServiceBackend, Vote};
use phalanx_flow::member::Liveness;
use tokio::sync::mpsc;

use super::{ControlDriver, PeerRequest};
use crate::daemon::peers::is_unsupported;

/// The members' agreement on resetting an unhealthy backend's connections, and the channel for peers' votes.
pub(super) struct Resets {
    pub(super) agreement: ResetAgreement,
    replies: mpsc::UnboundedSender<Vec<Reply>>,
    pub(super) inbox: mpsc::UnboundedReceiver<Vec<Reply>>,
}

impl Default for Resets {
    fn default() -> Self {
        let (replies, inbox) = mpsc::unbounded_channel();
        Self { agreement: ResetAgreement::default(), replies, inbox }
    }
}

impl ControlDriver {
    /// Sends a query to all live members, if one is due.
    pub(super) fn query_health(&mut self, now: Instant) {
        let Some(backends) = self.state.resets.agreement.poll_query(now) else { return };
        let query = postcard::to_stdvec(&PeerRequest::Health(backends)).unwrap_or_default();
        let mut requests = tokio::task::JoinSet::new();
        let others = self.core.view().members.iter().filter(|member| member.id != self.config.member.id);
        for member in others.filter(|member| member.liveness == Liveness::Alive) {
            let (peers, query, id) = (self.peers.clone(), query.clone(), member.id);
            requests.spawn(async move {
                match peers.request(id, &query).await {
                    // Some older versions finish the stream normally, without a reply.
                    Ok(bytes) if bytes.is_empty() => Reply::Unsupported,
                    Ok(bytes) => postcard::from_bytes(&bytes).map_or(Reply::Silent, Reply::Votes),
                    Err(error) if is_unsupported(&error) => Reply::Unsupported,
                    Err(_) => Reply::Silent,
                }
            });
        }
        let replies = self.state.resets.replies.clone();
        tokio::spawn(async move { replies.send(requests.join_all().await) });
    }

    pub(super) fn handle_votes(&mut self, replies: &[Reply]) {
        let changed = self.state.resets.agreement.handle_replies(Instant::now(), replies);
        for backend @ (key, address) in &changed {
            let service = self.service_name(*key);
            if self.state.resets.agreement.is_agreed(backend) {
                tracing::info!(service, backend = %address, "members agree that backend is unhealthy; resetting its connections");
            } else {
                tracing::info!(service, backend = %address, "members disagree that backend is unhealthy; keeping its connections");
            }
        }
        if !changed.is_empty() {
            self.update_backends();
        }
    }

    /// Builds the reply to [`PeerRequest::Health`].
    pub(super) fn votes(&self, asked: &[ServiceBackend]) -> Vec<Vote> {
        let services: HashMap<_, _> =
            self.config.services.iter().map(|service| (service.key(), service)).collect();
        let vote = |(key, address): &ServiceBackend| {
            let service = services.get(key)?;
            let backend = service.backends.iter().find(|backend| backend.key() == *address)?;
            let is_unhealthy = self.health.is_unhealthy(*key, service.backend_id(backend));
            Some(if is_unhealthy { Vote::Unhealthy } else { Vote::NotUnhealthy })
        };
        asked.iter().map(|backend| vote(backend).unwrap_or(Vote::Abstain)).collect()
    }
}
