//! Any bytes are either refused, or imported as a valid configuration.
#![no_main]

use std::path::Path;

use libfuzzer_sys::fuzz_target;
use phalanx_config::init::check_draft;
use phalanx_import::{ImportSource, NoFiles, Options, import};
use phalanx_testkit::config::FakeHost;

fuzz_target!(|bytes: &[u8]| {
    let options = Options {
        name: "fuzz".to_owned(),
        key_file: "cluster.key".into(),
        hash_seed: "6f1c9e0b5a7d4e38a2b1c0d9e8f7a6b5".to_owned(),
        marks: vec!["1=192.0.2.1:80".parse().expect("a mark")],
        ..Options::default()
    };
    let outcome =
        import(ImportSource { path: Path::new("keepalived.conf"), bytes }, &options, &NoFiles, &FakeHost);
    for note in &outcome.notes {
        assert!(!note.to_string().contains(char::is_control), "a note can forge terminal output");
    }
    if let Ok(imported) = outcome.result {
        let config =
            check_draft(Path::new("phalanx.toml"), &imported.toml, &FakeHost).expect("a valid output");
        assert_eq!(config.services.len(), imported.services);
    }
});
