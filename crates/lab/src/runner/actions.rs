//! Applies changes and faults to the lab's running cluster.

use std::time::Instant;

use anyhow::{Context as _, Result, bail};

use super::super::action::Action;
use super::super::fault_injection::{LinkFault, v4_addresses};
use super::super::member::Member;
use super::super::metrics::Interest;
use super::Lab;
use super::site_faults::SiteFault;

impl Lab {
    /// Applies a change or fault to the running cluster.
    pub fn carry_out(&mut self, action: Action) -> Result<()> {
        let begun = Instant::now();
        if let Action::DrainSite(number, _) = action {
            self.delay_next_update(number)?;
        }
        self.expect_withdrawal(action)?;
        match action {
            Action::Kill(id) => {
                let (index, member) = self.member(id)?;
                member.kill()?;
                self.scraper.set_interest(index, Interest::Nothing);
            }
            Action::Crash(id) => {
                let (index, _) = self.member(id)?;
                self.world.members[index].cut()?;
                self.members[index].kill()?;
                self.scraper.set_interest(index, Interest::Nothing);
            }
            Action::Pause(id, length) => {
                let (index, member) = self.member(id)?;
                member.pause()?;
                self.scraper.set_interest(index, Interest::Nothing);
                self.resumes.push((Instant::now() + length, id));
            }
            Action::Join(id) => {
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
            Action::Leave(id) => {
                self.member(id)?.1.leave()?;
                self.router.withdraw(id);
            }
            Action::Restart(id) => {
                let (index, member) = self.member(id)?;
                member.kill()?;
                member.start()?;
                self.scraper.set_interest(index, Interest::Ready);
            }
            Action::RestartWith(mistake, id, length) => self.restart_with(mistake, id, length)?,
            Action::Upgrade(id) => self.upgrade(id)?,
            Action::Downgrade(id) => self.downgrade(id)?,
            Action::AddBackend(id) => {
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
            Action::DrainBackend(number) => {
                let line = self
                    .backends
                    .iter_mut()
                    .find(|line| line.number == number)
                    .with_context(|| format!("there is no backend {number} to drain"))?;
                line.drain = true;
                self.reconfigure()?;
            }
            Action::CrashBackend(number) => {
                let host = (number as usize).checked_sub(1).and_then(|index| self.world.backends.get(index));
                host.with_context(|| format!("there is no backend {number} in this lab"))?.cut()?;
            }
            Action::Reload(Some(id)) => self.member(id)?.1.reload()?,
            Action::Reload(None) => self.reload_all()?,
            Action::Enter(_) if self.is_routed_by_bgp() => {
                bail!("cannot set the entry member: in this topology, BGP controls the routes");
            }
            Action::Enter(_) if self.options.uses_arp() => {
                bail!("cannot set the entry member: in the arp topology, the members elect it");
            }
            Action::Enter(_) if self.options.sites > 1 => {
                bail!(
                    "cannot set the entry member: with several sites, packets enter at their client's site; use --reroute instead"
                );
            }
            Action::Enter(id) => {
                if let Some(id) = id {
                    // Fail with a clear message if there is no such member.
                    self.member(id)?;
                }
                self.router.pin(id);
            }
            Action::Partition(id, length) => {
                self.member(id)?;
                self.begin_link_fault(LinkFault::Cut, Some(id), length)?;
            }
            Action::Split(id, length) => {
                self.member(id)?;
                let others = self.world.members.iter().filter(|host| host.number != id).map(|host| host.v4);
                let others = v4_addresses(others);
                self.begin_link_fault(LinkFault::Split(others), Some(id), length)?;
            }
            Action::Loss(share, length) => self.begin_link_fault(LinkFault::Loss(share), None, length)?,
            Action::Drain(id) | Action::Undrain(id) => {
                self.member(id)?;
                if matches!(action, Action::Drain(_)) {
                    self.drained.insert(id);
                } else {
                    self.drained.remove(&id);
                }
                self.configure_all()?;
                self.member(id)?.1.reload()?;
            }
            Action::CutSite(number, length) => self.begin_site_fault(SiteFault::Cut, number, length)?,
            Action::MuteSite(number, length) => self.begin_site_fault(SiteFault::Mute, number, length)?,
            Action::CrashSite(number) => self.crash_site(number)?,
            Action::DrainSite(number, length) => self.drain_site(number, length)?,
            Action::RestartRouter(number) => self.restart_router(number)?,
            Action::HangRouter(_, length)
            | Action::CutUpstream(_, length)
            | Action::ShutUplink(_, length) => {
                self.begin_fabric_fault(action, length)?;
            }
            Action::Reroute(number, length) => self.begin_site_fault(SiteFault::Reroute, number, length)?,
            Action::FailBackend(number) => self.set_failing(number, true)?,
            Action::MendBackend(number) => self.set_failing(number, false)?,
            Action::CutClientLink(id, length) => self.cut_client_link(id, length)?,
            Action::ChangeServices(change) => self.roll_out(change)?,
            Action::ChangeCatalog(count) => self.change_catalog(count)?,
            Action::Environment(fault, length) => self.begin_fault(fault, length)?,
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
