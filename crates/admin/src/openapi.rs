//! The OpenAPI document, generated from the routes and types.

use utoipa::openapi::schema::{ArrayItems, KnownFormat, Schema, SchemaFormat};
use utoipa::openapi::{self, RefOr};
use utoipa::{Modify, OpenApi};

use crate::{actions, routes};

#[derive(OpenApi)]
#[openapi(
    modifiers(&FormatNames),
    info(
        title = "Phalanx",
        description = "The admin API of a Phalanx member: the status of the member and its cluster, and operator actions. Actions are accepted only on the member's Unix socket."
    ),
    paths(
        routes::status,
        routes::members,
        routes::services,
        routes::changes,
        routes::explain,
        routes::health,
        routes::metrics_text,
        actions::taken,
        actions::drain,
        actions::undrain,
        actions::weight,
        actions::leave,
        actions::reload
    )
)]
pub(crate) struct Description;

/// Renames the unsigned integer formats to their registered names (`uint64`), from which generators pick a type. utoipa
/// 6.0 writes `u-int64`.
struct FormatNames;

impl Modify for FormatNames {
    fn modify(&self, description: &mut openapi::OpenApi) {
        let schemas =
            description.components.iter_mut().flat_map(|components| components.schemas.values_mut());
        schemas.for_each(name_formats);
    }
}

fn name_formats(schema: &mut RefOr<Schema>) {
    let RefOr::T(schema) = schema else { return };
    match schema {
        Schema::Object(object) => {
            let name = match object.format {
                Some(SchemaFormat::KnownFormat(KnownFormat::UInt16)) => Some("uint16"),
                Some(SchemaFormat::KnownFormat(KnownFormat::UInt32)) => Some("uint32"),
                Some(SchemaFormat::KnownFormat(KnownFormat::UInt64)) => Some("uint64"),
                _ => None,
            };
            if let Some(name) = name {
                object.format = Some(SchemaFormat::Custom(name.to_owned()));
            }
            object.properties.values_mut().for_each(name_formats);
        }
        Schema::Array(array) => {
            if let ArrayItems::RefOrSchema(items) = &mut array.items {
                name_formats(items);
            }
        }
        Schema::AllOf(parts) => parts.items.iter_mut().for_each(name_formats),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use crate::AccessLevel;
    use crate::tests::{ask, order};

    /// Action requests, some of which succeed and some of which are refused.
    const ORDERS: &[(&str, &str)] = &[
        ("/v1/drain", "{\"member\": 1}"),
        ("/v1/undrain", "{\"member\": 9}"),
        ("/v1/weight", "{\"member\": \"x\"}"),
        ("/v1/leave", "{\"force\": true, \"wait\": true}"),
        ("/v1/leave", ""),
        ("/v1/reload", ""),
    ];

    /// Adds to `found` the path of everything in `value` that does not match the schema.
    fn find_mismatches(all: &Value, schema: &Value, value: &Value, at: &str, found: &mut Vec<String>) {
        if let Some(name) = schema["$ref"].as_str() {
            let schema = all.pointer(name.trim_start_matches('#')).unwrap_or(&Value::Null);
            return find_mismatches(all, schema, value, at, found);
        }
        // An optional value is a `oneOf` of null and its type.
        if let Some(parts) = schema["oneOf"].as_array() {
            let fits = |part: &&Value| (part["type"] == "null") == value.is_null();
            let schema = parts.iter().find(fits).unwrap_or(&Value::Null);
            return find_mismatches(all, schema, value, at, found);
        }
        if let Some(parts) = schema["allOf"].as_array() {
            let has = |name: &str| parts.iter().any(|part| has_property(all, part, name));
            let names = value.as_object().into_iter().flatten().map(|(name, _)| name);
            return found.extend(names.filter(|name| !has(name)).map(|name| format!("{at}.{name}")));
        }
        match value {
            Value::Object(fields) => {
                for (name, value) in fields {
                    match schema["properties"].get(name) {
                        Some(schema) => find_mismatches(all, schema, value, &format!("{at}.{name}"), found),
                        None => found.push(format!("{at}.{name}")),
                    }
                }
                let required = schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str);
                found.extend(
                    required
                        .filter(|name| !fields.contains_key(*name))
                        .map(|name| format!("{at} lacks {name}")),
                );
            }
            Value::Array(items) => {
                for item in items {
                    find_mismatches(all, &schema["items"], item, &format!("{at}[]"), found);
                }
            }
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {
                let kind = match value {
                    Value::Null => "null",
                    Value::Bool(_) => "boolean",
                    Value::Number(number) if number.is_f64() => "number",
                    Value::Number(_) => "integer",
                    _ => "string",
                };
                let is_right = match &schema["type"] {
                    Value::Array(kinds) => kinds.iter().any(|known| known == kind),
                    known => known == kind,
                };
                if !is_right {
                    found.push(format!("{at} must not be of type {kind}"));
                }
            }
        }
    }

    fn has_property(all: &Value, schema: &Value, name: &str) -> bool {
        let schema = match schema["$ref"].as_str() {
            Some(reference) => all.pointer(reference.trim_start_matches('#')).unwrap_or(&Value::Null),
            None => schema,
        };
        schema["properties"].get(name).is_some()
    }

    async fn json(uri: &str) -> (u16, Value) {
        let (status, body) = ask("GET", uri, true).await;
        (status.as_u16(), serde_json::from_str(&body).expect("JSON"))
    }

    #[tokio::test]
    async fn openapi_covers_every_route_and_response_field() {
        let (_, description) = json("/openapi.json").await;
        assert!(description["openapi"].as_str().is_some_and(|version| version.starts_with("3.1")));
        let paths: Vec<&String> =
            description["paths"].as_object().into_iter().flatten().map(|(path, _)| path).collect();
        let (_, routes) = json("/nothing").await;
        let route_list = routes["error"].as_str().unwrap_or_default();
        for path in &paths {
            assert!(route_list.contains(path.as_str()), "{path} is not a route");
        }
        // The document describes neither itself nor the web page.
        assert_eq!(route_list.matches('/').count() - route_list.matches("/v1/").count() - 2, paths.len());
        let methods = paths.iter().filter_map(|path| description["paths"][path].as_object()).flatten();
        let answers = methods.filter_map(|(_, method)| method["responses"].as_object());
        // Client generators reject a response without a description.
        assert!(answers.flatten().all(|(_, answer)| answer["description"].is_string()));
        let text = description.to_string();
        assert!(
            text.contains("\"uint64\"") && !text.contains("u-int"),
            "formats have their registered names"
        );
        let mut found = Vec::new();
        for (path, query) in [
            ("/v1/status", "?wait=true"),
            ("/v1/members", ""),
            ("/v1/services", ""),
            ("/v1/changes", ""),
            ("/v1/explain", "?src=198.51.100.7:1&dst=192.0.2.1:80"),
            ("/v1/explain", ""),
            ("/healthz", ""),
            ("/v1/actions", ""),
        ] {
            let (status, answer) = json(&format!("{path}{query}")).await;
            let schema = &description["paths"][path]["get"]["responses"][status.to_string()]["content"]["application/json"]
                ["schema"];
            find_mismatches(&description, schema, &answer, path, &mut found);
        }
        for (path, body) in ORDERS {
            let (status, answer) = order(&AccessLevel::ReadWrite, path, body).await;
            let responses = &description["paths"][path]["post"]["responses"];
            let schema = &responses[status.as_u16().to_string()]["content"]["application/json"]["schema"];
            find_mismatches(
                &description,
                schema,
                &serde_json::from_str(&answer).expect("JSON"),
                path,
                &mut found,
            );
        }
        assert!(found.is_empty(), "{found:#?}");
        // Negative control: an undocumented field and a wrong type are both detected.
        let members = &description["components"]["schemas"]["Members"];
        find_mismatches(
            &description,
            members,
            &serde_json::json!({ "cluster": 1, "news": 2 }),
            "",
            &mut found,
        );
        assert!(
            found.contains(&".news".to_owned())
                && found.contains(&".cluster must not be of type integer".to_owned())
        );
    }
}
