//! Reads what a VRRP instance or a sync group tracks. A tracked process or interface becomes a script too.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use super::preprocessor::MISSING_FILE;
use super::statement::{Scope, Statement};
use super::{Reader, Unconverted, checks, keywords, leading_number, script_check, users};
use crate::floating::{Tracker, shell, shell_words};
use crate::ipvs::Program;
use crate::notes::At;

/// The most scripts of an instance, or of a sync group. Each service of its addresses has a copy.
const MAX_TRACKERS: usize = 8;

/// The default of keepalived 2.2 (`VRRP_SCRIPT_DI`). Processes and interfaces are polled as often.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(1);

/// The highest weight.
const MAX_WEIGHT: i32 = 254;

/// The bytes of a process's name that the kernel keeps (`TASK_COMM_LEN` in include/linux/sched.h).
const NAME_BYTES: usize = 15;

/// The `vrrp_script` and `vrrp_track_process` blocks by keyword and name, each with its content once it is tracked.
pub(super) struct Definitions<'a> {
    blocks: HashMap<(&'a str, &'a str), &'a Statement>,
    read: HashMap<(&'a str, &'a str), Result<Definition, Unconverted>>,
    /// True if an included file is missing, which may have further blocks.
    is_incomplete: bool,
}

/// A script, and the weight that it has unless an entry names another.
type Definition = (At<Tracker>, Weight);

#[derive(Clone, Copy, Default)]
struct Weight {
    amount: i32,
    is_reversed: bool,
}

impl<'a> Definitions<'a> {
    pub(super) fn new(root: &'a Statement) -> Self {
        let blocks =
            root.children().iter().filter_map(|block| Some(((&*block.keyword, block.peek(1)?), block)));
        let is_incomplete = root.children().iter().any(|child| child.keyword == MISSING_FILE);
        Self { blocks: blocks.collect(), read: HashMap::new(), is_incomplete }
    }

    /// Reads the lists of `block`. With `ignores_weights`, the entries that have a weight are left out for that reason.
    pub(super) fn tracked_by(
        &mut self,
        block: &'a Statement,
        ignores_weights: Option<&str>,
        reader: &mut Reader<'_>,
    ) -> Vec<At<Tracker>> {
        let mut trackers = Vec::new();
        let mut seen = HashSet::new();
        for list in block.all(&["track_script", "track_process", "track_interface"]) {
            for entry in list.children() {
                let name = entry.word(0).unwrap_or_default();
                if !seen.insert((&list.keyword, name)) {
                    reader.leave_out(entry, "it is listed twice, and keepalived ignores it too");
                    continue;
                }
                let found = match &*list.keyword {
                    "track_script" => self.defined(("vrrp_script", name), entry, reader),
                    "track_process" => self.defined(("vrrp_track_process", name), entry, reader),
                    _ => interface(block, entry, reader),
                };
                let Some((tracker, default)) = found else { continue };
                let weight = weight(entry.arguments(), default);
                if let Some(why) = ignores_weights.filter(|_| weight.amount != 0) {
                    reader.leave_out(entry, why);
                } else if trackers.len() == MAX_TRACKERS {
                    reader.obstruct(entry, "there are too many scripts; combine them in one");
                } else {
                    trackers.push(tracker.location.with(weighted(tracker.value, weight)));
                }
            }
        }
        for list in block.all(&["track_file", "track_bfd"]).filter(|list| !list.children().is_empty()) {
            reader.obstruct(
                list,
                "it chooses the machine, and has no counterpart: write a vrrp_script in its place",
            );
        }
        trackers
    }

    fn defined(
        &mut self,
        key: (&'a str, &'a str),
        entry: &Statement,
        reader: &mut Reader<'_>,
    ) -> Option<Definition> {
        let Some(block) = self.blocks.get(&key) else {
            if self.is_incomplete {
                reader.obstruct(entry, "it may be defined in the included file that is missing");
            } else {
                reader.leave_out(entry, &format!("no {} has this name, so keepalived ignores it too", key.0));
            }
            return None;
        };
        if block.location.file == entry.location.file && block.location.line > entry.location.line {
            let what = "it is defined further down, so keepalived ignores it; here it takes effect";
            reader.notes.changed(&entry.location, what);
        }
        let read = || {
            block.argument(0);
            let tracker = if key.0 == "vrrp_script" { script(block, reader) } else { process(block, reader) };
            let tracker = tracker?;
            let written =
                block.last(&["weight"]).map(|line| [&["weight".to_owned()], line.arguments()].concat());
            Ok((block.location.with(tracker), weight(&written.unwrap_or_default(), Weight::default())))
        };
        let found = self.read.entry(key).or_insert_with(read).clone();
        if let Err(why) = found {
            reader.lose_script(block, why);
            entry.dismiss();
        }
        found.ok()
    }
}

fn script(block: &Statement, reader: &mut Reader<'_>) -> Result<Tracker, Unconverted> {
    let command = script_check::command(
        block.last(&["script"]).ok_or(Unconverted::Ignored("it has no script"))?,
        reader,
    )?;
    let scope = Scope(&[block]);
    let interval = checks::seconds(scope, "interval", reader)
        .map_or(DEFAULT_INTERVAL, |at| checks::limited(&at, "interval", &checks::INTERVALS, reader));
    let timeout = checks::seconds(scope, "timeout", reader).unwrap_or_else(|| block.location.with(interval));
    let timeout = checks::limited(&timeout, "timeout", &checks::TIMEOUTS, reader);
    let [rise, fall] = ["rise", "fall"].map(|keyword| {
        let parse = |word: &str| leading_number(word).filter(|count| (1..=checks::MAX_FALL).contains(count));
        reader.setting(scope, &[keyword], "1 to 100", parse).map_or(1, |at| at.value)
    });
    let program = Program { command, run_as: users::of_block(block, reader)? };
    Ok(Tracker { program, suits_any_user: false, interval, timeout, rise, fall, weight: 0 })
}

/// Returns a script that counts the processes with `pgrep`.
fn process(block: &Statement, reader: &mut Reader<'_>) -> Result<Tracker, Unconverted> {
    let line = block
        .last(&["process"])
        .filter(|line| line.peek(1).is_some())
        .ok_or(Unconverted::Ignored("it has no process"))?;
    reader.refuse_if(line.has_variable(), line);
    let words = line.arguments();
    if reader.passwords.in_command(words) {
        return Err("its process seems to have a password, which is never copied".into());
    }
    let matching = block.last(&["param_match"]).map(|line| line.argument(0));
    let is_full = block.last(&["full_command"]).is_some() || words.len() > 1 || matching.is_some();
    if !is_full && words[0].len() > NAME_BYTES {
        return Err("a process's name has at most 15 bytes, so add full_command".into());
    }
    let end = match matching {
        Some(Some("initial")) => "",
        Some(Some("partial")) if words.len() > 1 => "( |$)",
        None if is_full && words.len() == 1 => "( |$)",
        _ => "$",
    };
    let literal = |character: char| {
        if r"\.[]{}()*+?^$|".contains(character) { format!("\\{character}") } else { character.into() }
    };
    let pattern = format!("^{}{end}", words.join(" ").chars().map(literal).collect::<String>());
    let pgrep = shell_words(&["pgrep", if is_full { "-cf" } else { "-c" }, &pattern].map(str::to_owned));

    let scope = Scope(&[block]);
    let [least, most] = ["quorum", "quorum_max"].map(|keyword| {
        reader.setting(scope, &[keyword], "a number", leading_number::<u32>).map(|at| at.value)
    });
    let least = least.unwrap_or(u32::from(most != Some(0)));
    let at_most = most.map(|most| format!(" && [ $n -le {most} ]")).unwrap_or_default();
    let [rise, fall] = ["fork_delay", "terminate_delay"].map(|keyword| {
        let seconds =
            reader.setting(scope, &[keyword, "delay"], "a number of seconds", leading_number::<f64>);
        seconds.map_or(1, |at| (at.value.ceil() as u32).min(checks::MAX_FALL - 1) + 1)
    });
    let what = "the process is counted once per second by pgrep, which every member needs, and which also counts zombies";
    reader.notes.changed(&block.location, what);
    Ok(Tracker { rise, fall, ..polled(format!("n=$({pgrep}); [ $n -ge {least} ]{at_most}")) })
}

/// Returns a script that reads an interface's carrier, unless that is the instance's own and decides anyway.
fn interface(block: &Statement, entry: &Statement, reader: &mut Reader<'_>) -> Option<Definition> {
    let own = block.children().iter().rfind(|child| child.keyword == "interface").and_then(|one| one.peek(1));
    if entry.peek(0) == own && entry.peek(1).is_none() {
        reader.notes.harmless(&entry.location, "track_interface", keywords::NOT_NEEDED);
        entry.dismiss();
        return None;
    }
    reader.refuse_if(entry.has_variable(), entry);
    if entry.peek(0) == own {
        reader.leave_out(entry, "a member whose link is down gives the VIP up, whatever the weight");
        return None;
    }
    reader.notes.changed(&entry.location, "a script reads the interface's carrier once per second");
    let file = shell_words(&[format!("/sys/class/net/{}/carrier", entry.peek(0)?)]);
    Some((entry.location.with(polled(format!("grep -qx 1 {file}"))), Weight::default()))
}

fn polled(script: String) -> Tracker {
    Tracker {
        program: Program { command: shell(script), run_as: None },
        suits_any_user: true,
        interval: DEFAULT_INTERVAL,
        // keepalived cannot be too slow for this test, so a busy host must not fail it.
        timeout: 10 * DEFAULT_INTERVAL,
        rise: 1,
        fall: 1,
        weight: 0,
    }
}

/// Reads `weight N [reverse|noreverse]`. keepalived ignores a weight that is out of range.
fn weight(words: &[String], default: Weight) -> Weight {
    let [keyword, number, rest @ ..] = words else { return default };
    let amount = number
        .parse()
        .ok()
        .filter(|amount| keyword == "weight" && (-MAX_WEIGHT..=MAX_WEIGHT).contains(amount));
    Weight {
        amount: amount.unwrap_or(default.amount),
        is_reversed: rest.first().map_or(default.is_reversed, |word| word == "reverse"),
    }
}

/// A reversed weight has the opposite sign, and applies on the same result. That is a plain weight of the negated script.
fn weighted(mut tracker: Tracker, Weight { amount, is_reversed }: Weight) -> Tracker {
    if !is_reversed {
        return Tracker { weight: amount, ..tracker };
    }
    tracker.program.command = shell(format!("! {}", shell_words(&tracker.program.command)));
    Tracker { weight: -amount, rise: tracker.fall, fall: tracker.rise, ..tracker }
}
