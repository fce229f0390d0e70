//! Runs a real Prometheus against a cluster. The dashboard's queries must return data, and faults must raise their
//! alerts.

use std::fs;
use std::process::{Command, Stdio};

use phalanx_integration::{KillOnDrop, Site, output, until};
use serde_json::Value;

use super::cluster_fixture::{COUNT, finish, start};

/// Prometheus listens here, in the router's namespace.
const ADDRESS: &str = "127.0.0.1:9090";

/// The manual page with the example Prometheus configuration.
const MANUAL: &str = include_str!("../../../../docs/operate/monitoring.md");
const ALERTS: &str = include_str!("../../../../packaging/monitoring/alerts.yml");
const DASHBOARD: &str = include_str!("../../../../packaging/monitoring/dashboard.json");

/// Starts Prometheus with the manual's configuration, sped up to scrape every second and fire alerts after two.
fn start_prometheus(site: &Site) -> KillOnDrop {
    let directory = site.directory.path();
    let example = MANUAL.split_once("```yaml\n").and_then(|(_, rest)| rest.split_once("```"));
    let targets: Vec<String> =
        site.world.members.iter().map(|host| format!("\"{}:7981\"", host.v4)).collect();
    let alerts = directory.join("alerts.yml");
    let configuration = example
        .expect("an example")
        .0
        .replace("15s", "1s")
        .replace("/usr/share/phalanx/alerts.yml", &alerts.display().to_string())
        .replace("\"10.0.1.11:7981\", \"10.0.1.12:7981\"", &targets.join(", "));
    fs::write(directory.join("prometheus.yml"), configuration).expect("write");
    let rules = ALERTS.lines().map(|line| match line.split_once("for: ") {
        Some((indent, _)) => format!("{indent}for: 2s\n"),
        None => format!("{line}\n"),
    });
    fs::write(alerts, rules.collect::<String>()).expect("write");
    let mut command = Command::new("prometheus");
    command
        .arg(format!("--config.file={}", directory.join("prometheus.yml").display()))
        .arg(format!("--storage.tsdb.path={}", directory.join("data").display()))
        .arg(format!("--web.listen-address={ADDRESS}"));
    let log = fs::File::create(directory.join("prometheus.log")).expect("a log");
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
    KillOnDrop(site.world.router.spawn(&mut command).expect("prometheus is in PATH"))
}

/// Returns the samples that a query finds. Fails if the query is invalid or finds no number.
fn query(site: &Site, expression: &str) -> Result<Vec<Value>, String> {
    let mut command = Command::new("promtool");
    command.args(["query", "instant", "-o", "json", &format!("http://{ADDRESS}"), expression]);
    let output = output(&site.world.router, &mut command);
    if !output.status.success() {
        return Err(format!("{expression}: {}", String::from_utf8_lossy(&output.stderr)));
    }
    let found: Vec<Value> = serde_json::from_slice(&output.stdout).expect("JSON");
    let is_number = |sample: &Value| sample["value"][1].as_str().is_some_and(|value| value != "NaN");
    if found.iter().any(is_number) { Ok(found) } else { Err(format!("{expression}: no data")) }
}

/// The dashboard's queries, with Grafana's variables filled in.
fn queries() -> Vec<String> {
    let dashboard: Value = serde_json::from_str(DASHBOARD).expect("JSON");
    let panels = dashboard["panels"].as_array().expect("panels").iter();
    let targets = panels.filter_map(|panel| panel["targets"].as_array()).flatten();
    let expressions = targets.map(|target| target["expr"].as_str().expect("a query"));
    expressions.map(|expression| expression.replace("$__rate_interval", "10s")).collect()
}

/// Extracts the names of the metrics that a text mentions.
fn metrics(text: &str) -> impl Iterator<Item = &str> {
    text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_')
        .filter(|word| word.starts_with("phalanx_"))
}

/// Returns true if an alert with these labels is firing.
fn is_raised(site: &Site, alert: &str, labels: &str) -> bool {
    query(site, &format!("ALERTS{{alertname=\"{alert}\", alertstate=\"firing\"{labels}}}")).is_ok()
}

#[test]
fn dashboard_has_data_and_faults_raise_their_alerts() {
    let (mut site, traffic) = start(|_| String::new());
    // Only a service with NAT has counters of replies.
    let add = "service add snat 203.0.113.98:80 --method snat --source 203.0.113.224/28 --backend";
    site.run_ok(1, &add.split(' ').chain([&*site.backend_address(1)]).collect::<Vec<_>>());
    let _prometheus = start_prometheus(&site);
    until("Prometheus reaches all members", || query(&site, &format!("sum(up) == {COUNT}")).is_ok());

    let queries = queries();
    assert!(queries.len() >= 9, "{queries:?}");
    // Prometheus needs two scrapes to compute a rate.
    until("the dashboard has data", || queries.iter().all(|expression| query(&site, expression).is_ok()));
    // Only members with `[bgp]`, `[kubernetes]` or TLS export those metrics.
    let conditional = ["phalanx_bgp_", "phalanx_kubernetes_", "phalanx_admin_certificate_"];
    for name in metrics(ALERTS).filter(|name| !conditional.iter().any(|prefix| name.starts_with(prefix))) {
        query(&site, name).expect("a metric that an alert is about");
    }
    // Negative controls: an unknown metric and an invalid query must both fail.
    query(&site, "sum(rate(phalanx_paquets_total[10s]))").expect_err("there is no such metric");
    query(&site, "sum(rate(phalanx_packets_total))").expect_err("a rate over no time");

    until("all is well", || query(&site, "ALERTS{alertstate=\"firing\"}").is_err());
    traffic.set_failing_checks(2, true);
    let backend = format!(", backend=\"{}\"", site.world.backends[1].v4);
    until("an alert names the backend", || is_raised(&site, "PhalanxBackendUnhealthy", &backend));
    assert!(!is_raised(&site, "PhalanxMemberLost", ""));
    site.kill(2);
    site.route(&[1]);
    until("the lost-member alert fires", || is_raised(&site, "PhalanxMemberLost", ""));
    finish(traffic);
}
