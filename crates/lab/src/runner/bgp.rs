//! Lab events of the bgp topology, and the time that routers take to stop using a member.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::super::action::LabAction;
use super::super::member::site_name;
use super::super::network::next_hops;
use super::super::{admin_socket, event_report};
use super::Lab;

/// An event after which a router should stop using some members.
#[derive(Debug)]
pub(super) struct Withdrawal {
    began: Instant,
    /// The index of the event's report.
    window: usize,
    site: usize,
    /// The addresses of the members, or of the rack routers that lead to them.
    members: Vec<IpAddr>,
}

impl Lab {
    /// Kills a site's BIRD and starts it again. The kernel keeps forwarding.
    pub(super) fn restart_router(&mut self, number: u32) -> Result<()> {
        let birds = self.birds.as_mut().context("only the bgp topology has routers that can restart")?;
        ensure!((1..=self.options.sites).contains(&number), "there is no site {number} in this lab");
        birds.restart_router(&self.world, number as usize - 1, &self.directory.path)
    }

    /// Drains a site as `phalanx drain --site --for` does.
    pub(super) fn drain_site(&mut self, number: u32, length: Duration) -> Result<()> {
        let site = self.site_at(number)?;
        ensure!(
            self.is_routed_by_bgp(),
            "only the routers of the bgp and fabric topologies notice the drain of a site"
        );
        let member = self.members.iter().find(|member| member.is_running()).context("no member runs")?;
        admin_socket::drain_site(&member.socket(), &site_name(site), length)?;
        if self.options.uses_fabric() {
            self.begin_fabric_fault(LabAction::DrainSite(number, length), length)?;
        }
        Ok(())
    }

    /// Starts to time the withdrawal of the members that `action` takes out.
    pub(super) fn expect_withdrawal(&mut self, action: LabAction) -> Result<()> {
        let hosts = self.world.members.iter().filter(|host| match action {
            LabAction::Kill(id) | LabAction::Crash(id) | LabAction::Pause(id, _) | LabAction::Leave(id) => {
                host.number == id
            }
            LabAction::CrashSite(number) | LabAction::DrainSite(number, _) => host.site as u32 + 1 == number,
            _ => false,
        });
        let hosts: Vec<_> = hosts.filter(|_| self.is_routed_by_bgp()).collect();
        let (Some(first), Some(window)) = (hosts.first(), self.windows.len().checked_sub(1)) else {
            return Ok(());
        };
        let members = if self.options.uses_fabric() && matches!(action, LabAction::DrainSite(..)) {
            self.world.rack_routers_of(first.site).map(|router| router.upstream_link().lower).collect()
        } else {
            hosts.iter().map(|host| host.address(self.options.ipv6)).collect()
        };
        let withdrawal = Withdrawal { began: Instant::now(), window, site: first.site, members };
        // The crash of a site is also that of each of its members.
        if self.withdrawals.iter().all(|other| other.window != window) && self.is_routed(&withdrawal)? {
            self.withdrawals.push(withdrawal);
        }
        Ok(())
    }

    /// Records the withdrawals that have happened. One that has not when the next event begins is given up.
    pub(super) fn poll_withdrawals(&mut self) -> Result<()> {
        for withdrawal in std::mem::take(&mut self.withdrawals) {
            if !self.is_routed(&withdrawal)? {
                let millis = (withdrawal.began.elapsed().as_secs_f64() * 1e3).round();
                self.windows[withdrawal.window].withdrawn_ms = Some(millis);
                self.print_progress(&format!("withdrawn after {} ms", event_report::millis(Some(millis))));
            } else if withdrawal.window + 1 == self.windows.len() {
                self.withdrawals.push(withdrawal);
            }
        }
        Ok(())
    }

    fn is_routed(&self, Withdrawal { site, members, .. }: &Withdrawal) -> Result<bool> {
        let router = self.world.routers().nth(*site).context("the site has no router")?;
        let hops = next_hops(router, self.world.service())?;
        Ok(hops.iter().any(|hop| hop.gateway.is_some_and(|gateway| members.contains(&gateway))))
    }
}
