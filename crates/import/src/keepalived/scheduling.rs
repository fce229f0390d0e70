//! Reads the scheduler and the persistence of a virtual server.

use std::net::{IpAddr, Ipv4Addr};

use super::Reader;
use super::statement::{Scope, Statement};
use crate::ipvs::{self, Frontend, VirtualServer};

const SCHEDULER: &[&str] = &["lb_algo", "lvs_sched"];

/// `lvs_schedulers` in keepalived's `check_parser.c`. It ignores other names.
const SCHEDULERS: &[&str] =
    &["rr", "wrr", "lc", "wlc", "lblc", "sh", "mh", "dh", "fo", "ovf", "lblcr", "sed", "nq", "twos"];

pub(super) fn read(block: &Statement, server: &mut VirtualServer, reader: &mut Reader<'_>) {
    let known = |name: &str| SCHEDULERS.contains(&name).then(|| name.to_owned());
    if let Some(scheduler) = reader.setting(Scope(&[block]), SCHEDULER, "a scheduler of IPVS", known) {
        server.scheduler = scheduler;
    }
    server.hashes_port = hashes_port(block, &server.scheduler.value);
    persistence(block, server, reader);
    let ops = reader.setting_with(Scope(&[block]), &["ops"], "no value", |_| Some(()));
    server.one_packet = ops.map(|at| at.location);
}

/// keepalived accepts `sh-port` and `mh-port` only below the line that selects their scheduler (`lbflags_handler`).
fn hashes_port(block: &Statement, scheduler: &str) -> bool {
    if !["sh", "mh"].contains(&scheduler) {
        return false;
    }
    let flag = format!("{scheduler}_port");
    let below = block.children().iter().skip_while(|child| !SCHEDULER.contains(&&*child.keyword));
    let named = below.filter(|child| child.keyword == flag).filter_map(|child| child.word(0));
    named.count() + block.all(&["flag_2"]).count() > 0
}

fn persistence(block: &Statement, server: &mut VirtualServer, reader: &mut Reader<'_>) {
    let default = VirtualServer::DEFAULT_PERSISTENCE;
    let scope = Scope(&[block]);
    let timeout = reader.setting_with(scope, &["persistence_timeout"], "a number of seconds", |statement| {
        statement.argument(0).map_or(Some(default), ipvs::parse_number)
    });

    let vip = server.frontends.iter().find_map(|at| match at.value {
        Frontend::Socket(address, _) => Some(address),
        Frontend::Mark(_) => None,
    });
    let expected = "a netmask for IPv4, or a prefix length for IPv6";
    let granularity = reader.setting(scope, &["persistence_granularity"], expected, |word| {
        let is_netmask = word.parse::<Ipv4Addr>().is_ok();
        match (vip, ipvs::parse_prefix(word)) {
            (Some(IpAddr::V6(_)), _) if is_netmask => None,
            // keepalived reads `24` as the netmask 0.0.0.24.
            (Some(IpAddr::V4(_)), Some(_)) if !is_netmask => Some(None),
            (_, None) => is_netmask.then_some(None),
            (_, prefix) => Some(prefix),
        }
    });
    if let Some(at) = &granularity {
        server.granularity = at.value.map(|prefix| at.location.with(prefix));
        if at.value.is_none() {
            let why = "it is not a netmask such as 255.255.255.0, so each client address counts by itself";
            reader.notes.left_out(&at.location, "the persistence granularity", why);
        }
    }

    // A granularity switches persistence on (`pgr_handler`), and so does port 0 (`validate_check_config`).
    let all_ports = server.frontends.iter().find(|at| matches!(at.value, Frontend::Socket(_, 0)));
    let implied = granularity.map(|at| at.location).or_else(|| all_ports.map(|at| at.location.clone()));
    server.persistence =
        timeout.filter(|at| at.value > 0).or_else(|| implied.map(|location| location.with(default)));
}
