//! The two modes that change the host: applying and undoing.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use anyhow::{Result, anyhow, bail};

use super::host::{self, Host};
use super::steps::{self, Action, Setup, Step};
use super::undo_log::{Change, Journal, JournalFile};
use crate::output::print;

/// Applies the missing steps of `setups`. If one fails, the earlier ones are reverted.
pub(super) fn apply(state_dir: &Path, setups: &[Setup]) -> Result<()> {
    let file = JournalFile::open(state_dir)?;
    let before = file.load()?;
    let mut host = Host::read()?;
    if let Some(conflict) = setups.iter().find_map(|setup| host.conflict(setup.vip)) {
        bail!("{conflict}; no setting was changed");
    }
    let mut modules = steps::modules(setups);
    modules.retain(|module| !host.has_module(module));
    if !modules.is_empty() {
        host = host::load_modules(&modules).map_err(|error| anyhow!("{error:#}; no setting was changed"))?;
        report(&format!("modprobe -a {}", modules.join(" ")));
    }

    let missing = steps::steps(setups).into_iter().filter(|step| !host.is_done(step));
    let changes: Vec<Change> =
        missing.map(|step| Change { step, previous: host.value(&step).unwrap_or_default() }).collect();
    // The journal is written first, so that `--undo` also works after an interrupted run.
    file.save(&extended(&before, &host, setups, &changes))?;
    for (done, change) in changes.iter().enumerate() {
        if let Err(error) = execute(&change.step.action()) {
            let rollback = changes[..done]
                .iter()
                .rev()
                .try_for_each(|change| execute(&change.step.inverse(&change.previous)));
            return Err(match rollback.and_then(|()| file.save(&before)) {
                Ok(()) => anyhow!("{error:#}; the earlier steps were reverted"),
                Err(second) => {
                    anyhow!("{error:#}; reverting the earlier steps failed too, so run --undo: {second:#}")
                }
            });
        }
    }
    report(if changes.is_empty() {
        "OK: this server was already set up as a backend"
    } else {
        "OK: this server is set up as a backend until the next reboot; run this command at boot to keep it so"
    });
    Ok(())
}

/// Forgets the setups that `is_named` selects, and reverts every change that nothing needs any more.
pub(super) fn undo(state_dir: &Path, vips: &[IpAddr], is_named: impl Fn(&Setup) -> bool) -> Result<()> {
    let file = JournalFile::open(state_dir)?;
    let mut journal = file.load()?;
    let host = Host::read()?;
    let recorded: BTreeSet<IpAddr> = journal.setups.iter().map(|setup| setup.vip).collect();
    journal.setups.retain(|setup| !is_named(setup));
    let needed = steps::steps(&journal.setups);

    let mut remaining = host.loopback_addresses();
    for &vip in vips {
        let step = Step::Vip(vip);
        if journal.has_change(step) && !needed.contains(&step) || !remaining.contains(&vip) {
            continue;
        }
        if needed.contains(&step) {
            report(&format!("kept {vip}: it is also set up with another method or GUE port"));
        } else if !recorded.contains(&vip) && host.has_scripted_vip(vip) {
            execute(&step.inverse(""))?;
            remaining.remove(&vip);
            report(&format!(
                "kept the script's other settings for {vip}: their previous values are not recorded"
            ));
        } else {
            report(&format!("kept {vip}: backend-setup did not add it"));
        }
    }

    // A VIP that was added later, by hand or by the script, may rely on the shared settings.
    let unknown = remaining.into_iter().find(|address| {
        !recorded.contains(address)
            && !journal.initial_addresses.contains(address)
            && !journal.has_change(Step::Vip(*address))
    });
    let (mut unneeded, kept): (Vec<Change>, Vec<Change>) = journal.changes.drain(..).partition(|change| {
        !needed.contains(&change.step) && (unknown.is_none() || matches!(change.step, Step::Vip(_)))
    });
    if let Some(address) = unknown
        && kept.iter().any(|change| !needed.contains(&change.step))
    {
        report(&format!(
            "kept the shared settings: {address} was added to lo by other means and may need them; remove it and run --undo again"
        ));
    }
    unneeded.sort_by_key(|change| change.step);
    // After a failure the journal is unchanged, and the next run skips what is already reverted.
    for change in unneeded.iter().rev().filter(|change| is_untouched(&host, change.step)) {
        execute(&change.step.inverse(&change.previous))?;
    }
    journal.changes = kept;
    file.save(&journal)?;
    report("OK: undo finished");
    Ok(())
}

/// `journal` with `setups` and `changes` added. A step that is applied again keeps its first previous value.
fn extended(journal: &Journal, host: &Host, setups: &[Setup], changes: &[Change]) -> Journal {
    let mut extended = journal.clone();
    if journal.is_empty() {
        extended.initial_addresses = host.loopback_addresses();
    }
    extended.setups.extend(setups.iter().filter(|setup| !journal.setups.contains(setup)));
    extended.changes.extend(changes.iter().filter(|change| !journal.has_change(change.step)).cloned());
    extended
}

/// Returns true if the host still has the value that the step set. A value that was changed since then must not be
/// reverted.
fn is_untouched(host: &Host, step: Step) -> bool {
    match step.action() {
        Action::Sysctl(_, value) => host.value(&step) == Some(value),
        Action::Ip(_) => host.is_done(&step),
    }
}

fn execute(action: &Action) -> Result<()> {
    host::execute(action)?;
    report(&action.to_string());
    Ok(())
}

/// Prints a line of progress. A closed or full output must not interrupt the changes.
fn report(line: &str) {
    print(&format!("{line}\n"));
}
