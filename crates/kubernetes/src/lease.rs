//! Reads and writes the allocator's Lease.

use std::time::{Duration, Instant};

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use kube::api::PostParams;
use kube::{Api, Client};

use crate::Error;
use crate::client::request;
use crate::election::{Election, Holder, LEASE_DURATION, Tenure};

/// The time between the holder's renewals.
const RENEW_INTERVAL: Duration = Duration::from_secs(2);
/// The time between the other members' reads, and so the longest pause in allocation after an orderly exit.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct Elector {
    api: Api<Lease>,
    name: String,
    identity: String,
    election: Election,
}

impl Elector {
    pub(crate) fn new(client: Client, class: &str, identity: &str) -> Self {
        let (api, name) = (Api::default_namespaced(client), lease_name(class));
        Self { api, name, identity: identity.to_owned(), election: Election::default() }
    }

    pub(crate) const fn tenure(&self) -> Tenure {
        self.election.tenure()
    }

    /// Returns the time until the next [`Self::campaign`].
    pub(crate) fn interval(&self) -> Duration {
        if self.tenure().may_write(Instant::now()) { RENEW_INTERVAL } else { POLL_INTERVAL }
    }

    /// Takes or renews the Lease if this member may.
    pub(crate) async fn campaign(&mut self) -> Result<(), Error> {
        match self.try_campaign().await {
            Err(Error::Refused { code: 409, .. }) => Ok(()),
            result => result.inspect_err(|_| self.election.handle_failure()),
        }
    }

    /// Ends the term. The Lease stays taken until [`Self::release`].
    pub(crate) const fn resign(&mut self) {
        self.election.resign();
    }

    /// Frees the Lease if this member holds it, so that another need not wait for its expiry.
    pub(crate) async fn release(&self) -> Result<(), Error> {
        let lease = request(self.api.get_opt(&self.name)).await?;
        if let Some(mut lease) = lease.filter(|lease| matches!(self.holder(lease), Holder::ThisMember)) {
            lease.spec.get_or_insert_default().holder_identity = None;
            request(self.api.replace(&self.name, &PostParams::default(), &lease)).await?;
        }
        Ok(())
    }

    async fn try_campaign(&mut self) -> Result<(), Error> {
        let existing = request(self.api.get_opt(&self.name)).await?;
        let exists = existing.is_some();
        let mut lease = existing.unwrap_or_default();
        let (sent, holder) = (Instant::now(), self.holder(&lease));
        if !self.election.handle_read(sent, &holder) {
            return Ok(());
        }
        let is_renewal = matches!(holder, Holder::ThisMember);
        lease.metadata.name = Some(self.name.clone());
        let spec = lease.spec.get_or_insert_default();
        spec.renew_time = Some(MicroTime(Timestamp::now()));
        spec.lease_duration_seconds = Some(LEASE_DURATION.as_secs() as i32);
        if !is_renewal {
            spec.holder_identity = Some(self.identity.clone());
            spec.acquire_time.clone_from(&spec.renew_time);
            spec.lease_transitions = Some(spec.lease_transitions.map_or(0, |count| count.saturating_add(1)));
        }
        // Either request fails with status 409 if another member was first.
        if exists {
            request(self.api.replace(&self.name, &PostParams::default(), &lease)).await?;
        } else {
            request(self.api.create(&PostParams::default(), &lease)).await?;
        }
        self.election.handle_written(sent);
        Ok(())
    }

    fn holder<'a>(&self, lease: &'a Lease) -> Holder<'a> {
        let Some(spec) = &lease.spec else { return Holder::Nobody };
        match spec.holder_identity.as_deref() {
            None | Some("") => Holder::Nobody,
            Some(identity) if identity == self.identity => Holder::ThisMember,
            Some(_) => Holder::Another {
                version: lease.metadata.resource_version.as_deref().unwrap_or_default(),
                duration: spec
                    .lease_duration_seconds
                    .and_then(|seconds| seconds.try_into().ok())
                    .map_or(LEASE_DURATION, Duration::from_secs),
            },
        }
    }
}

/// Returns the Lease's name. A class may have characters that the name of an object may not.
fn lease_name(class: &str) -> String {
    let plain = class.to_ascii_lowercase().replace(['/', '_'], "-");
    plain + "-allocator"
}

#[cfg(test)]
mod tests {
    #[test]
    fn lease_is_named_after_the_class() {
        assert_eq!(super::lease_name("phalanx"), "phalanx-allocator");
        assert_eq!(super::lease_name("example.org/Edge_1"), "example.org-edge-1-allocator");
    }
}
