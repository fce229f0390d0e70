//! The defaults of a service that has one writer.

use super::*;

const PAIR: &str = "backend = [{ address = \"10.0.2.21\" }, { address = \"10.0.2.22\" }]";
const WITH_SPARE: &str = "backend = [{ address = \"10.0.2.21\" }, { address = \"10.0.2.22\", spare = true }]";
const CHECK: &str = "health = { kind = \"http\" }";
const ROLE: &str = "primary_only = true";
const MEMBERS: &str = "backends = \"members\"";
const ONE: &str = "active = \"one\"";

fn try_read(lines: &[&str]) -> Result<ServiceSpec, Vec<ConfigError>> {
    let text = format!("address = \"192.0.2.1\"\nport = 5432\nmethod = \"gue\"\n{}", lines.join("\n"));
    Validator::default().service("db", &text, DocumentFormat::Toml).map(|valid| valid.value)
}

fn read(lines: &[&str]) -> ServiceSpec {
    try_read(lines).unwrap()
}

/// Lists `all_down`, `spares`, `on_move`, `single_primary`, and the check's `timeout` and `connect_timeout`.
fn settings(service: &ServiceSpec) -> String {
    let ServiceSpec { all_down, spares, on_move, single_primary, .. } = service;
    let HealthSpec { timeout, connect_timeout, .. } = service.checks().next().expect("a check");
    format!("{all_down:?} {spares:?} {on_move:?} {single_primary} {timeout:?} {connect_timeout:?}")
}

fn read_again(definition: &ServiceDefinition) -> ServiceSpec {
    let text = serde_json::to_string(definition).unwrap();
    Validator::default().service("db", &text, DocumentFormat::Json).unwrap().value
}

#[test]
fn only_a_service_with_one_writer_gets_its_defaults() {
    const GENERAL: &str = "Use All Keep false 1s 1s";
    let own_check = "backend = [{ address = \"10.0.2.21\", health = { kind = \"tcp\" } }, { address = \"10.0.2.22\", spare = true }]";
    let udp = ["protocol = \"udp\"", "health = { kind = \"udp\" }"];
    for (lines, expected) in [
        (&[PAIR, CHECK][..], GENERAL),
        (&["backend = [{ address = \"10.0.2.21\" }]", CHECK], GENERAL),
        (&[PAIR, CHECK, "replicas_only = true"], GENERAL),
        (&[MEMBERS, CHECK], GENERAL),
        (&[PAIR, ROLE, udp[0], udp[1]], GENERAL),
        (&[PAIR, CHECK, ROLE], "Refuse First Reset true 8s 3s"),
        (&[PAIR, CHECK, "single_primary = true"], "Refuse First Reset true 8s 3s"),
        (&[WITH_SPARE, CHECK], "Refuse First Reset false 8s 3s"),
        (&[own_check], "Refuse First Reset false 8s 3s"),
        (&[WITH_SPARE, "health = { kind = \"udp\", port = 53 }"], "Refuse First Reset false 1s 1s"),
        (&[MEMBERS, ONE, CHECK], "Refuse First Reset false 1s 1s"),
        (&[MEMBERS, ROLE, CHECK], "Refuse First Reset false 1s 1s"),
    ] {
        let service = read(lines);
        assert_eq!(settings(&service), expected, "{lines:?}");
        assert_eq!(read_again(&service.definition()), service, "{lines:?}");
        let written = lines.contains(&"single_primary = true");
        let previous = service.as_in_previous_release().unwrap_or(service);
        assert_eq!(settings(&previous), GENERAL.replace("false", &written.to_string()), "{lines:?}");
    }
}

#[test]
fn check_that_evidently_selects_the_primary_implies_the_role() {
    let http = |fields: &str| format!("health = {{ kind = \"http\", {fields} }}");
    let primary = http("path = \"/primary\"");
    let own_checks = |second: &str| {
        format!(
            "backend = [{{ address = \"10.0.2.21\", {primary} }}, {{ address = \"10.0.2.22\", {second} }}]"
        )
    };
    let redis = "health = { kind = \"tcp\", send = \"INFO\\r\\n\", expect = \"role:master\" }";
    for (lines, is_primary_only) in [
        (&[PAIR, &primary][..], true),
        (&[PAIR, &http("path = \"/leader?tag_x=1\"")], true),
        (&[PAIR, &http("port = 8008")], true),
        (&[PAIR, redis], true),
        (&[MEMBERS, &primary], true),
        (&[&own_checks(&primary)], true),
        (&[&own_checks(&format!("spare = true, {CHECK}"))], true),
        (&[&own_checks(CHECK)], false),
        (&[PAIR, &http("path = \"/replica\"")], false),
        (&[PAIR, &http("path = \"/primary\", expect_status = 503")], false),
        (&[PAIR, &primary, "primary_only = false"], false),
        (&[PAIR, &primary, "may_be_empty = true"], false),
        (&[PAIR, &http("port = 8008, path = \"/primary\""), "protocol = \"udp\""], false),
    ] {
        let service = read(lines);
        assert_eq!(service.is_primary_only(), is_primary_only, "{lines:?}");
        assert_eq!(read_again(&service.definition()), service, "{lines:?}");
        assert_eq!(read_again(&service.stored_definition()).role, service.role, "{lines:?}");
        let previous = service.as_in_previous_release().unwrap_or(service);
        assert!(!previous.is_primary_only(), "{lines:?}");
        assert_eq!(settings(&previous), "Use All Keep false 1s 1s", "{lines:?}");
    }
    assert_eq!(settings(&read(&[PAIR, &primary])), settings(&read(&[PAIR, CHECK, ROLE])));
    assert_eq!(read(&[PAIR, &primary]).stored_definition().primary_only, Some(true));

    let mut web = read(&[PAIR, &http("port = 8008")]).with_port(80);
    web.apply_writer_defaults();
    assert!(!web.is_primary_only(), "only PostgreSQL's port shows that `/` is Patroni's");
}

#[test]
fn each_default_can_be_written_otherwise() {
    let old = "all_down = \"use\"\nspares = \"all\"\non_move = \"keep\"\nsingle_primary = false";
    for (lines, expected) in [
        ([old, "health = { kind = \"http\", timeout = \"1s\" }"], "Use All Keep false 1s 1s"),
        (["", "health = { kind = \"http\", timeout = \"10s\" }"], "Refuse First Reset true 10s 3s"),
        (["", "health = { kind = \"http\", connect_timeout = \"2s\" }"], "Refuse First Reset true 8s 2s"),
    ] {
        let service = read(&[PAIR, ROLE, lines[0], lines[1]]);
        assert_eq!(settings(&service), expected);
        assert_eq!(read_again(&service.definition()), service);
    }
    assert!(try_read(&[PAIR, "health = { kind = \"http\", connect_timeout = \"2s\" }"]).is_err());
}

#[test]
fn stored_definition_means_the_same_in_the_previous_release() {
    for lines in [&[PAIR, CHECK, ROLE][..], &[WITH_SPARE, CHECK], &[MEMBERS, ONE, CHECK]] {
        let service = read(lines);
        let previous = read_again(&service.stored_definition()).as_in_previous_release().unwrap();
        assert_eq!(settings(&previous), settings(&service), "{lines:?}");
    }
    // Version 0.9 would drop this service.
    for on_move in ["", "on_move = \"reset\""] {
        assert_eq!(read(&[MEMBERS, ROLE, CHECK, on_move]).stored_definition().on_move, None);
    }
}

#[test]
fn stay_needs_this_release_on_all_members() {
    let service = read(&[WITH_SPARE, "health = { kind = \"tcp\", on_recovery = \"stay\" }"]);
    assert_eq!(service.new_features().collect::<Vec<_>>(), ["on_recovery = \"stay\""]);
    assert_eq!(read(&[WITH_SPARE, CHECK]).new_features().count(), 0);
}

#[test]
fn takeover_waits_by_default_only_where_a_hook_may_promote() {
    let hook = |addresses: &[[u8; 4]], takes: bool, advertises| HookConfig {
        addresses: addresses.iter().map(|address| (*address).into()).collect(),
        on_take: takes.then(|| vec!["/bin/promote".to_owned()]),
        on_release: None,
        user: None,
        group: None,
        timeout: Duration::from_secs(30),
        advertises,
    };
    for (lines, hook, seconds) in [
        (&[MEMBERS, ONE][..], hook(&[], true, false), 3),
        (&[MEMBERS, ONE], hook(&[[192, 0, 2, 1]], true, true), 0),
        (&[MEMBERS, ONE], hook(&[[192, 0, 2, 2]], true, false), 0),
        (&[MEMBERS, ONE], hook(&[], false, false), 0),
        (&[MEMBERS, ONE, "takeover_delay = \"0s\""], hook(&[], true, false), 0),
        (&[MEMBERS], hook(&[], true, false), 0),
    ] {
        let service = read_again(&read(lines).stored_definition());
        let hooks = [hook];
        assert_eq!(service.takeover_delay(&hooks).as_secs(), seconds, "{lines:?} {hooks:?}");
        assert!(service.as_in_previous_release().unwrap_or(service).takeover_delay(&hooks).is_zero());
    }
}
