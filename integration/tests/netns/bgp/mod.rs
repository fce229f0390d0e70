//! The built-in BGP speaker against real routers. Needs Debian's packages bird2, frr and gobgpd.

mod failures;
mod interoperability;
mod peers;
mod router_settings;
mod site_drain;
mod site_faults;
mod two_routers;

use std::net::{IpAddr, Ipv4Addr};

use phalanx_integration::bgp_router::{BgpRouter, Learned};
use phalanx_integration::{Site, until};
use serde_json::Value;

/// The VIP of the service `web`.
const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

/// The shortest `[bgp]` section. Further lines belong to the peer.
const GATEWAY: &str = "\n[bgp]\nasn = 65001\n[[bgp.peer]]\naddress = \"gateway\"\nasn = 65000\n";

/// Builds a site whose members do not run yet.
fn site(members: u32) -> Site {
    Site::builder(members).backends(1).build()
}

/// Renders a service on another VIP. `lines` follow its required fields.
fn service_at(vip: IpAddr, lines: &str) -> String {
    format!(
        "\n[[service]]\nname = \"other\"\naddress = \"{vip}\"\nport = 80\nmethod = \"ipip\"\n{lines}\n[[service.backend]]\naddress = \"10.0.1.101\"\n"
    )
}

/// Waits until the router has a route to `vip`, and returns it.
fn learned(router: &BgpRouter, vip: IpAddr) -> Learned {
    let mut route = None;
    until(&format!("the router learns {vip}"), || {
        route = router.route(vip);
        route.is_some()
    });
    route.expect("a route")
}

fn until_withdrawn(router: &BgpRouter, vip: IpAddr) {
    until(&format!("{vip} is withdrawn"), || router.route(vip).is_none());
}

/// Returns the IPv4 address of the client's host, which is two hops from the members.
fn client_address(site: &Site) -> IpAddr {
    let addresses = site.client().netlink().expect("netlink").addresses().expect("addresses");
    addresses
        .iter()
        .map(|one| one.address)
        .find(|one| one.is_ipv4() && !one.is_loopback())
        .expect("an address")
}

/// Returns the first block of code in this language after `heading`, on a page of the manual's part on set-up.
fn recipe(page: &str, heading: &str, language: &str) -> String {
    let text = std::fs::read_to_string(format!("{}/../docs/set-up/{page}", env!("CARGO_MANIFEST_DIR")))
        .expect("the page");
    let (_, section) = text.split_once(heading).expect("the heading");
    let (_, block) = section.split_once(&format!("```{language}\n")).expect("a block");
    block.split_once("```").expect("its end").0.to_owned()
}

/// Returns the status of a member's first peering.
fn peering(site: &Site, id: u32) -> Value {
    site.ask(id, "/v1/status")["peerings"][0].clone()
}

/// Returns the problem with this code, as member 1 lists it.
fn problem(site: &Site, code: &str) -> Option<Value> {
    site.ask(1, "/v1/problems")["problems"]
        .as_array()?
        .iter()
        .find(|problem| problem["code"] == code)
        .cloned()
}

fn until_problem(site: &Site, code: &str, words: &str) {
    until(&format!("{code} says {words:?}"), || {
        problem(site, code).is_some_and(|found| found["detail"].to_string().contains(words))
    });
}
