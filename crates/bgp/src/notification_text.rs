//! Describes a NOTIFICATION in the words of IANA's registry, which routers' logs use too.

/// The codes from 1, each with its subcodes from 1.
const NAMES: [(&str, &[&str]); 8] = [
    ("message header error", &["connection not synchronized", "bad message length", "bad message type"]),
    (
        "OPEN message error",
        &[
            "unsupported version number",
            "bad peer AS",
            "bad BGP identifier",
            "unsupported optional parameter",
            "authentication failure",
            "unacceptable hold time",
            "unsupported capability",
            "no supported address family",
            "",
            "",
            "role mismatch",
        ],
    ),
    (
        "UPDATE message error",
        &[
            "malformed attribute list",
            "unrecognized well-known attribute",
            "missing well-known attribute",
            "attribute flags error",
            "attribute length error",
            "invalid ORIGIN attribute",
            "AS routing loop",
            "invalid NEXT_HOP attribute",
            "optional attribute error",
            "invalid network field",
            "malformed AS_PATH",
        ],
    ),
    ("hold timer expired", &[]),
    ("finite state machine error", &[]),
    (
        "cease",
        &[
            "maximum number of prefixes reached",
            "administrative shutdown",
            "peer de-configured",
            "administrative reset",
            "connection rejected",
            "other configuration change",
            "connection collision resolution",
            "out of resources",
            "hard reset",
            "BFD down",
        ],
    ),
    ("ROUTE-REFRESH message error", &[]),
    ("send hold timer expired", &[]),
];

/// Returns a text such as `administrative shutdown (6/2): "maintenance"`.
pub(crate) fn describe(code: u8, subcode: u8, data: &[u8]) -> String {
    let index = |number: u8| usize::from(number).wrapping_sub(1);
    let (general, specific) = NAMES.get(index(code)).copied().unwrap_or(("unknown error", &[]));
    let name = specific.get(index(subcode)).copied().filter(|name| !name.is_empty()).unwrap_or(general);
    let words = match (code, subcode, data) {
        // RFC 9003 §2.
        (6, 2 | 4, [length @ 1..=u8::MAX, rest @ ..]) => rest.get(..usize::from(*length)),
        _ => None,
    };
    // The debug format escapes control characters, which must not reach a terminal.
    let words = words.map(|words| format!(": {:?}", String::from_utf8_lossy(words))).unwrap_or_default();
    format!("{name} ({code}/{subcode}){words}")
}
