//! `phalanx check`: prints every error in a configuration file with its line number, then the warnings.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::process::ExitCode;

use phalanx_admin_server::Credentials;
use phalanx_config::{
    AllDown, BackendSpec, Config, ConfigError, ForwarderKind, OwnerSite, ScoringKind, check_limits, first,
    printable, printable_json, printable_toml,
};
use phalanx_host::path_mtu;
use phalanx_linux::{Framing, Netlink, PacketSocket};

use crate::output::{print, print_error, report_invalid_file};

pub(crate) mod dry_start;
mod firewall;
mod services;

/// The MTU between members, in bytes, that fits a client's 1,500-byte packet plus the hand-off headers.
const HANDOFF_MTU: u32 = 1600;

/// The format in which `phalanx check` prints the effective configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Show {
    /// Do not print the effective configuration.
    No,
    /// Print the effective configuration as TOML.
    Toml,
    /// Print the effective configuration as JSON.
    Json,
}

/// What a file may contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expected {
    /// A member's configuration. A file that has only services has lost its other sections.
    Config,
    /// That, or only services, as `phalanx apply` takes them.
    ConfigOrServices,
}

/// The advice for a file that leaves `forwarder.kind` out.
pub(crate) const FASTER_FORWARDER: &str = "without forwarder.kind the members use raw sockets; kind = \"auto\" in \
    [forwarder] forwards in the kernel, which is faster";

/// Returns the configuration if the admin API's certificate, key and tokens are valid.
pub fn credentials(config: Config) -> Result<Config, Vec<ConfigError>> {
    Credentials::of(&config.admin)?;
    Ok(config)
}

/// Checks a file. The exit status is 0 if it is valid and 2 if not.
pub fn check(file: &Path, expected: Expected, show: Show) -> ExitCode {
    // The file may be a pipe, which can be read only once.
    let text = match phalanx_config::read_text(file) {
        Ok(text) => text,
        Err(error) => return report_invalid_file(file, &[error]),
    };
    if expected == Expected::ConfigOrServices && services::is_only_services(&text) {
        return services::check(file, &text, show);
    }
    let config = match Config::check(file, &text).and_then(credentials) {
        Ok(config) => config,
        Err(errors) => return report_invalid_file(file, &errors),
    };
    let shown = printable(&file.to_string_lossy());
    let own = warnings(&config)
        .into_iter()
        .chain(host_warnings(&Config { services: config.own_share(&config.services), ..config.clone() }));
    let own = own.map(|warning| format!("{shown}: warning: {warning}."));
    let mut output_lines = first(config.warnings.iter().map(|warning| format!("{warning:#}")).chain(own));
    if show != Show::No {
        // Warnings go to stderr, so that stdout contains only the configuration.
        for line in &output_lines {
            print_error(line);
        }
        let text = if show == Show::Toml {
            config.to_toml().map(|text| printable_toml(&text)).map_err(|error| error.to_string())
        } else {
            config.to_json().map(|text| printable_json(&text) + "\n").map_err(|error| error.to_string())
        };
        return match text {
            Ok(text) => print(&text),
            Err(error) => {
                print_error(&format!("{shown}: cannot print the configuration: {error}"));
                ExitCode::FAILURE
            }
        };
    }
    output_lines.extend(capacities(&shown, &config.services));
    output_lines.extend(stateless_note(&shown, &config.services));
    output_lines.extend(firewall::notes(&config).into_iter().map(|note| format!("{shown}: note: {note}.")));
    if config.member.answer_arp {
        output_lines.extend(arp_note(&shown, config.member.arp_rate_limit, &config.services));
    }
    // A node's pod lacks the capabilities for tc.
    if cfg!(feature = "xdp") && config.kubernetes.is_none() && !phalanx_config::names_forwarder(&text) {
        output_lines.push(format!("{shown}: note: {FASTER_FORWARDER}."));
    }
    let member = match config.awaited_node() {
        Some(node) => format!("on Node {node}"),
        None if config.member.id.0 < phalanx_admin::FIRST_DERIVED_ID => config.member.id.to_string(),
        None if config.member.name.is_empty() => format!("at {}", config.member.address),
        None => format!("{} ({})", config.member.name, config.member.address),
    };
    output_lines.push(format!(
        "{shown}: OK: member {member} of cluster {}, {} service{}",
        config.cluster.name,
        config.services.len(),
        if config.services.len() == 1 { "" } else { "s" },
    ));
    print(&(output_lines.join("\n") + "\n"))
}

/// Returns a line with the capacity of each of the first services that have source NAT.
fn capacities(file: &str, services: &[phalanx_config::ServiceSpec]) -> Vec<String> {
    /// Further services mostly share a prefix with these.
    const MAX_NOTES: usize = 20;
    let capacities = services.iter().filter_map(|service| service.describe_source_capacity());
    capacities.take(MAX_NOTES).map(|capacity| format!("{file}: note: {capacity}.")).collect()
}

/// Returns a line if a DNS service over UDP is not stateless, although its other settings would allow that.
fn stateless_note(file: &str, services: &[phalanx_config::ServiceSpec]) -> Option<String> {
    const DNS_PORT: u16 = 53;
    let service = services.iter().find(|service| {
        let is_dns =
            service.protocol == phalanx_config::Protocol::Udp && service.ports() == (DNS_PORT..=DNS_PORT);
        let needs_records =
            service.logs_connections || service.slow_start.is_some() || service.affinity_timeout.is_some();
        is_dns && !service.is_stateless && !needs_records
    })?;
    Some(format!(
        "{file}: note: service {} keeps a record of each DNS query in the flow table; stateless = true avoids that.",
        service.name
    ))
}

/// Returns a line if the services have too many addresses for the default of `member.arp_rate_limit`.
fn arp_note(file: &str, setting: Option<u32>, services: &[phalanx_config::ServiceSpec]) -> Option<String> {
    let note = phalanx_config::unlimited_arp_note(setting, phalanx_config::count_ipv4_addresses(services))?;
    Some(format!("{file}: note: {note}."))
}

/// Returns warnings about settings that are valid but risky. Each is one sentence without the final full stop.
pub fn warnings(config: &Config) -> Vec<String> {
    let mut out = Vec::new();
    if config.awaited_node().is_none()
        && config.member.remote_seeds.is_empty()
        && config.member.seeds.iter().all(|seed| seed.address.ip() == config.member.address)
    {
        out.push(
            "member.seeds: lists no other member, so this member runs alone until another one contacts it"
                .to_owned(),
        );
    }
    if !config.member.advertise {
        out.push(
            "member.advertise: is false, so this member advertises no VIP and no gateway: set it to true and reload to \
             take traffic"
                .to_owned(),
        );
    }
    if !config.cluster.replication {
        out.push(
            "cluster.replication: is off, so connections break when a member fails: set it to true"
                .to_owned(),
        );
    }
    if config.cluster.scoring != ScoringKind::Rendezvous {
        out.push(
            "cluster.scoring: crc8 distributes flows unevenly (one of three members can get half): prefer \
             \"rendezvous\""
                .to_owned(),
        );
    }
    let has_tokens = config.admin.tls.as_ref().is_some_and(|tls| tls.token_file.is_some());
    if !config.admin.listen.ip().is_loopback() && !has_tokens {
        out.push("admin.listen: anyone who can reach this address can read the admin API".to_owned());
    }
    if config.cluster.backup_site == phalanx_config::BackupSite::Other && config.member.site.is_empty() {
        out.push(
            "member.site: is empty, but cluster.backup_site = \"other\" needs it: set this member's \
            site"
                .to_owned(),
        );
    }
    let sites: BTreeSet<&str> = config.cluster.sites.iter().map(String::as_str).collect();
    for service in &config.services {
        let named = || service.backends.iter().map(|backend| &backend.site).filter(|site| !site.is_empty());
        if config.cluster.owner_site == OwnerSite::Any && named().next().is_some() {
            out.push(format!(
                "service {}: backend sites have no effect without cluster.owner_site = \"entry\" or \"local\"",
                service.name
            ));
        }
        out.extend(config.site_rules().warnings(service, Some(&sites).filter(|sites| !sites.is_empty())));
        let is_announced = config.advertises_routes() || config.member.answer_arp;
        let is_announced =
            is_announced || config.hooks.iter().any(|hook| hook.advertises && hook.covers(service.address));
        if service.on_members.is_some() && service.health.is_none() {
            out.push(format!(
                "service {}: a member whose server has stopped keeps getting connections: add [service.health]",
                service.name
            ));
        }
        let (name, address) = (&config.member.name, config.member.address);
        if service
            .on_members
            .as_ref()
            .is_some_and(|settings| settings.priority.listed(name, address).is_none())
        {
            out.push(format!(
                "service {}: this member has priority 0, because the table has neither its name {name:?} nor its address {address}",
                service.name
            ));
        }
        if service.all_down == AllDown::Withdraw && !is_announced {
            out.push(format!(
                "service {}: all_down = \"withdraw\" has no effect, because this member does not advertise VIPs: set \
                 member.route_table or member.answer_arp, or add [bgp]",
                service.name
            ));
        }
        if service.backends.iter().map(BackendSpec::effective_weight).max() == Some(0) {
            out.push(format!(
                "service {}: every backend is drained, so it accepts no new flows",
                service.name
            ));
        }
        if service.linger > service.idle_timeout {
            out.push(format!(
                "service {}: linger is longer than idle_timeout, so idle_timeout expires flows first",
                service.name
            ));
        }
        let own_checks = service.backends.iter().filter_map(|backend| backend.health.as_deref());
        if service.health.iter().chain(own_checks).any(|health| health.timeout > health.interval) {
            out.push(format!(
                "service {}: health.timeout is longer than health.interval, so checks can run less often than configured",
                service.name
            ));
        }
    }
    out
}

/// Returns warnings about what this host lacks to run the configuration.
fn host_warnings(config: &Config) -> Vec<String> {
    let mut out = Vec::new();
    if let Err(reason) = permission(config) {
        out.push(format!("forwarder.kind: {reason}"));
    }
    if let Err(error) = check_limits(config.forwarder.kind, &config.services) {
        out.push(format!("a member would refuse this file: {error}"));
    }
    out.extend(
        dry_start::refusal(config).map(|refusal| format!("a member would refuse this file: {refusal}")),
    );
    out.extend(firewall::warning(config));
    if let Some(refusal) = phalanx_commands::refusal_for_old_members(config) {
        out.push(format!("the running member would refuse this file: {refusal}"));
    }
    if config.member.route_table.is_some()
        && let Err(error) = phalanx_linux::Tun::check_access()
    {
        out.push(format!(
            "member.route_table: the routes need a TUN device, and /dev/net/tun cannot be opened ({error})"
        ));
    }
    let hosts = config.shared_hosts().with_own(phalanx_config::System::own_addresses());
    out.extend(hosts.conflict(&config.services).map(|(field, message)| format!("{field}: {message}")));
    out.extend(config.services.iter().filter_map(|service| hosts.warning(service)));
    // Skip these warnings if the kernel cannot be queried.
    out.extend(phalanx_advertise::obstacles(config).unwrap_or_default());
    out.extend(phalanx_host::nat_obstacles(config).unwrap_or_default());
    for name in &config.forwarder.interfaces {
        let link = Netlink::open().and_then(|mut netlink| netlink.link(name));
        if let Ok(link) = link
            && let Some(warning) = mtu_warning(name, link.mtu, config.cluster.handoff_fragment != Some(false))
        {
            out.push(warning);
        }
    }
    out.extend(path_warnings(config));
    out
}

/// Warns about seeds whose path MTU is too small for a hand-off. Probes run in parallel, because each waits for an ICMP
/// error.
fn path_warnings(config: &Config) -> Vec<String> {
    let from = config.member.address;
    if config.cluster.handoff_fragment != Some(false) {
        return Vec::new();
    }
    let seeds: BTreeSet<IpAddr> = config.member.seeds.iter().map(|seed| seed.address.ip()).collect();
    let narrow = |to: IpAddr| {
        let mtu = path_mtu::probe(from, to, HANDOFF_MTU as u16).ok().filter(|mtu| *mtu < HANDOFF_MTU)?;
        Some(format!(
            "member.seeds: the path to {to} has an MTU of {mtu} bytes: set the MTU between members to {HANDOFF_MTU} \
             or more, or remove cluster.handoff_fragment"
        ))
    };
    std::thread::scope(|scope| {
        let others = seeds.into_iter().filter(|to| *to != from);
        let probes: Vec<_> = others.map(|to| scope.spawn(move || narrow(to))).collect();
        probes.into_iter().filter_map(|probe| probe.join().ok().flatten()).collect()
    })
}

/// Describes the cost of a small MTU between members. Returns `None` if `mtu`, in bytes, is large enough, or if
/// hand-offs may be fragmented, which clients do not notice.
fn mtu_warning(name: &str, mtu: u32, fragments: bool) -> Option<String> {
    let cost = "clients receive an ICMP error with a smaller MTU when a full-size packet is handed off";
    (mtu < HANDOFF_MTU && !fragments).then(|| {
        format!(
            "forwarder.interfaces: the MTU of {name} is {mtu}, so {cost}: set it to {HANDOFF_MTU} or more on all \
             members and between them"
        )
    })
}

/// Checks that this process has the privileges that its forwarder needs. The error is one sentence with the remedy.
pub(crate) fn permission(config: &Config) -> Result<(), String> {
    if config.forwarder.kind.is_in_kernel() {
        bpf_permission(config.forwarder.kind)?;
    }
    raw_socket_permission()
}

/// Capability numbers (`include/uapi/linux/capability.h`). CAP_SYS_ADMIN implies CAP_BPF and CAP_PERFMON.
const CAP_NET_ADMIN: u32 = 12;
const CAP_SYS_ADMIN: u32 = 21;
const CAP_PERFMON: u32 = 38;
const CAP_BPF: u32 = 39;

fn bpf_permission(kind: ForwarderKind) -> Result<(), String> {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    // Without /proc the capabilities are unknown. If one is missing, the kernel refuses the call later.
    let Some(effective) = effective.and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok()) else {
        return Ok(());
    };
    let has = |capability: u32| effective & (1 << capability) != 0;
    let bpf = has(CAP_SYS_ADMIN) || has(CAP_BPF) && has(CAP_PERFMON);
    if bpf && has(CAP_NET_ADMIN) {
        return Ok(());
    }
    Err(format!(
        "no permission for {}: run as root, or give the process CAP_BPF, CAP_PERFMON, CAP_NET_ADMIN and CAP_NET_RAW; \
         or choose kind = \"rawsock\"",
        if kind == ForwarderKind::Xdp { "XDP" } else { "tc" }
    ))
}

/// Checks that this process may open raw sockets. The error is one sentence with the remedy.
pub(crate) fn raw_socket_permission() -> Result<(), String> {
    // An unbound packet socket receives nothing; it is closed at once.
    match PacketSocket::open(Framing::WholeFrame) {
        Ok(_) => Ok(()),
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => Err(
            "no permission for raw sockets: run as root, or give the process CAP_NET_RAW and CAP_NET_ADMIN"
                .to_owned(),
        ),
        Err(error) => {
            Err(format!("cannot open a raw socket ({error}): check that the kernel supports AF_PACKET"))
        }
    }
}

#[cfg(test)]
mod tests {
    use phalanx_config::{DocumentFormat, Validator};
    use phalanx_testkit::config::FakeHost;

    use super::*;

    const EXAMPLE: &str = include_str!("../../../docs/reference/phalanx.toml");

    #[test]
    fn services_in_the_manual_are_valid() {
        for page in [
            include_str!("../../../README.md"),
            include_str!("../../../docs/start/quick-start.md"),
            include_str!("../../../docs/set-up/shared-machines.md"),
        ] {
            let examples: Vec<&str> =
                page.split("```toml\n").skip(1).filter_map(|rest| rest.split("```").next()).collect();
            let validated = Validator::default().services(&examples.concat(), DocumentFormat::Toml).unwrap();
            assert!(!validated.value.is_empty() && validated.warnings.is_empty(), "{:?}", validated.warnings);
        }
    }

    fn warnings_with(from: &str, to: &str) -> Vec<String> {
        assert!(EXAMPLE.contains(from), "{from} is not in the example");
        let text = EXAMPLE.replacen(from, to, 1);
        let config = Config::parse("cluster.toml".as_ref(), &text, &FakeHost);
        warnings(&config.unwrap_or_else(|errors| panic!("{errors:?}")))
    }

    #[test]
    fn example_has_no_warnings() {
        assert_eq!(warnings_with("[member]", "[member]"), [""; 0]);
        let priority_warnings = |table: &str| {
            let service = format!(
                "[[service]]\nname = \"own\"\naddress = \"192.0.2.9\"\nport = 80\nbackends = \"members\"\npriority = {table}\n[[service]]\nname = \"web\""
            );
            warnings_with("[[service]]\nname = \"web\"", &service)
                .iter()
                .filter(|one| one.contains("priority 0"))
                .count()
        };
        assert_eq!(
            ["{ mistyped = 150 }", "{ \"10.0.1.11\" = 150 }", "150"].map(priority_warnings),
            [1, 0, 0]
        );
    }

    #[test]
    fn risky_setting_gives_one_warning_that_names_the_field() {
        for (from, to, words) in [
            ("advertise = true", "advertise = false", "member.advertise"),
            ("replication = true", "replication = false", "cluster.replication"),
            ("\"rendezvous\"", "\"crc8-lowest\"", "cluster.scoring"),
            (
                "seeds = [\"10.0.1.11\", \"10.0.1.12:7946\", \"3@10.0.1.13\"]",
                "seeds = [\"10.0.1.11\"]",
                "member.seeds",
            ),
            ("timeout = \"1s\"", "timeout = \"2s\"", "health.timeout"),
            ("linger = \"60s\"", "linger = \"20m\"", "linger"),
            (
                "address = \"10.0.2.31\"",
                "address = \"10.0.2.31\"\ndrain = true",
                "service dns: every backend is drained",
            ),
            ("site = \"\" ", "site = \"a\" ", "service web: backend sites"),
        ] {
            let found = warnings_with(from, to);
            assert_eq!(found.len(), 1, "{from}: {found:?}");
            assert!(found[0].contains(words) && !found[0].ends_with('.'), "{found:?}");
        }
    }

    #[test]
    fn withdraw_without_advertisement_is_a_warning() {
        let found = warnings_with("all_down = \"use\"", "all_down = \"withdraw\"");
        assert_eq!(found, [""; 0]);
        let text =
            EXAMPLE.replace("route_table", "#").replace("all_down = \"use\"", "all_down = \"withdraw\"");
        let found = |text: &str| warnings(&Config::parse("cluster.toml".as_ref(), text, &FakeHost).unwrap());
        assert_eq!(found(&text.replace("answer_arp = false", "answer_arp = true")), [""; 0]);
        let [warning] = &found(&text)[..] else { panic!("one warning") };
        assert!(warning.contains("service web") && warning.contains("set member.route_table"), "{warning}");
    }

    #[test]
    fn capacities_are_noted_for_twenty_services() {
        use phalanx_testkit::config::{SMALL, good};
        let service =
            good(&SMALL.replace("\"ipip\"", "\"snat\"\nsource = \"10.0.3.16/29\"")).services.remove(0);
        assert_eq!(capacities("a.toml", &vec![service; 21]).len(), 20);
    }

    #[test]
    fn warnings_are_truncated_after_twenty() {
        let lines = |count: usize| first((0..count).map(|line| line.to_string()));
        assert_eq!(lines(20).len(), 20);
        assert_eq!(lines(10_000).len(), 21);
        assert_eq!(lines(100)[20], "80 more warnings not shown");
        assert_eq!(lines(1000)[20], "at least 980 more warnings not shown");
    }

    #[test]
    fn mtu_below_1600_is_a_warning_only_without_fragmentation() {
        assert!(mtu_warning("eth0", 1500, false).is_some_and(|text| text.contains("smaller MTU")));
        assert_eq!(mtu_warning("eth0", 1500, true), None);
        assert_eq!(mtu_warning("eth0", 1600, false), None);
    }
}
