//! Names the changed settings that a reload cannot apply.

use serde_json::{Map, Value};

use crate::Config;

/// The settings outside the services that a reload applies.
pub const RELOADABLE: [&str; 4] =
    ["member.weight", "member.advertise", "cluster.key_file", "forwarder.syn_flood_rate"];

impl Config {
    /// Returns the settings, such as `admin.listen`, behind [`needs_restart`](Self::needs_restart). A section is named
    /// as a whole if its text is unchanged, as when a seed's host name resolves to another address.
    pub fn settings_that_need_restart(&self, new: &Self) -> Vec<String> {
        let mut settings = Vec::new();
        for section in self.needs_restart(new) {
            let name = section.trim_matches(['[', ']']);
            let (mut old, new) = (self.section(name), new.section(name));
            let mut changed: Vec<String> = new
                .into_iter()
                .filter(|(key, value)| old.remove(key).as_ref() != Some(value))
                .map(|(key, _)| key)
                .collect();
            changed.extend(old.into_iter().map(|(key, _)| key));
            let before = settings.len();
            let changed = changed.iter().map(|key| format!("{name}.{key}"));
            settings.extend(changed.filter(|setting| !RELOADABLE.contains(&setting.as_str())));
            if settings.len() == before {
                settings.push(section.to_owned());
            }
        }
        settings
    }

    /// The effective values of a section, by key.
    fn section(&self, name: &str) -> Map<String, Value> {
        let all = self.to_json().ok().and_then(|text| serde_json::from_str::<Value>(&text).ok());
        all.and_then(|all| all[name].as_object().cloned()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use crate::fixtures::small;

    #[test]
    fn only_settings_that_a_reload_ignores_are_named() {
        let old = small("");
        let mut new = old.clone();
        new.member.weight += 1;
        new.member.advertise = false;
        new.services.clear();
        assert_eq!(old.settings_that_need_restart(&new), [""; 0]);
        new.member.route_table = Some(100);
        new.admin.listen.set_port(1);
        assert_eq!(old.settings_that_need_restart(&new), ["member.route_table", "admin.listen"]);
        assert_eq!(new.settings_that_need_restart(&old), ["member.route_table", "admin.listen"]);
    }
}
