//! The names by which text for people calls the members.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

/// Lower member IDs would be addresses in 0.0.0.0/8, so an operator has chosen them.
pub const FIRST_DERIVED_ID: u32 = 1 << 24;

/// The names of members, by ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberNames {
    names: BTreeMap<u32, String>,
    /// The cluster derives its IDs from IPv4 addresses, which is the default.
    ids_are_addresses: bool,
}

impl MemberNames {
    /// Records a member's name, and returns true if that is a change. An empty name is ignored.
    pub fn set(&mut self, id: u32, name: &str) -> bool {
        let is_new = !name.is_empty() && self.get(id) != Some(name);
        if is_new {
            self.names.insert(id, name.to_owned());
        }
        is_new
    }

    /// Notes a member's address, and returns true if that changes any label.
    pub fn set_address(&mut self, id: u32, address: IpAddr) -> bool {
        address == Ipv4Addr::from_bits(id) && !std::mem::replace(&mut self.ids_are_addresses, true)
    }

    /// Forgets a member, so that its successor can have its name.
    pub fn remove(&mut self, id: u32) {
        self.names.remove(&id);
    }

    /// Returns a member's name.
    pub fn get(&self, id: u32) -> Option<&str> {
        self.names.get(&id).map(String::as_str)
    }

    /// Returns a member's name, or its ID if that is unknown or another member has it too. An ID that stands for an
    /// address is written as that address, which the commands accept too.
    pub fn label(&self, id: u32) -> String {
        let is_unique = |name: &&str| self.names.values().filter(|other| other == name).count() == 1;
        match self.get(id).filter(is_unique) {
            Some(name) => name.to_owned(),
            None if self.ids_are_addresses && id >= FIRST_DERIVED_ID => Ipv4Addr::from_bits(id).to_string(),
            None => id.to_string(),
        }
    }
}

impl<'a> FromIterator<(u32, &'a str)> for MemberNames {
    fn from_iter<I: IntoIterator<Item = (u32, &'a str)>>(members: I) -> Self {
        let named = members.into_iter().filter(|(_, name)| !name.is_empty());
        Self { names: named.map(|(id, name)| (id, name.to_owned())).collect(), ids_are_addresses: false }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_without_a_known_name_is_called_by_the_address_that_its_id_stands_for() {
        let [own, gone] = [11, 12].map(|last| Ipv4Addr::new(10, 0, 1, last).to_bits());
        let mut names: MemberNames = [(own, "lb1")].into_iter().collect();
        assert!(!names.set_address(own, "fd00::11".parse().unwrap()));
        assert_eq!(names.label(gone), "167772428", "the ID of an IPv6 address is a hash");
        assert!(names.set_address(own, [10, 0, 1, 11].into()));
        assert_eq!([own, gone, 7].map(|id| names.label(id)), ["lb1", "10.0.1.12", "7"]);
    }
}
