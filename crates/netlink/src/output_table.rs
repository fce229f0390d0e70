//! A routing table that the host's own TCP and UDP packets consult before the local table.
//!
//! The kernel's rule for the local table has priority 0, and a new rule follows the others of its priority. A rule
//! therefore comes first only if the kernel's is added again behind it, and the original is deleted.

use netlink_packet_core::NLM_F_CREATE;
use netlink_packet_route::route::RouteProtocol;
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use netlink_packet_route::{IpProtocol, RouteNetlinkMessage};

use crate::{Family, Netlink, Result};

/// `RT_TABLE_LOCAL`.
const LOCAL_TABLE: u32 = 255;

const PROTOCOLS: [IpProtocol; 2] = [IpProtocol::Tcp, IpProtocol::Udp];

impl Netlink {
    /// Adds the rules for `table`, unless they are in place. The local table is consulted at all times.
    pub fn add_output_table(&mut self, family: Family, table: u32) -> Result<()> {
        let operation = || format!("add the routing rules for table {table}");
        let mut rules = self.first_rules(family)?;
        for protocol in PROTOCOLS {
            let rule = output_rule(family, table, protocol);
            if !rules.iter().any(|listed| has_attributes_of(listed, &rule)) {
                rules.push(rule.clone());
                self.request(&operation, RouteNetlinkMessage::NewRule(rule), NLM_F_CREATE)?;
            }
        }
        // systemd-networkd removes the rules of other programs, but not those that look like the kernel's.
        let local = rule(family, LOCAL_TABLE, [RuleAttribute::Protocol(RouteProtocol::Kernel)]);
        let last_own =
            rules.iter().rposition(|listed| listed.attributes.contains(&RuleAttribute::Table(table)));
        if rules.iter().take(last_own.unwrap_or(0)).any(|listed| has_attributes_of(listed, &local)) {
            self.request(&operation, RouteNetlinkMessage::NewRule(local.clone()), NLM_F_CREATE)?;
            // The kernel deletes the first rule that matches.
            self.request(&operation, RouteNetlinkMessage::DelRule(local), 0)?;
        }
        Ok(())
    }

    /// Deletes the rules for `table`. Returns true if there were any.
    pub fn delete_output_table(&mut self, family: Family, table: u32) -> bool {
        let operation = || format!("delete the routing rules for table {table}");
        let delete = |protocol| RouteNetlinkMessage::DelRule(output_rule(family, table, protocol));
        PROTOCOLS.map(|protocol| self.request(&operation, delete(protocol), 0).is_ok()).contains(&true)
    }

    /// The rules of priority 0, in their order.
    fn first_rules(&mut self, family: Family) -> Result<Vec<RuleMessage>> {
        let mut request = RuleMessage::default();
        request.header.family = family.to_kernel();
        let replies =
            self.dump(&|| "list the routing rules".to_owned(), RouteNetlinkMessage::GetRule(request))?;
        let is_later = |attribute: &RuleAttribute| matches!(attribute, RuleAttribute::Priority(1..));
        let first = replies.into_iter().filter_map(|reply| match reply {
            RouteNetlinkMessage::NewRule(rule) if !rule.attributes.iter().any(is_later) => Some(rule),
            _ => None,
        });
        Ok(first.collect())
    }
}

fn output_rule(family: Family, table: u32, protocol: IpProtocol) -> RuleMessage {
    rule(family, table, [RuleAttribute::Iifname("lo".to_owned()), RuleAttribute::IpProtocol(protocol)])
}

fn rule(family: Family, table: u32, attributes: impl IntoIterator<Item = RuleAttribute>) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = family.to_kernel();
    message.header.action = RuleAction::ToTable;
    message.attributes.extend([RuleAttribute::Priority(0), RuleAttribute::Table(table)]);
    message.attributes.extend(attributes);
    message
}

/// The kernel does not list a priority of 0.
fn has_attributes_of(listed: &RuleMessage, rule: &RuleMessage) -> bool {
    rule.attributes.iter().all(|one| *one == RuleAttribute::Priority(0) || listed.attributes.contains(one))
}
