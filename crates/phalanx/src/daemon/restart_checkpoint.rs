//! The checkpoint that is stored with a pinned flow table, and the check whether a restart can resume from it.

use std::collections::HashSet;
use std::hash::Hasher as _;
use std::time::Duration;

use phalanx_config::{Config, OwnerSite, ServiceSpec};
use phalanx_control::{Control, Planner, SavedHolds, Snapshot};
use phalanx_flow::{BackendId, MemberId};
use phalanx_forwarder::{Forwarder, NatReply};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher24;

/// The format version of [`Checkpoint`]. Tables with another version are not resumed.
const VERSION: u8 = 1;

/// The room for a [`Checkpoint`] and the NAT reply entries and [`Holds`] that follow it. XDP stores a little less than 64 KiB.
const MAX_BYTES: usize = 65_000;

/// The time for which the maps of a member that was stopped can be adopted. Its drop filter lasts as long.
pub(super) const KEPT_FOR: Duration = Duration::from_secs(300);

/// The longest encoding of a [`NatReply`]: two IPv6 addresses with their tags, two ports and the protocol.
const NAT_REPLY_BYTES: usize = 2 * 17 + 2 * 3 + 1;

/// The state adopted from an XDP forwarder that kept running while the daemon restarted.
pub(super) struct Adopted {
    /// The encoded checkpoint of the daemon process that pinned the flow table.
    pub(super) checkpoint: Vec<u8>,
    /// The backends that the adopted flow records may refer to.
    pub(super) backends: Vec<BackendId>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Checkpoint {
    version: u8,
    local: u32,
    boot: u64,
    /// A digest of the settings that determine the meaning of the rows.
    meaning: u64,
    snapshot: Snapshot,
}

/// The sources that source NAT holds for missing members, and the process's last sign of life.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Holds {
    /// The [`uptime`] when they were saved. Pinned maps end with the host's boot.
    saved_at: Duration,
    pub(super) saved: SavedHolds,
}

impl Holds {
    /// The time since they were saved.
    pub(super) fn age(&self) -> Duration {
        uptime().saturating_sub(self.saved_at)
    }
}

/// A start that resumes with the tables of an earlier process.
#[derive(Clone, Debug)]
pub(super) struct Resumed {
    /// The boot of the member that the adopted flow tables belong to.
    pub(super) boot: u64,
    /// The tables rank no other member, so there is none to wait for.
    pub(super) alone: bool,
    /// `None` if the process had no source NAT.
    pub(super) holds: Option<Holds>,
}

/// Stores the checkpoint that a restart needs in order to adopt the pinned tables.
pub(super) struct Writer {
    is_pinned: bool,
    stored: Vec<u8>,
}

impl Writer {
    pub(super) const fn new(is_pinned: bool) -> Self {
        Self { is_pinned, stored: Vec::new() }
    }

    /// Adds the time of an orderly stop to the last checkpoint. Returns false if no later process can resume from it.
    pub(super) fn store_stop(&mut self, forwarder: &dyn Forwarder) -> bool {
        let can_resume = self.is_pinned && !self.stored.is_empty();
        if can_resume {
            forwarder.save_checkpoint(&with_stop(std::mem::take(&mut self.stored), uptime()));
        }
        can_resume
    }

    /// Stores the current checkpoint with the forwarder's flow table, if it has changed. With source NAT it changes every
    /// second, which tells the next process for how long the member was down.
    pub(super) fn store(
        &mut self,
        config: &Config,
        services: &[ServiceSpec],
        core: &Control,
        forwarder: &dyn Forwarder,
    ) {
        let own = core.view().get(config.member.id);
        let has_sources = services.iter().any(|service| service.source.is_some());
        let holds = has_sources.then(|| Holds { saved_at: uptime(), saved: core.saved_holds() });
        let checkpoint = own.and_then(|own| checkpoint(config, services, core.planner(), own.boot, holds));
        if let Some(checkpoint) = checkpoint.filter(|checkpoint| *checkpoint != self.stored) {
            forwarder.save_checkpoint(&checkpoint);
            self.stored = checkpoint;
        }
    }
}

/// Encodes the current checkpoint. Returns `None` while there is no row table to resume from.
fn checkpoint(
    config: &Config,
    services: &[ServiceSpec],
    planner: &Planner,
    boot: u64,
    holds: Option<Holds>,
) -> Option<Vec<u8>> {
    let checkpoint = Checkpoint {
        version: VERSION,
        local: config.member.id.0,
        boot,
        meaning: settings_digest(config),
        snapshot: planner.rows.snapshot()?,
    };
    let bytes = postcard::to_stdvec(&checkpoint).ok()?;
    let holds = postcard::to_stdvec(&holds).ok()?;
    let room = MAX_BYTES.saturating_sub(bytes.len() + holds.len()) / NAT_REPLY_BYTES;
    // A release ignores the bytes that follow the parts that it knows.
    let bytes = postcard::to_extend(&nat_replies(services, planner, room), bytes).ok()?;
    Some([bytes, holds].concat())
}

fn with_stop(checkpoint: Vec<u8>, stopped_at: Duration) -> Vec<u8> {
    postcard::to_extend(&stopped_at, checkpoint).unwrap_or_default()
}

/// The whole seconds since the host's boot, including any time in which it was suspended.
fn uptime() -> Duration {
    Duration::from_secs(clock_gettime(ClockId::Boottime).tv_sec.unsigned_abs())
}

/// The NAT reply entries that the next process needs before it has its peers' lists. If there are more than
/// `room`, the configured ones are left out.
fn nat_replies(services: &[ServiceSpec], planner: &Planner, room: usize) -> Vec<NatReply> {
    let mut entries = planner.nat_reply_table().to_vec();
    if entries.len() > room {
        let backends = services.iter().flat_map(|service| {
            service
                .backends
                .iter()
                .filter_map(|backend| Some((service.key(), (backend.address, backend.port?).into())))
        });
        let configured: HashSet<_> =
            backends.map(|(service, backend)| NatReply { backend, service }).collect();
        entries.retain(|entry| !configured.contains(entry));
        entries.truncate(room);
    }
    entries
}

/// Restores the planner from the adopted state. An error explains why the tables cannot be used.
pub(super) fn resume(config: &Config, planner: &mut Planner, adopted: &Adopted) -> Result<Resumed, String> {
    resume_at(uptime(), config, planner, adopted)
}

fn resume_at(
    now: Duration,
    config: &Config,
    planner: &mut Planner,
    adopted: &Adopted,
) -> Result<Resumed, String> {
    let (checkpoint, rest) = postcard::take_from_bytes::<Checkpoint>(&adopted.checkpoint)
        .map_err(|_| "the previous process had not joined a cluster, or ran another version".to_owned())?;
    if checkpoint.version != VERSION {
        return Err("the maps were pinned by another version".to_owned());
    }
    if MemberId(checkpoint.local) != config.member.id {
        return Err(format!("the maps belong to member {}", checkpoint.local));
    }
    if checkpoint.meaning != settings_digest(config) {
        return Err("one of these settings has changed: cluster.name, cluster.hash_seed, cluster.scoring, cluster.backups, \
                    cluster.backup_site, cluster.owner_site, member.address, or (with owner_site = entry) cluster.sites or member.site".to_owned());
    }
    let (nat_replies, rest) = postcard::take_from_bytes::<Vec<NatReply>>(rest).unwrap_or_default();
    let (holds, rest) = postcard::take_from_bytes(rest).unwrap_or_default();
    if postcard::from_bytes(rest).is_ok_and(|stopped_at| now.saturating_sub(stopped_at) > KEPT_FOR) {
        return Err(format!("the member was stopped over {} ago", humantime::format_duration(KEPT_FOR)));
    }
    planner.rows.restore(&checkpoint.snapshot).map_err(|error| error.to_string())?;
    for backend in &adopted.backends {
        planner.register(*backend);
    }
    planner.retain_nat_replies(nat_replies);
    let alone = checkpoint.snapshot.ranked.iter().all(|(id, ..)| *id == checkpoint.local);
    Ok(Resumed { boot: checkpoint.boot, alone, holds })
}

/// The `Debug` output of these settings is a stored format. If it changed, an upgrade would discard the pinned flows.
fn settings_digest(config: &Config) -> u64 {
    let cluster = &config.cluster;
    let mut hasher = SipHasher24::new();
    let text = format!(
        "{} {:?} {:?} {:?} {} {}",
        cluster.name,
        cluster.hash_seed,
        cluster.scoring,
        cluster.backup_site,
        cluster.backups,
        config.member.address
    );
    hasher.write(text.as_bytes());
    // Hash the sites only in this mode, so that the digest still matches tables that the previous release has pinned.
    if cluster.owner_site == OwnerSite::Entry {
        hasher.write(format!("{:?} {}", cluster.sites, config.member.site).as_bytes());
    }
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;
    use std::sync::Arc;
    use std::time::Instant;

    use phalanx_config::{BackupSite, ScoringKind};
    use phalanx_control::overrides::Overrides;
    use phalanx_flow::FlowSeed;
    use phalanx_forwarder::ServiceKey;
    use phalanx_membership::KeyRing;
    use phalanx_services::{Configured, Effective};

    use super::*;
    use crate::daemon::control::backends::planned;
    use crate::daemon::core_settings;

    #[test]
    fn settings_digest_is_that_of_earlier_releases() {
        use {BackupSite as Backup, OwnerSite as Owner, ScoringKind::*};
        let mut config = phalanx_testkit::config::small("");
        config.cluster.hash_seed = FlowSeed([1, 2]);
        config.cluster.sites = vec!["a".to_owned(), "b".to_owned()];
        config.member.site = "b".to_owned();
        for (scoring, backup_site, owner_site, text) in [
            (Rendezvous, Backup::Any, Owner::Any, "lab FlowSeed([1, 2]) Rendezvous Any 1 10.0.1.11"),
            (Crc8Highest, Backup::Any, Owner::Local, "lab FlowSeed([1, 2]) Crc8Highest Any 1 10.0.1.11"),
            (
                Crc8Lowest,
                Backup::Other,
                Owner::Entry,
                r#"lab FlowSeed([1, 2]) Crc8Lowest Other 1 10.0.1.11["a", "b"] b"#,
            ),
        ] {
            config.cluster.scoring = scoring;
            config.cluster.backup_site = backup_site;
            config.cluster.owner_site = owner_site;
            assert_eq!(settings_digest(&config), SipHasher24::new().hash(text.as_bytes()), "{text}");
        }
    }

    #[test]
    fn holds_and_as_many_nat_replies_as_fit_survive_a_restart() {
        let config = phalanx_testkit::config::small("");
        let new_planner = || {
            let keys = KeyRing::new(vec![[7; 32]]).unwrap();
            let mut planner = Planner::new(core_settings::planner(&config, &keys)).unwrap();
            let configured = Arc::new(Configured::new(&config, Arc::default(), Arc::default()));
            let effective =
                Effective::new(configured, config.member.id, &Overrides::default(), Instant::now(), &[]);
            planner.set_services(&planned(&config, &effective));
            planner
        };
        let (id, mut planner) = (config.member.id.0, new_planner());
        let members = vec![(id, config.member.address, true)];
        planner.rows.restore(&Snapshot { members, ranked: vec![(id, 100, 0, 1)], reserved: 0 }).unwrap();
        let restored = |checkpoint: Vec<u8>| {
            let mut next = new_planner();
            resume(&config, &mut next, &Adopted { checkpoint, backends: Vec::new() }).unwrap();
            next.nat_reply_table().to_vec()
        };
        let service = ServiceKey { address: Ipv6Addr::LOCALHOST.into(), port: 60_000, protocol: 6 };
        let entries: Vec<_> = (0..3_000)
            .map(|host| NatReply { backend: (Ipv6Addr::from_bits(host), 60_000).into(), service })
            .collect();

        planner.set_peer_nat_replies(entries[..2].to_vec());
        let bytes = checkpoint(&config, &config.services, &planner, 1, None).unwrap();
        assert_eq!(restored(bytes.clone()), entries[..2]);
        let as_in_earlier_releases: Checkpoint = postcard::from_bytes(&bytes).unwrap();
        assert_eq!(restored(postcard::to_stdvec(&as_in_earlier_releases).unwrap()), []);

        let holds = Some(Holds { saved_at: uptime(), saved: SavedHolds::default() });
        let holds_in = |checkpoint: Vec<u8>| {
            resume(&config, &mut new_planner(), &Adopted { checkpoint, backends: Vec::new() }).unwrap().holds
        };
        let with_holds = checkpoint(&config, &config.services, &planner, 1, holds.clone()).unwrap();
        assert_eq!(restored(with_holds.clone()), entries[..2]);
        assert_eq!(holds_in(with_holds.clone()), holds);
        let stopped = Adopted { checkpoint: with_stop(with_holds, KEPT_FOR), backends: Vec::new() };
        let holds_at =
            |now| resume_at(now, &config, &mut new_planner(), &stopped).map(|resumed| resumed.holds);
        assert_eq!(holds_at(2 * KEPT_FOR), Ok(holds));
        assert_eq!(holds_at(3 * KEPT_FOR), Err("the member was stopped over 5m ago".to_owned()));
        assert_eq!(holds_in(bytes[..bytes.len() - 1].to_vec()), None, "the holds are missing");

        planner.set_peer_nat_replies(entries);
        let bytes = checkpoint(&config, &config.services, &planner, 1, None).unwrap();
        assert!(bytes.len() <= MAX_BYTES + 2 && restored(bytes).len() > 1_500);
    }
}
