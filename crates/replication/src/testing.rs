//! Fixtures shared by this crate's tests.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Instant;

use phalanx_flow::entry::site_of;
use phalanx_flow::{BackendId, FlowFlags, FlowKey, FlowState, MemberId, Method, Record};

use crate::ranking::{Holders, MAX_HOLDERS, Ranking};

/// A simple, slow weighted rendezvous ranking with synthetic scores.
#[derive(Clone, Debug)]
pub(crate) struct TestRanking {
    rows: Vec<Holders>,
    /// The number of holders (owner and backups) per row.
    holders: usize,
    /// A flow's row is the number of the site where it began.
    by_site: bool,
}

impl TestRanking {
    pub(crate) fn new(members: &[u32], rows: u32) -> Self {
        Self::weighted(&members.iter().map(|&id| (id, 1)).collect::<Vec<_>>(), rows)
    }

    /// Members with weights; weight 0 is not ranked.
    pub(crate) fn weighted(members: &[(u32, u32)], rows: u32) -> Self {
        let row = |row: u32| {
            let mut ranked: Vec<_> = members
                .iter()
                .filter(|(_, weight)| *weight > 0)
                .map(|&(id, weight)| {
                    let score = mix(u64::from(row) << 32 | u64::from(id));
                    let cost = -((score as f64 + 1.0) / 2f64.powi(64)).ln() / f64::from(weight);
                    (cost, MemberId(id))
                })
                .collect();
            ranked.sort_by(|a, b| a.0.total_cmp(&b.0).then(b.1.cmp(&a.1)));
            std::array::from_fn(|rank| ranked.get(rank).map(|r| r.1))
        };
        Self { rows: (0..rows).map(row).collect(), holders: 2, by_site: false }
    }

    /// Sets the number of backups per row. The default is one.
    pub(crate) fn with_backups(self, backups: usize) -> Self {
        assert!(backups < MAX_HOLDERS);
        Self { holders: backups + 1, ..self }
    }

    /// The number of backups per row.
    pub(crate) fn backups(&self) -> usize {
        self.holders - 1
    }

    /// An explicit row table: the owner and backups of each row, with 0 for none.
    pub(crate) fn explicit<const HOLDERS: usize>(rows: &[[u32; HOLDERS]]) -> Self {
        let id = |id: &u32| (*id != 0).then_some(MemberId(*id));
        let row = |row: &[u32; HOLDERS]| std::array::from_fn(|rank| row.get(rank).and_then(id));
        Self { rows: rows.iter().map(row).collect(), holders: HOLDERS, by_site: false }
    }

    /// Assigns each row to one site.
    pub(crate) fn by_site(self) -> Self {
        Self { by_site: true, ..self }
    }
}

impl Ranking for TestRanking {
    fn row_of(&self, key: &FlowKey, created_at: u64) -> u32 {
        if self.by_site {
            return site_of(created_at).into();
        }
        let port = u32::from(u16::from_be_bytes(key.source_port));
        (mix(u64::from(port)) % self.rows.len() as u64) as u32
    }

    fn holders(&self, row: u32) -> Holders {
        let mut holders = self.rows.get(row as usize).copied().unwrap_or_default();
        holders[self.holders..].fill(None);
        holders
    }

    fn row_count(&self) -> u32 {
        self.rows.len() as u32
    }

    fn is_by_site(&self) -> bool {
        self.by_site
    }
}

/// The SplitMix64 finaliser.
pub(crate) fn mix(value: u64) -> u64 {
    let mut z = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// The key of flow number `n`.
pub(crate) fn key(n: u16) -> FlowKey {
    let ip = |last| IpAddr::V4(Ipv4Addr::new(192, 0, 2, last));
    FlowKey::new(6, (ip(1), n), (ip(200), 443)).expect("both are IPv4")
}

/// The id of backend number `n`.
pub(crate) fn backend(n: u8) -> BackendId {
    BackendId::new(IpAddr::V4(Ipv4Addr::new(198, 51, 100, n)), Method::Gue, 6080)
}

/// An established record of flow `n` with backend `to`.
pub(crate) fn record(n: u16, to: u8) -> Record {
    Record {
        key: key(n),
        backend: backend(to),
        created_at: 1_000,
        update: 1,
        state: FlowState::Established,
        flags: FlowFlags(0),
        idle_ms: 0,
        block: 0,
    }
}

/// The start of virtual time.
#[expect(
    clippy::disallowed_methods,
    reason = "there is no other way to get an Instant; only differences matter"
)]
pub(crate) fn epoch() -> Instant {
    Instant::now()
}
