//! A connection begins while members go over to another table, each in its own time, and no daemon says a word.
//!
//! Each site prefers its own backend, so that whoever guesses at another site than the SYN's guesses wrong.

use phalanx_flow::decide::Verdict;
use phalanx_flow::entry::low;
use phalanx_flow::learn::FRESH_MS;
use phalanx_flow::member::Liveness;
use phalanx_flow::packet::tcp_flags;
use phalanx_flow::row_table::{RankedMember, RowTable, SiteRule};
use phalanx_flow::score::Scoring;
use phalanx_flow::{Arrival, BackendIndex, FlowState, MemberId, MemberSlot, Row};

use crate::member::{Chain, DATA, Dice, Member, NOW_MS, SERVICE, SYN, entry, follow, tcp};

const CASES: u64 = 5_000;

/// Members of a site. They are dealt out to the sites in turn.
const MEMBERS: usize = 4;

/// One row for each site that there can be.
const ROWS: usize = 16;

/// Sites whose members all run.
struct Cluster {
    sites: usize,
    /// Three tables, each after a member has joined or was drained. No site is without owners in any.
    tables: [Vec<Row>; 3],
}

impl Cluster {
    /// With `changes` off the tables are the same.
    fn any(dice: &mut Dice, sites: usize, changes: bool) -> Self {
        let scoring = Scoring::Rendezvous { key: [dice.roll(), dice.roll()] };
        // The first member of each site stays.
        let mut ranks: Vec<bool> = (0..sites * MEMBERS).map(|at| at < sites || !dice.one_in(3)).collect();
        let tables = [(); 3].map(|()| {
            ranks[sites + dice.below(sites * (MEMBERS - 1))] ^= changes;
            let ranked = |at: usize| RankedMember { id: id(at), weight: 1, site: site_of(at, sites).into() };
            let members: Vec<_> = (0..ranks.len()).filter(|at| ranks[*at]).map(ranked).collect();
            let rule = if sites == 1 { SiteRule::Any } else { SiteRule::Entry };
            let table = RowTable::new(scoring, ROWS, rule, &members).expect("a table");
            table.to_rows(|id| MemberSlot(id.0 as u16 - 1))
        });
        Self { sites, tables }
    }

    /// It goes by the second table; the window of the first may still be open.
    fn member(&self, dice: &mut Dice, at: usize) -> Member {
        let (members, site) = (self.sites * MEMBERS, site_of(at, self.sites));
        Member {
            slots: (0..members).map(id).collect(),
            local: MemberSlot(at as u16),
            leased: true,
            site: if self.sites == 1 { 0 } else { site },
            rows: self.tables[1].clone(),
            previous: dice.one_in(2).then(|| self.tables[0].clone()),
            liveness: vec![Liveness::Alive; members],
            service: SERVICE,
            consistent: BackendIndex(site.into()),
            earlier: None,
            flow: None,
            cached: None,
            ports: None,
            learns: true,
            failed: None,
            unknown: None,
        }
    }

    /// The tuple's last connection began at this site, and ended a while ago. Whoever holds its row by any table has the record.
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

    /// The member goes by the third table, and asks by the second.
    fn switch(&self, member: &mut Member) {
        member.previous = Some(std::mem::replace(&mut member.rows, self.tables[2].clone()));
    }
}

/// No row names a member 0.
const fn id(at: usize) -> MemberId {
    MemberId(at as u32 + 1)
}

const fn site_of(at: usize, sites: usize) -> u8 {
    (at % sites) as u8 + 1
}

/// What happens beside a handshake whose SYN enters at site 1.
#[derive(Clone, Copy, Debug, Default)]
struct Course {
    /// Members go over to another table.
    changes: bool,
    /// The tuple was used before, by way of this site.
    used_at: Option<u8>,
    /// The packets after the SYN enter at site 2.
    reroutes: bool,
    /// Backends have changed since a member was missed, so that every guess is wrong.
    misleads: bool,
}

/// The ways of the first packets of a connection.
fn handshake(seed: u64, sites: usize, course: Course) -> Vec<Chain> {
    let mut dice = Dice(seed);
    let cluster = Cluster::any(&mut dice, sites, course.changes);
    let mut members: Vec<Member> = (0..sites * MEMBERS).map(|at| cluster.member(&mut dice, at)).collect();
    if course.misleads {
        members.iter_mut().for_each(|member| member.earlier = Some(BackendIndex(0)));
    }
    if let Some(site) = course.used_at {
        cluster.leave_record(&mut members, site);
    }
    let packets = [SYN, tcp(tcp_flags::ACK), DATA, DATA];
    let switches: Vec<usize> = members.iter().map(|_| dice.below(packets.len())).collect();
    let play = |(turn, packet)| {
        for (member, _) in members.iter_mut().zip(&switches).filter(|(_, at)| **at == turn) {
            cluster.switch(member);
        }
        let first = dice.below(MEMBERS) * sites + usize::from(course.reroutes && turn > 0);
        follow(&mut members, packet, Arrival::WIRE, first, true)
    };
    packets.iter().enumerate().map(play).collect()
}

/// The cases in which a packet does not come to the backend of site 1.
fn astray(sites: usize, course: Course) -> impl Iterator<Item = (u64, Vec<Chain>)> {
    let is_astray = |chain: &Chain| chain.last != Verdict::Forward(BackendIndex(1));
    let cases = (0..CASES).map(move |seed| (seed, handshake(seed, sites, course)));
    cases.filter(move |(_, chains)| chains.iter().any(is_astray))
}

#[test]
fn a_connection_begins_at_the_site_where_it_enters_and_goes_on_while_members_change_their_tables() {
    for sites in [1, 2, 3, 5] {
        for used_at in [None, Some(1)] {
            let course = Course { changes: true, used_at, ..Course::default() };
            let first = astray(sites, course).next();
            assert!(first.is_none(), "{sites} sites, {course:?}: {first:?}");
        }
    }
}

/// Who has not heard of a new owner yet does not ask it: there the guess must be right.
#[test]
fn where_an_owner_gives_its_row_to_its_backup_no_packet_is_guessed() {
    let is_given_up = |seed: &u64| {
        let [_, old, new] = Cluster::any(&mut Dice(*seed), 1, true).tables.map(|rows| rows[0]);
        new.owner() == old.backup()
    };
    assert!((0..CASES).filter(is_given_up).count() > 100);
    let course = Course { changes: true, misleads: true, ..Course::default() };
    let (given_up, others): (Vec<_>, Vec<_>) = astray(1, course).partition(|(seed, _)| is_given_up(seed));
    assert!(given_up.is_empty(), "{:?}", given_up[0]);
    assert!(!others.is_empty(), "the twin");
}

#[test]
fn the_syn_of_a_new_tuple_crosses_to_no_other_site_whichever_tables_its_members_go_by() {
    let course = Course { changes: true, ..Course::default() };
    let paths: Vec<_> = (0..CASES).map(|seed| handshake(seed, 3, course).remove(0).path).collect();
    assert_eq!(paths.iter().find(|path| path.iter().any(|at| site_of(*at, 3) != 1)), None);
    assert!(paths.iter().any(|path| path.len() > 2), "no owner has passed a SYN on: this showed nothing");
}

#[test]
fn segments_that_enter_at_another_site_than_their_syn_find_its_record() {
    for sites in 2..=4 {
        for used_at in [None, Some(1)] {
            let course = Course { used_at, reroutes: true, ..Course::default() };
            let first = astray(sites, course).next();
            assert!(first.is_none(), "{sites} sites, {course:?}: {first:?}");
        }
    }
}

/// The twin, and a limit: these segments look like those of the connection before.
#[test]
fn segments_that_enter_where_the_tuple_was_used_last_need_the_word_of_the_syn() {
    let course = Course { used_at: Some(2), reroutes: true, ..Course::default() };
    assert!(astray(3, course).next().is_some());
}
