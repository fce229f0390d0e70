//! The names by which text for people calls the members.

use std::collections::BTreeMap;

/// The names of members, by ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberNames(BTreeMap<u32, String>);

impl MemberNames {
    /// Records a member's name, and returns true if that is a change. An empty name is ignored.
    pub fn set(&mut self, id: u32, name: &str) -> bool {
        let is_new = !name.is_empty() && self.get(id) != Some(name);
        if is_new {
            self.0.insert(id, name.to_owned());
        }
        is_new
    }

    /// Forgets a member, so that its successor can have its name.
    pub fn remove(&mut self, id: u32) {
        self.0.remove(&id);
    }

    /// Returns a member's name.
    pub fn get(&self, id: u32) -> Option<&str> {
        self.0.get(&id).map(String::as_str)
    }

    /// Returns a member's name, or its ID if it has none or shares it with another member.
    pub fn label(&self, id: u32) -> String {
        let is_unique = |name: &&str| self.0.values().filter(|other| other == name).count() == 1;
        self.get(id).filter(is_unique).map_or_else(|| id.to_string(), str::to_owned)
    }
}

impl<'a> FromIterator<(u32, &'a str)> for MemberNames {
    fn from_iter<I: IntoIterator<Item = (u32, &'a str)>>(members: I) -> Self {
        Self(
            members
                .into_iter()
                .filter(|(_, name)| !name.is_empty())
                .map(|(id, name)| (id, name.to_owned()))
                .collect(),
        )
    }
}
