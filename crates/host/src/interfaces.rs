//! Monitors the forwarder's interfaces and `member.address`. `/healthz` returns 503 while one of them is unavailable.
//!
//! This runs on a dedicated thread because the forwarder binds to interfaces synchronously. It subscribes only to link
//! and address events, so frequent route and neighbour changes do not wake it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use phalanx_config::Config;
use phalanx_forwarder::{FaultCause, Forwarder, InterfaceFault, SlowInterface};
use phalanx_netlink::{Lookup, Monitor, Netlink, RouteKind, Waker};

use phalanx_status::{Code, Notices, Severity, Subject, notice};

/// The polling interval when no event arrives. Offload settings change without a notification.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The polling interval while there is a problem, and the delay after a netlink error.
const RETRY: Duration = Duration::from_secs(1);

/// After this long without an interface, the member counts as partitioned: the others have failed over.
const PARTITION_AFTER: Duration = Duration::from_secs(1);
/// How long a partitioned member stays not ready after its interface returns. Otherwise routers could send it packets
/// before it has rejoined, and it would guess the backends of existing connections.
const REJOIN_DELAY: Duration = Duration::from_secs(2);

/// The topic of the operator warning about `member.address`.
const ADDRESS_TOPIC: &str = "member.address";

/// Owns the thread that monitors the forwarder's interfaces.
pub struct InterfaceDriver {
    stop: Arc<AtomicBool>,
    waker: Waker,
    thread: Option<JoinHandle<()>>,
}

impl InterfaceDriver {
    /// Starts monitoring the forwarder's interfaces and the member's address.
    pub fn start(forwarder: Arc<dyn Forwarder>, config: &Config, notices: Notices) -> anyhow::Result<Self> {
        let (interfaces, address) = (config.forwarder.interfaces.len(), config.member.address);
        let mut monitor = Monitor::open_for_links().context("cannot subscribe to interface events")?;
        let mut netlink = Netlink::open().context("cannot open a netlink socket for interfaces")?;
        let waker = monitor.waker();
        let essential = config.node_name().and_then(|_| interface_with(&mut netlink, address));
        let essential = essential.filter(|name| config.forwarder.interfaces.contains(name));
        let stop = Arc::<AtomicBool>::default();
        let thread = std::thread::Builder::new().name("interfaces".to_owned()).spawn({
            let stop = Arc::clone(&stop);
            move || {
                let mut reported = InterfaceNotices { essential, ..InterfaceNotices::default() };
                while !stop.load(Ordering::Relaxed) {
                    let faults = forwarder.follow_interfaces();
                    let is_local = has_address(&mut netlink, address);
                    reported.update(
                        &notices,
                        &faults,
                        &forwarder.slow_interfaces(),
                        interfaces,
                        Instant::now(),
                    );
                    report_address(&notices, address, is_local);
                    let is_healthy = faults.is_empty() && reported.rejoining.is_empty() && is_local;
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

/// The operator warnings about interfaces that are currently active.
#[derive(Default)]
struct InterfaceNotices {
    /// On a Kubernetes node, the interface with the member's address. The others may have been chosen by default, so
    /// the member stays ready without them.
    essential: Option<String>,
    /// The interfaces that have a notice about a fault, or about rejoining after one.
    faulty: BTreeSet<String>,
    /// The interfaces that have an active operator warning about slow forwarding.
    slow: BTreeSet<String>,
    /// Unavailable interfaces, and since when.
    unavailable: BTreeMap<String, Instant>,
    /// Interfaces that returned within the last [`REJOIN_DELAY`], and when.
    rejoining: BTreeMap<String, Instant>,
}

impl InterfaceNotices {
    /// Sets notices for interfaces that receive nothing or are slow, and clears those that no longer apply.
    fn update(
        &mut self,
        notices: &Notices,
        faults: &[InterfaceFault],
        slow: &[SlowInterface],
        interfaces: usize,
        now: Instant,
    ) {
        let mut faulty = BTreeSet::new();
        let mut unavailable = BTreeMap::new();
        for fault in faults {
            let interface = &fault.interface;
            let is_redundant = match &self.essential {
                Some(essential) => essential != interface,
                // A link without carrier is only a warning while another interface works.
                None => fault.why == FaultCause::NoCarrier && faults.len() < interfaces,
            };
            let severity = if is_redundant { Severity::Warning } else { Severity::NotReady };
            let detail = fault.to_string();
            notice!(notices, &fault_topic(interface), (Code::InterfaceUnavailable, Subject::interface(interface)), severity, "interface unavailable", &detail, %interface);
            if !is_redundant {
                unavailable
                    .insert(interface.clone(), self.unavailable.get(interface).copied().unwrap_or(now));
            }
            faulty.insert(interface.clone());
        }
        let partitioned = self.unavailable.iter().filter(|(_, since)| now - **since >= PARTITION_AFTER);
        self.rejoining.extend(partitioned.map(|(interface, _)| (interface.clone(), now)));
        self.rejoining.retain(|interface, since| !faulty.contains(interface) && now - *since < REJOIN_DELAY);
        self.unavailable = unavailable;
        for interface in self.rejoining.keys() {
            let detail =
                format!("interface {interface} is available again; this member is rejoining the cluster");
            let topic = fault_topic(interface);
            notice!(notices, &topic, (Code::InterfaceUnavailable, Subject::interface(interface)), Severity::NotReady, "rejoining after interface outage", &detail, %interface);
            faulty.insert(interface.clone());
        }
        for interface in self.faulty.difference(&faulty) {
            if notices.resolve(&fault_topic(interface), &format!("interface {interface} recovered")) {
                tracing::info!(%interface, "interface recovered");
            }
        }
        self.faulty = faulty;

        for SlowInterface { interface, why } in slow {
            let topic = speed_topic(interface);
            notice!(notices, &topic, (Code::SlowForwarding, Subject::interface(interface)), Severity::Warning, "slow forwarding on interface", why, %interface);
        }
        let slow: BTreeSet<String> = slow.iter().map(|slow| slow.interface.clone()).collect();
        for interface in self.slow.difference(&slow) {
            notices.clear(&speed_topic(interface));
        }
        self.slow = slow;
    }
}

fn fault_topic(interface: &str) -> String {
    format!("interface {interface}")
}

fn speed_topic(interface: &str) -> String {
    format!("speed of {interface}")
}

fn report_address(notices: &Notices, address: IpAddr, is_local: bool) {
    if is_local {
        notices.clear(ADDRESS_TOPIC);
    } else {
        let detail = format!(
            "member.address {address} is currently not assigned to this host, so other members cannot reach this member"
        );
        notice!(notices, ADDRESS_TOPIC, Code::MemberAddressMissing, Severity::NotReady, "member address missing", &detail, %address);
    }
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

    #[test]
    fn member_is_not_ready_while_an_interface_is_unavailable() {
        let (notices, mut reported, start) =
            (Notices::default(), InterfaceNotices::default(), Instant::now());
        for why in [FaultCause::Gone, FaultCause::Down, FaultCause::Unusable("its MTU is 576".to_owned())] {
            reported.update(&notices, &[fault("eth0", why)], &[], 2, start);
            assert_eq!(notices.of(Severity::NotReady).len(), 1);
        }
        reported.update(&notices, &[], &[], 2, start + PARTITION_AFTER / 2);
        assert_eq!(notices.of(Severity::NotReady), [""; 0]);
    }

    #[test]
    fn partitioned_member_rejoins_before_it_is_ready() {
        let (notices, mut reported, start) =
            (Notices::default(), InterfaceNotices::default(), Instant::now());
        let mut update = |faults: &[InterfaceFault], ms: u64| {
            reported.update(&notices, faults, &[], 1, start + Duration::from_millis(ms));
            notices.of(Severity::NotReady).len()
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
        let (notices, mut reported, now) = (Notices::default(), InterfaceNotices::default(), Instant::now());
        reported.update(&notices, &[fault("eth1", FaultCause::NoCarrier)], &[], 2, now);
        assert_eq!((notices.of(Severity::NotReady).len(), notices.of(Severity::Warning).len()), (0, 1));
        let both = [fault("eth0", FaultCause::NoCarrier), fault("eth1", FaultCause::NoCarrier)];
        reported.update(&notices, &both, &[], 2, now);
        assert_eq!((notices.of(Severity::NotReady).len(), notices.of(Severity::Warning).len()), (2, 0));
    }

    #[test]
    fn node_needs_only_the_interface_with_its_address() {
        let mut reported =
            InterfaceNotices { essential: Some("eth0".to_owned()), ..InterfaceNotices::default() };
        for (fault, expected) in
            [(fault("eth1", FaultCause::Gone), 0), (fault("eth0", FaultCause::NoCarrier), 1)]
        {
            let notices = Notices::default();
            reported.update(&notices, &[fault], &[], 2, Instant::now());
            assert_eq!(notices.of(Severity::NotReady).len(), expected);
        }
    }

    #[test]
    fn slow_interface_is_a_warning_until_it_recovers() {
        let (notices, mut reported, now) = (Notices::default(), InterfaceNotices::default(), Instant::now());
        let slow = SlowInterface { interface: "br0".to_owned(), why: "XDP cannot send on br0".to_owned() };
        reported.update(&notices, &[], &[slow], 1, now);
        assert_eq!((notices.of(Severity::NotReady).len(), notices.of(Severity::Warning).len()), (0, 1));
        reported.update(&notices, &[], &[], 1, now);
        assert_eq!(notices.of(Severity::Warning), [""; 0]);
    }

    #[test]
    fn member_is_not_ready_without_its_address() {
        let notices = Notices::default();
        let mut netlink = Netlink::open().unwrap();
        let (own, foreign) = ("127.0.0.1".parse().unwrap(), "192.0.2.77".parse().unwrap());
        assert!(has_address(&mut netlink, own));
        assert!(!has_address(&mut netlink, foreign));
        report_address(&notices, foreign, false);
        assert_eq!(notices.of(Severity::NotReady).len(), 1);
        report_address(&notices, foreign, true);
        assert_eq!(notices.of(Severity::NotReady), [""; 0]);
    }
}
