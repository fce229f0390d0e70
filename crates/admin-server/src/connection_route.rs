//! The route that lists the cluster's connections.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use phalanx_admin::{AdminSource, ConnectionQuery, ConnectionState, Connections, Problem};

use crate::bodies::large_response;
use crate::edit_request::Parameters;
use crate::error_response::ApiError;

/// Lists the connections of the whole cluster that match all given filters.
///
/// `phalanx connections` shows the response.
#[utoipa::path(
    get,
    tag = "member",
    path = "/v1/connections",
    params(
        ("service" = Option<String>, Query, description = "The service's name", example = "web"),
        ("backend" = Option<String>, Query, description = "The backend's address, optionally with the port of a NAT backend", example = "10.0.1.21"),
        ("client" = Option<String>, Query, description = "The client's address, or a prefix", example = "198.51.100.0/24"),
        ("source" = Option<String>, Query, description = "With source NAT, the address and port that the backend sees", example = "10.0.2.227:41234"),
        ("state" = Option<String>, Query, description = "`half-open`, `established`, `closing` or `reset`, or several of them separated by commas", example = "established"),
        ("member" = Option<u32>, Query, description = "The owner's id"),
        ("limit" = Option<u32>, Query, description = "The most connections to list, from 0 to 10,000 (default 100)"),
    ),
    responses(
        (status = 200, description = "The first matching connections, and the number of all", body = Connections),
        (status = 400, description = "A parameter is unknown or invalid", body = Problem),
        (status = 404, description = "There is no such service or member", body = Problem),
    )
)]
pub(crate) async fn connections<S: AdminSource>(
    State(source): State<Arc<S>>,
    uri: Uri,
) -> Result<Response, ApiError> {
    let connections = source.connections(query(&uri)?).await?;
    Ok(large_response(|| Json(connections)).await)
}

fn query(uri: &Uri) -> Result<ConnectionQuery, ApiError> {
    let given = Parameters::of(uri, &["service", "backend", "client", "source", "state", "member", "limit"])?;
    let states = |text: &str| text.split(',').map(str::parse).collect::<Result<Vec<ConnectionState>, _>>();
    let id = |text: &str| text.parse().map_err(|_| "expected a member's id".to_owned());
    Ok(ConnectionQuery {
        service: given.get("service").map(str::to_owned),
        backend: given.parsed("backend", ConnectionQuery::parse_backend)?,
        client: given.parsed("client", ConnectionQuery::parse_prefix)?,
        source: given.parsed("source", ConnectionQuery::parse_source)?,
        states: given.parsed("state", states)?.unwrap_or_default(),
        member: given.parsed("member", id)?,
        limit: given.parsed("limit", ConnectionQuery::parse_limit)?.unwrap_or(ConnectionQuery::DEFAULT_LIMIT),
    })
}

#[cfg(test)]
mod tests {
    use phalanx_admin::ErrorBody;

    use super::*;
    use crate::tests::ask;

    fn parse(text: &str) -> Option<ConnectionQuery> {
        query(&format!("/v1/connections?{text}").parse().unwrap()).ok()
    }

    #[test]
    fn all_filters_are_parsed() {
        assert_eq!(parse(""), Some(ConnectionQuery { limit: 100, ..ConnectionQuery::default() }));
        let expected = ConnectionQuery {
            service: Some("web".into()),
            backend: Some(phalanx_admin::BackendKey { address: [10, 0, 1, 21].into(), port: Some(8080) }),
            client: "2001:db8::/32".parse().ok(),
            source: "10.0.2.227:41234".parse().ok(),
            states: vec![ConnectionState::HalfOpen, ConnectionState::Reset],
            member: Some(2),
            limit: 0,
        };
        let text = "service=web&backend=10.0.1.21:8080&client=2001:db8::%2F32&source=%5B::ffff:10.0.2.227%5D:41234&state=half-open,RESET&member=2&limit=0";
        assert_eq!(parse(text), Some(expected));
        assert_eq!(parse("client=::ffff:198.51.100.7").unwrap().client, "198.51.100.7/32".parse().ok());
    }

    #[tokio::test]
    async fn invalid_parameter_is_named() {
        for query in [
            "backend=web",
            "client=198.51.100.7:1234",
            "client=198.51.100.0/33",
            "state=established,",
            "member=-1",
            "limit=10001",
            "limit=1&limit=2",
            "owner=1",
        ] {
            let (status, body) = ask("GET", &format!("/v1/connections?{query}"), true).await;
            let error: ErrorBody = serde_json::from_str(&body).unwrap();
            assert_eq!((status.as_u16(), error.parameter.as_deref()), (400, query.split('=').next()));
        }
    }
}
