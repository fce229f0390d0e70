//! The faults of the WAN, and the problems that they may cause.

use std::time::Duration;

use phalanx_integration::wan::network::{CUT, SOUND};
use phalanx_integration::wan::{Recipe, Sites};
use phalanx_lab::wan::Quality;

/// The site that loses members. It has two in each recipe.
const SECOND: usize = 1;

/// Unless it says otherwise, a fault affects all links of the last site.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Cut,
    /// The site receives, but what it sends is lost.
    OneWayCut,
    /// Only the link between the first site and the third is cut.
    OneLinkCut,
    /// Of 5 %, in each direction.
    Loss,
    /// A round trip of 300 ms.
    Delay,
    /// The links are down for 3 s of every 5.
    Flapping,
    /// Packets of more than 1,000 bytes are lost, without an ICMP error.
    BlackHole,
    /// The second site is cut off, and one of its members loses power.
    CrashInCut,
    /// The second site is cut off, and all its members lose power and start again.
    ColdStartInCut,
}

pub(super) const FAULTS: [Fault; 9] = [
    Fault::Loss,
    Fault::Delay,
    Fault::Cut,
    Fault::OneWayCut,
    Fault::OneLinkCut,
    Fault::Flapping,
    Fault::BlackHole,
    Fault::CrashInCut,
    Fault::ColdStartInCut,
];

/// What members report about the hosts of a site that they do not reach.
const OF_A_CUT: &[&str] = &["backend_unhealthy", "member_down", "site_unreachable"];

impl Fault {
    pub(super) fn applies(self, recipe: Recipe) -> bool {
        self != Self::OneLinkCut || recipe.sizes.len() > 2
    }

    /// Returns true if members of this site fail, which its clients may notice.
    pub(super) const fn stops_members_of(self, site: usize) -> bool {
        site == SECOND && matches!(self, Self::CrashInCut | Self::ColdStartInCut)
    }

    /// The problem that must be reported.
    pub(super) const fn cause(self) -> Option<&'static str> {
        match self {
            Self::Cut | Self::OneWayCut | Self::CrashInCut | Self::ColdStartInCut => Some("site_unreachable"),
            _ => None,
        }
    }

    /// Returns true if a problem is true during the fault.
    pub(super) fn explains(self, code: &str) -> bool {
        match self {
            Self::Delay => false,
            Self::Loss => code == "backend_unhealthy",
            Self::BlackHole => ["path_mtu_black_hole", "transfer_port_blocked"].contains(&code),
            // No member advertises the site's VIP until the first has started.
            Self::ColdStartInCut if ["seed_silent", "vip_not_advertised"].contains(&code) => true,
            _ => OF_A_CUT.contains(&code),
        }
    }

    /// Does what is due in this second of the fault.
    pub(super) fn advance(self, sites: &mut Sites, second: u32) {
        let last = sites.recipe.sizes.len() - 1;
        let network = &sites.network;
        let cut_if = |is_cut| if is_cut { CUT } else { SOUND };
        match (self, second) {
            (Self::Cut, 0) => network.set_links(last, CUT),
            (Self::OneWayCut, 0) => network.wan.set_qualities(|from, _| cut_if(from == last)),
            (Self::OneLinkCut, 0) => network.wan.set_qualities(|from, to| cut_if(from.abs_diff(to) == 2)),
            (Self::Loss, 0) => network.set_links(last, Quality { loss: 5, ..SOUND }),
            (Self::Delay, 0) => {
                network.set_links(last, Quality { delay: Duration::from_millis(150), ..SOUND })
            }
            (Self::Flapping, _) => network.set_links(last, cut_if(second % 5 < 3)),
            (Self::BlackHole, 0) => network.set_links(last, Quality { largest: 1000, ..SOUND }),
            (Self::CrashInCut | Self::ColdStartInCut, 0) => network.set_links(SECOND, CUT),
            (Self::CrashInCut, 3) => sites.power_off(crashing_member(sites)),
            (Self::ColdStartInCut, 3) => sites.cold_start(SECOND),
            _ => {}
        }
    }

    pub(super) fn repair(self, sites: &mut Sites) {
        sites.network.wan.set_qualities(|_, _| SOUND);
        if self == Self::CrashInCut {
            sites.power_on(crashing_member(sites));
        }
    }
}

fn crashing_member(sites: &Sites) -> u32 {
    sites.network.members_at(SECOND).last().unwrap().id
}
