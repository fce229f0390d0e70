//! Replaces members' IDs by their names in text for people.
//!
//! The cores know members only by ID, and write `member 167772427`. Names are put in where text leaves the program.

use std::collections::BTreeMap;

/// What precedes an ID in a sentence or in the text log, and whether more IDs may follow.
const INTRODUCTIONS: [(&str, bool); 4] =
    [("member ", false), ("members ", true), ("member=", false), ("peer=", false)];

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

    /// Returns a member's name.
    pub fn get(&self, id: u32) -> Option<&str> {
        self.0.get(&id).map(String::as_str)
    }

    /// Returns a member's name, or its ID if it has none or shares it with another member.
    pub fn label(&self, id: u32) -> String {
        let is_unique = |name: &&str| self.0.values().filter(|other| other == name).count() == 1;
        self.get(id).filter(is_unique).map_or_else(|| id.to_string(), str::to_owned)
    }

    /// Replaces each ID in `text` by its [label](Self::label).
    pub fn insert_into(&self, text: &str) -> String {
        let (mut out, mut rest, mut is_list) = (String::new(), text, false);
        while let Some(start) = rest.find(|letter: char| letter.is_ascii_digit()) {
            let (before, from) = rest.split_at(start);
            let (digits, after) = from.split_at(from.bytes().take_while(u8::is_ascii_digit).count());
            let introduction = INTRODUCTIONS.iter().find(|(words, _)| before.ends_with(words));
            // An address or a word may begin with digits too.
            let is_whole = !after.trim_start_matches(['.', ':', '-']).starts_with(char::is_alphanumeric);
            let is_id = is_whole && (introduction.is_some() || is_list && [", ", " and "].contains(&before));
            is_list = is_id && introduction.is_none_or(|(_, is_list)| *is_list);
            out += before;
            out +=
                &digits.parse().ok().filter(|_| is_id).map_or_else(|| digits.to_owned(), |id| self.label(id));
            rest = after;
        }
        out + rest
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
