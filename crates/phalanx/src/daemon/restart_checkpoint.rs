//! The checkpoint that is stored with a pinned flow table, and the check whether a restart can resume from it.

use phalanx_control::{Planner, Snapshot};
use phalanx_flow::{BackendId, MemberId};
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher24;
use std::hash::Hasher as _;

use phalanx_config::{Config, OwnerSite};

/// The format version of [`Checkpoint`]. Tables with another version are not resumed.
const VERSION: u8 = 1;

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

/// A start that resumes with the tables of an earlier process.
#[derive(Clone, Copy, Debug)]
pub(super) struct Resumed {
    /// The boot of the member that the adopted flow tables belong to.
    pub(super) boot: u64,
    /// The tables rank no other member, so there is none to wait for.
    pub(super) alone: bool,
}

/// Encodes the current checkpoint. Returns `None` while there is no row table to resume from.
pub(super) fn checkpoint(config: &Config, planner: &Planner, boot: u64) -> Option<Vec<u8>> {
    let checkpoint = Checkpoint {
        version: VERSION,
        local: config.member.id.0,
        boot,
        meaning: settings_digest(config),
        snapshot: planner.rows.snapshot()?,
    };
    postcard::to_stdvec(&checkpoint).ok()
}

/// Restores the planner from the adopted state. An error explains why the tables cannot be used.
pub(super) fn resume(config: &Config, planner: &mut Planner, adopted: &Adopted) -> Result<Resumed, String> {
    let checkpoint: Checkpoint = postcard::from_bytes(&adopted.checkpoint)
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
    planner.rows.restore(&checkpoint.snapshot).map_err(|error| error.to_string())?;
    for backend in &adopted.backends {
        planner.register(*backend);
    }
    let alone = checkpoint.snapshot.ranked.iter().all(|(id, ..)| *id == checkpoint.local);
    Ok(Resumed { boot: checkpoint.boot, alone })
}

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
    // Hash the sites only in this mode, so that the digest still matches tables that earlier versions pinned.
    if cluster.owner_site == OwnerSite::Entry {
        hasher.write(format!("{:?} {}", cluster.sites, config.member.site).as_bytes());
    }
    hasher.finish()
}
