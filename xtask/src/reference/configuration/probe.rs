//! Learns the values and defaults of fields by giving the reader small files.

use std::path::Path;

use anyhow::{Result, anyhow};
use phalanx_config::keys::KeyFileError;
use phalanx_config::{ClusterKey, Config, ConfigError, ConfigErrorKind, Environment};
use toml::{Table, Value};

/// This file, for error messages.
pub(super) const FILE: &str = file!();

/// A file with every section. It has a service for each setting that changes another's default or makes it apply. The
/// usual case comes first.
const USUAL: &str = r#"
member = { address = "10.0.1.11" }
cluster = { name = "a", key_file = "key", hash_seed = "00112233445566778899aabbccddeeff" }
forwarder = { interfaces = ["eth0"] }
admin = {}
log = {}
bgp = { asn = 65001, peer = [{ address = "10.0.1.1", asn = 65000 }] }
kubernetes = { pool = [{ name = "a", addresses = ["203.0.113.0/28"] }] }

[[service]]
name = "http"
address = "192.0.2.1"
port = 80
method = "gue"
affinity = "client"
previous = "10.0.1.5"
health = { kind = "http" }
backend = [{ address = "10.0.2.21" }]

[[service]]
name = "dns"
address = "2001:db8::1"
port = 53
protocol = "udp"
method = "ipip"
affinity = "client"
health = { kind = "dns", interval = "2s" }

[[service]]
name = "nat"
address = "192.0.2.2"
port = 81
method = "nat"
health = { kind = "http" }
backend = [{ address = "10.0.2.22" }]

[[service]]
name = "other-nat"
address = "192.0.2.2"
port = 82
method = "nat"
backend = [{ address = "10.0.2.22" }]

[[service]]
name = "members"
address = "192.0.2.4"
port = 80
method = "l2"
backends = "members"

[[service]]
name = "udp"
address = "192.0.2.5"
port = 80
protocol = "udp"
method = "l2"
health = { kind = "udp" }

[[service]]
name = "grpc"
address = "192.0.2.6"
port = 80
method = "l2"
health = { kind = "grpc" }

[[service]]
name = "postgres"
address = "192.0.2.7"
port = 5432
method = "l2"
health = { kind = "postgres" }

[[service]]
name = "primary"
address = "192.0.2.7"
port = 5433
method = "l2"
single_primary = true
health = { kind = "postgres", timeout = "5s" }

[[service]]
name = "snat"
address = "192.0.2.8"
port = 80
method = "snat"
source = "10.0.3.16/29"

[[service]]
name = "sticky-snat"
address = "192.0.2.8"
port = 81
method = "snat"
source = "10.0.3.16/29"
affinity = "client"

[[hook]]
on_take = ["/bin/true"]
on_release = ["/bin/true"]

[[tracker]]
command = ["/bin/true"]
weight = 1
"#;

/// A file that differs in the settings from which defaults follow.
const OTHER: &str = r#"
member = { address = "10.0.1.12", site = "b" }
bgp = { asn = 65001 }
forwarder = { interfaces = ["eth0"] }

[cluster]
name = "b"
key_file = "key"
hash_seed = "00112233445566778899aabbccddeeff"
owner_site = "entry"
sites = ["b"]

[[service]]
name = "https"
address = "192.0.2.3"
port = 443
method = "l2"
health = { kind = "https" }
"#;

pub(super) struct Probe {
    /// Each file as it is written, and its effective configuration.
    files: Vec<(Table, Table)>,
    must_match: Vec<&'static str>,
}

impl Probe {
    pub(super) fn new() -> Result<Self> {
        let mut probe = Self { files: Vec::new(), must_match: Vec::new() };
        for text in [USUAL, OTHER] {
            let config = read(text).map_err(|errors| anyhow!("correct the files in {FILE}: {errors:?}"))?;
            probe.files.push((text.parse()?, config.to_toml()?.parse()?));
            probe.must_match.extend(config.cluster_digests().must_match.iter().map(|field| field.name));
        }
        Ok(probe)
    }

    /// Returns true if gossip compares the field between members.
    pub(super) fn must_match(&self, path: &str) -> bool {
        self.must_match.contains(&path)
    }

    /// Returns the different values, as TOML, that the field has wherever the files omit it.
    pub(super) fn defaults(&self, path: &str) -> Vec<String> {
        let (section, key) = path.rsplit_once('.').unwrap_or_default();
        let mut defaults = Vec::new();
        for (mut written, mut effective) in self.files.clone() {
            for (written, effective) in
                tables(&mut written, section).into_iter().zip(tables(&mut effective, section))
            {
                let default = effective.get(key).filter(|_| !written.contains_key(key)).map(Value::to_string);
                defaults.extend(default.filter(|default| !defaults.contains(default)));
            }
        }
        defaults
    }

    pub(super) fn is_required(&self, path: &str) -> bool {
        self.errors(path, None).iter().any(|error| error.kind == ConfigErrorKind::Missing)
    }

    /// Returns the field's range or keywords, if it has them. The reader names them when it refuses a value.
    pub(super) fn values(&self, path: &str) -> Option<String> {
        // No field takes a fraction.
        self.errors(path, Some(&Value::Float(0.5))).iter().find_map(|error| {
            let expected = error.message.strip_prefix("expected ")?.split(", ").next()?;
            if let Some(range) = expected.strip_prefix("a whole number from ") {
                Some(range.to_owned())
            } else if let Some(range) = expected.strip_prefix("a duration from ") {
                Some(format!("a duration from {}", range.replace('"', "")))
            } else if expected == "true or false" || expected.starts_with('"') {
                Some(format!("`{}`", expected.replace(" or ", "`, `")))
            } else {
                None
            }
        })
    }

    /// Returns the reader's errors about a field when the usual file sets it to `value`, or lacks it.
    fn errors(&self, path: &str, value: Option<&Value>) -> Vec<ConfigError> {
        let (section, key) = path.rsplit_once('.').unwrap_or_default();
        let mut file = self.files[0].0.clone();
        for table in tables(&mut file, section) {
            match value {
                Some(value) => table.insert(key.to_owned(), value.clone()),
                None => table.remove(key),
            };
        }
        read(&file.to_string()).err().into_iter().flatten().filter(|error| error.field == path).collect()
    }
}

/// Returns every occurrence of a section, such as `service.backend`.
fn tables<'a>(file: &'a mut Table, section: &str) -> Vec<&'a mut Table> {
    section.split('.').fold(vec![file], |parents, key| {
        let values =
            parents.into_iter().filter_map(|parent| parent.get_mut(key)).flat_map(|value| match value {
                Value::Array(array) => array.iter_mut().collect(),
                other => vec![other],
            });
        values.filter_map(Value::as_table_mut).collect()
    })
}

fn read(text: &str) -> Result<Config, Vec<ConfigError>> {
    Config::parse(Path::new("phalanx.toml"), text, &AnyHost)
}

/// A host with every interface and key file, so that the page does not depend on the machine that writes it.
struct AnyHost;

impl Environment for AnyHost {
    fn interface_exists(&self, _: &str) -> bool {
        true
    }

    fn read_keys(&self, _: &Path) -> Result<Vec<ClusterKey>, KeyFileError> {
        Ok(vec![ClusterKey([0; 32])])
    }
}
