//! A gRPC health response passes only with the status 0, and any other fails with a reason that is safe to print.
#![no_main]

use hyper::HeaderMap;
use hyper::header::HeaderValue;
use libfuzzer_sys::fuzz_target;

#[path = "../../crates/health/src/grpc.rs"]
#[expect(dead_code, reason = "the fuzzer makes no call, because the crate h2 parses HTTP/2")]
mod grpc;

/// The variants that `grpc` needs to compile.
#[expect(dead_code, reason = "only a call fails with these")]
mod check_failure {
    pub(super) enum CheckFailure {
        Local(String),
        Grpc(std::io::Error),
        Content(String),
    }
}

fuzz_target!(|input: (&[u8], &[u8], &[u8])| {
    let (status, text, message) = input;
    let framed = [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat();
    check(status, text, &framed);
    check(b"0", text, &framed);
    check(b"0", text, message);
});

fn check(status: &[u8], text: &[u8], body: &[u8]) {
    let mut trailers = HeaderMap::new();
    for (name, value) in [("grpc-status", status), ("grpc-message", text)] {
        if let Ok(value) = HeaderValue::from_bytes(value) {
            trailers.insert(name, value);
        }
    }
    match grpc::verify(&trailers, body) {
        Ok(()) => assert!(percent_encoding::percent_decode(status).eq(*b"0"), "a failed call passes"),
        Err(reason) => assert!(!reason.contains(char::is_control), "a reason can forge terminal output"),
    }
}
