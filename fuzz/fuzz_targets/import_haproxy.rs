//! Any bytes in a section of HAProxy's are either refused, or imported as a valid configuration without the password.
#![no_main]

use std::path::Path;

use libfuzzer_sys::fuzz_target;
use phalanx_config::init::check_draft;
use phalanx_import::{ImportSource, NoFiles, Options, import};
use phalanx_testkit::config::FakeHost;

/// A fuzzer learns the words that the program compares, so this one must not be in the input either.
const PASSWORD: &str = "Hunter2";

fuzz_target!(|bytes: &[u8]| {
    let options = Options {
        name: "fuzz".to_owned(),
        key_file: "cluster.key".into(),
        hash_seed: "6f1c9e0b5a7d4e38a2b1c0d9e8f7a6b5".to_owned(),
        sources: ["10.0.1.224/29", "fd00::e0/125"].map(|text| text.parse().expect("a prefix")).into(),
        vips: ["10.0.1.100", "fd00::100"].map(|text| text.parse().expect("an address")).into(),
        variables: [("VIP", "10.0.1.100"), ("REDIS_PASSWORD", PASSWORD)]
            .map(|(name, value)| (name.into(), value.into()))
            .into(),
        http_as_tcp: bytes.len().is_multiple_of(2),
        ..Options::default()
    };
    let bytes = &[b"defaults\n", bytes].concat();
    let outcome =
        import(ImportSource { path: Path::new("haproxy.cfg"), bytes }, &options, &NoFiles, &FakeHost);
    assert!(
        String::from_utf8_lossy(bytes).contains(&PASSWORD[1..4])
            || !format!("{outcome:?}").contains(PASSWORD)
    );
    for note in &outcome.notes {
        assert!(!note.to_string().contains(char::is_control), "a note can forge terminal output");
    }
    if let Ok(imported) = outcome.result {
        let config =
            check_draft(Path::new("phalanx.toml"), &imported.toml, &FakeHost).expect("a valid output");
        assert_eq!(config.services.len(), imported.services);
    }
});
