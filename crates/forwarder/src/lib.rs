//! The [`Forwarder`] trait, the [`Plan`] it carries out, its counters, and what every forwarder on the host shares.
//!
//! A forwarder moves bytes and counts; it never decides: [`phalanx_flow::decide()`] does.
//! The flow table lives in the forwarder and only there: the daemon reads it with [`FlowTable::visit`], changes it with
//! [`FlowTable::upsert`] and its kin, and hears of changes by [`Forwarder::poll_events`].
//!
//! Invariant: this crate knows nothing of boots, views, peers or sockets.

pub mod conformance;
pub mod counters;
pub mod engine;
mod interface;
mod kind;
pub mod memory;
pub mod plan;
pub mod rewrite;
pub mod traffic;

use std::collections::HashSet;
use std::time::Duration;

pub use phalanx_flow::Upserted;
use phalanx_flow::{BackendId, FlowEvent, FlowKey, MemberSlot, Record};

pub use counters::{Counters, Drop};
pub use engine::Reading;
pub use interface::{Deaf, Deafness, Slow};
pub use kind::{ForwarderKind, MAX_VIPS, MAX_XDP_SERVICES};
pub use plan::{Handoff, NextHop, NextHops, Plan, PlanBackend, PlanMember, PlanService, SlotSet, Slots};
pub use traffic::{Route, Totals, Traffic};

/// Others may have acted for a member that has done nothing for longer, so it doubts its records and throws away the packets that waited.
/// A SYN or a first datagram among them would begin its connection a second time, and later.
pub const STALE_AFTER: Duration = Duration::from_millis(800);

/// Why a plan was refused. The plan in force before goes on.
#[derive(Debug, thiserror::Error)]
pub enum InstallError {
    /// The plan contradicts itself; a fault of the daemon.
    #[error("the plan is wrong: {0}")]
    Inconsistent(String),
    /// The plan exceeds a limit of the forwarder, which the message names.
    #[error("{0}")]
    Limit(String),
    /// The kernel refused a table; the operator finds the reason in the message.
    #[error("the kernel refused the plan's {table}: {source}")]
    Kernel {
        /// Which table.
        table: &'static str,
        /// What the kernel said.
        source: std::io::Error,
    },
}

/// Why a packet of the daemon's own could not be sent.
#[derive(Debug, thiserror::Error)]
pub enum SendError {
    /// No such backend or member in the plan.
    #[error("not in the plan")]
    Unknown,
    /// The next hop is not resolved yet; try again.
    #[error("no next hop yet")]
    NoNextHop,
    /// The packet does not fit the path.
    #[error("too big for the path")]
    TooBig,
    /// The socket refused it.
    #[error("send: {0}")]
    Io(#[from] std::io::Error),
}

/// Rows of the current table, for [`FlowTable::visit`].
#[derive(Clone, Debug)]
pub enum RowSet {
    /// Every row.
    All,
    /// One bit a row, row 0 first.
    Some(Vec<u64>),
}

impl RowSet {
    /// The set of `rows`.
    pub fn from_rows(rows: impl IntoIterator<Item = u32>) -> Self {
        let mut bits = Vec::new();
        for row in rows {
            let word = row as usize / 64;
            if bits.len() <= word {
                bits.resize(word + 1, 0_u64);
            }
            bits[word] |= 1 << (row % 64);
        }
        Self::Some(bits)
    }

    /// Whether `row` is in the set.
    pub fn contains(&self, row: u32) -> bool {
        match self {
            Self::All => true,
            Self::Some(bits) => bits.get(row as usize / 64).is_some_and(|word| word & (1 << (row % 64)) != 0),
        }
    }
}

/// The flow table and the cache of one member, wherever they are.
///
/// - Commands: [`upsert`](Self::upsert), [`remove`](Self::remove), [`stamp`](Self::stamp), [`protect`](Self::protect),
///   [`touch`](Self::touch), [`set_former`](Self::set_former), and the cache's.
/// - Queries: [`get`](Self::get), [`visit`](Self::visit), [`cached`](Self::cached), [`named_backends`](Self::named_backends).
pub trait FlowTable: Send + Sync {
    /// Puts records from other members or from the daemon into the flow table, each unless the table has a newer one.
    /// One answer a record, in order. Of an unknown backend: the daemon adds it to the plan and tries again.
    fn upsert(&self, records: &[Record]) -> Vec<Upserted>;

    /// The birth that a connection would get now.
    fn timestamp(&self) -> u64;

    /// Connections are born later than this from now on, as after the [`upsert`](Self::upsert) of a record with it.
    fn follow_timestamp(&self, created_at: u64);

    /// So many records more may come soon: makes room for them ahead where the table grows as they come, which
    /// [`has_room`](Self::has_room) says the end of. A hint.
    fn make_room(&self, _records: usize) {}

    /// Whether all room that was asked for is made.
    fn has_room(&self) -> bool {
        true
    }

    /// Removes a flow if its entry has this birth (any birth if it is 0) and no packet of it was seen for `min_idle`.
    /// Whether it was removed.
    fn remove(&self, key: &FlowKey, created_at: u64, min_idle: Duration) -> bool;

    /// Gives an entry that has no birth yet its birth. Whether there was one.
    fn stamp(&self, key: &FlowKey, created_at: u64) -> bool;

    /// Marks the entry as acknowledged by the backup, if it still has this birth and update.
    fn protect(&self, key: &FlowKey, created_at: u64, update: u32);

    /// Sets or clears [`STALE`](phalanx_flow::FlowFlags::STALE) in the flows' entries. An upsert clears it too, of an older record as well.
    fn set_former(&self, keys: &[FlowKey], former: bool);

    /// Another holder saw the flow this many milliseconds ago: an entry that saw it longer ago is refreshed.
    fn touch(&self, flows: &[(FlowKey, u32)]);

    /// Puts records into the cache, each unless the flow table has the flow or the cache a newer record.
    fn upsert_cache(&self, records: &[Record]);

    /// Puts records that were asked for into the cache, each with the token it was asked for with ([`phalanx_flow::learn`]): only where the
    /// cache awaits it still.
    fn learn(&self, lessons: &[(Record, u16)]);

    /// Removes flows from the cache.
    fn remove_cache(&self, keys: &[FlowKey]);

    /// What is in the cache.
    fn cached(&self) -> Vec<Record>;

    /// Empties the cache and returns what was in it.
    fn flush_cache(&self) -> Vec<Record>;

    /// The flow table's record of a flow.
    fn get(&self, key: &FlowKey) -> Option<Record>;

    /// The backends that any entry names, those of the cache too. The plan may give the positions of all others away.
    fn named_backends(&self) -> HashSet<BackendId>;

    /// Shows every flow of the given rows, half-open ones included, in no order.
    fn visit(&self, rows: &RowSet, show: &mut dyn FnMut(&Record));
}

/// Something that carries packets as a plan says, and has a [`FlowTable`].
///
/// - Commands: [`install`](Self::install), [`set_next_hops`](Self::set_next_hops), [`follow_interfaces`](Self::follow_interfaces),
///   [`renew_lease`](Self::renew_lease), [`stand_in`](Self::stand_in), [`remember`](Self::remember).
/// - Queries: [`read`](Self::read), [`counters`](Self::counters), [`traffic`](Self::traffic).
/// - Outputs: [`poll_events`](Self::poll_events), [`poll_echoes`](Self::poll_echoes).
///
/// All take `&self`: packets go on while the daemon calls. Each packet sees one plan whole.
pub trait Forwarder: FlowTable {
    /// Puts a plan in force, atomically per packet.
    fn install(&self, plan: Plan) -> Result<(), InstallError>;

    /// Says how to reach the plan's members and backends; positions are those of the plan in force.
    fn set_next_hops(&self, next_hops: NextHops);

    /// Looks after the interfaces that it receives on: binds anew where another one has the name now, and says where it receives nothing.
    ///
    /// The daemon calls this whenever links have changed, and now and then, in the network namespace in which the forwarder was started.
    fn follow_interfaces(&self) -> Vec<Deaf> {
        Vec::new()
    }

    /// Interfaces by which packets go more slowly than they could.
    fn slow_interfaces(&self) -> Vec<Slow> {
        Vec::new()
    }

    /// Lets the local member own flows for `term` from now; zero ends the lease at once.
    fn renew_lease(&self, term: Duration);

    /// Lets it do so for `term` from now where no other member can decide, though the lease has run out.
    fn stand_in(&self, term: Duration);

    /// Keeps bytes whose meaning is the daemon's for as long as the flow table lives, in place of those before.
    /// Without effect where the table ends with the process.
    fn remember(&self, _note: &[u8]) {}

    /// All that [`phalanx_flow::decide()`] reads for a packet of this flow: with it the daemon finds what would happen, without a packet.
    fn read(&self, key: &FlowKey) -> Reading;

    /// Appends what happened since the last call, at most `limit` events; whether more wait.
    ///
    /// Entries that are idle or whose linger is over come as [`phalanx_flow::FlowEventKind::Expired`], again after a while if the daemon
    /// has not removed or refreshed them.
    fn poll_events(&self, events: &mut Vec<FlowEvent>, limit: usize) -> bool;

    /// Sends a hand-off echo through the packet path of another member, which answers with the same token.
    fn send_echo(&self, to: MemberSlot, token: u64) -> Result<(), SendError>;

    /// Appends the tokens of echo answers that arrived.
    fn poll_echoes(&self, tokens: &mut Vec<u64>);

    /// Sends an IP packet of the daemon's own to a backend, the way flows go.
    fn send_probe(&self, backend: &BackendId, ip_packet: &[u8]) -> Result<(), SendError>;

    /// This host is a backend of the members with these hardware addresses, which send it clients' packets in plain frames: they have chosen
    /// already, and the kernel gets them. False if the forwarder cannot tell such frames from a router's.
    fn set_fellows(&self, fellows: &[[u8; 6]]) -> bool {
        fellows.is_empty()
    }

    /// Looks whether other programs on the interfaces let the kernel handle what the forwarder handles, and puts right what it can; who is
    /// still in the way, in words. Called now and then.
    fn look_after_interfaces(&self) -> Vec<String> {
        Vec::new()
    }

    /// Throws away packets that were received and not yet processed; used after the process was stopped.
    fn discard_backlog(&self);

    /// When the packet path last showed that it runs, as time before now.
    fn idle_for(&self) -> Duration;

    /// What was counted so far.
    fn counters(&self) -> Counters;

    /// What went to each backend for each service since the start.
    fn traffic(&self) -> Totals {
        Totals::default()
    }
}
