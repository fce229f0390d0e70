//! Handshakes while the members switch to a new row table at different times, and no daemon replicates anything.
//!
//! Each site prefers its own backend, so a guess at any site but the SYN's is wrong.

use phalanx_flow::cache_fill::FRESH_MS;
use phalanx_flow::decide::Verdict;
use phalanx_flow::entry::low;
use phalanx_flow::member::Liveness;
use phalanx_flow::packet::tcp_flags;
use phalanx_flow::row_table::{RankedMember, RowTable, SiteRule};
use phalanx_flow::score::Scoring;
use phalanx_flow::{Arrival, BackendIndex, FlowState, MemberId, MemberSlot, Row};

use crate::member::{Chain, DATA, Member, NOW_MS, Rng, SERVICE, SYN, entry, follow, tcp};

const CASES: u64 = 5_000;

/// The number of members per site. Members are assigned to the sites in turn.
const MEMBERS: usize = 4;

/// One row for each possible site.
const ROWS: usize = 16;

/// Sites whose members are all running.
struct Cluster {
    sites: usize,
    /// Three successive row tables, each after a member has joined or was drained. Every site has owners in all of them.
    tables: [Vec<Row>; 3],
}

impl Cluster {
    /// Without `changes` the three row tables are equal.
    fn any(rng: &mut Rng, sites: usize, changes: bool) -> Self {
        let scoring = Scoring::Rendezvous { key: [rng.next_u64(), rng.next_u64()] };
        // The first member of each site is in every row table.
        let mut ranks: Vec<bool> = (0..sites * MEMBERS).map(|at| at < sites || !rng.one_in(3)).collect();
        let tables = [(); 3].map(|()| {
            ranks[sites + rng.below(sites * (MEMBERS - 1))] ^= changes;
            let ranked = |at: usize| RankedMember { id: id(at), weight: 1, site: site_of(at, sites).into() };
            let members: Vec<_> = (0..ranks.len()).filter(|at| ranks[*at]).map(ranked).collect();
            let rule = if sites == 1 { SiteRule::Any } else { SiteRule::Entry };
            let table = RowTable::new(scoring, ROWS, rule, &members).expect("a table");
            table.to_rows(|id| MemberSlot(id.0 as u16 - 1))
        });
        Self { sites, tables }
    }

    /// A member that uses the second row table. Its handover from the first may still be in progress.
    fn member(&self, rng: &mut Rng, at: usize) -> Member {
        let (members, site) = (self.sites * MEMBERS, site_of(at, self.sites));
        Member {
            slots: (0..members).map(id).collect(),
            local: MemberSlot(at as u16),
            leased: true,
            site: if self.sites == 1 { 0 } else { site },
            rows: self.tables[1].clone(),
            previous: rng.one_in(2).then(|| self.tables[0].clone()),
            liveness: vec![Liveness::Alive; members],
            service: SERVICE,
            hashed_choice: BackendIndex(site.into()),
            earlier: None,
            flow: None,
            cached: None,
            ports: None,
            uses_cache_fill: true,
            failed: None,
            unknown: None,
        }
    }

    /// Gives the holders (owner and backups) in all three row tables the record of the tuple's previous connection,
    /// which began at `site` and ended a while ago.
    fn leave_record(&self, members: &mut [Member], site: u8) {
        let site = if self.sites == 1 { 0 } else { site };
        let mut ended = entry(0, FlowState::Closing);
        ended.created_at |= u64::from(site);
        ended.last_passed_ms = low(NOW_MS - 2 * FRESH_MS);
        let holders = self.tables.iter().flat_map(|rows| &rows[usize::from(site)].ranks[..2]);
        for holder in holders.filter(|holder| holder.is_some()) {
            members[usize::from(holder.0)].flow = Some((SYN.key, ended));
        }
    }

    /// Switches the member to the third row table, with the second as its previous table.
    fn switch(&self, member: &mut Member) {
        member.previous = Some(std::mem::replace(&mut member.rows, self.tables[2].clone()));
    }
}

/// Ids start at 1, because 0 means "no member" in a row's name.
const fn id(at: usize) -> MemberId {
    MemberId(at as u32 + 1)
}

const fn site_of(at: usize, sites: usize) -> u8 {
    (at % sites) as u8 + 1
}

/// The circumstances of a handshake whose SYN enters at site 1.
#[derive(Clone, Copy, Debug, Default)]
struct Scenario {
    /// Members switch to a new row table.
    changes: bool,
    /// The tuple was used earlier, through this site.
    used_at: Option<u8>,
    /// The packets after the SYN enter at site 2.
    reroutes: bool,
    /// The backends have changed since a member was last reachable, so every guess is wrong.
    wrong_guesses: bool,
}

/// The paths of a connection's first packets.
fn handshake(seed: u64, sites: usize, scenario: Scenario) -> Vec<Chain> {
    let mut rng = Rng(seed);
    let cluster = Cluster::any(&mut rng, sites, scenario.changes);
    let mut members: Vec<Member> = (0..sites * MEMBERS).map(|at| cluster.member(&mut rng, at)).collect();
    if scenario.wrong_guesses {
        members.iter_mut().for_each(|member| member.earlier = Some(BackendIndex(0)));
    }
    if let Some(site) = scenario.used_at {
        cluster.leave_record(&mut members, site);
    }
    let packets = [SYN, tcp(tcp_flags::ACK), DATA, DATA];
    let switches: Vec<usize> = members.iter().map(|_| rng.below(packets.len())).collect();
    let play = |(turn, packet)| {
        for (member, _) in members.iter_mut().zip(&switches).filter(|(_, at)| **at == turn) {
            cluster.switch(member);
        }
        let first = rng.below(MEMBERS) * sites + usize::from(scenario.reroutes && turn > 0);
        follow(&mut members, packet, Arrival::WIRE, first, true)
    };
    packets.iter().enumerate().map(play).collect()
}

/// The cases in which a packet does not reach the backend of site 1.
fn misrouted(sites: usize, scenario: Scenario) -> impl Iterator<Item = (u64, Vec<Chain>)> {
    let is_misrouted = |chain: &Chain| chain.last != Verdict::Forward(BackendIndex(1));
    let cases = (0..CASES).map(move |seed| (seed, handshake(seed, sites, scenario)));
    cases.filter(move |(_, chains)| chains.iter().any(is_misrouted))
}

#[test]
fn connection_stays_at_its_entry_site_while_tables_change() {
    for sites in [1, 2, 3, 5] {
        for used_at in [None, Some(1)] {
            let scenario = Scenario { changes: true, used_at, ..Scenario::default() };
            let first = misrouted(sites, scenario).next();
            assert!(first.is_none(), "{sites} sites, {scenario:?}: {first:?}");
        }
    }
}

/// A member that does not know of a new owner yet cannot ask it, so other changes do depend on a correct guess.
#[test]
fn no_packet_is_guessed_when_the_backup_becomes_the_owner() {
    let is_given_up = |seed: &u64| {
        let [_, old, new] = Cluster::any(&mut Rng(*seed), 1, true).tables.map(|rows| rows[0]);
        new.owner() == old.backup()
    };
    assert!((0..CASES).filter(is_given_up).count() > 100);
    let scenario = Scenario { changes: true, wrong_guesses: true, ..Scenario::default() };
    let (given_up, others): (Vec<_>, Vec<_>) =
        misrouted(1, scenario).partition(|(seed, _)| is_given_up(seed));
    assert!(given_up.is_empty(), "{:?}", given_up[0]);
    assert!(!others.is_empty(), "negative control");
}

#[test]
fn syn_of_a_new_tuple_never_leaves_its_site() {
    let scenario = Scenario { changes: true, ..Scenario::default() };
    let paths: Vec<_> = (0..CASES).map(|seed| handshake(seed, 3, scenario).remove(0).path).collect();
    assert_eq!(paths.iter().find(|path| path.iter().any(|at| site_of(*at, 3) != 1)), None);
    assert!(paths.iter().any(|path| path.len() > 2), "vacuous test: no owner handed a SYN off");
}

#[test]
fn rerouted_segments_find_the_record_of_their_syn() {
    for sites in 2..=4 {
        for used_at in [None, Some(1)] {
            let scenario = Scenario { used_at, reroutes: true, ..Scenario::default() };
            let first = misrouted(sites, scenario).next();
            assert!(first.is_none(), "{sites} sites, {scenario:?}: {first:?}");
        }
    }
}

/// A negative control, and a known limit: these segments are indistinguishable from those of the previous connection.
#[test]
fn segments_entering_at_the_tuples_previous_site_need_the_invalidation() {
    let scenario = Scenario { used_at: Some(2), reroutes: true, ..Scenario::default() };
    assert!(misrouted(3, scenario).next().is_some());
}

/// A known limit: a bare ACK may belong to the previous connection, if that one was only half closed.
#[test]
fn backup_that_the_syn_bypassed_forwards_an_ack_to_the_previous_backend() {
    let ack_after_failover = |is_reused: bool, backup_at_syn: Liveness| {
        let mut rng = Rng(0);
        let cluster = Cluster::any(&mut rng, 1, false);
        let mut members: Vec<Member> = (0..MEMBERS).map(|at| cluster.member(&mut rng, at)).collect();
        members.iter_mut().for_each(|member| member.previous = None);
        if is_reused {
            cluster.leave_record(&mut members, 1);
        }
        let row = cluster.tables[1][0];
        let [owner, backup] = [row.owner(), row.backup()].map(|slot| usize::from(slot.0));
        members[owner].liveness[backup] = backup_at_syn;
        let syn = follow(&mut members, &SYN, Arrival::WIRE, owner, true);
        assert_eq!(syn.last, Verdict::Forward(BackendIndex(1)));
        members[backup].liveness[owner] = Liveness::Suspect;
        follow(&mut members, &tcp(tcp_flags::ACK), Arrival::WIRE, backup, true).last
    };
    assert_eq!(ack_after_failover(true, Liveness::Suspect), Verdict::Forward(BackendIndex(0)));
    assert_eq!(ack_after_failover(true, Liveness::Alive), Verdict::Forward(BackendIndex(1)));
    assert_eq!(ack_after_failover(false, Liveness::Suspect), Verdict::Forward(BackendIndex(1)));
}
