//! A peer's request is either rejected, or survives a round trip through the encoder.
#![no_main]

use libfuzzer_sys::fuzz_target;
use phalanx::daemon::reencode_request;

fuzz_target!(|body: &[u8]| {
    // The decoder accepts several encodings of a request, so the first round trip may change the bytes.
    if let Ok(canonical) = reencode_request(body) {
        assert_eq!(reencode_request(&canonical), Ok(canonical));
    }
});
