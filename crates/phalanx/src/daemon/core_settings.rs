//! Converts the configuration to the settings of the sans-io cores.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use phalanx_config::{BackupSite, CacheMode, Config, OwnerSite, Replicate, ScoringKind};
use phalanx_control::PlannerSettings;
use phalanx_flow::row_table::SiteRule;
use phalanx_flow::score::{Best, Scoring};
use phalanx_forwarder::Handoff;
use phalanx_membership::{Config as MembershipConfig, KeyRing};
use phalanx_replication::Policy;
use phalanx_services::StateDirectory;

use super::reconcile::Desired;
use super::restart_checkpoint::Resumed;

pub(super) fn control(config: &Config) -> phalanx_control::Settings {
    phalanx_control::Settings {
        local: config.member.id,
        cache: config.member.cache == CacheMode::All,
        flush_on_leave: config.cluster.flush_on_leave,
        policy: match config.cluster.replicate {
            Replicate::Established => Policy::Established,
            Replicate::Syn => Policy::Syn,
        },
        replication: config.cluster.replication,
        flush_interval: config.cluster.replication_interval,
        replicate_after: config.cluster.replicate_after,
        max_young: config.forwarder.max_half_open as usize / phalanx_control::HALF_OPEN_PER_YOUNG_FLOW,
        scan_slice: phalanx_control::SCAN_SLICE,
        absence_limit: phalanx_control::ABSENCE_LIMIT,
    }
}

pub(super) fn replication(config: &Config) -> phalanx_replication::Config {
    phalanx_replication::Config {
        local: config.member.id,
        transfer_rate: NonZeroU32::new(config.cluster.transfer_rate).unwrap_or(NonZeroU32::MAX),
    }
}

pub(super) fn planner(config: &Config, keys: &KeyRing) -> PlannerSettings {
    let cluster = &config.cluster;
    let mut cookies = keys.cookies();
    PlannerSettings {
        local: config.member.id,
        address: config.member.address,
        seed: cluster.hash_seed,
        scoring: match cluster.scoring {
            ScoringKind::Rendezvous => Scoring::Rendezvous { key: cluster.hash_seed.0 },
            ScoringKind::Crc8Highest => Scoring::Crc8 { best: Best::Highest },
            ScoringKind::Crc8Lowest => Scoring::Crc8 { best: Best::Lowest },
        },
        rows: cluster.scoring.rows() as usize,
        site_rule: match (cluster.owner_site, cluster.backup_site) {
            (OwnerSite::Entry, _) => SiteRule::Entry,
            (OwnerSite::Local, _) | (OwnerSite::Any, BackupSite::Any) => SiteRule::Any,
            (OwnerSite::Any, BackupSite::Other) => SiteRule::Other,
        },
        sites: match cluster.owner_site {
            OwnerSite::Entry => cluster.sites.as_slice().into(),
            OwnerSite::Any | OwnerSite::Local => Arc::default(),
        },
        site: config.member.site.clone(),
        backups: cluster.backups as usize,
        handoff: Handoff {
            port: cluster.handoff_port,
            cookie: cookies.next().unwrap_or_default(),
            old_cookie: cookies.next(),
            fragment: cluster.handoff_fragment != Some(false),
            uses_cache_fill: config.member.cache != CacheMode::Off,
        },
        replicate_syn: cluster.replicate == Replicate::Syn,
    }
}

pub(super) fn membership(
    desired: &Desired,
    resumed: Option<&Resumed>,
    directory: Option<&StateDirectory>,
) -> MembershipConfig {
    let configuration = desired.configuration();
    let config = configuration.file();
    let now_us =
        SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_micros() as u64;
    MembershipConfig {
        // A daemon start that adopts no flow table counts as a new boot of the member.
        boot: resumed.map_or(now_us, |resumed| resumed.boot),
        resume: resumed.is_some(),
        session: now_us,
        cluster: config.cluster.name.clone(),
        seeds: config.member.seeds.iter().map(|seed| seed.address).collect(),
        timing: config.cluster.profile.timing(),
        metadata: desired.metadata.clone(),
        shared: configuration.shared_settings.clone(),
        bootstrap_wait: match resumed {
            Some(Resumed { alone: true, .. }) => Duration::ZERO,
            // The only Node has nobody to wait for, and the forwarder drops its packets meanwhile.
            _ if config.node_defaults().is_some_and(|node| node.seeds == [node.address]) => Duration::ZERO,
            _ => config.cluster.bootstrap_wait,
        },
        waits_for_table_memory: true,
        has_no_services: configuration.configured.services.is_empty(),
        awaits_health_checks: desired.join_wait,
        successors: directory.map(|directory| directory.successors(now_us / 1_000)).unwrap_or_default(),
        ..MembershipConfig::new(config.member.id, config.gossip_address(), configuration.sources.keys.clone())
    }
}
