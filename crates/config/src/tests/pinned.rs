//! Pins what other releases and operators rely on: a service's stored text, its digests, the release that it needs, the
//! error messages, and the output of `phalanx check --show`.
//!
//! `UPDATE_EXPECT=1 cargo test -p phalanx-config pinned` writes the results to the files in `pinned`. A new setting may only
//! add lines to them.

use std::path::Path;

use crate::DocumentFormat::Toml;
use crate::fixtures::{SMALL, good};
use crate::{
    ConfigError, ServiceSpec, Validated, Validator, backends_digest, field_names, unsupported_setting,
};

/// Each line that begins with `> ` is a case, and the indented lines below it are its results.
const SERVICES: &str = include_str!("pinned/services.txt");

/// The fields that a case has unless it sets them itself.
const BASE: [&str; 4] =
    ["address = \"192.0.2.1\"", "port = 80", "method = \"l2\"", "backend = [{ address = \"10.0.2.21\" }]"];

/// The fields that version 0.9 has. Do not add a new field: its members would refuse it.
const WITHOUT_RELEASE: &str = "active address affinity affinity_prefix affinity_timeout all_down allowed_sources backend drain \
    health name port site spare weight backends balance bgp denied_sources direct_clients eject_for \
    fragment gateway group gue_port half_open_timeout command connect_timeout database expect \
    expect_body expect_hex expect_length expect_md5 expect_reply expect_status fall grpc_service host \
    interval kind method on_failure on_recovery path query_name query_type retry_interval rise send \
    send_file send_hex target timeout tls user idle_timeout interface linger local_percent \
    log_connections may_be_empty on_move preempt previous previous_method primary_only priority protocol \
    replicas_only reset_linger retries single_primary site_gateways site_sources sites slow_start source \
    spares stateless takeover_delay";

fn cases() -> impl Iterator<Item = &'static str> {
    SERVICES.lines().filter_map(|line| line.strip_prefix("> "))
}

/// Reads a case, whose fields are separated by `; `.
fn read(case: &str) -> Result<Validated<ServiceSpec>, Vec<ConfigError>> {
    let mut lines: Vec<&str> = case.split("; ").collect();
    for line in BASE {
        let key = line.split(' ').next();
        if lines.iter().all(|own| own.split(' ').next() != key) {
            lines.push(line);
        }
    }
    Validator::default().service("web", &lines.join("\n"), Toml)
}

fn results(case: &str) -> Vec<String> {
    let Validated { value: service, warnings } = match read(case) {
        Ok(validated) => validated,
        Err(errors) => return errors.iter().map(|error| format!("{:?}: {error}", error.kind)).collect(),
    };
    let services = std::slice::from_ref(&service);
    let mut results = vec![
        serde_json::to_string(&service.stored_definition()).unwrap(),
        // Members compare this digest with those of the previous release.
        format!(
            "digest {:016x}",
            backends_digest(&[service.as_in_previous_release().unwrap_or_else(|| service.clone())])
        ),
    ];
    results.extend(unsupported_setting(services, [(2, [10, 0, 0, 2].into(), "0.9.0")].into_iter()));
    results.extend(warnings.iter().map(|warning| format!("{warning:#}")));
    results
}

#[track_caller]
fn assert_pinned(name: &str, text: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/tests/pinned").join(name);
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        std::fs::write(&path, text).unwrap();
    }
    let pinned = std::fs::read_to_string(&path).unwrap();
    for (number, (line, pinned)) in (1..).zip(text.lines().zip(pinned.lines())) {
        assert_eq!(line, pinned, "line {number} of {name}");
    }
    assert_eq!(text.lines().count(), pinned.lines().count(), "the length of {name}");
}

#[test]
fn stored_text_digests_and_messages_are_unchanged() {
    let mut lines = Vec::new();
    for line in SERVICES.lines().filter(|line| !line.starts_with(' ')) {
        lines.push(format!("{line}\n"));
        if let Some(case) = line.strip_prefix("> ") {
            lines.extend(results(case).iter().map(|result| format!("  {result}\n")));
        }
    }
    assert_pinned("services.txt", &lines.concat());
}

#[test]
fn every_field_has_a_case_and_is_held_back_from_the_previous_release() {
    for field in field_names().filter(|field| field.starts_with("service.") && *field != "service.name") {
        let name = field.rsplit('.').next().unwrap();
        let Some(case) = cases().find(|case| case.split([' ', '.']).any(|word| word == name)) else {
            panic!("add a case with {field} to pinned/services.txt");
        };
        // The reader expands `site_addresses` into fields that version 0.9 has, so no member receives it.
        if name != "site_addresses" && WITHOUT_RELEASE.split(' ').all(|known| known != name) {
            let service = read(case).expect(case).value;
            assert!(service.new_features().next().is_some(), "{field} needs the release that introduces it");
        }
    }
}

#[test]
fn messages_about_invalid_values_are_unchanged() {
    let mut lines = Vec::new();
    for field in field_names().filter_map(|field| field.strip_prefix("service.")) {
        // No field takes a fraction.
        let case = match field.split_once('.') {
            Some(("backend", key)) => format!("backend = [{{ {key} = 0.5 }}]"),
            _ => format!("{field} = 0.5"),
        };
        let errors = read(&case).expect_err(&case);
        let own = errors.iter().filter(|error| error.field.strip_prefix("service.") == Some(field));
        lines.extend(own.map(|error| format!("{:?}: {error}\n", error.kind)));
    }
    assert_pinned("invalid_values.txt", &lines.concat());
}

/// Members refuse a peer whose digests differ, so these are the values of version 0.9.
#[test]
fn digests_of_the_cluster_wide_settings_are_unchanged() {
    let mut text = String::new();
    for line in [
        "",
        "backup_site = \"other\"",
        "owner_site = \"local\"",
        "owner_site = \"entry\"\nsites = [\"a\", \"b\"]",
    ] {
        let file = SMALL
            .replace("[cluster]", &format!("[cluster]\n{line}"))
            .replace("[member]", "[member]\nsite = \"a\"");
        let shared = good(&file).cluster_digests().shared();
        let digests = [
            shared.hash_seed,
            shared.scoring,
            shared.rows,
            shared.backup_site,
            shared.backups,
            shared.handoff_port,
        ];
        text += &format!("{:016x?} {line:?}\n", digests.map(|digest| digest.0));
    }
    assert_pinned("cluster_digests.txt", &text);
}

#[test]
fn shown_configuration_is_unchanged() {
    let mut text = String::new();
    for file in [include_str!("pinned/defaults.toml"), include_str!("pinned/no_defaults.toml")] {
        let config = good(file);
        text += &format!("{}\n{}\n\n", config.to_toml().unwrap(), config.to_json().unwrap());
    }
    assert_pinned("shown.txt", &text);
}
