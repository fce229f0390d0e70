//! Reads the inventories in `released/`, and checks their entries against JSON documents and metrics.
//!
//! `integration/tests/netns/release_compatibility.rs` includes this file too, and applies it to a running cluster.

use std::path::{Path, PathBuf};

use serde_json::Value;

/// The result of checking one entry. The error explains what is missing.
pub(crate) type Checked = Result<(), String>;

/// Returns an error with this message unless `holds`.
pub(crate) fn ensure(holds: bool, message: impl Into<String>) -> Checked {
    if holds { Ok(()) } else { Err(message.into()) }
}

/// Returns the workspace's `crates` directory.
pub(crate) fn crates() -> PathBuf {
    let mut directories = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().map(|path| path.join("crates"));
    directories.find(|path| path.is_dir()).expect("the workspace")
}

/// Returns the entries of `released/KIND.txt`.
fn entries(kind: &str) -> Vec<String> {
    let path = crates().join(format!("phalanx/tests/surface/released/{kind}.txt"));
    let text = std::fs::read_to_string(path).expect("the inventory");
    let entries: Vec<String> = text.lines().map(str::to_owned).collect();
    assert!(!entries.is_empty(), "{kind}.txt is empty");
    entries
}

/// Asserts that `check` accepts every released entry of a kind, and rejects each of the negative `controls`.
#[track_caller]
pub(crate) fn assert_kept(kind: &str, controls: &[&str], mut check: impl FnMut(&str) -> Checked) {
    let broken: Vec<String> = entries(kind)
        .iter()
        .filter_map(|entry| check(entry).err().map(|error| format!("{kind}.txt: {entry}\n    {error}")))
        .collect();
    assert!(broken.is_empty(), "the released interface is broken:\n{}", broken.join("\n"));
    for control in controls {
        assert!(check(control).is_err(), "the check of {kind}.txt accepts its negative control: {control}");
    }
}

/// Splits a line of an inventory at its first `N - 1` spaces. Missing columns are empty.
pub(crate) fn columns<const N: usize>(entry: &str) -> [&str; N] {
    let mut columns = entry.splitn(N, ' ');
    std::array::from_fn(|_| columns.next().unwrap_or_default())
}

/// Returns the name that JSON Schema gives to a value's type.
pub(crate) fn json_type(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(number) if number.is_f64() => "number",
        Value::Number(_) => "integer",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

/// A field of a JSON document: `DOCUMENT PATH TYPE[|null|absent] [= VALUE, ...]`.
pub(crate) struct JsonField<'a> {
    /// The route that returns the document, followed by `:STATUS` unless the status is 200. If the route has several
    /// methods, any but GET precedes it, as in `put:/v1/services/{name}`.
    pub(crate) document: &'a str,
    /// Field names joined by dots. `[]` after a name selects the elements of an array.
    pub(crate) path: &'a str,
    /// The field's types, and then `null` or `absent` if the release allowed that.
    pub(crate) types: Vec<&'a str>,
    /// The values of an enumeration. Empty for other fields.
    pub(crate) values: Vec<&'a str>,
}

impl<'a> JsonField<'a> {
    pub(crate) fn parse(entry: &'a str) -> Self {
        let [document, path, types, values] = columns(entry);
        let values = values.strip_prefix("= ").map(|values| values.split(", ").collect());
        Self { document, path, types: types.split('|').collect(), values: values.unwrap_or_default() }
    }

    /// Checks every occurrence of the field in `document`. It has none below an empty array or a missing object.
    pub(crate) fn check(&self, document: &Value) -> Checked {
        for value in select(document, self.path) {
            let found = value.map_or("absent", json_type);
            ensure(self.types.contains(&found), format!("the field is {found}"))?;
            if let Some(Value::String(text)) = value {
                let is_known = self.values.is_empty() || self.values.contains(&text.as_str());
                ensure(is_known, format!("the value is {text:?}"))?;
            }
        }
        Ok(())
    }
}

/// Returns the values at a [`JsonField::path`], with `None` for each object that lacks the last field.
pub(crate) fn select<'a>(document: &'a Value, path: &str) -> Vec<Option<&'a Value>> {
    path.split('.').fold(vec![Some(document)], |parents, step| {
        let parents = parents.into_iter().flatten().filter(|parent| !parent.is_null());
        match step.strip_suffix("[]") {
            Some(name) => parents.filter_map(|parent| parent[name].as_array()).flatten().map(Some).collect(),
            None => parents.map(|parent| parent.get(step)).collect(),
        }
    })
}

/// Checks an entry `TYPE NAME [LABEL[=VALUE|...]]...` against the Prometheus text format.
pub(crate) fn check_metric(exposition: &str, entry: &str) -> Checked {
    let [kind, name, labels] = columns(entry);
    let declaration = format!("# TYPE {name} {kind}");
    ensure(exposition.lines().any(|line| line == declaration), format!("no line {declaration:?}"))?;
    let series: Vec<Vec<(&str, &str)>> = exposition
        .lines()
        .filter_map(|line| line.strip_prefix(name).filter(|rest| rest.starts_with([' ', '{'])))
        .map(|rest| {
            let labels = rest.strip_prefix('{').and_then(|rest| rest.split_once('}')).unwrap_or_default().0;
            labels.split(',').filter_map(|label| label.split_once('=')).collect()
        })
        .collect();
    ensure(!series.is_empty(), "no sample")?;
    let labels: Vec<(&str, &str)> =
        labels.split_whitespace().map(|label| label.split_once('=').unwrap_or((label, ""))).collect();
    for found in &series {
        let are_equal = found.len() == labels.len()
            && labels.iter().all(|(label, _)| found.iter().any(|(name, _)| name == label));
        ensure(are_equal, format!("a sample has the labels {found:?}"))?;
    }
    for (label, values) in labels {
        for value in values.split_terminator('|') {
            let quoted = format!("\"{value}\"");
            let is_found = series.iter().any(|found| found.contains(&(label, &quoted)));
            ensure(is_found, format!("no sample has {label}={quoted}"))?;
        }
    }
    Ok(())
}

/// A log event: `LEVEL FIELD:TYPE,... live|source|reference MESSAGE`, with `-` for no fields. The cluster test provokes
/// the `live` ones. The message of a `reference` event is no literal in the call that logs it.
pub(crate) struct LogEvent<'a> {
    /// The log event's level in the release.
    level: &'a str,
    /// The names and JSON types of the log event's fields. The type of an optional one ends with `|absent`.
    pub(crate) fields: Vec<(&'a str, &'a str)>,
    /// Today's message. It only locates the event, so it is updated when the message is reworded.
    pub(crate) message: &'a str,
}

impl<'a> LogEvent<'a> {
    /// The log levels, most severe first.
    pub(crate) const LEVELS: [&'static str; 5] = ["error", "warn", "info", "debug", "trace"];

    pub(crate) fn parse(entry: &'a str) -> Self {
        let [level, fields, _, message] = columns(entry);
        let fields = fields.split(',').filter(|field| *field != "-");
        let fields = fields.map(|field| field.split_once(':').expect("FIELD:TYPE")).collect();
        Self { level, fields, message }
    }

    /// Checks that every filter that showed the event in the release still shows it at `level`.
    pub(crate) fn check_level(&self, level: &str) -> Checked {
        let rank = |level: &str| {
            Self::LEVELS.iter().position(|known| known.eq_ignore_ascii_case(level)).expect("a level")
        };
        ensure(rank(level) <= rank(self.level), format!("the event was demoted to {level}"))
    }
}
