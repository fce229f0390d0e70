//! Decides which of the new addresses belong to other hosts (sans-io).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use phalanx_config::{AddressRole, ServiceSpec};
use phalanx_linux::Mac;

use crate::advertisements::and_more;

/// The first bytes of a VRRP router's virtual MAC address, which 1 or 2 and the router's ID follow (RFC 9568 §7.3).
const VRRP_PREFIX: [u8; 4] = [0, 0, 0x5e, 0];

/// The result of checking new addresses. Each entry is a sentence without a full stop.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddressReport {
    /// The addresses that other hosts need.
    pub conflicts: Vec<String>,
    /// The addresses of which that is unknown.
    pub warnings: Vec<String>,
    /// Set if the new addresses lift the default limit of ARP packets.
    pub note: Option<String>,
}

impl AddressReport {
    /// Returns the result of a check that could not run.
    pub fn failed(error: &str) -> Self {
        let warning = format!("this member could not test whether the new addresses are in use: {error}");
        Self { warnings: vec![warning], ..Self::default() }
    }
}

/// An address that services are about to take.
#[derive(Debug)]
pub(super) struct Claim {
    pub(super) role: AddressRole,
    /// The name of its first service.
    service: String,
    /// The `interface` of a VIP's service.
    pub(super) interface: Option<String>,
    /// The load balancers that its services replace.
    previous: BTreeSet<IpAddr>,
    /// The DSR backends of a VIP's services, which have the VIP on purpose.
    backends: BTreeSet<IpAddr>,
    /// It is the VIP of a service with source NAT, whose connections no member's host should see.
    has_source_nat: bool,
}

/// What this member has found out about its networks.
#[derive(Debug, Default)]
pub(super) struct Survey {
    /// The gateways of this host's routes, and the peers' routers.
    pub(super) routers: BTreeSet<IpAddr>,
    pub(super) bgp_peers: BTreeSet<IpAddr>,
    pub(super) members: BTreeSet<IpAddr>,
    pub(super) member_macs: BTreeSet<Mac>,
    /// The addresses of this host, which does not answer its own probes.
    pub(super) own_addresses: BTreeSet<IpAddr>,
    /// The hosts that have answered the probe of each new address.
    pub(super) answers: BTreeMap<IpAddr, BTreeSet<Mac>>,
    /// The on-link addresses for which no probe could be sent.
    pub(super) unprobed: BTreeSet<IpAddr>,
    /// The MAC addresses of the neighbours.
    pub(super) hosts: BTreeMap<IpAddr, BTreeSet<Mac>>,
    /// The interface index of the new addresses and of the [excused hosts](excused_hosts), if they are on-link.
    pub(super) links: BTreeMap<IpAddr, u32>,
    /// Why the survey is incomplete.
    pub(super) error: Option<String>,
}

/// Returns the addresses of `services` that are not in force.
pub(super) fn claims(
    services: &[ServiceSpec],
    is_in_force: impl Fn(IpAddr) -> bool,
) -> BTreeMap<IpAddr, Claim> {
    let mut claims = BTreeMap::new();
    for service in services {
        for (address, role) in service.claimed_addresses().filter(|(address, _)| !is_in_force(*address)) {
            let claim = claims.entry(address).or_insert_with(|| Claim {
                role,
                service: service.name.clone(),
                interface: None,
                previous: BTreeSet::new(),
                backends: BTreeSet::new(),
                has_source_nat: false,
            });
            claim.previous.extend(service.previous.map(|previous| previous.address));
            if role != AddressRole::Vip {
                continue;
            }
            claim.has_source_nat |= service.source.is_some();
            if service.interface.is_some() {
                claim.interface.clone_from(&service.interface);
            }
            if !service.method.translates() {
                claim.backends.extend(service.backends.iter().map(|backend| backend.address));
            }
        }
    }
    claims
}

/// Returns the hosts whose answers would not count, for the addresses that have answers.
pub(super) fn excused_hosts(claims: &BTreeMap<IpAddr, Claim>, survey: &Survey) -> BTreeSet<IpAddr> {
    let answered = claims.iter().filter(|(address, _)| survey.answers.contains_key(address));
    answered.flat_map(|(address, claim)| claim.excused_hosts(*address, survey)).collect()
}

/// Returns the addresses for which a host has answered that may not have them.
pub(super) fn answered_by_others(claims: &BTreeMap<IpAddr, Claim>, survey: &Survey) -> BTreeSet<IpAddr> {
    let is_taken = |address: &IpAddr| {
        let owner = claims.get(address).and_then(|claim| claim.owner(*address, survey));
        matches!(owner, Some(Owner::Certain(_)))
    };
    survey.answers.keys().copied().filter(is_taken).collect()
}

pub(super) fn judge(claims: &BTreeMap<IpAddr, Claim>, survey: &Survey) -> AddressReport {
    let mut report = AddressReport::default();
    // The addresses of a source prefix share a sentence.
    let mut by_name: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut unprobed = BTreeSet::new();
    for (&address, claim) in claims {
        let name = format!("{} of service {}", claim.role.name(address), claim.service);
        let owner = match claim.owner(address, survey) {
            Some(Owner::Certain(owner)) => owner,
            Some(Owner::MaybePrevious(mac)) => {
                report.warnings.push(format!(
                    "{name} is in use by the host with MAC address {mac}, which is taken for the previous load balancer"
                ));
                continue;
            }
            None if claim.displaces_a_proxy(address, survey) => {
                report.warnings.push(format!(
                    "{name} is configured on a member's host, and the members take its packets from the programs there: \
                     stop keepalived on every machine, or remove the service"
                ));
                continue;
            }
            None if survey.unprobed.contains(&address) => {
                unprobed.insert(name);
                continue;
            }
            None => continue,
        };
        by_name.entry(name).or_default().push(match claim.role {
            AddressRole::Source(_) => format!("contains {address}, which is {owner}"),
            AddressRole::Vip | AddressRole::Gateway => format!("is {owner}"),
        });
    }
    report.conflicts =
        by_name.into_iter().map(|(name, uses)| format!("{name} {}", uses.join(", and "))).collect();
    if let Some(first) = unprobed.first() {
        report.warnings.push(format!(
            "this member could not probe {first}{}: make sure that no other host uses it",
            and_more(unprobed.len() - 1)
        ));
    }
    report.warnings.extend(off_link_prefixes(claims, survey));
    if let Some(error) = &survey.error {
        report.warnings.extend(AddressReport::failed(error).warnings);
    }
    report
}

/// Describes the source prefixes that are on none of this member's LANs, although their service's new VIP is.
fn off_link_prefixes(claims: &BTreeMap<IpAddr, Claim>, survey: &Survey) -> BTreeSet<String> {
    let (on_link, off_link): (Vec<_>, Vec<_>) =
        claims.iter().partition(|(address, _)| survey.links.contains_key(address));
    let services: BTreeSet<&String> = on_link.iter().map(|(_, claim)| &claim.service).collect();
    let is_stranded =
        |claim: &Claim| matches!(claim.role, AddressRole::Source(_)) && services.contains(&claim.service);
    let describe = |(address, claim): (&IpAddr, &Claim)| {
        format!(
            "{} of service {} is on none of this member's LANs: make sure that the backends' network routes it to the members",
            claim.role.name(*address),
            claim.service
        )
    };
    off_link.into_iter().filter(|(_, claim)| is_stranded(claim)).map(describe).collect()
}

/// The other host that has an address.
enum Owner {
    /// Completes the sentence "the address is".
    Certain(String),
    /// The previous load balancer's own address is on another link, so its MAC address on this one is unknown.
    MaybePrevious(Mac),
}

impl Claim {
    fn owner(&self, address: IpAddr, survey: &Survey) -> Option<Owner> {
        let answers = survey.answers.get(&address);
        let function = if survey.routers.contains(&address) {
            Some("the address of a router that members use")
        } else if survey.bgp_peers.contains(&address) {
            Some("the address of a BGP peer")
        } else {
            None
        };
        if let Some(function) = function {
            let mac = answers.or_else(|| survey.hosts.get(&address)).and_then(BTreeSet::first);
            let mac = mac.map(|mac| format!(" (MAC address {mac})")).unwrap_or_default();
            return Some(Owner::Certain(format!("{function}{mac}")));
        }
        let mac = *answers?.iter().find(|mac| !self.excuses(address, **mac, survey))?;
        let is_elsewhere = |previous| survey.links.get(previous) != survey.links.get(&address);
        if self.previous.iter().any(is_elsewhere) {
            return Some(Owner::MaybePrevious(mac));
        }
        Some(Owner::Certain(format!("in use by the host with MAC address {mac}")))
    }

    /// Returns true if a member's host has the VIP, as it does while keepalived and HAProxy run there.
    fn displaces_a_proxy(&self, address: IpAddr, survey: &Survey) -> bool {
        let is_held = survey.own_addresses.contains(&address) || survey.answers.contains_key(&address);
        is_held && self.has_source_nat && self.previous.is_empty()
    }

    /// Returns true if the host at `mac` may have the address until the cluster takes it.
    fn excuses(&self, address: IpAddr, mac: Mac, survey: &Survey) -> bool {
        if matches!(self.role, AddressRole::Source(_)) {
            return false;
        }
        // With `use_vmac`, keepalived answers from another MAC address than its host's.
        let is_previous = !self.previous.is_empty() && mac.0.starts_with(&VRRP_PREFIX);
        let has_mac = |host| survey.hosts.get(&host).is_some_and(|macs| macs.contains(&mac));
        is_previous || survey.member_macs.contains(&mac) || self.excused_hosts(address, survey).any(has_mac)
    }

    /// A host whose own address is the new one would lose it, so it is never among them.
    fn excused_hosts<'a>(&'a self, address: IpAddr, survey: &'a Survey) -> impl Iterator<Item = IpAddr> {
        let is_source = matches!(self.role, AddressRole::Source(_));
        let hosts = survey.members.iter().chain(&self.previous).chain(&self.backends);
        hosts.copied().filter(move |host| !is_source && *host != address)
    }
}

#[cfg(test)]
mod tests {
    use phalanx_config::{DocumentFormat, Validator};

    use super::*;

    const L2: &str = "method = \"l2\"";
    const SNAT: &str = "method = \"snat\"\nsource = \"10.0.1.224/29\"";
    const TAKEOVER: &str = "method = \"l2\"\nprevious = \"10.0.1.5\"";
    const VRRP: Mac = Mac([0, 0, 0x5e, 0, 1, 51]);

    fn address(host: u8) -> IpAddr {
        [10, 0, 1, host].into()
    }

    const fn mac(host: u8) -> Mac {
        Mac([2, 0, 0, 0, 0, host])
    }

    /// Returns the claims of a service whose backend is host 21.
    fn claims_of(vip: u8, lines: &str) -> BTreeMap<IpAddr, Claim> {
        let text = format!(
            "[[service]]\nname = \"web\"\naddress = \"10.0.1.{vip}\"\nport = 80\n{lines}\nbackend = [{{ address = \"10.0.1.21\" }}]"
        );
        let services = Validator::default().services(&text, DocumentFormat::Toml).unwrap().value;
        claims(&services, |candidate| candidate == address(200))
    }

    /// Returns a LAN with router 1, BGP peer 2 and the members 11 and 12, on which these hosts answer.
    fn survey(answers: &[(u8, Mac)]) -> Survey {
        let mut survey = Survey {
            routers: [address(1)].into(),
            bgp_peers: [address(2)].into(),
            members: [address(11)].into(),
            member_macs: [mac(12)].into(),
            hosts: [1, 5, 11, 21].map(|host| (address(host), [mac(host)].into())).into(),
            links: (0..=255).map(|host| (address(host), 1)).collect(),
            ..Survey::default()
        };
        for (host, mac) in answers {
            survey.answers.entry(address(*host)).or_default().insert(*mac);
        }
        survey
    }

    #[test]
    fn off_link_prefix_gets_a_warning_only_beside_an_on_link_vip() {
        let claims = claims_of(100, &SNAT.replace("10.0.1.", "10.0.7."));
        let warnings = judge(&claims, &survey(&[])).warnings;
        assert!(
            matches!(&warnings[..], [warning] if warning.contains("10.0.7.224/29 of service web is on none")),
            "{warnings:?}"
        );
        assert_eq!(judge(&claims, &Survey::default()), AddressReport::default());
    }

    #[test]
    fn address_is_refused_unless_only_expected_hosts_answer() {
        let stranger =
            "VIP 10.0.1.100 of service web is in use by the host with MAC address 02:00:00:00:00:63";
        for (situation, vip, lines, answers, expected) in [
            ("spare addresses", 100, SNAT, &[][..], None),
            ("a stranger", 100, L2, &[(100, mac(99))], Some(stranger)),
            (
                "a silent router",
                1,
                L2,
                &[],
                Some("of a router that members use (MAC address 02:00:00:00:00:01)"),
            ),
            (
                "a silent BGP peer",
                2,
                L2,
                &[],
                Some("VIP 10.0.1.2 of service web is the address of a BGP peer"),
            ),
            ("an address in force", 200, L2, &[(200, mac(99))], None),
            ("a member, by its address", 100, L2, &[(100, mac(11))], None),
            ("a member, by its report", 100, L2, &[(100, mac(12))], None),
            ("a DSR backend", 100, L2, &[(100, mac(21))], None),
            ("a DSR backend and a stranger", 100, L2, &[(100, mac(21)), (100, mac(99))], Some(stranger)),
            ("a member's own address", 11, L2, &[(11, mac(11))], Some(":0b")),
            ("a backend with source NAT", 100, SNAT, &[(100, mac(21))], Some(":15")),
            ("the previous load balancer", 100, TAKEOVER, &[(100, mac(5))], None),
            ("its virtual MAC address", 100, TAKEOVER, &[(100, VRRP)], None),
            ("VRRP without a takeover", 100, L2, &[(100, VRRP)], Some("00:00:5e:00:01:33")),
            ("a stranger during a takeover", 100, TAKEOVER, &[(100, mac(99))], Some(stranger)),
            ("a member in the prefix", 100, SNAT, &[(225, mac(12))], Some("contains 10.0.1.225")),
            (
                "a gateway in use",
                100,
                "method = \"nat\"\ngateway = \"10.0.1.254\"",
                &[(254, mac(21))],
                Some("gateway 10.0.1.254 of service web is in use"),
            ),
        ] {
            let report = judge(&claims_of(vip, lines), &survey(answers));
            assert_eq!(report.conflicts.len(), usize::from(expected.is_some()), "{situation}: {report:?}");
            assert!(
                report.conflicts.concat().contains(expected.unwrap_or_default()),
                "{situation}: {report:?}"
            );
            assert_eq!(report.warnings, [""; 0], "{situation}");
        }
    }

    #[test]
    fn vip_on_a_members_host_gets_a_warning_only_with_source_nat() {
        let own = Survey { own_addresses: [address(100)].into(), ..survey(&[]) };
        for survey in [own, survey(&[(100, mac(11))]), survey(&[(100, mac(12))])] {
            let report = judge(&claims_of(100, SNAT), &survey);
            assert!(report.conflicts.is_empty(), "{report:?}");
            assert!(matches!(&report.warnings[..], [one] if one.contains("stop keepalived")), "{report:?}");
            assert_eq!(judge(&claims_of(100, L2), &survey), AddressReport::default());
        }
    }

    #[test]
    fn source_prefix_is_named_once_with_each_host() {
        let report = judge(&claims_of(100, SNAT), &survey(&[(226, mac(98)), (231, mac(99))]));
        let expected = "source prefix 10.0.1.224/29 of service web contains 10.0.1.226, which is in use by the host with \
                        MAC address 02:00:00:00:00:62, and contains 10.0.1.231, which is in use by the host with MAC \
                        address 02:00:00:00:00:63";
        assert_eq!(report.conflicts, [expected]);
    }

    #[test]
    fn missing_evidence_is_a_warning() {
        let mut routed = survey(&[(100, mac(99))]);
        routed.links.remove(&address(5));
        for (lines, survey, expected) in [
            (TAKEOVER, routed, "taken for the previous load balancer"),
            (
                SNAT,
                Survey { unprobed: [224, 225].map(address).into(), ..survey(&[]) },
                "/29 of service web: make",
            ),
            (L2, Survey { error: Some("no socket".to_owned()), ..survey(&[]) }, "in use: no socket"),
        ] {
            let report = judge(&claims_of(100, lines), &survey);
            assert!(report.conflicts.is_empty() && report.warnings.concat().contains(expected), "{report:?}");
        }
    }
}
