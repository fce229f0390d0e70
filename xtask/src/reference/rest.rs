//! The routes and schemas of the admin API, from its OpenAPI document.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::Result;
use serde_json::Value;

use super::doc_comments::items;
use super::markdown::{code_list, common_rows, from_rustdoc, link_to, sentence, table};
use super::source_scan::crate_source;
use super::{Parts, unless};

/// The tags of the routes, in the order of the page. Routes with another tag come first.
const TAGS: [&str; 3] = ["member", "actions", "catalog"];

/// The statuses that mean the same on every route. The page's introduction explains them once.
const COMMON_STATUSES: [&str; 5] = ["400", "401", "403", "408", "413"];

/// The schema of an error's body, which the page's introduction names once.
const ERROR: &str = "Problem";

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

/// The rows that describe a route, or those that several routes share.
struct Rows {
    parameters: Vec<[String; 3]>,
    /// Each status with its meaning.
    responses: Vec<[String; 2]>,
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
    let index = ["none", "read", "write"].map(|right| {
        let routes = routes.iter().filter(|route| route.rights() == right);
        let links: Vec<String> = routes.map(|route| link_to(&route.heading())).collect();
        [right.to_owned(), links.join(", ")]
    });
    let changes: Vec<Rows> = routes.iter().filter(|route| route.changes_catalog()).map(Route::rows).collect();
    let shared = Rows {
        parameters: common_rows(changes.iter().map(|rows| rows.parameters.clone())),
        responses: common_rows(changes.iter().map(|rows| rows.responses.clone())),
    };
    // This leaves out the types of the definitions' fields, which the configuration's page describes.
    let mut used = BTreeSet::from(DEFINITIONS.map(|(name, _)| name));
    collect_schemas(&document["paths"], &document, &mut used);
    let source = crate_source(&crates.join("admin")) + &crate_source(&crates.join("config"));
    let schemas = entries(&document["components"]["schemas"])
        .filter(|(name, _)| used.contains(name))
        .map(|(name, schema)| schema_section(name, schema, &source));
    let parts = Parts::from([
        ("index".to_owned(), table(["right", "routes"], index)),
        ("routes".to_owned(), routes.iter().map(|route| route.section(&shared)).collect()),
        ("catalog".to_owned(), shared.text()),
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

    fn changes_catalog(&self) -> bool {
        self.operation["tags"][0] == "catalog" && self.method != "get"
    }

    /// Returns the route's section. That of a change to the catalog links to the `shared` rows instead of repeating them.
    fn section(&self, shared: &Rows) -> String {
        let operation = self.operation;
        let mut section = format!("### {}\n\n", self.heading());
        section +=
            &paragraph(&format!("{} {}", text(&operation["summary"]), text(&operation["description"])));
        if let Some(body) = body(&operation["requestBody"]) {
            section += &format!("Request body: {body}.\n\n");
        }
        let mut rows = self.rows();
        if self.changes_catalog() {
            section += "It has the parameters and responses of all [catalog changes](#catalog-changes).\n\n";
            rows.parameters.retain(|row| !shared.parameters.contains(row));
            rows.responses.retain(|row| !shared.responses.contains(row));
        }
        section + &rows.text()
    }

    fn rows(&self) -> Rows {
        let operation = self.operation;
        let parameters = elements(&operation["parameters"]).map(|parameter| {
            let note = match string(&parameter["in"]) {
                "query" if parameter["required"] == true => ", required".to_owned(),
                "query" => String::new(),
                place => format!(", {place}"),
            };
            let example = parameter["example"].as_str().map(|example| format!("Example: `{example}`."));
            [
                format!("`{}`", string(&parameter["name"])),
                type_name(&parameter["schema"]).replace(" or null", "") + &note,
                format!("{} {}", text(&parameter["description"]), example.unwrap_or_default()),
            ]
        });
        let responses =
            entries(&operation["responses"]).filter(|(status, _)| !COMMON_STATUSES.contains(status));
        let responses = responses.map(|(status, response)| {
            let headers = entries(&response["headers"])
                .map(|(name, header)| format!(" Header `{name}`: {}", text(&header["description"])));
            let body = body(response).filter(|body| *body != link_to(ERROR)).map(|body| format!("{body}. "));
            let meaning = body.unwrap_or_default() + &text(&response["description"]);
            [status.to_owned(), meaning + &headers.collect::<String>()]
        });
        Rows { parameters: parameters.collect(), responses: responses.collect() }
    }
}

impl Rows {
    fn text(self) -> String {
        let responses = match self.responses.as_slice() {
            [[status, response]] => paragraph(&format!("Status {status}: {response}")),
            _ => table(["status", "response"], self.responses),
        };
        table(["parameter", "type", "description"], self.parameters) + &responses
    }
}

/// Adds the schemas that `value` refers to, also through other schemas. It does not enter those that are `found`
/// already.
fn collect_schemas<'a>(value: &'a Value, document: &'a Value, found: &mut BTreeSet<&'a str>) {
    if let Some(name) = referenced(value)
        && found.insert(name)
    {
        collect_schemas(&document["components"]["schemas"][name], document, found);
    }
    for child in entries(value).map(|(_, child)| child).chain(elements(value)) {
        collect_schemas(child, document, found);
    }
}

/// Returns the name of the schema that `schema` is a reference to.
fn referenced(schema: &Value) -> Option<&str> {
    schema["$ref"].as_str()?.rsplit('/').next()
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
            let mut kind = type_name(property);
            if !is_required {
                kind = kind.replace(" or null", "") + ", optional";
            }
            [format!("`{field}`"), kind, description(property)]
        });
        section += &table(["field", "type", "description"], fields);
        if part["$ref"].is_string() {
            section += &format!("It has all fields of {}.\n\n", type_name(part));
        }
    }
    if let Some(values) = schema["enum"].as_array() {
        // OpenAPI has no place for the meaning of each value, so it comes from the enum, which may have another name.
        let renamed = source.split_once(&format!("#[schema(as = {name})]\npub enum "));
        let rust_name = renamed.and_then(|(_, rest)| rest.split(' ').next()).unwrap_or(name);
        section += &match items(source, &format!("pub enum {rust_name}")) {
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
    if let Some(name) = referenced(schema) {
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_catalog_change_leaves_the_shared_rows_out() {
        let operation = |meaning: &str| {
            json!({
                "tags": ["catalog"],
                "parameters": [{ "name": "force", "in": "query" }],
                "responses": { "400": { "description": "Malformed" }, "409": { "description": meaning } },
            })
        };
        let shared = Route { method: "put", path: "/a", operation: &operation("Refused") }.rows();
        let section = |method: &str, meaning: &str| {
            Route { method, path: "/b", operation: &operation(meaning) }.section(&shared)
        };

        let change = section("put", "Refused");
        assert!(change.contains("#catalog-changes") && !change.contains("force") && !change.contains("409"));
        assert!(section("put", "Busy").contains("Status 409: Busy."));
        let read = section("get", "Refused");
        assert!(read.contains("`force`") && read.contains("Status 409: Refused.") && !read.contains("400"));
    }

    #[test]
    fn schemas_are_followed_through_others_but_not_through_known_ones() {
        let to = |name: &str| json!({ "$ref": format!("#/components/schemas/{name}") });
        let document = json!({
            "paths": [to("Tree"), to("Known")],
            "components": { "schemas": { "Tree": { "oneOf": [to("Tree"), to("Leaf")] }, "Known": to("Hidden") } },
        });
        let mut found = BTreeSet::from(["Known"]);
        collect_schemas(&document["paths"], &document, &mut found);
        assert_eq!(Vec::from_iter(found), ["Known", "Leaf", "Tree"]);
    }
}
