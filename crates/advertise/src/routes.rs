//! Installs a kernel route for each advertised VIP, for a routing daemon (BIRD, FRR) to announce.
//!
//! ```text
//!   Advertiser ──► Routes ──► member.route_table ──► BIRD, FRR ──► routers
//! ```
//! The routes point to a TUN device that this process owns. However the process ends, the kernel removes the device and
//! its routes, so a dead daemon leaves none behind. No packet uses the routes, because no routing rule refers to their
//! table.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use phalanx_admin::Announcement;
use phalanx_config::Config;
use phalanx_flow::MemberId;
use phalanx_linux::{Netlink, NextHop, Route, Tun};
use phalanx_status::{Code, Problems, Reporter, Severity, condition, lock};

use crate::address_events::AddressEvents;
use crate::advertisements::Advertisements;
use crate::advertiser::{Advertiser, POLL_INTERVAL, UNUSED_VIP};
use crate::vip_state::Reason;

/// The route protocol number by which routing daemons recognize the routes. It is unassigned in
/// `/etc/iproute2/rt_protos`.
pub(crate) const PROTOCOL: u8 = 80;

/// The device's name. The kernel fills in the first free number, so members on one host do not collide.
const DEVICE: &str = "phalanx%d";

/// The interval at which routes that another program deleted are restored.
const RENEW_EVERY: Duration = Duration::from_secs(10);

/// How long a leaving member keeps serving after it has withdrawn its VIPs, so that routers can converge.
pub const WITHDRAWN_FOR: Duration = Duration::from_secs(1);

/// Maps each VIP to the reason why it is withdrawn, or to `None` if it should have a route.
type VipStates = BTreeMap<IpAddr, Option<String>>;

/// The kernel routes that this member installs for its VIPs. Clones share the same routes.
#[derive(Clone, Debug)]
pub struct KernelRoutes(Arc<Mutex<Table>>);

#[derive(Debug)]
struct Table {
    member: MemberId,
    netlink: Netlink,
    device: Tun,
    table: u32,
    events: AddressEvents,
    reporter: Reporter,
    /// The VIPs for which a kernel route is installed.
    installed: BTreeSet<IpAddr>,
    /// The desired state of each VIP when the kernel's routes were last reconciled.
    vip_states: Arc<VipStates>,
    /// The VIP advertisements from which `vip_states` was computed.
    advertisements: Arc<Advertisements>,
    /// The VIPs whose route the kernel refused, with the reasons.
    refused: BTreeMap<IpAddr, String>,
    renewed: Instant,
}

impl KernelRoutes {
    /// Creates the device, without any routes yet. Returns `None` unless `member.route_table` is set.
    pub fn open(config: &Config, problems: Problems) -> phalanx_linux::Result<Option<Self>> {
        let Some(table) = config.member.route_table else { return Ok(None) };
        let table = Table {
            member: config.member.id,
            netlink: Netlink::open()?,
            device: Tun::open(DEVICE)?,
            table,
            reporter: problems.reporter(),
            events: AddressEvents::new(problems.history().clone()),
            installed: BTreeSet::new(),
            vip_states: Arc::default(),
            advertisements: Arc::default(),
            refused: BTreeMap::new(),
            renewed: Instant::now(),
        };
        Ok(Some(Self(Arc::new(Mutex::new(table)))))
    }

    /// Spawns the task that keeps the routes in step with the member's state. It ends with the runtime.
    pub fn spawn(self, advertiser: Arc<Advertiser>) {
        tokio::spawn(async move {
            loop {
                self.update(&advertiser);
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
    }

    /// Adds and deletes routes now, without waiting for the task.
    pub fn update(&self, advertiser: &Advertiser) {
        // Poll under the table's lock, so that an earlier result is never applied after a later one.
        let (mut table, now) = (lock(&self.0), Instant::now());
        table.reconcile(advertiser.poll(now), now);
        advertiser.set_refused_routes(table.refused.clone());
    }

    /// Reports whether a VIP has a route, and the reason if it has none.
    pub fn announcement(&self, address: IpAddr) -> Announcement {
        let table = lock(&self.0);
        if table.installed.contains(&address) {
            return Announcement { announced: true, reason: None };
        }
        let withdrawn = table.vip_states.get(&address).cloned().flatten();
        let reason = withdrawn.or_else(|| table.refused.get(&address).cloned());
        Announcement { announced: false, reason }
    }
}

impl Table {
    /// Adds and deletes routes to match `advertisements`. The next call retries what fails.
    fn reconcile(&mut self, advertisements: Arc<Advertisements>, now: Instant) {
        if !Arc::ptr_eq(&self.advertisements, &advertisements) {
            let states =
                advertisements.vips.iter().filter_map(|(address, vip)| match vip.route.as_ref()? {
                    Ok(()) | Err(Reason::RouteRefused(_)) => Some((*address, None)),
                    Err(reason) => Some((*address, Some(reason.to_string()))),
                });
            self.vip_states = Arc::new(states.collect());
            self.advertisements = advertisements;
        }
        let vip_states = &*Arc::clone(&self.vip_states);
        let wanted = |address: &IpAddr| vip_states.get(address).is_some_and(Option::is_none);
        let is_due = now.saturating_duration_since(self.renewed) >= RENEW_EVERY;
        let count = vip_states.values().filter(|reason| reason.is_none()).count();
        let is_in_sync = count == self.installed.len() && self.installed.iter().all(wanted);
        if is_in_sync && !is_due {
            return;
        }
        self.renewed = now;
        let failure = self.change(vip_states).err().map(|detail| {
            condition!(
                Code::AdvertisingFails,
                Severity::Warning,
                "cannot update VIP routes",
                detail,
                table = self.table
            )
        });
        self.events.flush();
        self.reporter.report(now, failure);
    }

    fn change(&mut self, vip_states: &VipStates) -> Result<(), String> {
        self.refused.clear();
        let index = self.device().map_err(|error| {
            let message =
                format!("cannot set up the device for VIP routes, so no VIP is advertised: {error}");
            self.refused = vip_states.keys().map(|address| (*address, error.to_string())).collect();
            message
        })?;
        let mut failure = None;
        for address in self.installed.clone() {
            let reason = match vip_states.get(&address) {
                Some(None) => continue,
                Some(Some(reason)) => reason,
                None => UNUSED_VIP,
            };
            match self.netlink.delete_route(&self.route(address, index)) {
                Err(error) if !error.is_not_found() => {
                    failure = Some(format!(
                        "{address} is still advertised, because its route cannot be deleted: {error}"
                    ));
                }
                _ => {
                    self.installed.remove(&address);
                    self.log_withdrawn(address, reason);
                }
            }
        }
        for (address, _) in vip_states.iter().filter(|(_, reason)| reason.is_none()) {
            let (reason, message) = match self.netlink.add_route(&self.route(*address, index)) {
                Ok(()) => {
                    if self.installed.insert(*address) {
                        self.log_advertised(*address);
                    }
                    continue;
                }
                Err(error) if error.is_exists() && self.installed.contains(address) => continue,
                Err(error) if error.is_exists() => {
                    let message = format!(
                        "table {} already has another route to {address}, so it stays advertised even if this member \
                         fails; delete that route, or set member.route_table to another table",
                        self.table
                    );
                    (message.clone(), message)
                }
                Err(error) => {
                    let name = self.advertisements.name(*address);
                    (error.to_string(), format!("{name} is not advertised: {error}"))
                }
            };
            self.refused.insert(*address, reason);
            failure = Some(message);
        }
        failure.map_or(Ok(()), Err)
    }

    /// Returns the device's index. Recreates the device if it was removed, and sets it up if it is down.
    fn device(&mut self) -> phalanx_linux::Result<u32> {
        let link = match self.netlink.link(self.device.name()) {
            Err(error) if error.is_not_found() => {
                self.device = Tun::open(DEVICE)?;
                self.netlink.link(self.device.name())?
            }
            link => link?,
        };
        if !link.up {
            self.netlink.set_up(link.index)?;
        }
        Ok(link.index)
    }

    fn route(&self, address: IpAddr, index: u32) -> Route {
        let prefix = if address.is_ipv4() { 32 } else { 128 };
        let route = Route::new(address, prefix, vec![NextHop::direct(index)]);
        Route { table: self.table, protocol: PROTOCOL, ..route }
    }

    fn log_advertised(&mut self, vip: IpAddr) {
        let Self { member, table, .. } = *self;
        tracing::info!(%vip, %member, via = "route", table, "VIP advertised");
        let change = format!("is advertised via a route in table {table}");
        self.events.begin(vip, self.advertisements.role(vip), &change);
    }

    fn log_withdrawn(&mut self, vip: IpAddr, reason: &str) {
        let Self { member, table, .. } = *self;
        tracing::info!(%vip, %member, via = "route", table, reason, "VIP withdrawn");
        self.events.end(vip, &format!("is withdrawn from table {table}: {reason}"));
    }
}
