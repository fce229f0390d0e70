//! Converts the configuration to the settings of the sans-io cores.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use phalanx_config::{BackupSite, CacheMode, Config, OwnerSite, Replicate, ScoringKind};
use phalanx_control::PlannerSettings;
use phalanx_flow::row_table::SiteRule;
use phalanx_flow::score::{Best, Scoring};
use phalanx_forwarder::Handoff;
use phalanx_health::HealthTable;
use phalanx_membership::{Config as MembershipConfig, Digest, KeyRing, Metadata};
use phalanx_replication::Policy;
use phalanx_services::Effective;

use super::peers::Identity;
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
            (OwnerSite::Any, BackupSite::Any) => SiteRule::Any,
            (OwnerSite::Any, BackupSite::Other) => SiteRule::Other,
        },
        sites: match cluster.owner_site {
            OwnerSite::Entry => cluster.sites.as_slice().into(),
            OwnerSite::Any => Arc::default(),
        },
        site: config.member.site.clone(),
        backups: cluster.backups as usize,
        handoff: Handoff {
            port: cluster.handoff_port,
            cookie: cookies.next().unwrap_or_default(),
            old_cookie: cookies.next(),
            fragment: cluster.handoff_fragment == Some(true),
            uses_cache_fill: config.member.cache != CacheMode::Off,
        },
        replicate_syn: cluster.replicate == Replicate::Syn,
    }
}

pub(super) fn metadata(config: &Config, effective: &Effective, identity: &Identity) -> Metadata {
    Metadata {
        weight: effective.weight,
        site: config.member.site.clone(),
        admin_address: (!config.admin.listen.ip().is_loopback()).then_some(config.admin.listen),
        transfer_address: Some(config.transfer_address()),
        fingerprint: identity.fingerprint(),
        cache: config.member.cache == CacheMode::All,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        backends: Digest(effective.configured.backends_digest),
        flows: 0,
        unprotected: 0,
        answers: None,
        offer: Some(phalanx_advertise::Offer::default().summary()),
        catalog: None,
        nat_replies: None,
        has_young_flows: !config.cluster.replicate_after.is_zero(),
        name: config.member.name.clone(),
    }
}

pub(super) fn membership(
    config: &Config,
    effective: &Effective,
    keys: KeyRing,
    metadata: Metadata,
    resumed: Option<Resumed>,
) -> MembershipConfig {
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
        metadata,
        shared: config.shared_settings(&effective.services),
        bootstrap_wait: match resumed {
            Some(Resumed { alone: true, .. }) => Duration::ZERO,
            // The only Node has nobody to wait for, and the forwarder drops its packets meanwhile.
            _ if config.node_defaults().is_some_and(|node| node.seeds == [node.address]) => Duration::ZERO,
            _ => config.cluster.bootstrap_wait,
        },
        waits_for_table_memory: true,
        has_no_services: effective.services.is_empty(),
        awaits_health_checks: HealthTable::at_start(&effective.services)
            .awaits_first_results(&effective.services),
        ..MembershipConfig::new(config.member.id, config.gossip_address(), keys)
    }
}
