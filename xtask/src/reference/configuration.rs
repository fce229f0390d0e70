//! The fields of the configuration file.
//!
//! The reader decides which fields exist, and what their values and defaults are. The doc comment of the struct's field
//! is the description, and is checked against the reader. Its form is:
//!
//! ```text
//! DESCRIPTION. [Cluster-wide.] [Value: FORM.] [Default: VALUE.]
//! ```
//!
//! `Value:` is needed only if the reader has no range or list of keywords for the field, and `Default:` unless the field
//! is required. `#[doc(alias)]` gives the names in the file if they differ from the struct's.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::Result;
use phalanx_config::is_reloadable;

use super::doc_comments::{Item, items, split_label};
use super::markdown::code_list;
use super::source_scan::crate_source;
use super::{Parts, unless};
use probe::Probe;

mod probe;

/// Each section of the file, and the structs whose fields describe it.
const SECTIONS: &[(&str, &[&str])] = &[
    ("[member]", &["MemberConfig"]),
    ("[cluster]", &["ClusterConfig"]),
    ("[forwarder]", &["ForwarderConfig"]),
    ("[admin]", &["AdminConfig", "AdminTls"]),
    ("[log]", &["LogConfig"]),
    ("[bgp]", &["BgpConfig", "RouteAttributes"]),
    ("[[bgp.peer]]", &["BgpPeer", "RouteAttributes"]),
    ("[kubernetes]", &["KubernetesConfig"]),
    ("[[kubernetes.pool]]", &["AddressPool"]),
    ("[[service]]", &["ServiceDefinition"]),
    ("[[service.backend]]", &["BackendDefinition"]),
    ("[service.health]", &["HealthDefinition"]),
    ("[service.backend.health]", &[]),
    ("[service.bgp]", &[]),
    ("[kubernetes.pool.bgp]", &[]),
    ("[[hook]]", &["HookConfig"]),
    ("[[tracker]]", &["TrackerConfig"]),
];

/// Begins the comment of a struct's field that the file does not have.
const NOT_A_SETTING: &str = "Not a setting:";
const CLUSTER_WIDE: &str = "Cluster-wide.";

pub(super) fn parts(crates: &Path) -> Result<Parts> {
    describe(&crate_source(&crates.join("config")))
}

fn describe(source: &str) -> Result<Parts> {
    let probe = Probe::new()?;
    let sections: Vec<&str> = SECTIONS.iter().map(|(header, _)| header.trim_matches(['[', ']'])).collect();
    let mut undescribed: BTreeSet<&str> =
        phalanx_config::field_names().filter(|name| !sections.contains(name)).collect();
    let (mut parts, mut problems) = (Parts::new(), Vec::new());
    for (section, (header, structs)) in sections.iter().zip(SECTIONS) {
        for name in *structs {
            for mut item in items(source, &format!("pub struct {name}"))? {
                if item.names.len() > 1
                    && !undescribed.contains(format!("{section}.{}", item.names[0]).as_str())
                {
                    item.names.remove(0);
                }
                let paths: Vec<String> = item.names.iter().map(|name| format!("{section}.{name}")).collect();
                if item.text.starts_with(NOT_A_SETTING) || sections.contains(&paths[0].as_str()) {
                    continue;
                }
                let entry = match paths.iter().find(|path| !undescribed.remove(path.as_str())) {
                    Some(path) => Err(format!(
                        "the reader does not accept {path}: read it, or give its name in the file with #[doc(alias = \"..\")], \
                         or begin the comment with `{NOT_A_SETTING}`"
                    )),
                    None => entry(header, &item, &paths[0], &probe),
                };
                match entry {
                    Ok(entry) => *parts.entry((*section).to_owned()).or_default() += &entry,
                    Err(problem) => {
                        problems.push(format!("crates/config, {name}::{}: {problem}", item.names[0]))
                    }
                }
            }
        }
    }
    for path in undescribed {
        let section = path
            .rsplit_once('.')
            .and_then(|(section, _)| sections.iter().position(|known| *known == section));
        problems.push(match section.and_then(|index| SECTIONS[index].1.first()) {
            Some(name) => {
                format!("crates/config: {path} has no description: add a field with a doc comment to {name}")
            }
            None => format!("{path} has no description: add its section to SECTIONS in {}", file!()),
        });
    }
    unless(&problems, parts)
}

/// Returns the page's entry for one field, or what is wrong with its comment.
fn entry(header: &str, item: &Item, path: &str, probe: &Probe) -> Result<String, String> {
    let (text, default) = split_label(&item.text, "Default:");
    let (text, value) = split_label(text, "Value:");
    let (description, is_cluster_wide) =
        text.strip_suffix(CLUSTER_WIDE).map_or((text, false), |text| (text.trim(), true));
    if description.is_empty() {
        return Err("begin the doc comment with a description".to_owned());
    }
    if probe.must_match(path) && !is_cluster_wide {
        return Err(format!("members must agree on it: end the comment's description with `{CLUSTER_WIDE}`"));
    }
    let value = value.map(|value| value.trim_end_matches('.').to_owned()).or_else(|| probe.values(path));
    let value = value.ok_or("add `Value: FORM.` to the doc comment, before any `Default:`")?;
    let default = match default.map(|default| default.trim_end_matches('.')) {
        Some(default) => {
            check_default(default, &probe.defaults(path)).map(|()| format!("Default: {default}"))?
        }
        None if probe.is_required(path) => "Required".to_owned(),
        None => {
            let defaults = probe.defaults(path);
            let default = if defaults.is_empty() { "none".to_owned() } else { code_list(defaults) };
            return Err(format!("end the doc comment with \"Default: {default}.\""));
        }
    };
    let reloads = is_reloadable(path);
    let mut entry = format!("### `{header} {}`\n\n- Value: {value}\n- {default}\n", item.names.join("`, `"));
    entry += match (is_cluster_wide, reloads) {
        (true, _) => "- Cluster-wide; a change needs a restart\n",
        (false, true) => "- A reload applies a change\n",
        (false, false) => "- A change needs a restart\n",
    };
    Ok(format!("{entry}\n{description}\n\n"))
}

/// Checks a stated default against those that the reader chose in different files.
///
/// If the text begins with a TOML value, it must begin with the first default and mention the others. Otherwise it
/// describes a default that is empty or follows from other settings.
fn check_default(stated: &str, defaults: &[String]) -> Result<(), String> {
    let spans: Vec<&str> = stated.split('`').skip(1).step_by(2).collect();
    let first = spans.first().filter(|span| stated.starts_with('`') && span.parse::<toml::Value>().is_ok());
    let is_right = match (first, defaults) {
        (Some(first), [default, others @ ..]) => {
            first == default && others.iter().all(|other| spans.contains(&&**other))
        }
        (Some(_), []) => {
            return Err(format!(
                "`phalanx check --show` has no default to compare with {stated}: print the field there, and add a \
                 service to which it applies to {}",
                probe::FILE
            ));
        }
        (None, [default]) => ["\"\"", "[]"].contains(&default.as_str()),
        (None, _) => true,
    };
    if is_right {
        Ok(())
    } else {
        Err(format!("the comment has \"Default: {stated}\", but the reader's is {}", code_list(defaults)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Edits of the comments that must each be reported. Whether the unedited comments pass is left to
    /// `cargo xtask reference --check`.
    #[test]
    fn comment_that_contradicts_the_reader_is_reported() {
        let source = crate_source(&crate::root().unwrap().join("crates/config"));
        let problems =
            |source: &str| describe(source).err().map(|error| error.to_string()).unwrap_or_default();
        let before = problems(&source);
        for (from, to, reported) in [
            ("pub threads: u16", "pub workers: u16", "forwarder.threads has no description"),
            ("pub threads: u16", "pub workers: u16", "does not accept forwarder.workers"),
            ("Default: `7946`.", "Default: `7000`.", "but the reader's is `7946`"),
            ("Default: `7946`.", "Default: none.", "but the reader's is `7946`"),
            ("Default: `7946`.", "", "end the doc comment with \"Default: `7946`.\""),
            ("`\"1m\"` for UDP", "`\"2m\"` for UDP", "ServiceDefinition::idle_timeout"),
            (CLUSTER_WIDE, "", "ClusterConfig::handoff_port: members must agree"),
        ] {
            let after = problems(&source.replace(from, to));
            assert!(after.contains(reported) && !before.contains(reported), "{from}: {after}");
        }
    }
}
