//! Runs `phalanx decap` on every backend if the forwarding method is a tunnel.

use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use phalanx_flow::Method;

use super::{GUE_PORT, Lab, TICK};

/// The time limit for a decapsulator to create its device.
const DECAP_TIMEOUT: Duration = Duration::from_secs(5);
/// The name of the network device that `phalanx decap` creates.
const DECAP_DEVICE: &str = "phx-decap";

/// A backend's `phalanx decap`, killed when dropped.
#[derive(Debug)]
pub(super) struct Decapsulator {
    pub(super) backend: u32,
    pub(super) child: Child,
}

impl Drop for Decapsulator {
    fn drop(&mut self) {
        // Killing fails only if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Lab {
    pub(super) fn start_decapsulators(&mut self) -> Result<()> {
        if self.options.direct || !self.options.methods().any(Method::is_tunnel) {
            return Ok(());
        }
        for host in &self.world.backends {
            let mut command = Command::new(&self.program);
            command.args(["decap", "--device", DECAP_DEVICE, "--gue-port", &GUE_PORT.to_string()]);
            command.stdin(Stdio::null()).stdout(Stdio::null());
            let child = host.netns.spawn(&mut command)?;
            self.decapsulators.push(Decapsulator { backend: host.number, child });
        }
        for (host, process) in self.world.backends.iter().zip(&mut self.decapsulators) {
            let mut netlink = host.netns.netlink()?;
            let start = Instant::now();
            while !netlink.link(DECAP_DEVICE).is_ok_and(|link| link.up) {
                if let Some(status) = process.child.try_wait()? {
                    bail!("the decapsulator of backend {} exited with {status}", host.number);
                }
                if start.elapsed() > DECAP_TIMEOUT {
                    bail!("the decapsulator of backend {} did not create its device", host.number);
                }
                sleep(TICK);
            }
        }
        Ok(())
    }
}
