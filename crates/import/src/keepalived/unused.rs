//! Adds a note for every statement and argument that the converter has not read.

use super::Reader;
use super::statement::{Statement, Usage};
use crate::ipvs;

pub(super) const MISSPELLED: &str =
    "read as it is meant, but keepalived may ignore or misread this spelling: compare with `ipvsadm -Ln`";
const NO_VRRP: &str = "there is no VRRP; the members authenticate each other, elect who advertises each address, and replicate connections";
pub(super) const NO_EFFECT: &str = "without effect here, or obsolete in keepalived too";
pub(super) const NOT_NEEDED: &str = "Phalanx needs no such setting";

/// The keywords that make no difference to the clients, each group with its reason. A `*` at the end matches any rest.
/// [`CHANGES`] takes precedence.
const HARMLESS: &[(&[&str], &str)] = &[
    (
        &[
            "accept",
            "advert_int",
            "auth_*",
            "authentication",
            "dont_track_primary",
            "garp_*",
            "global_tracking",
            "gna_interval",
            "group",
            "lvs_id",
            "lvs_sync_daemon*",
            "mcast_src_ip",
            "nopreempt",
            "preempt*",
            "priority",
            "router_id",
            "state",
            "version",
            "virtual_router_id",
            "vrrp_*",
        ],
        NO_VRRP,
    ),
    (
        &["notification_email*", "smtp_*", "no_checker_emails", "no_email_faults"],
        "Phalanx sends no mail; alert on its metrics or its log",
    ),
    (
        &[
            "connect_*",
            "debug",
            "delay_before_retry",
            "delay_loop",
            "inhibit_on_failure",
            "mh_port",
            "nat_mask",
            "nb_get_retry",
            "net_mask",
            "retry",
            "sh_port",
            "sorry_server_*",
            "virtualhost",
            "weight",
        ],
        NO_EFFECT,
    ),
    (
        &[
            "alpha",
            "enable_script_security",
            "enable_sni",
            "fast_recovery",
            "ha_suspend",
            "hashed",
            "helo_name",
            "ip_family",
            "log_all_failures",
            "lvs_flush*",
            "max_auto_priority",
            "mh_fallback",
            "omega",
            "sh_fallback",
            "warmup",
        ],
        NOT_NEEDED,
    ),
];

/// The well-known keywords whose absence changes behaviour, each group with its reason.
const CHANGES: &[(&[&str], &str)] = &[
    (&["password"], "passwords are never copied"),
    (
        &["track_*"],
        "nothing else moves a VIP; a member stops advertising by itself when it is not ready or loses its link",
    ),
    (&["use_vmac", "vmac_*"], "a VIP has the MAC address of the member that advertises it"),
    (&["unicast_*"], "the seeds come from the first instance that has peers"),
    (
        &["notify*", "quorum_up", "quorum_down"],
        "only a VIP that moves can run a hook; otherwise alert on the metrics or the log",
    ),
    (&["quorum", "hysteresis"], "a service uses its regular backends as long as one is healthy"),
    (&["uthreshold", "lthreshold"], "backends have no connection limit"),
    (&["bindto", "bind_*", "fwmark"], "checks use the member's routes and source address"),
    (&["vrrp_notify_fifo*", "lvs_notify_fifo*"], "there is no FIFO; use a hook, or `phalanx events`"),
    (&["ssl"], "HTTPS checks send no client certificate and do not verify the server's"),
    (&["http_protocol"], "checks always use HTTP/1.1"),
    (&["lb_kind"], "keepalived reads it only in a virtual_server; a real_server takes lvs_method"),
    (&["static_*", "virtual_routes", "virtual_rules"], "configure this in the host's network settings"),
    (&["virtual_server_group"], "no imported virtual server uses it"),
    (&["real_server", "sorry_server"], "it is outside a virtual_server block; check the braces above it"),
];

/// Like [`CHANGES`], and before it, where the machines run the servers themselves. There VRRP decides which server is used.
const CHANGES_ON_MEMBERS: &[(&[&str], &str)] = &[
    (&["dont_track_primary"], "a member whose link is down always gives the VIP up"),
    (&["vrrp_startup_delay"], "a starting member waits only for takeover_delay"),
    (
        &["vrrp_strict", "strict_mode", "no_accept"],
        "with it keepalived may drop all packets to the addresses, while the members always accept them",
    ),
    (&["garp_master_refresh", "vrrp_garp_master_refresh"], "members repeat their gratuitous ARP every 30 s"),
    (&["smtp_alert*"], "Phalanx sends no mail when a VIP moves; use a hook, or alert on its metrics"),
    (&["init_fail"], "the first result of a script decides, whatever its rise"),
    (
        &["notify_priority_changes", "vrrp_notify_priority_changes"],
        "no hook runs when only the priority changes",
    ),
    (
        &["vrrp_script", "vrrp_track_process", "vrrp_track_file"],
        "no imported instance tracks it, so it has no effect",
    ),
    (&["group"], "it is outside a vrrp_sync_group; check the braces above it"),
    (
        &["enable_script_security"],
        "a script that other users can change runs all the same; `phalanx check` warns of it",
    ),
    (&["notify_master_rx_lower_pri"], "no hook runs when a partition ends, unless it advertises the VIP"),
];

pub(super) fn note(block: &Statement, reader: &mut Reader<'_>) {
    for statement in block.children() {
        let (location, label) = (&statement.location, statement.label());
        match statement.usage() {
            Usage::Dismissed => {}
            usage @ (Usage::Whole | Usage::Partial) => {
                if matches!(usage, Usage::Partial) {
                    let what = format!("the last words of {label}");
                    reader.notes.left_out(location, what, "they are not expected there");
                }
                if statement.is_misspelled(block) {
                    reader.notes.review(location, MISSPELLED);
                }
                note(statement, reader);
            }
            Usage::Overridden => reader.note_left_out(statement, "another line overrides it"),
            Usage::Unread => {
                // A variable in place of a keyword may stand for whole blocks.
                reader.refuse_if(statement.peek(0).is_some_and(ipvs::has_variable), statement);
                let on_members = reason(CHANGES_ON_MEMBERS, statement).filter(|_| reader.is_on_members);
                match (on_members.or_else(|| reason(CHANGES, statement)), reason(HARMLESS, statement)) {
                    (None, Some(why)) => {
                        reader.notes.harmless(location, label, why);
                        // A sync group can have hooks and trackers.
                        if statement.keyword == "vrrp_sync_group" {
                            note(statement, reader);
                        }
                    }
                    (why, _) => {
                        let why = why.unwrap_or("it has no counterpart, or is not valid in this place");
                        reader.note_left_out(statement, why);
                    }
                }
            }
        }
    }
}

fn reason(table: &[(&[&str], &'static str)], statement: &Statement) -> Option<&'static str> {
    let keyword = statement.keyword.as_str();
    let matches = |pattern: &&str| {
        pattern.strip_suffix('*').map_or(keyword == *pattern, |start| keyword.starts_with(start))
    };
    table.iter().find(|(patterns, _)| patterns.iter().any(matches)).map(|(_, reason)| *reason)
}
