//! Reads `backends = "members"` and the fields that depend on it.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use phalanx_flow::Method;
use toml::de::DeValue;

use crate::error::ConfigErrorKind as Kind;
use crate::syntax::toml_reader::Section;
use crate::syntax::values::{self, MINUTE, Read};
use crate::{Active, GUE_PORT, OnMembers, Priority, ServiceSpec, method_name, shown};

/// The advice for a backend that is added to a service on the members.
pub(crate) const TAKES_NO_BACKENDS: &str =
    "a service with backends = \"members\" takes no other backends: remove that field, or this backend";

/// The highest priority. VRRP's range is a part of this one.
const MAX_PRIORITY: u32 = 65_535;

/// Returns `None` for a service with backends of its own.
pub(crate) fn read(section: &mut Section<'_, '_>) -> Option<OnMembers> {
    let is_on_members = section.take("backends", |value| match value.as_str() {
        Some(text) if values::parse_ip(text).is_none() => values::choice(value, &[("members", ())]),
        _ => Err((
            Kind::Value,
            "this field takes only \"members\": for other backends, write a [[service.backend]] for each"
                .to_owned(),
        )),
    });
    let defaults = OnMembers::default();
    let active = section.keyword("active");
    let settings = OnMembers {
        active,
        priority: section.take("priority", priority).map_or(defaults.priority, |at| at.value),
        preempt: section.boolean("preempt", defaults.preempt),
        group: section.take("group", values::name).map(|at| at.value),
        takeover_delay: section
            .take("takeover_delay", |value| values::duration(value, Duration::ZERO..=30 * MINUTE))
            .map(|at| at.value)
            // Only with one active member can the default be another value.
            .filter(|delay| active == Active::One || !delay.is_zero()),
    };
    if section.skip("backends").is_none() {
        for key in ["active", "priority", "preempt", "group", "takeover_delay"] {
            if let Some(line) = section.skip(key) {
                section.fail(
                    line,
                    key,
                    Kind::Conflict,
                    "applies only with backends = \"members\": add that, or remove it",
                );
            }
        }
    }
    is_on_members.map(|_| settings)
}

fn priority(value: &DeValue<'_>) -> Read<Priority> {
    let Some(table) = value.as_table() else {
        return values::integer(value, 0..=MAX_PRIORITY).map(Priority::Own);
    };
    let mut all = BTreeMap::new();
    for (member, priority) in table {
        let member: &str = member.get_ref();
        if priority.get_ref().is_table() {
            let message =
                "a name or address with dots needs quotes: write, for example, { \"192.0.2.11\" = 150 }";
            return Err((Kind::Value, message.to_owned()));
        }
        let key = match values::parse_ip(member) {
            Some(address) => address.to_string(),
            None if values::is_label(member) => member.to_owned(),
            None => {
                return Err((
                    Kind::Value,
                    format!("expected a member's name or address, not \"{}\"", shown(member)),
                ));
            }
        };
        all.insert(key, values::integer(priority.get_ref(), 0..=MAX_PRIORITY)?);
    }
    Ok(Priority::ByMember(all))
}

/// Rejects the settings that a service on the members cannot have.
pub(crate) fn check(section: &mut Section<'_, '_>, service: &ServiceSpec) {
    let method = format!(
        "members do not set up method \"{}\" for their own servers: use \"l2\", or \"gue\" across routers",
        method_name(service.method)
    );
    let conflicts = [
        ("method", matches!(service.method, Method::IpIp | Method::Nat | Method::Snat), &*method),
        (
            "gue_port",
            service.gue_port != GUE_PORT,
            "members receive GUE on the default port: remove the field",
        ),
        (
            "on_move",
            service.resets_on_move() && service.has_all_members_active() && !service.has_one_writer(),
            "all servers are active, so connections never move: add active = \"one\", or remove the field",
        ),
        ("backend", !service.backends.is_empty(), TAKES_NO_BACKENDS),
        (
            "health",
            service.drains_failed_backends(),
            "on_recovery does not apply to members: write active = \"one\" and preempt = false, so that a \
             server that returns stays on standby",
        ),
    ];
    for (key, _, message) in conflicts.into_iter().filter(|(_, applies, _)| *applies) {
        let line = section.skip(key).unwrap_or(section.line());
        section.fail(line, key, Kind::Conflict, message);
    }
}

/// Rejects services that move together but disagree on where to.
pub(crate) fn check_across(root: &Section<'_, '_>, services: &[ServiceSpec], lines: &[usize]) {
    let (mut by_vip, mut by_group) = (HashMap::new(), HashMap::new());
    for (service, line) in services.iter().zip(lines) {
        let Some(own) = &service.on_members else { continue };
        let first = (&service.name, own);
        let of_vip = ("VIP", *by_vip.entry(service.address).or_insert(first));
        let of_group = own.group.as_ref().map(|group| ("group", *by_group.entry(group).or_insert(first)));
        let conflict = [of_vip].into_iter().chain(of_group).find_map(|(shared, (name, other))| {
            let fields = [
                ("group", own.group != other.group),
                ("priority", own.priority != other.priority),
                ("preempt", own.preempt != other.preempt),
                (
                    "takeover_delay",
                    own.takeover_delay.unwrap_or_default() != other.takeover_delay.unwrap_or_default(),
                ),
            ];
            fields.into_iter().find(|(_, differs)| *differs).map(|(field, _)| (shared, name, field))
        });
        if let Some((shared, other, field)) = conflict {
            let message = format!(
                "services {other} and {} have the same {shared}, so they move together: give them the same {field}",
                service.name
            );
            root.fail(*line, &format!("service.{field}"), Kind::Conflict, message);
        }
    }
}
