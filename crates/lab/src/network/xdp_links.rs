//! Makes a veth pair carry packets as a wire does, which native XDP needs. On any other veth, a member uses the tc hook.

use std::os::fd::OwnedFd;

use anyhow::{Context as _, Result};
use phalanx_linux::prepare_xdp_peer;

use super::{CLIENT_INTERFACE, INTERFACE, World, client_lan};
use crate::netns::Netns;

impl World {
    /// Prepares one member's links, in a network whose other links keep their offloads.
    pub fn prepare_for_xdp(&mut self, number: u32) -> Result<()> {
        let host = &self.members[number as usize - 1];
        let router = host.site.checked_sub(1).map_or(&self.router, |other| &self.other_sites[other].router);
        let pass = prepare_port(router, host.netns.name(), host.port)?;
        prepare_member(&host.netns, INTERFACE)?;
        self.passes.extend(pass);
        if let Some(port) = host.client_port {
            self.passes.extend(prepare_port(router, &client_lan::port_name(host), port)?);
            prepare_member(&host.netns, CLIENT_INTERFACE)?;
        }
        Ok(())
    }
}

/// Prepares the router's end. It accepts the frames that XDP sends for as long as the result is open.
pub(super) fn prepare_port(router: &Netns, name: &str, index: u32) -> Result<Option<OwnedFd>> {
    router.enter(|| prepare_xdp_peer(name))?.context("cannot prepare the router's interfaces for XDP")?;
    #[cfg(feature = "xdp")]
    return router
        .enter(|| phalanx_forwarder_xdp::attach_pass(index))?
        .map(Some)
        .context("cannot attach an XDP program to the router's interfaces");
    #[cfg(not(feature = "xdp"))]
    {
        let _ = index;
        Ok(None)
    }
}

/// Prepares the member's end, from whose offloads the member infers those of the router's.
pub(super) fn prepare_member(member: &Netns, interface: &str) -> Result<()> {
    member.enter(|| prepare_xdp_peer(interface))?.context("cannot prepare a member's interface for XDP")
}
