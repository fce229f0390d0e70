//! Compares an HTTP response with what a check expects. The body is examined as it arrives, and is not stored.

use std::time::Duration;

use phalanx_config::{ExpectedResponse, shown};
use tokio::io::AsyncRead;
use tokio::time::Instant;

use super::check_failure::CheckFailure;
use super::http::Response;

/// The most bytes of a body that a check reads, so that an endless response cannot occupy the checks' thread.
const MAX_BODY: usize = 1 << 20;

/// The bytes from the start of a body that a failure quotes.
const QUOTED: usize = 60;

/// After its verdict, a check waits this long for the end of the body, and reads this much of it. A check ends with a RST,
/// and a server such as Patroni logs an error if that arrives between its writes of the header and the body.
const REST_WITHIN: Duration = Duration::from_millis(200);
const MAX_REST: usize = 16 << 10;

/// Checks the status and the body. The rest of a short body is read too, but it changes no verdict.
pub(super) async fn verify(
    mut response: Response<impl AsyncRead + Unpin>,
    expected: &ExpectedResponse,
    deadline: Instant,
) -> Result<(), CheckFailure> {
    let verdict = judge(&mut response, expected).await;
    if !response.is_complete() {
        let _ =
            tokio::time::timeout_at(deadline.min(Instant::now() + REST_WITHIN), discard_rest(response)).await;
    }
    verdict
}

/// Reads as much of the body as is needed to decide.
async fn judge(
    response: &mut Response<impl AsyncRead + Unpin>,
    expected: &ExpectedResponse,
) -> Result<(), CheckFailure> {
    let found = response.status;
    if !expected.statuses.contains(found) {
        return Err(CheckFailure::Status { found, expected: expected.statuses.clone() });
    }
    let mut scan = BodyScan::new(expected);
    while scan.needs_more()
        && let Some(data) = response.read().await.map_err(CheckFailure::Http)?
    {
        scan.push(data);
    }
    scan.mismatch().map_or(Ok(()), |reason| Err(CheckFailure::Content(reason)))
}

async fn discard_rest(mut response: Response<impl AsyncRead + Unpin>) {
    let mut length = 0;
    while length < MAX_REST
        && let Ok(Some(data)) = response.read().await
    {
        length += data.len();
    }
}

struct BodyScan<'a> {
    /// The expected text, until it is found.
    missing: Option<&'a str>,
    /// The last bytes so far, in which the expected text may have begun.
    tail: Vec<u8>,
    /// The expected digest, and the state of the body's.
    md5: Option<(md5::Digest, md5::Context)>,
    start: Vec<u8>,
    length: usize,
}

impl<'a> BodyScan<'a> {
    fn new(expected: &'a ExpectedResponse) -> Self {
        Self {
            missing: expected.text.as_deref(),
            tail: Vec::new(),
            md5: expected.md5.map(|digest| (md5::Digest(digest), md5::Context::new())),
            start: Vec::new(),
            length: 0,
        }
    }

    const fn needs_more(&self) -> bool {
        (self.missing.is_some() || self.md5.is_some()) && self.length <= MAX_BODY
    }

    fn push(&mut self, data: &[u8]) {
        let allowed = &data[..data.len().min(MAX_BODY.saturating_sub(self.length))];
        self.length += data.len();
        self.start.extend(allowed.iter().take(QUOTED - self.start.len()));
        if let Some((_, context)) = &mut self.md5 {
            context.consume(allowed);
        }
        if let Some(text) = self.missing {
            self.tail.extend_from_slice(allowed);
            self.missing.take_if(|text| memchr::memmem::find(&self.tail, text.as_bytes()).is_some());
            self.tail.drain(..self.tail.len().saturating_sub(text.len()));
        }
    }

    /// Describes how the body differs from the expected one, if it does.
    fn mismatch(self) -> Option<String> {
        let is_cut = self.length > MAX_BODY;
        let size = if is_cut { format!("more than {MAX_BODY}") } else { self.length.to_string() };
        let more = if self.length > QUOTED { "…" } else { "" };
        let body = format!("{size} bytes: \"{}{more}\"", shown(&String::from_utf8_lossy(&self.start)));
        if let Some(text) = self.missing {
            let part = if is_cut { "first MiB of the body" } else { "body" };
            return Some(format!("{part} lacks \"{}\" ({body})", shown(text)));
        }
        let (expected, found) = self.md5.map(|(expected, context)| (expected, context.finalize()))?;
        if is_cut {
            return Some(format!("body is too large to compare with MD5 {expected:x} ({body})"));
        }
        (found != expected).then(|| format!("body has MD5 {found:x} instead of {expected:x} ({body})"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mismatch(text: Option<&str>, md5: Option<&[u8]>, parts: &[&[u8]]) -> Option<String> {
        let (text, md5) = (text.map(str::to_owned), md5.map(|body| md5::compute(body).0));
        let expected = ExpectedResponse { text, md5, ..ExpectedResponse::default() };
        let mut scan = BodyScan::new(&expected);
        for part in parts {
            if scan.needs_more() {
                scan.push(part);
            }
        }
        scan.mismatch()
    }

    #[test]
    fn result_does_not_depend_on_how_the_body_is_split() {
        let body = b"state: all is well\n";
        for size in 1..=body.len() {
            let parts: Vec<&[u8]> = body.chunks(size).collect();
            assert_eq!(mismatch(Some("is well"), Some(body), &parts), None);
            let reason = mismatch(Some("is ill"), Some(body), &parts).unwrap();
            assert_eq!(reason, r#"body lacks "is ill" (19 bytes: "state: all is well\n")"#);
        }
    }

    #[test]
    fn wrong_digest_is_reported_with_both_digests() {
        // The digests are those of RFC 1321, appendix A.5.
        assert_eq!(
            mismatch(Some("b"), Some(b""), &[b"ab", b"c"]).unwrap(),
            "body has MD5 900150983cd24fb0d6963f7d28e17f72 instead of d41d8cd98f00b204e9800998ecf8427e (3 bytes: \"abc\")"
        );
    }

    #[test]
    fn only_the_first_mebibyte_counts() {
        let full = [&vec![b'.'; MAX_BODY - 2][..], b"ok"].concat();
        assert_eq!(mismatch(Some("ok"), Some(&full), &[&full]), None);
        assert_eq!(mismatch(Some("ok"), None, &[&[&full[..], b"!"].concat()]), None);
        assert!(
            mismatch(Some("ok"), None, &[b".", &full]).unwrap().starts_with("first MiB of the body lacks")
        );
        assert!(mismatch(None, Some(&full), &[&full, b"!"]).unwrap().contains("too large"));
    }
}
