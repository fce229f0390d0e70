//! Replaces the host names of backends by their addresses. Only commands do that, so that no member depends on DNS.

use std::collections::{BTreeSet, HashMap};
use std::fmt::Write as _;
use std::io;
use std::net::IpAddr;
use std::ops::Range;
use std::path::Path;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use crate::error::{ConfigError, ConfigErrorKind};
use crate::syntax::format::{DocumentFormat, TopLevel};
use crate::syntax::large_tree::with_parsed;
use crate::syntax::{document, json, size_limits, values};

/// A text that is a host name, and not a mistyped address.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostName(String);

impl HostName {
    /// Accepts a name whose last label begins with a letter (RFC 1123 §2.1). The resolver would take `10.1` for an address.
    pub fn parse(text: &str) -> Option<Self> {
        let mut labels = text.strip_suffix('.').unwrap_or(text).split('.');
        let is_name = labels.clone().all(values::is_name)
            && labels.next_back()?.starts_with(|first: char| first.is_ascii_alphabetic());
        is_name.then(|| Self(text.to_owned()))
    }

    /// The name as it was written.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The name that its backend gets, unless it is too long for that.
    pub fn backend_name(&self) -> Option<&str> {
        Some(self.0.trim_end_matches('.')).filter(|name| values::is_label(name))
    }

    /// Chooses among the resolver's addresses, and prefers the family of `vip`. A choice among several could differ with each run.
    pub fn choose(&self, found: &io::Result<Vec<IpAddr>>, vip: Option<IpAddr>) -> Result<IpAddr, String> {
        let name = &self.0;
        let found = found
            .as_ref()
            .map_err(|error| format!("cannot resolve {name} ({error}): correct it, or give an address"))?;
        let fits = |address: &&IpAddr| vip.is_none_or(|vip| vip.is_ipv4() == address.is_ipv4());
        // Debian's installer gives a machine's own name the address 127.0.1.1 in /etc/hosts.
        let has_other = found.iter().any(|address| !address.is_loopback());
        let candidates = || found.iter().filter(move |address| !(has_other && address.is_loopback()));
        let mut addresses: BTreeSet<&IpAddr> = candidates().filter(fits).collect();
        if addresses.is_empty() {
            addresses.extend(candidates());
        }
        match Vec::from_iter(addresses)[..] {
            [] => Err(format!("{name} has no address: correct it, or give an address")),
            [address] => Ok(*address),
            [first, second, ..] => Err(format!(
                "{name} has several addresses, such as {first} and {second}: give each as a backend"
            )),
        }
    }

    /// The note for the operator.
    pub fn describe(&self, address: IpAddr) -> String {
        format!("resolved {} to {address}; the backend keeps this address if the name changes", self.0)
    }
}

/// A document of services whose backends all have addresses.
#[derive(Debug, Default)]
pub struct ResolvedDocument {
    /// The new document.
    pub text: String,
    /// A sentence for each name.
    pub notes: BTreeSet<String>,
    /// The numbers of the lines that the original lacks.
    added_lines: Vec<usize>,
}

impl ResolvedDocument {
    /// Translates a line number to that of the original.
    pub fn original_line(&self, line: usize) -> usize {
        line - self.added_lines.partition_point(|added| *added <= line)
    }
}

/// Replaces each host name in a backend's `address`, and gives the backend that name unless it has one. `look_up` gets each name
/// once, and returns their results in that order. An invalid document is returned as it is, for the validator to report.
pub fn resolve_host_names(
    file: &Path,
    text: &str,
    format: DocumentFormat,
    look_up: impl FnOnce(&[HostName]) -> Vec<io::Result<Vec<IpAddr>>>,
) -> Result<ResolvedDocument, Vec<ConfigError>> {
    let mut resolved = ResolvedDocument::default();
    let occurrences = occurrences(text, format);
    let hosts: BTreeSet<HostName> = occurrences.iter().map(|one| one.host.clone()).collect();
    let hosts = Vec::from_iter(hosts);
    let answers: HashMap<&HostName, _> = hosts.iter().zip(look_up(&hosts)).collect();
    let mut errors = Vec::new();
    let mut copied = 0;
    let mut line = 1;
    for Occurrence { host, span, vip, takes_name, is_inline } in occurrences {
        let before = &text[copied..span.start];
        line += before.matches('\n').count();
        resolved.text += before;
        copied = span.end;
        match host.choose(&answers[&host], vip) {
            Ok(address) => {
                let _ = write!(resolved.text, "\"{address}\"");
                resolved.notes.insert(host.describe(address));
            }
            Err(message) => {
                let field = "service.backend.address".to_owned();
                errors.push(ConfigError {
                    file: file.to_owned(),
                    line,
                    field,
                    kind: ConfigErrorKind::Value,
                    message,
                });
            }
        }
        let Some(name) = host.backend_name().filter(|_| takes_name) else { continue };
        let key = match format {
            DocumentFormat::Json => ", \"name\":",
            DocumentFormat::Toml if is_inline => ", name =",
            DocumentFormat::Toml => {
                resolved.added_lines.push(line + resolved.added_lines.len() + 1);
                "\nname ="
            }
        };
        let _ = write!(resolved.text, "{key} \"{name}\"");
    }
    resolved.text += &text[copied..];
    if errors.is_empty() { Ok(resolved) } else { Err(document::first_errors(errors)) }
}

/// A backend whose address is a host name.
struct Occurrence {
    host: HostName,
    /// The name's place, with its quotes.
    span: Range<usize>,
    vip: Option<IpAddr>,
    /// The backend has no name, and no backend of its service on another host has this one.
    takes_name: bool,
    is_inline: bool,
}

/// Returns the occurrences in the order of the text.
fn occurrences(text: &str, format: DocumentFormat) -> Vec<Occurrence> {
    let Ok(bytes) = size_limits::estimate(text, format) else { return Vec::new() };
    let parse = || match format {
        DocumentFormat::Toml => DeTable::parse(text).ok().map(Spanned::into_inner),
        DocumentFormat::Json => json::parse(text, TopLevel::ArrayOf("service")).ok(),
    };
    with_parsed(bytes, parse, |root| {
        let services = items(root.as_ref().and_then(|root| root.get("service")));
        services.flat_map(|service| in_service(text, format, service)).collect()
    })
}

fn in_service(text: &str, format: DocumentFormat, service: &Spanned<DeValue<'_>>) -> Vec<Occurrence> {
    let vip = string(service, "address").and_then(|address| address.parse().ok());
    let backends = || items(service.get_ref().get("backend"));
    let taken: BTreeSet<&str> = backends()
        .filter_map(|backend| string(backend, "name").filter(|name| string(backend, "address") != Some(name)))
        .collect();
    let mut found = Vec::new();
    for backend in backends() {
        let Some((address, written)) = backend.get_ref().get("address").zip(string(backend, "address"))
        else {
            continue;
        };
        let Some(host) = HostName::parse(written) else { continue };
        let mut span = address.span();
        if format == DocumentFormat::Json {
            // A JSON string's span is only its closing quote.
            span.start = text[..span.start].rfind('"').unwrap_or(span.start);
        }
        let takes_name = backend.get_ref().get("name").is_none() && !taken.contains(written);
        let is_inline = text.as_bytes().get(backend.span().start) == Some(&b'{');
        found.push(Occurrence { host, span, vip, takes_name, is_inline });
    }
    found
}

fn items<'a, 'i>(list: Option<&'a Spanned<DeValue<'i>>>) -> impl Iterator<Item = &'a Spanned<DeValue<'i>>> {
    list.and_then(|list| list.get_ref().as_array()).into_iter().flatten()
}

fn string<'a>(table: &'a Spanned<DeValue<'_>>, key: &str) -> Option<&'a str> {
    table.get_ref().get(key)?.get_ref().as_str()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(text: &str, format: DocumentFormat) -> Result<ResolvedDocument, Vec<ConfigError>> {
        let mut asked = BTreeSet::new();
        let look_up = |host: &HostName| {
            assert!(asked.insert(host.0.clone()), "{host:?} is resolved twice");
            let addresses = match host.as_str() {
                "app" => "127.0.1.1 fd00::21 10.0.1.21 10.0.1.21",
                "pool" => "10.0.1.21 10.0.1.22",
                _ => return Err(io::ErrorKind::NotFound.into()),
            };
            Ok(addresses.split(' ').map(|address| address.parse().unwrap()).collect())
        };
        resolve_host_names(Path::new("f"), text, format, |hosts| hosts.iter().map(look_up).collect())
    }

    const SERVICE: &str = "[[service]]\naddress = \"10.0.1.100\"\n";

    #[test]
    fn name_becomes_an_address_of_the_vips_family_and_names_its_backend() {
        for (written, expected) in [
            (
                "[[service.backend]]\naddress = 'app' # é",
                "[[service.backend]]\naddress = \"10.0.1.21\"\nname = \"app\" # é",
            ),
            (
                r#"backend = [{ address = "app" }, { address = "app", port = 81 }]"#,
                r#"backend = [{ address = "10.0.1.21", name = "app" }, { address = "10.0.1.21", name = "app", port = 81 }]"#,
            ),
            (
                r#"backend = [{ address = "app" }, { address = "10.0.1.9", name = "app" }]"#,
                r#"backend = [{ address = "10.0.1.21" }, { address = "10.0.1.9", name = "app" }]"#,
            ),
            (
                r#"backend = [{ name = "a", address = "app" }]"#,
                r#"backend = [{ name = "a", address = "10.0.1.21" }]"#,
            ),
            (r#"backend = [{ address = "10.0.1.2l" }]"#, r#"backend = [{ address = "10.0.1.2l" }]"#),
            ("backend = [", "backend = ["),
        ] {
            assert_eq!(
                resolve(&format!("{SERVICE}{written}"), DocumentFormat::Toml).unwrap().text,
                format!("{SERVICE}{expected}")
            );
        }
        let json =
            resolve(r#"[{"backend": [{"address": "app"}], "address": "fd00::1"}]"#, DocumentFormat::Json)
                .unwrap();
        assert_eq!(
            json.text,
            r#"[{"backend": [{"address": "fd00::21", "name": "app"}], "address": "fd00::1"}]"#
        );
    }

    #[test]
    fn errors_have_the_lines_of_the_original() {
        let services = |hosts: [&str; 2]| {
            hosts.map(|host| format!("{SERVICE}[[service.backend]]\naddress = \"{host}\"\n")).concat()
        };
        let resolved = resolve(&services(["app", "app"]), DocumentFormat::Toml).unwrap();
        assert_eq!([0, 4, 5, 6, 9, 10].map(|line| resolved.original_line(line)), [0, 4, 4, 5, 8, 8]);
        let errors = resolve(&services(["gone", "pool"]), DocumentFormat::Toml).unwrap_err();
        assert_eq!([errors[0].line, errors[1].line], [4, 8]);
        assert!(errors[1].message.contains("several addresses"), "{errors:?}");
    }
}
