//! What is particular to the tc hook and to `kind = "auto"`. Its decisions are those of XDP, whose tests cover them.

mod choice;
mod offloads;

use phalanx_forwarder::ForwarderKind;
use phalanx_integration::{Site, hosts};
use phalanx_lab::network::{World, WorldOptions};

/// Builds a site of tc members whose hosts have the kernel's default settings.
fn untuned(options: WorldOptions) -> Site {
    let world =
        World::build(WorldOptions { client_offloads: true, xdp: false, ..options }).expect("a network");
    Site::builder(options.members).ipv6(options.ipv6).forwarder(ForwarderKind::Tc).pinned().build_on(world)
}

/// Writes a member's file with another `forwarder.kind`.
fn configure_kind(site: &Site, id: u32, kind: &str, services: &str) {
    site.configure_with(id, services, |text| text.replace("kind = \"tc\"", &format!("kind = {kind:?}")));
}

/// Builds such a site with two backends.
fn untuned_with(members: u32) -> Site {
    untuned(hosts(members, 2))
}
