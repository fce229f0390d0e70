//! Serialises the effective configuration: every field with its value or default, and no secrets.

use serde::Serialize;

use crate::{
    AdminConfig, BgpConfig, ClusterConfig, Config, ForwarderConfig, HookConfig, KubernetesConfig, LogConfig,
    MemberConfig, PinDir, ServiceDefinition, TrackerConfig,
};

/// The output of `phalanx check --show`, with sections in the manual's order.
#[derive(Serialize)]
struct Shown<'a> {
    member: &'a MemberConfig,
    cluster: &'a ClusterConfig,
    forwarder: Forwarder,
    admin: &'a AdminConfig,
    log: &'a LogConfig,
    #[serde(skip_serializing_if = "Option::is_none")]
    bgp: Option<BgpConfig>,
    #[serde(skip_serializing_if = "Option::is_none")]
    kubernetes: Option<&'a KubernetesConfig>,
    service: Vec<ServiceDefinition>,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    hook: &'a [HookConfig],
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    tracker: &'a [TrackerConfig],
}

/// `[forwarder]`, whose `kind` follows from two fields of [`ForwarderConfig`].
#[derive(Serialize)]
struct Forwarder {
    kind: &'static str,
    #[serde(flatten)]
    others: ForwarderConfig,
}

impl Config {
    /// Returns the effective configuration as TOML, without secrets. The hash seed is replaced by its digest, so that
    /// operators can compare members.
    pub fn to_toml(&self) -> Result<String, toml::ser::Error> {
        toml::to_string(&self.shown())
    }

    /// Returns the effective configuration as JSON, without secrets.
    pub fn to_json(&self) -> serde_json::Result<String> {
        serde_json::to_string_pretty(&self.shown())
    }

    fn shown(&self) -> Shown<'_> {
        // The defaults of `pin_dir` and `router_id` follow from other sections.
        let mut forwarder = self.forwarder.clone();
        if forwarder.pin_dir == PinDir::Usual {
            let directory = format!("/sys/fs/bpf/phalanx/{}-{}", self.cluster.name, self.member.id);
            forwarder.pin_dir = PinDir::At(directory.into());
        }
        Shown {
            member: &self.member,
            cluster: &self.cluster,
            forwarder: Forwarder { kind: forwarder.kind_name(), others: forwarder },
            admin: &self.admin,
            log: &self.log,
            bgp: self.bgp.clone().map(|bgp| BgpConfig { router_id: Some(self.router_id()), ..bgp }),
            kubernetes: self.kubernetes.as_ref(),
            service: self.services.iter().map(|service| service.effective_definition(&self.hooks)).collect(),
            hook: &self.hooks,
            tracker: &self.trackers,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::fixtures::{SMALL, good};
    use crate::tests::EXAMPLE;

    /// Parses the output of `--show` after restoring the hash seed.
    fn read_again(shown: &str) -> Config {
        let line = shown.lines().find(|line| line.starts_with("hash_seed")).expect("a line for the seed");
        good(&shown.replace(line, "hash_seed = \"00112233445566778899aabbccddeeff\""))
    }

    #[test]
    fn shown_config_round_trips() {
        for text in [EXAMPLE, SMALL] {
            let config = good(text);
            let mut again = read_again(&config.to_toml().expect("TOML"));
            // The output spells out the default pin directory.
            assert_eq!(
                again.forwarder.pin_dir,
                PinDir::At(format!("/sys/fs/bpf/phalanx/{}-1", config.cluster.name).into())
            );
            again.forwarder.pin_dir = config.forwarder.pin_dir.clone();
            assert_eq!(Config { warnings: Vec::new(), ..again }, Config { warnings: Vec::new(), ..config });
        }
    }

    #[test]
    fn output_has_every_field_and_no_secret() {
        let config = good(EXAMPLE);
        let (toml, json) = (config.to_toml().expect("TOML"), config.to_json().expect("JSON"));
        let names = |text: &str| -> BTreeSet<String> {
            let names = text.lines().filter_map(|line| line.trim().split_once([' ', '=', ':']));
            names.map(|(name, _)| name.trim_matches('"').to_owned()).collect()
        };
        for (shown, what) in [(names(&toml), "TOML"), (names(&json), "JSON")] {
            for line in EXAMPLE.lines().filter(|line| !line.starts_with(['#', '['])) {
                let Some((name, _)) = line.split_once(" = ") else { continue };
                assert!(shown.contains(name), "{what} lacks {name}");
            }
        }
        for text in [&toml, &json] {
            // The test key consists of 32 bytes of value 7.
            assert!(!text.contains("00112233") && !text.contains("0707") && !text.contains("BwcH"), "{text}");
            assert!(text.contains("(not shown; digest "));
        }
        let other = good(&EXAMPLE.replace("00112233445566778899", "99887766554433221100"));
        assert_ne!(other.to_toml().expect("TOML"), toml, "different seeds must give different output");
    }
}
