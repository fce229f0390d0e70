//! The part of the released public interface that only a running cluster shows: real responses, metrics with their
//! label values, the commands' output and the JSON log. The gate runs this module. The inventories and the other checks
//! are in `crates/phalanx/tests/surface`.

#[path = "../../../crates/phalanx/tests/surface/inventory.rs"]
mod inventory;

use std::fs::File;
use std::path::Path;
use std::process::{Command, Output};

use inventory::{JsonField, LogEvent, assert_kept, check_metric, columns, ensure, json_type};
use phalanx_integration::{KillOnDrop, SOON, Site, http, output, program, until};
use phalanx_lab::metrics;
use phalanx_lab::netns::Netns;
use serde_json::Value;

const HEALTH_CHECK: &str =
    "[service.health]\nkind = \"tcp\"\ninterval = \"200ms\"\ntimeout = \"2s\"\nfall = 2";

/// The file that the commands apply.
const SERVICES: &str = "[[service]]\nname = \"api\"\naddress = \"203.0.113.99\"\nport = 80\nmethod = \"l2\"";

/// Two members serve one connection. Then a backend fails, member 2 dies and is forgotten, and member 1 reloads and
/// leaves.
#[test]
fn running_cluster_keeps_the_released_interface() {
    let mut site = Site::builder(2).build();
    site.file.service_lines = HEALTH_CHECK.to_owned();
    site.file.log_level = "off".to_owned();
    site.route(&[1]);
    let (world, directory, netns) = (&site.world, site.directory.path(), &*site.host(1).netns);
    let mut servers = world.listeners().expect("servers");
    let [mut first, second] = [1, 2].map(|id| start(&site, id));
    let get = |target: &str| site.ask(1, target);
    until("both members are active", || {
        let members = get("/v1/members");
        (0..2).all(|index| members["members"][index]["state"] == "active") && get("/healthz")["ready"] == true
    });

    let connection = world.client.connect(world.target(), SOON).expect("a connection");
    let (client, vip) = (connection.local_addr().expect("an address"), world.target());
    let explain = format!("/v1/explain?src={client}&dst={vip}");
    until("a member holds the connection", || get(&explain)["holders"][0].is_object());

    // The names of the JSON documents that were received, and their contents.
    let mut documents = vec![("/v1/explain".to_owned(), get(&explain))];
    documents.push(("/v1/explain:400".to_owned(), get("/v1/explain")));
    documents.push(("/v1/services/{name}".to_owned(), get("/v1/services/web")));
    documents.push(("/v1/services/{name}:404".to_owned(), get("/v1/services/unknown")));
    documents.push(("/healthz/services/{name}".to_owned(), get("/healthz/services/web")));

    assert_hosts(netns);

    let (_, exposition) = site.get(1, "/metrics").expect("metrics");
    let controls = ["gauge phalanx_other", "gauge phalanx_flows other", "gauge phalanx_flows state=other"];
    assert_kept("metrics", &controls, |entry| check_metric(&exposition, entry));

    documents.push(("/v1/doctor".to_owned(), assert_doctor_checks(netns, directory)));

    // Entries are `STATUS DOCUMENT ARGUMENTS`, and run in order. `DOCUMENT` names the JSON on stdout, or is `-`.
    let backend = world.backends[1].v4.to_string();
    std::fs::write(directory.join("services.toml"), SERVICES).expect("write");
    assert_kept("cluster-commands", &["1 - members", "0 /v1/members members"], |entry| {
        let [status, document, arguments] = columns(entry);
        let arguments = arguments.replace("CLIENT", &client.to_string()).replace("VIP", &vip.to_string());
        let output = run(netns, directory, &arguments.replace("BACKEND", &backend));
        ensure(output.status.code() == Some(status.parse().expect("a status")), format!("{output:?}"))?;
        if document != "-" {
            let json = serde_json::from_slice(&output.stdout).map_err(|error| error.to_string())?;
            documents.push((document.to_owned(), json));
        }
        Ok(())
    });

    let history = get("/v1/history");
    let revision = history["revisions"][0]["id"].as_str().expect("a revision");
    let rollback = run_json(netns, directory, &format!("rollback {revision} --dry-run --json"));
    documents.push(("/v1/history/{revision}/rollback".to_owned(), rollback));

    // Operators find these log events by their fields, whatever the message is.
    let log = || read_log(&directory.join("member1.log"));
    drop(servers.pop());
    until("the log has the failed backend's `service`, `backend`, `healthy` and `reason`", || {
        log().iter().any(|line| {
            line["service"] == "web"
                && line["backend"].as_str().is_some_and(|name| name.starts_with(&backend))
                && line["healthy"] == false
                && line["reason"].is_string()
        })
    });
    drop(second);
    until("the log has the lost member's `member` and `reason`", || {
        log().iter().any(|line| line["member"] == "2" && line["reason"] == "Confirmed")
    });
    until("the API lists the lost member", || get("/v1/members")["lost"][0].is_object());
    for route in
        ["status", "members", "services", "changes", "actions", "history", "problems", "events", "top"]
    {
        let route = format!("/v1/{route}");
        documents.push((route.clone(), get(&route)));
    }
    documents.push(("/healthz".to_owned(), get("/healthz")));
    documents.push(("/v1/forget".to_owned(), run_json(netns, directory, "forget 2 --json")));

    let reloads = || log().iter().filter(|line| line["message"] == "configuration reloaded").count();
    let earlier = reloads();
    // SAFETY: `kill` takes no pointers. The child has not been reaped, so its PID has not been reused.
    assert_eq!(unsafe { libc::kill(first.0.id().cast_signed(), libc::SIGHUP) }, 0);
    until("the reload is logged", || reloads() > earlier);
    documents.push(("/v1/leave".to_owned(), run_json(netns, directory, "leave --force --json")));
    until("member 1 exits", || first.0.try_wait().expect("wait").is_some());
    assert_eq!(first.0.wait().expect("wait").code(), Some(0), "the exit code of a member that has left");

    assert_documents(&documents);
    assert_log(&log());
}

/// `/healthz` answers any `Host`, and other routes only the names of this machine.
fn assert_hosts(netns: &Netns) {
    let host_name = std::fs::read_to_string("/proc/sys/kernel/hostname").expect("the host name");
    for (target, host, status) in [
        ("/healthz", "checker.example", 200),
        ("/metrics", host_name.trim(), 200),
        ("/metrics", "proxy.example", 200),
        ("/metrics", "checker.example", 421),
    ] {
        let stream = netns.connect(metrics::ADMIN, SOON).expect("a connection");
        let response = http::exchange(stream, &format!("GET {target} HTTP/1.1\r\nHost: {host}:7980"), "")
            .expect("a response");
        assert_eq!(response.0, status, "{target} for {host}: {response:?}");
    }
}

/// Entries are the names of checks. Their outcomes depend on the host, and are ignored. Returns the report.
fn assert_doctor_checks(netns: &Netns, directory: &Path) -> Value {
    // The check `source_prefix` runs only while a service has source NAT.
    let add = "service add snat 203.0.113.98:80 --method snat --source 203.0.113.224/28 --json";
    run_json(netns, directory, add);
    let output = run(netns, directory, "doctor --json");
    run_json(netns, directory, "service remove snat --json");
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    let checks = report["checks"].as_array().expect("checks");
    assert_kept("doctor-checks", &["other"], |name| {
        ensure(checks.iter().any(|check| check["name"] == name), "no check has this name")
    });
    report
}

fn assert_documents(documents: &[(String, Value)]) {
    let controls = [
        "/v1/other local integer",
        "/v1/members lost[].other integer",
        "/v1/explain holders[].member string",
        "/v1/members members[].state string = other",
    ];
    assert_kept("json", &controls, |entry| {
        let field = JsonField::parse(entry);
        let received: Vec<_> = documents.iter().filter(|(name, _)| name == field.document).collect();
        ensure(!received.is_empty(), "the test did not request this document")?;
        received.iter().try_for_each(|(_, document)| {
            ensure(document.is_object(), "the response is not a JSON object")?;
            field.check(document)
        })
    });
}

fn assert_log(log: &[Value]) {
    for line in log {
        for field in ["timestamp", "level", "message", "target"] {
            assert!(line[field].is_string(), "no {field} in {line}");
        }
    }
    let controls = [
        "info services:integer live no such event",
        "info other:integer live configuration reloaded",
        "info services:string live configuration reloaded",
    ];
    assert_kept("log", &controls, |entry| {
        let (event, [_, _, provoked, _]) = (LogEvent::parse(entry), columns(entry));
        let lines: Vec<&Value> = log.iter().filter(|line| line["message"] == event.message).collect();
        ensure(provoked != "live" || !lines.is_empty(), "the event was not logged")?;
        for line in lines {
            event.check_level(line["level"].as_str().expect("a level"))?;
            for (name, kind) in &event.fields {
                let found = line.get(name).map_or("absent", json_type);
                ensure(
                    kind.split('|').any(|kind| kind == found),
                    format!("{name} is not of type {kind} in {line}"),
                )?;
            }
        }
        Ok(())
    });
}

/// Starts a member with a JSON log. Its file turns logging off, so any line shows that `PHALANX_LOG` overrides it.
fn start(site: &Site, id: u32) -> KillOnDrop {
    site.configure_with(id, &site.web(), |text| {
        text.replace("[log]\n", "[log]\nformat = \"json\"\n")
            .replace("[admin]\n", "[admin]\nallowed_hosts = [\"proxy.example\"]\n")
    });
    let mut command = Command::new(program());
    command.args(["run", "--config"]).arg(site.config_path(id)).env("PHALANX_LOG", "info,phalanx=debug");
    command.stderr(File::create(site.member(id).log_path()).expect("a log"));
    KillOnDrop(site.host(id).netns.spawn(&mut command).expect("start"))
}

/// Runs a command on member 1's host.
fn run(netns: &Netns, directory: &Path, arguments: &str) -> Output {
    let mut command = Command::new(program());
    command.args(arguments.split(' ')).current_dir(directory);
    command.env_remove("PHALANX_ADMIN").env("PHALANX_SOCKET", directory.join("member1.sock"));
    output(netns, &mut command)
}

/// Runs a command that must succeed, and parses its output.
fn run_json(netns: &Netns, directory: &Path, arguments: &str) -> Value {
    let output = run(netns, directory, arguments);
    assert_eq!(output.status.code(), Some(0), "{arguments}: {output:?}");
    serde_json::from_slice(&output.stdout).expect("JSON")
}

/// Parses the complete lines of a JSON log.
fn read_log(path: &Path) -> Vec<Value> {
    let text = std::fs::read_to_string(path).expect("the log");
    let lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    lines.map(|line| serde_json::from_str(line).unwrap_or_else(|_| panic!("not JSON: {line}"))).collect()
}
