//! Reads the `[[hook]]` sections.

use std::net::IpAddr;
use std::time::Duration;

use crate::error::ConfigErrorKind as Kind;
use crate::read::script_check;
use crate::syntax::toml_reader::Section;
use crate::syntax::values::{self, HOUR, MINUTE, MS};
use crate::{Environment, HookConfig, shown};

/// A cloud's API takes a few seconds to move an address.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn hooks(root: &mut Section<'_, '_>, environment: &dyn Environment) -> Vec<HookConfig> {
    let read = |mut section| {
        let hook = hook(&mut section, environment);
        section.finish();
        hook
    };
    root.sections("hook").map(read).collect()
}

/// Reads the `addresses` of a hook or a tracker. The result is empty for all VIPs.
pub(crate) fn addresses(section: &mut Section<'_, '_>) -> Vec<IpAddr> {
    let addresses = section.short_list("addresses", |text| {
        let address = values::parse_ip(text).filter(|address| values::is_unicast(*address));
        address.ok_or_else(|| format!("expected a VIP such as \"192.0.2.1\", not \"{}\"", shown(text)))
    });
    if let Some(line) = section.skip("addresses").filter(|_| addresses.as_ref().is_some_and(Vec::is_empty)) {
        section.fail(
            line,
            "addresses",
            Kind::Range,
            "the list has no VIP: add one, or remove the field for all VIPs",
        );
    }
    addresses.into_iter().flatten().map(|at| at.value).collect()
}

fn hook(section: &mut Section<'_, '_>, environment: &dyn Environment) -> HookConfig {
    let addresses = addresses(section);
    let [has_addresses, has_take, has_release] =
        ["addresses", "on_take", "on_release"].map(|key| section.skip(key));
    let [on_take, on_release] = ["on_take", "on_release"].map(|key| {
        let command = section.take(key, script_check::command)?;
        if let Some(message) = script_check::warning(&command.value[0], environment) {
            section.warn(command.line, key, message);
        }
        Some(command.value)
    });
    let (user, group) = script_check::user_and_group(section, environment);
    let advertises = section.boolean("advertises", false);
    // A leaving member waits for its successor's run, and phalanx.service gives it three minutes.
    let longest = if advertises { 2 * MINUTE } else { 24 * HOUR };
    let timeout = section.duration("timeout", 100 * MS..=longest, DEFAULT_TIMEOUT).value;
    let line = section.line();
    if advertises && has_addresses.is_none() {
        section.fail(
            line,
            "addresses",
            Kind::Missing,
            "a hook that advertises must name its VIPs: add this field",
        );
    }
    if has_take.is_none() && (advertises || has_release.is_none()) {
        let message =
            "the hook has no program to run: add, for example, on_take = [\"/usr/local/bin/take-vip\"]";
        section.fail(line, "on_take", Kind::Missing, message);
    }
    HookConfig { addresses, on_take, on_release, user, group, timeout, advertises }
}
