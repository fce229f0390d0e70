//! Any text is either rejected with an error, or defines services that survive an export.
#![no_main]

use libfuzzer_sys::fuzz_target;
use phalanx_config::{DocumentFormat, ServiceDefinitions, ServiceSpec, Validator};

fuzz_target!(|text: &str| {
    let validator = Validator::default();
    for format in [DocumentFormat::Toml, DocumentFormat::Json] {
        match validator.services(text, format) {
            Ok(validated) => {
                let service = validated.value.iter().map(ServiceSpec::definition).collect();
                let exported = ServiceDefinitions { service }.to_toml();
                let again = validator.services(&exported, DocumentFormat::Toml).expect("a valid export");
                assert_eq!(again.value, validated.value);
            }
            Err(errors) => assert!(errors.iter().any(|error| !error.to_string().is_empty())),
        }
        if let Ok(service) = validator.service("web", text, format) {
            let _ = validator.together(&[service.value]);
        }
    }
});
