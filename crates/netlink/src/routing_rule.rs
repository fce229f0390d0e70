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

impl Netlink {
    /// Adds a blackhole rule.
    pub fn add_blackhole_rule(&mut self, rule: &BlackholeRule<'_>) -> Result<()> {
        let mut message = blackhole_message(Family::of(rule.destination), rule.tag);
        message.header.dst_len = rule.prefix;
        message.attributes.push(RuleAttribute::Destination(rule.destination));
        message.attributes.push(RuleAttribute::Iifname(rule.interface.to_owned()));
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
