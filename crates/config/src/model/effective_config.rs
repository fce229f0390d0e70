//! Serialises the effective configuration: every field with its value or default, and no secrets.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::time::Duration;

use serde::{Serialize, Serializer};

use crate::model::definition::ServiceDefinition;
use crate::model::to_definition::duration_text;
use crate::{
    BackupSite, BgpConfig, CacheMode, Config, KubernetesConfig, LogFormat, OwnerSite, PinDir, Replicate,
    RouteAttributes, ServiceSpec,
};

/// The output of `phalanx check --show`, with sections in the manual's order.
#[derive(Serialize)]
struct Shown<'a> {
    member: Member<'a>,
    cluster: Cluster<'a>,
    forwarder: Forwarder<'a>,
    admin: Admin<'a>,
    log: Log<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    bgp: Option<Bgp<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    kubernetes: Option<Kubernetes<'a>>,
    service: Vec<ServiceDefinition>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    hook: Vec<Hook<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tracker: Vec<Tracker<'a>>,
}

#[derive(Serialize)]
struct Tracker<'a> {
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    addresses: &'a [IpAddr],
    command: &'a [String],
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    group: Option<&'a str>,
    weight: i32,
    #[serde(serialize_with = "time")]
    interval: Duration,
    #[serde(serialize_with = "time")]
    timeout: Duration,
    rise: u32,
    fall: u32,
}

impl<'a> Tracker<'a> {
    fn of(tracker: &'a crate::TrackerConfig) -> Self {
        Self {
            addresses: &tracker.addresses,
            command: &tracker.command,
            user: tracker.user.as_deref(),
            group: tracker.group.as_deref(),
            weight: tracker.weight,
            interval: tracker.interval,
            timeout: tracker.timeout,
            rise: tracker.rise,
            fall: tracker.fall,
        }
    }
}

#[derive(Serialize)]
struct Hook<'a> {
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    addresses: &'a [IpAddr],
    #[serde(skip_serializing_if = "Option::is_none")]
    on_take: Option<&'a [String]>,
    #[serde(skip_serializing_if = "Option::is_none")]
    on_release: Option<&'a [String]>,
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    group: Option<&'a str>,
    #[serde(serialize_with = "time")]
    timeout: Duration,
    advertises: bool,
}

impl<'a> Hook<'a> {
    fn of(hook: &'a crate::HookConfig) -> Self {
        Self {
            addresses: &hook.addresses,
            on_take: hook.on_take.as_deref(),
            on_release: hook.on_release.as_deref(),
            user: hook.user.as_deref(),
            group: hook.group.as_deref(),
            timeout: hook.timeout,
            advertises: hook.advertises,
        }
    }
}

#[derive(Serialize)]
struct Member<'a> {
    id: u32,
    name: &'a str,
    address: IpAddr,
    weight: u32,
    site: &'a str,
    cache: &'static str,
    seeds: Vec<String>,
    remote_seeds: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    route_table: Option<u32>,
    answer_arp: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    arp_rate_limit: Option<u32>,
    advertise: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    state_dir: Option<&'a Path>,
}

#[derive(Serialize)]
struct Cluster<'a> {
    name: &'a str,
    key_file: String,
    hash_seed: String,
    scoring: &'static str,
    profile: &'static str,
    gossip_port: u16,
    transfer_port: u16,
    handoff_port: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    handoff_fragment: Option<bool>,
    backup_site: &'static str,
    owner_site: &'static str,
    sites: &'a [String],
    backups: u32,
    #[serde(serialize_with = "time")]
    bootstrap_wait: Duration,
    replication: bool,
    replicate: &'static str,
    #[serde(serialize_with = "time")]
    replication_interval: Duration,
    #[serde(serialize_with = "time")]
    replicate_after: Duration,
    transfer_rate: u32,
    flush_on_leave: bool,
}

#[derive(Serialize)]
struct Forwarder<'a> {
    kind: &'static str,
    interfaces: &'a [String],
    threads: u16,
    max_flows: u32,
    max_half_open: u32,
    syn_flood_rate: u32,
    pin_dir: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    bpf_object: Option<&'a Path>,
}

#[derive(Serialize)]
struct Admin<'a> {
    listen: String,
    allow_remote: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    health_listen: Option<String>,
    allowed_hosts: &'a [String],
    #[serde(skip_serializing_if = "Option::is_none")]
    allowed_vips: Option<Vec<String>>,
    socket: &'a Path,
    #[serde(skip_serializing_if = "Option::is_none")]
    tls_cert: Option<&'a Path>,
    #[serde(skip_serializing_if = "Option::is_none")]
    tls_key: Option<&'a Path>,
    #[serde(skip_serializing_if = "Option::is_none")]
    token_file: Option<&'a Path>,
}

#[derive(Serialize)]
struct Log<'a> {
    format: &'static str,
    level: &'a str,
}

#[derive(Serialize)]
struct Bgp<'a> {
    asn: u32,
    router_id: Ipv4Addr,
    install_default_route: bool,
    advertise_address: bool,
    #[serde(flatten)]
    attributes: &'a RouteAttributes,
    peer: Vec<Peer<'a>>,
}

#[derive(Serialize)]
struct Peer<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    address: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    interface: Option<&'a str>,
    asn: crate::PeerAsn,
    #[serde(skip_serializing_if = "Option::is_none")]
    local_asn: Option<u32>,
    port: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    source: Option<IpAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    password_file: Option<&'a Path>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_security: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    role: Option<crate::BgpRole>,
    #[serde(serialize_with = "time")]
    hold_time: Duration,
    bfd: bool,
    #[serde(serialize_with = "time")]
    bfd_interval: Duration,
    bfd_multiplier: u8,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    sites: &'a [String],
    #[serde(skip_serializing_if = "Vec::is_empty")]
    node_selector: Vec<String>,
    #[serde(flatten)]
    attributes: &'a RouteAttributes,
}

impl<'a> Bgp<'a> {
    fn of(config: &'a BgpConfig, router_id: Ipv4Addr) -> Self {
        let peers = config.peers.iter().map(|peer| Peer {
            address: peer.address.map(|address| address.to_string()),
            interface: peer.interface.as_deref(),
            asn: peer.asn,
            local_asn: peer.local_asn,
            port: peer.port,
            source: peer.source,
            password_file: peer.password_file.as_deref(),
            ttl_security: peer.ttl_security,
            role: peer.role,
            hold_time: peer.hold_time,
            bfd: peer.bfd,
            bfd_interval: peer.bfd_interval,
            bfd_multiplier: peer.bfd_multiplier,
            sites: &peer.sites,
            node_selector: peer.node_selector.iter().map(ToString::to_string).collect(),
            attributes: &peer.attributes,
        });
        Self {
            asn: config.asn,
            router_id,
            install_default_route: config.install_default_route,
            advertise_address: config.advertise_address,
            attributes: &config.attributes,
            peer: peers.collect(),
        }
    }
}

#[derive(Serialize)]
struct Kubernetes<'a> {
    class: &'a str,
    default_class: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    kubeconfig: Option<&'a Path>,
    #[serde(skip_serializing_if = "Option::is_none")]
    namespace: Option<&'a str>,
    node: &'a str,
    method: &'static str,
    node_health_port: u16,
    ignore_exclusion_label: bool,
    pool: Vec<Pool<'a>>,
}

#[derive(Serialize)]
struct Pool<'a> {
    name: &'a str,
    addresses: Vec<String>,
    auto_assign: bool,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    namespaces: &'a [String],
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    nodes: &'a [String],
    #[serde(skip_serializing_if = "Vec::is_empty")]
    node_selector: Vec<String>,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    interfaces: &'a [String],
    advertise: crate::PoolAdvertising,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    peers: &'a [String],
    #[serde(skip_serializing_if = "RouteAttributes::is_empty")]
    bgp: &'a RouteAttributes,
}

impl<'a> Kubernetes<'a> {
    fn of(config: &'a KubernetesConfig) -> Self {
        let pools = config.pools.iter().map(|pool| Pool {
            name: &pool.name,
            addresses: pool.addresses.iter().map(ToString::to_string).collect(),
            auto_assign: pool.auto_assign,
            namespaces: &pool.namespaces,
            nodes: &pool.nodes,
            node_selector: pool.node_selector.iter().map(ToString::to_string).collect(),
            interfaces: &pool.interfaces,
            advertise: pool.advertise,
            peers: &pool.peers,
            bgp: &pool.bgp,
        });
        Self {
            class: &config.class,
            default_class: config.default_class,
            kubeconfig: config.kubeconfig.as_deref(),
            namespace: config.namespace.as_deref(),
            node: config.node.as_deref().unwrap_or_default(),
            method: crate::method_name(config.method),
            node_health_port: config.node_health_port,
            ignore_exclusion_label: config.ignore_exclusion_label,
            pool: pools.collect(),
        }
    }
}

fn time<S: Serializer>(time: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&duration_text(*time))
}

impl Config {
    /// Returns the effective configuration as TOML, without secrets. The hash seed is replaced by its digest, so that
    /// operators can compare members.
    pub fn to_toml(&self) -> Result<String, toml::ser::Error> {
        toml::to_string(&self.shown())
    }

    /// Returns the effective configuration as JSON, without secrets.
    pub fn to_json(&self) -> serde_json::Result<String> {
        serde_json::to_string_pretty(&self.shown())
    }

    fn shown(&self) -> Shown<'_> {
        let Self { member, cluster, forwarder, admin, log, services, .. } = self;
        let seed = |seed: &crate::Seed| match seed.id {
            Some(id) => format!("{id}@{}", seed.address),
            None => seed.address.to_string(),
        };
        Shown {
            member: Member {
                id: member.id.0,
                name: &member.name,
                address: member.address,
                weight: member.weight,
                site: &member.site,
                cache: match member.cache {
                    CacheMode::Learned => "learned",
                    CacheMode::Off => "off",
                    CacheMode::All => "all",
                },
                seeds: member.seeds.iter().map(seed).collect(),
                remote_seeds: member.remote_seeds.iter().map(seed).collect(),
                route_table: member.route_table,
                answer_arp: member.answer_arp,
                arp_rate_limit: member.arp_rate_limit,
                advertise: member.advertise,
                state_dir: member.state_dir.as_deref(),
            },
            cluster: Cluster {
                name: &cluster.name,
                key_file: cluster.key_file.display().to_string(),
                hash_seed: format!("(not shown; digest {:016x})", self.shared_settings(&[]).hash_seed.0),
                scoring: cluster.scoring.as_str(),
                profile: cluster.profile.as_str(),
                gossip_port: cluster.gossip_port,
                transfer_port: cluster.transfer_port,
                handoff_port: cluster.handoff_port,
                handoff_fragment: cluster.handoff_fragment,
                backup_site: match cluster.backup_site {
                    BackupSite::Any => "any",
                    BackupSite::Other => "other",
                },
                owner_site: match cluster.owner_site {
                    OwnerSite::Any => "any",
                    OwnerSite::Entry => "entry",
                    OwnerSite::Local => "local",
                },
                sites: &cluster.sites,
                backups: cluster.backups,
                bootstrap_wait: cluster.bootstrap_wait,
                replication: cluster.replication,
                replicate: match cluster.replicate {
                    Replicate::Established => "established",
                    Replicate::Syn => "syn",
                },
                replication_interval: cluster.replication_interval,
                replicate_after: cluster.replicate_after,
                transfer_rate: cluster.transfer_rate,
                flush_on_leave: cluster.flush_on_leave,
            },
            forwarder: Forwarder {
                kind: forwarder.kind_name(),
                interfaces: &forwarder.interfaces,
                threads: forwarder.threads,
                max_flows: forwarder.max_flows,
                max_half_open: forwarder.max_half_open,
                syn_flood_rate: forwarder.syn_flood_rate,
                pin_dir: match &forwarder.pin_dir {
                    PinDir::Usual => format!("/sys/fs/bpf/phalanx/{}-{}", cluster.name, member.id),
                    PinDir::Off => String::new(),
                    PinDir::At(directory) => directory.display().to_string(),
                },
                bpf_object: forwarder.bpf_object.as_deref(),
            },
            admin: Admin {
                listen: admin.listen.to_string(),
                allow_remote: admin.allow_remote,
                health_listen: admin.health_listen.as_ref().map(ToString::to_string),
                allowed_hosts: &admin.allowed_hosts,
                allowed_vips: admin
                    .allowed_vips
                    .as_ref()
                    .map(|list| list.iter().map(ToString::to_string).collect()),
                socket: admin.socket.as_deref().unwrap_or(Path::new("")),
                tls_cert: admin.tls.as_ref().map(|tls| tls.cert.as_path()),
                tls_key: admin.tls.as_ref().map(|tls| tls.key.as_path()),
                token_file: admin.tls.as_ref().and_then(|tls| tls.token_file.as_deref()),
            },
            log: Log {
                format: match log.format {
                    LogFormat::Text => "text",
                    LogFormat::Json => "json",
                },
                level: &log.level,
            },
            bgp: self.bgp.as_ref().map(|bgp| Bgp::of(bgp, self.router_id())),
            kubernetes: self.kubernetes.as_ref().map(Kubernetes::of),
            service: services.iter().map(ServiceSpec::effective_definition).collect(),
            hook: self.hooks.iter().map(Hook::of).collect(),
            tracker: self.trackers.iter().map(Tracker::of).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::fixtures::{SMALL, good};
    use crate::tests::EXAMPLE;

    /// Parses the output of `--show` after restoring the hash seed.
    fn read_again(shown: &str) -> Config {
        let line = shown.lines().find(|line| line.starts_with("hash_seed")).expect("a line for the seed");
        good(&shown.replace(line, "hash_seed = \"00112233445566778899aabbccddeeff\""))
    }

    #[test]
    fn shown_config_round_trips() {
        for text in [EXAMPLE, SMALL] {
            let config = good(text);
            let mut again = read_again(&config.to_toml().expect("TOML"));
            // The output spells out the default pin directory.
            assert_eq!(
                again.forwarder.pin_dir,
                PinDir::At(format!("/sys/fs/bpf/phalanx/{}-1", config.cluster.name).into())
            );
            again.forwarder.pin_dir = config.forwarder.pin_dir.clone();
            assert_eq!(Config { warnings: Vec::new(), ..again }, Config { warnings: Vec::new(), ..config });
        }
    }

    #[test]
    fn output_has_every_field_and_no_secret() {
        let config = good(EXAMPLE);
        let (toml, json) = (config.to_toml().expect("TOML"), config.to_json().expect("JSON"));
        let names = |text: &str| -> BTreeSet<String> {
            let names = text.lines().filter_map(|line| line.trim().split_once([' ', '=', ':']));
            names.map(|(name, _)| name.trim_matches('"').to_owned()).collect()
        };
        for (shown, what) in [(names(&toml), "TOML"), (names(&json), "JSON")] {
            for line in EXAMPLE.lines().filter(|line| !line.starts_with(['#', '['])) {
                let Some((name, _)) = line.split_once(" = ") else { continue };
                assert!(shown.contains(name), "{what} lacks {name}");
            }
        }
        for text in [&toml, &json] {
            // The test key consists of 32 bytes of value 7.
            assert!(!text.contains("00112233") && !text.contains("0707") && !text.contains("BwcH"), "{text}");
            assert!(text.contains("(not shown; digest "));
        }
        let other = good(&EXAMPLE.replace("00112233445566778899", "99887766554433221100"));
        assert_ne!(other.to_toml().expect("TOML"), toml, "different seeds must give different output");
    }
}
