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
    /// Write the file of this site, in a cluster whose sites each serve their own clients. --seeds then lists this site's members.
    #[arg(long, value_name = "NAME")]
    site: Option<String>,
    /// Members of other sites, separated by commas.
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', requires = "site")]
    remote_seeds: Vec<String>,
    /// Add the site to the cluster of this configuration file: copy its key and its cluster-wide settings.
    #[arg(long, value_name = "FILE", requires_all = ["site", "remote_seeds"], conflicts_with = "name")]
    from: Option<PathBuf>,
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
    /// Serve the metrics and the health routes to other hosts on this address, such as 0.0.0.0:7981.
    #[arg(long, value_name = "ADDRESS:PORT")]
    health_listen: Option<String>,
    /// The directory that stores applied services and overrides. A relative path starts at the configuration file.
    #[arg(long, value_name = "DIR", default_value = "/var/lib/phalanx")]
    state_dir: String,
    /// The configuration file to create. The key is written to cluster.key in the same directory.
    #[arg(long, value_name = "FILE", default_value = CONFIG_FILE)]
    config: PathBuf,
}

/// Creates the files. The exit status is 2 if nothing was written.
pub(crate) fn command(args: InitArgs) -> ExitCode {
    let InitArgs {
        seeds,
        name,
        answer_arp,
        route_table,
        health_listen,
        interfaces,
        forwarder,
        state_dir,
        config,
        site,
        remote_seeds,
        from,
    } = args;
    let cluster = NewCluster {
        name,
        seeds,
        answer_arp,
        route_table,
        health_listen,
        state_dir,
        forwarder,
        interfaces,
        site,
        remote_seeds,
        from,
    };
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
    let start = if config == Path::new(CONFIG_FILE) || cluster.from.is_some() {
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
    let members = cluster
        .site
        .as_ref()
        .map_or_else(|| "other member".to_owned(), |site| format!("member of site {site}"));
    let other_sites = if cluster.site.is_some() && cluster.from.is_none() {
        format!(
            "\nThis is a new cluster with a new key. For each further site, run `phalanx init --site NAME --from {file}` with its seeds.\n"
        )
    } else {
        String::new()
    };
    print(&format!(
        "wrote {file} and {key}\n\n\
         Next steps:\n  \
         1. Copy both files to every {members}, and keep them readable only by their owner (scp -p).\n  \
         2. On every member: {start}\n  \
         3. On one member, add the services: phalanx apply FILE\n{other_sites}{note}"
    ))
}
