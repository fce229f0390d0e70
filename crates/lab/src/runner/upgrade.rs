//! A rolling upgrade as in docs/operate/upgrade.md: one member at a time, each after the cluster is safe to lose one.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};

use super::super::action::LabAction;
use super::Lab;
use phalanx_forwarder::ForwarderKind;

/// A leaving member waits at most 30 s for its peers, and then exits within 10 s (docs/operate/members.md).
const GONE_WITHIN: Duration = Duration::from_secs(45);

impl Lab {
    /// Restarts a member, or every running member in turn, with the current binary.
    pub(super) fn upgrade(&mut self, id: Option<u32>) -> Result<()> {
        let program = self.program.clone();
        self.replace_in_turn("upgrade", id, &program, |lab, id| match lab.options.forwarder_of(id) {
            // The pinned flow tables survive the restart.
            ForwarderKind::Tc | ForwarderKind::Xdp => lab.carry_out(LabAction::Restart(id)),
            ForwarderKind::Rawsock => lab.leave_and_join(id),
        })
    }

    /// Restarts a member, or every running member in turn, with the older binary.
    pub(super) fn downgrade(&mut self, id: Option<u32>) -> Result<()> {
        let old = self.options.upgrade_from.clone().context("there is no earlier binary to downgrade to")?;
        // The older version may not understand what the newer one has pinned.
        self.replace_in_turn("downgrade", id, &old.canonicalize()?, Self::leave_and_join)
    }

    fn replace_in_turn(
        &mut self,
        how: &str,
        id: Option<u32>,
        program: &Path,
        restart: impl Fn(&mut Self, u32) -> Result<()>,
    ) -> Result<()> {
        let is_meant = |member: &u32| id.is_none_or(|id| id == *member);
        let running = self.members.iter().filter(|member| member.has_process()).map(|member| member.id);
        for id in running.filter(is_meant).collect::<Vec<_>>() {
            if !self.wait_to_replace(how, id)? {
                break;
            }
            self.member(id)?.1.set_program(program);
            restart(self, id)?;
            if self.wait_until_protected()? {
                // Both releases must hash a connection to the same backend.
                self.cross_check(self.members.iter().position(|member| member.id == id).unwrap_or_default());
            }
        }
        Ok(())
    }

    /// Waits until the cluster is safe to lose a member, and opens a window. Returns `false` if the run ends first.
    fn wait_to_replace(&mut self, how: &str, id: u32) -> Result<bool> {
        let is_protected = self.wait_until_protected()?;
        if is_protected {
            let what = format!("{how} {id}");
            // An upgrade event for a single member has already started its measurement window.
            if self.last_change() != what {
                self.open_window(&what);
                self.print_progress(&what);
            }
            self.last_event = what;
        }
        Ok(is_protected)
    }

    fn leave_and_join(&mut self, id: u32) -> Result<()> {
        self.carry_out(LabAction::Leave(id))?;
        let begun = Instant::now();
        while self.member(id)?.1.has_process() && !self.is_interrupted() {
            if begun.elapsed() > GONE_WITHIN {
                bail!("the member did not exit within {GONE_WITHIN:?}{}", self.member(id)?.1.log_tail());
            }
            self.step()?;
        }
        self.carry_out(LabAction::Join(Some(id)))
    }
}
