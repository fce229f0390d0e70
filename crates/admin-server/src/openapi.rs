//! The OpenAPI document, generated from the routes and types.

#![allow(unused_qualifications, reason = "the code that `IntoResponses` derives has them")]

use phalanx_admin::EditResult;
use utoipa::openapi::schema::{AdditionalProperties, ArrayItems, KnownFormat, Schema, SchemaFormat};
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityScheme};
use utoipa::openapi::{self, Content, Ref, RefOr, ResponseBuilder};
use utoipa::{Modify, OpenApi};

use crate::error_response::{PROBLEM, is_always_problem};
use crate::{actions, catalog_routes, connection_route, history_routes, on_call_routes, routes};

#[derive(OpenApi)]
#[openapi(
    modifiers(&FormatNames, &BearerScheme, &CommonErrors),
    security((), ("token" = [])),
    components(schemas(EditResult)),
    info(
        title = "Phalanx",
        description = "The admin API of a Phalanx member: the status of the member and its cluster, operator actions, and the cluster's service catalog. Changes are accepted on the member's Unix socket, and over TLS with a read-write token."
    ),
    paths(
        routes::status,
        routes::members,
        routes::services,
        connection_route::connections,
        on_call_routes::top,
        on_call_routes::problems,
        on_call_routes::events,
        crate::doctor_route::doctor,
        routes::changes,
        routes::explain,
        routes::health,
        crate::service_health_route::service_health,
        routes::liveness,
        routes::metrics_text,
        actions::taken,
        actions::drain,
        actions::undrain,
        actions::weight,
        actions::block,
        actions::unblock,
        actions::leave,
        actions::forget,
        actions::rebalance,
        actions::reload,
        catalog_routes::apply,
        catalog_routes::export,
        catalog_routes::get_service,
        catalog_routes::put_service,
        catalog_routes::remove_service,
        catalog_routes::put_backend,
        catalog_routes::remove_backend,
        history_routes::history,
        history_routes::rollback,
        history_routes::acknowledge,
    )
)]
struct Description;

/// Returns the document that `/openapi.json` serves.
pub fn openapi() -> openapi::OpenApi {
    Description::openapi()
}

/// Defines the security scheme `token`.
struct BearerScheme;

impl Modify for BearerScheme {
    fn modify(&self, description: &mut openapi::OpenApi) {
        let mut scheme = Http::new(HttpAuthScheme::Bearer);
        scheme.description =
            Some("A secret from `admin.token_file`. Only a listener with TLS needs one.".into());
        description
            .components
            .get_or_insert_default()
            .add_security_scheme("token", SecurityScheme::Http(scheme));
    }
}

/// Adds the errors of authentication and of reading a body, and labels those that are always problem details.
struct CommonErrors;

impl Modify for CommonErrors {
    fn modify(&self, description: &mut openapi::OpenApi) {
        let problem = || Content::new(Some(Ref::from_schema_name("Problem")));
        for (path, item) in &mut description.paths.paths {
            let operations = [&mut item.get, &mut item.post, &mut item.put, &mut item.delete];
            for operation in operations.into_iter().flatten() {
                let has_body = operation.request_body.is_some();
                let errors = [
                    (
                        operation.security.is_none(),
                        "401",
                        "The listener needs a token, which is missing or unknown",
                    ),
                    (has_body, "408", "The request body did not arrive in time"),
                    (has_body, "413", "The request body is too large"),
                ];
                let responses = &mut operation.responses.responses;
                for (_, status, text) in errors.into_iter().filter(|(applies, ..)| *applies) {
                    responses.insert(status.to_owned(), ResponseBuilder::new().description(text).into());
                }
                for (status, response) in responses {
                    let is_problem =
                        status.parse().is_ok_and(|status| status >= 400 && is_always_problem(path, status));
                    if let (true, RefOr::T(response)) = (is_problem, response) {
                        response.content = [(PROBLEM.to_owned(), problem().into())].into();
                    }
                }
            }
        }
    }
}

/// Renames the unsigned integer formats to their registered names (`uint64`), from which generators pick a type. utoipa
/// 6.0 writes `u-int64`.
struct FormatNames;

impl Modify for FormatNames {
    fn modify(&self, description: &mut openapi::OpenApi) {
        let schemas =
            description.components.iter_mut().flat_map(|components| components.schemas.values_mut());
        schemas.for_each(name_formats);
        let reads = description.paths.paths.values_mut().filter_map(|item| item.get.as_mut());
        for parameter in reads.flat_map(|operation| operation.parameters.iter_mut().flatten()) {
            if let RefOr::T(parameter) = parameter {
                parameter.schema.iter_mut().for_each(name_formats);
            }
        }
    }
}

fn name_formats(schema: &mut RefOr<Schema>) {
    let RefOr::T(schema) = schema else { return };
    match schema {
        Schema::Object(object) => {
            let name = match object.format {
                Some(SchemaFormat::KnownFormat(KnownFormat::UInt8)) => Some("uint8"),
                Some(SchemaFormat::KnownFormat(KnownFormat::UInt16)) => Some("uint16"),
                Some(SchemaFormat::KnownFormat(KnownFormat::UInt32)) => Some("uint32"),
                Some(SchemaFormat::KnownFormat(KnownFormat::UInt64)) => Some("uint64"),
                _ => None,
            };
            if let Some(name) = name {
                object.format = Some(SchemaFormat::Custom(name.to_owned()));
            }
            object.properties.values_mut().for_each(name_formats);
            if let Some(AdditionalProperties::RefOr(values)) = object.additional_properties.as_deref_mut() {
                name_formats(values);
            }
        }
        Schema::Array(array) => {
            if let ArrayItems::RefOrSchema(items) = &mut array.items {
                name_formats(items);
            }
        }
        Schema::AllOf(parts) => parts.items.iter_mut().for_each(name_formats),
        Schema::OneOf(parts) => parts.items.iter_mut().for_each(name_formats),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use crate::AccessLevel;
    use crate::catalog_routes::tests::send;
    use crate::tests::{ask, order};

    /// Action requests, some of which succeed and some of which are refused.
    const ORDERS: &[(&str, &str)] = &[
        ("/v1/drain", "{\"member\": 1}"),
        ("/v1/undrain", "{\"member\": 9}"),
        ("/v1/weight", "{\"member\": \"x\"}"),
        ("/v1/leave", "{\"force\": true, \"wait\": true}"),
        ("/v1/leave", ""),
        ("/v1/block", "{\"prefix\": \"198.51.100.0/24\"}"),
        ("/v1/unblock", "{\"prefix\": 1}"),
        ("/v1/forget", "{\"member\": 3}"),
        ("/v1/rebalance", "{\"service\": \"web\"}"),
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
        assert_eq!(route_list.matches(" /").count() - 2, paths.len());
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
            ("/v1/connections", ""),
            ("/v1/connections", "?limit=x"),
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
        for (method, path, target) in [
            ("post", "/v1/services", "/v1/services"),
            ("post", "/v1/services", "/v1/services?other"),
            ("get", "/v1/services/-/export", "/v1/services/-/export"),
            ("get", "/v1/services/{name}", "/v1/services/web"),
            ("get", "/v1/services/{name}", "/v1/services/other"),
            ("put", "/v1/services/{name}", "/v1/services/invalid"),
            ("delete", "/v1/services/{name}", "/v1/services/stale"),
            ("put", "/v1/services/{name}/backends/{address}", "/v1/services/web/backends/10.0.2.21"),
            ("delete", "/v1/services/{name}/backends/{address}", "/v1/services/busy/backends/10.0.2.21"),
        ] {
            let reply =
                send(&AccessLevel::ReadWrite, &format!("{} {target}", method.to_uppercase()), &[], "").await;
            let response = &description["paths"][path][method]["responses"][reply.status.to_string()];
            let schema = &response["content"][reply.header("content-type")]["schema"];
            find_mismatches(&description, schema, &reply.json(), target, &mut found);
        }
        assert!(found.is_empty(), "{found:#?}");
        assert_eq!(description["components"]["securitySchemes"]["token"]["scheme"], "bearer");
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
