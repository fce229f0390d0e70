//! A client of the API server. It speaks plain HTTP to a `kubectl proxy`, which is much cheaper than running kubectl.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use anyhow::Result;
use serde_json::Value;

use super::Host;
use crate::{SOON, http};

/// The port of `kubectl proxy` on the control host's loopback interface.
pub(super) const PROXY_PORT: u16 = 8001;

/// A client with all rights.
#[derive(Clone, Debug)]
pub struct Api(Arc<Host>);

impl Api {
    pub(super) const fn new(control: Arc<Host>) -> Self {
        Self(control)
    }

    /// Sends a request, and returns the status and the body, which is null if it is not JSON. `PATCH` is a merge patch.
    pub fn request(&self, method: &str, path: &str, body: Option<&Value>) -> Result<(u16, Value)> {
        let stream = self.0.netns.connect(SocketAddr::from((Ipv4Addr::LOCALHOST, PROXY_PORT)), SOON)?;
        stream.set_read_timeout(Some(SOON))?;
        let body = body.map(Value::to_string).unwrap_or_default();
        let kind = if method == "PATCH" { "merge-patch+json" } else { "json" };
        // An HTTP/1.0 response is never chunked.
        let headers = format!("Host: localhost\r\nContent-Type: application/{kind}");
        let (status, body) =
            http::exchange(stream, &format!("{method} {path} HTTP/1.0\r\n{headers}"), &body)?;
        Ok((status, serde_json::from_str(&body).unwrap_or_default()))
    }

    /// Returns an object or list, or `None` if it does not exist or the API server is down.
    pub fn find(&self, path: &str) -> Option<Value> {
        self.request("GET", path, None).ok().filter(|(status, _)| *status == 200).map(|(_, body)| body)
    }

    /// Returns an object or list.
    pub fn get(&self, path: &str) -> Value {
        self.expect("GET", path, None)
    }

    /// Creates an object in the collection at `path`.
    pub fn create(&self, path: &str, object: &Value) -> Value {
        self.expect("POST", path, Some(object))
    }

    /// Applies a JSON merge patch.
    pub fn patch(&self, path: &str, patch: &Value) -> Value {
        self.expect("PATCH", path, Some(patch))
    }

    /// Deletes an object.
    pub fn delete(&self, path: &str) -> Value {
        self.expect("DELETE", path, None)
    }

    fn expect(&self, method: &str, path: &str, body: Option<&Value>) -> Value {
        match self.request(method, path, body) {
            Ok((200..300, reply)) => reply,
            failure => panic!("{method} {path}: {failure:?}"),
        }
    }
}

/// Returns the elements of an array. Kubernetes omits empty ones.
pub fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Returns a string that must be present.
#[track_caller]
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value} is not a string"))
}
