//! The routes and schemas of the admin API, from its OpenAPI document.

use std::path::Path;

use anyhow::Result;
use serde_json::Value;

use super::doc_comments::items;
use super::markdown::{code_list, from_rustdoc, link_to, sentence, table};
use super::source_scan::crate_source;
use super::{Parts, unless};

/// The tags of the routes, in the order of the page. Routes with another tag come first.
const TAGS: [&str; 3] = ["member", "actions", "catalog"];

/// The statuses that any route with a token or a body can return. The page's introduction explains them once.
const COMMON_STATUSES: [&str; 3] = ["401", "408", "413"];

/// The schemas whose fields the configuration's page describes, each with its anchor there.
const DEFINITIONS: [(&str, &str); 3] = [
    ("ServiceDefinition", "service"),
    ("BackendDefinition", "servicebackend"),
    ("HealthDefinition", "servicehealth"),
];

struct Route<'a> {
    method: &'a str,
    path: &'a str,
    operation: &'a Value,
}

pub(super) fn parts(crates: &Path) -> Result<Parts> {
    let document = serde_json::to_value(phalanx_admin_server::openapi())?;
    let mut routes: Vec<Route<'_>> = entries(&document["paths"])
        .flat_map(|(path, item)| {
            entries(item).map(move |(method, operation)| Route { method, path, operation })
        })
        .collect();
    routes.sort_by_key(|route| {
        let tag = TAGS.iter().position(|tag| route.operation["tags"][0] == *tag);
        (tag, !route.path.starts_with("/v1"), route.path, route.method != "get", route.method == "delete")
    });
    let undescribed = routes.iter().filter(|route| text(&route.operation["summary"]).is_empty());
    let problems: Vec<String> =
        undescribed.map(|route| format!("give the handler of {} a doc comment", route.heading())).collect();
    let index = routes.iter().map(|route| {
        [link_to(&route.heading()), route.rights().to_owned(), text(&route.operation["summary"])]
    });
    let source = crate_source(&crates.join("admin")) + &crate_source(&crates.join("config"));
    let schemas = entries(&document["components"]["schemas"])
        .map(|(name, schema)| schema_section(name, schema, &source));
    let parts = Parts::from([
        ("index".to_owned(), table(["route", "right", "purpose"], index)),
        ("routes".to_owned(), routes.iter().map(Route::section).collect()),
        ("schemas".to_owned(), schemas.collect()),
    ]);
    unless(&problems, parts)
}

impl Route<'_> {
    fn heading(&self) -> String {
        format!("`{} {}`", self.method.to_uppercase(), self.path)
    }

    fn rights(&self) -> &'static str {
        match (self.operation["security"].is_array(), self.method) {
            (true, _) => "none",
            (false, "get") => "read",
            (false, _) => "write",
        }
    }

    fn section(&self) -> String {
        let operation = self.operation;
        let mut section = format!("### {}\n\n", self.heading());
        section +=
            &paragraph(&format!("{} {}", text(&operation["summary"]), text(&operation["description"])));
        if let Some(body) = body(&operation["requestBody"]) {
            section += &format!("Request body: {body}.\n\n");
        }
        let parameters = elements(&operation["parameters"]).map(|parameter| {
            let required = if parameter["required"] == true { ", required" } else { "" };
            let example = parameter["example"].as_str().map(|example| format!("Example: `{example}`."));
            [
                format!("`{}`", string(&parameter["name"])),
                format!("{}{required}", string(&parameter["in"])),
                type_name(&parameter["schema"]).replace(" or null", ""),
                format!("{} {}", text(&parameter["description"]), example.unwrap_or_default()),
            ]
        });
        section += &table(["parameter", "in", "type", "description"], parameters);
        let responses =
            entries(&operation["responses"]).filter(|(status, _)| !COMMON_STATUSES.contains(status));
        let responses = responses.map(|(status, response)| {
            let headers = entries(&response["headers"])
                .map(|(name, header)| format!(" Header `{name}`: {}", text(&header["description"])));
            let meaning = text(&response["description"]) + &headers.collect::<String>();
            [status.to_owned(), body(response).unwrap_or_default(), meaning]
        });
        section + &table(["status", "body", "meaning"], responses)
    }
}

/// Returns the type of a request's or response's body.
fn body(message: &Value) -> Option<String> {
    entries(&message["content"]).next().map(|(_, content)| type_name(&content["schema"]))
}

fn schema_section(name: &str, schema: &Value, source: &str) -> String {
    let mut section = format!("### {name}\n\n{}", paragraph(&text(&schema["description"])));
    if let Some((_, anchor)) = DEFINITIONS.iter().find(|(known, _)| *known == name) {
        let fields = code_list(entries(&schema["properties"]).map(|(field, _)| field));
        return format!("{section}See [their descriptions](configuration.md#{anchor}): {fields}.\n\n");
    }
    for part in std::iter::once(schema).chain(elements(&schema["allOf"])) {
        let fields = entries(&part["properties"]).map(|(field, property)| {
            let is_required = elements(&part["required"]).any(|required| required == field);
            let optional = if is_required { "" } else { ", optional" };
            [format!("`{field}`"), format!("{}{optional}", type_name(property)), description(property)]
        });
        section += &table(["field", "type", "description"], fields);
        if part["$ref"].is_string() {
            section += &format!("It has all fields of {}.\n\n", type_name(part));
        }
    }
    if let Some(values) = schema["enum"].as_array() {
        // OpenAPI has no place for the meaning of each value, so it comes from the enum of the same name.
        section += &match items(source, &format!("pub enum {name}")) {
            Ok(variants) if variants.len() == values.len() => {
                let rows =
                    values.iter().zip(variants).map(|(value, variant)| [format!("`{value}`"), variant.text]);
                table(["value", "meaning"], rows)
            }
            _ => format!("One of {}.\n\n", code_list(values)),
        };
    }
    section
        + &table(
            ["type", "description"],
            elements(&schema["oneOf"]).map(|one| [type_name(one), description(one)]),
        )
}

/// Returns a property's description. That of an optional reference is on one of its alternatives.
fn description(schema: &Value) -> String {
    let mut schemas = std::iter::once(schema).chain(elements(&schema["oneOf"]));
    schemas
        .find(|schema| schema["description"].is_string())
        .map(|schema| text(&schema["description"]))
        .unwrap_or_default()
}

fn type_name(schema: &Value) -> String {
    if let Some((_, name)) = schema["$ref"].as_str().and_then(|reference| reference.rsplit_once('/')) {
        return link_to(name);
    }
    let kinds = schema["type"].as_str().into_iter().chain(elements(&schema["type"]).map(string));
    let mut names: Vec<String> = kinds
        .map(|kind| {
            if kind == "array" { format!("list of {}", type_name(&schema["items"])) } else { kind.to_owned() }
        })
        .chain(elements(&schema["oneOf"]).map(type_name))
        .collect();
    names.sort_by_key(|name| name == "null");
    names.join(" or ")
}

fn paragraph(text: &str) -> String {
    let words: Vec<&str> = text.split_whitespace().collect();
    if words.is_empty() { String::new() } else { format!("{}\n\n", words.join(" ")) }
}

fn text(value: &Value) -> String {
    sentence(&from_rustdoc(string(value)))
}

fn string(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn elements(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

/// Returns an object's entries sorted by key, whichever features of `serde_json` the build has.
fn entries(object: &Value) -> impl Iterator<Item = (&str, &Value)> {
    let entries = object.as_object().into_iter().flatten().map(|(key, value)| (key.as_str(), value));
    entries.collect::<std::collections::BTreeMap<_, _>>().into_iter()
}
