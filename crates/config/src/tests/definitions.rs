//! Tests the validation of service definitions that arrive through the API.

use std::net::IpAddr;

use serde_json::{Value, json};

use super::EXAMPLE;
use crate::DocumentFormat::{Json, Toml};
use crate::fixtures::{SMALL, good, parse};
use crate::read::from_toml::SCHEMA;
use crate::{ConfigError, ServiceDefinitions, ServiceSpec, Validator};

/// Services in which every field differs from its default at least once.
const UNUSUAL: &str = r#"[[service]]
name = "dns"
address = "2001:db8::1"
port = 53
protocol = "udp"
stateless = true
method = "gue"
gue_port = 7
idle_timeout = "1day 1ms"
linger = "1.5s"
reset_linger = "100ms"
half_open_timeout = "61s"
fragment = true
local_percent = 7
spares = "first"
all_down = "withdraw"
health = { kind = "https", method = "OPTIONS", port = 53, path = "/a\"b", host = "x.example", target = "backend", expect_status = [204, "300-399"], expect_body = "o\nk", expect_md5 = "D41D8CD98F00B204E9800998ECF8427E", interval = "300ms", timeout = "1s", connect_timeout = "250ms", rise = 7, fall = 7, on_failure = "reset", on_recovery = "manual", retry_interval = "200ms" }
backend = [{ address = "10.0.2.21", name = "dns1", weight = 0, drain = true, spare = true, site = "a", health = { kind = "dns", query_name = "example.org", query_type = "AAAA" } }]
[[service]]
name = "nat"
address = "192.0.2.1"
port = 80
method = "nat"
gateway = "10.0.2.1"
direct_clients = ["10.0.9.9", "10.8.0.0/16"]
all_down = "refuse"
eject_for = "45s"
log_connections = true
bgp = { med = 5 }
affinity = "client"
affinity_prefix = 24
allowed_sources = ["192.0.2.7", "10.0.0.0/8"]
denied_sources = ["10.7.0.0/16"]
previous = "fd00::5"
previous_method = "gue"
gue_port = 7
health = { kind = "http" }
backend = [{ address = "10.0.2.21", port = 8080, health = { kind = "tcp", port = 80 } }, { address = "10.0.2.21" }]
[[service]]
name = "range"
address = "192.0.2.1"
port = "20000-20100"
method = "l2"
affinity = "client"
previous = "10.0.1.5"
replicas_only = true
health = { kind = "dns", port = 20000 }
[[service]]
name = "all"
address = "192.0.2.1"
port = "all"
method = "l2"
single_primary = true
health = { kind = "tcp", port = 21 }
[[service]]
name = "exchanges"
address = "192.0.2.3"
sites = ["a"]
port = 123
protocol = "udp"
method = "l2"
may_be_empty = true
health = { kind = "udp", send_hex = "E300", expect_hex = "X4 xx", expect_length = "48-68" }
backend = [
    { address = "10.0.2.21", health = { kind = "udp" } },
    { address = "10.0.2.22", health = { kind = "udp", expect_reply = true } },
    { address = "10.0.2.23", health = { kind = "udp", expect_length = 0 } },
    { address = "10.0.2.24", health = { kind = "tcp", port = 123, send = "PING\r\n\u0000", expect = "+PONG" } },
    { address = "10.0.2.25", health = { kind = "grpc", port = 123, tls = true, grpc_service = "a.B", host = "x.example" } },
    { address = "10.0.2.26", health = { kind = "mysql", port = 3306, user = "a" } },
    { address = "10.0.2.27", health = { kind = "postgres", port = 5432, tls = true, user = "a", database = "b" } },
]
[[service]]
name = "unchanged"
address = "192.0.2.4"
port = 80
method = "snat"
source = "10.0.2.224/28"
retries = 7
mss = 1360
[[service]]
name = "members"
address = "192.0.2.2"
port = 80
backends = "members"
active = "one"
priority = 150
preempt = false
group = "front"
takeover_delay = "3s 600ms"
interface = "eth1"
primary_only = true
on_move = "reset"
health = { kind = "tcp" }
[[service]]
name = "pool"
address = "192.0.2.4"
port = 5432
method = "l2"
balance = "least_connections"
slow_start = "1m"
[[service]]
name = "sessions"
address = "192.0.2.4"
port = 21
method = "l2"
affinity = "client"
affinity_timeout = "10m"
[[service]]
name = "sites"
address = "192.0.2.77"
port = 80
method = "snat"
site_sources = { a = "10.7.0.224/29", b = "10.9.0.224/29" }
site_gateways = { a = "10.7.0.9", b = "10.9.0.9" }
backend = [{ address = "10.7.0.21" }]
"#;

fn web() -> Value {
    json!({"name": "web", "address": "192.0.2.1", "port": 80, "method": "ipip", "backend": [{"address": "10.0.2.21"}]})
}

fn from_json(text: &str) -> Result<Vec<ServiceSpec>, Vec<ConfigError>> {
    Validator::default().services(text, Json).map(|validated| validated.value)
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Vec<ConfigError>>, start: &str) {
    let errors = result.expect_err(start);
    assert!(errors.len() == 1 && errors[0].to_string().starts_with(start), "{start}: {errors:#?}");
}

#[test]
fn definitions_round_trip_in_both_formats() {
    let unusual = Validator::default().services(UNUSUAL, Toml).unwrap().value;
    for services in [good(EXAMPLE).services, unusual, Vec::new()] {
        let effective: fn(&ServiceSpec) -> crate::ServiceDefinition =
            |service| service.effective_definition(&[]);
        for (define, is_canonical) in
            [(ServiceSpec::definition as fn(&ServiceSpec) -> _, true), (effective, false)]
        {
            let document = ServiceDefinitions { service: services.iter().map(define).collect() };
            let json = serde_json::to_string(&document).unwrap();
            let of_toml = Validator::default().services(&document.to_toml(), Toml).unwrap().value;
            assert_eq!(from_json(&json).unwrap(), of_toml);
            // Once the defaults for one writer are spelled out, they also apply beside the previous release.
            for (read, service) in of_toml.iter().zip(&services) {
                assert_eq!(effective(read), effective(service));
                assert!(read == service || !is_canonical && service.has_one_writer(), "{}", service.name);
            }
            assert_eq!(of_toml.len(), services.len());
            assert_eq!(serde_json::from_str::<ServiceDefinitions>(&json).unwrap(), document);
        }
    }
}

#[test]
fn definition_has_exactly_the_fields_that_differ_from_their_defaults() {
    let define = |service: &ServiceSpec| serde_json::to_value(service.definition()).unwrap();
    assert_eq!(define(&good(SMALL).services[0]), web());
    let unusual: Vec<Value> =
        Validator::default().services(UNUSUAL, Toml).unwrap().value.iter().map(define).collect();
    assert_eq!(unusual[1]["health"], json!({"kind": "http"}));
    assert_eq!(unusual[1]["backend"][1], json!({"address": "10.0.2.21"}));
    assert_eq!([&unusual[2]["port"], &unusual[3]["port"]], ["20000-20100", "all"]);
    assert_eq!([unusual[2].get("affinity_prefix"), unusual[2].get("previous_method")], [None, None]);
    for field in SCHEMA.iter().filter_map(|field| field.strip_prefix("service.")) {
        let pointer = format!("/{}", field.replace("backend.", "backend/0/").replace('.', "/"));
        let backends = unusual.iter().filter_map(|service| service["backend"].as_array()).flatten();
        let value = unusual.iter().chain(backends).find_map(|one| one.pointer(&pointer));
        // Only the configuration file may have a script or a request file, and the reader expands `site_addresses`.
        assert_eq!(
            value.is_some(),
            !["health.command", "health.group", "health.send_file", "site_addresses"].contains(&field),
            "{field}"
        );
    }
}

#[test]
fn json_gets_the_errors_of_check() {
    for (key, value) in [
        ("port", json!(0)),
        ("port", json!(-80)),
        ("port", json!(80.0)),
        ("port", json!("80")),
        ("port", json!([80, 443])),
        ("port", json!("90-80")),
        ("allowed_sources", json!([])),
        ("gateway", json!("10.0.2.1")),
        ("method", json!("DR")),
        ("linger", json!(60)),
        ("fragment", json!("yes")),
        ("adress", json!(true)),
    ] {
        let mut service = web();
        service[key] = value;
        let document = json!({"service": [service]});
        let head = SMALL.split("[[service]]").next().unwrap();
        let expected =
            parse(&(head.to_owned() + &toml::to_string(&document).unwrap())).unwrap_err().remove(0);
        let start = format!("line 1: {}: in service web: {}", expected.field, expected.message);
        assert_refused(from_json(&document.to_string()), &start);
    }
}

#[test]
fn json_errors_name_the_line_the_service_and_the_backend() {
    let text = "\u{feff}[\r\n{\"name\": \"w\u{e9}b\", \"address\": \"192.0.2.1\", \"port\": 80\r\n, \"method\": \"l2\", \"backend\": [\r\n\
        {\"address\": \"10.0.2.21\",\r\n\"weight\":\r\n99999999999999999999\r\n},\r\n{}]}]";
    let errors = from_json(text).unwrap_err();
    let places: Vec<_> = errors.iter().map(|error| (error.line, error.field.as_str())).collect();
    assert_eq!(places, [(2, "service.name"), (5, "service.backend.weight"), (8, "service.backend.address")]);
    assert!(
        errors[1].message.contains("b, backend 10.0.2.21: 99999999999999999999 is too large"),
        "{errors:?}"
    );
    assert!(errors[2].message.contains("backend number 2: the object lacks"), "{errors:?}");
}

#[test]
fn json_may_be_an_array_and_may_have_nulls() {
    let mut service = web();
    (service["health"], service["backend"][0]["weight"]) = (Value::Null, Value::Null);
    assert_eq!(from_json(&json!([service]).to_string()).unwrap(), good(SMALL).services);
    for empty in ["{}", "[]", "{\"service\": null}", "{\"service\": []}"] {
        assert_eq!(from_json(empty).unwrap(), []);
    }
}

#[test]
fn malformed_json_gives_one_error() {
    for (text, start) in [
        (" ", "line 1: the document is empty"),
        ("7", "line 1: expected a JSON object"),
        ("null", "line 1: expected a JSON object"),
        ("[{\n\"port\": 80,\n}]", "line 3: invalid JSON: trailing comma"),
        ("{} {}", "line 1: invalid JSON: trailing characters"),
        ("[null]", "line 1: invalid JSON: a list contains null"),
        ("[{\"port\": 1,\n\"port\": 1}]", "line 2: invalid JSON: an object repeats the field \"port\""),
        ("[{\"port\": null, \"p\\u006frt\": 1}]", "line 1: invalid JSON: an object repeats"),
        (&"[".repeat(100_000), "line 1: invalid JSON: recursion limit"),
        ("{\"service\": {}}", "line 1: service: expected a list of objects"),
    ] {
        assert_refused(from_json(text), start);
    }
    let nested = format!("service = {}", "[".repeat(100_000));
    assert!(Validator::default().services(&nested, Toml).is_err());
}

#[test]
fn other_sections_of_a_configuration_file_give_one_warning() {
    let config = good(EXAMPLE);
    for (text, format) in [(format!("\u{feff}{EXAMPLE}"), Toml), (config.to_json().unwrap(), Json)] {
        let validated = Validator::default().services(&text, format).unwrap();
        assert_eq!(validated.value, config.services);
        let [warning] = &validated.warnings[..] else { panic!("{:?}", validated.warnings) };
        assert!(
            warning.message.ends_with("ignored [member], [cluster], [forwarder], [admin], [log]"),
            "{warning}"
        );
    }
    assert_refused(Validator::default().services("[[services]]", Toml), "line 1: services: unknown field");
}

#[test]
fn single_service_takes_its_name_from_the_request() {
    let (validator, mut service) = (Validator::default(), web());
    assert_refused(
        validator.service("www", &service.to_string(), Json),
        "line 1: service.name: the request is for www",
    );
    assert_eq!(validator.service("web", &service.to_string(), Json).unwrap().value, good(SMALL).services[0]);
    service["name"] = Value::Null;
    assert_eq!(validator.service("web", &service.to_string(), Json).unwrap().value, good(SMALL).services[0]);
    assert_refused(validator.service("a b", &service.to_string(), Json), "service.name: expected 1 to 64");
    assert_refused(validator.service("web", "[]", Json), "line 1: expected a JSON object");
}

#[test]
fn single_backend_is_checked_against_its_service() {
    let service = good(&SMALL.replace("ipip", "l2")).services.remove(0);
    let read = |address, text| Validator::default().backend(&service, address, text, Json);
    assert_eq!(read("10.0.2.21", "").unwrap().value, service.backends[0]);
    assert_eq!(read("10.0.2.21", r#"{"address": "::ffff:10.0.2.21", "weight": 7}"#).unwrap().value.weight, 7);
    for (address, text, start) in [
        ("10.0.2.22", r#"{"address": "10.0.2.21"}"#, "line 1: service.backend.address: the request is for"),
        ("10.0.2.22", r#"{"port": 80}"#, "line 1: service.backend.port: with direct server return"),
        ("10.0.2.22:80", "", "service.backend.port: with direct server return"),
        ("10.0.2.22:http", "", "service.backend.address: expected an IP address"),
        ("192.0.2.1", "", "service.backend.address: this is the VIP"),
        ("fd00::1", "", "service.backend.address: method \"l2\" needs"),
        ("127.0.0.1", "", "service.backend.address: 127.0.0.1 is a loopback address"),
    ] {
        assert_refused(read(address, text), start);
    }
}

#[test]
fn single_nat_backend_takes_its_port_from_the_request_the_text_or_the_service() {
    let service = good(&SMALL.replace("ipip", "nat")).services.remove(0);
    let read = |key, text| Validator::default().backend(&service, key, text, Json);
    for (key, text, port) in [
        ("10.0.2.21", "", 80),
        ("10.0.2.21:8080", "", 8080),
        ("10.0.2.21", r#"{"port": 8080}"#, 8080),
        ("[::ffff:10.0.2.21]:8080", r#"{"address": "10.0.2.21", "port": 8080}"#, 8080),
    ] {
        assert_eq!(read(key, text).unwrap().value.key().to_string(), format!("10.0.2.21:{port}"));
    }
    assert_refused(
        read("10.0.2.21:81", r#"{"port": 80}"#),
        "line 1: service.backend.port: the request is for 81",
    );
    assert_refused(read("10.0.2.21:0", ""), "service.backend.port: 0 is below 1");
}

#[test]
fn member_addresses_cannot_become_vips() {
    let (vip, text) = (IpAddr::from([192, 0, 2, 1]), json!([web()]).to_string());
    for validator in [
        Validator { member: Some(vip), ..Validator::default() },
        Validator { others: vec![vip], ..Validator::default() },
    ] {
        assert_refused(
            validator.services(&text, Json),
            "line 1: service.address: in service web: 192.0.2.1 is also",
        );
    }
}

#[test]
fn rules_across_services_apply_to_all_in_force() {
    let web = good(SMALL).services.remove(0);
    let with = |change: fn(&mut ServiceSpec)| {
        let mut other = ServiceSpec { name: "api".to_owned(), ..web.clone().with_port(81) };
        change(&mut other);
        Validator::default().together(&[web.clone(), other])
    };
    assert_eq!(with(|_| ()).unwrap(), []);
    assert_refused(
        with(|other| other.name = "web".to_owned()),
        "service.name: two services are named web: rename",
    );
    assert_refused(
        with(|other| (other.port, other.last_port) = (80, 80)),
        "service.address: 192.0.2.1 port 80 over tcp is already service web:",
    );
    assert_refused(
        with(|other| other.backends[0].weight = 0),
        "service.backend: every backend of service api",
    );
    let looping =
        with(|other| (other.address, other.backends) = (other.backends[0].address, Vec::new())).unwrap();
    assert!(looping.len() == 1 && looping[0].message.contains("is the VIP of service api"), "{looping:?}");
}
