//! What a member costs that has nothing to do, and one that has thousands of services.

use std::collections::HashSet;

use super::*;
use crate::control::{BUSY_REST, IDLE_REST};

#[test]
fn a_member_is_asked_for_due_work_often_while_flows_come_and_seldom_else() {
    let mut site = Site::new(&[1, 2]);
    let usable = [vec![RankedBackend { id: backend(), weight: 1 }]];
    let now = site.now;
    site.members.get_mut(&1).expect("there").0.set_usable(now, &usable);
    site.see(&[1, 2], &[], 1, None);
    site.pass(LINGER + 20 * TICK);
    let rest = |site: &Site| site.members[&1].0.rest();
    assert_eq!(rest(&site), IDLE_REST);
    site.forwarder(1).renew_lease(Duration::from_secs(60));
    let syn = (0..FLOWS).find(|n| site.holders(*n)[0] == 1).expect("a flow of its own");
    for flags in ["S", "A"] {
        let line = format!("ip4 198.51.100.7>192.0.2.1 tcp {}>80 {flags}", 1024 + syn);
        assert_eq!(rest(&site), IDLE_REST, "a SYN alone is no work");
        site.forwarder(1).inject(&frame(&line), Link::Ethernet, 1);
        site.pass(TICK);
    }
    assert_eq!(rest(&site), BUSY_REST);
    site.pass(2 * TICK);
    assert_eq!(rest(&site), IDLE_REST);
}

#[test]
fn ten_thousand_services_change_their_backends_at_once() {
    let mut site = Site::new(&[1, 2]);
    site.see(&[1, 2], &[], 1, None);
    let now = site.now;
    let backends = |n: u32| {
        let of = |m: u32| BackendId::new([10, 1 + m as u8, (n >> 8) as u8, n as u8].into(), Method::IpIp, 0);
        vec![of(1), of(2), of(3)]
    };
    let services: Vec<Service> = (0..10_000_u32)
        .map(|n| Service {
            address: [198, 18, (n >> 8) as u8, n as u8].into(),
            backends: backends(n),
            ..service()
        })
        .collect();
    let control = &mut site.members.get_mut(&1).expect("there").0;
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
        let key =
            FlowKey::new(phalanx_flow::key::TCP, client, (services[n].address, 80)).expect("one family");
        let (service, backend) = control.planner().consistent(&key).expect("a service");
        assert!(service == n && services[n].backends[..2].contains(&backend.expect("a backend")));
    }
}
