//! Rolls out a change of the services as an operator does: edits one member's file, reloads it, and goes on to the next.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use super::super::draw::{DrawnService, ServiceKind};
use super::super::metrics;
use super::super::services::ServiceUpdate;
use super::Lab;

/// The time between two members' reloads. It is longer than a connection's usual interval, so that most connections
/// send while the members' configurations differ.
const BETWEEN_MEMBERS: Duration = Duration::from_millis(500);
/// The time limit for a member to apply a reload, and for the members to notice that a backend has recovered.
const APPLIED_WITHIN: Duration = Duration::from_secs(15);
/// How often the lab queries the members while it waits for them.
const POLL_PERIOD: Duration = Duration::from_millis(50);
/// The metric that counts successful configuration reloads.
const RELOADS: &str = "phalanx_reloads_total{result=\"done\"}";

impl Lab {
    /// Applies a change to every member's configuration in turn, or to the catalog. Fails if a member does not apply it.
    pub(super) fn roll_out(&mut self, change: ServiceUpdate) -> Result<()> {
        let services = self.services.after(change)?;
        // A backend that was mended a moment ago still counts as unhealthy, and its connections would rightly be reset.
        if change == ServiceUpdate::AddResetCheck
            && self.failing.is_empty()
            && !self.wait_for(|lab| !lab.has_backend_that_is("unhealthy"))?
        {
            bail!("a backend that passes its checks is still unhealthy after {APPLIED_WITHIN:?}");
        }
        self.services = services;
        if self.options.uses_catalog() {
            return self.apply_services();
        }
        let mut late = Vec::new();
        for index in 0..self.members.len() {
            // A member that is down, paused or starting cannot confirm its reload.
            let before = self.scraper.is_ready(index).then(|| self.reloads(index)).flatten();
            self.configure(index)?;
            self.members[index].reload()?;
            let Some(before) = before else { continue };
            let is_done = |lab: &Self| {
                !lab.members[index].is_running() || lab.reloads(index).is_some_and(|reloads| reloads > before)
            };
            if !self.wait_for(is_done)? {
                let member = &self.members[index];
                late.push(format!("member {} did not apply the reload{}", member.id, member.log_tail()));
            }
            self.run_for(BETWEEN_MEMBERS)?;
        }
        if late.is_empty() { Ok(()) } else { bail!("{}", late.join("; ")) }
    }

    /// Waits until the members use all backends of the services that were just applied, which first need a passed check.
    pub(super) fn wait_for_first_checks(&mut self) -> Result<()> {
        let has_checks = self.services.check().is_some() && self.traffic.is_some();
        if has_checks && !self.wait_for(|lab| !lab.has_backend_that_is("unchecked"))? {
            bail!("a backend has no result of its health check after {APPLIED_WITHIN:?}");
        }
        Ok(())
    }

    /// Keeps the lab running until `is_done` or an interrupt. Returns `false` on a timeout.
    fn wait_for(&mut self, is_done: impl Fn(&Self) -> bool) -> Result<bool> {
        let begun = Instant::now();
        while !is_done(self) && !self.is_interrupted() {
            if begun.elapsed() > APPLIED_WITHIN {
                return Ok(false);
            }
            self.run_for(POLL_PERIOD)?;
        }
        Ok(true)
    }

    fn reloads(&self, index: usize) -> Option<f64> {
        let (_, text) = metrics::get(&self.world.members[index].netns, "/metrics").ok()?;
        metrics::samples(&text).find(|(name, _)| *name == RELOADS).map(|(_, value)| value)
    }

    /// Returns true if a member reports this health for a backend. It ignores the servers on the members, which
    /// are unhealthy for as long as their member is down.
    fn has_backend_that_is(&self, health: &str) -> bool {
        let on_members = self.options.drawn.iter().find(|service| service.role == ServiceKind::OnMembers);
        let on_members = on_members.map(DrawnService::name);
        (0..self.members.len()).filter(|index| self.scraper.is_ready(*index)).any(|index| {
            let answer = metrics::ask::<serde_json::Value>(&self.world.members[index].netns, "/v1/services");
            answer.is_none_or(|answer| {
                let services = answer["services"].as_array().into_iter().flatten();
                let services = services.filter(|service| service["name"].as_str() != on_members.as_deref());
                let mut backends = services.filter_map(|service| service["backends"].as_array()).flatten();
                backends.any(|backend| backend["health"] == health)
            })
        })
    }
}
