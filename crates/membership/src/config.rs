//! The configuration that a member starts with.

use std::{net::SocketAddr, time::Duration};

use phalanx_flow::MemberId;
use serde::{Deserialize, Serialize};

use crate::{
    crypto::KeyRing,
    digest::Digest,
    item::{MAX_EXCEPTIONS, MAX_NAME_BYTES, MAX_VERSION_BYTES, Metadata},
};

/// The maximum number of seeds. A cluster needs only a few well-known members.
pub const MAX_SEEDS: usize = 256;

/// The configuration of one member.
#[derive(Clone, Debug)]
pub struct Config {
    /// This member's ID, unique in the cluster.
    pub id: MemberId,
    /// The address of this member's gossip socket. It must be the data address, not a wildcard.
    pub address: SocketAddr,
    /// Increases with every start that lost the flow table. A start that adopts a table keeps that table's boot number.
    pub boot: u64,
    /// Increases with every start of the process, for example microseconds since 1970.
    ///
    /// Peers use it to order this process's datagrams and metadata after those of earlier processes. If the clock ran
    /// backwards, they report the latest session they have seen, and the member continues above it.
    pub session: u64,
    /// The cluster's name. It is an input to key derivation, so two clusters that share a key file stay separate.
    pub cluster: String,
    /// Gossip addresses to join through, at most [`MAX_SEEDS`]. The member ignores its own address.
    pub seeds: Vec<SocketAddr>,
    /// The cluster keys. The first one encrypts, and all of them decrypt.
    pub keys: KeyRing,
    /// The failure detector's timing, [`Timing::lan`] or [`Timing::wan`]. It must be equal on all members.
    pub timing: Timing,
    /// The initial metadata that this member publishes.
    pub metadata: Metadata,
    /// Digests of the settings that must be equal on all members.
    pub shared: SharedSettings,
    /// The interval at which an active member republishes its metadata (the ID message of claim 18). Default 5 s.
    ///
    /// Above 64 members the interval grows in proportion, so that ID messages do not fill the gossip datagrams.
    pub id_interval: Duration,
    /// How long joining members try the seeds before the one with the lowest ID bootstraps a cluster. Time during which
    /// the member was paused does not count. Default 2 s.
    pub bootstrap_wait: Duration,
    /// This start adopted the flow table of an earlier one with the same `boot`. The member advertises itself as active
    /// from its first message, and becomes active locally once it has found its peers. Default false.
    pub resume: bool,
    /// Wait for [`crate::Membership::activate`] instead of becoming active as soon as the cluster is known. Default
    /// false.
    pub hold_joining: bool,
    /// Delay the request to join an active cluster until [`crate::Membership::report_table_reserved`] is called, for at most 10
    /// s. Default false.
    pub waits_for_table_memory: bool,
    /// The member starts without services. If a seed has another key, that seed goes first, and this member forms no
    /// cluster that would keep it out.
    pub has_no_services: bool,
    /// The initial value of [`crate::Membership::set_awaits_health_checks`].
    pub awaits_health_checks: bool,
    /// The members that took over when this one last left. For this long after its start, it forms no cluster unless it
    /// knows one of them, because they may be restarting with its connections.
    pub successors: (Vec<MemberId>, Duration),
}

impl Config {
    /// Creates a configuration with default values for all other fields.
    pub fn new(id: MemberId, address: SocketAddr, keys: KeyRing) -> Self {
        Self {
            id,
            address,
            boot: 1,
            session: 1,
            cluster: "phalanx".to_owned(),
            seeds: Vec::new(),
            keys,
            timing: Timing::lan(),
            metadata: Metadata::default(),
            shared: SharedSettings::default(),
            id_interval: Duration::from_secs(5),
            bootstrap_wait: Duration::from_secs(2),
            resume: false,
            hold_joining: false,
            waits_for_table_memory: false,
            has_no_services: false,
            awaits_health_checks: false,
            successors: (Vec::new(), Duration::ZERO),
        }
    }

    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        if self.address.ip().is_unspecified() || self.address.port() == 0 {
            return Err(ConfigError::Address(self.address));
        }
        if self.seeds.len() > MAX_SEEDS {
            return Err(ConfigError::Seeds(self.seeds.len()));
        }
        self.metadata.validate()?;
        if self.id_interval < Duration::from_millis(100) {
            return Err(ConfigError::IdInterval);
        }
        self.timing.validate()
    }
}

impl Metadata {
    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        for (field, name, limit) in [
            ("site", &self.site, MAX_NAME_BYTES),
            ("name", &self.name, MAX_NAME_BYTES),
            ("version", &self.version, MAX_VERSION_BYTES),
        ] {
            if name.len() > limit {
                return Err(ConfigError::NameTooLong { field, bytes: name.len(), limit });
            }
        }
        match self.answers.as_ref().map_or(0, Vec::len) {
            0..=MAX_EXCEPTIONS => Ok(()),
            count => Err(ConfigError::Exceptions(count)),
        }
    }
}

/// An invalid configuration. Nothing was started, and the message names the field to correct.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// The gossip address is a wildcard or has no port, so peers could not reach it.
    #[error(
        "the gossip address {0} is not reachable by peers; use the data address and a port, not a wildcard"
    )]
    Address(SocketAddr),
    /// There are more than [`MAX_SEEDS`] seeds.
    #[error("too many seeds ({0}); list at most {MAX_SEEDS}")]
    Seeds(usize),
    /// A site name or version is too long.
    #[error("{field} is {bytes} bytes long; the limit is {limit}")]
    NameTooLong {
        /// The name of the field.
        field: &'static str,
        /// The length of its value.
        bytes: usize,
        /// The most bytes that it may have.
        limit: usize,
    },
    /// The metadata excludes more than [`MAX_EXCEPTIONS`] VIPs from ARP and NDP replies.
    #[error("too many VIPs ({0}) are excluded from ARP and NDP replies")]
    Exceptions(usize),
    /// [`Config::id_interval`] is below 100 ms.
    #[error("id_interval is below 100 ms, so ID messages would crowd out probes; use 5 s")]
    IdInterval,
    /// The timing values are inconsistent.
    #[error("timing: {0}")]
    Timing(&'static str),
}

/// The timing of failure detection and gossip.
///
/// Probes are fast and confirmation is slow, because a suspicion already diverts traffic.
/// `docs/contributing/design/membership.md` has measurements for both profiles.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timing {
    /// The profile's name, for messages to the operator.
    pub name: String,
    /// The interval between probes, each of which goes to one member. LAN 100 ms, WAN 600 ms.
    pub probe_period: Duration,
    /// How long a direct probe may go unanswered before indirect probes start. It should be above the usual round trip,
    /// and must be below the probe period. LAN 30 ms, WAN 200 ms.
    pub probe_timeout: Duration,
    /// The number of members that are asked to probe indirectly. 3 in both profiles.
    pub indirect_probes: u8,
    /// How long a suspected member has to refute the suspicion before it is confirmed down. LAN 2 s, WAN 6 s.
    pub confirm_after: Duration,
    /// How long a member may act as owner after sending a probe that was acknowledged. It must be below
    /// `confirm_after`. LAN 1.5 s, WAN 4.5 s.
    pub lease: Duration,
    /// The interval between gossip rounds. LAN 50 ms, WAN 150 ms.
    pub gossip_interval: Duration,
    /// How many times each member retransmits an update. Below 15, the last member receives it seconds late.
    pub max_transmissions: u8,
    /// The interval at which two members that are considered down are contacted, which heals partitions. LAN 5 s, WAN
    /// 15 s.
    pub retry_down: Duration,
    /// The interval between hellos to the seeds while no peer is known. LAN 500 ms, WAN 1 s.
    pub hello_alone: Duration,
    /// The interval between hellos to seeds that are not members. LAN 5 s, WAN 15 s.
    pub hello_others: Duration,
    /// The interval between full state exchanges with one peer. LAN 10 s, WAN 30 s.
    pub push_pull: Duration,
}

impl Timing {
    /// The profile for members within a few milliseconds of each other.
    pub fn lan() -> Self {
        Self {
            name: "lan".to_owned(),
            probe_period: Duration::from_millis(100),
            probe_timeout: Duration::from_millis(30),
            indirect_probes: 3,
            confirm_after: Duration::from_secs(2),
            lease: Duration::from_millis(1500),
            gossip_interval: Duration::from_millis(50),
            max_transmissions: 15,
            retry_down: Duration::from_secs(5),
            hello_alone: Duration::from_millis(500),
            hello_others: Duration::from_secs(5),
            push_pull: Duration::from_secs(10),
        }
    }

    /// The profile for members in several data centres, with round trips of up to 160 ms.
    pub fn wan() -> Self {
        Self {
            name: "wan".to_owned(),
            probe_period: Duration::from_millis(600),
            probe_timeout: Duration::from_millis(200),
            indirect_probes: 3,
            confirm_after: Duration::from_secs(6),
            lease: Duration::from_millis(4500),
            gossip_interval: Duration::from_millis(150),
            max_transmissions: 15,
            retry_down: Duration::from_secs(15),
            hello_alone: Duration::from_secs(1),
            hello_others: Duration::from_secs(15),
            push_pull: Duration::from_secs(30),
        }
    }

    fn validate(&self) -> Result<(), ConfigError> {
        let refuse = |message| Err(ConfigError::Timing(message));
        if self.probe_period.is_zero() || self.gossip_interval.is_zero() || self.hello_alone.is_zero() {
            return refuse("probe_period, gossip_interval and hello_alone must not be 0");
        }
        if self.probe_timeout.is_zero() || self.probe_timeout >= self.probe_period {
            return refuse(
                "probe_timeout must be above 0 and below probe_period, to leave time for indirect probes",
            );
        }
        if self.lease >= self.confirm_after || self.lease < self.probe_period * 3 {
            return refuse(
                "lease must be at least three probe periods, and below confirm_after so that two members never own the same row",
            );
        }
        if self.indirect_probes == 0 || self.max_transmissions == 0 {
            return refuse("indirect_probes and max_transmissions must not be 0");
        }
        if self.retry_down.is_zero() || self.hello_others.is_zero() || self.push_pull.is_zero() {
            return refuse("retry_down, hello_others and push_pull must not be 0");
        }
        Ok(())
    }
}

/// Digests of the settings that must be equal on all members. Each has its own, so that errors can name the setting.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedSettings {
    /// The seed of the flow hash.
    pub hash_seed: Digest,
    /// The scoring function and its parameters.
    pub scoring: Digest,
    /// The number of rows.
    pub rows: Digest,
    /// The rule for the backup's site, which affects the ranking.
    pub backup_site: Digest,
    /// The number of backups per flow.
    pub backups: Digest,
    /// The UDP port for hand-offs.
    pub handoff_port: Digest,
}

impl SharedSettings {
    /// Combines all digests with that of the timing, on which leases depend.
    pub(crate) fn digest(&self, timing: Digest) -> Digest {
        let fields = [
            self.hash_seed,
            self.scoring,
            self.rows,
            self.backup_site,
            self.backups,
            self.handoff_port,
            // The place of the services, which may differ.
            Digest::default(),
            timing,
        ];
        let mut bytes = Vec::with_capacity(fields.len() * 8);
        for field in fields {
            bytes.extend_from_slice(&field.0.to_be_bytes());
        }
        Digest::of(&bytes)
    }

    /// Returns the first field in which `other` differs.
    pub(crate) fn first_difference(&self, other: &Self) -> Option<SharedField> {
        if self.hash_seed != other.hash_seed {
            Some(SharedField::HashSeed)
        } else if self.scoring != other.scoring {
            Some(SharedField::Scoring)
        } else if self.rows != other.rows {
            Some(SharedField::Rows)
        } else if self.backup_site != other.backup_site {
            Some(SharedField::BackupSite)
        } else if self.backups != other.backups {
            Some(SharedField::Backups)
        } else if self.handoff_port != other.handoff_port {
            Some(SharedField::HandoffPort)
        } else {
            None
        }
    }
}

/// A setting that must be equal on all members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum SharedField {
    /// The seed of the flow hash. See [`SharedSettings::hash_seed`].
    HashSeed,
    /// The scoring function and its parameters. See [`SharedSettings::scoring`].
    Scoring,
    /// The number of rows. See [`SharedSettings::rows`].
    Rows,
    /// The cluster has a member of version 0.1 or 0.2. Such a cluster demands equal services, and refuses a hello before
    /// any item can show its version.
    Release,
    /// The failure detector's timing, `Timing::lan` or `Timing::wan`. See [`Config::timing`].
    Timing,
    /// The rule for the backup's site, which affects the ranking. See [`SharedSettings::backup_site`].
    BackupSite,
    /// The UDP port for hand-offs. See [`SharedSettings::handoff_port`].
    HandoffPort,
    /// The number of backups per flow. See [`SharedSettings::backups`].
    Backups,
}

impl SharedField {
    /// Returns the configuration key, or a description if the setting has no single key.
    pub fn name(self) -> &'static str {
        match self {
            Self::HashSeed => "cluster.hash_seed",
            Self::Scoring => "cluster.scoring",
            Self::Rows => "the number of rows (derived from cluster.scoring)",
            Self::Release => "the version of Phalanx",
            Self::Timing => "cluster.profile",
            Self::BackupSite => "cluster.owner_site, cluster.sites or cluster.backup_site",
            Self::HandoffPort => "cluster.handoff_port",
            Self::Backups => "cluster.backups",
        }
    }
}

pub(crate) fn timing_digest(timing: &Timing) -> Digest {
    // Only values that affect leases are included. Gossip and retry intervals may differ between members.
    let mut bytes = Vec::with_capacity(64);
    for part in [timing.probe_period, timing.probe_timeout, timing.confirm_after, timing.lease] {
        bytes.extend_from_slice(&part.as_nanos().to_be_bytes());
    }
    Digest::of(&bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn good() -> Config {
        let keys = KeyRing::new(vec![[1; 32]]).unwrap();
        Config::new(MemberId(1), ([10, 0, 0, 1], 7946).into(), keys)
    }

    #[test]
    fn defaults_and_both_profiles_are_valid() {
        assert_eq!(good().validate(), Ok(()));
        assert_eq!(Config { timing: Timing::wan(), ..good() }.validate(), Ok(()));
    }

    #[test]
    fn every_bad_field_is_refused_by_name() {
        let bad = |change: fn(&mut Config)| {
            let mut config = good();
            change(&mut config);
            config.validate().unwrap_err().to_string()
        };
        for (message, word) in [
            (bad(|config| config.address = ([0, 0, 0, 0], 1).into()), "gossip address"),
            (bad(|config| config.address.set_port(0)), "gossip address"),
            (bad(|config| config.seeds = vec![config.address; 257]), "seeds"),
            (bad(|config| config.metadata.site = "x".repeat(65)), "site"),
            (bad(|config| config.metadata.version = "x".repeat(65)), "version"),
            (bad(|config| config.id_interval = Duration::from_millis(99)), "id_interval"),
            (bad(|config| config.timing.lease = config.timing.confirm_after), "lease"),
            (bad(|config| config.timing.probe_timeout = config.timing.probe_period), "probe_timeout"),
            (bad(|config| config.timing.indirect_probes = 0), "indirect_probes"),
            (bad(|config| config.timing.gossip_interval = Duration::ZERO), "gossip_interval"),
            (bad(|config| config.timing.push_pull = Duration::ZERO), "push_pull"),
        ] {
            assert!(message.contains(word), "{message}");
        }
    }

    #[test]
    fn shared_settings_are_compared_by_field() {
        let base = SharedSettings::default();
        let fields: [(SharedField, SharedSettings); 6] = [
            (SharedField::HashSeed, SharedSettings { hash_seed: Digest(1), ..base.clone() }),
            (SharedField::Scoring, SharedSettings { scoring: Digest(1), ..base.clone() }),
            (SharedField::Rows, SharedSettings { rows: Digest(1), ..base.clone() }),
            (SharedField::BackupSite, SharedSettings { backup_site: Digest(1), ..base.clone() }),
            (SharedField::Backups, SharedSettings { backups: Digest(1), ..base.clone() }),
            (SharedField::HandoffPort, SharedSettings { handoff_port: Digest(1), ..base.clone() }),
        ];
        for (field, other) in fields {
            assert_eq!(base.first_difference(&other), Some(field));
            assert_ne!(base.digest(Digest(0)), other.digest(Digest(0)));
        }
        assert_eq!(base.first_difference(&base.clone()), None);
        assert_ne!(base.digest(Digest(0)), base.digest(Digest(1)));
        assert_ne!(timing_digest(&Timing::lan()), timing_digest(&Timing::wan()));
    }
}
