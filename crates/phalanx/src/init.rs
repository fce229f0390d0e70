//! `phalanx init`: creates the files of a new cluster, and prints the next steps.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use phalanx_config::CONFIG_FILE;
use phalanx_config::init::{InitError, NewCluster};
use phalanx_config::{System, printable};

use crate::output::{EXIT_USAGE, print, print_error, report_config_errors};

/// The options of `phalanx init`.
#[derive(Debug, clap::Args)]
pub struct InitArgs {
    /// The members' addresses, or some of them, separated by commas. ID@ADDRESS also gives a member a short ID.
    #[arg(long, alias = "seed", value_name = "ADDRESS", value_delimiter = ',', required = true)]
    seeds: Vec<String>,
    /// The cluster's name.
    #[arg(long, default_value = "phalanx")]
    name: String,
    /// Advertise VIPs on the LAN, by ARP and NDP.
    #[arg(long)]
    answer_arp: bool,
    /// Keep routes to the VIPs in this kernel table, for BIRD or FRR to advertise.
    #[arg(long, value_name = "TABLE")]
    route_table: Option<u32>,
    /// The interfaces that receive packets for the VIPs [default: the one with the member's address]
    #[arg(long, alias = "interface", value_name = "NAME", value_delimiter = ',')]
    interfaces: Vec<String>,
    /// The packet forwarder [default: auto]
    #[arg(long, value_name = "KIND", value_parser = ["auto", "rawsock", "tc", "xdp"])]
    forwarder: Option<String>,
    /// The directory that stores applied services and overrides. A relative path starts at the configuration file.
    #[arg(long, value_name = "DIR", default_value = "/var/lib/phalanx")]
    state_dir: String,
    /// The configuration file to create. The key is written to cluster.key in the same directory.
    #[arg(long, value_name = "FILE", default_value = CONFIG_FILE)]
    config: PathBuf,
}

/// Creates the files. The exit status is 2 if nothing was written.
pub(crate) fn command(args: InitArgs) -> ExitCode {
    let InitArgs { seeds, name, answer_arp, route_table, interfaces, forwarder, state_dir, config } = args;
    let cluster = NewCluster { name, seeds, answer_arp, route_table, state_dir, forwarder, interfaces };
    let created = match cluster.create(&config, &System::default()) {
        Ok(created) => created,
        Err(InitError::Invalid(errors)) => return report_config_errors(&errors),
        Err(error) => {
            print_error(&format!("phalanx: {}", printable(&error.to_string())));
            return ExitCode::from(EXIT_USAGE);
        }
    };
    for warning in &created.warnings {
        print_error(&format!("{warning:#}"));
    }
    let [file, key] = [&config, &created.key_file].map(|path| printable(&path.to_string_lossy()));
    let start = if config == Path::new(CONFIG_FILE) {
        "systemctl enable --now phalanx    (without the package: phalanx run)".to_owned()
    } else {
        format!("phalanx run --config {file}")
    };
    let note = if answer_arp || route_table.is_some() {
        ""
    } else {
        "\nThe members will not advertise VIPs. Unless your routers have static routes to them, set answer_arp or \
         route_table in the file, or add [bgp].\n"
    };
    print(&format!(
        "wrote {file} and {key}\n\n\
         Next steps:\n  \
         1. Copy both files to every other member, and keep them readable only by their owner (scp -p).\n  \
         2. On every member: {start}\n  \
         3. On one member, add the services: phalanx apply FILE\n{note}"
    ))
}
