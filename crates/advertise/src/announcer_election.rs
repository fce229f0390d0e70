//! Elects the member that answers ARP and NDP for a VIP. Members that know the same offers elect the same member.

use std::net::IpAddr;

use phalanx_flow::MemberId;
use phalanx_membership::Digest;

use crate::gateway_groups::Group;
use crate::member_servers::Ranking;
use crate::vip_offer::{Member, octets};

/// Returns the one of `members` that answers for `address`. Each VIP has its own ranking, which spreads VIPs over the
/// members. The addresses of a `group` share one, in which a member that can answer for more of them comes first.
pub(crate) fn elect<'a>(
    address: IpAddr,
    group: Option<&Group>,
    members: impl Iterator<Item = &'a Member> + Clone,
) -> Option<MemberId> {
    let eligible = members.filter(|member| member.eligible);
    let anchor = group.map_or(address, |group| group.anchor);
    let rank = |member: &Member| (score(anchor, member.id), member.id.0);
    let is_old = |member: &Member| member.summary.is_none();
    // Version 0.2 elects by the exception lists. If it wins that election it answers, whatever the others conclude.
    // Otherwise it stays silent, and the others elect among themselves.
    if eligible.clone().any(is_old) {
        let by_exceptions = eligible.clone().filter(|member| member.answers_by_exceptions(address));
        if let Some(old) = by_exceptions.max_by_key(|member| rank(member)).filter(|member| is_old(member)) {
            return Some(old.id);
        }
    }
    let candidates = eligible.filter(|member| !is_old(member) && member.can_answer(address));
    let offered = |member: &Member| group.map(|group| group.offered_by(member.id));
    let routes_replies =
        |member: &Member| group.and(member.offer.as_ref()).map(|offer| !offer.lacks_default_route);
    // A member that has the VIP without `backends = "members"` may be too old to read claims.
    let all_claim =
        candidates.clone().all(|member| member.offer.is_none() || member.claim(address).is_some());
    let ranking = Ranking::among(candidates.clone().filter_map(|member| member.claim(address)));
    let claim = |member: &Member| {
        member.claim(address).filter(|_| all_claim && group.is_none()).map(|claim| ranking.key(claim))
    };
    candidates
        .max_by_key(|member| {
            (offered(member), routes_replies(member), !member.is_drained(), claim(member), rank(member))
        })
        .map(|member| member.id)
}

fn score(address: IpAddr, member: MemberId) -> u64 {
    Digest::of(&[octets(address), member.0.to_be_bytes().to_vec()].concat()).0
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Offer;
    use crate::vip_offer::tests::{address, member, offer};

    const VIPS: u16 = 256;

    fn able(id: u32) -> Member {
        member(id, offer(VIPS, |_| true))
    }

    fn drained(id: u32) -> Member {
        member(id, Offer { drained: true, ..offer(VIPS, |_| true) })
    }

    /// Returns the member as version 0.2 publishes or sees it.
    fn old(member: &Member) -> Member {
        Member { summary: None, offer: None, ..member.clone() }
    }

    fn winners(members: &[Member]) -> Vec<Option<u32>> {
        (0..VIPS).map(|number| elect(address(number), None, members.iter()).map(|id| id.0)).collect()
    }

    #[test]
    fn vips_are_spread_and_only_those_of_a_removed_member_move() {
        let three = winners(&[able(1), able(2), able(3)]);
        let two = winners(&[able(1), able(3)]);
        assert!(three.iter().zip(&two).all(|(before, after)| *before == Some(2) || before == after));
        for id in 1..=3 {
            assert!(three.iter().filter(|winner| **winner == Some(id)).count() > 50);
        }
    }

    #[test]
    fn winners_are_those_of_the_previous_release() {
        let winners = winners(&[able(1), able(2), able(3)]);
        let winners: Vec<u8> = winners.into_iter().flatten().take(32).map(|id| id as u8).collect();
        phalanx_testkit::released::assert_same(crate::vip_offer::tests::RELEASED, "winners", &winners);
    }

    #[test]
    fn ineligible_member_is_never_elected() {
        let suspected = Member { eligible: false, ..able(1) };
        assert_eq!(winners(std::slice::from_ref(&suspected)), [None; VIPS as usize]);
        assert_eq!(winners(&[suspected, able(2)]), [Some(2); VIPS as usize]);
    }

    #[test]
    fn any_number_of_vips_can_be_excluded() {
        let members = [
            member(1, offer(2048, |number| number % 2 == 0)),
            member(2, offer(2048, |number| number % 2 == 1)),
        ];
        for number in 0..2048 {
            assert_eq!(
                elect(address(number), None, members.iter()),
                Some(MemberId(1 + u32::from(number % 2)))
            );
        }
    }

    #[test]
    fn drained_member_is_the_last_resort() {
        assert_eq!(winners(&[drained(1), able(2)]), [Some(2); VIPS as usize]);
        assert_eq!(winners(&[drained(1), old(&able(2))]), [Some(2); VIPS as usize]);
        assert_eq!(
            winners(&[drained(1), member(2, offer(VIPS, |number| number > 0))])[..2],
            [Some(1), Some(2)]
        );
    }

    #[test]
    fn exactly_one_member_answers_beside_version_0_2() {
        let kinds = |id| {
            [able(id), drained(id), member(id, offer(VIPS, |n| n > 5)), member(id, offer(VIPS, |n| n > 99))]
        };
        for (one, two) in kinds(1).iter().flat_map(|one| kinds(2).map(|two| (one.clone(), two))) {
            let members = [one, two, old(&able(3))];
            let by_old = winners(&members.each_ref().map(old));
            for ((new, old), number) in winners(&members).into_iter().zip(by_old).zip(0..) {
                assert_eq!(new == Some(3), old == Some(3), "both versions agree on whether member 3 answers");
                assert!(members[new.expect("a winner") as usize - 1].can_answer(address(number)));
            }
        }
        assert_eq!(
            winners(&[able(1), able(2)]),
            winners(&[old(&able(1)), old(&able(2))]),
            "an upgrade moves no VIP"
        );
    }
}
