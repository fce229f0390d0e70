//! Finds the interfaces whose packets pass the hook `prerouting` before their tc hook and their packet sockets.
//!
//! With `br_netfilter`, a bridge runs that hook while a frame crosses it, and the IP stack does not run it again
//! (`br_nf_pre_routing` and `ip_sabotage_in` in net/bridge/br_netfilter_hooks.c).

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{InfoBridge, InfoData, LinkAttribute, LinkInfo};

use crate::rtnetlink::link::link_message;
use crate::{Family, Netlink, NetworkLink, Result, stack};

/// Returns whether all bridges of the calling thread's namespace pass a family's packets to netfilter, or `None` if
/// `br_netfilter` is not loaded.
pub fn bridges_call_netfilter(family: Family) -> Option<bool> {
    let path = match family {
        Family::V4 => "/proc/sys/net/bridge/bridge-nf-call-iptables",
        Family::V6 => "/proc/sys/net/bridge/bridge-nf-call-ip6tables",
    };
    Some(std::fs::read_to_string(path).ok()?.trim() != "0")
}

impl Netlink {
    /// Returns true if `link` is a bridge that passes a family's packets to netfilter, or is stacked on one.
    pub fn has_bridge_netfilter(&mut self, link: &NetworkLink, family: Family) -> Result<bool> {
        let Some(is_on_for_all) = bridges_call_netfilter(family) else { return Ok(false) };
        let own_option = match family {
            Family::V4 => InfoBridge::NfCallIpTables(true),
            Family::V6 => InfoBridge::NfCallIp6Tables(true),
        };
        let links = self.stack_candidates(link)?;
        for below in stack(&links, link.index) {
            let is_bridge = below.kind.as_deref() == Some("bridge");
            if is_bridge && (is_on_for_all || self.bridge_options(below.index)?.contains(&own_option)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn bridge_options(&mut self, index: u32) -> Result<Vec<InfoBridge>> {
        let operation = || format!("read the options of bridge {index}");
        let replies = self.request(&operation, RouteNetlinkMessage::GetLink(link_message(index)), 0)?;
        let Some(RouteNetlinkMessage::NewLink(link)) = replies.into_iter().next() else {
            return Ok(Vec::new());
        };
        for attribute in link.attributes {
            let LinkAttribute::LinkInfo(infos) = attribute else { continue };
            for info in infos {
                if let LinkInfo::Data(InfoData::Bridge(options)) = info {
                    return Ok(options);
                }
            }
        }
        Ok(Vec::new())
    }
}
