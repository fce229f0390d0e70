//! Checks a file that has only services, with the validator that `phalanx apply` reaches on a member.

use std::path::Path;
use std::process::ExitCode;

use phalanx_commands::{format_of, resolve_document};
use phalanx_config::{
    ConfigError, ConfigWarning, DocumentFormat, ForwarderKind, ServiceDefinitions, ServiceSpec, Validated,
    Validator, check_limits, counted, first, has_only_services, printable, printable_json,
};

use super::Show;
use crate::output::{print, print_error, report_invalid_file};

/// Returns true for JSON, which is never a configuration file, and for TOML that is not empty and has none of a member's
/// own sections.
pub(super) fn is_only_services(text: &str) -> bool {
    format_of(text) == DocumentFormat::Json || has_only_services(text)
}

/// Checks what does not depend on the cluster: neither a member's host nor the services in force are known here.
pub(super) fn check(file: &Path, text: &str, show: Show) -> ExitCode {
    let resolved = match resolve_document(file, text) {
        Ok(resolved) => resolved,
        Err(errors) => return report_invalid_file(file, &errors),
    };
    let Validated { value: services, warnings } =
        match Validator::default().services(&resolved.text, format_of(text)) {
            Ok(validated) => validated,
            Err(errors) => {
                let located = errors.into_iter().map(|error| ConfigError {
                    file: file.to_owned(),
                    line: resolved.original_line(error.line),
                    ..error
                });
                return report_invalid_file(file, &located.collect::<Vec<_>>());
            }
        };
    let shown = printable(&file.to_string_lossy());
    // The limits of raw sockets also hold for XDP.
    let excess = check_limits(ForwarderKind::Rawsock, &services).err();
    let excess = excess.map(|error| format!("{shown}: warning: a member would refuse this file: {error}."));
    let located = warnings.into_iter().map(|warning| ConfigWarning {
        file: file.to_owned(),
        line: resolved.original_line(warning.line),
        ..warning
    });
    let mut lines = first(excess.into_iter().chain(located.map(|warning| format!("{warning:#}"))));
    if show == Show::No {
        lines.extend(super::capacities(&shown, &services));
        lines.extend(super::stateless_note(&shown, &services));
        lines.extend(super::arp_note(&shown, None, &services));
        let count = counted(services.len(), "service", "services");
        lines.push(format!("{shown}: OK: {count} for `phalanx apply`; this is no member's configuration"));
        return print(&(lines.join("\n") + "\n"));
    }
    // Warnings go to stderr, so that stdout contains only the services.
    for line in &lines {
        print_error(line);
    }
    let document = ServiceDefinitions { service: services.iter().map(ServiceSpec::definition).collect() };
    if show == Show::Toml {
        return print(&document.to_toml());
    }
    match serde_json::to_string_pretty(&document) {
        Ok(json) => print(&(printable_json(&json) + "\n")),
        Err(error) => crate::output::fail(&format!("cannot print the services: {error}")),
    }
}
