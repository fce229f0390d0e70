//! A minimal HTTP client, which leaves the headers to the caller.

use std::io::{Read, Write};
use std::time::Duration;

use anyhow::{Context as _, Result};
use phalanx_lab::metrics::ADMIN;
use phalanx_lab::netns::Netns;

/// Sends a GET request to the admin API in a namespace, and returns the status and the body.
pub fn get(netns: &Netns, path: &str, timeout: Duration) -> Result<(u16, String)> {
    let stream = netns.connect(ADMIN, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    // An HTTP/1.0 response is never chunked.
    exchange(stream, &format!("GET {path} HTTP/1.0\r\nHost: localhost"), "")
}

/// Sends a request, and returns the status and the body. `head` has the request line and headers, without a final CRLF.
pub fn exchange(mut stream: impl Read + Write, head: &str, body: &str) -> Result<(u16, String)> {
    // Send the request in one write, because a server that rejects the headers does not wait for the body.
    let request = format!("{head}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    stream.write_all(request.as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let (head, body) = response.split_once("\r\n\r\n").context("incomplete response")?;
    Ok((head.split(' ').nth(1).context("no status")?.parse()?, body.to_owned()))
}

/// Returns the problems that the member on a host lists, or none if it does not answer.
pub fn problems(netns: &Netns) -> Vec<serde_json::Value> {
    let (_, body) = get(netns, "/v1/problems", crate::SOON).unwrap_or_default();
    let list: serde_json::Value = serde_json::from_str(&body).unwrap_or_default();
    list["problems"].as_array().cloned().unwrap_or_default()
}

/// Returns the codes of the [`problems`].
pub fn problem_codes(netns: &Netns) -> Vec<String> {
    problems(netns).iter().map(|problem| problem["code"].as_str().expect("a code").to_owned()).collect()
}
