//! Parses and validates log levels and filters.
//!
//! `tracing-subscriber` treats any word that is not a level as a module name. `level = "warning"` would enable only a
//! module `warning`, which does not exist, and would suppress everything else, including errors. Such a word is
//! therefore rejected. A target that does not exist is only a warning, because modules move between releases.

use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

use crate::{nearest, shown};

/// The valid log levels and filters, worded for error messages.
pub const EXPECTED: &str =
    "\"error\", \"warn\", \"info\", \"debug\" or \"trace\", or a filter like \"info,phalanx=debug\"";

/// The accepted log level names and aliases, each with its canonical name.
const LEVELS: [(&str, &str); 14] = [
    ("off", "off"),
    ("error", "error"),
    ("err", "error"),
    ("warn", "warn"),
    ("warning", "warn"),
    ("info", "info"),
    ("debug", "debug"),
    ("trace", "trace"),
    ("0", "off"),
    ("1", "error"),
    ("2", "warn"),
    ("3", "info"),
    ("4", "debug"),
    ("5", "trace"),
];

/// The crates in this program that log, by their target names.
const CRATES: [&str; 46] = [
    "aya",
    "aya_obj",
    "h2",
    "hyper_rustls",
    "hyper_util",
    "jiff",
    "jiff_core",
    "jni",
    "kube_client",
    "kube_runtime",
    "netlink_packet_route",
    "netlink_sys",
    "phalanx",
    "phalanx_admin",
    "phalanx_admin_server",
    "phalanx_advertise",
    "phalanx_bgp",
    "phalanx_catalog",
    "phalanx_config",
    "phalanx_control",
    "phalanx_decisions",
    "phalanx_flow",
    "phalanx_forwarder",
    "phalanx_forwarder_rawsock",
    "phalanx_forwarder_xdp",
    "phalanx_health",
    "phalanx_host",
    "phalanx_integration",
    "phalanx_kubernetes",
    "phalanx_linux",
    "phalanx_membership",
    "phalanx_replication",
    "phalanx_services",
    "phalanx_sim",
    "phalanx_status",
    "quinn",
    "quinn_proto",
    "quinn_udp",
    "rustls",
    "rustls_platform_verifier",
    "tower",
    "tower_http",
    "tracing",
    "tracing_log",
    "tracing_subscriber",
    "xtask",
];

/// The top-level modules of the program.
const MODULES: &[&str] = &[
    "backend_setup",
    "check",
    "cli",
    "daemon",
    "decap",
    "detach",
    "import",
    "init",
    "limits",
    "logging",
    "malloc_arenas",
    "static_pod",
];

/// A validated log filter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Levels {
    /// The log filter in `tracing-subscriber` syntax.
    pub filter: String,
    /// Warnings about directives that have no effect or hide errors. Each is a sentence without the final full stop.
    pub warnings: Vec<String>,
}

impl Levels {
    /// Parses a level or a filter. One that would disable logging by accident is rejected, with the level that was
    /// probably meant.
    pub fn parse(text: &str) -> Result<Self, Option<&'static str>> {
        let near = nearest(text, LEVELS.iter().filter(|(name, _)| name.len() > 1).map(|(name, _)| *name));
        let refused = || near.or_else(|| text.trim().eq_ignore_ascii_case("verbose").then_some("debug"));
        if text.contains(['[', '{']) {
            // Filters on spans and fields are for experts, so only their syntax is checked.
            let filter = text.trim().to_owned();
            return match EnvFilter::builder().parse(&filter) {
                Ok(_) => Ok(Self { filter, warnings: Vec::new() }),
                Err(_) => Err(refused()),
            };
        }
        let (mut directives, mut warnings) = (Vec::new(), Vec::new());
        let (mut matches_something, mut logs_errors) = (false, false);
        for directive in text.split(',').map(str::trim).filter(|directive| !directive.is_empty()) {
            let (target, name) = match directive.split_once('=') {
                Some((target, level)) => (Some(target.trim()), level.trim()),
                None if level(directive).is_some() => (None, directive),
                // A target without a level enables all levels.
                None => (Some(directive), ""),
            };
            let name = if name.is_empty() { "trace" } else { name };
            let level = level(name).ok_or_else(refused)?;
            let Some(target) = target else {
                (matches_something, logs_errors) = (true, level != "off" || logs_errors);
                if level == "off" {
                    warnings.push(
                        "\"off\" disables logging, including errors, for all targets without their own \
                        level"
                            .to_owned(),
                    );
                }
                directives.push(level.to_owned());
                continue;
            };
            if logs(target) {
                matches_something = true;
                logs_errors |= "phalanx".starts_with(target) && level != "off";
            } else {
                let target = shown(target);
                warnings.push(format!(
                    "no log target is named {target}, so that directive has no effect: remove it"
                ));
            }
            directives.push(format!("{target}={level}"));
        }
        // A word alone is probably a misspelt level.
        let names_target = text.contains(['=', ':', '_']);
        if !matches_something && names_target {
            directives.insert(0, "info".to_owned());
        }
        let filter = directives.join(",");
        if !matches_something && !names_target || EnvFilter::builder().parse(&filter).is_err() {
            return Err(refused());
        }
        if !logs_errors && warnings.is_empty() {
            warnings.push(
                "errors from other targets are not logged: start the filter with \"error,\"".to_owned(),
            );
        }
        Ok(Self { filter, warnings })
    }
}

fn level(name: &str) -> Option<&'static str> {
    let name = name.to_ascii_lowercase();
    let level = LEVELS.iter().find(|(known, _)| *known == name).map(|(_, level)| *level)?;
    debug_assert!(level.parse::<LevelFilter>().is_ok(), "{level}");
    Some(level)
}

/// Returns true if some log target in this program may start with `target`.
fn logs(target: &str) -> bool {
    match target.split_once("::") {
        None => !target.is_empty() && CRATES.iter().any(|name| name.starts_with(target)),
        Some(("phalanx", module)) => {
            let module = module.split("::").next().unwrap_or(module);
            MODULES.iter().any(|name| name.starts_with(module))
        }
        Some((name, _)) => CRATES.contains(&name),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn filter(text: &str) -> String {
        Levels::parse(text).unwrap_or_else(|near| panic!("{text:?}: {near:?}")).filter
    }

    #[test]
    fn level_aliases_are_normalised() {
        for (text, means) in [
            ("info", "info"),
            (" info", "info"),
            ("INFO\n", "info"),
            ("warning", "warn"),
            ("Warning", "warn"),
            ("err", "error"),
            ("3", "info"),
            ("info, phalanx = Debug", "info,phalanx=debug"),
            ("info,", "info"),
            ("phalanx", "phalanx=trace"),
            ("phalanx::daemon=warning,error", "phalanx::daemon=warn,error"),
        ] {
            assert_eq!(filter(text), means, "{text:?}");
            assert_eq!(Levels::parse(text).unwrap().warnings, [""; 0], "{text:?}");
        }
    }

    #[test]
    fn filter_that_would_disable_logging_is_rejected() {
        for text in ["", " ", ",", "verbose", "inof", "all", "info=phalanx", "a=b=c", "phalanx=loud", "[x"] {
            assert!(Levels::parse(text).is_err(), "{text:?}");
        }
        assert_eq!(Levels::parse("inof"), Err(Some("info")));
        assert_eq!(Levels::parse("verbose"), Err(Some("debug")));
    }

    #[test]
    fn ineffective_or_error_hiding_filter_is_a_warning() {
        for (text, words) in [
            ("info,phalnax=debug", "named phalnax"),
            ("info,verbose", "named verbose"),
            ("info,phalanx::deamon=debug", "named phalanx::deamon"),
            ("off", "including errors"),
            ("quinn=debug", "errors from other targets"),
        ] {
            let warnings = Levels::parse(text).unwrap().warnings;
            assert!(warnings.len() == 1 && warnings[0].contains(words), "{text}: {warnings:?}");
        }
        assert_eq!(Levels::parse("info,[request{id=1}]=trace").unwrap().warnings, [""; 0]);
    }

    #[test]
    fn filter_with_only_unknown_targets_is_a_warning_and_logs_at_the_default_level() {
        for text in ["phalanx::health=debug", "phalanx_rebalancer", "phalnax=debug"] {
            let Levels { filter, warnings } = Levels::parse(text).unwrap();
            assert!(filter.starts_with("info,"), "{filter}");
            assert!(warnings.len() == 1 && warnings[0].contains("no log target is named"), "{warnings:?}");
        }
    }

    /// Negative control: `tracing-subscriber` itself accepts a misspelt level, and then logs nothing.
    #[test]
    fn env_filter_treats_a_misspelt_level_as_a_module() {
        let filter = EnvFilter::builder().parse("inof").expect("EnvFilter accepts it");
        assert_eq!(filter.to_string(), "inof=trace");
    }

    #[test]
    fn module_list_covers_the_program() {
        for line in include_str!("../../phalanx/src/lib.rs").lines() {
            if let Some(name) = line.split_once("mod ").and_then(|(_, name)| name.strip_suffix(';')) {
                assert!(MODULES.contains(&name), "{name} is missing");
            }
        }
    }

    #[test]
    fn crate_list_covers_all_logging_dependencies() {
        let lock: toml::Table = include_str!("../../../Cargo.lock").parse().unwrap();
        let packages = lock["package"].as_array().unwrap();
        let dependencies = |package: &toml::Value| -> Vec<String> {
            let all =
                package.get("dependencies").and_then(toml::Value::as_array).cloned().unwrap_or_default();
            all.iter().filter_map(|name| Some(name.as_str()?.split(' ').next()?.to_owned())).collect()
        };
        let (mut waiting, mut seen) = (vec!["phalanx".to_owned()], BTreeSet::new());
        while let Some(name) = waiting.pop() {
            if !seen.insert(name.clone()) {
                continue;
            }
            for package in packages.iter().filter(|package| package["name"].as_str() == Some(&name)) {
                let dependencies = dependencies(package);
                if dependencies.iter().any(|name| name == "tracing" || name == "log") {
                    let name = name.replace('-', "_");
                    assert!(CRATES.contains(&name.as_str()), "{name} may log, and is missing here");
                }
                waiting.extend(dependencies);
            }
        }
    }
}
