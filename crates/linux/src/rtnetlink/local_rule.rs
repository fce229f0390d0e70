//! Changes the kernel's rule for the local table, so that some local routes apply only to marked packets.
//!
//! ```text
//!  0: from all lookup local suppress_ifgroup GROUP     in place of the kernel's rule
//!  0: from all fwmark MARK/MARK lookup local
//!  0: from all lookup UNMARKED
//! ```
//! IPv6 has a table of its own instead, whose rule comes before the kernel's.
//!
//! All of them have the protocol `kernel`. systemd-networkd removes other programs' rules, and a host that has no rule
//! for its local table receives nothing.

use std::sync::{Mutex, MutexGuard, PoisonError};

use netlink_packet_core::NLM_F_CREATE;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::RouteProtocol;
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleFlags, RuleMessage};

use crate::rtnetlink::output_table::{has_attributes_of, rule};
use crate::{Error, Family, LOCAL_TABLE, Netlink, Result};

const OF_KERNEL: RuleAttribute = RuleAttribute::Protocol(RouteProtocol::Kernel);

/// Local routes that only marked packets find.
#[derive(Clone, Copy, Debug)]
pub struct HiddenRoutes {
    /// The mark's bit.
    pub mark: u32,
    /// The group of the IPv4 routes' device. They are in the local table, because the `addrtype` match reads no other.
    pub group: u32,
    /// The table of the IPv6 routes.
    pub ipv6_table: u32,
    /// A table for unmarked IPv4 packets. A hidden route makes the kernel skip the whole local table.
    pub unmarked_table: u32,
}

impl HiddenRoutes {
    fn is_suppressed_by(&self, rule: &RuleMessage) -> bool {
        rule.attributes.contains(&RuleAttribute::SuppressIfGroup(self.group))
    }

    /// The rules besides that for the local table, in their order.
    fn rules(&self, family: Family) -> Vec<RuleMessage> {
        let marked = [OF_KERNEL, RuleAttribute::FwMark(self.mark), RuleAttribute::FwMask(self.mark)];
        match family {
            Family::V4 => {
                vec![rule(family, LOCAL_TABLE, marked), rule(family, self.unmarked_table, [OF_KERNEL])]
            }
            Family::V6 => vec![rule(family, self.ipv6_table, marked)],
        }
    }
}

impl Netlink {
    /// Adds the rules for `hidden`, unless they are in place. The local table is consulted at all times.
    pub fn add_hiding_rules(&mut self, family: Family, hidden: &HiddenRoutes) -> Result<()> {
        let _turn = lock_local_rule();
        let listed = self.rule_messages(family)?;
        let wanted = hidden.rules(family);
        let is_among = |listed: &[RuleMessage], rule: &RuleMessage| {
            listed.iter().any(|one| has_attributes_of(one, rule))
        };
        let (before_local, from_local) =
            listed.split_at(listed.iter().position(is_local_rule).unwrap_or(listed.len()));
        if family == Family::V6 {
            // The local table may have a route that leads the host's own programs to the same address.
            if wanted.iter().all(|rule| is_among(before_local, rule)) {
                return Ok(());
            }
            self.delete_rules(&listed, &wanted)?;
            wanted.iter().try_for_each(|rule| self.new_rule(rule.clone()))?;
            let is_foreign = |one: &&RuleMessage| !wanted.iter().any(|rule| has_attributes_of(one, rule));
            let mut overtaken = from_local.iter().take_while(|one| priority_of(one) == 0).filter(is_foreign);
            return overtaken.try_for_each(|one| self.move_rule_to_end(one));
        }
        // Another program may have added a second rule for the local table, which would find the hidden routes.
        let mut local_rules = from_local.iter().filter(|rule| is_local_rule(rule));
        let is_hidden = !from_local.is_empty() && local_rules.all(|rule| hidden.is_suppressed_by(rule));
        if is_hidden && wanted.iter().all(|rule| is_among(&listed, rule)) {
            return Ok(());
        }
        self.delete_rules(&listed, &wanted)?;
        if !is_hidden {
            self.replace_local_rules(|rule| !hidden.is_suppressed_by(rule), Some(hidden.group))?;
        }
        wanted.into_iter().try_for_each(|rule| self.new_rule(rule))
    }

    /// Undoes [`Self::add_hiding_rules`]. Returns true if there were any rules.
    pub fn delete_hiding_rules(&mut self, family: Family, hidden: &HiddenRoutes) -> Result<bool> {
        let _turn = lock_local_rule();
        let listed = self.rule_messages(family)?;
        let had_rules = self.delete_rules(&listed, &hidden.rules(family))?;
        let is_hidden = listed.iter().any(|rule| is_local_rule(rule) && hidden.is_suppressed_by(rule));
        if is_hidden {
            self.replace_local_rules(|rule| hidden.is_suppressed_by(rule), None)?;
        }
        Ok(had_rules || is_hidden)
    }

    /// Gives each IPv4 rule for the local table that `is_outdated` another `suppress_ifgroup`.
    fn replace_local_rules(
        &mut self,
        is_outdated: impl Fn(&RuleMessage) -> bool,
        group: Option<u32>,
    ) -> Result<()> {
        let mut listed = self.rule_messages(Family::V4)?;
        let count = listed.iter().filter(|rule| is_local_rule(rule)).count();
        if count == 0 {
            return Err(Error::Answer {
                operation: "change the routing rule for the local table".to_owned(),
                reason: "no rule looks that table up for all packets".to_owned(),
            });
        }
        // The deletion of a plain rule can hit a replaced one of the same priority instead, so a rule may need several turns.
        for _ in 0..count * count {
            let Some(position) = listed.iter().position(|rule| is_local_rule(rule) && is_outdated(rule))
            else {
                break;
            };
            self.replace_local_rule(&listed, position, group)?;
            listed = self.rule_messages(Family::V4)?;
        }
        Ok(())
    }

    /// Replaces the rule at `position`, which keeps its place among the other rules.
    fn replace_local_rule(
        &mut self,
        listed: &[RuleMessage],
        position: usize,
        group: Option<u32>,
    ) -> Result<()> {
        let old = &listed[position];
        let mut new = as_request(old);
        new.attributes
            .retain(|one| !matches!(one, RuleAttribute::SuppressIfGroup(_) | RuleAttribute::Protocol(_)));
        new.attributes.push(OF_KERNEL);
        new.attributes.extend(group.map(RuleAttribute::SuppressIfGroup));
        self.new_rule(new)?;
        // The new rule is the last of its priority. A VPN's default route, for example, must stay behind it.
        for later in listed[position + 1..].iter().take_while(|later| priority_of(later) == priority_of(old))
        {
            self.move_rule_to_end(later)?;
        }
        self.del_rule(as_request(old))
    }

    /// Moves a listed rule behind the others of its priority.
    pub(crate) fn move_rule_to_end(&mut self, listed: &RuleMessage) -> Result<()> {
        self.new_rule(as_request(listed))?;
        // The kernel deletes the first rule that matches.
        self.del_rule(as_request(listed))
    }

    /// Deletes those of `rules` that are listed. Returns true if there were any.
    fn delete_rules(&mut self, listed: &[RuleMessage], rules: &[RuleMessage]) -> Result<bool> {
        let mut has_deleted = false;
        for one in listed.iter().filter(|one| rules.iter().any(|rule| has_attributes_of(one, rule))) {
            self.del_rule(as_request(one))?;
            has_deleted = true;
        }
        Ok(has_deleted)
    }

    fn new_rule(&mut self, rule: RuleMessage) -> Result<()> {
        self.request(&|| "add a routing rule".to_owned(), RouteNetlinkMessage::NewRule(rule), NLM_F_CREATE)
            .map(drop)
    }

    fn del_rule(&mut self, rule: RuleMessage) -> Result<()> {
        self.request(&|| "delete a routing rule".to_owned(), RouteNetlinkMessage::DelRule(rule), 0).map(drop)
    }

    /// The rules of a family, in their order.
    pub(crate) fn rule_messages(&mut self, family: Family) -> Result<Vec<RuleMessage>> {
        let mut request = RuleMessage::default();
        request.header.family = family.to_kernel();
        let replies =
            self.dump(&|| "list the routing rules".to_owned(), RouteNetlinkMessage::GetRule(request))?;
        // A kernel without rules for `family` lists those of all other families instead.
        let rules = replies.into_iter().filter_map(|reply| match reply {
            RouteNetlinkMessage::NewRule(rule) if rule.header.family == family.to_kernel() => Some(rule),
            _ => None,
        });
        Ok(rules.collect())
    }
}

/// Keeps the threads of this process from changing the rule for the local table at the same time.
pub(crate) fn lock_local_rule() -> MutexGuard<'static, ()> {
    static TURN: Mutex<()> = Mutex::new(());
    TURN.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns true for the rule that looks the local table up for all packets.
pub(crate) fn is_local_rule(rule: &RuleMessage) -> bool {
    let selects_nothing = |attribute: &RuleAttribute| {
        matches!(
            attribute,
            RuleAttribute::Table(_)
                | RuleAttribute::Priority(_)
                | RuleAttribute::Protocol(_)
                | RuleAttribute::SuppressIfGroup(_)
                | RuleAttribute::SuppressPrefixLen(_)
        )
    };
    rule.header.action == RuleAction::ToTable
        && rule.attributes.contains(&RuleAttribute::Table(LOCAL_TABLE))
        && rule.attributes.iter().all(selects_nothing)
}

/// The kernel does not list a priority of 0.
pub(crate) fn priority_of(rule: &RuleMessage) -> u32 {
    let priority = |attribute: &RuleAttribute| match attribute {
        RuleAttribute::Priority(priority) => Some(*priority),
        _ => None,
    };
    rule.attributes.iter().find_map(priority).unwrap_or(0)
}

/// Turns a listed rule into the request that adds or deletes it.
fn as_request(listed: &RuleMessage) -> RuleMessage {
    let mut request = listed.clone();
    request.header.flags &= RuleFlags::Invert;
    request.attributes.retain(|one| {
        !matches!(one, RuleAttribute::SuppressPrefixLen(u32::MAX) | RuleAttribute::Priority(_))
    });
    request.attributes.push(RuleAttribute::Priority(priority_of(listed)));
    request
}
