//! Policy routing rules.

use std::net::IpAddr;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};

use crate::{Family, Netlink, Result};

/// A rule that selects a routing table for packets with a firewall mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Rule {
    /// IPv4 or IPv6: each has its own rules.
    pub family: Family,
    /// The firewall mark; 0 matches every packet.
    pub mark: u32,
    /// The routing table that the rule selects.
    pub table: u32,
    /// Rules with lower numbers are evaluated first. The main table's rule has 32,766.
    pub priority: u32,
}

/// Identifies a group of rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RuleTag {
    /// See [`Rule::priority`].
    pub priority: u32,
    /// The number that identifies the rules' creator.
    pub protocol: u8,
}

/// A rule that drops the packets for a network that arrive on one interface and would be forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlackholeRule<'a> {
    /// The group that the rule belongs to.
    pub tag: RuleTag,
    /// The destination network's address.
    pub destination: IpAddr,
    /// The prefix length in bits.
    pub prefix: u8,
    /// The name of the ingress interface, which need not exist yet.
    pub interface: &'a str,
}

/// The tag and some of the selectors of a rule that the kernel has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedRule {
    /// The rule's priority and creator.
    pub tag: RuleTag,
    /// The source network and its prefix length.
    pub source: Option<(IpAddr, u8)>,
    /// The destination network and its prefix length.
    pub destination: Option<(IpAddr, u8)>,
    /// The name of the ingress interface.
    pub interface: Option<String>,
}

impl ListedRule {
    /// Whether the rule selects by a source network that contains `address`.
    pub fn source_contains(&self, address: IpAddr) -> bool {
        let Some((network, prefix)) = self.source else { return false };
        let common = match (network, address) {
            (IpAddr::V4(network), IpAddr::V4(address)) => {
                (network.to_bits() ^ address.to_bits()).leading_zeros()
            }
            (IpAddr::V6(network), IpAddr::V6(address)) => {
                (network.to_bits() ^ address.to_bits()).leading_zeros()
            }
            _ => return false,
        };
        common >= prefix.into()
    }
}

impl Netlink {
    /// All rules of a family.
    pub fn rules(&mut self, family: Family) -> Result<Vec<ListedRule>> {
        let mut message = RuleMessage::default();
        message.header.family = family.to_kernel();
        let replies =
            self.dump(&|| "list the routing rules".to_owned(), RouteNetlinkMessage::GetRule(message))?;
        Ok(replies.into_iter().filter_map(|reply| listed_rule(reply, family)).collect())
    }

    /// Deletes exactly this blackhole rule.
    pub fn delete_exact_blackhole_rule(&mut self, rule: &BlackholeRule<'_>) -> Result<()> {
        let operation = || format!("delete the blackhole rule for {}/{}", rule.destination, rule.prefix);
        self.request(&operation, RouteNetlinkMessage::DelRule(exact_blackhole_message(rule)), 0).map(drop)
    }

    /// Adds a blackhole rule.
    pub fn add_blackhole_rule(&mut self, rule: &BlackholeRule<'_>) -> Result<()> {
        let message = exact_blackhole_message(rule);
        let operation = || format!("add the blackhole rule for {}/{}", rule.destination, rule.prefix);
        self.request(&operation, RouteNetlinkMessage::NewRule(message), NLM_F_CREATE).map(drop)
    }

    /// Deletes one of the blackhole rules with this tag. Fails if there is none.
    pub fn delete_blackhole_rule(&mut self, family: Family, tag: RuleTag) -> Result<()> {
        let message = RouteNetlinkMessage::DelRule(blackhole_message(family, tag));
        self.request(&|| "delete a blackhole rule".to_owned(), message, 0).map(drop)
    }

    /// Adds a rule.
    pub fn add_rule(&mut self, rule: &Rule) -> Result<()> {
        self.request(
            &|| format!("add the rule for mark {:#x} to table {}", rule.mark, rule.table),
            RouteNetlinkMessage::NewRule(rule_message(rule)),
            NLM_F_CREATE | NLM_F_EXCL,
        )
        .map(drop)
    }

    /// Deletes a rule.
    pub fn delete_rule(&mut self, rule: &Rule) -> Result<()> {
        self.request(
            &|| format!("delete the rule for mark {:#x} to table {}", rule.mark, rule.table),
            RouteNetlinkMessage::DelRule(rule_message(rule)),
            0,
        )
        .map(drop)
    }
}

/// A kernel without rules for `family` lists those of all other families instead.
fn listed_rule(message: RouteNetlinkMessage, family: Family) -> Option<ListedRule> {
    let RouteNetlinkMessage::NewRule(message) = message else { return None };
    let tag = RuleTag { priority: 0, protocol: 0 };
    let mut rule = ListedRule { tag, source: None, destination: None, interface: None };
    for attribute in message.attributes {
        match attribute {
            RuleAttribute::Priority(priority) => rule.tag.priority = priority,
            RuleAttribute::Protocol(protocol) => rule.tag.protocol = protocol.into(),
            RuleAttribute::Source(network) => rule.source = Some((network, message.header.src_len)),
            RuleAttribute::Destination(network) => rule.destination = Some((network, message.header.dst_len)),
            RuleAttribute::Iifname(name) => rule.interface = Some(name),
            _ => {}
        }
    }
    (message.header.family == family.to_kernel()).then_some(rule)
}

fn exact_blackhole_message(rule: &BlackholeRule<'_>) -> RuleMessage {
    let mut message = blackhole_message(Family::of(rule.destination), rule.tag);
    message.header.dst_len = rule.prefix;
    message.attributes.push(RuleAttribute::Destination(rule.destination));
    message.attributes.push(RuleAttribute::Iifname(rule.interface.to_owned()));
    message
}

fn blackhole_message(family: Family, tag: RuleTag) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = family.to_kernel();
    message.header.action = RuleAction::Blackhole;
    message.attributes.push(RuleAttribute::Priority(tag.priority));
    message.attributes.push(RuleAttribute::Protocol(tag.protocol.into()));
    message
}

fn rule_message(rule: &Rule) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = rule.family.to_kernel();
    message.header.action = RuleAction::ToTable;
    message.header.table = u8::try_from(rule.table).unwrap_or(0);
    message.attributes.push(RuleAttribute::Priority(rule.priority));
    message.attributes.push(RuleAttribute::Table(rule.table));
    if rule.mark != 0 {
        message.attributes.push(RuleAttribute::FwMark(rule.mark));
    }
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_with_mark_zero_has_no_mark_attribute() {
        let mut rule = Rule { family: Family::V4, mark: 0, table: 300, priority: 100 };
        let has_mark = |rule: &Rule| {
            rule_message(rule)
                .attributes
                .iter()
                .any(|attribute| matches!(attribute, RuleAttribute::FwMark(_)))
        };
        assert!(!has_mark(&rule));
        rule.mark = 5;
        assert!(has_mark(&rule));
    }
}
