//! Lab events of the fabric topology, the convergence of its routes, and the limit on what clients wait meanwhile.

use std::net::{IpAddr, Ipv4Addr};
use std::ops::Range;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};

use super::super::action::LabAction;
use super::super::fault_injection::LinkFault;
use super::super::netns::Netns;
use super::super::network::fabric::{UPLINKS, UPSTREAM};
use super::super::network::{Host, next_hops};
use super::{Lab, START_TIMEOUT};

/// The longest that a client may wait during a fault. BFD needs 0.9 s, and TCP retransmits after 0.2, 0.6, 1.4 and 3 s.
const MAX_WAIT: Duration = Duration::from_secs(3);
/// The time that FRR gets to send an update. It collects changes for 50 ms.
const UPDATE_TIME: Duration = Duration::from_millis(300);
const DEFAULT_ROUTE: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

/// A fault of the fabric, or the drain of one of its sites.
#[derive(Debug)]
pub(super) struct Fault {
    action: LabAction,
    time: Range<Instant>,
    /// The index of the next event's report.
    next_window: usize,
    pub(super) is_active: bool,
}

impl Lab {
    /// Applies a fault of a rack router or an uplink, or records that a site is drained.
    pub(super) fn begin_fabric_fault(&mut self, action: LabAction, length: Duration) -> Result<()> {
        ensure!(self.frr.is_some(), "only the fabric topology has rack routers and uplinks");
        self.set_fabric_fault(action, true)?;
        let now = Instant::now();
        let next_window = self.windows.len();
        self.fabric_faults.push(Fault { action, time: now..now + length, next_window, is_active: true });
        Ok(())
    }

    pub(super) fn end_fabric_faults(&mut self, now: Instant) -> Result<()> {
        for at in 0..self.fabric_faults.len() {
            let fault = &mut self.fabric_faults[at];
            if fault.is_active && fault.time.end <= now {
                fault.is_active = false;
                self.set_fabric_fault(self.fabric_faults[at].action, false)?;
            }
        }
        Ok(())
    }

    fn set_fabric_fault(&self, action: LabAction, is_active: bool) -> Result<()> {
        let (netns, only, fault) = match action {
            LabAction::HangRouter(number, _) => (self.rack_router(number)?, None, LinkFault::Cut),
            LabAction::CutUpstream(number, _) => (self.rack_router(number)?, Some(UPSTREAM), LinkFault::Cut),
            LabAction::ShutUplink(number, _) => {
                let count = UPLINKS.len() * self.world.members.len();
                let index = (number as usize).checked_sub(1).filter(|index| *index < count);
                let index = index.with_context(|| {
                    format!("there is no uplink {number} in this lab: it has 1 to {count}")
                })?;
                let host = &self.world.members[index / UPLINKS.len()];
                (&*host.netns, Some(UPLINKS[index % UPLINKS.len()]), LinkFault::NoCarrier)
            }
            _ => return Ok(()),
        };
        let mut netlink = netns.netlink()?;
        for link in netlink.links()? {
            if only.map_or(link.name == "lo", |name| link.name != name) {
                continue;
            }
            if is_active {
                fault.begin(&mut netlink, link.index)?;
            } else {
                fault.end(&mut netlink, link.index)?;
            }
        }
        Ok(())
    }

    fn rack_router(&self, number: u32) -> Result<&Netns> {
        let routers = &self.world.rack_routers;
        let router = (number as usize).checked_sub(1).and_then(|index| routers.get(index));
        let count = routers.len();
        Ok(&router
            .with_context(|| format!("there is no rack router {number} in this lab: it has 1 to {count}"))?
            .netns)
    }

    /// Makes a site's rack routers send an update now, so that their next one is as late as possible.
    pub(super) fn delay_next_update(&mut self, number: u32) -> Result<()> {
        let site = self.site_at(number)?;
        let Some(frr) = &mut self.frr else { return Ok(()) };
        self.world.rack_routers_of(site).try_for_each(|router| frr.send_update(router))?;
        self.run_for(UPDATE_TIME)
    }

    /// Waits until the rack routers have their default routes, and so have the members' hosts that run FRR.
    pub(super) fn wait_for_routers(&mut self) -> Result<()> {
        self.wait_for_routes(|lab| {
            let routers = lab.world.rack_routers.iter().map(|router| (&router.netns, DEFAULT_ROUTE, 1));
            let members = lab.world.members.iter().filter(|_| lab.options.member_frr);
            missing_hop(routers.chain(members.map(|host| (&*host.netns, DEFAULT_ROUTE, UPLINKS.len()))))
        })
    }

    /// Waits until the fabric has all its routes, and then slows its advertisements down.
    pub(super) fn wait_until_converged(&mut self) -> Result<()> {
        self.wait_for_routes(Self::why_not_converged)?;
        let Some(frr) = &self.frr else { return Ok(()) };
        let interval = self.options.advertisement_interval;
        self.world.rack_routers.iter().try_for_each(|router| frr.set_advertisement_interval(router, interval))
    }

    fn wait_for_routes(&mut self, missing: impl Fn(&Self) -> Option<String>) -> Result<()> {
        let start = Instant::now();
        while let Some(reason) = missing(self) {
            self.poll()?;
            if let Some(problem) = self.problems.first() {
                bail!("{problem}");
            }
            self.check_interrupt()?;
            ensure!(
                start.elapsed() < START_TIMEOUT,
                "BGP did not converge in {} s, because {reason}: use --keep to keep FRR's logs",
                START_TIMEOUT.as_secs()
            );
            sleep(UPDATE_TIME);
        }
        Ok(())
    }

    /// Returns a route that lacks a next hop, or `None` if any one router or uplink may fail.
    pub(super) fn why_not_converged(&self) -> Option<String> {
        self.frr.as_ref()?;
        let hosts = self.world.members.iter().zip(&self.members);
        let running = hosts.filter(|(_, member)| member.has_process()).map(|(host, _)| host);
        let running: Vec<&Host> = running.collect();
        let vip = self.world.service();
        let mut routes: Vec<(&Netns, IpAddr, usize)> = Vec::new();
        for host in &running {
            let upstream = self.world.router_of(host);
            let neighbours = running.iter().filter(|other| other.site == host.site).count();
            routes.push((&host.netns, DEFAULT_ROUTE, UPLINKS.len()));
            routes.extend([host.v4, vip].map(|address| (upstream, address, UPLINKS.len())));
            routes
                .extend(self.world.rack_routers_of(host.site).map(|router| (&router.netns, vip, neighbours)));
        }
        missing_hop(routes)
    }

    /// Returns a problem for each fault during which a client waited too long. A fault's time includes the recovery
    /// from it, until the next event.
    pub(super) fn long_waits(&self, waits: &[Range<Instant>]) -> Vec<String> {
        // Members with `route_table` can only withdraw their routes, and clients then wait for the next update.
        let is_exempt = |action| self.options.member_frr && matches!(action, LabAction::DrainSite(..));
        let faults = self.fabric_faults.iter().filter(|fault| !is_exempt(fault.action));
        let problems = faults.filter_map(|Fault { action, time, next_window, .. }| {
            let next_event = self.windows.get(*next_window).map(|window| window.at_s.max(0.0));
            let next_event =
                next_event.map_or_else(Instant::now, |at| self.start + Duration::from_secs_f64(at));
            let wait = excessive_wait(waits, &(time.start..time.end.max(next_event)))?;
            Some(format!(
                "a connection waited {:.1} s after {action}, and the limit is {} s",
                wait.as_secs_f64(),
                MAX_WAIT.as_secs()
            ))
        });
        problems.collect()
    }
}

/// Describes the first of these routes, each a host and a destination, that lacks its number of next hops.
fn missing_hop<'a>(routes: impl IntoIterator<Item = (&'a Netns, IpAddr, usize)>) -> Option<String> {
    routes.into_iter().find_map(|(netns, address, wanted)| match next_hops(netns, address) {
        Ok(hops) if hops.len() == wanted => None,
        Ok(hops) => Some(format!("{} has {} of {wanted} next hops to {address}", netns.name(), hops.len())),
        Err(error) => Some(format!("cannot read the routes of {}: {error:#}", netns.name())),
    })
}

/// Returns the longest of the `waits` that overlap `time`, if it exceeds the limit.
fn excessive_wait(waits: &[Range<Instant>], time: &Range<Instant>) -> Option<Duration> {
    let overlapping = waits.iter().filter(|wait| wait.start < time.end && time.start < wait.end);
    overlapping.map(|wait| wait.end - wait.start).max().filter(|longest| *longest > MAX_WAIT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_waits_that_overlap_the_fault_count() {
        let start = Instant::now();
        let span = |from, to| start + Duration::from_secs(from)..start + Duration::from_secs(to);
        for (wait, expected) in [
            (span(11, 14), None),
            (span(11, 15), Some(4)),
            (span(7, 12), Some(5)),
            (span(19, 40), Some(21)),
            (span(1, 9), None),
            (span(21, 29), None),
        ] {
            let longest = excessive_wait(&[span(10, 12), wait], &span(10, 20));
            assert_eq!(longest, expected.map(Duration::from_secs));
        }
    }
}
