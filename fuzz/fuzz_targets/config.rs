//! Any text either parses as a configuration or yields at least one error.
#![no_main]

use std::path::Path;

use libfuzzer_sys::fuzz_target;
use phalanx_config::keys::{ClusterKey, KeyFileError};
use phalanx_config::{Config, Environment};

/// A host that has every interface, and whose key files contain no keys.
struct FakeHost;

impl Environment for FakeHost {
    fn interface_exists(&self, _: &str) -> bool {
        true
    }

    fn read_keys(&self, _: &Path) -> Result<Vec<ClusterKey>, KeyFileError> {
        Ok(Vec::new())
    }
}

fuzz_target!(|text: &str| {
    if let Err(errors) = Config::parse(Path::new("phalanx.toml"), text, &FakeHost) {
        assert!(!errors.is_empty(), "rejected without a reason");
        for error in errors {
            let _ = error.to_string();
        }
    }
});
