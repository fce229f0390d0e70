//! Applies changes and faults to the lab's running cluster.

use std::time::Instant;

use anyhow::{Context as _, Result, bail};

use super::super::action::LabAction;
use super::super::fault_injection::{LinkFault, v4_addresses};
use super::super::member::Member;
use super::super::metrics::Interest;
use super::Lab;
use super::site_faults::SiteFault;

impl Lab {
    /// Applies a change or fault to the running cluster.
    pub fn carry_out(&mut self, action: LabAction) -> Result<()> {
        let begun = Instant::now();
        if let LabAction::DrainSite(number, _) = action {
            self.delay_next_update(number)?;
        }
        self.expect_withdrawal(action)?;
        match action {
            LabAction::Kill(id) => {
                let (index, member) = self.member(id)?;
                member.kill()?;
                self.scraper.set_interest(index, Interest::Nothing);
            }
            LabAction::Crash(id) => {
                let (index, _) = self.member(id)?;
                self.world.members[index].cut()?;
                self.members[index].kill()?;
                self.scraper.set_interest(index, Interest::Nothing);
            }
            LabAction::Pause(id, length) => {
                let (index, member) = self.member(id)?;
                member.pause()?;
                self.scraper.set_interest(index, Interest::Nothing);
                self.resumes.push((Instant::now() + length, id));
            }
            LabAction::Join(id) => {
                let next = self.members.iter().find(|member| !member.has_process()).map(|member| member.id);
                let id = id.or(next).context("no member can join: all are running")?;
                let (index, member) = self.member(id)?;
                if member.has_process() {
                    bail!("member {id} is already running");
                }
                self.world.members[index].restore()?;
                self.members[index].start()?;
                self.scraper.set_interest(index, Interest::Ready);
            }
            LabAction::Leave(id) => {
                self.member(id)?.1.leave()?;
                self.router.withdraw(id);
            }
            LabAction::Restart(id) => {
                let (index, member) = self.member(id)?;
                member.kill()?;
                member.start()?;
                self.scraper.set_interest(index, Interest::Ready);
            }
            LabAction::RestartWith(mistake, id, length) => self.restart_with(mistake, id, length)?,
            LabAction::Upgrade(id) => self.upgrade(id)?,
            LabAction::Downgrade(id) => self.downgrade(id)?,
            LabAction::AddBackend(id) => {
                let next = (1..=self.world.backends.len() as u32)
                    .find(|number| self.backends.iter().all(|line| line.number != *number));
                let number = id.or(next).context("there is no backend left to add")?;
                if number == 0 || number as usize > self.world.backends.len() {
                    bail!("there is no backend {number} in this lab");
                }
                match self.backends.iter_mut().find(|line| line.number == number) {
                    Some(line) => line.drain = false,
                    None => self.backends.push(self.backend_line(number)),
                }
                self.reconfigure()?;
            }
            LabAction::DrainBackend(number) => {
                let line = self
                    .backends
                    .iter_mut()
                    .find(|line| line.number == number)
                    .with_context(|| format!("there is no backend {number} to drain"))?;
                line.drain = true;
                self.reconfigure()?;
            }
            LabAction::CrashBackend(number) => {
                let host = (number as usize).checked_sub(1).and_then(|index| self.world.backends.get(index));
                host.with_context(|| format!("there is no backend {number} in this lab"))?.cut()?;
            }
            LabAction::Reload(Some(id)) => self.member(id)?.1.reload()?,
            LabAction::Reload(None) => self.reload_all()?,
            LabAction::Enter(_) if self.is_routed_by_bgp() => {
                bail!("cannot set the entry member: in this topology, BGP controls the routes");
            }
            LabAction::Enter(_) if self.options.uses_arp() => {
                bail!("cannot set the entry member: in the arp topology, the members elect it");
            }
            LabAction::Enter(_) if self.options.sites > 1 => {
                bail!(
                    "cannot set the entry member: with several sites, packets enter at their client's site; use --reroute instead"
                );
            }
            LabAction::Enter(id) => {
                if let Some(id) = id {
                    // Fail with a clear message if there is no such member.
                    self.member(id)?;
                }
                self.router.pin(id);
            }
            LabAction::Partition(id, length) => {
                self.member(id)?;
                self.begin_link_fault(LinkFault::Cut, Some(id), length)?;
            }
            LabAction::Split(id, length) => {
                self.member(id)?;
                let others = self.world.members.iter().filter(|host| host.number != id).map(|host| host.v4);
                let others = v4_addresses(others);
                self.begin_link_fault(LinkFault::Split(others), Some(id), length)?;
            }
            LabAction::Loss(share, length) => self.begin_link_fault(LinkFault::Loss(share), None, length)?,
            LabAction::Drain(id) | LabAction::Undrain(id) => {
                self.member(id)?;
                if matches!(action, LabAction::Drain(_)) {
                    self.drained.insert(id);
                } else {
                    self.drained.remove(&id);
                }
                self.configure_all()?;
                self.member(id)?.1.reload()?;
            }
            LabAction::CutSite(number, length) => self.begin_site_fault(SiteFault::Cut, number, length)?,
            LabAction::MuteSite(number, length) => self.begin_site_fault(SiteFault::Mute, number, length)?,
            LabAction::CrashSite(number) => self.crash_site(number)?,
            LabAction::DrainSite(number, length) => self.drain_site(number, length)?,
            LabAction::RestartRouter(number) => self.restart_router(number)?,
            LabAction::HangRouter(_, length)
            | LabAction::CutUpstream(_, length)
            | LabAction::ShutUplink(_, length) => {
                self.begin_fabric_fault(action, length)?;
            }
            LabAction::Reroute(number, length) => {
                self.begin_site_fault(SiteFault::Reroute, number, length)?
            }
            LabAction::FailBackend(number) => self.set_failing(number, true)?,
            LabAction::MendBackend(number) => self.set_failing(number, false)?,
            LabAction::CutClientLink(id, length) => self.cut_client_link(id, length)?,
            LabAction::ChangeServices(change) => self.roll_out(change)?,
            LabAction::ChangeCatalog(count) => self.change_catalog(count)?,
            LabAction::Environment(fault, length) => self.begin_fault(fault, length)?,
        }
        self.note_backend_edit(action, begun);
        // Update the routers now rather than at the next tick.
        self.poll()
    }

    /// Makes a backend, or all if `None`, fail or pass the health checks.
    fn set_failing(&mut self, number: Option<u32>, fails: bool) -> Result<()> {
        let count = self.world.backends.len() as u32;
        if let Some(number) = number.filter(|number| !(1..=count).contains(number)) {
            bail!("there is no backend {number} in this lab");
        }
        let traffic = self.traffic.as_ref().context("the lab's built-in backend servers are not running")?;
        for number in number.map_or(1..=count, |number| number..=number) {
            traffic.set_failing_checks(number, fails);
            self.drawn.set_failing_checks(number, fails);
            if fails {
                self.failing.insert(number);
            } else {
                self.failing.remove(&number);
            }
        }
        Ok(())
    }

    fn reconfigure(&mut self) -> Result<()> {
        if self.options.uses_catalog() {
            return self.apply_services();
        }
        self.configure_all()?;
        self.reload_all()
    }

    fn reload_all(&self) -> Result<()> {
        self.members.iter().try_for_each(Member::reload)
    }
}
