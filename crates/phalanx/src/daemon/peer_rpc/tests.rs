//! Holds each request and reply to the bytes that its release has sent.

use phalanx_testkit::released::{from_hex, lines, to_hex};
use serde_json::Value;

use super::*;

const RELEASED: &str = include_str!("released.txt");

/// Decodes a message, and encodes it again.
pub(super) type Reencode = fn(&[u8]) -> postcard::Result<Vec<u8>>;

pub(super) trait Recorded {
    /// `None` if another crate encodes the reply, and has its fixture.
    const REENCODE: Option<Reencode>;
}

impl<T: Serialize + DeserializeOwned> Recorded for T {
    const REENCODE: Option<Reencode> = Some(|bytes| postcard::to_stdvec(&postcard::from_bytes::<T>(bytes)?));
}

impl Recorded for Opaque {
    const REENCODE: Option<Reencode> = None;
}

/// Returns true if `current` has all that `released` has. A release ignores the JSON fields that it does not know.
fn includes(current: &Value, released: &Value) -> bool {
    match (current, released) {
        (Value::Object(current), Value::Object(released)) => {
            released.iter().all(|(key, value)| current.get(key).is_some_and(|own| includes(own, value)))
        }
        (Value::Array(current), Value::Array(released)) => {
            current.len() == released.len()
                && current.iter().zip(released).all(|(own, value)| includes(own, value))
        }
        _ => current == released,
    }
}

fn assert_unchanged(name: &str, reencode: Reencode) {
    let samples = lines(RELEASED, name);
    assert!(!samples.is_empty(), "released.txt has no line for {name}");
    for sample in samples {
        let Some((tag, json)) = sample.split_once(" json ") else {
            assert_eq!(
                reencode(&from_hex(sample)).map(|bytes| to_hex(&bytes)).as_deref(),
                Ok(sample),
                "{name}"
            );
            continue;
        };
        let tag = from_hex(tag);
        let written = reencode(&[tag.clone(), postcard::to_stdvec(json).unwrap()].concat()).expect(name);
        let Json(current) = postcard::from_bytes(written.strip_prefix(&tag[..]).expect(name)).expect(name);
        assert!(includes(&current, &serde_json::from_str(json).unwrap()), "{name} is now {current}");
    }
}

#[test]
fn every_request_and_reply_keeps_its_released_bytes() {
    for (tag, (name, reply)) in REQUESTS.iter().enumerate() {
        assert_unchanged(name, reencode_request);
        let tag = format!("{tag:02x}");
        assert!(lines(RELEASED, name).iter().all(|line| line.starts_with(&tag)), "{name} has a new number");
        if let Some(reencode) = reply {
            assert_unchanged(&format!("{name}.reply"), *reencode);
        }
    }
}

#[test]
fn message_that_is_cut_short_is_an_error() {
    for (name, reply) in REQUESTS {
        let reply = reply.map(|reencode| (format!("{name}.reply"), reencode));
        for (name, reencode) in [((*name).to_owned(), reencode_request as Reencode)].into_iter().chain(reply)
        {
            for sample in lines(RELEASED, &name).into_iter().filter(|line| !line.contains(" json ")) {
                let bytes = from_hex(sample);
                assert!((0..bytes.len()).all(|length| reencode(&bytes[..length]).is_err()), "{name}");
            }
        }
    }
}
