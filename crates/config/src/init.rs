//! Creates the configuration file and the key file of a new cluster.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use crate::keys::{self, ClusterKey, KEY_BYTES, KeyFileError};
use crate::read::from_toml;
use crate::read::purpose::Purpose;
use crate::syntax::file;
use crate::{Config, ConfigError, ConfigWarning, Environment, Network};

mod existing_cluster;

use existing_cluster::ExistingCluster;

/// The file that the packages install. It has no settings, and is the only file that [`NewCluster::create`] replaces.
pub const PLACEHOLDER: &str = include_str!("../../../packaging/phalanx.toml");

/// The name of the key file, beside the configuration file.
const KEY_FILE: &str = "cluster.key";

/// A quarter of the default, which is more than most clusters need.
const MAX_FLOWS: u32 = 250_000;

/// Both files hold secrets.
const OWNER_ONLY: u32 = 0o600;

/// The settings of a new cluster, as the operator gave them. Each is the value of the field of the same name.
#[derive(Clone, Debug, Default)]
pub struct NewCluster {
    /// `cluster.name`.
    pub name: String,
    /// `member.seeds`.
    pub seeds: Vec<String>,
    /// `member.answer_arp`.
    pub answer_arp: bool,
    /// `member.route_table`.
    pub route_table: Option<u32>,
    /// `member.state_dir`.
    pub state_dir: String,
    /// `admin.health_listen`.
    pub health_listen: Option<String>,
    /// `forwarder.kind`, or `None` for `auto`.
    pub forwarder: Option<String>,
    /// `forwarder.interfaces`, or empty for the default.
    pub interfaces: Vec<String>,
    /// `member.site`, which also sets `cluster.owner_site = "local"`.
    pub site: Option<String>,
    /// `member.remote_seeds`.
    pub remote_seeds: Vec<String>,
    /// Another site's configuration file, which supplies the keys and the section `[cluster]`.
    pub from: Option<PathBuf>,
}

/// The result of [`NewCluster::create`].
#[derive(Debug)]
pub struct Created {
    /// The path of the new key file.
    pub key_file: PathBuf,
    /// The warnings about the new configuration file.
    pub warnings: Vec<ConfigWarning>,
}

/// The reason why no file was created.
#[derive(Debug, thiserror::Error)]
pub enum InitError {
    /// The settings are invalid. The errors have no file or line.
    #[error("the settings are invalid")]
    Invalid(Vec<ConfigError>),
    /// One of the two files exists.
    #[error(
        "{} already exists, so nothing was written: to add a member, copy both files from another member; for a new \
         cluster, remove them first",
        .0.display()
    )]
    Exists(PathBuf),
    /// A further site's file would replace an existing one.
    #[error("{} already exists, so nothing was written: name a file in a new directory with --config, and copy that directory to the new site", .0.display())]
    ExistsForSite(PathBuf),
    /// The other site's files are unusable.
    #[error("cannot take the cluster's settings from {}: {}; nothing was written", .0.display(), .1)]
    Source(PathBuf, String),
    /// A file or its directory cannot be written.
    #[error("cannot write {} ({}): run this command as root, or choose another path with --config", .0.display(), .1)]
    Io(PathBuf, io::Error),
}

impl NewCluster {
    /// Writes the configuration to `path`, and a new key beside it. It writes both files or neither.
    pub fn create(&self, path: &Path, host: &dyn Environment) -> Result<Created, InitError> {
        let exists = if self.from.is_some() { InitError::ExistsForSite } else { InitError::Exists };
        let failed = |path: &Path, error: io::Error| match error.kind() {
            io::ErrorKind::AlreadyExists => exists(path.to_owned()),
            _ => InitError::Io(path.to_owned(), error),
        };
        let existing = self
            .from
            .as_deref()
            .map(|from| {
                ExistingCluster::read(from, self.site.as_deref(), &self.seeds)
                    .map_err(|why| InitError::Source(from.to_owned(), why))
            })
            .transpose()?;
        let text = match &existing {
            Some(existing) => self.to_toml(&existing.section),
            None => {
                self.to_toml(&self.cluster_section(&keys::hash_seed().map_err(|error| failed(path, error))?))
            }
        };
        let config = check_draft(path, &text, host).map_err(|errors| {
            let without_place = |error| ConfigError { file: PathBuf::new(), line: 0, ..error };
            InitError::Invalid(errors.into_iter().map(without_place).collect())
        })?;
        let is_placeholder = file::read(path).is_ok_and(|text| text == PLACEHOLDER);
        if path.symlink_metadata().is_ok() && !is_placeholder {
            return Err(exists(path.to_owned()));
        }
        let (key_file, directory) = (config.cluster.key_file, file::beside(path, Path::new("")));
        fs::create_dir_all(&directory).map_err(|error| InitError::Io(directory, error))?;
        match &existing {
            Some(existing) => write(&key_file, &existing.keys, false),
            None => keys::generate(&key_file),
        }
        .map_err(|error| failed(&key_file, error))?;
        if let Err(error) = write(path, &text, is_placeholder) {
            // The error that matters is the first one.
            let _ = fs::remove_file(&key_file);
            return Err(failed(path, error));
        }
        Ok(Created { key_file, warnings: config.warnings })
    }

    fn cluster_section(&self, hash_seed: &str) -> String {
        let name = toml::Value::from(self.name.as_str());
        let mut section = format!(
            r#"name = {name}
key_file = "{KEY_FILE}"
# The seed of the flow hash. It must be the same on all members.
hash_seed = "{hash_seed}"
"#
        );
        if self.site.is_some() {
            section += "# Each site serves its own clients, without the WAN.\nowner_site = \"local\"\n";
        }
        section
    }

    fn to_toml(&self, cluster: &str) -> String {
        let seeds = toml::Value::from(self.seeds.clone());
        let scope = if self.site.is_some() { " of this site" } else { "" };
        let site = self.site.as_deref().map_or_else(String::new, |site| {
            let site = toml::Value::from(site);
            let remote_seeds = toml::Value::from(self.remote_seeds.clone());
            format!("\nsite = {site}\n# Members of other sites, through which this site finds them all.\nremote_seeds = {remote_seeds}")
        });
        let state_dir = toml::Value::from(self.state_dir.as_str());
        let answer_arp = setting("answer_arp", self.answer_arp.then_some(true), "true");
        let route_table = setting("route_table", self.route_table, "100");
        let kind = toml::Value::from(self.forwarder.as_deref().unwrap_or("auto"));
        let interfaces = Some(self.interfaces.clone()).filter(|names| !names.is_empty());
        let interfaces = setting("interfaces", interfaces, "[\"eth0\"]");
        let admin = self.health_listen.as_deref().map_or_else(String::new, |address| {
            let address = toml::Value::from(address);
            format!("[admin]\n# Serves the metrics and the health routes, and nothing else.\nhealth_listen = {address}\n\n")
        });
        format!(
            r#"# Phalanx configuration. Every member{scope} can use this same file, with {KEY_FILE} beside it.
# Both files are secret. Validate changes with `phalanx check`, and add services with `phalanx apply`.
# The configuration reference (configuration.md) describes all fields.

[member]
# The members to contact. A member's own address is the seed that its host has, or else the
# host's address towards the seeds. Its ID follows from that address.
seeds = {seeds}{site}

# The directory that keeps applied services and overrides across restarts.
state_dir = {state_dir}

# On a LAN: one member answers ARP and NDP for each VIP.
{answer_arp}

# With ECMP: the kernel routing table from which BIRD or FRR advertises the VIPs. Or add [bgp] instead.
{route_table}

{admin}[cluster]
{cluster}
[forwarder]
# "auto" forwards in the kernel ("tc") if the host allows it, and otherwise in user space ("rawsock").
kind = {kind}

# The most connections that a member records. The kernel's tables take memory in proportion.
max_flows = {MAX_FLOWS}

# The interfaces that receive packets for the VIPs. The default is the one with the member's address.
{interfaces}
"#
        )
    }
}

/// Validates a configuration as `phalanx check` will once its key file and its request files exist.
pub fn check_draft(path: &Path, text: &str, host: &dyn Environment) -> Result<Config, Vec<ConfigError>> {
    from_toml::build(path, text, &WithKey(host), Purpose::Check)
}

/// Formats a field, or an example of it as a comment.
fn setting(key: &str, value: Option<impl Into<toml::Value>>, example: &str) -> String {
    value.map_or_else(|| format!("#{key} = {example}"), |value| format!("{key} = {}", value.into()))
}

fn write(path: &Path, text: &str, replaces: bool) -> io::Result<()> {
    let mut file =
        File::options().write(true).create_new(!replaces).truncate(replaces).mode(OWNER_ONLY).open(path)?;
    let written = file
        .set_permissions(fs::Permissions::from_mode(OWNER_ONLY))
        .and_then(|()| file.write_all(text.as_bytes()))
        .and_then(|()| file.sync_all());
    // A partial file would make the next attempt refuse.
    written.inspect_err(|_| drop(fs::remove_file(path)))
}

/// A host as it will be once the key file and the request files exist.
struct WithKey<'a>(&'a dyn Environment);

impl Environment for WithKey<'_> {
    fn interface_exists(&self, name: &str) -> bool {
        self.0.interface_exists(name)
    }

    fn read_keys(&self, _: &Path) -> Result<Vec<ClusterKey>, KeyFileError> {
        Ok(vec![ClusterKey([0; KEY_BYTES])])
    }

    fn read_request(&self, _: &Path) -> io::Result<crate::RequestFile> {
        Ok(crate::RequestFile { bytes: vec![0], is_public: false })
    }

    fn network(&self) -> Option<&dyn Network> {
        self.0.network()
    }
}
