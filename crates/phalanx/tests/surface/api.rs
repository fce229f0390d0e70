//! The admin API's routes, JSON fields and metrics. The real router serves a stub of the daemon on Unix sockets.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use phalanx_admin::metrics;
use phalanx_admin::{
    AdminSource, BackendCondition, CatalogSource, Changes, ClusterProblems, ConnectionQuery, Connections,
    DoctorReport, Done, Edit, EditRefusal, EditRequest, EditResult, EventQuery, Events, Explain, FlowQuery,
    Freshness, HealthResponse, History, Members, OperatorAction, Overview, Refusal, Reload, Sample,
    ServiceHealth, ServiceSource, Services, Tagged, TopClients, TopQuery,
};
use phalanx_admin_server::exposition::{self, Format};
use phalanx_admin_server::{AccessLevel, Tokens, local_names_only, router};
use phalanx_config::{ServiceDefinition, ServiceDefinitions};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::runtime::Runtime;

use super::inventory::{Checked, JsonField, assert_kept, check_metric, columns, ensure};

/// Entries are `LISTENER METHOD TARGET STATUS MEDIA-TYPE [HEADER or JSON BODY]`. [`Api::start`] names the listeners.
/// The media type of a response without a body is `-`.
#[test]
fn released_routes_respond_as_before() {
    let api = Api::start();
    let controls = [
        "tcp GET /v1/other 200 application/json",
        "tcp PUT /v1/members 200 application/json",
        "tcp GET /v1/members 200 text/plain",
        "tcp GET /v1/members 200 application/json Host: checker.example",
        "socket POST /v1/drain 200 application/json {\"other\":1}",
    ];
    assert_kept("routes", &controls, |entry| {
        let [listener, method, target, status, media_type, extra] = columns(entry);
        let (head, _) = api.request(listener, method, target, extra);
        let has_type = media_type == "-"
            || head.to_ascii_lowercase().contains(&format!("\r\ncontent-type: {media_type}"));
        ensure(head.starts_with(&format!("HTTP/1.1 {status} ")) && has_type, head)
    });
}

/// Entries are [`JsonField`]s. The OpenAPI document is generated from the types that the API serialises.
#[test]
fn released_json_fields_are_in_the_openapi_document() {
    let (_, body) = Api::start().request("tcp", "GET", "/openapi.json", "");
    let openapi: Value = serde_json::from_str(&body).expect("JSON");
    let source = super::source(|name| ["phalanx", "status", "config"].contains(&name))
        + include_str!("../../../admin/src/connection_types.rs");
    let controls = [
        "/v1/other local integer",
        "/v1/members members[].other integer",
        "/v1/members members[].id string",
        "/v1/members pending_view string",
        "/v1/members members[].state string = no such state",
        "/v1/changes changes[].level string = fatal",
        "/v1/services services[].backends[].health string = healthy, unhealthy",
    ];
    assert_kept("json", &controls, |entry| check_schema(&openapi, &source, &JsonField::parse(entry)));
}

/// See [`check_metric`] for the format. Only a running daemon has label values, so the cluster test checks those.
/// It skips `conditional-metrics.txt`, whose metrics exist only with a takeover, with Kubernetes or with TLS.
#[test]
fn released_metrics_keep_their_types_and_labels() {
    let samples = metrics::ALL.iter().map(|metric| Sample::new(metric, &vec!["any"; metric.labels.len()], 1));
    let exposition = exposition::text(samples.collect(), Format::Prometheus).expect("the metrics");
    let controls = ["gauge phalanx_other", "counter phalanx_flows state", "gauge phalanx_flows other"];
    for kind in ["metrics", "conditional-metrics"] {
        assert_kept(kind, &controls, |entry| {
            let without_values: Vec<&str> =
                entry.split(' ').filter_map(|word| word.split('=').next()).collect();
            check_metric(&exposition, &without_values.join(" "))
        });
    }
}

fn check_schema(openapi: &Value, source: &str, field: &JsonField<'_>) -> Checked {
    let (method, route) = field.document.split_at(field.document.find('/').ok_or("no route")?);
    let (route, status) = route.split_once(':').unwrap_or((route, "200"));
    let operations = &openapi["paths"][route];
    let operation = match method.strip_suffix(':') {
        Some(method) => &operations[method],
        None => operations.get("get").unwrap_or(&operations["post"]),
    };
    let content = operation["responses"][status]["content"].as_object().ok_or("no such response")?;
    let mut schema = &content.values().next().ok_or("no media type")?["schema"];
    for step in field.path.split('.') {
        let child = |schema, pointer: &str| {
            let found = parts(openapi, schema).into_iter().find_map(|part| part.pointer(pointer));
            found.ok_or(format!("the schema has no {step}"))
        };
        schema = child(schema, &format!("/properties/{}", step.trim_end_matches("[]")))?;
        if step.ends_with("[]") {
            schema = child(schema, "/items")?;
        }
    }
    let parts = parts(openapi, schema);
    let listed = |keyword: &str| -> Vec<&str> {
        let lists = parts.iter().filter_map(|part| part.get(keyword));
        let items = lists.flat_map(|list| list.as_array().map_or(std::slice::from_ref(list), Vec::as_slice));
        items.filter_map(Value::as_str).collect()
    };
    // The document declares fields that may be absent as nullable too.
    let is_allowed =
        |found: &&str| field.types.contains(found) || (*found == "null" && field.types.contains(&"absent"));
    let types = listed("type");
    ensure(
        types.contains(&field.types[0]) && types.iter().all(is_allowed),
        format!("the type is {types:?}"),
    )?;
    // Most enumerations are plain strings in the document, so the code that produces their values is searched instead.
    let declared = listed("enum");
    // A released client fails to parse a value that it does not know, so new information needs a new field.
    let added: Vec<_> =
        declared.iter().filter(|value| !field.values.is_empty() && !field.values.contains(value)).collect();
    // A definition has only the values that an operator has written, and the commands print it unparsed.
    let is_definition = ["/v1/services/-/export", "/v1/services/{name}"].contains(&field.document);
    ensure(added.is_empty() || is_definition, format!("the values {added:?} are new"))?;
    field.values.iter().try_for_each(|value| {
        let exists = if declared.is_empty() {
            source.contains(&format!("\"{value}\""))
        } else {
            declared.contains(value)
        };
        ensure(exists, format!("the value {value:?} is gone"))
    })
}

/// Returns a schema and all schemas that it refers to or is composed of.
fn parts<'a>(openapi: &'a Value, schema: &'a Value) -> Vec<&'a Value> {
    let referenced = schema["$ref"].as_str().and_then(|path| openapi.pointer(path.trim_start_matches('#')));
    let composed = ["allOf", "oneOf", "anyOf"].into_iter().filter_map(|key| schema[key].as_array()).flatten();
    let nested = referenced.into_iter().chain(composed).flat_map(|part| parts(openapi, part));
    std::iter::once(schema).chain(nested).collect()
}

const TOKENS: &str = "reader read-only secret-of-the-reader\nwriter read-write secret-of-the-writer";

struct Api {
    directory: TempDir,
    _runtime: Runtime,
}

impl Api {
    /// Starts four listeners: `tcp` has the rights of `admin.listen`, `socket` has those of `admin.socket`, `token`
    /// requires one of [`TOKENS`], and `unready` is the socket of a member that is not ready and refuses all actions.
    fn start() -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let runtime = Runtime::new().expect("a runtime");
        for (name, ready, access) in [
            ("tcp", true, AccessLevel::ReadOnly { socket: None }),
            ("socket", true, AccessLevel::ReadWrite),
            ("token", true, AccessLevel::ByToken(Tokens::parse(TOKENS).expect("a token file"))),
            ("unready", false, AccessLevel::ReadWrite),
        ] {
            let _context = runtime.enter();
            let listener = tokio::net::UnixListener::bind(directory.path().join(name)).expect("bind");
            let router = local_names_only(router(Arc::new(Stub { ready }), &access), &[]);
            runtime.spawn(axum::serve(listener, router).into_future());
        }
        Self { directory, _runtime: runtime }
    }

    /// Returns the head and the body of the response. `extra` is empty, a header line or a JSON body.
    fn request(&self, listener: &str, method: &str, target: &str, extra: &str) -> (String, String) {
        let (header, body) = match extra {
            "" => (String::new(), ""),
            body if body.starts_with('{') => (String::new(), body),
            header => (format!("{header}\r\n"), ""),
        };
        let host = if header.starts_with("Host:") { "" } else { "Host: localhost\r\n" };
        let request = format!(
            "{method} {target} HTTP/1.1\r\n{host}Connection: close\r\n{header}Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut stream = UnixStream::connect(self.directory.path().join(listener)).expect("connect");
        stream.write_all(request.as_bytes()).expect("write");
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("read");
        let (head, body) = response.split_once("\r\n\r\n").expect("a response");
        (head.to_owned(), body.to_owned())
    }
}

/// A daemon without members, whose catalog has the service `web`. Its responses are built from JSON that a released
/// daemon could have sent.
struct Stub {
    ready: bool,
}

/// The only member that the stub's actions do not find.
const UNKNOWN_MEMBER: u32 = 99;

fn tagged<T: DeserializeOwned>(response: Value) -> Tagged<T> {
    Tagged { value: released(response), etag: Some("current".to_owned()) }
}

fn released<T: DeserializeOwned>(response: Value) -> T {
    serde_json::from_value(response).expect("today's client can read a released daemon's response")
}

impl AdminSource for Stub {
    async fn members(self: Arc<Self>) -> Members {
        let members = json!({"cluster": "", "local": 1, "view_digest": "", "warnings": [], "members": []});
        let sites = json!([{"name": "berlin", "members": 1, "loss_breaks": 0}]);
        Members { sites: released(sites), ..released(members) }
    }

    async fn overview(self: Arc<Self>, _: Freshness) -> Overview {
        released(json!({
            "cluster": "", "local": 1, "version": "", "forwarder": "", "uptime_ms": 0, "health": self.health(),
            "warnings": [], "members": [], "lost": [], "vips": [], "services": 0, "backends": 0, "unhealthy": [],
            "overrides": [], "history": [],
        }))
    }

    async fn connections(self: Arc<Self>, _: ConnectionQuery) -> Result<Connections, Refusal> {
        let coverage = json!({"age_ms": 0, "complete": true, "missing": [], "warnings": []});
        Ok(released(json!({"connections": [], "matched": 0, "coverage": coverage})))
    }

    async fn top(self: Arc<Self>, _: TopQuery) -> Result<TopClients, Refusal> {
        let coverage = json!({"age_ms": 0, "complete": true, "missing": [], "warnings": []});
        Ok(released(json!({"clients": [], "connections": 0, "approximate": false, "coverage": coverage})))
    }

    async fn problems(self: Arc<Self>, _: Freshness) -> ClusterProblems {
        released(json!({"problems": [], "missing": []}))
    }

    async fn events(self: Arc<Self>, _: EventQuery) -> Events {
        released(json!({"events": [], "missing": []}))
    }

    async fn doctor(self: Arc<Self>, freshness: Freshness) -> DoctorReport {
        Arc::new(phalanx_testkit::admin::Fake { ready: self.ready }).doctor(freshness).await
    }

    async fn reload(self: Arc<Self>) -> Result<Reload, Refusal> {
        Ok(released(json!({
            "applied": self.ready, "file": "", "at_ms": 0, "trigger": "api", "errors": [], "warnings": [],
            "needs_restart": [],
        })))
    }

    async fn services(self: Arc<Self>, _: Freshness) -> Services {
        released(json!({"services": []}))
    }

    fn changes(&self) -> Changes {
        released(json!({"changes": []}))
    }

    async fn explain(self: Arc<Self>, flow: FlowQuery) -> Explain {
        released(json!({
            "source": flow.source, "destination": flow.destination, "protocol": flow.protocol_name(), "hash": "",
            "row": 0, "ranking": [], "deviates": false, "holders": [], "silent": [], "verdict": "",
        }))
    }

    fn stalled(&self) -> Vec<&'static str> {
        Vec::new()
    }

    fn service_health(&self, name: &str, _: BackendCondition) -> Option<ServiceHealth> {
        (name == "web").then(|| released(json!({"serving": self.ready, "reason": null})))
    }

    fn health(&self) -> HealthResponse {
        released(json!({"ready": self.ready, "safe_to_lose": self.ready, "reasons": []}))
    }

    async fn act(self: Arc<Self>, action: OperatorAction) -> Result<Done, Refusal> {
        match action {
            _ if !self.ready => Err(Refusal::Conflict(String::new())),
            OperatorAction::Drain(order) if order.member == Some(UNKNOWN_MEMBER) => {
                Err(Refusal::Unknown("member", String::new()))
            }
            _ => Ok(released(json!({"done": "", "warnings": []}))),
        }
    }

    async fn metrics(self: Arc<Self>) -> Vec<Sample> {
        Vec::new()
    }
}

impl CatalogSource for Stub {
    async fn edit(self: Arc<Self>, request: EditRequest) -> Result<Tagged<EditResult>, EditRefusal> {
        match request.edit {
            _ if !self.ready => Err(EditRefusal::Other(Refusal::Conflict(String::new()))),
            _ if request.if_match.is_some() => Err(EditRefusal::Precondition(String::new())),
            Edit::Apply { document, .. } if document.text.contains("no_such_field") => {
                Err(EditRefusal::Invalid(released(json!([{"field": "", "line": 1, "message": ""}]))))
            }
            _ => {
                Ok(tagged(json!({"dry_run": request.dry_run, "changes": [], "lagging": [], "warnings": []})))
            }
        }
    }

    async fn export(&self, _: &[ServiceSource]) -> Result<Tagged<ServiceDefinitions>, Refusal> {
        Ok(tagged(json!({"service": []})))
    }

    async fn history(&self, _: usize) -> Result<History, Refusal> {
        Ok(History::default())
    }

    fn definition(&self, name: &str) -> Result<Tagged<ServiceDefinition>, Refusal> {
        if name != "web" {
            return Err(Refusal::Unknown("service", String::new()));
        }
        Ok(tagged(json!({"name": name, "address": "192.0.2.1", "port": 80, "method": "l2"})))
    }
}
