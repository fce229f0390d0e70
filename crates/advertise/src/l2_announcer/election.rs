//! Elects the member that answers ARP and NDP for each VIP. Members with the same view elect the same member.

use std::net::IpAddr;

use phalanx_flow::MemberId;
use phalanx_flow::member::Liveness;
use phalanx_membership::{Digest, View};

/// The eligible members, each with the [hashes](vip_hash) of the VIPs that it cannot answer for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Candidates(Vec<(MemberId, Vec<u32>)>);

impl Candidates {
    /// Selects the members of a view that are active, are not suspected, and have an offer.
    pub fn of(view: &View) -> Self {
        let eligible =
            view.members.iter().filter(|member| member.is_in_force() && member.liveness == Liveness::Alive);
        Self(eligible.filter_map(|member| Some((member.id, member.metadata.answers.clone()?))).collect())
    }

    /// Returns the member that answers for `address`. Each VIP has its own ranking, which spreads VIPs over the members.
    pub fn elected(&self, address: IpAddr) -> Option<MemberId> {
        let vip_hash = vip_hash(address);
        let eligible = self.0.iter().filter(|(_, exceptions)| !exceptions.contains(&vip_hash));
        eligible.map(|(id, _)| *id).max_by_key(|id| (score(address, *id), id.0))
    }

    /// Returns true if there is a candidate that was not in `before`.
    pub(super) fn has_newcomers(&self, before: &Self) -> bool {
        self.0.iter().any(|(id, _)| before.0.iter().all(|(known, _)| known != id))
    }
}

/// Hashes a VIP to 32 bits, because the gossiped exception list ([`phalanx_membership::Metadata::answers`]) has little
/// space.
pub(super) fn vip_hash(address: IpAddr) -> u32 {
    Digest::of(&bytes(address)).0 as u32
}

fn score(address: IpAddr, member: MemberId) -> u64 {
    Digest::of(&[bytes(address), member.0.to_be_bytes().to_vec()].concat()).0
}

fn bytes(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use phalanx_membership::{MemberState, MemberView, Metadata};

    use super::*;

    fn member(id: u32) -> MemberView {
        MemberView {
            id: MemberId(id),
            address: ([10, 0, 0, 1], 7946).into(),
            boot: 1,
            generation: 0,
            state: MemberState::Active,
            metadata: Arc::new(Metadata { answers: Some(vec![]), ..Metadata::default() }),
            serial: 1,
            change_request: None,
            admitted: true,
            done: Digest(0),
            known: true,
            view_digest: Digest(0),
            liveness: Liveness::Alive,
            suspected: false,
            echo_failing: false,
        }
    }

    fn candidates(members: Vec<MemberView>) -> Candidates {
        Candidates::of(&View { members, ..View::default() })
    }

    fn address(last: u8) -> IpAddr {
        IpAddr::from([192, 0, 2, last])
    }

    #[test]
    fn vips_are_spread_and_only_those_of_a_removed_member_move() {
        let three = candidates(vec![member(1), member(2), member(3)]);
        let two = candidates(vec![member(1), member(3)]);
        let mut shares = [0; 4];
        for address in (0..=255).map(address) {
            let elected = three.elected(address).unwrap();
            shares[elected.0 as usize] += 1;
            if elected != MemberId(2) {
                assert_eq!(two.elected(address), Some(elected));
            }
        }
        assert!(shares[1..].iter().all(|share| *share > 50), "{shares:?}");
    }

    #[test]
    fn ineligible_member_is_never_elected() {
        let unwilling = Arc::new(Metadata::default());
        for changed in [
            MemberView { liveness: Liveness::Suspect, ..member(1) },
            MemberView { state: MemberState::Leaving, ..member(1) },
            MemberView { state: MemberState::Joining, ..member(1) },
            MemberView { admitted: false, ..member(1) },
            MemberView { metadata: unwilling, ..member(1) },
        ] {
            assert_eq!(candidates(vec![changed.clone()]).elected(address(1)), None, "{changed:?}");
            let both = candidates(vec![changed, member(2)]);
            assert!((0..=255).map(address).all(|address| both.elected(address) == Some(MemberId(2))));
        }
        assert_eq!(candidates(vec![member(1)]).elected(address(1)), Some(MemberId(1)));
    }

    #[test]
    fn exception_excludes_only_its_vip() {
        let except = Arc::new(Metadata { answers: Some(vec![vip_hash(address(1))]), ..Metadata::default() });
        let one = candidates(vec![MemberView { metadata: except, ..member(1) }]);
        assert_eq!((one.elected(address(1)), one.elected(address(2))), (None, Some(MemberId(1))));
    }

    #[test]
    fn only_added_members_are_newcomers() {
        let (one, two) = (candidates(vec![member(1)]), candidates(vec![member(1), member(2)]));
        assert!(two.has_newcomers(&one) && !one.has_newcomers(&two) && !two.has_newcomers(&two));
    }
}
