//! The routes that say what is wrong, what has happened, and who causes the load.

use std::ops::RangeInclusive;
use std::str::FromStr;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::Uri;
use phalanx_admin::{
    AdminSource, ClusterProblems, EventQuery, Events, Freshness, Problem, TopClients, TopQuery,
};

use crate::edit_request::Parameters;
use crate::error_response::ApiError;

/// Lists the current problems of all members.
///
/// `phalanx problems` shows the response.
#[utoipa::path(
    get,
    tag = "member",
    path = "/v1/problems",
    params(("wait" = Option<bool>, Query, description = "Wait for every member's current problems, which can take seconds")),
    responses(
        (status = 200, description = "The problems", body = ClusterProblems),
        (status = 400, description = "A parameter is unknown or invalid", body = Problem),
    )
)]
pub(crate) async fn problems<S: AdminSource>(
    State(source): State<Arc<S>>,
    uri: Uri,
) -> Result<Json<ClusterProblems>, ApiError> {
    let waits = Parameters::of(&uri, &["wait"])?.flag("wait")?;
    Ok(Json(source.problems(if waits { Freshness::Current } else { Freshness::Recent }).await))
}

/// Lists the stored events of all members that match all given filters, oldest first.
///
/// `phalanx events` shows the response.
#[utoipa::path(
    get,
    tag = "member",
    path = "/v1/events",
    params(
        ("since_ms" = Option<u64>, Query, description = "The earliest time, in milliseconds since the Unix epoch"),
        ("until_ms" = Option<u64>, Query, description = "The latest time, in milliseconds since the Unix epoch"),
        ("kind" = Option<String>, Query, description = "A kind of event, or several separated by commas", example = "failover"),
        ("service" = Option<String>, Query, description = "The name of the service that the events are about, directly or through a backend's host", example = "web"),
        ("limit" = Option<u32>, Query, description = "List only this many of the latest events, from 1 to 2,000 (default 100)"),
    ),
    responses(
        (status = 200, description = "The events", body = Events),
        (status = 400, description = "A parameter is unknown or invalid", body = Problem),
    )
)]
pub(crate) async fn events<S: AdminSource>(
    State(source): State<Arc<S>>,
    uri: Uri,
) -> Result<Json<Events>, ApiError> {
    let given = Parameters::of(&uri, &["since_ms", "until_ms", "kind", "service", "limit"])?;
    let query = EventQuery {
        since_ms: given.parsed("since_ms", number(0..=u64::MAX))?.unwrap_or_default(),
        until_ms: given.parsed("until_ms", number(0..=u64::MAX))?,
        kinds: given.parsed("kind", |text| text.split(',').map(str::parse).collect())?.unwrap_or_default(),
        service: given.get("service").map(str::to_owned),
        limit: given.parsed("limit", EventQuery::parse_limit)?.unwrap_or(EventQuery::DEFAULT_LIMIT),
    };
    Ok(Json(source.events(query).await))
}

/// Lists the clients or prefixes with the most connections in the whole cluster.
///
/// `phalanx top` shows the response.
#[utoipa::path(
    get,
    tag = "member",
    path = "/v1/top",
    params(
        ("service" = Option<String>, Query, description = "Count only this service's connections", example = "web"),
        ("ipv4_prefix" = Option<u8>, Query, description = "The prefix length by which IPv4 clients are grouped (default 32)"),
        ("ipv6_prefix" = Option<u8>, Query, description = "The prefix length by which IPv6 clients are grouped (default 64)"),
        ("limit" = Option<u32>, Query, description = "The most prefixes to list, from 1 to 1,000 (default 20)"),
    ),
    responses(
        (status = 200, description = "The largest prefixes", body = TopClients),
        (status = 400, description = "A parameter is unknown or invalid", body = Problem),
        (status = 404, description = "There is no such service", body = Problem),
    )
)]
pub(crate) async fn top<S: AdminSource>(
    State(source): State<Arc<S>>,
    uri: Uri,
) -> Result<Json<TopClients>, ApiError> {
    let (given, default) =
        (Parameters::of(&uri, &["service", "ipv4_prefix", "ipv6_prefix", "limit"])?, TopQuery::default());
    let query = TopQuery {
        service: given.get("service").map(str::to_owned),
        ipv4_prefix: given.parsed("ipv4_prefix", number(0..=32))?.unwrap_or(default.ipv4_prefix),
        ipv6_prefix: given.parsed("ipv6_prefix", number(0..=128))?.unwrap_or(default.ipv6_prefix),
        limit: given.parsed("limit", number(1..=TopQuery::MAX_LIMIT))?.unwrap_or(default.limit),
    };
    Ok(Json(source.top(query).await?))
}

/// Returns a parser of the numbers in `range`.
fn number<T: FromStr + PartialOrd + std::fmt::Display>(
    range: RangeInclusive<T>,
) -> impl FnOnce(&str) -> Result<T, String> {
    move |text| {
        let number = text.parse().ok().filter(|number| range.contains(number));
        number.ok_or_else(|| format!("expected a number from {} to {}", range.start(), range.end()))
    }
}

#[cfg(test)]
mod tests {
    use phalanx_admin::ErrorBody;

    use crate::tests::ask;

    #[tokio::test]
    async fn invalid_parameter_is_named() {
        for (route, query) in [
            ("problems", "wait=yes"),
            ("events", "since_ms=yesterday"),
            ("events", "until_ms=-1"),
            ("events", "kind=failover,crash"),
            ("events", "limit=0"),
            ("top", "ipv4_prefix=33"),
            ("top", "client=198.51.100.7"),
        ] {
            let (status, body) = ask("GET", &format!("/v1/{route}?{query}"), true).await;
            let error: ErrorBody = serde_json::from_str(&body).unwrap();
            assert_eq!((status.as_u16(), error.parameter.as_deref()), (400, query.split('=').next()));
        }
    }
}
