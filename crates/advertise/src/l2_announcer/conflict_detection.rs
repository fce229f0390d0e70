//! Reports other hosts that claim a VIP (RFC 5227 §2.4), with the likely cause and its remedy.
//!
//! Members also claim each other's VIPs for a moment whenever one moves. So a member's claim counts only if it is
//! repeated, and an announcement only if this member still holds the VIP some time later.
//! Members that see each other are not partitioned, however often a lossy link makes one take the other's VIP.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use phalanx_config::AddressRole;
use phalanx_flow::MemberId;
use phalanx_linux::Mac;
use phalanx_status::named;

use super::packets::ClaimKind;

/// The longest time for which two members both claim a VIP while it moves from one to the other.
const HANDOVER: Duration = Duration::from_secs(3);
/// A member that has not claimed a VIP for this long has stopped. Two holders defend it more often.
const MEMBER_EXPIRY: Duration = Duration::from_secs(25);
/// How long a VIP claim by a host that is not a member is remembered. It spans two probes.
const HOST_EXPIRY: Duration = Duration::from_secs(70);
/// The most claims remembered, because any host can send them. Four hosts may claim each of 2,048 VIPs.
const MAX_CLAIMS: usize = 8192;
/// The maximum number of hosts that are reported at a time for claiming a VIP.
const MAX_REPORTED: usize = 16;

/// What is known about the host with a MAC address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Claimant {
    Member(MemberId),
    /// Any other host that claims a VIP, with that host's own address if it is known.
    Host(Option<IpAddr>),
}

/// A host that claims a VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Conflict {
    /// The lowest of the VIPs that the conflicting host claims.
    pub(super) vip: IpAddr,
    pub(super) mac: Mac,
    pub(super) claimant: Claimant,
    pub(super) kind: ClaimKind,
}

/// Collects other hosts' ARP and NDP claims to the VIPs.
#[derive(Debug, Default)]
pub(super) struct ConflictDetector {
    claims: BTreeMap<(IpAddr, Mac), Claims>,
    /// When each held VIP was acquired.
    acquired: BTreeMap<IpAddr, Instant>,
}

/// One host's ARP or NDP claims to one VIP.
#[derive(Clone, Copy, Debug)]
struct Claims {
    first: Instant,
    last: Instant,
    /// The kind that says most about the cause.
    kind: ClaimKind,
    has_announced: bool,
    /// The member whose hello frames came from the claiming host's MAC address.
    member: Option<MemberId>,
}

impl ConflictDetector {
    /// Records that this member acquired or released `vip`.
    pub(super) fn handle_assignment(&mut self, now: Instant, vip: IpAddr, is_held: bool) {
        if is_held {
            self.acquired.insert(vip, now);
        } else {
            self.acquired.remove(&vip);
            let keys: Vec<_> = self.claims_to(vip).collect();
            for key in keys {
                self.claims.remove(&key);
            }
        }
    }

    /// Records a claim. `member` is the member that sends hellos from `mac`.
    pub(super) fn handle_claim(
        &mut self,
        now: Instant,
        vip: IpAddr,
        mac: Mac,
        kind: ClaimKind,
        member: Option<MemberId>,
    ) {
        // A member never sends a request from a VIP, so that is a conflict whoever holds the VIP.
        let is_conflict =
            kind == ClaimKind::Request || self.acquired.get(&vip).is_some_and(|at| now >= *at + HANDOVER);
        if is_conflict && (self.claims.len() < MAX_CLAIMS || self.claims.contains_key(&(vip, mac))) {
            let new = Claims { first: now, last: now, kind, has_announced: false, member };
            let claims = self.claims.entry((vip, mac)).or_insert(new);
            if claims.last < claims.first {
                // All earlier claims are excused, so this one repeats none.
                claims.first = now;
            }
            claims.last = now;
            claims.kind = claims.kind.max(kind);
            claims.has_announced |= kind == ClaimKind::Announcement;
            claims.member = member.or(claims.member);
        }
    }

    /// Attributes the claims from `mac` to the member whose hellos have begun to come from there. A member that resumes
    /// after a pause answers its queued requests before it sends a hello.
    pub(super) fn handle_new_member(&mut self, mac: Mac, member: MemberId) {
        for (_, claims) in self.claims.iter_mut().filter(|((_, from), _)| *from == mac) {
            claims.member = Some(member);
        }
    }

    /// Discounts the announcements so far of the members that `is_responsive` selects.
    pub(super) fn excuse_members(&mut self, now: Instant, is_responsive: impl Fn(MemberId) -> bool) {
        for claims in self.claims.values_mut() {
            if claims.has_announced && claims.member.is_some_and(&is_responsive) {
                claims.first = now;
            }
        }
    }

    /// Returns true if another host has recently claimed `vip`.
    pub(super) fn is_contested(&self, vip: IpAddr) -> bool {
        self.claims_to(vip).next().is_some()
    }

    /// Returns true if there are no recent claims.
    pub(super) fn is_empty(&self) -> bool {
        self.claims.is_empty()
    }

    /// Forgets old claims, and returns one conflict per host. `identify` looks up a host that sends no hellos.
    pub(super) fn poll_conflicts(
        &mut self,
        now: Instant,
        identify: impl Fn(Mac) -> Claimant,
    ) -> Vec<Conflict> {
        let mut conflicts = BTreeMap::new();
        self.claims.retain(|&(vip, mac), claims| {
            let claimant = claims.member.map_or_else(|| identify(mac), Claimant::Member);
            let kind = match (claimant, claims.kind) {
                (Claimant::Member(_), ClaimKind::Reply) if claims.has_announced => ClaimKind::Announcement,
                (_, kind) => kind,
            };
            let is_repeated = claims.last >= claims.first + HANDOVER;
            let (is_certain, expiry) = match (claimant, kind) {
                (_, ClaimKind::Request) | (Claimant::Host(_), ClaimKind::Reply) => (true, HOST_EXPIRY),
                (Claimant::Host(_), ClaimKind::Announcement) => (now >= claims.first + HANDOVER, HOST_EXPIRY),
                // A member that holds the VIP would soon announce it. Otherwise it is its kernel that replies.
                (Claimant::Member(_), ClaimKind::Reply) => {
                    (is_repeated && now >= claims.first + MEMBER_EXPIRY, HOST_EXPIRY)
                }
                (Claimant::Member(_), ClaimKind::Announcement) => (is_repeated, MEMBER_EXPIRY),
            };
            let is_recent = now < claims.last + expiry;
            if is_recent && is_certain && conflicts.len() < MAX_REPORTED {
                conflicts.entry(mac).or_insert(Conflict { vip, mac, claimant, kind });
            }
            is_recent
        });
        conflicts.into_values().collect()
    }

    fn claims_to(&self, vip: IpAddr) -> impl Iterator<Item = (IpAddr, Mac)> {
        self.claims.range((vip, Mac([0; 6]))..=(vip, Mac([0xff; 6]))).map(|(key, _)| *key)
    }
}

impl Conflict {
    pub(super) const fn code(&self) -> phalanx_status::Code {
        match (self.claimant, self.kind) {
            (Claimant::Member(_), ClaimKind::Announcement) => phalanx_status::Code::SplitBrain,
            _ => phalanx_status::Code::VipConflict,
        }
    }

    /// Returns a fixed summary, and a sentence with the cause and the remedy.
    pub(super) fn describe(&self, role: AddressRole) -> (&'static str, String) {
        let Self { vip, mac, claimant, kind } = *self;
        let host = match claimant {
            Claimant::Member(member) => {
                format!("member {member} with MAC address {mac}", member = named(member))
            }
            Claimant::Host(Some(address)) => format!("host {address} with MAC address {mac}"),
            Claimant::Host(None) => format!("another host with MAC address {mac}"),
        };
        let name = role.name(vip);
        match (claimant, kind, vip) {
            (Claimant::Member(_), ClaimKind::Announcement, _) => (
                "another member advertises the same VIP",
                format!(
                    "{host} also advertises {name}, so the members are partitioned (split brain); check that gossip \
                     and hand-offs pass between them in both directions, and that they have the same cluster key"
                ),
            ),
            _ if let AddressRole::Source(prefix) = role => (
                "another host claims a source address",
                format!(
                    "{host} claims {vip} of source prefix {prefix}, so that host loses its traffic, and connections from \
                     that address may fail; give the service a prefix of spare addresses, or the host another address"
                ),
            ),
            _ if role == AddressRole::Gateway => (
                "another host claims a gateway",
                format!(
                    "{host} claims the gateway {vip}, so replies from NAT backends may not be translated; remove the \
                     address from that host, or stop the load balancer that advertises it there"
                ),
            ),
            (_, ClaimKind::Request, IpAddr::V4(_)) => (
                "another host claims a VIP",
                format!(
                    "{host} sends ARP requests from {vip}, so clients may bypass the load balancer; if that host is a \
                     DSR backend, set net.ipv4.conf.all.arp_announce = 2 on it, or run `phalanx backend-setup` there; \
                     otherwise remove the address"
                ),
            ),
            (_, ClaimKind::Reply, IpAddr::V4(_)) => (
                "another host answers ARP for a VIP",
                format!(
                    "{host} answers ARP for {vip}, so clients may bypass the load balancer; if that host is a DSR \
                     backend, keep the VIP on lo and set net.ipv4.conf.all.arp_ignore = 1 on it (with kube-proxy's IPVS mode, \
                     strictARP); otherwise remove the address"
                ),
            ),
            _ => (
                "another host claims a VIP",
                format!(
                    "{host} claims {vip}, so clients may bypass the load balancer; remove the address from that \
                     host's LAN interface (a DSR backend keeps it on lo), or stop the load balancer that advertises it there"
                ),
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
    const MAC: Mac = Mac([2, 0, 0, 0, 0, 0xab]);
    const PEER: MemberId = MemberId(2);

    fn holder() -> (ConflictDetector, Instant) {
        let (mut detector, now) = (ConflictDetector::default(), Instant::now());
        detector.handle_assignment(now, VIP, true);
        (detector, now + HANDOVER)
    }

    fn warnings(detector: &mut ConflictDetector, now: Instant) -> String {
        detector
            .poll_conflicts(now, |_| Claimant::Host(None))
            .iter()
            .map(|it| it.describe(AddressRole::Vip).1)
            .collect()
    }

    #[test]
    fn host_is_named_with_the_remedy_until_it_stops() {
        for (kind, remedy) in [
            (ClaimKind::Request, "arp_announce = 2"),
            (ClaimKind::Reply, "arp_ignore = 1"),
            (ClaimKind::Announcement, "remove the address"),
        ] {
            let (mut detector, now) = holder();
            detector.handle_claim(now, VIP, MAC, kind, None);
            let text = warnings(&mut detector, now + HANDOVER);
            assert!(text.contains("02:00:00:00:00:ab") && text.contains(remedy), "{text}");
            assert!(detector.is_contested(VIP) && !detector.is_contested([192, 0, 2, 2].into()));
            assert_eq!(warnings(&mut detector, now + HOST_EXPIRY), "");
            assert!(detector.is_empty());
        }
    }

    #[test]
    fn host_in_a_source_prefix_is_not_taken_for_a_backend() {
        let source = AddressRole::Source("192.0.2.0/29".parse().unwrap());
        for kind in [ClaimKind::Request, ClaimKind::Reply, ClaimKind::Announcement] {
            let (_, text) =
                Conflict { vip: VIP, mac: MAC, claimant: Claimant::Host(None), kind }.describe(source);
            assert!(text.contains("source prefix 192.0.2.0/29") && !text.contains("backend"), "{text}");
        }
    }

    #[test]
    fn only_repeated_claims_of_a_member_are_a_partition() {
        // The member is known by its hellos, or by its address if it sends none.
        for (member, identity) in [(Some(PEER), Claimant::Host(None)), (None, Claimant::Member(PEER))] {
            let (mut detector, now) = holder();
            detector.handle_claim(now, VIP, MAC, ClaimKind::Announcement, member);
            let now = now + HANDOVER;
            assert_eq!(detector.poll_conflicts(now, |_| identity), []);
            detector.handle_claim(now, VIP, MAC, ClaimKind::Announcement, member);
            let (_, text) = detector.poll_conflicts(now, |_| identity)[0].describe(AddressRole::Vip);
            assert!(text.starts_with("member 2 ") && text.contains("partitioned"), "{text}");
            assert_eq!(detector.poll_conflicts(now + MEMBER_EXPIRY, |_| identity), []);
        }
    }

    #[test]
    fn excused_claim_does_not_make_the_next_one_a_repetition() {
        let (mut detector, now) = holder();
        detector.handle_claim(now, VIP, MAC, ClaimKind::Announcement, Some(PEER));
        detector.excuse_members(now + HANDOVER, |_| true);
        for (later, is_reported) in [(3 * HANDOVER, false), (4 * HANDOVER, true)] {
            detector.handle_claim(now + later, VIP, MAC, ClaimKind::Announcement, Some(PEER));
            assert_eq!(warnings(&mut detector, now + later).contains("partitioned"), is_reported);
        }
    }

    #[test]
    fn member_that_only_replies_has_a_kernel_that_answers() {
        for (second, cause) in [(ClaimKind::Reply, "arp_ignore"), (ClaimKind::Announcement, "partitioned")] {
            let (mut detector, now) = holder();
            detector.handle_claim(now, VIP, MAC, ClaimKind::Reply, Some(PEER));
            assert_eq!(warnings(&mut detector, now + HANDOVER), "");
            detector.handle_claim(now + HANDOVER, VIP, MAC, second, Some(PEER));
            assert!(warnings(&mut detector, now + MEMBER_EXPIRY).contains(cause));
        }
    }

    #[test]
    fn member_that_held_the_vip_for_a_moment_is_no_conflict() {
        // Its reply comes before its first hello, or after it.
        for member in [None, Some(PEER)] {
            let (mut detector, now) = holder();
            detector.handle_claim(now, VIP, MAC, ClaimKind::Reply, member);
            detector.handle_new_member(MAC, PEER);
            for later in [Duration::ZERO, HANDOVER, MEMBER_EXPIRY] {
                assert_eq!(warnings(&mut detector, now + later), "", "{member:?} after {later:?}");
            }
        }
    }

    #[test]
    fn handover_is_no_conflict() {
        let (mut detector, now) = holder();
        detector.handle_claim(now - HANDOVER, VIP, MAC, ClaimKind::Announcement, None);
        assert!(detector.is_empty(), "the previous holder's last announcement");
        detector.handle_claim(now, VIP, MAC, ClaimKind::Announcement, None);
        assert_eq!(warnings(&mut detector, now), "", "gossip may yet move the VIP");
        detector.handle_assignment(now, VIP, false);
        detector.handle_claim(now, VIP, MAC, ClaimKind::Announcement, None);
        assert_eq!(warnings(&mut detector, now + HANDOVER), "");
    }

    #[test]
    fn request_from_a_vip_is_reported_by_every_member() {
        let (mut detector, now) = (ConflictDetector::default(), Instant::now());
        detector.handle_claim(now, VIP, MAC, ClaimKind::Request, None);
        assert!(warnings(&mut detector, now).contains("arp_announce"));
    }

    #[test]
    fn claims_and_reports_are_bounded() {
        let (mut detector, now) = holder();
        for number in 0..=u16::try_from(MAX_CLAIMS).unwrap() {
            let [a, b] = number.to_be_bytes();
            detector.handle_claim(now, VIP, Mac([2, 0, 0, 0, a, b]), ClaimKind::Reply, None);
        }
        assert_eq!(detector.claims.len(), MAX_CLAIMS);
        assert_eq!(detector.poll_conflicts(now, |_| Claimant::Host(None)).len(), MAX_REPORTED);
    }
}
