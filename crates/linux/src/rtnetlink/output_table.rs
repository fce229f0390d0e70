//! Rules before the local table: a table for the host's own TCP and UDP packets, and local addresses that the host routes.
//!
//! The kernel's rule for the local table has priority 0, and a new rule follows the others of its priority. A rule
//! therefore comes first only if the kernel's is added again behind it, and the original is deleted.

use std::collections::BTreeSet;
use std::net::IpAddr;

use netlink_packet_core::NLM_F_CREATE;
use netlink_packet_route::route::RouteProtocol;
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleFlags, RuleMessage};
use netlink_packet_route::{IpProtocol, RouteNetlinkMessage};

use crate::rtnetlink::local_rule::{is_local_rule, lock_local_rule, priority_of};
use crate::{Family, LOCAL_TABLE, MAIN_TABLE, Netlink, Result};

/// The protocol number that marks the rules of [`Netlink::route_local_address`]: "P" in ASCII.
const ROUTED: RuleAttribute = RuleAttribute::Protocol(RouteProtocol::Other(0x50));

const PROTOCOLS: [IpProtocol; 2] = [IpProtocol::Tcp, IpProtocol::Udp];

impl Netlink {
    /// Adds the rules for `table`, unless they are in place. The local table is consulted at all times.
    pub fn add_output_table(&mut self, family: Family, table: u32) -> Result<()> {
        let operation = || format!("add the routing rules for table {table}");
        let rules = self.first_rules(family)?;
        for protocol in PROTOCOLS {
            let rule = output_rule(family, table, protocol);
            if !rules.iter().any(|listed| has_attributes_of(listed, &rule)) {
                self.request(&operation, RouteNetlinkMessage::NewRule(rule), NLM_F_CREATE)?;
            }
        }
        self.move_local_table_behind(family, &RuleAttribute::Table(table))
    }

    /// Makes the host route packets to one of its local addresses as if it lacked that address, unless they arrive on one
    /// of the interfaces `local_on`. Does nothing if the rules are in place.
    pub fn route_local_address(&mut self, address: IpAddr, local_on: &BTreeSet<String>) -> Result<()> {
        let family = Family::of(address);
        let to_address = |table, attribute: Option<RuleAttribute>| {
            let mut rule = rule(
                family,
                table,
                [ROUTED, RuleAttribute::Destination(address)].into_iter().chain(attribute),
            );
            rule.header.dst_len = if address.is_ipv4() { 32 } else { 128 };
            rule
        };
        let exceptions =
            local_on.iter().map(|name| to_address(LOCAL_TABLE, Some(RuleAttribute::Iifname(name.clone()))));
        let wanted: Vec<RuleMessage> = exceptions.chain([to_address(MAIN_TABLE, None)]).collect();
        let listed = self.rules_that_route(address)?;
        if listed.len() != wanted.len()
            || !listed.iter().zip(&wanted).all(|(one, rule)| has_attributes_of(one, rule))
        {
            self.deliver_local_address(address)?;
            for rule in wanted {
                let operation = || format!("add the routing rules for {address}");
                self.request(&operation, RouteNetlinkMessage::NewRule(rule), NLM_F_CREATE)?;
            }
        }
        self.move_local_table_behind(family, &ROUTED)
    }

    /// Undoes [`Self::route_local_address`].
    pub fn deliver_local_address(&mut self, address: IpAddr) -> Result<()> {
        // The exceptions go last, so that their packets are never routed.
        for mut rule in self.rules_that_route(address)?.into_iter().rev() {
            rule.attributes.retain(|one| !matches!(one, RuleAttribute::SuppressPrefixLen(_)));
            rule.header.flags = RuleFlags::empty();
            self.request(
                &|| format!("delete the routing rules for {address}"),
                RouteNetlinkMessage::DelRule(rule),
                0,
            )?;
        }
        Ok(())
    }

    fn rules_that_route(&mut self, address: IpAddr) -> Result<Vec<RuleMessage>> {
        let mut rules = self.first_rules(Family::of(address))?;
        let selectors = [ROUTED, RuleAttribute::Destination(address)];
        rules.retain(|rule| selectors.iter().all(|selector| rule.attributes.contains(selector)));
        Ok(rules)
    }

    /// Moves the kernel's rule for the local table behind all rules with this attribute.
    fn move_local_table_behind(&mut self, family: Family, own: &RuleAttribute) -> Result<()> {
        let _turn = lock_local_rule();
        let rules = self.first_rules(family)?;
        let last_own = rules.iter().rposition(|listed| listed.attributes.contains(own));
        match rules.iter().take(last_own.unwrap_or(0)).find(|listed| is_local_rule(listed)) {
            Some(local) => self.move_rule_to_end(local),
            None => Ok(()),
        }
    }

    /// Deletes the rules for `table`. Returns true if there were any.
    pub fn delete_output_table(&mut self, family: Family, table: u32) -> bool {
        let operation = || format!("delete the routing rules for table {table}");
        let delete = |protocol| RouteNetlinkMessage::DelRule(output_rule(family, table, protocol));
        PROTOCOLS.map(|protocol| self.request(&operation, delete(protocol), 0).is_ok()).contains(&true)
    }

    /// The rules of priority 0, in their order.
    fn first_rules(&mut self, family: Family) -> Result<Vec<RuleMessage>> {
        let mut rules = self.rule_messages(family)?;
        rules.retain(|rule| priority_of(rule) == 0);
        Ok(rules)
    }
}

fn output_rule(family: Family, table: u32, protocol: IpProtocol) -> RuleMessage {
    rule(family, table, [RuleAttribute::Iifname("lo".to_owned()), RuleAttribute::IpProtocol(protocol)])
}

pub(crate) fn rule(
    family: Family,
    table: u32,
    attributes: impl IntoIterator<Item = RuleAttribute>,
) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = family.to_kernel();
    message.header.action = RuleAction::ToTable;
    message.attributes.extend([RuleAttribute::Priority(0), RuleAttribute::Table(table)]);
    message.attributes.extend(attributes);
    message
}

/// The kernel does not list a priority of 0.
pub(crate) fn has_attributes_of(listed: &RuleMessage, rule: &RuleMessage) -> bool {
    rule.attributes.iter().all(|one| *one == RuleAttribute::Priority(0) || listed.attributes.contains(one))
}
