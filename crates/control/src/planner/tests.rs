use phalanx_forwarder::ServiceSettings;
use std::collections::BTreeSet;

use phalanx_flow::Method;
use phalanx_flow::key::{TCP, UDP};
use phalanx_membership::{ChangeRequest, Digest, MemberState, MemberView, Metadata, View};

use phalanx_flow::member::Liveness;
use phalanx_flow::{MemberSlot, Row};
use phalanx_forwarder::PlanMember;

use super::*;

fn fixed(local: u32) -> PlannerSettings {
    PlannerSettings {
        local: MemberId(local),
        address: IpAddr::from([10, 0, 0, local as u8]),
        seed: FlowSeed([1, 2]),
        scoring: Scoring::Rendezvous { key: [1, 2] },
        rows: 1024,
        site_rule: SiteRule::Any,
        sites: Arc::default(),
        site: String::new(),
        backups: 1,
        handoff: Handoff { port: 6081, cookie: 7, old_cookie: None, fragment: false, uses_cache_fill: false },
        replicate_syn: false,
    }
}

fn member(id: u32, boot: u64, state: MemberState, liveness: Liveness) -> MemberView {
    MemberView {
        id: MemberId(id),
        address: ([10, 0, 0, id as u8], 7946).into(),
        boot,
        generation: 0,
        state,
        metadata: Arc::new(Metadata { weight: 100, ..Metadata::default() }),
        known: true,
        serial: 1,
        change_request: None,
        admitted: true,
        done: Digest(0),
        view_digest: Digest(0),
        liveness,
        suspected: liveness != Liveness::Alive,
        echo_failing: false,
        is_lossy: false,
    }
}

fn active(id: u32) -> MemberView {
    member(id, 1, MemberState::Active, Liveness::Alive)
}

fn view(digest: u64, members: Vec<MemberView>) -> View {
    View { members, digest: Digest(digest), pending: None, assumes_isolated: false }
}

/// `member` with a request to become active with `weight`.
fn requesting(member: MemberView, weight: u32) -> MemberView {
    MemberView { change_request: Some(ChangeRequest { active: true, weight, serial: 2 }), ..member }
}

fn pending(name: u64, members: Vec<MemberView>) -> View {
    View { pending: Some(Digest(name)), ..view(1, members) }
}

/// Member 1 among three, with a fourth that joins.
fn joining() -> View {
    let joiner = member(4, 1, MemberState::Joining, Liveness::Alive);
    pending(2, vec![active(1), active(2), active(3), requesting(joiner, 100)])
}

/// A planner of member 1 that has seen members 1 to 3 active.
pub(super) fn of_three() -> Planner {
    let mut planner = Planner::new(fixed(1)).unwrap();
    planner.rows.set_view(&view(1, vec![active(1), active(2), active(3)]), true).unwrap().unwrap();
    planner.rows.end_handover();
    planner
}

fn id_at(plan: &Plan, slot: MemberSlot) -> Option<MemberId> {
    plan.members.get(usize::from(slot.0)).map(|member| member.id)
}

#[test]
fn down_member_keeps_its_slot_and_needs_no_next_hop() {
    let mut planner = of_three();
    assert!(planner.destinations().members.iter().all(|member| member.is_needed));
    planner.rows.set_view(&view(2, vec![active(1), active(3)]), true).unwrap().unwrap();
    let needed: Vec<bool> = planner.destinations().members.iter().map(|member| member.is_needed).collect();
    assert_eq!(needed, [true, false, true]);
}

#[test]
fn newcomer_uses_the_others_table_as_its_previous_table() {
    let mut planner = Planner::new(fixed(1)).unwrap();
    let change =
        planner.rows.set_view(&view(1, vec![active(1), active(2), active(3)]), true).unwrap().unwrap();
    assert_eq!(change.survivors.without_flows, BTreeSet::from([MemberId(1)]));
    let old: Vec<MemberId> = change.old.table.members().iter().map(|member| member.id).collect();
    assert_eq!(old, [MemberId(2), MemberId(3)]);
    let plan = planner.plan();
    let previous = plan.previous.clone().expect("a handover is in progress");
    for (row, before) in plan.rows.iter().zip(previous.iter()) {
        assert_ne!(id_at(&plan, before.owner()), Some(MemberId(1)));
        if id_at(&plan, row.owner()) != Some(MemberId(1)) {
            assert_eq!(row.owner(), before.owner(), "only the newcomer takes rows");
        }
    }
}

#[test]
fn rotated_keys_reach_the_next_plan() {
    let mut planner = of_three();
    let before = planner.plan().handoff.cookie;
    let keys = KeyRing::new(vec![[2; 32], [1; 32]]).unwrap();
    planner.set_keys(&keys);
    let handoff = planner.plan().handoff;
    let cookies: Vec<u64> = keys.cookies().collect();
    assert_eq!((handoff.cookie, handoff.old_cookie), (cookies[0], Some(cookies[1])));
    assert_ne!(handoff.cookie, before);
}

#[test]
fn second_backup_is_named_only_in_rows_without_sites() {
    for (backups, site_rule, holds) in
        [(2, SiteRule::Any, true), (1, SiteRule::Any, false), (2, SiteRule::Entry, false)]
    {
        let mut planner = Planner::new(PlannerSettings { backups, site_rule, ..fixed(1) }).unwrap();
        planner.rows.set_view(&view(1, vec![active(1), active(2), active(3)]), true).unwrap().unwrap();
        let plan = planner.plan();
        assert!(
            plan.rows.iter().all(|row| row.second_backup().is_some() == holds),
            "{backups} {site_rule:?}"
        );
    }
}

#[test]
fn single_member_has_no_previous_table() {
    let mut planner = Planner::new(fixed(1)).unwrap();
    planner.rows.set_view(&view(1, vec![active(1)]), true).unwrap().unwrap();
    assert!(planner.rows.previous().next().is_none());
}

#[test]
fn rows_move_on_confirmation_but_not_on_suspicion() {
    let mut planner = of_three();
    let before = planner.plan();
    let suspected = member(2, 1, MemberState::Active, Liveness::Suspect);
    assert!(planner.rows.set_view(&view(1, vec![active(1), suspected, active(3)]), true).unwrap().is_none());
    let plan = planner.plan();
    assert!(Arc::ptr_eq(&before.rows, &plan.rows), "the table keeps its Arc");
    assert_eq!(plan.members[usize::from(planner.rows.slot_of(MemberId(2)).0)].liveness, Liveness::Suspect);

    let change = planner.rows.set_view(&view(2, vec![active(1), active(3)]), true).unwrap().unwrap();
    assert!(change.departed);
    assert!(!change.survivors.live.contains(&MemberId(2)));
    let after = planner.plan();
    for (old, new) in before.rows.iter().zip(after.rows.iter()) {
        if id_at(&before, old.owner()) == Some(MemberId(2)) {
            assert_eq!(
                id_at(&before, old.backup()),
                id_at(&after, new.owner()),
                "the backup is the next owner"
            );
        }
    }
}

/// Member `id`, active on the other side of a partition.
fn other_side(id: u32) -> MemberView {
    MemberView { admitted: false, ..requesting(active(id), 100) }
}

/// The previous owners in member 1's forwarding plan, with `members` in its view.
fn asked_among(planner: &mut Planner, members: Vec<MemberView>) -> BTreeSet<Option<MemberId>> {
    let view = pending(2, members);
    planner.rows.set_view(&view, true).unwrap();
    planner.rows.set_pending(&view).unwrap();
    let plan = planner.plan();
    let first = |row: &Row| id_at(&plan, row.owner());
    plan.previous.iter().flat_map(|rows| rows.iter()).map(first).collect()
}

#[test]
fn other_side_of_a_partition_is_asked_by_its_own_table_until_the_merge() {
    let mut planner = of_three();
    let ids = |ids: &[u32]| ids.iter().map(|id| Some(MemberId(*id))).collect::<BTreeSet<_>>();
    planner.rows.set_view(&view(2, vec![active(1)]), true).unwrap().unwrap();
    planner.rows.end_handover();
    assert_eq!(asked_among(&mut planner, vec![active(1)]), ids(&[1, 2, 3]), "the previous table");
    assert_eq!(asked_among(&mut planner, vec![active(1), other_side(2), other_side(3)]), ids(&[2, 3]));
    let alive =
        |plan: &Plan, id: u32| plan.members[usize::from(planner.rows.slot_of(MemberId(id)).0)].liveness;
    assert_eq!(alive(&planner.plan(), 2), Liveness::Alive);
    // After the merge, the previous row table is the one in which member 1 was alone.
    assert_eq!(asked_among(&mut planner, vec![active(1), active(2), active(3)]), ids(&[1]));
}

#[test]
fn joiner_is_never_asked_and_a_smaller_side_only_outside_a_handover() {
    let mut planner = of_three();
    let joiner = member(4, 1, MemberState::Joining, Liveness::Alive);
    assert!(
        asked_among(&mut planner, vec![active(1), active(2), active(3), requesting(joiner, 100)]).is_empty()
    );
    let one = BTreeSet::from([Some(MemberId(4))]);
    assert_eq!(asked_among(&mut planner, vec![active(1), active(2), active(3), other_side(4)]), one);
    // Member 3 is lost, which starts a handover.
    let asked = asked_among(&mut planner, vec![active(1), active(2), other_side(4)]);
    assert_eq!(asked, [1, 2, 3].map(|id| Some(MemberId(id))).into());
    planner.rows.end_handover();
    assert_eq!(asked_among(&mut planner, vec![active(1), active(2), other_side(4)]), one);
}

#[test]
fn new_boot_moves_no_row_but_loses_the_flows() {
    let mut planner = of_three();
    let restarted = member(2, 2, MemberState::Active, Liveness::Alive);
    let change = planner
        .rows
        .set_view(&view(2, vec![active(1), restarted.clone(), active(3)]), true)
        .unwrap()
        .unwrap();
    assert_eq!(change.survivors.without_flows, BTreeSet::from([MemberId(2)]));
    assert_eq!(change.old.table.changed_rows(&change.new.table).count(), 0);
    // Another generation of the same boot is the same member with its state.
    let renewed = MemberView { generation: 9, ..restarted };
    assert!(planner.rows.set_view(&view(2, vec![active(1), renewed, active(3)]), true).unwrap().is_none());
}

/// The ids of a row's previous owners and backups, in rank order.
fn asked_in(plan: &Plan, row: usize) -> Vec<Option<MemberId>> {
    let ranks = plan.previous.as_ref().expect("a handover is in progress")[row].ranks;
    ranks.into_iter().filter(|slot| slot.is_some()).map(|slot| id_at(plan, slot)).collect()
}

#[test]
fn restarted_member_is_not_a_previous_holder_and_others_keep_their_ranks() {
    let back = |boot| {
        let mut planner = of_three();
        let restarted = member(2, boot, MemberState::Joining, Liveness::Alive);
        planner.rows.set_view(&view(2, vec![active(1), restarted, active(3)]), true).unwrap().unwrap();
        planner.plan()
    };
    let (same, rebooted) = (back(1), back(2));
    let mut first = 0;
    for row in 0..same.rows.len() {
        let mut before = asked_in(&same, row);
        assert!(before.contains(&Some(MemberId(2))), "negative control: with its flows it is asked");
        first += usize::from(before[0] == Some(MemberId(2)));
        before.retain(|id| *id != Some(MemberId(2)));
        assert_eq!(asked_in(&rebooted, row), before);
        let [was, is] = [&same, &rebooted].map(|plan| plan.previous.as_ref().unwrap()[row]);
        assert!(was.ranks.iter().zip(is.ranks).all(|(was, is)| *was == is || !is.is_some()));
        assert_eq!(was.name(), is.name());
    }
    assert!(first > 100);
}

#[test]
fn member_that_restarts_drained_is_not_a_previous_holder() {
    let is_asked = |boot| {
        let drained = |boot| MemberView { boot, metadata: Arc::default(), ..active(2) };
        let mut planner = of_three();
        planner.rows.set_view(&view(2, vec![active(1), drained(1), active(3)]), true).unwrap().unwrap();
        let change =
            planner.rows.set_view(&view(3, vec![active(1), drained(boot), active(3)]), true).unwrap();
        assert!(change.is_none(), "the table stays");
        let plan = planner.plan();
        (0..plan.rows.len()).any(|row| asked_in(&plan, row).contains(&Some(MemberId(2))))
    };
    assert!(!is_asked(2));
    assert!(is_asked(1), "negative control: with its flows it is asked");
}

#[test]
fn unknown_flows_go_to_suspects_if_half_of_the_members_are_suspected() {
    let asks = |third| {
        let mut planner = of_three();
        planner.rows.end_handover();
        let of = |id, liveness| member(id, 1, MemberState::Active, liveness);
        planner
            .rows
            .set_view(&view(1, vec![active(1), of(2, Liveness::Suspect), of(3, third)]), true)
            .unwrap();
        planner.plan().previous.is_some()
    };
    assert!(asks(Liveness::Suspect) && !asks(Liveness::Alive));
}

#[test]
fn rejoining_member_counts_as_empty_before_it_is_active() {
    let mut planner = of_three();
    let joining = member(2, 2, MemberState::Joining, Liveness::Alive);
    let change = planner.rows.set_view(&view(2, vec![active(1), joining, active(3)]), true).unwrap().unwrap();
    assert!(change.survivors.live.contains(&MemberId(2)));
    assert!(
        !change.survivors.keeps_state(MemberId(2)),
        "otherwise no member would send its rows to the new backups"
    );
    assert!(change.survivors.keeps_state(MemberId(3)));
}

#[test]
fn last_holder_hands_over_after_a_time_without_ranked_members() {
    let mut planner = of_three();
    planner.rows.set_view(&view(2, vec![active(1)]), true).unwrap().unwrap();
    planner.rows.end_handover();
    let leaving = member(1, 1, MemberState::Leaving, Liveness::Alive);
    let rebooted = |state| member(2, 2, state, Liveness::Alive);
    let none_ranked = view(3, vec![leaving.clone(), rebooted(MemberState::Joining)]);
    assert!(planner.rows.set_view(&none_ranked, true).unwrap().is_none());
    let ours = planner.rows.slot_of(MemberId(1));
    assert!(planner.plan().rows.iter().all(|row| row.owner() == ours), "it still has the flows");

    let one = view(4, vec![leaving, rebooted(MemberState::Active)]);
    let change = planner.rows.set_view(&one, true).unwrap().unwrap();
    let old: Vec<MemberId> = change.old.table.members().iter().map(|member| member.id).collect();
    assert_eq!(old, [MemberId(1)]);
    assert!(change.survivors.keeps_state(MemberId(1)));
    assert!(!change.survivors.keeps_state(MemberId(2)));
}

#[test]
fn member_that_joins_an_unranked_cluster_asks_the_leaving_members() {
    let leaving = || member(1, 1, MemberState::Leaving, Liveness::Alive);
    let ours = |state| member(2, 1, state, Liveness::Alive);
    let mut planner = Planner::new(fixed(2)).unwrap();
    planner.rows.set_view(&view(1, vec![leaving(), ours(MemberState::Joining)]), false).unwrap();
    let change =
        planner.rows.set_view(&view(2, vec![leaving(), ours(MemberState::Active)]), true).unwrap().unwrap();
    assert_eq!(change.old.table.members().len(), 1);
    let asked = asked_in(&planner.plan(), 0);
    assert_eq!(asked[0], Some(MemberId(1)));
    // Negative control: the local member is the leaving one, and never had any flows.
    let mut planner = Planner::new(fixed(2)).unwrap();
    assert!(planner.rows.set_view(&view(1, vec![ours(MemberState::Leaving)]), false).unwrap().is_none());
}

#[test]
fn leaving_member_is_unranked_but_reachable() {
    let mut planner = of_three();
    let leaving = member(2, 1, MemberState::Leaving, Liveness::Alive);
    let change = planner.rows.set_view(&view(2, vec![active(1), leaving, active(3)]), true).unwrap().unwrap();
    assert!(change.survivors.keeps_state(MemberId(2)), "it sends its transfer tables itself");
    let plan = planner.plan();
    let slot = planner.rows.slot_of(MemberId(2));
    assert!(plan.rows.iter().all(|row| !row.ranks.contains(&slot)));
    assert_eq!(plan.members[usize::from(slot.0)].liveness, Liveness::Alive);
}

pub(super) fn service(backends: &[u8]) -> Service {
    Service {
        settings: ServiceSettings {
            address: IpAddr::from([192, 0, 2, 1]),
            port: 80,
            last_port: 80,
            affinity: None,
            allowed_sources: Arc::default(),
            denied_sources: Arc::default(),
            direct_clients: Arc::default(),
            protocol: TCP,
            mss: None,
            idle: Duration::from_secs(900),
            linger: Duration::from_secs(60),
            dormant: Duration::ZERO,
            reset_linger: Duration::from_secs(5),
            half_open: Duration::from_secs(10),
            fragment: false,
            is_stateless: false,
            asks_firewall: false,
            has_picks: false,
            source: None,
            replicate_syn: false,
        },
        previous: None,
        gateway: None,
        interface: None,
        is_on_members: false,
        has_one_active: false,
        retries: 2,
        logs_connections: false,
        fails_fast: false,
        affinity_timeout: None,
        backends: backends
            .iter()
            .map(|last| BackendId::new([10, 0, 1, *last].into(), Method::IpIp, 0))
            .collect(),
    }
}

/// The start of virtual time.
fn start() -> Instant {
    crate::test_epoch()
}

pub(super) fn ranked(service: &Service) -> Vec<RankedBackend> {
    service.backends.iter().map(|&id| RankedBackend { id, weight: 100 }).collect()
}

#[test]
fn draft_changes_nothing_and_its_tables_are_reused() {
    let mut planner = of_three();
    let now = start();
    let (two, three, remote) = (service(&[1, 2]), service(&[1, 2, 3]), service(&[2, 3]));
    planner.set_services(std::slice::from_ref(&two));
    planner.set_usable(0, &ranked(&two), now);
    let before = planner.plan();
    let by_site = [vec![ranked(&three)], vec![ranked(&remote)]];
    let draft = planner.draft(now, Some(std::slice::from_ref(&three)), &by_site[0], &by_site);
    assert!(Arc::ptr_eq(&planner.plan().services[0].slots, &before.services[0].slots));
    assert_eq!(planner.plan().backends, before.backends);
    for ranking in &draft.standby {
        assert!(ranking.compute() > 0);
    }

    planner.set_services(std::slice::from_ref(&three));
    planner.set_usable(0, &ranked(&three), now);
    planner.set_usable_by_site(&by_site, now);
    assert_eq!(planner.plan().backends, draft.plan.backends);
    assert!(!planner.plan().services[0].slots.ranking().is_pending());
    let sites = planner.services.site_rankings();
    assert!(sites.len() == 2 && sites.iter().all(|ranking| !ranking.is_pending()));
    planner.set_usable(0, &ranked(&service(&[1, 3])), now);
    assert!(planner.plan().services[0].slots.ranking().is_pending(), "negative control: not drafted");
}

#[test]
fn all_slots_stay_remapped_until_a_while_after_the_last_undecided_check() {
    let (mut planner, now, two) = (of_three(), start(), service(&[1, 2]));
    let are_all_remapped = |planner: &Planner| {
        planner.plan().services[0].remapped.as_ref().is_some_and(|set| set.uniform() == Some(true))
    };
    planner.set_services(std::slice::from_ref(&two));
    planner.set_usable(0, &ranked(&two), now);
    planner.expire(now + REMAPPED);
    assert!(!are_all_remapped(&planner));

    assert!(planner.remap_all(&two.key(), now + REMAPPED));
    assert!(!planner.remap_all(&two.key(), now + 2 * REMAPPED), "only the time changes");
    assert!(!planner.expire(now + 2 * REMAPPED));
    // The checks decide.
    planner.set_usable(0, &ranked(&service(&[1])), now + 2 * REMAPPED);
    assert!(are_all_remapped(&planner));
    assert!(planner.expire(now + 3 * REMAPPED));
    assert!(planner.plan().services[0].remapped.is_none());
}

#[test]
fn only_changed_slots_are_remapped_and_only_for_a_while() {
    let mut planner = of_three();
    let now = start();
    let two = service(&[1, 2]);
    planner.set_services(std::slice::from_ref(&two));
    planner.set_usable(0, &ranked(&two), now);
    assert!(planner.expire(now + REMAPPED));
    let before = planner.plan().services[0].slots.clone();

    let three = service(&[1, 2, 3]);
    planner.set_services(std::slice::from_ref(&three));
    assert!(planner.slots_that_would_change(&[ranked(&two)]).is_empty());
    planner.set_usable(0, &ranked(&three), now);
    let plan = planner.plan();
    let remapped = plan.services[0].remapped.clone().expect("slots changed");
    let mut changed = 0;
    for (slot, (old, new)) in before.iter().zip(plan.services[0].slots.iter()).enumerate() {
        assert_eq!(old != new, remapped.contains(slot as u16), "slot {slot}");
        changed += usize::from(old != new);
    }
    assert!((18_000..26_000).contains(&changed), "a third of 65,536 moves to the third backend: {changed}");
    assert!(!planner.expire(now + REMAPPED / 2));
    assert!(planner.expire(now + REMAPPED));
    assert!(planner.plan().services[0].remapped.is_none());
}

#[test]
fn slots_from_the_last_contact_apply_while_a_member_is_missing() {
    let begun = start() + Duration::from_secs(100);
    let after = |milliseconds| begun + Duration::from_millis(milliseconds);
    let mut planner = of_three();
    let two = service(&[1, 2]);
    planner.set_services(std::slice::from_ref(&two));
    planner.set_usable(0, &ranked(&two), after(0));
    let before = planner.plan().services[0].slots.clone();
    // The slot table (hash slot to backend) for unknown flows: none besides the current one, `before`, or another.
    let earlier = |planner: &Planner| {
        let earlier = planner.plan().services[0].earlier.clone();
        earlier.map(|slots| if Arc::ptr_eq(&slots, &before) { "before" } else { "others" })
    };
    // A service that has just got its first backends has no earlier slot table.
    planner.note_missing(after(500), true, None);
    assert_eq!(earlier(&planner), None);
    assert!(planner.expire(after(20_000)));

    // Backends change between the last contact and the suspicion, and again afterwards.
    let one = service(&[2]);
    planner.set_usable(0, &ranked(&one), after(99_500));
    assert_eq!(earlier(&planner), None, "no member is missing");
    planner.note_missing(after(100_000), true, None);
    assert_eq!(earlier(&planner), Some("before"));
    planner.set_usable(0, &ranked(&two), after(101_000));
    planner.note_missing(after(104_000), false, None);
    assert_eq!(earlier(&planner), Some("before"), "the same member is still missing");
    let _ = planner.expire(after(113_000));
    assert_eq!(earlier(&planner), Some("before"), "the timer restarts while it is missing");
    // Another member goes missing, which was reachable after the first change.
    planner.note_missing(after(101_500), true, None);
    assert_eq!(earlier(&planner), Some("others"));
    assert!(planner.expire(after(111_500)));
    assert_eq!(earlier(&planner), None);
    // Negative control: the last change was long ago.
    planner.note_missing(after(200_000), true, None);
    assert_eq!(earlier(&planner), None);

    // Backends changed half a second before the suspicion. The missing member has gossiped the new list, or has not.
    for (agreed, expected) in [(Some(after(299_510)), None), (None, Some("others"))] {
        planner.set_usable(0, &ranked(&two), after(290_000));
        assert!(!planner.expire(after(299_000)) || earlier(&planner).is_none());
        planner.set_usable(0, &ranked(&one), after(299_500));
        planner.note_missing(after(300_000), true, agreed);
        assert_eq!(earlier(&planner).map(|_| "others"), expected);
        let _ = planner.expire(after(320_000));
    }
}

#[test]
fn unknown_datagram_never_goes_to_the_formerly_active_server() {
    for (protocol, has_one_active, has_earlier) in [(UDP, true, false), (UDP, false, true), (TCP, true, true)]
    {
        let mut planner = of_three();
        let mut pair = Service { has_one_active, ..service(&[1, 2]) };
        pair.protocol = protocol;
        planner.set_services(&[pair]);
        planner.set_usable(0, &ranked(&service(&[1])), start());
        planner.note_missing(start() + Duration::from_secs(10), true, None);
        planner.set_usable(0, &ranked(&service(&[2])), start() + Duration::from_secs(13));
        assert_eq!(planner.plan().services[0].earlier.is_some(), has_earlier, "{protocol} {has_one_active}");
    }
}

#[test]
fn no_server_is_guessed_while_a_member_with_one_is_suspected() {
    for (name, protocol, is_on_members, suspect, waits) in [
        ("the suspect runs a server", TCP, true, Some(2), true),
        ("the suspect runs none", TCP, true, Some(3), false),
        ("no member is suspected", TCP, true, None, false),
        ("a suspicion leaves a listed backend in use", TCP, false, Some(2), false),
        ("an unknown datagram usually starts a flow", UDP, true, Some(2), false),
    ] {
        let mut planner = of_three();
        let backends = [1, 2].map(|id| BackendId::new(active(id).address.ip(), Method::L2, 0)).into();
        let mut pair = Service { is_on_members, backends, ..service(&[]) };
        pair.protocol = protocol;
        planner.set_services(std::slice::from_ref(&pair));
        planner.set_usable(0, &ranked(&pair), start());
        let liveness = |id| if suspect == Some(id) { Liveness::Suspect } else { Liveness::Alive };
        let members = (1..=3).map(|id| member(id, 1, MemberState::Active, liveness(id)));
        planner.rows.set_view(&view(1, members.collect()), true).unwrap();
        let planned = &planner.plan().services[0];
        assert_eq!(planned.earlier.as_ref().is_some_and(|slots| slots.is_empty()), waits, "{name}");
        assert!(!planned.slots.is_empty(), "{name}: new connections still get a server");
    }
}

/// An active member that owns rows at `site`.
fn member_at(id: u32, site: &str, liveness: Liveness) -> MemberView {
    MemberView {
        metadata: Arc::new(Metadata { weight: 100, site: site.to_owned(), ..Metadata::default() }),
        ..member(id, 1, MemberState::Active, liveness)
    }
}

#[test]
fn flows_of_a_lost_site_use_the_backends_that_it_preferred() {
    let now = start();
    let both = service(&[1, 2]);
    let prefers = |last: u8| vec![ranked(&service(&[last]))];
    let sites = ["a".to_owned(), "b".to_owned()];
    let lost = |protocol: u8, last_of_b: MemberView| {
        let fixed = PlannerSettings { sites: sites.clone().into(), site: "a".to_owned(), ..fixed(1) };
        let mut planner = Planner::new(fixed).unwrap();
        planner.set_services(&[Service {
            settings: ServiceSettings { protocol, ..both.settings.clone() },
            ..both.clone()
        }]);
        planner.set_usable(0, &prefers(1)[0], now);
        planner.set_usable_by_site(&[prefers(1), prefers(1)], now);
        planner.set_usable_by_site(&[prefers(1), prefers(2)], now + Duration::from_secs(5));
        // The lost site misses this change.
        let now = now + Duration::from_secs(10);
        planner.set_usable_by_site(&[prefers(1), prefers(1)], now);
        let _ = planner.expire(now);
        let with = |last| {
            view(1, vec![member_at(1, "a", Liveness::Alive), member_at(2, "b", Liveness::Suspect), last])
        };
        planner.note_missing(now, true, None);
        let was = MemberView { boot: 1, liveness: Liveness::Alive, ..last_of_b.clone() };
        planner.note_lost_site(&with(was), &with(last_of_b));
        planner
    };
    let earlier_of = |planner: &Planner| {
        let plan = planner.plan();
        plan.services[0].earlier.as_ref().map(|slots| plan.backends[slots.get(7).0 as usize].id)
    };
    let earlier = |protocol, last_of_b| earlier_of(&lost(protocol, last_of_b));
    assert_eq!(earlier(TCP, member_at(3, "b", Liveness::Suspect)), Some(both.backends[1]));
    let restarted = MemberView { boot: 2, ..member_at(3, "b", Liveness::Alive) };
    assert_eq!(earlier(TCP, restarted), Some(both.backends[1]));
    let mut drained = member_at(3, "b", Liveness::Alive);
    Arc::make_mut(&mut drained.metadata).weight = 0;
    assert_eq!(earlier(TCP, drained), Some(both.backends[1]), "the remaining member owns no rows");
    assert_eq!(
        earlier(UDP, member_at(3, "b", Liveness::Suspect)),
        None,
        "flows of local clients would start on those backends"
    );
    assert_eq!(
        earlier(TCP, member_at(3, "b", Liveness::Alive)),
        None,
        "negative control: one member is alive"
    );
    for (newly, expected) in [(false, Some(both.backends[1])), (true, None)] {
        let mut planner = lost(TCP, member_at(3, "b", Liveness::Suspect));
        planner.note_missing(now + Duration::from_secs(15), newly, None);
        assert_eq!(earlier_of(&planner), expected, "only the latest loss applies");
    }
}

#[test]
fn unknown_connections_get_no_backend_while_a_remote_site_is_partly_suspected() {
    use Liveness::{Alive, Suspect};
    let both = service(&[1, 2]);
    let prefers = |last: u8| vec![ranked(&service(&[last]))];
    let waits = |protocol: u8, backend_of_b: u8, views: &[[(&str, Liveness); 2]]| {
        let sites = ["a", "b", "c"].map(str::to_owned).into();
        let mut planner = Planner::new(PlannerSettings { sites, site: "a".to_owned(), ..fixed(1) }).unwrap();
        let settings = ServiceSettings { protocol, ..both.settings.clone() };
        planner.set_services(&[Service { settings, ..both.clone() }]);
        planner.set_usable(0, &prefers(1)[0], start());
        planner.set_usable_by_site(&[prefers(1), prefers(backend_of_b), prefers(1)], start());
        for [second, third] in views {
            let members = (1..).zip([("a", Alive), *second, *third]);
            let members = members.map(|(id, (site, liveness))| member_at(id, site, liveness));
            planner.note_suspected_sites(&view(1, members.collect()));
        }
        planner.plan().services[0].earlier.as_ref().is_some_and(|slots| slots.is_empty())
    };
    let partly = [("b", Suspect), ("b", Alive)];
    assert!(waits(TCP, 2, &[partly]));
    assert!(!waits(TCP, 1, &[partly]), "all sites prefer the same backend");
    assert!(!waits(UDP, 2, &[partly]), "an unknown datagram usually starts a flow");
    for (next, reason) in [
        ([("b", Alive), ("b", Alive)], "the suspicion is refuted"),
        ([("b", Suspect), ("b", Suspect)], "the site is lost"),
        ([("b", Suspect), ("c", Alive)], "the site's only owner is suspected"),
        ([("a", Suspect), ("b", Alive)], "the suspected member is at our site"),
    ] {
        assert!(!waits(TCP, 2, &[partly, next]), "{reason}");
    }
}

#[test]
fn backend_indexes_are_stable_across_changes() {
    let mut planner = of_three();
    let now = start();
    let two = service(&[1, 2]);
    planner.set_services(std::slice::from_ref(&two));
    planner.set_usable(0, &ranked(&two), now);
    let foreign = BackendId::new([10, 0, 1, 99].into(), Method::IpIp, 0);
    assert!(planner.register(foreign));
    assert!(!planner.register(foreign));
    let before: Vec<BackendId> = planner.plan().backends.iter().map(|backend| backend.id).collect();
    let other = service(&[3]);
    planner.set_services(std::slice::from_ref(&other));
    planner.set_usable(0, &ranked(&other), now);
    let after: Vec<BackendId> = planner.plan().backends.iter().map(|backend| backend.id).collect();
    assert_eq!(after[..before.len()], before[..]);
    assert_eq!(after.len(), before.len() + 1);
    assert_eq!(planner.destinations().backends.len(), after.len());
}

#[test]
fn index_of_a_removed_backend_is_reused_once_no_flow_uses_it() {
    let mut planner = of_three();
    let now = start();
    let two = service(&[1, 2]);
    planner.set_services(std::slice::from_ref(&two));
    planner.set_usable(0, &ranked(&two), now);
    let left = two.backends[0];
    let position =
        |planner: &Planner, id| planner.plan().backends.iter().position(|backend| backend.id == id);
    let before = position(&planner, left).expect("it has one");
    let other = service(&[2]);
    planner.set_services(std::slice::from_ref(&other));
    planner.set_usable(0, &ranked(&other), now);
    assert!(planner.has_unlisted_backends());
    // A missing member may have used the previous slot table.
    assert_eq!(planner.forget_backends(&HashSet::new()), 0);
    let _ = planner.expire(now + REMAPPED);
    assert_eq!(planner.forget_backends(&HashSet::from([left])), 0, "a flow uses it");
    assert_eq!(planner.forget_backends(&HashSet::new()), 1);
    assert!(!planner.has_unlisted_backends());
    assert_eq!(position(&planner, left), None);
    let next = BackendId::new([10, 0, 1, 99].into(), Method::IpIp, 0);
    assert!(planner.register(next));
    assert_eq!(position(&planner, next), Some(before));
}

#[test]
fn backend_churn_does_not_grow_the_plan() {
    let mut planner = of_three();
    for round in 0..10_u16 {
        let ids = (0..1000_u16).map(|n| {
            let [high, low] = (round * 1000 + n).to_be_bytes();
            BackendId::new([10, 9, high, low].into(), Method::IpIp, 0)
        });
        for id in ids {
            planner.register(id);
        }
        planner.forget_backends(&HashSet::new());
    }
    assert_eq!(planner.plan().backends.len(), 1000);
}

#[test]
fn planned_change_is_sent_once_and_moves_no_row_before_the_switch() {
    let mut planner = of_three();
    let before = planner.plan().rows;
    assert!(planner.rows.set_view(&joining(), true).unwrap().is_none());
    let change = planner.rows.set_pending(&joining()).unwrap().expect("there is something to send");
    let mut joiner = Planner::new(fixed(4)).unwrap();
    joiner.rows.set_view(&joining(), true).unwrap().expect("the table without this member");
    let foreseen = joiner.rows.joined(&joining()).unwrap();
    assert_eq!(
        foreseen.table.members(),
        change.new.table.members(),
        "the table that a joiner preallocates for"
    );
    assert!(change.survivors.without_flows.contains(&MemberId(4)));
    assert!(change.old.table.changed_rows(&change.new.table).count() > 0);
    assert!(Arc::ptr_eq(&planner.plan().rows, &before), "the forwarder's rows are unchanged");
    assert!(planner.rows.set_pending(&joining()).unwrap().is_none(), "it is sent only once");

    let joined = view(2, vec![active(1), active(2), active(3), active(4)]);
    let switch = planner.rows.set_view(&joined, true).unwrap().expect("the table switches");
    assert!(switch.was_planned);
    assert!(planner.rows.set_pending(&joined).unwrap().is_none());
    assert!(planner.rows.pending().is_none());
    assert_eq!(switch.new.table.members(), change.new.table.members());
}

#[test]
fn crash_during_a_planned_change_is_an_unplanned_change() {
    for sent in [false, true] {
        let mut planner = of_three();
        planner.rows.set_view(&joining(), true).unwrap();
        planner.rows.set_pending(&joining()).unwrap().unwrap();
        if sent {
            planner.rows.pending_is_sent();
        }
        let without = |name| {
            let mut view = joining();
            view.members.remove(1);
            View { digest: Digest(name), pending: Some(Digest(name + 1)), ..view }
        };
        let crash = planner.rows.set_view(&without(3), false).unwrap().expect("rows move at once");
        assert!(!crash.was_planned);
        assert_eq!(crash.ahead.is_some(), sent, "only a completed transfer counts as sent");
        let next = planner.rows.set_pending(&without(3)).unwrap().expect("another pending table");
        assert_eq!(next.old.table.members(), crash.new.table.members());
        assert_eq!(next.ahead.is_some(), sent);
    }
}

#[test]
fn cancelled_change_leaves_no_table_behind() {
    let mut planner = of_three();
    planner.rows.set_view(&joining(), true).unwrap();
    planner.rows.set_pending(&joining()).unwrap().unwrap();
    let alone = view(1, vec![active(1), active(2), active(3)]);
    assert!(planner.rows.set_view(&alone, true).unwrap().is_none());
    assert!(planner.rows.set_pending(&alone).unwrap().is_none());
    assert!(planner.rows.pending().is_none());
    assert!(planner.rows.previous().next().is_none());
}

#[test]
fn last_complete_table_is_asked_and_at_most_four_are_kept() {
    let mut planner = of_three();
    let at_rest = planner.rows.current();
    let lose = |planner: &mut Planner, ids: &[u32], complete| {
        planner
            .rows
            .set_view(&view(9, ids.iter().copied().map(active).collect()), complete)
            .unwrap()
            .unwrap();
    };
    lose(&mut planner, &[1, 3], true);
    lose(&mut planner, &[1], false);
    assert!(
        Arc::ptr_eq(&planner.rows.asked().unwrap(), &at_rest),
        "later holders may not have all records yet"
    );
    let newer = planner.rows.current();
    lose(&mut planner, &[1, 2], true);
    assert!(Arc::ptr_eq(&planner.rows.asked().unwrap(), &newer));
    lose(&mut planner, &[1, 2, 3], false);
    lose(&mut planner, &[1, 2, 3, 4], false);
    assert_eq!(planner.rows.previous().count(), 4);
}

/// The ids of each row's previous owner and backup.
fn holders_before(plan: &Plan) -> Vec<[Option<MemberId>; 2]> {
    let rows = plan.previous.as_ref().expect("a handover is in progress");
    rows.iter().map(|row| [id_at(plan, row.ranks[0]), id_at(plan, row.ranks[1])]).collect()
}

/// Connections would break if their packets went to previous owners and backups that have long been gone.
#[test]
fn next_table_is_asked_if_previous_owner_and_backup_are_gone() {
    let mut planner = of_three();
    let see = |planner: &mut Planner, ids: &[u32], complete| {
        planner.rows.set_view(&view(9, ids.iter().copied().map(active).collect()), complete).unwrap();
        holders_before(&planner.plan())
    };
    see(&mut planner, &[1, 2, 3, 4, 5], false);
    planner.rows.end_handover();
    let at_rest = see(&mut planner, &[1, 3, 4, 5], true);
    let asked = see(&mut planner, &[1, 4, 5], false);
    let gone = |holders: &[Option<MemberId>; 2]| {
        holders.iter().all(|id| [2, 3].map(|id| Some(MemberId(id))).contains(id))
    };
    let is_gone = |row: &usize| gone(&at_rest[*row]);
    let (lost, kept): (Vec<usize>, Vec<usize>) = (0..at_rest.len()).partition(is_gone);
    assert!(lost.len() > 10 && kept.len() > 10, "{} {}", lost.len(), kept.len());
    assert!(kept.iter().all(|row| asked[*row] == at_rest[*row]), "a live previous holder is still asked");
    assert!(lost.iter().all(|row| !gone(&asked[*row])), "a live member is asked");
}

/// A returning member's row table is unknown until its metadata arrives, so the guard must last until then.
#[test]
fn lost_members_stay_suspected_until_their_metadata_returns() {
    let mut planner = of_three();
    planner.rows.set_view(&view(2, vec![active(1)]), true).unwrap().unwrap();
    let suspects = |planner: &Planner| {
        let suspect = |member: &PlanMember| member.liveness == Liveness::Suspect;
        planner.plan().members.into_iter().filter(suspect).count()
    };
    assert_eq!(suspects(&planner), 2);
    let back = |known| MemberView { known, admitted: false, ..active(2) };
    planner.rows.set_view(&view(2, vec![active(1), back(false)]), true).unwrap();
    assert_eq!(suspects(&planner), 2);
    planner.rows.set_view(&view(2, vec![active(1), back(true)]), true).unwrap();
    assert_eq!(suspects(&planner), 1);
}

#[test]
fn lost_members_are_asked_by_the_last_complete_table() {
    let asks_the_joiner = |complete| {
        let mut planner = of_three();
        planner.rows.set_view(&view(2, [1, 2, 3, 4].map(active).to_vec()), true).unwrap();
        planner.rows.set_view(&view(3, vec![active(1)]), complete).unwrap();
        holders_before(&planner.plan()).iter().flatten().any(|asked| *asked == Some(MemberId(4)))
    };
    assert_eq!([true, false].map(asks_the_joiner), [true, false]);
}

/// If a leave counted together with an earlier crash, the table from before the crash would be asked instead of the
/// last one, which breaks the leaving member's connections.
#[test]
fn graceful_leave_does_not_count_as_a_loss() {
    let mut planner = of_three();
    let see = |planner: &mut Planner, members: Vec<MemberView>| {
        planner.rows.set_view(&view(9, members), true).unwrap();
        (planner.rows.lost_half(), holders_before(&planner.plan()))
    };
    see(&mut planner, [1, 2, 3, 4].map(active).to_vec());
    planner.rows.end_handover();
    assert!(!see(&mut planner, [1, 2, 3].map(active).to_vec()).0, "one of four was lost");
    let leaving = member(3, 1, MemberState::Leaving, Liveness::Alive);
    let (half, asked) = see(&mut planner, vec![active(1), active(2), leaving]);
    assert!(!half, "and another one leaves");
    let is_asked = |id| asked.iter().flatten().any(|asked| *asked == Some(MemberId(id)));
    assert!(is_asked(3) && !is_asked(4), "according to the table in which the leaver was a holder");
    assert!(see(&mut planner, vec![active(1)]).0, "one of two was lost");
}

#[test]
fn last_owner_is_a_sole_survivor_only_after_a_loss() {
    let leaving = |id| member(id, 1, MemberState::Leaving, Liveness::Alive);
    for (views, expected) in [
        (vec![vec![active(1)]], true),
        (vec![vec![active(1), active(2)]], false),
        (vec![vec![active(1), leaving(2), leaving(3)], vec![active(1)]], false),
    ] {
        let mut planner = of_three();
        for (digest, members) in (2..).zip(&views) {
            planner.rows.set_view(&view(digest, members.clone()), true).unwrap();
        }
        assert_eq!(planner.rows.has_sole_survivor(), expected, "{views:?}");
    }
}
