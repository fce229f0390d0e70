//! Adds a note for every statement and argument that the converter has not read.

use super::Reader;
use super::statement::{Statement, Usage};
use crate::ipvs;

/// The reasons for leaving out well-known keywords. A `*` at the end matches any rest.
const REASONS: &[(&[&str], &str)] = &[
    (
        &["authentication", "auth_*", "password"],
        "members authenticate each other with the cluster key, and passwords are never copied",
    ),
    (
        &["vrrp_script", "track_*", "vrrp_track_*"],
        "a member stops advertising by itself when it is not ready or loses its link",
    ),
    (
        &[
            "state",
            "priority",
            "virtual_router_id",
            "advert_int",
            "nopreempt",
            "preempt*",
            "mcast_src_ip",
            "garp_*",
            "vrrp_*",
            "use_vmac",
            "vmac_*",
        ],
        "there is no VRRP; the members elect the one that advertises each address",
    ),
    (&["unicast_*"], "the seeds come from the first instance that has peers"),
    (&["router_id", "lvs_id"], "a member's ID follows from its address"),
    (
        &["notify*", "quorum_up", "quorum_down", "notification_email*", "smtp_*"],
        "Phalanx runs no hooks and sends no mail; alert on its metrics or its log",
    ),
    (&["lvs_sync_daemon*"], "members always replicate their connections"),
    (&["quorum", "hysteresis"], "a service uses its regular backends as long as one is healthy"),
    (&["inhibit_on_failure", "sorry_server_inhibit"], "an unhealthy backend always keeps its connections"),
    (&["alpha", "omega", "warmup", "ha_suspend"], "every member checks all backends from its start"),
    (&["delay_before_retry"], "a failed check is repeated after the normal interval"),
    (&["nb_get_retry"], "keepalived reads it only in HTTP_GET and SSL_GET"),
    (&["nat_mask"], "keepalived ignores it too"),
    (&["uthreshold", "lthreshold"], "backends have no connection limit"),
    (&["ops"], "the datagrams of a UDP flow stay with one backend"),
    (&["sh_fallback", "mh_fallback"], "new connections always avoid unhealthy backends"),
    (&["bindto", "bind_*", "fwmark"], "checks use the member's routes and source address"),
    (&["user", "script_user", "enable_script_security"], "scripts run with the daemon's user"),
    (&["ssl"], "HTTPS checks send no client certificate and do not verify the server's"),
    (&["enable_sni"], "an HTTPS check always sends its host as the server name"),
    (&["static_*", "virtual_routes", "virtual_rules"], "configure this in the host's network settings"),
    (&["virtual_server_group"], "no imported virtual server uses it"),
    (&["real_server", "sorry_server"], "it is outside a virtual_server block; check the braces above it"),
    (&["delay_loop", "connect_*", "retry", "virtualhost"], "no imported check takes the setting from here"),
];

pub(super) fn note(block: &Statement, reader: &mut Reader<'_>) {
    for statement in block.children() {
        let (location, label) = (&statement.location, statement.label());
        match statement.usage() {
            Usage::Whole => note(statement, reader),
            Usage::Partial => {
                reader.notes.left_out(
                    location,
                    format!("the last words of {label}"),
                    "they are not expected there",
                );
                note(statement, reader);
            }
            Usage::Overridden => reader.notes.left_out(location, label, "a later line overrides it"),
            Usage::Unread => {
                // A variable in place of a keyword may stand for whole blocks.
                reader.refuse_if(statement.peek(0).is_some_and(ipvs::has_variable), statement);
                reader.notes.left_out(location, label, reason(&statement.keyword));
            }
        }
    }
}

fn reason(keyword: &str) -> &'static str {
    let matches = |pattern: &&str| {
        pattern.strip_suffix('*').map_or(keyword == *pattern, |start| keyword.starts_with(start))
    };
    let found = REASONS.iter().find(|(patterns, _)| patterns.iter().any(matches));
    found.map_or("it has no counterpart, or is not valid in this place", |(_, reason)| reason)
}
