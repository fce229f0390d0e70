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
    let candidates = eligible.filter(|member| member.can_answer(address));
    let offered = |member: &Member| group.map(|group| group.offered_by(member.id));
    let routes_replies =
        |member: &Member| group.and(member.offer.as_ref()).map(|offer| !offer.lacks_default_route);
    // A member that has the VIP without `backends = "members"` has no claim to compare.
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
        assert_eq!(
            winners(&[drained(1), member(2, offer(VIPS, |number| number > 0))])[..2],
            [Some(1), Some(2)]
        );
    }
}
