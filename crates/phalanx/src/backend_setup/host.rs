//! Reads and changes the network configuration of the current network namespace, with the same `ip` commands as the script.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs};

use anyhow::{Context as _, Result, bail, ensure};
use phalanx_host::PLACEHOLDER_ADDRESS;
use rustix::thread::{CapabilitySet, capabilities};
use serde::Deserialize;

use super::steps::{Action, LABEL, Step, Sysctl, Tunnel, gue_listing};

/// Searched after `PATH`, which often lacks them for users other than root.
const SYSTEM_DIRECTORIES: [&str; 2] = ["/usr/sbin", "/sbin"];

/// A snapshot of devices, addresses and GUE ports. Sysctls are read on demand.
#[derive(Debug)]
pub(super) struct Host {
    devices: Vec<Device>,
    /// The lines of `ip fou show`, or `None` if the `fou` module is not loaded.
    fou_ports: Option<Vec<String>>,
}

/// A device in the output of `ip -json -details address show`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Device {
    ifname: String,
    flags: Vec<String>,
    link_type: String,
    linkinfo: serde_json::Value,
    addr_info: Vec<Address>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Address {
    local: Option<IpAddr>,
    label: String,
    nodad: bool,
    deprecated: bool,
}

impl Host {
    pub(super) fn read() -> Result<Self> {
        let json = ip("-json -details address show")?;
        let devices =
            serde_json::from_str(&json).context("cannot parse the JSON output of `ip address show`")?;
        // Asking for the ports may load the module, which `--check` must not do.
        let may_ask = is_loaded("fou") || !is_loadable("fou");
        let listing = may_ask.then(|| ip("fou show").ok()).flatten();
        let fou_ports = listing.map(|text| text.lines().map(|line| line.trim().to_owned()).collect());
        Ok(Self { devices, fou_ports })
    }

    /// Returns true if a module's feature is available, whether loaded or built in.
    pub(super) fn has_module(&self, module: &str) -> bool {
        match Tunnel::ALL.into_iter().find(|tunnel| tunnel.module() == module) {
            Some(tunnel) => self.device(tunnel.device()).is_some(),
            None => self.fou_ports.is_some(),
        }
    }

    pub(super) fn is_done(&self, step: &Step) -> bool {
        let has = |device, address| self.device(device).is_some_and(|device| device.has(address));
        match *step {
            Step::Sysctl(sysctl) => self.value(step).is_some_and(|value| sysctl.values().contains(&&*value)),
            Step::Ip6tnlModeAny => self.value(step).is_some_and(|mode| mode == "any"),
            Step::Placeholder(tunnel) => has(tunnel.device(), PLACEHOLDER_ADDRESS.into()),
            Step::Up(tunnel) => self.device(tunnel.device()).is_some_and(|device| device.has_flag("UP")),
            Step::GuePort { ipv6, port } => {
                self.fou_ports.as_ref().is_some_and(|ports| ports.contains(&gue_listing(ipv6, port)))
            }
            Step::Vip(vip) => has("lo", vip),
        }
    }

    /// The host's current value of the setting that `step` replaces, if it replaces one.
    pub(super) fn value(&self, step: &Step) -> Option<String> {
        match *step {
            Step::Sysctl(sysctl) => Some(fs::read_to_string(sysctl_path(sysctl)).ok()?.trim().to_owned()),
            Step::Ip6tnlModeAny => {
                let mode = &self.device(Tunnel::Ip6tnl0.device())?.linkinfo["info_data"]["proto"];
                Some(mode.as_str()?.trim().to_owned())
            }
            _ => None,
        }
    }

    /// Describes the conflict if an interface that answers ARP and neighbour solicitations has the VIP.
    pub(super) fn conflict(&self, vip: IpAddr) -> Option<String> {
        let answers = |device: &&Device| device.link_type == "ether" && !device.has_flag("NOARP");
        let name = &self.devices.iter().filter(answers).find(|device| device.has(vip))?.ifname;
        Some(format!(
            "conflict: {vip} is an address of {name}, so this server would attract its traffic: remove it there, or correct --vip"
        ))
    }

    /// The addresses on `lo` that could be VIPs.
    pub(super) fn loopback_addresses(&self) -> BTreeSet<IpAddr> {
        let addresses = self.device("lo").into_iter().flat_map(|device| &device.addr_info);
        addresses.filter_map(|address| address.local).filter(|address| !address.is_loopback()).collect()
    }

    /// Returns true if `vip` is on `lo` with the attributes that the printed script gives it.
    pub(super) fn has_scripted_vip(&self, vip: IpAddr) -> bool {
        let mut addresses = self.device("lo").into_iter().flat_map(|device| &device.addr_info);
        addresses.any(|address| {
            address.local == Some(vip) && (address.label == LABEL || address.nodad && address.deprecated)
        })
    }

    fn device(&self, name: &str) -> Option<&Device> {
        self.devices.iter().find(|device| device.ifname == name)
    }
}

impl Device {
    fn has(&self, address: IpAddr) -> bool {
        self.addr_info.iter().any(|own| own.local == Some(address))
    }

    fn has_flag(&self, flag: &str) -> bool {
        self.flags.iter().any(|own| own == flag)
    }
}

pub(super) fn require_net_admin() -> Result<()> {
    let sets = capabilities(None).context("cannot read this process's capabilities")?;
    ensure!(
        sets.effective.contains(CapabilitySet::NET_ADMIN),
        "permission denied: run as root; --print and --check need no privileges"
    );
    Ok(())
}

/// Loads `modules`, and returns the host with the devices that they create.
pub(super) fn load_modules(modules: &[&str]) -> Result<Host> {
    for module in modules {
        let hint = match *module {
            "ip6_tunnel" => "--outer ipv4 and `phalanx decap` do not need it",
            _ => "`phalanx decap` does not need it",
        };
        if let Err(error) = run("modprobe", "kmod", module) {
            bail!("cannot load the kernel module {module}: {error:#} ({hint})");
        }
    }
    // udev applies the distribution's sysctls to new devices, and would overwrite ours. Without udev there is nothing to wait for.
    if Path::new("/run/udev").is_dir() {
        let _ = run("udevadm", "udev", "settle");
    }
    let host = Host::read()?;
    if let Some(module) = modules.iter().find(|module| !host.has_module(module)) {
        bail!(
            "the kernel module {module} is loaded, but unusable here: tunnel devices need \
             net.core.fb_tunnels_only_for_init_net = 0 and must keep their default names"
        );
    }
    Ok(host)
}

pub(super) fn execute(action: &Action) -> Result<()> {
    match action {
        Action::Ip(arguments) => ip(arguments).map(drop),
        Action::Sysctl(sysctl, value) => {
            fs::write(sysctl_path(*sysctl), value).with_context(|| format!("`{action}` failed"))
        }
    }
}

fn sysctl_path(sysctl: Sysctl) -> PathBuf {
    Path::new("/proc/sys").join(sysctl.name().replace('.', "/"))
}

fn is_loaded(module: &str) -> bool {
    Path::new("/sys/module").join(module).exists()
}

fn is_loadable(module: &str) -> bool {
    let list = fs::read_to_string(format!("/lib/modules/{}/modules.dep", phalanx_linux::kernel_release()));
    list.is_ok_and(|list| list.contains(&format!("/{module}.ko")))
}

fn ip(arguments: &str) -> Result<String> {
    run("ip", "iproute2", arguments)
}

/// Runs a tool from `package` with space-separated arguments, and returns its standard output.
fn run(tool: &str, package: &str, arguments: &str) -> Result<String> {
    let path = env::var_os("PATH").unwrap_or_default();
    let directories = env::split_paths(&path).chain(SYSTEM_DIRECTORIES.map(PathBuf::from));
    let program = directories
        .map(|directory| directory.join(tool))
        .find(|program| program.is_absolute() && program.is_file())
        .with_context(|| format!("`{tool}` was not found: install the package {package}"))?;
    let output = Command::new(&program)
        .args(arguments.split(' '))
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("cannot run {}", program.display()))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "`{tool} {arguments}` failed: {}", stderr.trim().trim_end_matches('.'));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
