//! Converts the notify scripts of a VRRP instance or a sync group to hooks.

use super::statement::Statement;
use super::{Reader, script_check, users};
use crate::floating::{Hook, shell, shell_words};
use crate::ipvs::{self, Program};
use crate::notes::At;

/// The reasons for a release that stand for VRRP's states FAULT and STOP, as patterns of the shell. All others are BACKUP.
const FAULT: &str = "unhealthy|unavailable";
const STOP: &str = "leave|removed";

/// Returns the hooks in keepalived's order: the script of the state, and then the generic one, which gets `kind`, the
/// block's name, the state and `priority` as arguments.
pub(super) fn read(block: &Statement, kind: &str, priority: u32, reader: &mut Reader<'_>) -> Vec<At<Hook>> {
    let [master, backup, fault, stop, generic] =
        ["notify_master", "notify_backup", "notify_fault", "notify_stop", "notify"].map(|keyword| {
            let statement = block.first(&[keyword])?;
            let command = script_check::command(statement, reader);
            // A script may promote or demote the server, so the address must not move without it.
            let command = command.inspect_err(|why| reader.lose_script(statement, *why)).ok()?;
            let account = &statement.arguments()[1..];
            if !account.is_empty() {
                reader.refuse_if(account.iter().any(|word| ipvs::has_variable(word)), statement);
                let what = "the words after the command name its user and group, as in keepalived: if they are meant as \
                            arguments, move them into the command";
                reader.notes.review(&statement.location, what);
            }
            let run_as = users::of_words(account, &statement.location, reader);
            let run_as = run_as.inspect_err(|why| reader.lose_script(statement, *why)).ok()?;
            Some(statement.location.with(Program { command, run_as }))
        });
    // keepalived goes from FAULT to BACKUP, but a member releases a VIP only once.
    let fault = fault.or_else(|| backup.clone());
    let mut hooks: Vec<At<Hook>> = Vec::new();
    // A hook has one user.
    for At { value: Program { run_as, .. }, location } in
        [&master, &backup, &fault, &stop].into_iter().flatten()
    {
        if hooks.iter().any(|hook| hook.value.run_as == *run_as) {
            continue;
        }
        let command = |script: &Option<At<Program>>| {
            script.as_ref().filter(|at| at.value.run_as == *run_as).map(|at| at.value.command.clone())
        };
        let on_release = by_reason([&fault, &stop, &backup].map(command));
        hooks.push(location.with(Hook { on_take: command(&master), on_release, run_as: run_as.clone() }));
    }
    if let Some(At { value: Program { command, run_as }, location }) = generic {
        let name = block.argument(0).unwrap_or_default();
        let with = |state: &str| {
            let arguments = [kind, name, state, &priority.to_string()].map(str::to_owned);
            Some([&command[..], &arguments].concat())
        };
        let on_release = by_reason(["FAULT", "STOP", "BACKUP"].map(with));
        hooks.push(location.with(Hook { on_take: with("MASTER"), on_release, run_as }));
    }
    for hook in &hooks {
        let what = "a notify script becomes a hook, which is repeated until it exits with status 0, and runs only when \
                    the member starts, takes the VIP or releases it: not when a standby fails, recovers or stops";
        reader.notes.changed(&hook.location, what);
        let what = "a starting member runs only the script of its first state: MASTER without BACKUP before it, and BACKUP \
                    where keepalived runs FAULT; a reload runs a changed script for the present state";
        reader.notes.changed(&hook.location, what);
        let what = "a hook holds up the VIP's next hook until it exits, and its background processes are then killed";
        reader.notes.changed(&hook.location, what);
    }
    hooks
}

/// Returns a command that runs the one for FAULT, STOP or BACKUP, by the reason for the release.
fn by_reason(commands: [Option<Vec<String>>; 3]) -> Option<Vec<String>> {
    if commands.iter().all(|command| *command == commands[0]) {
        return commands[0].clone();
    }
    let [fault, stop, backup] = commands
        .map(|command| command.map(|words| format!("exec {}", shell_words(&words))).unwrap_or_default());
    Some(shell(format!("case $PHALANX_REASON in {FAULT}) {fault};; {STOP}) {stop};; *) {backup};; esac")))
}
