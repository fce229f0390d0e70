//! Converts `haproxy.cfg` to `snat` services. References are to the manual and the sources of HAProxy 2.6.
//!
//! ```text
//! words, conditionals ─► sections ─► proxy ─► listeners, route, pool ─► convert ─► validate ─► render
//! ```
//!
//! A setting whose absence could change which clients reach which servers is an [`Obstacle`], and so is an unknown keyword:
//! its section is left out whole. Any other difference gets a note. Notes quote keywords and names, but no values.

use std::collections::{BTreeSet, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use phalanx_config::{Environment, ServiceDefinition};

use crate::files::{Files, MAX_BYTES};
use crate::ipvs::IpvsPorts;
use crate::notes::{ImportError, Location, Notes, Obstacle};
use crate::validate::Validator;
use crate::{Imported, Options, SecretFile, definition, limits, member, render};

mod address_set;
mod balance;
mod bind;
mod check;
mod check_lines;
mod conditionals;
mod convert;
mod http_check;
mod keywords;
mod listeners;
mod names;
mod plain_http;
mod pool;
mod probe;
mod proxies;
mod proxy;
mod resolver;
mod route;
mod rules;
mod sections;
mod server;
mod tcp_check;
mod values;
mod variables;
mod vips;
mod words;

use convert::Converted;
pub(crate) use sections::is_haproxy;

/// `texts` has at least one file.
pub(crate) fn import(
    texts: &[(Location, String)],
    options: &Options,
    files: &dyn Files,
    host: &dyn Environment,
    notes: &mut Notes,
) -> Result<Imported, ImportError> {
    if options.previous.is_some() || !options.marks.is_empty() || options.on_members {
        return Err(ImportError::of_options(
            "--previous, --fwmark and --on-members do not apply to HAProxy's files",
        ));
    }
    let file = &texts[0].0;
    let sections = sections::read(texts, &options.variables, notes)?;
    let proxies = proxies::Proxies::read(&sections, options.http_as_tcp)?;
    let mut director = vips::director(options, files, host, notes)?;
    let directory = options.key_file.parent().unwrap_or(Path::new(""));
    let resolver = resolver::Resolver::new(&proxies, files, options);
    let mut converted =
        convert::services(&proxies, &vips::all(&director, options), directory, files, resolver, notes)?;
    let nothing =
        || file.refuse("no frontend or listen section can be imported; the notes above give the reasons");
    if converted.services.is_empty() {
        return Err(nothing());
    }
    // The notes would bury an error in the options.
    vips::require_addresses(&converted.services, options).inspect_err(|_| *notes = Notes::default())?;
    let replacements = vips::replace_only_address(&mut converted, &options.vips);

    let used: HashSet<IpAddr> = converted.services.iter().map(|service| service.definition.address).collect();
    director.floating.iter_mut().for_each(|floating| floating.is_vip = used.contains(&floating.address));
    let options =
        &Options { answer_arp: options.answer_arp || options.route_table.is_none(), ..options.clone() };
    let member = member::settings_for(&director, &[], &used, options, host, notes)?;
    let interfaces = member::vip_interfaces(&director, &member, host, notes);
    let validator = Validator::new(render::header(&member, options), host);
    let mut body = String::new();
    for mut service in std::mem::take(&mut converted.services) {
        let vip = service.definition.address;
        let source = options.sources.iter().find(|source| source.addr().is_ipv4() == vip.is_ipv4());
        service.definition.source = source.map(ToString::to_string);
        service.definition.interface = interfaces.get(&vip).cloned();
        definition::keep_to_site(&mut service.definition, options.site.as_deref());
        let text = source.map(|_| render::service(&service.location, &service.definition));
        match accepted(text, &validator).inspect_err(|_| *notes = Notes::default())? {
            Ok(text) => {
                body += &text;
                if options.site.is_some() && has_writer_without_role(&service.definition) {
                    let what = "each site chooses by itself between the server and its backups, as HAProxy does, so two servers \
                                may take writes while the WAN is cut: use a check that only the primary passes";
                    notes.review(&service.location, what);
                }
                limits::check(body.len(), MAX_BYTES, "bytes of configuration", &service.location)?;
                converted.services.push(service);
            }
            Err(why) => {
                notes.lost(
                    &service.location,
                    format!("{} on {}", service.section, SocketAddr::new(vip, service.port)),
                    why,
                );
                validator.check_budget(&service.location)?;
                converted.left_out += 1;
                converted.remaining.push((vip, IpvsPorts::One(service.port)));
            }
        }
    }
    if converted.services.is_empty() {
        return Err(nothing());
    }
    let whole = validator.document(&body).map_err(|reason| file.refuse(reason))?;
    vips::note_advertising(&converted.services, &director, options, notes);
    notes.usual(file, "firewalls");
    notes.usual(file, "weight");
    if member.is_alone && !options.services_only {
        notes.review(
            file,
            format!("the only seed is this host ({}): name all members with --seeds", member.seeds[0]),
        );
    }
    let toml = if options.services_only { body.trim_start().to_owned() } else { whole };
    let mut imported = Imported::new(toml, converted.services.len(), converted.left_out, notes);
    imported.secret_files = secret_files(&mut converted, options, notes);
    imported.advice.extend(advice(&converted).into_iter().chain(replacements));
    imported.warnings.extend(vips::warn_of_other_servers(&converted, options));
    imported.warnings.extend(vips::warn_of_remaining(&converted.services, &options.vips));
    Ok(imported)
}

fn has_writer_without_role(service: &ServiceDefinition) -> bool {
    let regular = service.backend.iter().filter(|backend| backend.spare.is_none()).count();
    let has_role = service.primary_only.or(service.replicas_only).or(service.may_be_empty).is_some();
    regular == 1 && service.backend.len() > 1 && !has_role
}

/// Returns a service's text if the configuration reader accepts it, or else the reason. An invalid `--source` ends the import.
fn accepted(text: Option<String>, validator: &Validator<'_>) -> Result<Result<String, String>, ImportError> {
    let Some(text) = text else { return Ok(Err("no --source has the address family of its VIP".to_owned())) };
    let Err(why) = validator.document(&text) else { return Ok(Ok(text)) };
    match validator.source_problem(&text) {
        Some(why) => Err(ImportError::of_options(format!("--source does not fit: {why}"))),
        None => Ok(Err(why)),
    }
}

fn secret_files(converted: &mut Converted, options: &Options, notes: &mut Notes) -> Vec<SecretFile> {
    let mut found = Vec::new();
    for service in &converted.services {
        for path in definition::checks(&service.definition).filter_map(|check| check.send_file.as_ref()) {
            found.extend(converted.secret_files.remove(path));
            if options.services_only {
                let what = "the check's request may have a password, and `phalanx apply` refuses send_file, so put this \
                            service into the configuration file";
                notes.review_traffic(&service.location, what);
            }
        }
    }
    found
}

/// Says how HAProxy keeps serving the sections that are left out, if the members take their VIP.
fn advice(converted: &Converted) -> Option<String> {
    /// More would hide the rest of the summary.
    const MAX_LISTED: usize = 20;
    let used: BTreeSet<IpAddr> =
        converted.services.iter().map(|service| service.definition.address).collect();
    let mut remaining = Vec::new();
    for &(address, ports) in &converted.remaining {
        // Without --vip and --keepalived, `bind *` is still unspecified.
        let is_covered = |vip: &&IpAddr| {
            **vip == address || (address.is_unspecified() && vip.is_ipv4() == address.is_ipv4())
        };
        remaining.extend(used.iter().filter(is_covered).map(|vip| (*vip, ports)));
        if remaining.len() > limits::MAX_SERVICES {
            break;
        }
    }
    let (address, ports) = *remaining.first()?;
    let mut list: Vec<String> =
        remaining.iter().take(MAX_LISTED).map(|(address, ports)| format!("{address} port {ports}")).collect();
    if remaining.len() > MAX_LISTED {
        list.push(format!("{} more", remaining.len() - MAX_LISTED));
    }
    let (port, check_port) = match ports {
        IpvsPorts::Range(first, _) => (format!("\"{ports}\""), format!(", port = {first}")),
        _ => (ports.to_string(), String::new()),
    };
    let example = format!(
        "[[service]]\nname = \"haproxy-{ports}\"\naddress = \"{address}\"\nport = {port}\nbackends = \"members\"\n\
         health = {{ kind = \"tcp\"{check_port} }}"
    );
    Some(format!(
        "the members take all packets for a VIP. To keep the sections that are left out, run HAProxy with those on every \
         member, with net.ipv4.ip_nonlocal_bind = 1 or its IPv6 counterpart, and add a service like this one for each of {}:\n{example}\n\
         if a server of an imported service runs on a member, use method \"snat\" instead, with the members' addresses as \
         the backends: HAProxy must then listen on those, and sees the source prefix in place of its clients",
        list.join(", ")
    ))
}
