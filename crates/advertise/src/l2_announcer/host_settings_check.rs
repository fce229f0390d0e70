//! Finds the host settings that prevent this member from answering ARP and NDP correctly.

use std::collections::BTreeMap;
use std::net::IpAddr;

use phalanx_config::{AddressRole, Config, Placement};
use phalanx_linux::Netlink;

use super::vip_interfaces::{self, Segment};
use crate::advertisements::{and_more, name_some};
use crate::evaluator::{gateways, sources};

/// Lists the host settings that currently prevent correct answers. Each message is one sentence without a full stop.
pub fn obstacles(config: &Config) -> phalanx_linux::Result<Vec<String>> {
    let by_hook = crate::hooks::advertised_by(&config.hooks);
    let mut services = config.services.clone();
    services.retain(|service| service.is_at(&config.member.site));
    let answered =
        services.iter().filter(|service| config.member.answer_arp && !by_hook.contains(&service.address));
    let vips = answered.flat_map(|service| service.source_addresses().take(1).chain([service.address]));
    let vips = vips.map(|vip| (vip, false));
    let gateways = gateways(&services).into_keys().map(|gateway| (gateway, true));
    let addresses: BTreeMap<IpAddr, bool> = vips.chain(gateways).collect();
    if addresses.is_empty() {
        return Ok(Vec::new());
    }
    let mut netlink = Netlink::open()?;
    let named = config.services.iter().filter_map(|one| Some((one.address, one.interface.clone()?)));
    let placements = named.map(|(vip, name)| (vip, Placement::Interfaces(vec![name]))).collect();
    let found = vip_interfaces::find(&mut netlink, &config.forwarder.interfaces, &addresses, &placements)?;
    let own = netlink.addresses()?;
    let assigned = |is_gateway: bool| {
        // The daemon prepares the interfaces for the VIPs of its own servers.
        let is_served =
            |vip: &IpAddr| config.services.iter().any(|one| one.address == *vip && one.on_members.is_some());
        own.iter()
            .map(|own| own.address)
            .filter(|own| addresses.get(own) == Some(&is_gateway) && !is_served(own))
            .filter(|own| is_gateway || !found.get(own).is_some_and(|segment| segment.is_on_interface))
            .min()
    };
    let vip_assigned = assigned(false).filter(|vip| vip.is_ipv4() && !ignores_arp()).map(|address| {
        format!(
            "member.answer_arp: VIP {address} is assigned to this host, so its kernel answers ARP for it even while \
             another member advertises it; set net.ipv4.conf.all.arp_ignore = 1"
        )
    });
    let gateway_assigned = assigned(true).map(|address| {
        format!(
            "service.gateway: {address} is assigned to this host, so its kernel answers for it even while another \
             member advertises it; remove the address from the interface"
        )
    });
    let on_interface = on_interface_warning(&found).filter(|_| config.member.advertise).map(|(_, text)| text);
    // A pool needs no subnet on this host.
    let mut unplaced = addresses.clone();
    unplaced
        .retain(|vip, _| config.kubernetes.as_ref().is_none_or(|settings| settings.pool_of(*vip).is_none()));
    let sources = sources(&config.services);
    let role =
        |address| AddressRole::new(addresses.get(&address) == Some(&true), sources.get(&address).copied());
    let off_link = [false, true].map(|gateways| off_link_warning(&unplaced, &found, gateways, role));
    Ok(off_link.into_iter().chain([on_interface, vip_assigned, gateway_assigned]).flatten().collect())
}

/// Returns true if the kernel answers ARP only on the interface that has the address (`arp_ignore` in
/// Documentation/networking/ip-sysctl.rst).
fn ignores_arp() -> bool {
    std::fs::read_to_string("/proc/sys/net/ipv4/conf/all/arp_ignore").is_ok_and(|value| value.trim() != "0")
}

/// Returns a VIP that is configured on its LAN's interface, as keepalived leaves it, and a warning about that.
pub(super) fn on_interface_warning(segments: &BTreeMap<IpAddr, Segment>) -> Option<(IpAddr, String)> {
    let mut found = segments.iter().filter(|(_, segment)| segment.is_on_interface && !segment.is_gateway);
    let (vip, Segment { name, .. }) = found.next()?;
    let text = format!(
        "member.answer_arp: VIP {vip}{} is configured on {name}, so this host's kernel answers for it even while \
         another member advertises it; stop the program that has added it, or delete it with `ip address del`",
        and_more(found.count())
    );
    Some((*vip, text))
}

/// Returns a warning about the `gateways`, or else the VIPs, that are on none of this member's segments.
pub(super) fn off_link_warning(
    addresses: &BTreeMap<IpAddr, bool>,
    segments: &BTreeMap<IpAddr, Segment>,
    gateways: bool,
    role: impl Fn(IpAddr) -> AddressRole,
) -> Option<String> {
    let off_link = addresses
        .iter()
        .filter(|(address, is_gateway)| **is_gateway == gateways && !segments.contains_key(address));
    let off_link: Vec<_> = off_link.map(|(address, _)| (*address, role(*address))).collect();
    let (first, _) = off_link.first()?;
    let (subject, remedy) = if gateways {
        let subject = format!("service.gateway: {first}{}", and_more(off_link.len() - 1));
        (subject, "list the interface on the backends' network there")
    } else {
        let remedy = if off_link.iter().all(|(_, role)| matches!(role, AddressRole::Source(_))) {
            "take the prefix from one of those subnets, or route it to the members"
        } else {
            "give an interface an address in the VIP's subnet, set the service's interface, or route the VIP to the members"
        };
        (format!("member.answer_arp: {}", name_some(off_link)), remedy)
    };
    Some(format!(
        "{subject} is in no subnet of forwarder.interfaces, so it cannot be advertised by ARP or NDP; {remedy}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn off_link_vips_share_one_warning() {
        let address = |last: u8| IpAddr::from([192, 0, 2, last]);
        let segments = BTreeMap::from([(address(1), Segment::default())]);
        let prefix = AddressRole::Source("192.0.2.16/29".parse().unwrap());
        let role = |one: IpAddr| if one >= address(16) { prefix } else { AddressRole::Vip };
        let warning = |list: &[u8]| {
            off_link_warning(
                &list.iter().map(|last| (address(*last), *last == 9)).collect(),
                &segments,
                false,
                role,
            )
        };
        assert_eq!(warning(&[1, 9]), None);
        let of_gateways =
            off_link_warning(&[(address(2), false), (address(9), true)].into(), &segments, true, role);
        assert!(
            of_gateways.is_some_and(|text| text.starts_with("service.gateway: 192.0.2.9 is in no subnet"))
        );
        assert!(warning(&[1, 2]).is_some_and(|text| text.contains("192.0.2.2 is in no subnet")));
        assert!(warning(&[1, 2, 3]).is_some_and(|text| text.contains("192.0.2.2 (and 1 more) is")));
        assert!(warning(&[2, 16, 17]).is_some_and(|text| text.contains("VIP 192.0.2.2 (and 1 more) is")));
        assert!(
            warning(&[16, 17]).is_some_and(|text| text.contains(": source prefix 192.0.2.16/29 is in no"))
        );
    }
}
