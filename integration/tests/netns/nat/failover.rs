//! Connections survive the loss of the member that holds the gateway, and the removal of their backend.
//!
//! The client can reach the backends' own addresses, so it resets any connection whose reply leaks untranslated.

use std::net::IpAddr;
use std::process::Command;
use std::thread;
use std::time::Duration;

use phalanx_integration::ip;
use phalanx_integration::network::{FAMILIES, Family};
use phalanx_integration::{program, stdout_of, until};

use super::echo::Connection;
use super::{MEMBERS, NatSite, other, web, web_backends, web_services};

/// The connections to each backend of each family. Both members own some.
const CONNECTIONS: usize = 6;

#[test]
fn connections_survive_the_gateway_and_their_backend() {
    let mut site = NatSite::new();
    site.start("", &web_services(0..3));
    let mut connections = Vec::new();
    for family in FAMILIES {
        site.split_directions(family);
        for backend in web_backends(family) {
            connections.extend(
                (0..CONNECTIONS).map(|_| Connection::open_to(&site.network.client, web(family), backend)),
            );
        }
    }
    let assert_alive =
        |what: &str| connections.iter().for_each(|connection| connection.assert_echoes(100, what));

    for id in MEMBERS {
        site.reload(id, "", &web_services(1..3));
    }
    assert_alive("a backend is removed");
    for family in FAMILIES {
        for _ in 0..20 {
            assert_ne!(Connection::open(&site.network.client, web(family)).backend, web_backends(family)[0]);
        }
    }

    for family in FAMILIES {
        site.until_settled();
        let holder = site.split_directions(family);
        // The previous holder may have announced last, before it learned of the election. The holder repeats its own.
        until("the backend uses the elected member", || site.network.gateway_member(family) == Some(holder));
        site.network.route_vips(other(holder));
        site.kill(holder);
        until("the gateways move", || {
            assert_alive("the gateway's member is killed");
            FAMILIES.iter().all(|family| site.network.gateway_member(*family) == Some(other(holder)))
        });
        assert_alive("the gateway has moved");

        // The new process can learn of the removed backend only from its peer.
        let host = &site.network.members[holder as usize - 1];
        stdout_of(host, Command::new(program()).args(["detach", "--config"]).arg(site.config_path(holder)));
        site.spawn(holder);
        until("the gateway returns", || site.network.gateway_member(family) == Some(holder));
        assert_alive("the gateway's member has joined again");
    }

    site.until_settled();
    let holder = site.split_directions(Family::V4);
    site.network.route_vip(Family::V6, other(holder));
    site.member_mut(holder).leave().unwrap();
    until("the member has left", || {
        assert_alive("the gateway's member leaves");
        site.has_left(holder)
    });
    assert_alive("the gateway's member has left");

    // A router may go on sending replies to the host of a member that has left.
    let route = |via: &dyn Fn(Family) -> IpAddr| {
        for family in FAMILIES {
            ip(&site.network.near, &format!("route replace default via {}", via(family)));
        }
    };
    route(&|family| family.address(2, 10 + holder as u8));
    thread::scope(|scope| {
        for connection in &connections {
            scope.spawn(|| connection.assert_echoes(100, "replies reach the member that has left"));
        }
        thread::sleep(Duration::from_millis(500));
        route(&Family::gateway);
    });
}
