//! Lab faults that affect whole sites (data centres).

use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use super::super::action::LabAction;
use super::Lab;

/// A temporary fault of a site.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SiteFault {
    /// Drops all packets between the site and other sites.
    Cut,
    /// Drops the packets from the site to other sites.
    Mute,
    /// Routes the site's clients to another site.
    Reroute,
}

/// An active fault, with its end time and the index of its site.
#[derive(Debug)]
pub(super) struct ActiveFault {
    until: Instant,
    site: usize,
    fault: SiteFault,
}

impl Lab {
    /// Converts a site's number to its index.
    pub(super) fn site_at(&self, number: u32) -> Result<usize> {
        let count = self.options.sites;
        if count == 1 {
            bail!("this lab has only one site: use --sites to create more");
        }
        if !(1..=count).contains(&number) {
            bail!("there is no site {number} in this lab: it has 1 to {count}");
        }
        Ok(number as usize - 1)
    }

    /// Injects a fault at a site for a length of time.
    pub(super) fn begin_site_fault(&mut self, fault: SiteFault, number: u32, length: Duration) -> Result<()> {
        let site = self.site_at(number)?;
        if self.is_routed_by_bgp() && fault == SiteFault::Reroute {
            bail!("cannot reroute: in this topology, BGP controls the routes");
        }
        self.site_faults.push(ActiveFault { until: Instant::now() + length, site, fault });
        self.apply_site_faults();
        Ok(())
    }

    /// Crashes all members of a site.
    pub(super) fn crash_site(&mut self, number: u32) -> Result<()> {
        let site = self.site_at(number)?;
        let here = self.world.members.iter().zip(&self.members).filter(|(host, _)| host.site == site);
        let running: Vec<u32> =
            here.filter(|(_, member)| member.has_process()).map(|(host, _)| host.number).collect();
        running.into_iter().try_for_each(|id| self.carry_out(LabAction::Crash(id)))
    }

    pub(super) fn end_site_faults(&mut self, now: Instant) {
        let count = self.site_faults.len();
        self.site_faults.retain(|active| active.until > now);
        if self.site_faults.len() < count {
            self.apply_site_faults();
        }
    }

    /// Applies the active site faults to the links and routers.
    fn apply_site_faults(&mut self) {
        let with = |fault| {
            self.site_faults.iter().filter(move |active| active.fault == fault).map(|active| active.site)
        };
        if let Some(wan) = &self.world.wan {
            wan.cut(with(SiteFault::Cut).chain(with(SiteFault::Mute)), with(SiteFault::Cut));
        }
        self.router.reroute(with(SiteFault::Reroute).collect());
    }
}
