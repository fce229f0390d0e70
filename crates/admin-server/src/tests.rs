use std::sync::Arc;

use axum::body::Body;
use axum::http::{Request, StatusCode, header};
use phalanx_admin::*;
use phalanx_testkit::admin::{Fake, refused_reload};
use serde::de::DeserializeOwned;
use tower::ServiceExt as _;

use crate::*;

/// Returns the rights of a TCP listener.
pub(crate) fn read_only() -> AccessLevel {
    AccessLevel::ReadOnly { socket: Some("/run/phalanx/admin.sock".into()) }
}

pub(crate) async fn ask(method: &str, uri: &str, ready: bool) -> (StatusCode, String) {
    let request = Request::builder().method(method).uri(uri).body(Body::empty()).unwrap();
    let (status, _, body) = answer(router(Arc::new(Fake { ready }), &read_only()), request).await;
    (status, body)
}

/// Sends a request, and returns the response's status, content type and body.
pub(crate) async fn answer(router: axum::Router, request: Request<Body>) -> (StatusCode, String, String) {
    let response = router.oneshot(request).await.unwrap();
    let status = response.status();
    let kind = response.headers().get(header::CONTENT_TYPE).map(|kind| kind.to_str().unwrap().to_owned());
    let body = axum::body::to_bytes(response.into_body(), 1 << 20).await.unwrap();
    (status, kind.unwrap_or_default(), String::from_utf8(body.into()).unwrap())
}

async fn get<T: DeserializeOwned>(uri: &str) -> T {
    let (status, body) = ask("GET", uri, true).await;
    assert_eq!(status, StatusCode::OK, "{body}");
    serde_json::from_str(&body).unwrap()
}

async fn refused(uri: &str) -> ErrorBody {
    let (status, body) = ask("GET", uri, true).await;
    assert_eq!(status, StatusCode::BAD_REQUEST, "{body}");
    serde_json::from_str(&body).unwrap()
}

#[tokio::test]
async fn listener_for_pollers_serves_only_the_health_routes_and_the_metrics() {
    let metrics = Request::get("/metrics").body(Body::empty()).unwrap();
    assert_eq!(
        router::poller_router(Arc::new(Fake { ready: true })).oneshot(metrics).await.unwrap().status(),
        200
    );
    for (path, status) in [
        ("/healthz", 200),
        ("/healthz/services/web", 503),
        ("/healthz/services/web?backends=ignore", 200),
        ("/healthz/services/web?backend=ignore", 400),
        ("/healthz/services/other", 404),
        ("/v1/services", 403),
        ("/v1/connections", 403),
        ("/v1/top", 403),
        ("/", 403),
    ] {
        let routes = router::poller_router(Arc::new(Fake { ready: true }));
        for method in ["GET", "HEAD", "OPTIONS"] {
            let request = Request::builder().method(method).uri(path).body(Body::empty()).unwrap();
            assert_eq!(routes.clone().oneshot(request).await.unwrap().status(), status, "{method} {path}");
        }
    }
}

#[tokio::test]
async fn responses_round_trip_through_json() {
    let source = Arc::new(Fake { ready: true });
    assert_eq!(get::<Members>("/v1/members").await, Arc::clone(&source).members().await);
    assert_eq!(get::<Services>("/v1/services").await, Arc::clone(&source).services(Freshness::Recent).await);
    assert!(get::<Services>("/v1/services?x&wait=true").await.coverage.is_some());
    assert_eq!(get::<Overview>("/v1/status").await, Arc::clone(&source).overview(Freshness::Recent).await);
    assert_eq!(get::<Changes>("/v1/changes").await, source.changes());
    assert_eq!(get::<HealthResponse>("/healthz").await, source.health());
}

#[tokio::test]
async fn explain_takes_both_families_and_both_protocols() {
    let explain: Explain = get("/v1/explain?src=198.51.100.7:1234&dst=192.0.2.1:80").await;
    assert_eq!(explain.protocol, "tcp");
    assert_eq!(explain.source, "198.51.100.7:1234".parse().unwrap());
    let logged: Explain = get("/v1/explain?src=[::ffff:198.51.100.7]:1234&dst=192.0.2.1:80").await;
    assert_eq!(logged.source, explain.source);
    let uri = "/v1/explain?src=[2001:db8::7]:1234&dst=%5B2001:db8::1%5D:53&protocol=udp";
    let explain: Explain = get(uri).await;
    assert_eq!(explain.protocol, "udp");
    assert_eq!(explain.destination, "[2001:db8::1]:53".parse().unwrap());
}

#[tokio::test]
async fn invalid_query_names_parameter_and_fix() {
    for (query, parameter, words) in [
        ("", "src", "src is missing: add"),
        ("?src=198.51.100.7:1", "dst", "dst is missing: add"),
        ("?src=198.51.100.7&dst=192.0.2.1:80", "src", "not an address with a port"),
        ("?src=198.51.100.7:1&dst=[2001:db8::1]:80", "dst", "different address families"),
        ("?src=198.51.100.7:1&dst=192.0.2.1:80&protocol=sctp", "protocol", "use tcp or udp"),
        ("?src=198.51.100.7:1&dst=192.0.2.1:80&proto=udp", "proto", "use src, dst and protocol"),
    ] {
        let body = refused(&format!("/v1/explain{query}")).await;
        assert_eq!(body.parameter.as_deref(), Some(parameter), "{query}");
        assert!(body.error.contains(words), "{query}: {}", body.error);
    }
}

#[tokio::test]
async fn healthz_returns_503_when_not_ready() {
    let (status, body) = ask("GET", "/healthz", false).await;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(serde_json::from_str::<HealthResponse>(&body).unwrap().reasons.len(), 1);
}

#[tokio::test]
async fn livez_names_what_has_stalled() {
    assert_eq!(ask("GET", "/livez", true).await.0, StatusCode::NO_CONTENT);
    let (status, body) = ask("GET", "/livez", false).await;
    assert!(
        status == StatusCode::SERVICE_UNAVAILABLE && body.contains("stalled: the forwarder"),
        "{status} {body}"
    );
}

#[tokio::test]
async fn other_routes_and_methods_are_answered_in_json() {
    let (status, body) = ask("GET", "/v2/members", true).await;
    assert_eq!(status, StatusCode::NOT_FOUND);
    let ErrorBody { error, parameter, .. } = serde_json::from_str(&body).unwrap();
    // The commands recognise an unknown route by the absent parameter.
    assert!(parameter.is_none() && error.contains("/v1/members"));
    let (status, body) = ask("POST", "/v1/members", true).await;
    assert_eq!(status, StatusCode::METHOD_NOT_ALLOWED);
    assert!(serde_json::from_str::<ErrorBody>(&body).unwrap().error.contains("GET"));
}

pub(crate) async fn order(access: &AccessLevel, path: &str, body: &str) -> (StatusCode, String) {
    let request = Request::post(path).body(Body::from(body.to_owned())).unwrap();
    let (status, _, body) = answer(router(Arc::new(Fake { ready: true }), access), request).await;
    (status, body)
}

fn error_in(body: &str) -> String {
    serde_json::from_str::<ErrorBody>(body).unwrap().error
}

#[tokio::test]
async fn only_unix_socket_accepts_actions() {
    let body = r#"{"force": true, "wait": true}"#;
    let (status, reply) = order(&AccessLevel::ReadWrite, "/v1/leave", body).await;
    assert_eq!(status, StatusCode::OK, "{reply}");
    assert_eq!(serde_json::from_str::<Done>(&reply).unwrap().broken, Some(7));
    let (status, reply) = order(&read_only(), "/v1/leave", body).await;
    assert_eq!(status, StatusCode::FORBIDDEN);
    assert!(error_in(&reply).contains("curl --unix-socket /run/phalanx/admin.sock"), "{reply}");
    let (status, reply) = order(&AccessLevel::ReadOnly { socket: None }, "/v1/leave", body).await;
    assert_eq!(status, StatusCode::FORBIDDEN);
    assert!(error_in(&reply).contains("this member has none"), "{reply}");
    // The Unix socket also serves the read-only routes.
    let request = Request::get("/v1/members").body(Body::empty()).unwrap();
    assert_eq!(
        answer(router(Arc::new(Fake { ready: true }), &AccessLevel::ReadWrite), request).await.0,
        StatusCode::OK
    );
}

#[tokio::test]
async fn reload_needs_the_socket_and_reports_a_refusal() {
    assert_eq!(order(&read_only(), "/v1/reload", "").await.0, StatusCode::FORBIDDEN);
    let (status, reply) = order(&AccessLevel::ReadWrite, "/v1/reload", "").await;
    assert_eq!(status, StatusCode::UNPROCESSABLE_ENTITY);
    assert_eq!(serde_json::from_str::<Reload>(&reply).unwrap(), refused_reload());
}

#[tokio::test]
async fn refused_or_malformed_action_explains_why() {
    for (body, wanted, words) in [
        ("", StatusCode::CONFLICT, "use --force"),
        ("{\"farce\": true}", StatusCode::BAD_REQUEST, "unknown field `farce`"),
        ("leave", StatusCode::BAD_REQUEST, "see /openapi.json"),
    ] {
        let (status, reply) = order(&AccessLevel::ReadWrite, "/v1/leave", body).await;
        assert_eq!(status, wanted, "{body}: {reply}");
        assert!(error_in(&reply).contains(words), "{body}: {reply}");
    }
    let (status, reply) =
        order(&AccessLevel::ReadWrite, "/v1/weight", "{\"member\": 9, \"weight\": 5}").await;
    let body: ErrorBody = serde_json::from_str(&reply).unwrap();
    assert_eq!((status, body.parameter.as_deref()), (StatusCode::NOT_FOUND, Some("member")));
    assert_eq!(body.forcible, None);
    let body: ErrorBody =
        serde_json::from_str(&order(&AccessLevel::ReadWrite, "/v1/leave", "").await.1).unwrap();
    assert_eq!(body.forcible.as_deref(), Some("this is the last member"));
    let (status, reply) = ask("GET", "/v1/leave", true).await;
    assert_eq!((status, error_in(&reply).contains("POST")), (StatusCode::METHOD_NOT_ALLOWED, true));
}

/// Existing clients do not expect the media type of RFC 9457.
#[tokio::test]
async fn problem_media_type_is_negotiated() {
    let asked = async |accept: &str| {
        let request = Request::get("/v1/explain").header(header::ACCEPT, accept);
        answer(router(Arc::new(Fake { ready: true }), &read_only()), request.body(Body::empty()).unwrap())
            .await
    };
    let (status, kind, body) = asked("application/json, application/problem+json").await;
    let problem: Problem = serde_json::from_str(&body).unwrap();
    assert_eq!((status, kind.as_str()), (StatusCode::BAD_REQUEST, "application/problem+json"));
    assert_eq!((problem.status, problem.title.as_str()), (400, "Bad Request"));
    assert_eq!((&problem.detail, problem.kind.as_str()), (&problem.body.error, "about:blank"));
    assert_eq!(asked("*/*").await.1, "application/json");
}

async fn metrics_for(accept: Option<&str>) -> (String, Vec<String>) {
    let mut request = Request::get("/metrics");
    if let Some(accept) = accept {
        request = request.header(header::ACCEPT, accept);
    }
    let request = request.body(Body::empty()).unwrap();
    let (status, kind, body) = answer(router(Arc::new(Fake { ready: true }), &read_only()), request).await;
    assert_eq!(status, StatusCode::OK);
    (kind, body.lines().map(str::to_owned).collect())
}

#[tokio::test]
async fn metrics_are_one_family_each_with_help_type_and_escaped_labels() {
    let (kind, lines) = metrics_for(None).await;
    assert_eq!(kind, "text/plain; version=0.0.4; charset=utf-8");
    assert_eq!(
        lines,
        [
            "# HELP phalanx_packets_total Packets processed, by verdict",
            "# TYPE phalanx_packets_total counter",
            "phalanx_packets_total{verdict=\"forward\"} 10",
            "phalanx_packets_total{verdict=\"hand_off\"} 18446744073709551615",
            "# HELP phalanx_unprotected_flows Flows whose backup has not acknowledged them",
            "# TYPE phalanx_unprotected_flows gauge",
            "phalanx_unprotected_flows 2",
            "# HELP phalanx_backend_healthy 1 while the backend is healthy or not checked, else 0",
            "# TYPE phalanx_backend_healthy gauge",
            "phalanx_backend_healthy{service=\"we\\\"b\",backend=\"10.0.2.21\"} 1",
        ]
    );
}

#[tokio::test]
async fn open_metrics_is_served_only_on_request() {
    // The `Accept` headers of Prometheus 2.42 and 3.0.
    let two = "application/openmetrics-text;version=1.0.0,application/openmetrics-text;version=0.0.1;q=0.75,text/plain;version=0.0.4;q=0.5,*/*;q=0.1";
    let three = "application/openmetrics-text;version=1.0.0;escaping=allow-utf-8;q=0.5,text/plain;version=0.0.4;q=0.2,*/*;q=0.1";
    for accept in [two, three, "application/openmetrics-text"] {
        let (kind, lines) = metrics_for(Some(accept)).await;
        assert_eq!(kind, "application/openmetrics-text; version=1.0.0; charset=utf-8", "{accept}");
        assert!(lines.contains(&"# TYPE phalanx_packets counter".to_owned()), "{accept}");
        assert_eq!(lines.last().unwrap(), "# EOF", "{accept}");
    }
    for accept in ["*/*", "text/plain", "text/html, text/plain;q=0.9, application/openmetrics-text;q=0.1", ""]
    {
        let (kind, lines) = metrics_for(Some(accept)).await;
        assert!(kind.starts_with("text/plain; version=0.0.4"), "{accept}: {kind}");
        assert!(!lines.contains(&"# EOF".to_owned()), "{accept}");
    }
}

#[tokio::test]
async fn on_loopback_only_local_hosts_are_answered_except_by_healthz() {
    let names = ["lb1.example.org".to_owned()];
    let ask = async |target: &str, host: Option<&str>, guarded: bool| {
        let mut request = Request::get(target);
        if let Some(host) = host {
            request = request.header(header::HOST, host);
        }
        let router = router(Arc::new(Fake { ready: true }), &read_only());
        let router = if guarded { local_names_only(router, &names) } else { router };
        answer(router, request.body(Body::empty()).unwrap()).await.0
    };
    for host in ["127.0.0.1:7980", "127.0.0.1", "[::1]:7980", "localhost:7980", "LocalHost", "10.0.1.11", ""]
    {
        assert_eq!(ask("/v1/members", Some(host), true).await, StatusCode::OK, "{host}");
    }
    for host in ["lb1.example.org", "LB1.example.org:8443", "lb1.example.org.:7980"] {
        assert_eq!(ask("/v1/members", Some(host), true).await, StatusCode::OK, "{host}");
    }
    assert_eq!(ask("/v1/members", None, true).await, StatusCode::OK, "HTTP/1.0 has no Host");
    for host in [
        "phalanx.example:7980",
        "localhost.example",
        "127.0.0.1.example",
        "user@example",
        "a b",
        "lb1.example.org.example",
        "a.lb1.example.org",
    ] {
        assert_eq!(ask("/healthz", Some(host), true).await, StatusCode::OK, "{host}");
        let status = ask("/v1/members", Some(host), true).await;
        assert_eq!(status, StatusCode::MISDIRECTED_REQUEST, "{host}");
        assert_eq!(ask("/v1/members", Some(host), false).await, StatusCode::OK, "{host}");
    }
    // The error has the usual fields, and always the media type of problem details.
    let foreign = Request::get("/metrics").header(header::HOST, "example").body(Body::empty()).unwrap();
    let guarded = local_names_only(router(Arc::new(Fake { ready: true }), &read_only()), &[]);
    let (_, kind, body) = answer(guarded, foreign).await;
    let problem: Problem = serde_json::from_str(&body).unwrap();
    assert_eq!((kind.as_str(), problem.status), ("application/problem+json", 421));
    assert_eq!(problem.detail, problem.body.error);
    // The check also covers unknown routes, and an absolute target whatever the `Host` header is.
    assert_eq!(ask("/no", Some("example"), true).await, StatusCode::MISDIRECTED_REQUEST);
    let absolute = "http://phalanx.example/metrics";
    assert_eq!(ask(absolute, Some("127.0.0.1"), true).await, StatusCode::MISDIRECTED_REQUEST);
}

/// Finds each `name{label="value"}` in `text`, and returns the metric names with their label names.
fn metric_references(text: &str) -> Vec<(&str, Vec<&str>)> {
    let is_part = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let mut found = Vec::new();
    for (at, _) in text.match_indices("phalanx_") {
        let name = text[at..].split(|c| !is_part(c)).next().unwrap_or_default();
        let rest = &text[at + name.len()..];
        let matchers =
            rest.strip_prefix('{').and_then(|rest| rest.split_once('}')).map_or("", |(inside, _)| inside);
        let labels = matchers
            .split(',')
            .filter_map(|matcher| matcher.split_once('='))
            .map(|(label, _)| label.trim().trim_end_matches('!'));
        found.push((name, labels.collect()));
    }
    found
}

#[test]
fn alerts_and_dashboard_use_existing_metrics() {
    let alerts = include_str!("../../../packaging/monitoring/alerts.yml");
    let dashboard = include_str!("../../../packaging/monitoring/dashboard.json");
    for (name, labels) in metric_references(alerts).into_iter().chain(metric_references(dashboard)) {
        let metric = metrics::ALL.iter().find(|metric| {
            let suffix = if metric.kind == MetricKind::Counter { "_total" } else { "" };
            name == format!("{}{suffix}", metric.name)
        });
        let metric = metric.unwrap_or_else(|| panic!("there is no {name}"));
        assert!(
            labels.iter().all(|label| metric.labels.contains(label)),
            "{name} has other labels: {labels:?}"
        );
    }
    assert_eq!(
        metric_references("x(phalanx_a_total{b=\"c\", d=~\"e\"}[1m])"),
        [("phalanx_a_total", vec!["b", "d"])]
    );
}

#[tokio::test]
async fn metrics_can_be_selected_by_name() {
    let (_, all) = ask("GET", "/metrics", true).await;
    let first = all.lines().find(|line| !line.starts_with('#')).unwrap();
    let name = first.split(['{', ' ']).next().unwrap();
    let (_, selected) = ask("GET", &format!("/metrics?name%5B%5D={name}&name[]=other"), true).await;
    assert!(selected.contains(first), "{selected}");
    assert!(selected.lines().all(|line| line.contains(name)), "{selected}");
    assert_eq!(ask("GET", "/metrics?name[]=other", true).await.1, "");
    assert_eq!(ask("GET", "/metrics?other=1", true).await.1, all);
}

#[test]
fn metric_names_are_unique() {
    let names: std::collections::BTreeSet<&str> = metrics::ALL.iter().map(|metric| metric.name).collect();
    assert_eq!(names.len(), metrics::ALL.len());
}

#[test]
fn host_name_counts_with_and_without_its_domain() {
    assert_eq!(host_names("lb1.example.org"), ["lb1.example.org", "lb1"]);
    assert_eq!(host_names("lb1"), ["lb1"]);
    assert_eq!(host_names(""), [""; 0]);
}
