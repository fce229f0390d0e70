//! Which settings a reload applies, and which need a restart.

use serde_json::{Map, Value};

use crate::{Config, KubernetesConfig, OwnerSite};

/// Copies a setting into the running configuration from the reloaded file.
type CopySetting = fn(&mut Config, &Config);

/// The settings outside the services that a reload applies.
const RELOADABLE: [(&str, CopySetting); 13] = [
    ("member.name", |to, from| to.member.name.clone_from(&from.member.name)),
    ("member.weight", |to, from| to.member.weight = from.member.weight),
    ("member.seeds", |to, from| to.member.seeds.clone_from(&from.member.seeds)),
    ("member.remote_seeds", |to, from| to.member.remote_seeds.clone_from(&from.member.remote_seeds)),
    ("member.advertise", |to, from| to.member.advertise = from.member.advertise),
    ("member.arp_rate_limit", |to, from| to.member.arp_rate_limit = from.member.arp_rate_limit),
    ("admin.allowed_vips", |to, from| to.admin.allowed_vips.clone_from(&from.admin.allowed_vips)),
    ("cluster.key_file", |to, from| {
        to.cluster.key_file.clone_from(&from.cluster.key_file);
        to.cluster.keys.clone_from(&from.cluster.keys);
    }),
    ("forwarder.syn_flood_rate", |to, from| to.forwarder.syn_flood_rate = from.forwarder.syn_flood_rate),
    ("forwarder.bypass_firewall", |to, from| {
        to.forwarder.bypass_firewall.clone_from(&from.forwarder.bypass_firewall)
    }),
    ("bgp", |to, from| {
        // All members on nodes reload at once, and would lose their sessions together.
        let resets = to
            .bgp
            .as_ref()
            .is_some_and(|old| from.bgp.as_ref().is_none_or(|new| !old.has_same_sessions(new)));
        if !resets || to.node_name().is_none() {
            to.bgp.clone_from(&from.bgp);
        }
    }),
    ("kubernetes.ignore_exclusion_label", |to, from| {
        if let Some((to, from)) = to.kubernetes.as_mut().zip(from.kubernetes.as_ref()) {
            to.ignore_exclusion_label = from.ignore_exclusion_label;
        }
    }),
    ("kubernetes.pool", |to, from| {
        // A pool that depends on a setting that awaits a restart would lose its advertisement on all members at once.
        let fits = |new: &&KubernetesConfig| new.pools.iter().all(|pool| pool.conflict_with(to).is_none());
        let new = from.kubernetes.as_ref().filter(fits);
        if let Some((to, from)) = to.kubernetes.as_mut().zip(new) {
            to.pools.clone_from(&from.pools);
        }
    }),
];

/// Returns true if a reload applies the setting with this name, such as `member.weight`.
pub fn is_reloadable(setting: &str) -> bool {
    setting.starts_with("service.")
        || setting.starts_with("hook.")
        || setting.starts_with("tracker.")
        || setting.starts_with("bgp.")
        || setting.starts_with("kubernetes.pool.")
        || RELOADABLE.iter().any(|(name, _)| *name == setting)
}

impl Config {
    /// Returns the configuration that is in force after a reload of `new`. Settings that need a restart keep their values.
    #[must_use]
    pub fn reloaded(&self, new: Self) -> Self {
        let settings = self.with_reloadable_settings_of(&new);
        Self { services: new.services, hooks: new.hooks, trackers: new.trackers, ..settings }
    }

    /// Returns the sections in which `new` has changes that a reload cannot apply.
    pub fn needs_restart(&self, new: &Self) -> Vec<&'static str> {
        let reloaded = self.with_reloadable_settings_of(new);
        let sections = [
            (reloaded.member == new.member, "[member]"),
            (reloaded.cluster == new.cluster, "[cluster]"),
            (reloaded.forwarder == new.forwarder, "[forwarder]"),
            (reloaded.admin == new.admin, "[admin]"),
            (reloaded.log == new.log, "[log]"),
            (reloaded.bgp == new.bgp, "[bgp]"),
            (reloaded.kubernetes == new.kubernetes, "[kubernetes]"),
        ];
        sections.into_iter().filter_map(|(is_applied, section)| (!is_applied).then_some(section)).collect()
    }

    fn with_reloadable_settings_of(&self, new: &Self) -> Self {
        let mut reloaded = self.clone();
        RELOADABLE.iter().for_each(|(_, copy)| copy(&mut reloaded, new));
        // Both modes rank the members of one site alike, so no flow moves.
        if self.cluster.owner_site == OwnerSite::Any && new.cluster.owner_site == OwnerSite::Local {
            reloaded.cluster.owner_site = OwnerSite::Local;
        }
        reloaded
    }

    /// Returns the settings, such as `admin.listen`, behind [`needs_restart`](Self::needs_restart). A section is named
    /// as a whole if its text is unchanged, as when a host name resolves to another address.
    pub fn settings_that_need_restart(&self, new: &Self) -> Vec<String> {
        let mut settings = Vec::new();
        for section in self.needs_restart(new) {
            let name = section.trim_matches(['[', ']']);
            let mut old = self.with_reloadable_settings_of(new).section(name);
            let mut changed: Vec<String> = new
                .section(name)
                .into_iter()
                .filter(|(key, value)| old.remove(key).as_ref() != Some(value))
                .map(|(key, _)| key)
                .collect();
            changed.extend(old.into_iter().map(|(key, _)| key));
            let before = settings.len();
            let changed = changed.iter().map(|key| format!("{name}.{key}"));
            settings.extend(changed.filter(|setting| !is_reloadable(setting)));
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
    use crate::ClusterKey;
    use crate::fixtures::small;

    #[test]
    fn reload_applies_only_reloadable_settings() {
        let old = small("");
        let mut new = old.clone();
        new.member.address = "10.9.1.99".parse().expect("an address");
        new.member.weight += 1;
        new.member.advertise = false;
        new.cluster.gossip_port += 1;
        new.cluster.keys = vec![ClusterKey([9; 32])];
        new.forwarder.max_flows += 1;
        new.forwarder.syn_flood_rate += 1;
        new.admin.listen.set_port(1);
        new.log.level = "error".to_owned();
        new.services[0].backends[0].weight += 1;
        let waiting = old.needs_restart(&new);
        let reloaded = old.reloaded(new.clone());
        assert_eq!(waiting, ["[member]", "[cluster]", "[forwarder]", "[admin]", "[log]"]);
        assert_eq!(old.needs_restart(&reloaded), [""; 0]);
        assert_eq!(reloaded.member.address, old.member.address);
        assert_eq!(reloaded.member.weight, new.member.weight);
        assert!(!reloaded.member.advertise);
        assert_eq!(reloaded.cluster.keys, new.cluster.keys);
        assert_eq!(reloaded.forwarder.syn_flood_rate, new.forwarder.syn_flood_rate);
        assert_eq!(reloaded.services, new.services);
    }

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
