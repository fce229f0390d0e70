//! Small configurations for the unit tests.

use std::path::Path;

use phalanx_config::keys::{ClusterKey, KeyFileError};
use phalanx_config::{Config, ConfigError, Environment};

/// A host with `eth0` and a readable key file `cluster.key`.
pub struct FakeHost;

impl Environment for FakeHost {
    fn interface_exists(&self, name: &str) -> bool {
        name == "eth0"
    }

    fn read_keys(&self, path: &Path) -> Result<Vec<ClusterKey>, KeyFileError> {
        match path.to_str() {
            Some("/etc/phalanx/cluster.key" | "cluster.key") => Ok(vec![ClusterKey([7; 32])]),
            Some("/etc/phalanx/three.key") => Ok([1, 2, 3].map(|byte| ClusterKey([byte; 32])).to_vec()),
            Some("/etc/phalanx/open.key") => Err(KeyFileError::TooOpen(0o644)),
            _ => Err(KeyFileError::Io(std::io::ErrorKind::NotFound.into())),
        }
    }
}

/// The minimal configuration file.
pub const SMALL: &str = r#"[member]
id = 1
address = "10.0.1.11"
[cluster]
name = "lab"
key_file = "cluster.key"
hash_seed = "00112233445566778899aabbccddeeff"
[forwarder]
interfaces = ["eth0"]
[[service]]
name = "web"
address = "192.0.2.1"
port = 80
method = "ipip"
[[service.backend]]
address = "10.0.2.21"
"#;

/// Parses a file on the [`FakeHost`].
pub fn parse(text: &str) -> Result<Config, Vec<ConfigError>> {
    Config::parse(Path::new("/etc/phalanx/phalanx.toml"), text, &FakeHost)
}

/// Parses a file that must be valid.
pub fn good(text: &str) -> Config {
    parse(text).unwrap_or_else(|errors| panic!("{errors:#?}"))
}

/// Parses the minimal file with extra lines in `[forwarder]`.
pub fn small(forwarder_lines: &str) -> Config {
    good(&SMALL.replacen("[forwarder]", &format!("[forwarder]\n{forwarder_lines}"), 1))
}

/// Parses the minimal file with a TCP health check added.
pub fn checked() -> Config {
    good(&SMALL.replacen("[[service.backend]]", "[service.health]\nkind = \"tcp\"\n[[service.backend]]", 1))
}
