//! Converts `haproxy.cfg`, `keepalived.conf` and the output of `ipvsadm-save` to a Phalanx configuration.
//!
//! ```text
//! keepalived ─┐                      convert              member, validate           render
//!             ├─► ipvs::Director ──► ServiceDefinition ───────────────────► checked ──► TOML
//! ipvsadm ────┘
//! ```
//!
//! Where the machines run the servers themselves, `floating` takes the place of `convert`. `haproxy` has its own steps up to
//! `member`.
//!
//! Four rules hold for every input:
//!
//! - A section is left out, with its reason, unless everything that restricts its clients or chooses its servers is
//!   converted. Exempt are the balancing among equal servers, a check that only shows that such servers are alive, limits
//!   and timeouts.
//! - The configuration reader accepts the output on the given host, because it has judged every part of it.
//! - Whatever was changed or left out has a [`Note`]. The readers fill in the defaults of keepalived and `ipvsadm`, so
//!   that also holds for behaviour that no line of the input mentions.
//! - No password reaches the output, a note or a refusal.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use ipnet::IpNet;
use phalanx_config::{Environment, ForwardingMethod, Protocol, SecretBytes, counted};

mod convert;
mod definition;
mod files;
mod floating;
mod gateway;
mod haproxy;
mod ipvs;
mod ipvsadm;
mod keepalived;
mod limits;
mod lookup;
mod member;
mod notes;
mod render;
mod role;
mod service;
#[cfg(test)]
mod tests;
mod validate;

pub use files::{Disk, Files, MAX_BYTES, NoFiles, configuration_files, read_limited};
pub use ipvs::{FirewallMark, IpvsPorts};
pub use notes::{ImportError, Importance, Location, Note};

use notes::Notes;
use service::Service;
use validate::Validator;

/// The end of a request for a Redis server's role.
const REDIS_QUIT: &[u8] = b"QUIT\r\n";

/// The settings that the input cannot provide.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// `cluster.name`.
    pub name: String,
    /// `cluster.key_file`.
    pub key_file: PathBuf,
    /// `cluster.hash_seed`.
    pub hash_seed: String,
    /// `member.seeds`. If empty, they are VRRP's unicast peers, or else this host's address.
    pub seeds: Vec<String>,
    /// `forwarder.interfaces`. If empty, they are VRRP's interfaces.
    pub interfaces: Vec<String>,
    /// Sets `member.answer_arp` even if the input has no VRRP instance for a VIP.
    pub answer_arp: bool,
    /// `member.route_table`.
    pub route_table: Option<u32>,
    /// The load balancer from which the TCP services take over.
    pub previous: Option<PreviousKind>,
    /// The VIPs and ports that the firewall marks stand for.
    pub marks: Vec<FirewallMark>,
    /// The name that keepalived's `@name` conditions are compared with.
    pub config_id: String,
    /// Leaves out all sections but the services.
    pub services_only: bool,
    /// The only site of the services, whose names then end in its own. It needs `services_only`.
    pub site: Option<String>,
    /// The only real server of each virtual server is the machine itself.
    pub on_members: bool,
    /// HAProxy only: the source prefix of each address family.
    pub sources: Vec<IpNet>,
    /// HAProxy only: the VIPs that `bind *` stands for, or that replace the file's only address. If empty, `bind *` stands
    /// for those of `keepalived`.
    pub vips: Vec<IpAddr>,
    /// HAProxy only: the `keepalived.conf` that has the VIPs, the interfaces and the seeds.
    pub keepalived: Option<PathBuf>,
    /// HAProxy only: converts the sections in mode http that have no rule on HTTP messages.
    pub http_as_tcp: bool,
    /// HAProxy only: the environment variables.
    pub variables: BTreeMap<String, String>,
    /// HAProxy only: the sockets on which this host's servers listen.
    pub listeners: BTreeSet<(SocketAddr, Protocol)>,
    /// Receives a line of text before a step that may take seconds.
    pub report_progress: Option<fn(&str)>,
}

/// The load balancer that is being replaced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreviousKind {
    /// The value of `previous`.
    pub address: IpAddr,
    /// The value of `previous_method`, or `None` for the default.
    pub method: Option<ForwardingMethod>,
}

/// The text to import.
#[derive(Clone, Copy, Debug)]
pub struct ImportSource<'a> {
    /// The path, which appears in notes. Relative includes start in its directory.
    pub path: &'a Path,
    /// The content, in any encoding that is compatible with ASCII, or in UTF-16.
    pub bytes: &'a [u8],
}

/// The result of an import.
#[derive(Debug)]
pub struct ImportResult {
    /// What was changed or left out, with the most important notes last. After a refusal, they may explain its cause.
    pub notes: Vec<Note>,
    /// The configuration, or the reason why there is none.
    pub result: Result<Imported, ImportError>,
}

/// An imported configuration.
#[derive(Debug)]
pub struct Imported {
    /// The text of the configuration file.
    pub toml: String,
    /// The number of services in it.
    pub services: usize,
    /// What the operator must know before applying it, with the most dangerous last.
    pub warnings: Vec<String>,
    /// The files that the configuration's `send_file` fields name. The caller must write them.
    pub secret_files: Vec<SecretFile>,
    /// Further text for the summary, such as how to keep serving what is left out.
    pub advice: Vec<String>,
}

impl Imported {
    /// `left_out` is the number of services in the input that are not in `toml`.
    fn new(toml: String, services: usize, left_out: usize, notes: &Notes) -> Self {
        let losses =
            [(left_out, "service is", "services are"), (notes.lost_servers(), "server is", "servers are")];
        let mut warnings = Vec::new();
        for (count, one, several) in losses.into_iter().filter(|(count, ..)| *count > 0) {
            let lost = counted(count, one, several);
            warnings.push(format!("{lost} left out: see the notes before you switch the traffic"));
        }
        Self { toml, services, warnings, secret_files: Vec::new(), advice: Vec::new() }
    }
}

/// A check's request that may have a password.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SecretFile {
    /// The path, which is beside the key file.
    pub path: PathBuf,
    /// The request.
    pub content: SecretBytes,
}

impl SecretFile {
    /// Returns true if an existing file with this content serves the check. Earlier releases wrote no `QUIT`.
    pub fn accepts(&self, found: &[u8]) -> bool {
        self.content.0.strip_prefix(found).is_some_and(|rest| rest.is_empty() || rest == REDIS_QUIT)
    }
}

/// Converts `input` to a configuration that is valid on `host`. Included files come from `files`.
pub fn import(
    input: ImportSource<'_>,
    options: &Options,
    files: &dyn Files,
    host: &dyn Environment,
) -> ImportResult {
    import_all(&[input], options, files, host)
}

/// Like [`import`], for all files that HAProxy reads, in their order. The other formats have one file.
pub fn import_all(
    inputs: &[ImportSource<'_>],
    options: &Options,
    files: &dyn Files,
    host: &dyn Environment,
) -> ImportResult {
    let Some(first) = inputs.first() else {
        return ImportResult {
            notes: Vec::new(),
            result: Err(ImportError::of_options("there is no file to import")),
        };
    };
    let mut notes = Notes::default();
    let result = run(inputs, options, files, host, &mut notes);
    match limits::check(notes.count(), limits::MAX_NOTES, "notes", &Location::file(first.path)) {
        Ok(()) => ImportResult { notes: notes.into_sorted(), result },
        Err(refusal) => ImportResult { notes: Vec::new(), result: Err(refusal) },
    }
}

fn run(
    inputs: &[ImportSource<'_>],
    options: &Options,
    files: &dyn Files,
    host: &dyn Environment,
    notes: &mut Notes,
) -> Result<Imported, ImportError> {
    if options.site.as_deref().is_some_and(|site| !definition::is_site_name(site)) {
        return Err(ImportError::of_options(
            "--site needs a name of 1 to 32 letters, digits, '-', '_' or '.'",
        ));
    }
    let mut texts = Vec::new();
    let mut bytes = 0;
    for input in inputs {
        let file = Location::file(input.path);
        let text = files::decode(input.bytes, &file)?;
        bytes += input.bytes.len();
        limits::check(bytes, MAX_BYTES, "bytes", &file)?;
        texts.push((file, text));
    }
    if texts.iter().any(|(_, text)| haproxy::is_haproxy(text)) {
        return haproxy::import(&texts, options, files, host, notes);
    }
    if let Some((second, _)) = texts.get(1) {
        return Err(second.refuse("only HAProxy's configuration can be in several files"));
    }
    if !options.sources.is_empty() || !options.vips.is_empty() || options.keepalived.is_some() {
        return Err(texts[0]
            .0
            .refuse("found no section of HAProxy, which --source, --vip and --keepalived are for"));
    }
    import_director(&texts[0].1, inputs[0].path, options, files, host, notes)
}

/// Imports `keepalived.conf` or IPVS rules.
fn import_director(
    text: &str,
    path: &Path,
    options: &Options,
    files: &dyn Files,
    host: &dyn Environment,
    notes: &mut Notes,
) -> Result<Imported, ImportError> {
    let file = Location::file(path);
    let director = if ipvsadm::is_rules(text) {
        ipvsadm::read(text, &file, files, notes)?
    } else {
        keepalived::read(text, path, options, files, host, notes)?
    };
    if director.is_on_members {
        return floating::import(&director, options, host, &file, notes);
    }
    if director.virtual_servers.is_empty() && director.unusable == 0 {
        return Err(
            file.refuse("found neither a virtual_server nor a vrrp_instance, nor a rule of ipvsadm-save, nor a section of HAProxy")
        );
    }
    if options.on_members {
        return Err(ImportError::of_options("--on-members needs a keepalived file with a vrrp_instance"));
    }
    floating::note_possible_pair(&director, notes);
    let mut services = convert::services(&director, options, notes)?;
    let member = member::settings(&director, &services, options, host, notes)?;
    let interfaces = member::vip_interfaces(&director, &member, host, notes);
    for service in &mut services {
        service.settings.interface = interfaces.get(&service.settings.address).cloned();
        definition::keep_to_site(&mut service.settings, options.site.as_deref());
    }
    let validator = Validator::new(render::header(&member, options), host);
    services = validator.accepted(services, notes)?;
    convert::remove_catch_alls(&mut services, &director, options, notes);
    if services.is_empty() {
        return Err(file.refuse("no virtual server can be imported; the notes above give the reasons"));
    }
    services.iter().for_each(|service| role::note(service.role(), &service.location, notes));
    member::note_advertising(&director, &services, &member, &file, notes);

    let body: String = services.iter().map(Service::text).collect();
    let whole = validator.document(&body).map_err(|reason| file.refuse(reason))?;
    let toml = if options.services_only {
        services.iter().for_each(|service| service.note_scripts(notes));
        body.trim_start().to_owned()
    } else {
        whole
    };
    let left_out = convert::expected(&director, options) - services.len();
    Ok(Imported::new(toml, services.len(), left_out, notes))
}
