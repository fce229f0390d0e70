//! The client of the admin API. It sends one request per connection, over a Unix socket, TCP or TLS.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use http_body_util::Full;
use hyper::body::Bytes;
use hyper::header::{self, HeaderName, HeaderValue};
use hyper::{Method, StatusCode};
use phalanx_admin::ErrorBody;
use phalanx_config::printable;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

pub(crate) use self::admin_url::AdminUrl;
use self::transport::Failure;
pub(crate) use self::transport::Transport;

mod admin_url;
mod early_response;
pub(crate) mod tls;
mod transport;

/// The default time limit of a request. A daemon that has to contact its peers responds within a few seconds.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A response with its whole body.
pub(crate) type Response = hyper::Response<Bytes>;

/// A request to the admin API.
#[derive(Clone)]
pub(crate) struct Request {
    method: Method,
    target: String,
    headers: Vec<(HeaderName, String)>,
    body: Bytes,
    timeout: Duration,
}

impl Request {
    /// Creates a request without a body. `target` is the path with the query.
    pub(crate) fn new(method: Method, target: impl Into<String>) -> Self {
        Self { method, target: target.into(), headers: Vec::new(), body: Bytes::new(), timeout: TIMEOUT }
    }

    pub(crate) fn get(target: impl Into<String>) -> Self {
        Self::new(Method::GET, target)
    }

    pub(crate) fn header(mut self, name: HeaderName, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }

    /// Appends a query parameter.
    pub(crate) fn parameter(mut self, name: &str, value: &str) -> Self {
        let separator = if self.target.contains('?') { '&' } else { '?' };
        self.target += &format!("{separator}{name}={}", escaped(value));
        self
    }

    /// Adds the parameters that have a value.
    pub(crate) fn parameters<'a>(
        self,
        parameters: impl IntoIterator<Item = (&'a str, Option<String>)>,
    ) -> Self {
        let given = parameters.into_iter().filter_map(|(name, value)| Some((name, value?)));
        given.fold(self, |request, (name, value)| request.parameter(name, &value))
    }

    /// Appends the query parameter `name=true` if `is_set`.
    pub(crate) fn flag(self, name: &str, is_set: bool) -> Self {
        if is_set { self.parameter(name, "true") } else { self }
    }

    pub(crate) fn body(self, media_type: &str, body: String) -> Self {
        Self { body: body.into(), ..self.header(header::CONTENT_TYPE, media_type) }
    }

    pub(crate) fn json(self, body: &impl serde::Serialize) -> anyhow::Result<Self> {
        Ok(self.body("application/json", serde_json::to_string(body)?))
    }

    pub(crate) fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }
}

/// Percent-encodes a path segment or a query value: everything but the unreserved characters (RFC 3986 §2.3).
pub(crate) fn escaped(text: &str) -> String {
    const RESERVED: &percent_encoding::AsciiSet =
        &percent_encoding::NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    percent_encoding::utf8_percent_encode(text, RESERVED).to_string()
}

/// A client of one daemon.
pub(crate) struct Client {
    /// The daemon's socket or address, as messages show it.
    name: String,
    transport: Transport,
    authorization: Option<HeaderValue>,
    /// The client that repeats a request which this listener refuses with status 403.
    fallback: Option<Box<Client>>,
}

impl Client {
    pub(crate) fn new(name: String, transport: Transport, authorization: Option<HeaderValue>) -> Self {
        Self { name, transport, authorization, fallback: None }
    }

    /// Makes [`Self::fetch`] repeat forbidden requests through `fallback`.
    pub(crate) fn with_fallback(self, fallback: Self) -> Self {
        Self { fallback: Some(Box::new(fallback)), ..self }
    }

    /// Returns the daemon's Unix socket, if the client uses it.
    pub(crate) fn socket(&self) -> Option<&Path> {
        match &self.transport {
            Transport::Unix(path) => Some(path),
            Transport::Tcp { .. } => None,
        }
    }

    /// Sends a request, and returns the JSON body of a successful response.
    pub(crate) async fn call<T: DeserializeOwned>(&self, request: Request) -> anyhow::Result<T> {
        self.parse(&self.fetch(request).await?)
    }

    /// Sends a request, and returns the response if it has status 200.
    pub(crate) async fn fetch(&self, request: Request) -> anyhow::Result<Response> {
        let response = self.send(request.clone()).await?;
        match (response.status(), &self.fallback) {
            (StatusCode::OK, _) => Ok(response),
            (StatusCode::FORBIDDEN, Some(fallback)) => {
                let response = fallback.send(request).await.with_context(|| {
                    format!(
                        "{} requires TLS, so use an https:// URL in --admin, or the Unix socket",
                        self.name
                    )
                })?;
                if response.status() == StatusCode::OK {
                    Ok(response)
                } else {
                    Err(fallback.refusal(&response))
                }
            }
            _ => Err(self.refusal(&response)),
        }
    }

    /// Sends a request once, and returns the response, whatever its status.
    pub(crate) async fn send(&self, request: Request) -> anyhow::Result<Response> {
        let is_action = request.method != Method::GET;
        let mut builder = hyper::Request::builder()
            .method(request.method)
            .uri(request.target)
            .header(header::USER_AGENT, concat!("phalanx/", env!("CARGO_PKG_VERSION")))
            .header(header::CONNECTION, "close");
        for (name, value) in request.headers {
            builder = builder.header(name, value);
        }
        if let Some(authorization) = &self.authorization {
            builder = builder.header(header::AUTHORIZATION, authorization);
        }
        let message = builder.body(Full::new(request.body)).context("cannot build the request")?;
        self.transport
            .exchange(message, request.timeout)
            .await
            .map_err(|failure| self.explain(failure, is_action))
    }

    /// Parses a response's JSON body.
    pub(crate) fn parse<T: DeserializeOwned>(&self, response: &Response) -> anyhow::Result<T> {
        serde_json::from_slice(response.body()).with_context(|| {
            format!("cannot parse the response from {} (is it the same version of Phalanx?)", self.name)
        })
    }

    /// Returns the error that an unsuccessful response stands for.
    pub(crate) fn refusal(&self, response: &Response) -> anyhow::Error {
        let name = &self.name;
        if lacks_route(response) {
            return anyhow!(
                "the daemon at {name} is too old for this command: restart it to run the installed version"
            );
        }
        let Ok(ErrorBody { error, .. }) = serde_json::from_slice(response.body()) else {
            let status = response.status().as_u16();
            let kind = if self.socket().is_some() { "socket" } else { "API" };
            return anyhow!("{name} returned HTTP status {status}: check that it is a Phalanx admin {kind}");
        };
        if response.status() == StatusCode::UNAUTHORIZED && self.authorization.is_none() {
            return anyhow!("the daemon at {name} requires a token: set PHALANX_TOKEN, or use --token-file");
        }
        let mut body: Map<String, Value> = serde_json::from_slice(response.body()).unwrap_or_default();
        if response.status().is_client_error() {
            body.insert("changed".to_owned(), false.into());
        }
        Refused { message: printable(&error), body }.into()
    }

    /// Describes a failure with its remedy. Once an action has been sent, its result is unknown.
    fn explain(&self, failure: Failure, is_action: bool) -> anyhow::Error {
        let name = &self.name;
        let (Failure::Connect(error) | Failure::Handshake(error) | Failure::Exchange(error)) = &failure;
        let why = match (&failure, error.kind()) {
            (Failure::Handshake(_), _) => {
                return anyhow!("TLS handshake with {name} failed ({error}): {}", tls::advice(error));
            }
            (Failure::Exchange(_), ErrorKind::TimedOut) if is_action => {
                "the daemon did not respond in time: check its log"
            }
            (Failure::Exchange(_), _) if is_action => {
                "no response from the daemon: check its log to see whether the action was applied"
            }
            _ if self.socket().is_none() => {
                return anyhow!(
                    "cannot reach the daemon at {name} (is it running, and does --admin match its admin.listen?): {error}"
                );
            }
            (_, ErrorKind::NotFound | ErrorKind::ConnectionRefused) => {
                "cannot reach the daemon: is it running, and does --socket match its admin.socket?"
            }
            (_, ErrorKind::PermissionDenied) => "permission denied: use sudo, or join the socket's group",
            _ => return anyhow!("{name}: no response from the daemon ({error})"),
        };
        anyhow!("{name}: {why}")
    }
}

/// An error response of the daemon.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
struct Refused {
    message: String,
    body: Map<String, Value>,
}

/// Returns the error of a wait that follows an accepted action. With `--json`, it still says what the action did.
pub(crate) fn failure_after(done: &phalanx_admin::Done, error: &anyhow::Error) -> anyhow::Error {
    let fields = [("changed", done.changed.into()), ("warnings", done.warnings.clone().into())];
    let body = fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
    Refused { message: crate::messages::causes(error), body }.into()
}

/// Describes a failed action for `--json`. `changed` is null unless the daemon has accepted or refused the action itself.
pub(crate) fn failure_as_json(error: &anyhow::Error) -> Map<String, Value> {
    let refused = error.chain().next().and_then(|outermost| outermost.downcast_ref::<Refused>());
    let mut body = refused.map(|refused| refused.body.clone()).unwrap_or_default();
    body.entry("error").or_insert_with(|| crate::messages::causes(error).into());
    body.entry("changed").or_insert(Value::Null);
    body
}

/// Returns true if a daemon does not know the request's route or method. In every release, the 404 for an unknown
/// service, backend or member names its parameter.
fn lacks_route(response: &Response) -> bool {
    serde_json::from_slice(response.body()).is_ok_and(|ErrorBody { parameter, .. }| match response.status() {
        StatusCode::NOT_FOUND => parameter.is_none(),
        status => status == StatusCode::METHOD_NOT_ALLOWED,
    })
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    /// Returns the client of a server that answers one request.
    async fn client_of(status: u16, body: &'static str) -> Client {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addresses = vec![listener.local_addr().unwrap()];
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            assert!(stream.read(&mut [0; 1024]).await.unwrap() > 0);
            let response = format!("HTTP/1.1 {status} X\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            stream.write_all(response.as_bytes()).await.unwrap();
        });
        Client::new("it".to_owned(), Transport::Tcp { addresses, tls: None }, None)
    }

    #[tokio::test]
    async fn only_a_forbidden_request_goes_to_the_fallback() {
        for (status, expected) in [(403, Ok(7)), (400, Err("refused".to_owned()))] {
            let client =
                client_of(status, r#"{"error": "refused"}"#).await.with_fallback(client_of(200, "7").await);
            assert_eq!(
                client.call::<u32>(Request::get("/")).await.map_err(|error| error.to_string()),
                expected
            );
        }
    }
}
