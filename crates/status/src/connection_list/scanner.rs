//! Scans one member's flow table for the connections that it has to list.
//!
//! One scan runs at a time, on the blocking pool, and answers all requests that were waiting when it began. A pause
//! follows each scan, so the CPU time is bounded whatever the number of requests.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_flow::{FlowState, MemberId, Record};
use phalanx_forwarder::{BackendKey, FlowClass, ScanCursor};
use tokio::sync::{mpsc, oneshot};

use super::{
    ConnectionFilter, Details, FirstConnections, Grouping, Identity, PrefixTally, Share, connection_state,
};
use crate::member_reports::{Holders, Predecessors};
use crate::service_directory::ServiceDirectory;

/// The most requests that wait for a scan, and that one scan answers. At the highest limit each takes about 3 MB.
pub(super) const MAX_WAITING: usize = 32;

/// The pause after a scan, as a multiple of the scan's duration. Scans then take at most a fifth of one CPU.
const PAUSE_FACTOR: u32 = 4;

/// The longest pause. It leaves a waiting request time for its scan within [`Scanner::TIMEOUT`].
const MAX_PAUSE: Duration = Duration::from_secs(2);

type SourceOf = dyn Fn(&Record) -> Option<SocketAddr>;

/// A member's row table and services at the beginning of a scan.
pub struct ScanContext {
    /// The digest of the member's view, or `None` if the member is sending or awaiting transfer tables.
    pub settled_view: Option<u64>,
    /// Returns the holders of a record's row.
    pub holders: Box<dyn Fn(&Record) -> Holders>,
    /// Returns the address and port that a record's backend sees with source NAT.
    pub source: Box<SourceOf>,
    /// Returns whether this member has seen the server's FIN of a record. It reads the flow table.
    pub has_server_fin: Box<dyn Fn(&Record) -> bool>,
    /// The member's services.
    pub services: ServiceDirectory,
}

/// The handle of the task that scans the flow table. The task ends when the handle is dropped.
#[derive(Debug)]
pub struct Scanner(mpsc::Sender<Request>);

#[derive(Debug)]
struct Request {
    selection: ConnectionFilter,
    absent: Vec<MemberId>,
    grouping: Option<Grouping>,
    reply: oneshot::Sender<(Share, PrefixTally)>,
}

/// The matches of one selection so far, and the requests that wait for them.
struct Search {
    selection: ConnectionFilter,
    absent: Vec<MemberId>,
    grouping: Option<Grouping>,
    replies: Vec<oneshot::Sender<(Share, PrefixTally)>>,
    tally: PrefixTally,
    matched: u64,
    first: FirstConnections,
}

impl Scanner {
    /// How long to wait for another member's share: for a running scan, its pause, and the next scan. On a busy
    /// host a scan can take seconds. The wait for a dead member ends earlier, when its QUIC connection closes.
    pub const TIMEOUT: Duration = Duration::from_secs(15);

    /// Starts the task on the current runtime. `visit_slice` is
    /// [`FlowTable::visit_slice`](phalanx_forwarder::FlowTable::visit_slice), and `rows` returns the current row table.
    pub fn start<V, R>(local: MemberId, visit_slice: V, rows: R) -> Self
    where
        V: Fn(ScanCursor, &mut dyn FnMut(&Record)) -> Option<ScanCursor> + Send + Sync + 'static,
        R: Fn() -> ScanContext + Send + Sync + 'static,
    {
        let (requests, mut waiting) = mpsc::channel(MAX_WAITING);
        let answer = Arc::new(move |batch| scan(local, &visit_slice, &rows(), searches(batch)));
        tokio::spawn(async move {
            let mut batch = Vec::new();
            while waiting.recv_many(&mut batch, MAX_WAITING).await > 0 {
                let (answer, batch, began) =
                    (Arc::clone(&answer), std::mem::take(&mut batch), Instant::now());
                // If the scan fails, its requests are dropped and report that.
                let _ = tokio::task::spawn_blocking(move || answer(batch)).await;
                tokio::time::sleep((began.elapsed() * PAUSE_FACTOR).min(MAX_PAUSE)).await;
            }
        });
        Self(requests)
    }

    /// Returns the selected connections that this member has to list if the members in `absent` do not, or `None` if too
    /// many requests are waiting.
    pub async fn share(&self, selection: ConnectionFilter, absent: Vec<MemberId>) -> Option<Share> {
        Some(self.search(selection, absent, None).await?.0)
    }

    /// Like [`Self::share`], and also counts the connections by the client's prefix if there is a grouping.
    pub async fn search(
        &self,
        selection: ConnectionFilter,
        absent: Vec<MemberId>,
        grouping: Option<Grouping>,
    ) -> Option<(Share, PrefixTally)> {
        let (reply, share) = oneshot::channel();
        self.0.try_send(Request { selection, absent, grouping, reply }).ok()?;
        share.await.ok()
    }
}

/// Combines equal requests.
fn searches(batch: Vec<Request>) -> Vec<Search> {
    let mut searches: Vec<Search> = Vec::new();
    for Request { selection, absent, grouping, reply } in batch {
        let wanted = (&selection, &absent, grouping);
        match searches
            .iter_mut()
            .find(|search| (&search.selection, &search.absent, search.grouping) == wanted)
        {
            Some(search) => search.replies.push(reply),
            None => {
                let first = FirstConnections::new(selection.limit);
                searches.push(Search {
                    selection,
                    absent,
                    grouping,
                    replies: vec![reply],
                    tally: PrefixTally::default(),
                    matched: 0,
                    first,
                });
            }
        }
    }
    searches
}

fn scan(
    local: MemberId,
    visit_slice: &impl Fn(ScanCursor, &mut dyn FnMut(&Record)) -> Option<ScanCursor>,
    rows: &ScanContext,
    mut searches: Vec<Search>,
) {
    let began = Instant::now();
    let (mut slice, mut next) = (Vec::new(), Some(ScanCursor::default()));
    while let Some(cursor) = next {
        // The forwarder holds a lock while it visits a slice, so the records are only copied meanwhile.
        next = visit_slice(cursor, &mut |record| slice.push(*record));
        for record in slice.drain(..) {
            let identity = Identity::of(&record);
            // Finding the row takes a hash, which most records of a narrow selection do not need.
            let mut found = None;
            for search in searches
                .iter_mut()
                .filter(|search| search.selection.accepts(&identity, &record, &rows.services))
            {
                let (holders, source) =
                    *found.get_or_insert_with(|| ((rows.holders)(&record), (rows.source)(&record)));
                if search.selection.source.is_none_or(|wanted| source == Some(wanted)) {
                    search.add(local, rows, (identity, source), &record, holders);
                }
            }
        }
    }
    let age_ms = began.elapsed().as_millis() as u64;
    for Search { replies, tally, matched, first, .. } in searches {
        let first = first.entries.into_iter().collect();
        let share = (Share { age_ms, settled_view: rows.settled_view, matched, first }, tally.finish());
        replies.into_iter().for_each(|reply| drop(reply.send(share.clone())));
    }
}

impl Search {
    /// Adds a record that the selection accepts, unless another member lists it or it has another owner.
    fn add(
        &mut self,
        local: MemberId,
        rows: &ScanContext,
        (identity, source): (Identity, Option<SocketAddr>),
        record: &Record,
        holders: Holders,
    ) {
        let is_ours = Predecessors::of(local, holders).is_some_and(|others| others.are_among(&self.absent));
        let holders = holders.map(|holder| holder.map(|id| id.0));
        if is_ours
            && FlowClass::of(record, None) != FlowClass::Dormant
            && self.selection.owner.is_none_or(|owner| holders[0] == Some(owner))
        {
            let (backend, state) = (BackendKey::of(&record.backend), connection_state(record.state));
            self.matched += 1;
            if let Some(grouping) = self.grouping {
                self.tally.add(identity.client.ip(), grouping, record.state);
            }
            self.first.add(identity, || {
                let is_closed =
                    record.state == FlowState::Reset && source.is_some() && (rows.has_server_fin)(record);
                Details { backend, state, idle_ms: record.idle_ms, holders, source, is_closed }
            });
        }
    }
}
