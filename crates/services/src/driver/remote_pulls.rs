//! Fetches from the members of other sites in the background, so that the WAN never holds up the driver.

use std::sync::Arc;

use phalanx_catalog::{Answer, CoordinatorHost as _, Peer};
use phalanx_flow::MemberId;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::Daemon;
use super::replica::Replica;
use crate::CatalogRequest;

/// The fetches that are under way.
#[derive(Default)]
pub(super) struct RemotePulls(JoinSet<Fetched>);

pub(super) struct Fetched {
    pub(super) peer: Peer,
    pub(super) answer: Result<Answer, String>,
    /// The reply to the peer's [`CatalogRequest::Sync`], if that caused the fetch.
    pub(super) reply: Option<oneshot::Sender<Vec<u8>>>,
}

impl RemotePulls {
    pub(super) fn is_idle(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn start(
        &mut self,
        replica: &Replica<impl Daemon>,
        peer: Peer,
        reply: Option<oneshot::Sender<Vec<u8>>>,
    ) {
        let daemon = Arc::clone(&replica.daemon);
        let request = CatalogRequest::Fetch(replica.catalog().pull());
        self.0.spawn(async move {
            let answer = match daemon.ask_all(vec![MemberId(peer.id)], request).await.pop() {
                Some((_, Ok(bytes))) => {
                    postcard::from_bytes(&bytes).map_err(|error| format!("its reply is invalid: {error}"))
                }
                Some((_, Err(why))) => Err(why.to_string()),
                None => Err("this member is shutting down".to_owned()),
            };
            Fetched { peer, answer, reply }
        });
    }

    /// Waits for the next result, if a fetch is under way. It is cancel-safe.
    pub(super) async fn next(&mut self) -> Option<Fetched> {
        self.0.join_next().await?.ok()
    }
}
