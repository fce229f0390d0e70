//! The command line.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Parser, Subcommand};

use crate::check::Show;
use crate::config::{Config, ConfigError, printable, socket_meant};
#[cfg(feature = "lab")]
use crate::lab;
use crate::output::{complain, print};
use crate::sentences::causes;
use crate::{act, backend_setup, check, daemon, decap, detach, keys, logging, query};

/// Exit status for a configuration or a machine that must be put right first.
pub const EXIT_USAGE: u8 = 2;

/// A clustered L4 load balancer that breaks no connection.
#[derive(Debug, Parser)]
#[command(version, propagate_version = true)]
pub struct Cli {
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// What the program can do.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a member of the cluster until SIGTERM; SIGHUP reloads services, backends and the member's weight.
    Run {
        /// The configuration file.
        #[arg(long, value_name = "FILE", default_value = "/etc/phalanx/phalanx.toml")]
        config: PathBuf,
        /// With forwarder.kind xdp: load this object, whatever forwarder.bpf_object says.
        #[arg(long, value_name = "PATH")]
        bpf_object: Option<PathBuf>,
    },
    /// Remove what a dead daemon left in the kernel (XDP programs and tables, the drop on tc ingress), so that this host has the services'
    /// packets again. Refused while it runs.
    Detach {
        /// The daemon's configuration file.
        #[arg(long, value_name = "FILE", default_value = "/etc/phalanx/phalanx.toml")]
        config: PathBuf,
        /// The directory of pins, instead of that of a configuration.
        #[arg(long, value_name = "DIR", conflicts_with = "config")]
        pin_dir: Option<PathBuf>,
    },
    /// Check a configuration file: say every error with its line, then the warnings.
    Check {
        /// The configuration file.
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Print the configuration as it was understood, with every default and without keys; warnings go to stderr.
        #[arg(long)]
        show: bool,
        /// With --show: as JSON.
        #[arg(long, requires = "show")]
        json: bool,
    },
    /// Write a new key file with one new key, and print a new hash seed.
    Keygen {
        /// The key file; must not exist yet.
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
    /// Show the members as the local daemon sees them.
    Members(Query),
    /// Show the services and their backends as the local daemon sees them.
    Services {
        /// Show how many connections, packets and bytes a second this member forwards, over the last seconds.
        #[arg(long)]
        rate: bool,
        /// Show how many it has forwarded since its start.
        #[arg(long, conflicts_with = "rate")]
        stats: bool,
        /// Whom to ask, and how to print.
        #[command(flatten)]
        query: Query,
    },
    /// Explain what happens to a flow: row, ranking, owner, backup, backend, and who holds its state.
    Explain {
        /// The client's address and port.
        #[arg(value_name = "SRC", value_parser = endpoint)]
        source: SocketAddr,
        /// The service's address and port.
        #[arg(value_name = "DST", value_parser = endpoint)]
        destination: SocketAddr,
        /// tcp or udp.
        #[arg(long, default_value = "tcp", value_parser = ["tcp", "udp"])]
        protocol: String,
        /// Whom to ask, and how to print.
        #[command(flatten)]
        query: Query,
    },
    /// Give no new connections to a backend, or none at all to a member, on the whole cluster; those that it has stay.
    Drain(act::Drain),
    /// Have the files count again for a backend or a member, in place of what `drain` or `weight` has set.
    Undrain(act::Undrain),
    /// Set the weight of a backend or a member on the whole cluster.
    Weight(act::Weight),
    /// Have the local member hand its connections over, leave the cluster and end.
    Leave(act::Leave),
    /// Build a site in network namespaces, run real connections through real members, do things to them, and count what breaks.
    #[cfg(feature = "lab")]
    Lab(Box<lab::LabArgs>),
    /// Configure this server as a backend: VIPs, ARP settings, tunnel devices and the GUE port.
    ///
    /// Run it as root on each backend. It changes only what is missing, and records the previous values for --undo. The settings last
    /// until the next reboot: run it from a systemd unit, or run the script of --print at boot.
    ///
    /// Exit status: 0 on success, 1 if --check finds something missing, 2 on an error.
    BackendSetup(backend_setup::BackendSetupArgs),
    /// Take IP-in-IP and GUE apart on a backend whose kernel cannot.
    Decap(decap::DecapArgs),
}

/// A question to the local daemon.
#[derive(Clone, Debug, clap::Args)]
pub struct Query {
    /// Where the daemon's admin API listens: an address or a host's name, with its port.
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:7980", env = "PHALANX_ADMIN")]
    pub admin: String,
    /// Print the API's JSON.
    #[arg(long)]
    pub json: bool,
}

/// An address with a port, as people and servers' logs write it.
fn endpoint(text: &str) -> Result<SocketAddr, String> {
    socket_meant(text)
        .ok_or_else(|| "give an address with a port, like 198.51.100.7:1234 or [2001:db8::7]:1234".to_owned())
}

/// Reads the command line and does what it says.
pub fn main() -> ExitCode {
    let cli = Cli::parse();
    match cli.command {
        Command::Run { config, bpf_object } => run(&config, bpf_object),
        Command::Detach { config, pin_dir } => detach::command(&config, pin_dir),
        Command::Check { file, show, json } => check::check(
            &file,
            match (show, json) {
                (false, _) => Show::No,
                (true, false) => Show::Toml,
                (true, true) => Show::Json,
            },
        ),
        Command::Keygen { file } => keygen(&file),
        Command::Members(Query { admin, json }) => {
            answer(query::ask(&admin, "/v1/members", json, query::members))
        }
        Command::Services { rate, stats, query: Query { admin, json } } => {
            let table = match () {
                () if rate => query::traffic::rates,
                () if stats => query::traffic::stats,
                () => query::services,
            };
            answer(query::ask(&admin, "/v1/services", json, table))
        }
        Command::Explain { source, destination, protocol, query: Query { admin, json } } => {
            let path = format!("/v1/explain?src={source}&dst={destination}&protocol={protocol}");
            answer(query::ask(&admin, &path, json, query::explain))
        }
        Command::Drain(order) => acted(act::drain(order)),
        Command::Undrain(order) => acted(act::undrain(order)),
        Command::Weight(order) => acted(act::weight(order)),
        Command::Leave(order) => acted(act::leave(&order)),
        #[cfg(feature = "lab")]
        Command::Lab(args) => run_lab(&args),
        Command::BackendSetup(args) => backend_setup::command(&args),
        Command::Decap(args) => match decap::run(&args) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => fail(&causes(&error)),
        },
    }
}

/// Starts the daemon. A configuration with mistakes, or a machine that does not allow raw sockets, ends it at once with status 2.
fn run(file: &Path, bpf_object: Option<PathBuf>) -> ExitCode {
    daemon::hold_reloads();
    let mut config = match Config::load(file) {
        Ok(config) => config,
        Err(errors) => return refuse(&errors),
    };
    if let Err(sentence) = check::permission(&config) {
        complain(&format!("{}: forwarder.kind: {sentence}", printable(&file.to_string_lossy())));
        return ExitCode::from(EXIT_USAGE);
    }
    if bpf_object.is_some() {
        config.forwarder.bpf_object = bpf_object;
    }
    let _logging = logging::start(&config.log);
    config.log_warnings();
    match daemon::run(config) {
        Ok(daemon::Ended::Left) => ExitCode::SUCCESS,
        Ok(daemon::Ended::Refused(sentence)) => {
            tracing::error!("{sentence}");
            ExitCode::from(EXIT_USAGE)
        }
        Err(error) => {
            tracing::error!("{}", causes(&error));
            ExitCode::from(EXIT_USAGE)
        }
    }
}

/// Runs the lab. A connection that broke is a failure.
#[cfg(feature = "lab")]
fn run_lab(args: &lab::LabArgs) -> ExitCode {
    match lab::command(args) {
        Ok(outcome) => {
            let written = print(&outcome.text);
            if outcome.is_good { written } else { ExitCode::FAILURE }
        }
        Err(error) => {
            complain(&format!("phalanx lab: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

fn keygen(file: &Path) -> ExitCode {
    let shown = printable(&file.to_string_lossy());
    match keys::generate(file).and_then(|()| Ok(keys::hash_seed()?)) {
        Ok(seed) => print(&format!(
            "wrote {shown}: copy it to every member, readable by its owner only\nhash_seed = \"{seed}\"\n"
        )),
        Err(keys::KeyFileError::Io(error)) => {
            complain(&format!("{shown}: the key file cannot be written ({error}): choose another path"));
            ExitCode::from(EXIT_USAGE)
        }
        Err(error) => fail(&error.to_string()),
    }
}

/// Prints every mistake on a line of its own.
pub(crate) fn refuse(errors: &[ConfigError]) -> ExitCode {
    for error in errors {
        complain(&error.to_string());
    }
    ExitCode::from(EXIT_USAGE)
}

/// Prints what a daemon answered.
fn answer(answer: anyhow::Result<String>) -> ExitCode {
    match answer {
        Ok(text) => print(&text),
        Err(error) => fail(&causes(&error)),
    }
}

/// Ends as the action did, or says why it was not done.
fn acted(ended: anyhow::Result<ExitCode>) -> ExitCode {
    ended.unwrap_or_else(|error| fail(&causes(&error)))
}

fn fail(message: &str) -> ExitCode {
    complain(&format!("phalanx: {message}"));
    ExitCode::FAILURE
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn a_backend_is_named_by_its_address_or_with_its_service_and_a_member_by_its_id() {
        let parse = |line: &str| Cli::try_parse_from(line.split(' '));
        for good in [
            "phalanx drain 10.0.2.21",
            "phalanx drain web 10.0.2.21 --deadline 30m --for 2h",
            "phalanx drain --member 3 --force",
            "phalanx undrain --member 10.0.1.12",
            "phalanx weight 50 web 10.0.2.21",
            "phalanx weight 0 --member 3",
        ] {
            assert!(parse(good).is_ok(), "{good}: {:?}", parse(good));
        }
        for bad in [
            "phalanx drain",
            "phalanx drain 10.0.2.21 --member 3",
            "phalanx drain a b c",
            "phalanx drain 10.0.2.21 --for ever",
            "phalanx weight web 10.0.2.21",
            "phalanx undrain --member all",
        ] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn explain_wants_addresses_with_ports() {
        let parse = |words: &[&str]| Cli::try_parse_from(["phalanx", "explain"].iter().chain(words));
        assert!(parse(&["198.51.100.7:1234", "192.0.2.1:80"]).is_ok());
        assert!(parse(&["[2001:db8::7]:1234", "[2001:db8::1]:80", "--protocol", "udp", "--json"]).is_ok());
        // As servers that listen on IPv6 log IPv4 clients.
        let Ok(Cli { command: Command::Explain { source, .. } }) =
            parse(&["::ffff:198.51.100.7:1234", "[::ffff:192.0.2.1]:80"])
        else {
            panic!("refused")
        };
        assert_eq!(source, "198.51.100.7:1234".parse().unwrap());
        assert!(parse(&["198.51.100.7", "192.0.2.1:80"]).is_err());
        assert!(parse(&["198.51.100.7:1", "192.0.2.1:80", "--protocol", "sctp"]).is_err());
    }
}
