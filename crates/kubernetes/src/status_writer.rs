//! Writes the status of Services.

use std::net::IpAddr;
use std::time::Instant;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client};
use serde_json::{Value, json};
use tokio::sync::{Semaphore, watch};

use crate::Error;
use crate::client::{backoff, request};
use crate::cluster::Cluster;
use crate::election::Tenure;
use crate::events::EventQueue;
use crate::objects::CONDITION;
use crate::report::{Reason, Report};
use crate::status::{ConditionWrite, StatusWrite};

/// The most requests in flight. It bounds the load on the API server when hundreds of Services arrive together.
const CONCURRENCY: u32 = 8;
/// A write is reported after this many failures, which take a few seconds.
const FAILURES_TO_REPORT: u32 = 4;

pub(crate) struct StatusWriter {
    client: Client,
    cluster: watch::Receiver<Cluster>,
    tenure: watch::Receiver<Tenure>,
    events: EventQueue,
    in_flight: Semaphore,
}

impl StatusWriter {
    pub(crate) fn new(
        client: Client,
        cluster: watch::Receiver<Cluster>,
        tenure: watch::Receiver<Tenure>,
        events: EventQueue,
    ) -> Self {
        Self { client, cluster, tenure, events, in_flight: Semaphore::new(CONCURRENCY as usize) }
    }

    /// Repeats a write until it succeeds, its Service changes or `term` ends.
    pub(crate) async fn write(&self, term: u64, write: StatusWrite) {
        let mut failures = 0;
        loop {
            let permit = self.in_flight.acquire().await;
            let tenure = *self.tenure.borrow();
            if tenure.current_term() != Some(term)
                || !self.cluster.borrow().has_version(&write.service, &write.version)
            {
                return;
            }
            if tenure.may_write(Instant::now()) {
                match self.send(&write).await {
                    Ok(()) => return self.report_success(&write),
                    Err(error) if error.is_lost_race() => return,
                    Err(error) => {
                        failures += 1;
                        if failures == FAILURES_TO_REPORT {
                            tracing::warn!(service = %write.service, %error, "cannot write Service status");
                            self.report(
                                &write,
                                Reason::AllocationFailed,
                                format!("cannot write the status: {error}"),
                            );
                        }
                    }
                }
            }
            drop(permit);
            tokio::time::sleep(backoff(failures)).await;
        }
    }

    /// Waits for the requests in flight.
    pub(crate) async fn flush(&self) {
        drop(self.in_flight.acquire_many(CONCURRENCY).await);
    }

    async fn send(&self, write: &StatusWrite) -> Result<(), Error> {
        let api: Api<Service> = Api::namespaced(self.client.clone(), &write.service.namespace);
        let params = PatchParams { field_manager: Some("phalanx".to_owned()), ..PatchParams::default() };
        request(api.patch_status(&write.service.name, &params, &Patch::Strategic(patch(write))))
            .await
            .map(drop)
    }

    fn report_success(&self, write: &StatusWrite) {
        let addresses = write.addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(" and ");
        if write.ports.is_some() {
            tracing::info!(service = %write.service, %addresses, "Service status written");
        }
        if write.is_assignment {
            self.report(write, Reason::AddressAssigned, format!("assigned {addresses}"));
        }
    }

    fn report(&self, write: &StatusWrite, reason: Reason, message: String) {
        self.events.push(Report { object: write.service.clone(), uid: write.uid.clone(), reason, message });
    }
}

/// Returns the strategic merge patch for a write, which keeps the conditions of other types. The API server refuses it
/// with status 409 if the Service has another version.
pub(crate) fn patch(write: &StatusWrite) -> Value {
    let mut status = json!({});
    if let Some(ports) = &write.ports {
        let entry = |address: &IpAddr| {
            let ports = ports.iter().map(|port| {
                let mut entry = json!({"port": port.number, "protocol": port.protocol});
                if let Some(error) = write.port_errors.get(&(*address, port.clone())) {
                    entry["error"] = json!(error);
                }
                entry
            });
            json!({"ip": address, "ipMode": "VIP", "ports": ports.collect::<Value>()})
        };
        status["loadBalancer"] = json!({"ingress": write.addresses.iter().map(entry).collect::<Value>()});
    }
    match &write.condition {
        ConditionWrite::Keep => {}
        ConditionWrite::Remove => status["conditions"] = json!([{"type": CONDITION, "$patch": "delete"}]),
        ConditionWrite::Set(condition) => {
            status["conditions"] = json!([{
                "type": CONDITION,
                "status": if condition.is_true { "True" } else { "False" },
                "reason": condition.reason,
                "message": condition.message,
                "lastTransitionTime": condition.since.clone().unwrap_or_else(|| Time(Timestamp::now())),
            }]);
        }
    }
    json!({"metadata": {"resourceVersion": write.version}, "status": status})
}
