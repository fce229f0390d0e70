//! Reads the VRRP instances and sync groups of machines that run the servers themselves.

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::statement::{Scope, Statement};
use super::trackers::Definitions;
use super::vrrp::Addresses;
use super::{Reader, checks, leading_number, notify, unused};
use crate::floating::{Group, Instance, Tracker};
use crate::notes::At;

/// The defaults of keepalived 2.2 (`VRRP_PRIO_DFL`, `VRRP_ADVER_DFL` and `VRRP_DOWN_TIMER_ADVERTS`).
const DEFAULT_PRIORITY: u32 = 100;
const DEFAULT_ADVERT_INTERVAL: Duration = Duration::from_secs(1);
const DEFAULT_MISSED_ADVERTS: u32 = 3;

/// The priority of the router that owns the addresses (RFC 9568 §5.2.4).
const OWNER: u32 = 255;

/// The valid values of `takeover_delay`.
const DELAYS: RangeInclusive<Duration> = Duration::ZERO..=Duration::from_secs(30 * 60);

/// Returns the instances that have addresses, with those that move together in one group.
pub(super) fn read(root: &Statement, instances: Vec<Addresses<'_>>, reader: &mut Reader<'_>) -> Vec<Group> {
    let mut scripts = Definitions::new(root);
    let globals: Vec<&Statement> = root.all(&["global_defs"]).collect();
    let sync_groups: Vec<&Statement> = root.all(&["vrrp_sync_group"]).collect();
    let mut sync_group_of = HashMap::new();
    for (index, block) in sync_groups.iter().enumerate() {
        block.argument(0);
        for name in block.all(&["group"]).flat_map(Statement::children).flat_map(words) {
            sync_group_of.entry(name).or_insert(index);
        }
    }

    let (mut groups, mut positions) = (Vec::<Group>::new(), HashMap::new());
    for Addresses { block, addresses } in instances {
        if addresses.is_empty() {
            let why =
                "it has no address; if its scripts move one, write a service and a hook that advertises it";
            reader.notes.lost(&block.location, block.label(), why);
            block.dismiss();
            continue;
        }
        let sync_group = block.argument(0).and_then(|name| sync_group_of.get(name).copied());
        let outer = sync_group.map(|index| sync_groups[index]);
        let priority = priority(block, reader);
        let preempt = preempt(block, reader);
        let is_ipv6 = addresses[0].value.is_ipv6();
        let takeover_delay =
            takeover_delay(Scope(&[&[block], &globals[..]].concat()), priority, is_ipv6, reader);
        let position =
            sync_group.map_or(groups.len(), |index| *positions.entry(index).or_insert(groups.len()));
        if position == groups.len() {
            groups.push(Group {
                priority,
                preempt,
                takeover_delay,
                trackers: outer
                    .map(|outer| scripts.tracked_by(outer, owner_ignores(priority), reader))
                    .unwrap_or_default(),
                hooks: outer.map(|outer| notify::read(outer, "GROUP", 0, reader)).unwrap_or_default(),
                instances: Vec::new(),
                obstacle: None,
            });
        }
        let group = &mut groups[position];
        if (group.priority, group.preempt) != (priority, preempt) {
            let what = "the instances of a sync group all get the priority and nopreempt of the first";
            reader.notes.changed(&block.location, what);
        }
        // The instances of a sync group leave the state BACKUP only together.
        group.takeover_delay = group.takeover_delay.max(takeover_delay);
        let group_ignores = outer
            .filter(|outer| outer.last(&["sync_group_tracking_weight", "global_tracking"]).is_none())
            .map(|_| "it has a weight, so keepalived ignores it too in an instance of a sync group");
        let trackers = scripts.tracked_by(block, owner_ignores(priority).or(group_ignores), reader);
        note_weights(group, &trackers, block, reader);
        group.instances.push(Instance {
            addresses,
            trackers,
            hooks: notify::read(block, "INSTANCE", priority, reader),
        });
        // The owner of the addresses accepts their packets in any case.
        if let Some(line) = dropping_line(block, &globals).filter(|_| priority != OWNER) {
            reader.obstruct(
                line,
                "keepalived drops all packets to the addresses, while the members would accept them",
            );
        }
        outer.into_iter().chain([block]).for_each(|block| unused::find_obstacle(block, reader));
        group.obstacle = group.obstacle.take().or(reader.obstacle.take());
    }
    note_failover_scripts(root, reader);
    groups
}

/// Returns the line because of which keepalived drops the packets to an instance's addresses, if it does.
fn dropping_line<'a>(instance: &'a Statement, globals: &[&'a Statement]) -> Option<&'a Statement> {
    if let Some(accepts) = instance.last(&["accept", "no_accept"]) {
        return Some(accepts).filter(|line| line.keyword == "no_accept");
    }
    let global = |keyword| globals.iter().find_map(|block| block.last(&[keyword]));
    let strict = instance.last(&["strict_mode"]).or_else(|| global("vrrp_strict"))?;
    let is_off = matches!(strict.argument(0), Some("off" | "false" | "no"));
    // Without a chain's name, this keyword turns keepalived's firewall rules off.
    let adds_no_rules = global("vrrp_iptables").is_some_and(|line| line.argument(0).is_none());
    Some(strict).filter(|_| !is_off && !adds_no_rules)
}

/// Reads all words of a list's entry.
fn words(entry: &Statement) -> impl Iterator<Item = &str> {
    entry.word(0).into_iter().chain(entry.arguments().iter().map(String::as_str))
}

fn priority(block: &Statement, reader: &mut Reader<'_>) -> u32 {
    let parse = |word: &str| word.parse().ok().filter(|priority| (1..=255).contains(priority));
    reader.setting(Scope(&[block]), &["priority"], "1 to 255", parse).map_or(DEFAULT_PRIORITY, |at| at.value)
}

fn owner_ignores(priority: u32) -> Option<&'static str> {
    (priority == OWNER).then_some("it has a weight, so keepalived ignores it too with priority 255")
}

/// Returns VRRP's `Active_Down_Interval` (RFC 9568 §6.1). `scope` has the instance, and then the global blocks.
fn takeover_delay(scope: Scope<'_>, priority: u32, is_ipv6: bool, reader: &mut Reader<'_>) -> Duration {
    let instance = scope.0[0];
    let interval = checks::seconds(Scope(&[instance]), "advert_int", reader);
    let interval = interval.unwrap_or_else(|| instance.location.with(DEFAULT_ADVERT_INTERVAL));
    let in_range = |word: &str| leading_number(word).filter(|count| (1..=100).contains(count));
    let missed =
        reader.setting(scope, &["down_timer_adverts", "vrrp_down_timer_adverts"], "1 to 100", in_range);
    let version = reader.setting(scope, &["version", "vrrp_version"], "2 or 3", leading_number::<u8>);
    // In version 2, the skew is a fraction of a second (RFC 3768 §6.1).
    let skew = if is_ipv6 || version.is_some_and(|at| at.value == 3) {
        interval.value
    } else {
        Duration::from_secs(1)
    };
    let missed = interval.value.saturating_mul(missed.map_or(DEFAULT_MISSED_ADVERTS, |at| at.value));
    let delay = missed.saturating_add((skew / 256).saturating_mul(256 - priority));
    if priority == OWNER {
        let what = "with priority 255 keepalived takes the address as soon as it starts, while a member that finds no \
                    holder waits for takeover_delay";
        reader.notes.changed(&instance.location, what);
    }
    let delay = checks::limited(&interval.location.with(delay), "takeover_delay", &DELAYS, reader);
    Duration::from_millis(delay.as_millis() as u64)
}

/// Notes the weights that do not do what they seem to.
fn note_weights(group: &Group, own: &[At<Tracker>], instance: &Statement, reader: &mut Reader<'_>) {
    let weights =
        || group.trackers.iter().chain(own).map(|tracker| tracker.value.weight).filter(|weight| *weight != 0);
    if weights().next().is_none() {
        return;
    }
    if group.preempt {
        let what = "a weight moves the address at once, where keepalived waits for three adverts: a script that changes on \
                    two machines at almost the same time can move it there and back";
        reader.notes.changed(&instance.location, what);
    } else {
        let what = "with nopreempt a weight never moves the address, as in keepalived: remove the weight and import again if \
                    a failure should";
        reader.notes.review(&instance.location, what);
    }
    if let Some(script) = instance.children().iter().find(|child| child.keyword == "notify") {
        let what =
            "the script's fourth argument is the priority as written, while keepalived adds the weights";
        reader.notes.changed(&script.location, what);
    }
    let [lowest, highest] = [i32::min, i32::max]
        .map(|part| group.priority.cast_signed() + weights().map(|weight| part(weight, 0)).sum::<i32>());
    if lowest < 1 || highest >= OWNER.cast_signed() {
        let what = "the priority with its weights is at least 0 and has no upper limit, while keepalived keeps it within 1 to 254";
        reader.notes.changed(&instance.location, what);
    }
}

fn preempt(block: &Statement, reader: &mut Reader<'_>) -> bool {
    let is_master = block
        .last(&["state"])
        .is_some_and(|state| state.arguments().first().is_some_and(|word| word == "MASTER"));
    if let Some(delay) = block.last(&["preempt_delay"]) {
        reader.leave_out(delay, "the VIP returns as soon as the check passes; raise its rise to delay that");
    }
    match block.last(&["nopreempt", "preempt"]).filter(|statement| statement.keyword == "nopreempt") {
        Some(statement) if is_master => {
            reader.leave_out(
                statement,
                "keepalived ignores it with state MASTER; if it is meant, set preempt = false",
            );
            true
        }
        Some(_) => false,
        None => true,
    }
}

/// A database pair fails over by a script that stops keepalived when the only real server is down.
fn note_failover_scripts(root: &Statement, reader: &mut Reader<'_>) {
    let servers = root.children().iter().filter(|child| child.keyword == "virtual_server");
    for block in servers
        .flat_map(|server| server.children().iter().filter(|child| child.is_real_server()).chain([server]))
    {
        for script in block.all(&["notify_down", "quorum_down"]) {
            let why = "the VIP moves by itself when the check fails; if the script does more than stop keepalived, run \
                       that part from a hook";
            reader.leave_out(script, why);
        }
    }
}
