//! An API server on loopback, with versions, pages, watches and faults.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::time::Duration;

use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::{Query, State};
use axum::http::{Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use phalanx_config::KubernetesConfig;
use serde_json::{Value, json};
use tempfile::NamedTempFile;
use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::fixtures::{node, pool, with};

/// Ends a test whose condition never comes true.
pub(super) const PATIENCE: Duration = Duration::from_secs(60);

pub(super) struct FakeApiServer {
    store: watch::Sender<Store>,
    kubeconfig: NamedTempFile,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Fault {
    #[default]
    None,
    /// Every connection breaks.
    Down,
    /// Requests and watches wait until the fault ends.
    Stalled,
    /// Requests for this resource are refused.
    Forbidden(&'static str),
    /// Every page of a list but the first has expired.
    ExpiredPages,
    /// A watch from a compacted version fails with this HTTP status, instead of an error in the stream.
    WatchStatus(u16),
    /// Writes of a status take effect, but their replies are lost.
    LostReplies,
}

#[derive(Default)]
pub(super) struct Store {
    pub(super) fault: Fault,
    /// Each request as `VERB RESOURCE`. A page after the first has the verb `continue`, and a watch adds its version.
    requests: Vec<String>,
    version: u64,
    /// The objects by resource and name. Namespaces are ignored.
    objects: BTreeMap<(String, String), Value>,
    /// The version, resource and content of each watch event.
    history: Vec<(u64, String, Value)>,
    /// The oldest version from which a watch can start.
    oldest: u64,
    /// A watch ends when this changes.
    epoch: u64,
}

impl FakeApiServer {
    /// Starts a server with the nodes 1 to 3. It runs until the test's runtime ends.
    pub(super) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let kubeconfig = json!({
            "current-context": "test",
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "clusters": [{"name": "test", "cluster": {"server": format!("http://{}", listener.local_addr().unwrap())}}],
            "users": [{"name": "test", "user": {}}],
        });
        let server = Self { store: watch::Sender::default(), kubeconfig: NamedTempFile::new().unwrap() };
        std::fs::write(&server.kubeconfig, kubeconfig.to_string()).unwrap();
        (1..=3).for_each(|number| server.put(node(number)));
        let router = axum::Router::new().fallback(handle).with_state(server.store.clone());
        tokio::spawn(axum::serve(listener, router).into_future());
        server
    }

    pub(super) fn config(&self) -> KubernetesConfig {
        KubernetesConfig {
            kubeconfig: Some(self.kubeconfig.path().to_owned()),
            // The nodes' addresses are not this host's.
            node_health_port: 0,
            pools: vec![pool("lan", &["198.18.0.0/16"])],
            ..KubernetesConfig::default()
        }
    }

    pub(super) fn put(&self, object: Value) {
        self.change(|store| drop(store.put(object)));
    }

    pub(super) fn set_fault(&self, fault: Fault) {
        self.change(|store| store.fault = fault);
    }

    /// Makes changes that clients see at the same instant.
    pub(super) fn change(&self, change: impl FnOnce(&mut Store)) {
        self.store.send_modify(change);
    }

    pub(super) fn read(&self) -> watch::Ref<'_, Store> {
        self.store.borrow()
    }

    pub(super) async fn wait_until(&self, condition: impl FnMut(&Store) -> bool) {
        let mut store = self.store.subscribe();
        let is_met = tokio::time::timeout(PATIENCE, store.wait_for(condition)).await.is_ok();
        assert!(is_met, "requests: {:?}", self.read().requests);
    }
}

impl Store {
    pub(super) fn put(&mut self, mut object: Value) -> Value {
        object["metadata"]["resourceVersion"] = (self.version + 1).to_string().into();
        let resource = object["kind"].as_str().unwrap().to_lowercase() + "s";
        let key = (resource.clone(), object["metadata"]["name"].as_str().unwrap().to_owned());
        let kind = if self.objects.insert(key, object.clone()).is_some() { "MODIFIED" } else { "ADDED" };
        self.record(&resource, kind, object.clone());
        object
    }

    pub(super) fn delete(&mut self, resource: &str, name: &str) {
        let object = self.objects.remove(&(resource.to_owned(), name.to_owned())).unwrap();
        self.record(resource, "DELETED", object);
    }

    /// Sends a bookmark, and returns its version.
    pub(super) fn bookmark(&mut self, resource: &str) -> u64 {
        self.record(resource, "BOOKMARK", json!({"apiVersion": "v1", "kind": "Bookmark"}));
        self.version
    }

    /// Ends all watches, as their timeout does.
    pub(super) fn end_watches(&mut self) {
        self.epoch += 1;
    }

    /// Ends all watches and forgets their history, as a restart does.
    pub(super) fn restart(&mut self) {
        self.end_watches();
        self.history.clear();
        self.version += 1;
        self.oldest = self.version;
    }

    /// Returns the number of requests that start with `prefix`.
    pub(super) fn count(&self, prefix: &str) -> usize {
        self.requests.iter().filter(|request| request.starts_with(prefix)).count()
    }

    pub(super) fn all(&self, resource: &str) -> impl Iterator<Item = &Value> {
        self.objects.iter().filter(move |((own, _), _)| own == resource).map(|(_, object)| object)
    }

    /// Returns every version of the objects since the last restart.
    pub(super) fn versions(&self, resource: &str) -> impl Iterator<Item = &Value> {
        self.history.iter().filter(move |(_, own, _)| own == resource).map(|(.., event)| &event["object"])
    }

    fn record(&mut self, resource: &str, kind: &str, object: Value) {
        self.version += 1;
        let object = with(object, json!({"metadata": {"resourceVersion": self.version.to_string()}}));
        self.history.push((self.version, resource.to_owned(), json!({"type": kind, "object": object})));
    }

    fn page(&self, resource: &str, query: &HashMap<String, String>) -> Response {
        let number = |name: &str| query.get(name).map(|text| text.parse::<usize>().unwrap());
        let (start, limit) = (number("continue").unwrap_or(0), number("limit").unwrap());
        if start > 0 && self.fault == Fault::ExpiredPages {
            return refusal(410);
        }
        let items: Vec<&Value> = self.all(resource).skip(start).take(limit).collect();
        let next = (self.all(resource).count() > start + limit).then(|| (start + limit).to_string());
        let metadata = json!({"resourceVersion": self.version.to_string(), "continue": next});
        Json(json!({"metadata": metadata, "items": items})).into_response()
    }

    /// Handles a request for one object. A write is conditional on the version in its body.
    fn access(&mut self, method: &Method, resource: &str, name: Option<&str>, body: Value) -> Response {
        let name = name.or(body["metadata"]["name"].as_str()).unwrap();
        let old = self.objects.get(&(resource.to_owned(), name.to_owned())).cloned();
        let version = &body["metadata"]["resourceVersion"];
        match (method.as_str(), old) {
            ("POST", None) => Json(self.put(body)).into_response(),
            (_, None) => refusal(404),
            ("GET", Some(old)) => Json(old).into_response(),
            ("POST", _) => refusal(409),
            (_, Some(old)) if !version.is_null() && old["metadata"]["resourceVersion"] != *version => {
                refusal(409)
            }
            ("PUT", _) => Json(self.put(body)).into_response(),
            (_, Some(old)) => {
                let new = self.put(with(old, body));
                if self.fault == Fault::LostReplies { broken() } else { Json(new).into_response() }
            }
        }
    }
}

async fn handle(
    State(store): State<watch::Sender<Store>>,
    method: Method,
    uri: Uri,
    Query(query): Query<HashMap<String, String>>,
    body: Bytes,
) -> Response {
    let path: Vec<&str> = uri.path().split('/').skip_while(|segment| *segment != "v1").skip(1).collect();
    let path = if path[0] == "namespaces" { &path[2..] } else { &path };
    let (resource, name) = (path[0], path.get(1).copied());
    let watched = query.contains_key("watch").then(|| query["resourceVersion"].parse::<u64>().unwrap());
    let is_list = method == Method::GET && name.is_none();
    let request = match watched {
        Some(version) => format!("watch {resource} {version}"),
        None if query.contains_key("continue") => format!("continue {resource}"),
        None if is_list => format!("list {resource}"),
        None => format!("{} {resource}", method.as_str().to_lowercase()),
    };
    store.send_modify(|store| store.requests.push(request));
    let mut receiver = store.subscribe();
    let (fault, oldest) = {
        let state = receiver.wait_for(|store| store.fault != Fault::Stalled).await.unwrap();
        (state.fault, state.oldest)
    };
    match (fault, watched) {
        (Fault::Down, _) => broken(),
        (Fault::Forbidden(forbidden), _) if forbidden == resource => refusal(403),
        (Fault::WatchStatus(code), Some(version)) if version < oldest => refusal(code),
        (_, Some(version)) if version < oldest => {
            format!("{}\n", json!({"type": "ERROR", "object": status(410)})).into_response()
        }
        (_, Some(version)) => watch_from(receiver, resource.to_owned(), version),
        _ if is_list => store.borrow().page(resource, &query),
        _ => {
            let (body, mut response) = (serde_json::from_slice(&body).unwrap_or_default(), None);
            store.send_modify(|store| response = Some(store.access(&method, resource, name, body)));
            response.unwrap()
        }
    }
}

fn watch_from(store: watch::Receiver<Store>, resource: String, version: u64) -> Response {
    let epoch = store.borrow().epoch;
    let lines = stream::unfold((store, resource, version), move |(mut store, resource, seen)| async move {
        let line = loop {
            {
                let state = store.borrow_and_update();
                let new = &state.history[state.history.partition_point(|(version, ..)| *version <= seen)..];
                match (state.fault, new.iter().find(|(_, own, _)| *own == resource)) {
                    (Fault::Down, _) => break Err(io::Error::other("down")),
                    (Fault::Stalled, _) => {}
                    (_, Some((version, _, event))) if seen >= state.oldest => {
                        break Ok((*version, format!("{event}\n")));
                    }
                    _ if state.epoch != epoch => return None,
                    _ => {}
                }
            }
            store.changed().await.ok()?;
        };
        let seen = line.as_ref().map_or(seen, |(version, _)| *version);
        Some((line.map(|(_, text)| text), (store, resource, seen)))
    });
    Body::from_stream(lines).into_response()
}

/// Returns a response that makes the server close the connection.
fn broken() -> Response {
    Body::from_stream(stream::iter([Err::<Bytes, _>(io::Error::other("down"))])).into_response()
}

fn refusal(code: u16) -> Response {
    (StatusCode::from_u16(code).unwrap(), Json(status(code))).into_response()
}

fn status(code: u16) -> Value {
    let reason = StatusCode::from_u16(code).unwrap().canonical_reason().unwrap().replace(' ', "");
    json!({"apiVersion": "v1", "kind": "Status", "status": "Failure", "code": code, "reason": reason, "message": reason})
}
