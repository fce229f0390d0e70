//! Reads the VRRP instances and sync groups of machines that run the servers themselves.

use std::collections::HashMap;
use std::time::Duration;

use super::statement::{Scope, Statement};
use super::vrrp::Addresses;
use super::{Reader, checks, leading_number, notify, script_check, unused};
use crate::floating::{Group, Instance, Tracker};
use crate::notes::At;

/// The most scripts of an instance, or of a sync group. Each service of its addresses has a copy.
const MAX_TRACKERS: usize = 8;

/// The defaults of keepalived 2.2 (`VRRP_PRIO_DFL` and `VRRP_SCRIPT_DI`).
const DEFAULT_PRIORITY: u32 = 100;
const DEFAULT_INTERVAL: Duration = Duration::from_secs(1);

/// The `vrrp_script` blocks by name, each with its content once an instance has tracked it.
struct Scripts<'a> {
    blocks: HashMap<&'a str, &'a Statement>,
    read: HashMap<&'a str, Option<At<Tracker>>>,
}

/// Returns the instances that have addresses, with those that move together in one group.
pub(super) fn read(root: &Statement, instances: Vec<Addresses<'_>>, reader: &mut Reader<'_>) -> Vec<Group> {
    let blocks = root.children().iter().filter(|child| child.keyword == "vrrp_script");
    let blocks = blocks.filter_map(|block| Some((block.peek(1)?, block))).collect();
    let mut scripts = Scripts { blocks, read: HashMap::new() };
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
        let (priority, preempt) = (priority(block, reader), preempt(block, reader));
        let position =
            sync_group.map_or(groups.len(), |index| *positions.entry(index).or_insert(groups.len()));
        if position == groups.len() {
            let outer = sync_group.map(|index| sync_groups[index]);
            groups.push(Group {
                priority,
                preempt,
                trackers: outer.map(|outer| scripts.tracked_by(outer, reader)).unwrap_or_default(),
                hooks: outer.map(|outer| notify::read(outer, "GROUP", 0, reader)).unwrap_or_default(),
                instances: Vec::new(),
            });
        }
        let group = &mut groups[position];
        if (group.priority, group.preempt) != (priority, preempt) {
            let what = "the instances of a sync group all get the priority and nopreempt of the first";
            reader.notes.changed(&block.location, what);
        }
        group.instances.push(Instance {
            addresses,
            trackers: scripts.tracked_by(block, reader),
            hooks: notify::read(block, "INSTANCE", priority, reader),
        });
    }
    note_failover_scripts(root, reader);
    groups
}

/// Reads all words of a list's entry.
fn words(entry: &Statement) -> impl Iterator<Item = &str> {
    entry.word(0).into_iter().chain(entry.arguments().iter().map(String::as_str))
}

fn priority(block: &Statement, reader: &mut Reader<'_>) -> u32 {
    let parse = |word: &str| word.parse().ok().filter(|priority| (1..=255).contains(priority));
    reader.setting(Scope(&[block]), &["priority"], "1 to 255", parse).map_or(DEFAULT_PRIORITY, |at| at.value)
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

impl<'a> Scripts<'a> {
    /// Reads what an instance or a sync group tracks.
    fn tracked_by(&mut self, block: &'a Statement, reader: &mut Reader<'_>) -> Vec<At<Tracker>> {
        let mut trackers = Vec::new();
        for entry in block.all(&["track_script"]).flat_map(Statement::children) {
            let Some((name, script)) = entry.word(0).and_then(|name| self.blocks.get_key_value(name)) else {
                reader.leave_out(entry, "no vrrp_script has this name, so keepalived ignores it too");
                continue;
            };
            let Some(mut tracker) = self.read.entry(name).or_insert_with(|| tracker(script, reader)).clone()
            else {
                entry.dismiss();
                continue;
            };
            tracker.value.weight = weight(entry.arguments(), tracker.value.weight);
            match tracker.value.weight {
                None => reader.leave_out_entry(entry, "a check cannot be reversed"),
                Some(_) if trackers.len() == MAX_TRACKERS => {
                    reader.leave_out_entry(entry, "there are too many scripts; combine them in one");
                }
                Some(_) => trackers.push(tracker),
            }
        }
        let own =
            block.children().iter().rfind(|child| child.keyword == "interface").and_then(|one| one.peek(1));
        for list in block.all(&["track_interface", "track_process", "track_file", "track_bfd"]) {
            if list.keyword == "track_interface" && list.children().iter().all(|entry| entry.peek(0) == own) {
                reader.skip(list, unused::NOT_NEEDED);
            } else {
                reader.leave_out_entry(
                    list,
                    "only a check and the VIP's own link move it, so add a script check",
                );
            }
        }
        trackers
    }
}

fn tracker(block: &Statement, reader: &mut Reader<'_>) -> Option<At<Tracker>> {
    block.argument(0);
    let script = block.last(&["script"]).ok_or("it has no script");
    let command = script.and_then(|script| script_check::command(script, reader));
    let command = command.inspect_err(|why| reader.leave_out_entry(block, why)).ok()?;
    let scope = Scope(&[block]);
    let interval = checks::seconds(scope, "interval", reader)
        .map_or(DEFAULT_INTERVAL, |at| checks::limited(&at, "interval", &checks::INTERVALS, reader));
    let timeout = checks::seconds(scope, "timeout", reader).unwrap_or_else(|| block.location.with(interval));
    let timeout = checks::limited(&timeout, "timeout", &checks::TIMEOUTS, reader);
    let [rise, fall] = ["rise", "fall"].map(|keyword| {
        let parse = |word: &str| leading_number(word).filter(|count| (1..=checks::MAX_FALL).contains(count));
        reader.setting(scope, &[keyword], "1 to 100", parse).map_or(1, |at| at.value)
    });
    let written =
        block.last(&["weight"]).map(|statement| words(statement).map(str::to_owned).collect::<Vec<_>>());
    let weight = weight(&written.unwrap_or_default(), Some(0));
    Some(block.location.with(Tracker { command, interval, timeout, rise, fall, weight }))
}

/// Reads `weight N [reverse|noreverse]`. Returns `None` for a reversed weight.
fn weight(words: &[String], default: Option<i32>) -> Option<i32> {
    match words {
        [_, _, reverse, ..] if reverse == "reverse" => None,
        [keyword, number, ..] if keyword == "weight" => Some(number.parse().unwrap_or(0)),
        _ => default,
    }
}
