//! Detects a dry start that would take the VIP's packets from the load balancer that still serves them on this host.

use std::net::IpAddr;

use phalanx_config::{Config, Environment as _, System};

/// Returns why this host must not start a member with `config`, as one sentence with the remedy.
pub(crate) fn refusal(config: &Config) -> Option<String> {
    let host = System::default();
    refusal_on(config, |address| host.network()?.interface_with(address))
}

/// The forwarder takes a VIP's packets whether or not the member advertises it. With source NAT and ARP it cannot serve
/// them, because no member answers for the source addresses.
fn refusal_on(config: &Config, interface_with: impl Fn(IpAddr) -> Option<String>) -> Option<String> {
    if config.member.advertise || !config.member.answer_arp {
        return None;
    }
    config.services.iter().filter(|service| service.source.is_some()).find_map(|service| {
        let vip = service.address;
        let interface = interface_with(vip).filter(|name| config.forwarder.interfaces.contains(name))?;
        Some(format!(
            "member.advertise: {interface} has the VIP {vip}, so this member would take the packets of service {} from \
             the program that serves them, and with advertise = false get no replies: stop keepalived on this host \
             first, or start without the service",
            service.name
        ))
    })
}

#[cfg(test)]
mod tests {
    use phalanx_testkit::config::{SMALL, parse};

    use super::*;

    #[test]
    fn only_a_dry_start_with_source_nat_on_the_host_that_has_the_vip_is_refused() {
        let service = "[[service]]\nname = 'db'\naddress = '10.0.1.100'\nport = 5000\nmethod = 'snat'\n\
                       source = '10.0.1.224/29'\nbackend = [{ address = '10.0.1.21' }]";
        let base = parse(&format!("{SMALL}{service}")).expect("a valid file");
        let own = base.forwarder.interfaces[0].as_str();
        for (advertise, answer_arp, has_source, interface, expected) in [
            (false, true, true, Some(own), true),
            (true, true, true, Some(own), false),
            (false, false, true, Some(own), false),
            (false, true, false, Some(own), false),
            (false, true, true, Some("dummy0"), false),
            (false, true, true, None, false),
        ] {
            let mut config = base.clone();
            config.member.advertise = advertise;
            config.member.answer_arp = answer_arp;
            config.services[1].source.take_if(|_| !has_source);
            let refusal = refusal_on(&config, |_| interface.map(str::to_owned));
            assert_eq!(refusal.is_some(), expected, "{advertise} {answer_arp} {has_source} {interface:?}");
        }
    }
}
