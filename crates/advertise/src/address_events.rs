//! Words the events of addresses that are advertised or withdrawn. A source prefix has one, not one for each address.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use phalanx_admin::Event;
use phalanx_config::AddressRole;
use phalanx_status::history::event;
use phalanx_status::{ChangeLevel, EventHistory, EventKind};

/// The events of one advertising method. Each `change` completes a sentence that begins with the address's name.
#[derive(Debug)]
pub(crate) struct AddressEvents {
    history: EventHistory,
    /// The roles of the advertised addresses. A withdrawn one may be in no service any more.
    roles: BTreeMap<IpAddr, AddressRole>,
    /// The latest change of each source address since the last flush, with its prefix.
    pending: BTreeMap<IpAddr, (IpNet, Event)>,
}

impl AddressEvents {
    pub(crate) const fn new(history: EventHistory) -> Self {
        Self { history, roles: BTreeMap::new(), pending: BTreeMap::new() }
    }

    /// Notes that this member has begun to advertise `address`.
    pub(crate) fn begin(&mut self, address: IpAddr, role: AddressRole, change: &str) {
        self.roles.insert(address, role);
        self.add(address, role, change);
    }

    /// Notes that this member has ceased to advertise `address`.
    pub(crate) fn end(&mut self, address: IpAddr, change: &str) {
        if let Some(role) = self.roles.remove(&address) {
            self.add(address, role, change);
        }
    }

    /// Records the changes of the source addresses.
    pub(crate) fn flush(&mut self) {
        let mut groups: BTreeMap<(IpNet, String), (Event, usize)> = BTreeMap::new();
        for (prefix, event) in std::mem::take(&mut self.pending).into_values() {
            groups.entry((prefix, event.text.clone())).or_insert((event, 0)).1 += 1;
        }
        for ((prefix, change), (event, count)) in groups {
            let size = 1_usize << (prefix.max_prefix_len() - prefix.prefix_len());
            let part = if count < size { format!(" ({count} of {size} addresses)") } else { String::new() };
            self.history.record(Event { text: format!("source prefix {prefix}{part} {change}"), ..event });
        }
    }

    fn add(&mut self, address: IpAddr, role: AddressRole, change: &str) {
        let event = |text: &str| event(EventKind::Vip, ChangeLevel::Info, text);
        match role {
            AddressRole::Source(prefix) => drop(self.pending.insert(address, (prefix, event(change)))),
            _ => self.history.record(event(&format!("{} {change}", role.name(address)))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_prefix_has_one_event_for_each_change() {
        let history = EventHistory::default();
        let mut events = AddressEvents::new(history.clone());
        let address = |last: u8| IpAddr::from([10, 0, 1, last]);
        let source = AddressRole::Source("10.0.1.224/29".parse().unwrap());
        events.begin(address(100), AddressRole::Vip, "is advertised");
        (224..232).for_each(|last| events.begin(address(last), source, "is advertised"));
        events.flush();
        (224..227).for_each(|last| events.end(address(last), "is withdrawn"));
        events.flush();
        let texts: Vec<String> = history.latest().into_iter().map(|change| change.text).collect();
        let expected = [
            "VIP 10.0.1.100 is advertised",
            "source prefix 10.0.1.224/29 is advertised",
            "source prefix 10.0.1.224/29 (3 of 8 addresses) is withdrawn",
        ];
        assert_eq!(texts, expected);
    }
}
