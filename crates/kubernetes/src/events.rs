//! Records Events.

use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::api::events::v1::Event;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use k8s_openapi::jiff::Timestamp;
use kube::api::PostParams;
use kube::{Api, Client};
use tokio::sync::mpsc;

use crate::Error;
use crate::client::{backoff, request};
use crate::report::Report;

/// The most Events that wait for the API server: three for each of the most VIPs that a member can have.
const QUEUE: usize = 6144;
/// The attempts for one Event while the API server is unavailable. They take about 20 s.
const ATTEMPTS: u32 = 8;
/// The API's limits for `note` and `reportingInstance`, in bytes.
const MAX_NOTE: usize = 1024;
const MAX_INSTANCE: usize = 128;

/// Events that are yet to be sent. As everywhere in Kubernetes, their delivery is best effort.
#[derive(Clone)]
pub(crate) struct EventQueue(mpsc::Sender<Report>);

impl EventQueue {
    /// Returns the queue, and the future that sends its Events.
    pub(crate) fn new(client: Client, identity: &str) -> (Self, impl Future<Output = ()>) {
        let (sender, mut receiver) = mpsc::channel(QUEUE);
        let send_all = async move {
            while let Some(report) = receiver.recv().await {
                if let Err(error) = send(&client, &report, identity).await {
                    tracing::warn!(service = %report.object, %error, "cannot record Kubernetes Event");
                }
            }
        };
        (Self(sender), send_all)
    }

    pub(crate) fn push(&self, report: Report) {
        if self.0.try_send(report).is_err() {
            tracing::debug!("Kubernetes Event dropped");
        }
    }
}

async fn send(client: &Client, report: &Report, identity: &str) -> Result<(), Error> {
    // The Events of a Node are in the default namespace.
    let api: Api<Event> = Api::namespaced(client.clone(), namespace(report).unwrap_or("default"));
    let (event, mut failures) = (event(report, identity, Timestamp::now()), 0);
    loop {
        match request(api.create(&PostParams::default(), &event)).await {
            Err(Error::Unreachable(_) | Error::Refused { code: 429 | 500.., .. })
                if failures + 1 < ATTEMPTS =>
            {
                failures += 1;
                tokio::time::sleep(backoff(failures)).await;
            }
            // An earlier attempt has succeeded, or the namespace is gone.
            Err(error) if error.is_lost_race() => return Ok(()),
            result => return result.map(drop),
        }
    }
}

fn namespace(report: &Report) -> Option<&str> {
    Some(report.object.namespace.as_str()).filter(|namespace| !namespace.is_empty())
}

fn event(report: &Report, identity: &str, now: Timestamp) -> Event {
    let cut = |text: &str, limit| Some(text[..text.floor_char_boundary(limit)].to_owned());
    let name = format!("{}.{:x}", report.object.name, now.as_nanosecond());
    Event {
        metadata: ObjectMeta { name: Some(name), ..ObjectMeta::default() },
        event_time: Some(MicroTime(now)),
        type_: Some(if report.reason.is_warning() { "Warning" } else { "Normal" }.to_owned()),
        reason: Some(format!("{:?}", report.reason)),
        action: Some("Reconcile".to_owned()),
        note: cut(&report.message, MAX_NOTE),
        regarding: Some(ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some(report.reason.kind().to_owned()),
            namespace: namespace(report).map(str::to_owned),
            name: Some(report.object.name.clone()),
            uid: Some(report.uid.clone()),
            ..ObjectReference::default()
        }),
        reporting_controller: Some("phalanx".to_owned()),
        reporting_instance: cut(identity, MAX_INSTANCE),
        ..Event::default()
    }
}
