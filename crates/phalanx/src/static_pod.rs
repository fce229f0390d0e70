//! `phalanx static-pod`: writes the static pod that gives the API servers of a kubeadm cluster a VIP.
//!
//! Its members form a cluster of their own, with one service on the members. They read nothing from Kubernetes, and
//! share no port or directory with the DaemonSet's.

use std::fs::{self, File};
use std::hash::Hasher as _;
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use phalanx_config::init::check_draft;
use phalanx_config::{Config, ConfigError, System, keys, printable};
use phalanx_forwarder_rawsock::STATIC_POD_HANDOFF_PORT;
use serde_json::json;

use self::options::{Options, option_of};
use crate::output::{EXIT_USAGE, print, print_error, report_config_errors};

mod options;

const MANIFEST: &str = include_str!("static_pod/manifest.yaml");

/// The DaemonSet has 7946 to 7949, 6081 and 7980.
const GOSSIP_PORT: u16 = 7950;
const TRANSFER_PORT: u16 = 7951;
const ADMIN_PORT: u16 = 7981;

const KEY_FILE: &str = "cluster.key";
const SEED_FILE: &str = "hash-seed";
const OPTIONS_FILE: &str = "options.toml";

/// The arguments of `phalanx static-pod`.
#[derive(Debug, clap::Args)]
pub struct StaticPodArgs {
    #[command(flatten)]
    options: Options,
    /// This is the first node: create the secrets, unless they exist. The other nodes need a copy of them.
    #[arg(long)]
    first: bool,
    /// kubeadm's directory. The pod is written to its subdirectory manifests, and the other files to phalanx.
    #[arg(long, value_name = "DIR", default_value = "/etc/kubernetes")]
    kubernetes_dir: PathBuf,
}

enum Failure {
    Invalid(Vec<ConfigError>),
    Other(String),
}

/// Writes the files. The exit status is 2 if the pod was not written.
pub(crate) fn command(args: &StaticPodArgs) -> ExitCode {
    match write_files(args) {
        Ok(text) => print(&text),
        Err(Failure::Invalid(errors)) => {
            let of_option = |error: ConfigError| ConfigError {
                file: PathBuf::new(),
                line: 0,
                field: option_of(&error.field),
                ..error
            };
            report_config_errors(&errors.into_iter().map(of_option).collect::<Vec<_>>())
        }
        Err(Failure::Other(message)) => {
            print_error(&format!("phalanx: {}", printable(&message)));
            ExitCode::from(EXIT_USAGE)
        }
    }
}

/// Returns the next steps.
fn write_files(args: &StaticPodArgs) -> Result<String, Failure> {
    let root = std::path::absolute(&args.kubernetes_dir).map_err(cannot_write(&args.kubernetes_dir))?;
    let (directory, pod) = (root.join("phalanx"), root.join("manifests/phalanx.yaml"));
    let [file, key_file, seed_file, options_file] =
        ["phalanx.toml", KEY_FILE, SEED_FILE, OPTIONS_FILE].map(|name| directory.join(name));
    let options = &args.options.completed_from(&options_file).map_err(Failure::Other)?;
    let seed = keys::hash_seed().map_err(cannot_write(&seed_file))?;
    let draft = configuration(options, &format!("hash_seed = \"{seed}\""));
    check_draft(&file, &draft, &System::default()).map_err(Failure::Invalid)?;

    // A node with secrets of its own would form a second cluster, which claims the same VIP.
    if let Some(missing) = [&key_file, &seed_file].into_iter().find(|path| !args.first && !path.exists()) {
        return Err(Failure::Other(format!(
            "{} does not exist, so nothing was written: copy its directory from another control plane node, or add \
             --first if this is the first",
            missing.display()
        )));
    }
    if !seed_file.exists() {
        replace(&seed_file, &format!("{seed}\n"))?;
    }
    if !key_file.exists() {
        keys::generate(&key_file).map_err(cannot_write(&key_file))?;
    }
    let text = configuration(options, &format!("hash_seed_file = \"{SEED_FILE}\""));
    let config = Config::check(&file, &text).map_err(Failure::Invalid)?;
    for warning in &config.warnings {
        print_error(&format!("{warning:#}"));
    }
    for obstacle in phalanx_advertise::obstacles(&config).unwrap_or_default() {
        print_error(&format!("warning: {}.", obstacle.trim_start_matches("member.answer_arp: ")));
    }
    replace(&options_file, &options.to_toml())?;
    replace(&file, &text)?;
    replace(&pod, &manifest(options, &directory, &text))?;

    let [directory, pod] = [directory, pod].map(|path| printable(&path.to_string_lossy()));
    let endpoint = SocketAddr::new(options.vip[0], options.port());
    Ok(format!(
        "wrote {pod} and {directory}\n\n\
         Next steps for a new cluster:\n  \
         1. On this node: kubeadm init --control-plane-endpoint {endpoint} --upload-certs\n  \
         2. Copy both to every other control plane node (scp -rp), and run kubeadm join there.\n"
    ))
}

/// Returns the members' configuration. `hash_seed` is the line with that setting.
fn configuration(options: &Options, hash_seed: &str) -> String {
    let (port, forwarder) = (options.port(), options.forwarder());
    // JSON's lists of strings are valid TOML.
    let seeds = json!(options.seeds);
    let interfaces = if options.interfaces.is_empty() {
        String::new()
    } else {
        format!("interfaces = {}\n", json!(options.interfaces))
    };
    // The pod has no BPF file system, so XDP's state ends with the process.
    let pin_dir = if forwarder == "xdp" { "pin_dir = \"\"\n" } else { "" };
    let header = format!(
        r#"# Written by `phalanx static-pod`, which replaces this file. All control plane nodes can use it.

[member]
seeds = {seeds}
answer_arp = true
state_dir = ""

[cluster]
name = "control-plane"
key_file = "{KEY_FILE}"
{hash_seed}
gossip_port = {GOSSIP_PORT}
transfer_port = {TRANSFER_PORT}
handoff_port = {STATIC_POD_HANDOFF_PORT}

[forwarder]
kind = "{forwarder}"
max_flows = 200000
bypass_firewall = true
{interfaces}{pin_dir}
[admin]
listen = "127.0.0.1:{ADMIN_PORT}"
"#
    );
    options.vip.iter().fold(header, |text, vip| {
        let family = if vip.is_ipv4() { 4 } else { 6 };
        // An API server gives etcd two seconds before it fails /readyz. Without the resets, a kubelet needs 40 s to give
        // up on a dead one, which is about when its Node becomes unready.
        text + &format!(
            r#"
[[service]]
name = "api-server-ipv{family}"
address = "{vip}"
port = {port}
backends = "members"

[service.health]
kind = "https"
path = "/readyz"
retry_interval = "250ms"
timeout = "3s"
on_failure = "reset"
"#
        )
    })
}

fn manifest(options: &Options, directory: &Path, configuration: &str) -> String {
    let mut digest = siphasher::sip::SipHasher13::new();
    digest.write(configuration.as_bytes());
    let capabilities = if options.forwarder() == "xdp" {
        "NET_RAW, NET_ADMIN, BPF, PERFMON"
    } else {
        "NET_RAW, NET_ADMIN, BPF"
    };
    // JSON's strings are valid YAML.
    MANIFEST
        .replace("@DIGEST@", &format!("{:016x}", digest.finish()))
        .replace("@ADMIN_PORT@", &ADMIN_PORT.to_string())
        .replace("@CAPABILITIES@", capabilities)
        .replace("@DIRECTORY@", &json!(directory.to_string_lossy()).to_string())
        .replace("@IMAGE@", &json!(options.image()).to_string())
}

/// Replaces a file in one step. The kubelet ignores the temporary file, because its name starts with a dot.
fn replace(path: &Path, text: &str) -> Result<(), Failure> {
    let temporary = path.with_file_name(".phalanx-new");
    let write = || {
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        let mut file =
            File::options().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&temporary, path)
    };
    write().map_err(cannot_write(path))
}

fn cannot_write(path: &Path) -> impl Fn(io::Error) -> Failure {
    move |error| {
        Failure::Other(format!(
            "cannot write {} ({error}): run this command as root, or choose another --kubernetes-dir",
            path.display()
        ))
    }
}
