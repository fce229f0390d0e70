//! Finds the host settings that prevent this member from answering ARP and NDP correctly.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use phalanx_netlink::Netlink;

use super::vip_interfaces::{self, Segment};
use phalanx_config::Config;

/// Lists the host settings that currently prevent correct answers. Each message is one sentence without a full stop.
pub fn obstacles(config: &Config) -> phalanx_netlink::Result<Vec<String>> {
    let addresses: BTreeSet<IpAddr> = config.services.iter().map(|service| service.address).collect();
    let mut netlink = Netlink::open()?;
    let found = vip_interfaces::find(&mut netlink, &config.forwarder.interfaces, &addresses)?;
    let own = netlink.addresses()?;
    let own = own.into_iter().map(|own| own.address).find(|own| own.is_ipv4() && addresses.contains(own));
    let kernel_answers = own.filter(|_| !ignores_arp()).map(|address| {
        format!(
            "member.answer_arp: VIP {address} is assigned to this host, so its kernel answers ARP for it even while \
             another member advertises it; set net.ipv4.conf.all.arp_ignore = 1"
        )
    });
    Ok(off_link_warning(&addresses, &found).into_iter().chain(kernel_answers).collect())
}

/// Returns true if the kernel answers ARP only on the interface that has the address (`arp_ignore` in
/// Documentation/networking/ip-sysctl.rst).
fn ignores_arp() -> bool {
    std::fs::read_to_string("/proc/sys/net/ipv4/conf/all/arp_ignore").is_ok_and(|value| value.trim() != "0")
}

/// Returns a warning about the VIPs that are on none of this member's segments.
pub(super) fn off_link_warning(
    addresses: &BTreeSet<IpAddr>,
    segments: &BTreeMap<IpAddr, Segment>,
) -> Option<String> {
    let mut off_link = addresses.iter().filter(|address| !segments.contains_key(*address));
    let first = off_link.next()?;
    let more = match off_link.count() {
        0 => String::new(),
        more => format!(" (and {more} more)"),
    };
    Some(format!(
        "member.answer_arp: VIP {first}{more} is in no subnet of forwarder.interfaces, so it cannot be advertised by \
         ARP or NDP; give an interface an address in the VIP's subnet, or route the VIP to the members"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn off_link_vips_share_one_warning() {
        let address = |last: u8| IpAddr::from([192, 0, 2, last]);
        let name = "eth0".to_owned();
        let segment =
            Segment { index: 1, name, mac: [0; 6], own: None, is_assigned: false, is_running: true };
        let segments = BTreeMap::from([(address(1), segment)]);
        let warning =
            |list: &[u8]| off_link_warning(&list.iter().map(|last| address(*last)).collect(), &segments);
        assert_eq!(warning(&[1]), None);
        assert!(warning(&[1, 2]).is_some_and(|text| text.contains("192.0.2.2 is in no subnet")));
        assert!(warning(&[1, 2, 3]).is_some_and(|text| text.contains("192.0.2.2 (and 1 more) is")));
    }
}
