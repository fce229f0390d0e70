//! Tests services on the members, and hooks.

use phalanx_flow::Method;

use crate::fixtures::{SMALL, good, parse};
use crate::{Active, DocumentFormat, OnMembers, ServiceDefinitions, Validator};

/// Returns a file with a service on the members for each item, which has the service's VIP, port and further lines.
fn file(services: &[(&str, u16, &str)]) -> String {
    let service = |(index, (vip, port, lines)): (usize, &(&str, u16, &str))| {
        format!(
            "[[service]]\nname = \"s{index}\"\naddress = \"{vip}\"\nport = {port}\nbackends = \"members\"\n{lines}\n"
        )
    };
    let services: Vec<String> = services.iter().enumerate().map(service).collect();
    SMALL[..SMALL.find("[[service]]").unwrap()].to_owned() + &services.concat()
}

fn one(lines: &str) -> String {
    file(&[("192.0.2.1", 80, lines)])
}

#[track_caller]
fn assert_refused(text: &str, field: &str, words: &str) {
    let errors = parse(text).expect_err(words);
    let [error] = &errors[..] else { panic!("{errors:#?}") };
    assert!(error.field == field && error.message.contains(words), "{error}");
}

#[test]
fn service_on_members_needs_neither_method_nor_backends() {
    let config = good(&one(""));
    let service = &config.services[0];
    assert_eq!((service.method, &service.on_members), (Method::L2, &Some(OnMembers::default())));
    assert!(
        config.warnings.iter().all(|warning| !warning.field.starts_with("service")),
        "{:?}",
        config.warnings
    );
}

#[test]
fn definition_keeps_the_settings_and_omits_the_members() {
    let lines =
        "active = \"one\"\npreempt = false\ngroup = \"db\"\npriority = { lb1 = 150, \"2001:db8:0::2\" = 7 }";
    let service = good(&one(lines)).services.remove(0);
    let settings = service.on_members.as_ref().unwrap();
    assert_eq!((settings.active, settings.preempt), (Active::One, false));
    let priority = |name, address: &str| settings.priority.of(name, address.parse().unwrap());
    assert_eq!([priority("lb1", "::1"), priority("lb1", "2001:db8::2"), priority("lb3", "::3")], [150, 7, 0]);

    let in_force =
        crate::ServiceSpec { backends: good(SMALL).services.remove(0).backends, ..service.clone() };
    let document = ServiceDefinitions { service: vec![in_force.definition()] };
    for (text, format) in [
        (document.to_toml(), DocumentFormat::Toml),
        (serde_json::to_string(&document).unwrap(), DocumentFormat::Json),
    ] {
        assert_eq!(
            Validator::default().services(&text, format).unwrap().value,
            std::slice::from_ref(&service)
        );
    }
}

#[test]
fn settings_that_do_not_fit_members_are_refused() {
    assert_refused(&one("method = \"ipip\""), "service.method", "\"gue\" across routers");
    assert_refused(&one("method = \"nat\""), "service.method", "use \"l2\"");
    assert_refused(&one("method = \"gue\"\ngue_port = 7000"), "service.gue_port", "default port");
    assert_refused(&one("backend = [{ address = \"10.0.2.21\" }]"), "service.backend", "no other backends");
    assert_refused(
        &one("health = { kind = \"tcp\", on_recovery = \"manual\" }"),
        "service.health",
        "preempt = false",
    );
    assert_refused(&one("priority = { lb1.example = 1 }"), "service.priority", "needs quotes");
    assert_refused(
        &SMALL.replace("port = 80", "port = 80\npreempt = false"),
        "service.preempt",
        "applies only with",
    );
    let service = good(&one("")).services.remove(0);
    assert!(Validator::default().backend(&service, "10.0.2.21", "", DocumentFormat::Toml).is_err());
}

#[test]
fn services_that_move_together_must_agree() {
    let (first, second) = ("192.0.2.1", "192.0.2.2");
    good(&file(&[(first, 80, "priority = 1"), (second, 80, "priority = 2")]));
    assert_refused(&file(&[(first, 80, "priority = 1"), (first, 81, "")]), "service.priority", "same VIP");
    let grouped = [(first, 80, "group = \"a\""), (second, 80, "group = \"a\"\npreempt = false")];
    assert_refused(&file(&grouped), "service.preempt", "same group");
}

#[test]
fn hook_needs_a_program_and_only_the_file_has_one() {
    let with = |lines: &str| format!("{SMALL}[[hook]]\n{lines}\n");
    let text = with("on_take = [\"/bin/true\"]");
    assert!(good(&text).hooks[0].covers([192, 0, 2, 9].into()));
    assert_eq!(good(SMALL).reloaded(good(&text)).hooks.len(), 1);
    let applied = Validator::default().services(&text, DocumentFormat::Toml).unwrap();
    assert!(applied.warnings[0].message.contains("[hook]"), "{:?}", applied.warnings);
    assert_refused(&with(""), "hook.on_take", "no program");
    assert_refused(&with("on_release = \"/bin/true now\""), "hook.on_release", "no shell");
    assert_refused(
        &with("on_take = [\"/bin/true\"]\nadvertises = true"),
        "hook.addresses",
        "must name its VIPs",
    );
    assert_refused(&with("on_take = [\"/bin/true\"]\naddresses = []"), "hook.addresses", "no VIP");
}
