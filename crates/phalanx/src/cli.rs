//! Defines the command line and dispatches its subcommands.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use clap_complete::Shell;

use crate::check::{Expected, Show};
#[cfg(feature = "lab")]
use crate::lab;
use crate::messages::causes;
use crate::output::{EXIT_USAGE, fail, print, print_error, report_config_errors};
use crate::{backend_setup, check, daemon, decap, detach, logging};
use phalanx_config::CONFIG_FILE;
use phalanx_config::keys;
use phalanx_config::{Config, printable};

mod help;

/// A clustered L4 load balancer that keeps connections alive when a member crashes, joins or leaves.
#[derive(Debug, Parser)]
#[command(version, propagate_version = true)]
pub struct Cli {
    /// The subcommand to run.
    #[command(subcommand)]
    pub command: Command,
}

/// The subcommands of `phalanx`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a cluster member until SIGTERM. SIGHUP reloads services, backends and the member's weight.
    Run {
        /// The configuration file.
        #[arg(long, value_name = "FILE", default_value = CONFIG_FILE)]
        config: PathBuf,
        /// For tc and XDP: load this BPF object, overriding forwarder.bpf_object.
        #[arg(long, value_name = "PATH")]
        bpf_object: Option<PathBuf>,
        /// On Kubernetes: the ConfigMap from which the file is mounted. The member reloads when that changes. It keeps
        /// the last good version in $STATE_DIRECTORY, and starts with that if the file is invalid.
        #[arg(long, value_name = "NAME")]
        config_map: Option<String>,
    },
    /// Remove the kernel state that a dead daemon left behind.
    ///
    /// Removes XDP programs, their maps and the tc ingress drop filter, so that this host receives packets for the VIPs
    /// again. While the daemon is running, nothing is removed.
    Detach {
        /// The daemon's configuration file.
        #[arg(long, value_name = "FILE", default_value = CONFIG_FILE)]
        config: PathBuf,
        /// Remove the BPF objects pinned in this directory, without reading a configuration file.
        #[arg(long, value_name = "DIR", conflicts_with = "config")]
        pin_dir: Option<PathBuf>,
    },
    /// Validate a configuration file, and print its errors with line numbers, then its warnings.
    Check {
        /// The configuration file, as an alternative to --config. It may also have only services, as `phalanx apply` takes them.
        #[arg(value_name = "FILE", conflicts_with = "config")]
        file: Option<PathBuf>,
        /// The configuration file.
        #[arg(long, value_name = "FILE", default_value = CONFIG_FILE)]
        config: PathBuf,
        /// Print the effective configuration, with defaults and without secrets. Warnings go to stderr.
        #[arg(long)]
        show: bool,
        /// With --show: print JSON instead of TOML.
        #[arg(long, requires = "show")]
        json: bool,
    },
    /// Create the configuration file and the key of a new cluster.
    ///
    /// Run it once, and copy both files to the other members. It never overwrites a configuration or a key.
    Init(crate::init::InitArgs),
    /// Convert haproxy.cfg, keepalived.conf or the output of ipvsadm-save to a configuration.
    ///
    /// Prints the configuration to stdout, and to stderr notes on what behaves differently, the most dangerous last. The members start
    /// without advertising their VIPs. If the cluster's key file does not exist, it is created.
    ///
    /// Exit status: 0 if a configuration was printed, 2 if the input was refused.
    Import(Box<crate::import::ImportArgs>),
    /// Write a static pod that gives the API servers of a kubeadm cluster a VIP.
    ///
    /// Run it on the first control plane node with --first, before `kubeadm init`, and copy its files to the others. Running it
    /// again replaces the pod and its configuration, and keeps the secrets.
    ///
    /// Exit status: 0 if the files were written, 2 if not.
    StaticPod(Box<crate::static_pod::StaticPodArgs>),
    /// Generate a cluster key file, and print a new hash seed.
    Keygen {
        /// The key file to create. It must not exist yet.
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
    /// The commands that talk to a daemon.
    #[command(flatten)]
    Operator(Box<phalanx_commands::OperatorCommand>),
    /// Run a test cluster in network namespaces, inject faults under real traffic, and count broken connections.
    #[cfg(feature = "lab")]
    Lab(Box<lab::LabArgs>),
    /// Configure this server as a backend: VIPs, ARP settings, tunnel devices and the GUE port.
    ///
    /// Run it as root on each backend. It changes only what is missing, and records the previous values for --undo. The settings last
    /// until the next reboot: run it from a systemd unit, or run the script of --print at boot.
    ///
    /// Exit status: 0 on success, 1 if --check finds something missing, 2 on an error.
    BackendSetup(backend_setup::BackendSetupArgs),
    /// Decapsulate IP-in-IP and GUE in user space, on a backend whose kernel lacks the modules.
    Decap(decap::DecapArgs),
    /// Print the completion script for a shell.
    ///
    /// For example, in bash: source <(phalanx completions bash)
    Completions {
        /// The shell.
        shell: Shell,
    },
}

/// Parses the command line and runs the subcommand.
pub fn main() -> ExitCode {
    if let Some(failure) = phalanx_health::execute_script_if_asked() {
        return failure;
    }
    let cli = match help::grouped(Cli::command())
        .try_get_matches()
        .and_then(|matches| Cli::from_arg_matches(&matches))
    {
        Ok(cli) => cli,
        // clap quotes a wrong argument as it is.
        Err(error) if error.use_stderr() && has_unprintable_argument() => {
            print_error(error.to_string().trim_end());
            return ExitCode::from(EXIT_USAGE);
        }
        Err(error) => error.exit(),
    };
    match cli.command {
        Command::Run { config, bpf_object, config_map } => run(&config, bpf_object, config_map),
        Command::Detach { config, pin_dir } => detach::command(&config, pin_dir),
        Command::Check { file, config, show, json } => check::check(
            file.as_deref().unwrap_or(&config),
            if file.is_some() { Expected::ConfigOrServices } else { Expected::Config },
            match (show, json) {
                (false, _) => Show::No,
                (true, false) => Show::Toml,
                (true, true) => Show::Json,
            },
        ),
        Command::Init(args) => crate::init::command(args),
        Command::Import(args) => crate::import::command(*args),
        Command::StaticPod(args) => crate::static_pod::command(&args),
        Command::Keygen { file } => keygen(&file),
        Command::Operator(command) => command.run(),
        Command::Completions { shell } => print(&completions(shell)),
        #[cfg(feature = "lab")]
        Command::Lab(args) => run_lab(&args),
        Command::BackendSetup(args) => backend_setup::command(&args),
        Command::Decap(args) => match decap::run(&args) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => fail(&causes(&error)),
        },
    }
}

fn has_unprintable_argument() -> bool {
    std::env::args_os().any(|argument| {
        let argument = argument.to_string_lossy();
        printable(&argument) != argument
    })
}

/// Returns the completion script for `shell`. The packages install the same scripts.
pub fn completions(shell: Shell) -> String {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), env!("CARGO_PKG_NAME"), &mut script);
    String::from_utf8_lossy(&script).into_owned()
}

/// Runs the daemon. Exits at once with status 2 if the configuration is invalid or the forwarder lacks its privileges.
fn run(file: &Path, bpf_object: Option<PathBuf>, config_map: Option<String>) -> ExitCode {
    daemon::hold_reloads();
    crate::malloc_arenas::configure();
    let loaded = match config_map {
        Some(name) => {
            daemon::ConfigMap::load(name, file).map(|(config, config_map)| (config, Some(config_map)))
        }
        None => Config::load(file).map(|config| (config, None)),
    };
    let (mut config, config_map) =
        match loaded.and_then(|(config, config_map)| Ok((check::credentials(config)?, config_map))) {
            Ok(loaded) => loaded,
            Err(errors) => return report_config_errors(&errors),
        };
    if let Err(reason) = check::permission(&config) {
        print_error(&format!("{}: forwarder.kind: {reason}", printable(&file.to_string_lossy())));
        return ExitCode::from(EXIT_USAGE);
    }
    if let Some(refusal) = check::dry_start::refusal(&config) {
        print_error(&format!("{}: {refusal}", printable(&file.to_string_lossy())));
        return ExitCode::from(EXIT_USAGE);
    }
    if bpf_object.is_some() {
        config.forwarder.bpf_object = bpf_object;
    }
    let _logging = logging::start(&config.log);
    config.log_warnings();
    match daemon::run(config, config_map) {
        Ok(daemon::Ended::Left { .. }) => ExitCode::SUCCESS,
        Ok(daemon::Ended::Moved(address)) => {
            tracing::error!(%address, "this host has got an address on the seeds' LAN; exiting, so that the service manager restarts the member with it");
            ExitCode::FAILURE
        }
        Ok(daemon::Ended::Refused(reason)) => {
            tracing::error!(%reason, "cluster refused this member");
            ExitCode::from(EXIT_USAGE)
        }
        Err(error) => {
            tracing::error!(error = %causes(&error), "daemon failed");
            ExitCode::from(EXIT_USAGE)
        }
    }
}

/// Runs the lab. A broken connection makes the command fail.
#[cfg(feature = "lab")]
fn run_lab(args: &lab::LabArgs) -> ExitCode {
    match lab::command(args) {
        Ok(outcome) => {
            let written = print(&outcome.text);
            if outcome.is_good { written } else { ExitCode::FAILURE }
        }
        Err(error) => {
            print_error(&format!("phalanx lab: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

fn keygen(file: &Path) -> ExitCode {
    let shown = printable(&file.to_string_lossy());
    match keys::generate(file).and_then(|()| keys::hash_seed()) {
        Ok(seed) => print(&format!(
            "wrote {shown}: copy it to every member, and keep it readable only by its owner\nhash_seed = \"{seed}\"\n"
        )),
        Err(error) => {
            print_error(&format!("{shown}: cannot write the key file ({error}): choose another path"));
            ExitCode::from(EXIT_USAGE)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clap_definition_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn actions_take_a_backend_a_host_or_a_member() {
        let parse = |line: &str| Cli::try_parse_from(line.split(' '));
        for good in [
            "phalanx drain 10.0.2.21",
            "phalanx drain web 10.0.2.21 --deadline 30m --for 2h",
            "phalanx drain --member 3 --force --wait",
            "phalanx undrain --member 10.0.1.12",
            "phalanx weight 50 web 10.0.2.21",
            "phalanx weight 0 --member 3",
            "phalanx undrain --member lb1",
            "phalanx drain --host app1 --dry-run",
        ] {
            assert!(parse(good).is_ok(), "{good}: {:?}", parse(good));
        }
        for bad in [
            "phalanx drain",
            "phalanx drain 10.0.2.21 --member 3",
            "phalanx drain a b c",
            "phalanx drain 10.0.2.21 --host app1",
            "phalanx drain 10.0.2.21 --wait --dry-run",
            "phalanx drain 10.0.2.21 --for ever",
            "phalanx weight web 10.0.2.21",
        ] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn explain_requires_addresses_with_ports() {
        let parse = |words: &[&str]| Cli::try_parse_from(["phalanx", "explain"].iter().chain(words));
        assert!(parse(&["198.51.100.7:1234", "192.0.2.1:80"]).is_ok());
        assert!(parse(&["[2001:db8::7]:1234", "[2001:db8::1]:80", "--protocol", "udp", "--json"]).is_ok());
        assert!(parse(&["::ffff:198.51.100.7:1234", "[::ffff:192.0.2.1]:80"]).is_ok());
        assert!(parse(&["198.51.100.7", "192.0.2.1:80"]).is_err());
        assert!(parse(&["198.51.100.7:1", "192.0.2.1:80", "--protocol", "sctp"]).is_err());
    }
}
