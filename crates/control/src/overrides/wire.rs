//! The form in which members exchange and store overrides. The names of the fields are part of the stored format.
//!
//! The lists are in the order of their introduction. A state directory of an earlier release lacks the later ones.

use std::net::IpAddr;

use ipnet::IpNet;
use phalanx_forwarder::ServiceKey;
use serde::{Deserialize, Deserializer, Serialize};

use super::{OverrideValue, Suspension, Version};

/// All overrides of a member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireOverrides {
    /// The records of members, and of backends without NAT.
    pub records: Vec<WireOverride>,
    /// One entry per record, which is `None` for a member's record.
    pub identities: Vec<Option<WireIdentity>>,
    /// The records of NAT backends.
    #[serde(default)]
    pub nat: Vec<WireNatOverride>,
    /// The records of blocked prefixes.
    #[serde(default)]
    pub blocks: Vec<WireBlock>,
    /// The records of sites.
    #[serde(default)]
    pub sites: Vec<WireSite>,
    /// The weights that drains have replaced.
    #[serde(default)]
    pub replaced_weights: Vec<WireReplacedWeight>,
    /// The suspensions, which version 0.9 neither sends nor reads.
    #[serde(default, skip_serializing_if = "Vec::is_empty", deserialize_with = "absent_as_empty")]
    pub suspensions: Vec<WireSuspension>,
}

/// Reads the last field of a message, before which the message may end.
pub fn absent_as_empty<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<WireSuspension>, D::Error> {
    Ok(Vec::deserialize(input).unwrap_or_default())
}

impl WireOverrides {
    /// Returns true if there are no records.
    pub const fn is_empty(&self) -> bool {
        self.records.is_empty()
            && self.nat.is_empty()
            && self.blocks.is_empty()
            && self.sites.is_empty()
            && self.suspensions.is_empty()
    }

    /// Returns the service's name and the address of the first backend whose record lacks an identity, and is thus ignored.
    pub fn first_unidentified(&self) -> Option<(&str, IpAddr)> {
        let identities = self.identities.iter().chain(std::iter::repeat(&None));
        self.records.iter().zip(identities).find_map(|(record, identity)| match (&record.subject, identity) {
            (WireSubject::Backend(name, address), None) => Some((name.as_str(), *address)),
            _ => None,
        })
    }

    /// Returns each record with its service's identity and its backend's port, as far as it has them.
    pub(super) fn into_entries(
        self,
    ) -> impl Iterator<Item = (WireOverride, Option<WireIdentity>, Option<u16>)> {
        let identities = self.identities.into_iter().chain(std::iter::repeat(None));
        let plain =
            self.records.into_iter().zip(identities).map(|(record, identity)| (record, identity, None));
        plain.chain(self.nat.into_iter().map(|nat| (nat.record, Some(nat.identity), Some(nat.port))))
    }

    /// Shortens the remaining durations by the time that has passed since they were encoded.
    #[must_use]
    pub fn aged(mut self, elapsed_ms: u64) -> Self {
        for record in self.records.iter_mut().chain(self.nat.iter_mut().map(|nat| &mut nat.record)) {
            for left in [&mut record.ends_in_ms, &mut record.resets_in_ms].into_iter().flatten() {
                *left = left.saturating_sub(elapsed_ms);
            }
        }
        let blocks = self.blocks.iter_mut().map(|block| &mut block.ends_in_ms);
        let sites = self.sites.iter_mut().map(|site| &mut site.ends_in_ms);
        let weights = self.replaced_weights.iter_mut().map(|weight| &mut weight.ends_in_ms);
        for left in blocks.chain(sites).chain(weights).flatten() {
            *left = left.saturating_sub(elapsed_ms);
        }
        self
    }
}

/// One override.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireOverride {
    pub(super) subject: WireSubject,
    pub(super) version: Version,
    /// The override's value.
    pub(super) word: OverrideValue,
    pub(super) author: String,
    /// The time left until the override expires.
    pub(super) ends_in_ms: Option<u64>,
    /// Time left until the connections of a drained backend are reset.
    pub(super) resets_in_ms: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum WireSubject {
    /// A backend, by its service's name and its address.
    Backend(String, IpAddr),
    Member(u32),
}

/// The service of a backend's record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireIdentity {
    pub(super) service: ServiceKey,
    /// Unused, and sent as false. Version 0.9 expects it.
    pub(super) is_inferred: bool,
}

/// The block of a prefix.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireBlock {
    pub(super) prefix: IpNet,
    /// The service's identity and name, or `None` for all services.
    pub(super) service: Option<(ServiceKey, String)>,
    pub(super) version: Version,
    /// False if the record clears an earlier block.
    pub(super) is_blocked: bool,
    pub(super) author: String,
    /// The time left until the block expires.
    pub(super) ends_in_ms: Option<u64>,
}

/// The drain of a site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireSite {
    pub(super) name: String,
    pub(super) version: Version,
    /// False if the record clears an earlier drain.
    pub(super) is_drained: bool,
    pub(super) author: String,
    /// The time left until the drain expires.
    pub(super) ends_in_ms: Option<u64>,
}

/// A suspension that is set or lifted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireSuspension {
    pub(super) site: String,
    pub(super) suspension: Suspension,
    pub(super) version: Version,
    pub(super) is_set: bool,
}

/// The override of a NAT backend.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireNatOverride {
    pub(super) record: WireOverride,
    pub(super) identity: WireIdentity,
    /// The backend's port. Its address is in the record's subject.
    pub(super) port: u16,
}

/// The weight that a drain has replaced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireReplacedWeight {
    /// The version of the drain's record.
    pub(super) drain: Version,
    pub(super) weight: u32,
    pub(super) author: String,
    /// The time left until the weight expires.
    pub(super) ends_in_ms: Option<u64>,
}
