//! `phalanx backend-setup`: configures a Linux server to accept traffic from members.
//!
//! One list of steps (`steps.rs`) drives all four modes. `--print` writes the list as a script, `--check` compares it with the host
//! (`host.rs`), and applying runs the missing steps. `undo_log.rs` records the values they replace, for `--undo`.

mod apply;
mod host;
mod steps;
mod undo_log;

use std::net::IpAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;

use self::host::Host;
use self::steps::{Method, Outer, Setup};
use crate::output::EXIT_USAGE;
use crate::output::{print, print_error};
use phalanx_config::GUE_PORT;

/// The arguments of `phalanx backend-setup`.
#[derive(Clone, Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("mode").args(["print", "check", "undo"]))]
pub struct BackendSetupArgs {
    /// The VIP of a service, IPv4 or IPv6. Repeat the option or use commas for several.
    #[arg(long = "vip", value_name = "ADDRESS", required = true, value_delimiter = ',', value_parser = vip)]
    vips: Vec<IpAddr>,
    /// The service's forwarding method.
    #[arg(long, value_enum)]
    method: Method,
    /// For ipip and gue: the family of this server's address in the members' configuration [default: both]
    #[arg(long, value_enum, value_name = "FAMILY")]
    outer: Option<Outer>,
    /// For gue: the service's gue_port [default: 6080]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    gue_port: Option<u16>,
    /// This server is also a member: accept its own health checks from the tunnel. A running member also sets this.
    #[arg(long)]
    member: bool,
    /// Print the steps as a shell script. Changes nothing and needs no root.
    #[arg(long)]
    print: bool,
    /// Report what is missing, with exit status 1 if anything is. Changes nothing and needs no root.
    #[arg(long)]
    check: bool,
    /// Remove these VIPs, and restore the settings that no other VIP needs.
    #[arg(long)]
    undo: bool,
    /// The directory in which previous values are recorded for --undo.
    #[arg(long, value_name = "DIR", default_value = "/run/phalanx-backend")]
    state_dir: PathBuf,
}

/// Runs `phalanx backend-setup`.
pub fn command(args: &BackendSetupArgs) -> ExitCode {
    run(args).unwrap_or_else(|error| {
        print_error(&format!("phalanx backend-setup: {error:#}"));
        ExitCode::from(EXIT_USAGE)
    })
}

fn run(args: &BackendSetupArgs) -> Result<ExitCode> {
    let setups = args.setups()?;
    if args.print {
        return Ok(print(&steps::script(&setups)));
    }
    if args.check {
        return check(&setups);
    }
    host::require_net_admin()?;
    if args.undo {
        // Without --gue-port, the VIP is removed for every port.
        let is_named = |setup: &Setup| {
            args.vips.contains(&setup.vip)
                && setup.method == args.method
                && args.gue_port.is_none_or(|port| port == setup.gue_port)
        };
        apply::undo(&args.state_dir, &args.vips, is_named)?;
    } else {
        apply::apply(&args.state_dir, &setups)?;
    }
    Ok(ExitCode::SUCCESS)
}

impl BackendSetupArgs {
    fn setups(&self) -> Result<Vec<Setup>> {
        let Self { method, outer, gue_port, member, .. } = *self;
        anyhow::ensure!(
            method != Method::Snat,
            "a backend of method snat needs no set-up, so nothing was changed"
        );
        anyhow::ensure!(
            method != Method::Nat,
            "a backend of method nat needs neither the VIP nor a tunnel, so nothing was changed; route its replies through \
             the service's gateway instead, for example with `ip route replace default via GATEWAY`"
        );
        anyhow::ensure!(gue_port.is_none() || method == Method::Gue, "--gue-port needs --method gue");
        anyhow::ensure!(outer.is_none() || method != Method::L2, "--outer needs --method ipip or gue");
        let (outer, gue_port) = (outer.unwrap_or(Outer::Both), gue_port.unwrap_or(GUE_PORT));
        Ok(self.vips.iter().map(|&vip| Setup { vip, method, outer, gue_port, member }).collect())
    }
}

fn check(setups: &[Setup]) -> Result<ExitCode> {
    let host = Host::read()?;
    let mut problems: Vec<String> = setups.iter().filter_map(|setup| host.conflict(setup.vip)).collect();
    for module in steps::modules(setups).into_iter().filter(|module| !host.has_module(module)) {
        problems.push(format!("missing: modprobe {module}"));
    }
    for step in steps::steps(setups).into_iter().filter(|step| !host.is_done(step)) {
        let current = host.value(&step).map(|value| format!(" (now {value})")).unwrap_or_default();
        problems.push(format!("missing: {}{current}", step.action()));
    }
    if problems.is_empty() {
        return Ok(print("OK: this server is set up as a backend\n"));
    }
    print(&(problems.join("\n") + "\n"));
    Ok(ExitCode::FAILURE)
}

/// Parses a unicast address that clients can reach.
fn vip(text: &str) -> Result<IpAddr, String> {
    let address: IpAddr = text
        .parse()
        .map_err(|_| "expected an address without prefix length or port, like 192.0.2.1 or 2001:db8::1")?;
    let address = address.to_canonical();
    let is_reserved = match address {
        IpAddr::V4(v4) => v4.is_broadcast(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    };
    if is_reserved || address.is_unspecified() || address.is_loopback() || address.is_multicast() {
        return Err("a VIP must be a routable unicast address".to_owned());
    }
    Ok(address)
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::cli::{Cli, Command};

    const MANUAL: &str = include_str!("../../../docs/set-up/backends.md");

    fn script(line: &str) -> Result<String> {
        match Cli::try_parse_from(line.split_whitespace())?.command {
            Command::BackendSetup(args) => Ok(steps::script(&args.setups()?)),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn scripts_in_the_manual_equal_the_printed_ones() {
        let blocks = MANUAL.split("```").filter_map(|block| block.strip_prefix("sh\n"));
        let scripts: Vec<&str> = blocks.filter(|block| block.starts_with("#!/bin/sh")).collect();
        assert!(!scripts.is_empty());
        for shown in scripts {
            // The second line of a script is the command that printed it.
            let command = shown.lines().nth(1).and_then(|line| line.strip_prefix("# ")).unwrap();
            assert_eq!(script(command).unwrap(), shown);
        }
    }

    #[test]
    fn commands_in_the_manual_are_valid() {
        let commands: Vec<&str> = MANUAL
            .lines()
            .filter_map(|line| line[line.find("phalanx backend-setup --vip")?..].split(['`', '#']).next())
            .collect();
        assert!(!commands.is_empty());
        for command in commands {
            script(command).unwrap_or_else(|error| panic!("{command}: {error}"));
        }
    }

    #[test]
    fn invalid_arguments_are_refused() {
        assert!(script("phalanx backend-setup --vip 192.0.2.1,2001:db8::1 --method l2").is_ok());
        for arguments in [
            "--method l2",
            "--vip 192.0.2.1",
            "--vip 192.0.2.1/32 --method l2",
            "--vip 127.0.0.1 --method l2",
            "--vip ::ffff:127.0.0.1 --method l2",
            "--vip fe80::1 --method l2",
            "--vip 224.0.0.1 --method l2",
            "--vip 192.0.2.1 --method nat",
            "--vip 192.0.2.1 --method l2 --outer ipv4",
            "--vip 192.0.2.1 --method ipip --gue-port 6080",
            "--vip 192.0.2.1 --method gue --gue-port 0",
            "--vip 192.0.2.1 --method l2 --check --undo",
        ] {
            assert!(script(&format!("phalanx backend-setup {arguments}")).is_err(), "{arguments}");
        }
    }
}
