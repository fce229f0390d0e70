//! `phalanx import`: prints the configuration that corresponds to `haproxy.cfg`, `keepalived.conf` or to IPVS rules.

use std::fs;
use std::io::{self, IsTerminal as _, Write as _};
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use ipnet::IpNet;
use phalanx_config::{ForwardingMethod, System, counted, keys, printable};
use phalanx_import::{
    Disk, Files as _, FirewallMark, ImportSource, MAX_BYTES, Options, PreviousKind, SecretFile,
    configuration_files, read_limited,
};

use crate::check::FASTER_FORWARDER;
use crate::output::{EXIT_USAGE, print, print_error};

/// The options of `phalanx import`.
#[derive(Debug, clap::Args)]
pub struct ImportArgs {
    /// HAProxy's files or directories, keepalived.conf, or the output of `ipvsadm-save -n` [default: standard input]
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,
    /// HAProxy only, and required: 8 or 16 spare addresses for source NAT, such as 10.0.1.224/29. One for each address family.
    #[arg(long, value_name = "PREFIX", value_delimiter = ',', value_parser = source_prefix)]
    source: Vec<IpNet>,
    /// HAProxy only: the keepalived.conf that has the VIPs, the interfaces and the members' addresses.
    #[arg(long, value_name = "FILE")]
    keepalived: Option<PathBuf>,
    /// HAProxy only: the VIPs that `bind *` stands for, separated by commas. In a file without `bind *`, one VIP replaces the
    /// file's only address [default: those of --keepalived]
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',')]
    vip: Vec<IpAddr>,
    /// HAProxy only: convert sections in mode http that have no HTTP rule. Members then balance connections instead of requests,
    /// and add no header such as X-Forwarded-For.
    #[arg(long)]
    http_as_tcp: bool,
    /// The members' addresses, separated by commas [default: VRRP's unicast peers, or else this host]
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',')]
    seeds: Vec<String>,
    /// Take over the TCP connections of the load balancer that has this address of its own.
    #[arg(long, value_name = "ADDRESS")]
    previous: Option<IpAddr>,
    /// How members reach the previous load balancer [default: l2]
    #[arg(long, value_name = "METHOD", requires = "previous", value_parser = previous_method())]
    previous_method: Option<ForwardingMethod>,
    /// The packets that have a firewall mark: MARK=VIP:PORT, MARK=VIP:FIRST-LAST, or MARK=VIP for all ports. May be repeated.
    #[arg(long, value_name = "MARK=VIP:PORT")]
    fwmark: Vec<FirewallMark>,
    /// The name for keepalived's @name conditions [default: this host's name]
    #[arg(long, value_name = "NAME")]
    config_id: Option<String>,
    /// The interfaces that receive packets for the VIPs [default: those of the VRRP instances]
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    interfaces: Vec<String>,
    /// Advertise VIPs by ARP and NDP, even if no VRRP instance has them.
    #[arg(long)]
    answer_arp: bool,
    /// Instead of ARP and NDP, keep routes to the VIPs in this kernel table, for BIRD or FRR to advertise.
    #[arg(long, value_name = "TABLE")]
    route_table: Option<u32>,
    /// The cluster's name.
    #[arg(long, default_value = "phalanx")]
    name: String,
    /// The cluster's key file, which is created if it does not exist. Checks' requests with a password are written beside it.
    #[arg(long, value_name = "FILE", default_value = "/etc/phalanx/cluster.key")]
    key_file: PathBuf,
    /// Print only the services, for `phalanx apply` on an existing cluster. No key is created.
    #[arg(long)]
    services_only: bool,
    /// Print only the services, as those of this site in a cluster with several. Each is named NAME-SITE.
    #[arg(long, value_name = "SITE")]
    site: Option<String>,
    /// Each director lists only itself as a real server, as in a database pair. A file with only VRRP needs no option.
    #[arg(long)]
    on_members: bool,
}

/// Prints the configuration to stdout and the notes to stderr. The exit status is 2 if there is no configuration.
pub(crate) fn command(args: ImportArgs) -> ExitCode {
    match import(args) {
        Ok(toml) => print(&toml),
        Err(message) => {
            print_error(&message);
            ExitCode::from(EXIT_USAGE)
        }
    }
}

fn import(args: ImportArgs) -> Result<String, String> {
    let files = read_all(args.files)?;
    let options = Options {
        name: args.name,
        key_file: std::path::absolute(&args.key_file).unwrap_or(args.key_file),
        hash_seed: keys::hash_seed()
            .map_err(|error| format!("phalanx: cannot generate a hash seed: {error}"))?,
        seeds: args.seeds,
        interfaces: args.interfaces,
        answer_arp: args.answer_arp,
        route_table: args.route_table,
        previous: args
            .previous
            .map(|address| PreviousKind { address: address.to_canonical(), method: args.previous_method }),
        marks: args.fwmark,
        config_id: args.config_id.unwrap_or_else(short_host_name),
        services_only: args.services_only || args.site.is_some(),
        site: args.site,
        on_members: args.on_members,
        sources: args.source,
        vips: args.vip.iter().map(IpAddr::to_canonical).collect(),
        keepalived: args.keepalived,
        http_as_tcp: args.http_as_tcp,
        variables: std::env::vars_os()
            .map(|(name, value)| (name.to_string_lossy().into_owned(), value.to_string_lossy().into_owned()))
            .collect(),
        listeners: phalanx_host::open_sockets::listeners(),
        report_progress: Some(print_error),
    };
    let inputs: Vec<ImportSource<'_>> =
        files.iter().map(|(path, bytes)| ImportSource { path, bytes }).collect();
    let outcome = phalanx_import::import_all(&inputs, &options, &Disk, &System::default());
    for note in &outcome.notes {
        print_error(&note.to_string());
    }
    let imported = outcome.result.map_err(|refusal| refusal.to_string())?;
    imported.secret_files.iter().try_for_each(provide_request)?;
    let services = counted(imported.services, "service", "services");
    let to_read = counted(outcome.notes.iter().filter(|note| !note.is_summary()).count(), "note", "notes");
    print_error(&format!("imported {services}, with {to_read} on behaviour"));
    imported.advice.iter().flat_map(|advice| advice.lines()).for_each(print_error);
    if !options.services_only {
        provide_key(&options.key_file);
        print_error(&format!("note: {FASTER_FORWARDER}."));
        print_error(
            "the members will start without advertising: set advertise = true to switch the traffic to them",
        );
    }
    for warning in &imported.warnings {
        print_error(&format!("warning: {warning}"));
    }
    Ok(imported.toml)
}

/// Returns the name and content of each file, with a directory's files in its place. It stops after too many bytes.
fn read_all(paths: Vec<PathBuf>) -> Result<Vec<(PathBuf, Vec<u8>)>, String> {
    if paths.is_empty() {
        return Ok(vec![read(None)?]);
    }
    let mut files = Vec::new();
    let mut size = 0;
    for path in paths {
        let found = if path.is_dir() { configuration_files(&path) } else { vec![path.clone()] };
        if found.is_empty() {
            return Err(format!(
                "{}: error: no file in the directory ends in .cfg.",
                printable(&path.to_string_lossy())
            ));
        }
        for path in found {
            let (path, bytes) = read(Some(path))?;
            size += bytes.len();
            files.push((path, bytes));
            if size > MAX_BYTES {
                return Ok(files);
            }
        }
    }
    Ok(files)
}

/// Returns the input's name and content.
fn read(file: Option<PathBuf>) -> Result<(PathBuf, Vec<u8>), String> {
    let (bytes, path) = match file {
        None if io::stdin().is_terminal() => {
            return Err(
                "phalanx: name the file to import, or pipe the output of `ipvsadm-save -n` in".to_owned()
            );
        }
        Some(path) if path != Path::new("-") => (Disk.read(&path), path),
        _ => (read_limited(io::stdin()), PathBuf::from("<stdin>")),
    };
    match bytes {
        Ok(bytes) => Ok((path, bytes)),
        Err(error) => {
            Err(format!("{}: error: cannot read the file ({error}).", printable(&path.to_string_lossy())))
        }
    }
}

/// Creates the key file unless it exists, because no configuration is valid without it.
fn provide_key(path: &Path) {
    if path.symlink_metadata().is_ok() {
        return;
    }
    let shown = printable(&path.to_string_lossy());
    print_error(
        &match path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| keys::generate(path)) {
            Ok(()) => {
                format!("wrote {shown}: copy it to every member, and keep it readable only by its owner")
            }
            Err(error) => format!(
                "cannot write {shown} ({error}): create it with `phalanx keygen` as root, or choose another path with \
             --key-file"
            ),
        },
    );
}

/// Creates a check's request file, which only its owner can read. It replaces no file, because a member may be using that.
/// A file with another request is an error, because the imported check would send that one.
fn provide_request(request: &SecretFile) -> Result<(), String> {
    let SecretFile { path, content } = request;
    let write = || {
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        let mut file = fs::File::options().write(true).create_new(true).mode(0o600).open(path)?;
        file.write_all(&content.0).inspect_err(|_| drop(fs::remove_file(path)))
    };
    let shown = printable(&path.to_string_lossy());
    print_error(&match write() {
        Ok(()) => format!(
            "wrote a check's request to {shown}: copy it to every member, and keep it readable only by its owner"
        ),
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            format!(
                "warning: cannot write {shown} ({error}): import as root, or choose another directory with --key-file"
            )
        }
        Err(_) if Disk.read(path).is_ok_and(|found| request.accepts(&found)) => return Ok(()),
        Err(_) => {
            return Err(format!(
                "{shown}: error: the file exists and does not have the check's request: remove it, and import again."
            ));
        }
    });
    Ok(())
}

fn previous_method() -> impl TypedValueParser<Value = ForwardingMethod> {
    PossibleValuesParser::new(["l2", "ipip", "gue"]).map(|name| match name.as_str() {
        "l2" => ForwardingMethod::L2,
        "ipip" => ForwardingMethod::Ipip,
        _ => ForwardingMethod::Gue,
    })
}

fn source_prefix(text: &str) -> Result<IpNet, &'static str> {
    text.parse().map_err(|_| "expected an address with a prefix length, such as 10.0.1.224/29")
}

/// Returns the host's name without its domain, which is keepalived's default for `--config-id`.
fn short_host_name() -> String {
    let name = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    name.trim().split('.').next().unwrap_or_default().to_owned()
}
