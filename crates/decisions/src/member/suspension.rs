//! Decides which services a member leaves out, so that its start takes no VIP from the load balancer that has replaced it.
//!
//! A *suspension* names what is left out: one VIP, or all services of a site or member that has *retired* with `leave --reset`.
//! It only keeps a member from starting to serve. It may be stale, or come from the other side of a partition,
//! so it never stops a member that serves, and it ends where one does.

use std::collections::BTreeSet;
use std::net::IpAddr;

use phalanx_control::overrides::{Suspended, Suspension};
use phalanx_flow::MemberId;
use phalanx_membership::{MemberView, View};

/// Returns what member `local` leaves out. `set` has its site's suspensions, and `assigned` the addresses that another
/// program has on its interfaces. A member that serves passes what it leaves out now as `while_serving`.
pub fn suspended(
    local: MemberId,
    set: &[Suspension],
    assigned: &BTreeSet<IpAddr>,
    while_serving: Option<&Suspended>,
) -> Suspended {
    let is_retired = set.contains(&Suspension::Site) || set.contains(&Suspension::Member(local.0));
    let mut vips = assigned.clone();
    for suspension in set {
        if let Suspension::Vip(vip) = suspension {
            vips.insert(*vip);
        }
    }
    // A member that serves may only leave out less than it does now.
    match while_serving {
        None => Suspended { is_retired, vips },
        Some(current) => {
            Suspended { is_retired: is_retired && current.is_retired, vips: &vips & &current.vips }
        }
    }
}

/// Returns the suspensions in `set` that are void, because a member of `view` serves all services of `site`, whose digest
/// is `digest`. One member's retirement is never void.
pub fn void(set: &[Suspension], view: &View, site: &str, digest: u64) -> Vec<Suspension> {
    let serving =
        || view.members.iter().filter(|member| owns_flows(member) && member.metadata.backends.0 == digest);
    let is_void = |suspension: &Suspension| match suspension {
        Suspension::Site => serving().any(|member| member.metadata.site == site),
        Suspension::Member(_) => false,
        // A member with this digest serves the VIP. It shares its rows with the whole view, whatever their sites, so no
        // member may leave that VIP out.
        Suspension::Vip(_) => serving().next().is_some(),
    };
    set.iter().copied().filter(is_void).collect()
}

/// Returns a peer to which a retired member leaves its flows: one whose services do not have the retired member's `digest`.
pub fn serving_peer(view: &View, local: MemberId, digest: u64) -> Option<&MemberView> {
    let mut peers = view.members.iter().filter(|member| member.id != local);
    peers.find(|member| owns_flows(member) && member.metadata.backends.0 != digest)
}

/// Returns the suspensions that member `local` of `site` sets when it retires.
pub fn of_retirement(view: &View, local: MemberId, site: &str) -> Vec<Suspension> {
    let is_last = !view.members.iter().any(|member| member.id != local && member.metadata.site == site);
    if is_last {
        vec![Suspension::Member(local.0), Suspension::Site]
    } else {
        vec![Suspension::Member(local.0)]
    }
}

/// Returns the suspensions in `set` that an `apply` of services on `vips` ends. A trial on a spare VIP must not take
/// the others from their program.
pub fn ended_by_apply(set: &[Suspension], vips: &BTreeSet<IpAddr>) -> Vec<Suspension> {
    let ends = |suspension: &Suspension| match suspension {
        Suspension::Site | Suspension::Member(_) => true,
        Suspension::Vip(vip) => vips.contains(vip),
    };
    set.iter().copied().filter(ends).collect()
}

fn owns_flows(member: &MemberView) -> bool {
    member.is_in_force() && member.metadata.weight > 0
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use phalanx_membership::{Digest, MemberState, Metadata};

    use super::*;

    const LOCAL: MemberId = MemberId(1);
    const VIP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 1, 100));
    const ALL: [Suspension; 3] = [Suspension::Site, Suspension::Member(1), Suspension::Vip(VIP)];

    /// The digests of all services, and of none.
    const FULL: u64 = 7;
    const EMPTY: u64 = 0;

    /// A view with only member 2.
    fn with_peer(site: &str, state: MemberState, weight: u32, digest: u64) -> View {
        let metadata =
            Metadata { site: site.to_owned(), weight, backends: Digest(digest), ..Metadata::default() };
        let peer =
            MemberView { state, metadata: Arc::new(metadata), ..phalanx_testkit::members::member((2, '.')) };
        View { members: vec![peer], ..View::default() }
    }

    #[test]
    fn suspension_keeps_a_member_from_starting_but_never_stops_one() {
        let nothing = Suspended::default();
        let retired = Suspended { is_retired: true, ..Suspended::default() };
        let one_vip = Suspended { is_retired: false, vips: [VIP].into() };
        for (case, set, assigned, while_serving, expected) in [
            ("nothing is set", &[][..], &[][..], None, &nothing),
            ("its site has retired", &[Suspension::Site], &[], None, &retired),
            ("it has retired", &[Suspension::Member(1)], &[], None, &retired),
            ("a peer has retired", &[Suspension::Member(2)], &[], None, &nothing),
            ("a peer has found the VIP", &[Suspension::Vip(VIP)], &[], None, &one_vip),
            ("it has found the VIP", &[], &[VIP], None, &one_vip),
            ("it serves everything", &ALL, &[], Some(&nothing), &nothing),
            ("it serves the other VIPs", &ALL, &[], Some(&one_vip), &one_vip),
            ("the VIP's suspension is lifted", &[], &[], Some(&one_vip), &nothing),
        ] {
            let assigned = assigned.iter().copied().collect();
            assert_eq!(&suspended(LOCAL, set, &assigned, while_serving), expected, "{case}");
        }
    }

    #[test]
    fn only_a_member_that_serves_everything_voids_a_suspension() {
        use MemberState::{Active, Joining, Leaving};
        for (case, view, expected) in [
            (
                "a peer serves",
                with_peer("a", Active, 100, FULL),
                &[Suspension::Site, Suspension::Vip(VIP)][..],
            ),
            ("another site serves", with_peer("b", Active, 100, FULL), &[Suspension::Vip(VIP)]),
            ("the peer is suspended too", with_peer("a", Active, 100, EMPTY), &[]),
            ("the peer is starting too", with_peer("a", Joining, 100, FULL), &[]),
            ("the peer is leaving", with_peer("a", Leaving, 100, FULL), &[]),
            ("a retired peer repeats another's digest", with_peer("a", Active, 0, FULL), &[]),
        ] {
            assert_eq!(void(&ALL, &view, "a", FULL), expected, "{case}");
        }
    }

    #[test]
    fn retired_member_gives_up_its_flows_only_to_a_peer_with_services() {
        for (digest, expected) in [(FULL, true), (EMPTY, false)] {
            let view = with_peer("a", MemberState::Active, 100, digest);
            assert_eq!(serving_peer(&view, LOCAL, EMPTY).is_some(), expected);
        }
    }

    #[test]
    fn only_the_last_member_of_a_site_retires_it() {
        let view = with_peer("a", MemberState::Active, 100, FULL);
        assert_eq!(of_retirement(&view, LOCAL, "a"), [Suspension::Member(1)]);
        assert_eq!(of_retirement(&view, LOCAL, "b"), [Suspension::Member(1), Suspension::Site]);
    }

    #[test]
    fn apply_ends_retirements_but_only_the_suspension_of_its_own_vips() {
        assert_eq!(ended_by_apply(&ALL, &BTreeSet::new()), ALL[..2]);
        assert_eq!(ended_by_apply(&ALL, &[VIP].into()), ALL);
    }
}
