//! Tests of the cost of an idle member, and of one with thousands of services.

use std::collections::HashSet;

use phalanx_forwarder::WakeOn;

use super::*;
use crate::control::flush_pacing::{IDLE_POLL_INTERVAL, Sleep, URGENT_POLL_INTERVAL};

#[test]
fn poll_interval_is_short_only_during_flow_activity() {
    let mut cluster = Cluster::new(&[1, 2]);
    let usable = [vec![RankedBackend { id: backend(), weight: 1 }]];
    let now = cluster.now;
    cluster.members.get_mut(&1).expect("the member exists").0.set_usable(now, &usable);
    cluster.see(&[1, 2], &[], 1, None);
    cluster.pass(LINGER + 20 * TICK);
    let sleep = |cluster: &Cluster| cluster.members[&1].0.sleep();
    let idle = Sleep { interval: IDLE_POLL_INTERVAL, wake_on: Some(WakeOn::AnyEvent) };
    assert_eq!(sleep(&cluster), idle);
    cluster.forwarder(1).renew_lease(Duration::from_secs(60));
    let syn = (0..FLOWS).find(|n| cluster.holders(*n)[0] == 1).expect("a flow that this member owns");
    for flags in ["S", "A"] {
        let line = format!("ip4 198.51.100.7>192.0.2.1 tcp {}>80 {flags}", 1024 + syn);
        assert_eq!(sleep(&cluster), idle, "a SYN alone does not cause busy polling");
        cluster.forwarder(1).inject(&frame(&line), Link::Ethernet, 1);
        cluster.pass(TICK);
    }
    assert_eq!(sleep(&cluster), Sleep { interval: URGENT_POLL_INTERVAL, wake_on: None });
    cluster.pass(2 * TICK);
    assert_eq!(sleep(&cluster), idle);
}

#[test]
fn gossiped_counts_install_no_plan() {
    let mut cluster = Cluster::new(&[1, 2]);
    cluster.see(&[1, 2], &[], 1, None);
    let mut installs_after = |change: &dyn Fn(&mut Metadata)| {
        let control = &mut cluster.members.get_mut(&1).expect("the member exists").0;
        let mut view = View::clone(control.view());
        view.members[1].serial += 1;
        change(Arc::make_mut(&mut view.members[1].metadata));
        control.handle_view(cluster.now, Arc::new(view));
        std::iter::from_fn(|| control.poll_event()).any(|event| matches!(event, Event::Installed(_)))
    };
    assert!(!installs_after(&|metadata| metadata.flows = 7));
    assert!(installs_after(&|metadata| metadata.weight += 1));
}

#[test]
fn ten_thousand_services_change_their_backends_at_once() {
    let mut cluster = Cluster::new(&[1, 2]);
    cluster.see(&[1, 2], &[], 1, None);
    let now = cluster.now;
    let backends = |n: u32| {
        let of = |m: u32| BackendId::new([10, 1 + m as u8, (n >> 8) as u8, n as u8].into(), Method::IpIp, 0);
        vec![of(1), of(2), of(3)]
    };
    let services: Vec<Service> = (0..10_000_u32)
        .map(|n| Service {
            settings: ServiceSettings {
                address: [198, 18, (n >> 8) as u8, n as u8].into(),
                ..service().settings
            },
            backends: backends(n),
            ..service()
        })
        .collect();
    let control = &mut cluster.members.get_mut(&1).expect("the member exists").0;
    control.set_services(&services);
    let ranked = |count: usize| -> Vec<Vec<RankedBackend>> {
        let ranked = |id: &BackendId| RankedBackend { id: *id, weight: 1 };
        services.iter().map(|service| service.backends.iter().take(count).map(ranked).collect()).collect()
    };
    control.set_usable(now, &ranked(3));
    control.set_usable(now, &ranked(2));
    let plan = control.planner().plan();
    assert_eq!((plan.services.len(), plan.backends.len()), (10_000, 30_001));
    let used: HashSet<_> = plan.services.iter().flat_map(|service| service.slots.backends()).collect();
    assert_eq!(used.len(), 20_000);
    for n in [0, 9_999] {
        let client = (IpAddr::from([198, 51, 100, 7]), 1024);
        let key = FlowKey::new(phalanx_flow::key::TCP, client, (services[n].address, 80))
            .expect("same address family");
        let (service, backend) = control.planner().hashed_backend(&key).expect("a service");
        assert!(service == n && services[n].backends[..2].contains(&backend.expect("a backend")));
    }
}
