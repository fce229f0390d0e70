//! Translates the terms of keepalived, IPVS and other load balancers. They are never accepted: the error names the
//! counterpart, or says that there is none.

/// The reason why only a backend with NAT or source NAT has a port.
pub(crate) const SAME_PORT: &str = "with direct server return (DSR) packets keep the VIP and the service's port, so \
    only a backend of method = \"nat\" or \"snat\" has a port of its own";

/// Phalanx's configuration keywords, each with the names that other load balancers use for it.
const KEYWORDS: &[(&str, &[&str])] = &[
    ("l2", &["dr", "dsr", "direct", "direct_routing", "droute", "route", "gate", "gatewaying", "g", "mac"]),
    ("ipip", &["tun", "tunnel", "tunneling", "i", "ip_in_ip", "ipinip", "ip6ip6", "ipip6", "ip6tnl", "sit"]),
    ("gue", &["fou"]),
    ("nat", &["dnat", "masq", "masquerade", "masquerading", "m"]),
    ("snat", &["fullnat", "full_nat", "fnat", "source_nat", "proxy"]),
    (
        "client",
        &["client_ip", "clientip", "source", "source_ip", "src", "sh", "ip_hash", "persistent", "sticky"],
    ),
    ("least_connections", &["lc", "wlc", "leastconn", "least_conn"]),
    ("tcp", &["tcp_check", "connect"]),
    ("udp", &["udp_check"]),
    ("http", &["http_get", "httpchk"]),
    ("https", &["ssl_get", "ssl", "tls"]),
    ("dns", &["dns_check"]),
    ("mysql", &["mysql_check", "mariadb"]),
    ("postgres", &["pgsql", "pgsql_check", "postgresql"]),
    ("script", &["misc_check", "misc", "exec", "external", "external_check", "command"]),
    ("backend", &["real_server", "real", "rip"]),
    ("rawsock", &["raw", "af_packet"]),
    ("xdp", &["bpf", "ebpf"]),
];

/// Fields and sections of other load balancers, with the advice for them.
const FIELDS: &[(&[&str], &str)] = &[
    (&["virtual_server", "frontend"], "write [[service]]"),
    (&["real_server", "real_servers"], "write a [[service.backend]] for each, below its [[service]]"),
    (&["vip", "virtual_ip", "virtual_ipaddress"], "write address, in [[service]]"),
    (&["lb_kind", "lvs_method", "forwarding_method"], "write method, in [[service]]"),
    (&["tun_port"], "write gue_port, in [[service]]"),
    (&["tun_type"], "write method = \"ipip\" or \"gue\", in [[service]]"),
    (&["tcp_check"], "write [service.health] with kind = \"tcp\""),
    (&["http_get", "httpchk"], "write [service.health] with kind = \"http\""),
    (&["udp_check"], "write [service.health] with kind = \"udp\""),
    (&["smtp_check"], "write [service.health] with kind = \"tcp\" and expect = \"220 \""),
    (&["payload", "send_binary"], "write send_hex, or send for a text, in [service.health]"),
    (&["require_reply"], "write expect_reply = true or expect_hex, in [service.health]"),
    (&["min_reply_length", "max_reply_length"], "write expect_length, in [service.health]"),
    (&["ssl_get"], "write [service.health] with kind = \"https\""),
    (&["dns_check"], "write [service.health] with kind = \"dns\", query_name and query_type"),
    (&["misc_check"], "write [service.health] with kind = \"script\" and command"),
    (
        &["misc_path", "script"],
        "write command, as a list of the program and its arguments, in [service.health]",
    ),
    (&["misc_dynamic"], "remove it: a script passes with exit status 0, and cannot set a weight"),
    (&["digest"], "write expect_md5, in [service.health]"),
    (&["regex", "receive"], "write expect_body, which takes plain text, in [service.health]"),
    (&["connect_ip"], "write target = \"backend\" in [service.health] to check the backend's own address"),
    (&["delay_loop", "inter"], "write interval, in [service.health]"),
    (&["delay_before_retry", "fastinter"], "write retry_interval, in [service.health]"),
    (&["connect_timeout"], "write timeout for the whole check, or connect_timeout, in [service.health]"),
    (&["misc_timeout"], "write timeout, in [service.health]"),
    (&["connect_port", "check_port", "checkport"], "write port, in [service.health]"),
    (&["retry", "retries", "nb_get_retry"], "write fall, in [service.health]"),
    (
        &["redispatch"],
        "remove it: with method = \"snat\", each of a service's retries goes to another backend",
    ),
    (&["on_marked_down"], "write on_failure = \"reset\", in [service.health]"),
    (&["status_code"], "write expect_status, in [service.health]"),
    (&["virtualhost"], "write host, in [service.health]"),
    (&["url", "uri"], "write path and host, in [service.health]"),
    (&["unicast_peer", "peers"], "write seeds, in [member]"),
    (&["router_id"], "write id, in [member]"),
    (
        &["lb_algo", "lvs_sched", "scheduler", "algorithm"],
        "write balance = \"least_connections\" in [[service]], or remove it for a consistent hash by weight",
    ),
    (&["tcplog", "access_log"], "write log_connections = true, in [[service]]"),
    (&["slowstart"], "write slow_start, in [[service]]"),
    (
        &[
            "persistence_timeout",
            "persistence",
            "persistent",
            "sticky",
            "session_affinity",
            "sessionaffinity",
        ],
        "write affinity = \"client\" and affinity_timeout, in [[service]]",
    ),
    (&["persistence_granularity", "netmask"], "write affinity_prefix, as a prefix length, in [[service]]"),
    (
        &["fwmark"],
        "write a [[service]] for each port or range, with affinity = \"client\" to keep them together",
    ),
    (
        &["ports", "port_range"],
        "write port, which also takes a range like \"20000-20100\" or \"all\", in [[service]]",
    ),
    (
        &["target_port", "targetport", "backend_port", "real_port"],
        "write port, in a [[service.backend]] of a service with method = \"nat\" or \"snat\"",
    ),
    (&["allow", "source_ranges", "loadbalancersourceranges"], "write allowed_sources, in [[service]]"),
    (&["deny", "blocked_sources"], "write denied_sources, in [[service]]"),
    (&["ops", "one_packet"], "write stateless = true, in a [[service]] with protocol = \"udp\""),
    (&["sorry_server", "fallback"], "write a [[service.backend]] with spare = true"),
    (
        &["inhibit_on_failure"],
        "remove it: an unhealthy backend keeps its connections unless on_failure = \"reset\"",
    ),
    (
        &["vrrp_instance", "virtual_router_id"],
        "remove it: there is no VRRP; with answer_arp = true in [member], members elect the one that answers for a VIP",
    ),
    (&["priority"], "write priority, in a [[service]] with backends = \"members\""),
    (&["advert_int"], "write takeover_delay, in a [[service]] with backends = \"members\""),
    (&["script_user"], "write user, in each [service.health], [[hook]] and [[tracker]]"),
    (&["nopreempt"], "write preempt = false, in a [[service]] with backends = \"members\""),
    (&["vrrp_sync_group"], "write group, in each [[service]] with backends = \"members\""),
    (
        &["vrrp_script", "track_script"],
        "write [service.health] with kind = \"script\" and command, or for a weight a [[tracker]]",
    ),
    (
        &["notify", "notify_master", "notify_backup", "notify_fault"],
        "write a [[hook]] with on_take and on_release",
    ),
];

/// Returns the advice for an invalid keyword, if it is known elsewhere. `choices` are the field's valid keywords.
pub(crate) fn keyword(text: &str, choices: &[&str]) -> Option<String> {
    let text = normalise(text);
    let found = KEYWORDS.iter().find(|(own, others)| choices.contains(own) && others.contains(&&*text));
    found.map(|(own, _)| format!("write \"{own}\""))
}

/// Returns the advice for the unknown field `name` in `section`, if it is known elsewhere.
pub(crate) fn field(section: &str, name: &str) -> Option<String> {
    let name = normalise(name);
    if section.ends_with(".health") && ["name", "type"].contains(&&*name) {
        return Some(format!("kind selects the type of check; for a DNS query, write query_{name}"));
    }
    if section.ends_with(".health") && name == "service" {
        return Some("write grpc_service".to_owned());
    }
    if section.ends_with(".health") && name == "password" {
        return Some("remove it: no check logs in with a password".to_owned());
    }
    if section == "service" && name == "retry" {
        return Some("write retries".to_owned());
    }
    if section == "service.backend" && name == "backup" {
        return Some("write spare = true".to_owned());
    }
    FIELDS.iter().find(|(names, _)| names.contains(&&*name)).map(|(_, advice)| (*advice).to_owned())
}

/// Returns the advice for a line that is not TOML, if it is from another load balancer's configuration.
pub(crate) fn line(code: &str) -> Option<String> {
    let first = code.split_whitespace().next()?;
    if code.contains('=') {
        return None;
    }
    if first == "ipvsadm" || first.eq_ignore_ascii_case("-a") {
        return Some(
            "this is an ipvsadm rule: convert the rules with `phalanx import`, or write a [[service]] for -A and a \
             [[service.backend]] for -a"
                .to_owned(),
        );
    }
    if ["global", "defaults", "frontend"].contains(&first) {
        return Some(
            "this is the syntax of HAProxy, not TOML: convert the file with `phalanx import`".to_owned(),
        );
    }
    let advice = field("", first);
    let advice =
        advice.or_else(|| (first == "global_defs").then(|| "see docs/reference/phalanx.toml".to_owned()))?;
    Some(format!(
        "this is the syntax of keepalived or HAProxy, not TOML (`phalanx import` converts their files); {advice}"
    ))
}

fn normalise(text: &str) -> String {
    text.trim().trim_start_matches('-').to_ascii_lowercase().replace(['-', ' '], "_")
}
