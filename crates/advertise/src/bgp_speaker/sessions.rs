//! Decides which sessions the configured peers stand for (sans-io). A `gateway` stands for one with each router.

use std::net::SocketAddr;

use super::default_routes::Gateways;
use super::peering::{Spec, Target};

/// One session that a configured peer has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Slot {
    pub(super) target: Target,
    pub(super) name: String,
}

/// Returns the sessions of `peer`. `running` has its current ones, each with whether it is established. `named` has the
/// routers that other peers name by their address.
pub(super) fn slots(
    peer: &Slot,
    port: u16,
    running: &[(Slot, bool)],
    gateways: Option<&Gateways>,
    named: &[SocketAddr],
) -> Vec<Slot> {
    let Target::Gateway { is_ipv6 } = peer.target else { return vec![peer.clone()] };
    let Some(gateways) = gateways else { return Vec::new() };
    let mut routers = gateways[usize::from(is_ipv6)].clone();
    routers.iter_mut().for_each(|router| router.set_port(port));
    // A working session outlasts a change of the default route.
    let stays = |(slot, is_established): &&(Slot, bool)| matches!(slot.target, Target::Address(router) if !named.contains(&router) && (*is_established || routers.contains(&router)));
    let mut slots: Vec<Slot> = running.iter().filter(stays).map(|(slot, _)| slot.clone()).collect();
    for router in routers.iter().filter(|router| !named.contains(router)) {
        let target = Target::Address(*router);
        if slots.iter().any(|slot| slot.target == target) {
            continue;
        }
        let names =
            [peer.name.clone(), format!("{} {}", peer.name, router.ip()), format!("{} {router}", peer.name)];
        let name = names.into_iter().find(|name| slots.iter().all(|slot| slot.name != *name));
        slots.extend(name.map(|name| Slot { target, name }));
    }
    if slots.is_empty() && routers.is_empty() {
        // Its task reports that there is no gateway.
        slots.push(peer.clone());
    }
    slots
}

impl Spec {
    pub(super) fn slot(&self) -> Slot {
        Slot { target: self.target.clone(), name: self.name.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateway_has_a_session_with_each_router_and_keeps_those_that_work() {
        let gateway = Slot { target: Target::Gateway { is_ipv6: false }, name: "gateway".to_owned() };
        let router = |last, port| SocketAddr::from(([10, 0, 0, last], port));
        let with =
            |last, name: &str| Slot { target: Target::Address(router(last, 179)), name: name.to_owned() };
        let first = with(1, "gateway");
        let second = with(2, "gateway 10.0.0.2");
        for (running, routers, named, expected) in [
            (vec![], vec![], vec![], vec![gateway.clone()]),
            (vec![(gateway.clone(), false)], vec![1, 2], vec![], vec![first.clone(), second.clone()]),
            (vec![(first.clone(), true)], vec![2], vec![], vec![first.clone(), second.clone()]),
            (vec![(first.clone(), false)], vec![2], vec![], vec![with(2, "gateway")]),
            (vec![(first, false), (second.clone(), true)], vec![2], vec![], vec![second]),
            (vec![], vec![1, 2], vec![router(1, 179)], vec![with(2, "gateway")]),
        ] {
            let gateways = [routers.iter().map(|last| router(*last, 0)).collect(), Vec::new()];
            assert_eq!(
                slots(&gateway, 179, &running, Some(&gateways), &named),
                expected,
                "{running:?} {routers:?}"
            );
        }
    }
}
