//! Reads the `[[tracker]]` sections.

use toml::de::DeValue;

use crate::model::service_spec::defaults;
use crate::read::{hook, script_check};
use crate::syntax::toml_reader::Section;
use crate::syntax::values::{self, MINUTE, MS, Read};
use crate::{Environment, TrackerConfig};

/// The most that a weight adds or subtracts, which is the highest priority.
const MAX_WEIGHT: u32 = 65_535;

pub(crate) fn trackers(root: &mut Section<'_, '_>, environment: &dyn Environment) -> Vec<TrackerConfig> {
    let read = |mut section| {
        let tracker = tracker(&mut section, environment);
        section.finish();
        tracker
    };
    root.sections("tracker").map(read).collect()
}

fn tracker(section: &mut Section<'_, '_>, environment: &dyn Environment) -> TrackerConfig {
    let addresses = hook::addresses(section);
    let command = section.require("command", "[\"/usr/local/bin/check\"]", script_check::command);
    if let Some(command) = &command
        && let Some(message) = script_check::warning(&command.value[0], environment)
    {
        section.warn(command.line, "command", message);
    }
    let (user, group) = script_check::user_and_group(section, environment);
    let interval = section.duration("interval", 100 * MS..=10 * MINUTE, defaults::CHECK_INTERVAL).value;
    TrackerConfig {
        addresses,
        command: command.map(|at| at.value).unwrap_or_default(),
        user,
        group,
        weight: section.require("weight", "-20", weight).map_or(0, |at| at.value),
        interval,
        timeout: section.duration("timeout", 10 * MS..=MINUTE, defaults::check_timeout(interval)).value,
        rise: section.integer("rise", 1..=100, defaults::RISE),
        fall: section.integer("fall", 1..=100, defaults::FALL),
    }
}

fn weight(value: &DeValue<'_>) -> Read<i32> {
    let number =
        value.as_integer().and_then(|number| i32::from_str_radix(number.as_str(), number.radix()).ok());
    number.filter(|weight| (1..=MAX_WEIGHT).contains(&weight.unsigned_abs())).ok_or_else(|| {
        values::wrong(format!("a positive or negative whole number up to {MAX_WEIGHT}"), value)
    })
}
