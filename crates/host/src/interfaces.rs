//! Monitors the forwarder's interfaces and `member.address`. `/healthz` returns 503 while one of them is unavailable.
//!
//! This runs on a dedicated thread because the forwarder binds to interfaces synchronously. It subscribes only to link
//! and address events, so frequent route and neighbour changes do not wake it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use phalanx_config::Config;
use phalanx_forwarder::{FaultCause, Forwarder, InterfaceFault, SlowInterface};
use phalanx_linux::{Lookup, Monitor, Netlink, RouteKind, Waker};
use phalanx_status::{Code, Condition, Impediment, Problems, Severity, Subject, condition};

/// The polling interval when no event arrives. Offload settings change without a notification.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The polling interval while there is a problem, and the delay after a netlink error.
const RETRY: Duration = Duration::from_secs(1);

/// After this long without an interface, the member counts as partitioned: the others have failed over.
const PARTITION_AFTER: Duration = Duration::from_secs(1);
/// How long a partitioned member stays not ready after its interface returns. Otherwise routers could send it packets
/// before it has rejoined, and it would guess the backends of existing connections.
const REJOIN_DELAY: Duration = Duration::from_secs(2);

/// Owns the thread that monitors the forwarder's interfaces.
pub struct InterfaceDriver {
    stop: Arc<AtomicBool>,
    waker: Waker,
    thread: Option<JoinHandle<()>>,
}

impl InterfaceDriver {
    /// Starts monitoring the forwarder's interfaces and the member's address.
    pub fn start(
        forwarder: Arc<dyn Forwarder>,
        config: &Config,
        problems: &Problems,
    ) -> anyhow::Result<Self> {
        let (interfaces, address) = (config.forwarder.interfaces.len(), config.member.address);
        let mut monitor = Monitor::open_for_links().context("cannot subscribe to interface events")?;
        let mut netlink = Netlink::open().context("cannot open a netlink socket for interfaces")?;
        let waker = monitor.waker();
        let reporter = problems.impeding_reporter(Impediment::Host);
        let own =
            interface_with(&mut netlink, address).filter(|name| config.forwarder.interfaces.contains(name));
        let is_node = config.node_name().is_some();
        let stop = Arc::<AtomicBool>::default();
        let thread = std::thread::Builder::new().name("interfaces".to_owned()).spawn({
            let stop = Arc::clone(&stop);
            move || {
                let mut outages = Outages { own, is_node, ..Outages::default() };
                while !stop.load(Ordering::Relaxed) {
                    let faults = forwarder.follow_interfaces();
                    let is_local = has_address(&mut netlink, address);
                    let now = Instant::now();
                    let mut conditions = outages.update(now, &faults, interfaces);
                    conditions.extend(forwarder.slow_interfaces().into_iter().map(slow));
                    conditions.extend((!is_local).then(|| address_missing(address)));
                    reporter.report(now, conditions);
                    let is_healthy = faults.is_empty() && outages.rejoining.is_empty() && is_local;
                    let wait = if is_healthy { POLL_INTERVAL } else { RETRY };
                    if let Err(error) = monitor.wait(wait) {
                        tracing::warn!(%error, "cannot read interface events");
                        std::thread::sleep(RETRY);
                    }
                }
            }
        })?;
        Ok(Self { stop, waker, thread: Some(thread) })
    }
}

impl Drop for InterfaceDriver {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.waker.wake();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// The interfaces that keep the member from being ready.
#[derive(Default)]
struct Outages {
    /// The interface with the member's address, if the forwarder receives on it.
    own: Option<String>,
    /// The host is a Kubernetes node. Its other interfaces may have been chosen by default, so it needs none of them.
    is_node: bool,
    /// Unavailable interfaces, and since when.
    unavailable: BTreeMap<String, Instant>,
    /// Interfaces that returned within the last [`REJOIN_DELAY`], and when.
    rejoining: BTreeMap<String, Instant>,
}

impl Outages {
    /// Returns the conditions of the interfaces that receive nothing, or have just returned.
    fn update(&mut self, now: Instant, faults: &[InterfaceFault], interfaces: usize) -> Vec<Condition> {
        let mut conditions = Vec::new();
        let mut unavailable = BTreeMap::new();
        for fault in faults {
            let interface = &fault.interface;
            let has_another = faults.len() < interfaces;
            let is_own = self.own.as_ref() == Some(interface);
            let is_redundant = match fault.why {
                _ if self.is_node && self.own.is_some() => !is_own,
                FaultCause::NoCarrier => has_another,
                FaultCause::Down | FaultCause::Gone => has_another && !is_own,
                // Routers go on sending to such an interface.
                _ => false,
            };
            let severity = if is_redundant { Severity::Warning } else { Severity::NotReady };
            let about = (Code::InterfaceUnavailable, Subject::interface(interface));
            let condition =
                condition!(about, severity, "interface unavailable", fault.to_string(), %interface);
            conditions.push(logging_recovery(condition, interface.clone()));
            if !is_redundant {
                unavailable
                    .insert(interface.clone(), self.unavailable.get(interface).copied().unwrap_or(now));
            }
        }
        let partitioned = self.unavailable.iter().filter(|(_, since)| now - **since >= PARTITION_AFTER);
        self.rejoining.extend(partitioned.map(|(interface, _)| (interface.clone(), now)));
        let is_faulty = |interface: &String| faults.iter().any(|fault| fault.interface == *interface);
        self.rejoining.retain(|interface, since| !is_faulty(interface) && now - *since < REJOIN_DELAY);
        self.unavailable = unavailable;
        for interface in self.rejoining.keys() {
            let detail = format!(
                "this member takes no traffic until it has rejoined the cluster, because interface {interface} was unavailable"
            );
            let about = (Code::InterfaceUnavailable, Subject::interface(interface));
            let condition =
                condition!(about, Severity::NotReady, "rejoining after interface outage", detail, %interface);
            conditions.push(logging_recovery(condition, interface.clone()));
        }
        conditions
    }
}

fn logging_recovery(condition: Condition, interface: String) -> Condition {
    condition.logging_at_end(move || tracing::info!(%interface, "interface recovered"))
}

fn slow(SlowInterface { interface, why }: SlowInterface) -> Condition {
    let about = (Code::SlowForwarding, Subject::interface(&interface));
    condition!(about, Severity::Warning, "slow forwarding on interface", why, %interface)
}

fn address_missing(address: IpAddr) -> Condition {
    let detail = format!(
        "member.address {address} is currently not assigned to this host, so other members cannot reach this member"
    );
    condition!(Code::MemberAddressMissing, Severity::NotReady, "member address missing", detail, %address)
}

fn interface_with(netlink: &mut Netlink, address: IpAddr) -> Option<String> {
    let own = netlink.addresses().ok()?.into_iter().find(|own| own.address == address)?;
    Some(netlink.link_by_index(own.index).ok()?.name)
}

/// Returns true if the address is local to this host, either on an interface or through a local route.
fn has_address(netlink: &mut Netlink, address: IpAddr) -> bool {
    match netlink.lookup(&Lookup::to(address)) {
        Ok(hop) => hop.kind == RouteKind::Local,
        Err(error) => !error.is_unreachable(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fault(interface: &str, why: FaultCause) -> InterfaceFault {
        InterfaceFault { interface: interface.to_owned(), why }
    }

    fn severities(conditions: &[Condition]) -> Vec<Severity> {
        conditions.iter().map(|condition| condition.severity).collect()
    }

    #[test]
    fn uplink_that_is_shut_or_removed_is_a_warning_while_another_works() {
        for (why, expected) in [
            (FaultCause::Down, Severity::Warning),
            (FaultCause::Gone, Severity::Warning),
            (FaultCause::Unusable("its MTU is 576".to_owned()), Severity::NotReady),
        ] {
            assert_eq!(
                severities(&Outages::default().update(Instant::now(), &[fault("up1", why)], 2)),
                [expected]
            );
        }
    }

    #[test]
    fn member_is_not_ready_while_the_interface_with_its_address_is_unavailable() {
        let mut outages = Outages { own: Some("eth0".to_owned()), ..Outages::default() };
        let start = Instant::now();
        for why in [FaultCause::Gone, FaultCause::Down, FaultCause::Unusable("its MTU is 576".to_owned())] {
            assert_eq!(severities(&outages.update(start, &[fault("eth0", why)], 2)), [Severity::NotReady]);
        }
        assert!(outages.update(start + PARTITION_AFTER / 2, &[], 2).is_empty());
    }

    #[test]
    fn partitioned_member_rejoins_before_it_is_ready() {
        let mut outages = Outages::default();
        let start = Instant::now();
        let mut update = |faults: &[InterfaceFault], ms: u64| {
            let conditions = outages.update(start + Duration::from_millis(ms), faults, 1);
            conditions.iter().filter(|one| one.severity == Severity::NotReady).count()
        };
        let cut = [fault("eth0", FaultCause::Down)];
        let ready = [
            update(&cut, 0),
            update(&cut, 3_000),
            update(&[], 3_100),
            update(&[], 5_000),
            update(&[], 5_100),
        ];
        assert_eq!(ready, [1, 1, 1, 1, 0]);
        // A later, short outage causes no delay.
        assert_eq!([update(&cut, 9_000), update(&[], 9_100)], [1, 0]);
    }

    #[test]
    fn lost_carrier_is_a_warning_unless_all_links_are_down() {
        let both = [fault("eth0", FaultCause::NoCarrier), fault("eth1", FaultCause::NoCarrier)];
        let found = |faults| severities(&Outages::default().update(Instant::now(), faults, 2));
        assert_eq!(found(&both[1..]), [Severity::Warning]);
        assert_eq!(found(&both), [Severity::NotReady; 2]);
    }

    #[test]
    fn node_needs_only_the_interface_with_its_address() {
        let mut outages = Outages { own: Some("eth0".to_owned()), is_node: true, ..Outages::default() };
        for (fault, expected) in [
            (fault("eth1", FaultCause::Gone), Severity::Warning),
            (fault("eth0", FaultCause::NoCarrier), Severity::NotReady),
        ] {
            assert_eq!(severities(&outages.update(Instant::now(), &[fault], 2)), [expected]);
        }
    }

    #[test]
    fn address_of_another_host_is_not_local() {
        let mut netlink = Netlink::open().unwrap();
        assert!(has_address(&mut netlink, "127.0.0.1".parse().unwrap()));
        assert!(!has_address(&mut netlink, "192.0.2.77".parse().unwrap()));
    }
}
