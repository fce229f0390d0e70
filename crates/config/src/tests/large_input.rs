//! Tests that a document of any shape needs bounded memory and work, and that those of large clusters are admitted.

use std::net::Ipv4Addr;

use super::counting_allocator::measure;
use crate::DocumentFormat::{self, Json, Toml};
use crate::Validator;
use crate::fixtures::{SMALL, parse};
use crate::syntax::document::MAX_RECOVERED_BYTES;
use crate::syntax::size_limits::{Excess, MAX_MEMORY, estimate};

const SERVICE: &str = "[[service]]\nname = \"a\"\naddress = \"192.0.2.1\"\nport = 80\nmethod = \"l2\"\n";

/// A document's format, its start, a repeated part in which `@` stands for a counter, and its end.
type Shape<'a> = (DocumentFormat, &'a str, &'a str, &'a str);

const SHAPES: &[Shape<'_>] = &[
    (Json, "[", "{\"a\":1},", "{}]"),
    (Json, "[", "{},", "{}]"),
    (Json, "[", "1,", "1]"),
    (Json, "[", "[[[1]]],", "1]"),
    (Json, "{", "\"@\":1,", "\"z\":1}"),
    (Json, "{", "\"@\":null,", "\"z\":1}"),
    (Json, "[", "\n", "]"),
    (Json, "[{\"backend\":[", "{\"address\":\"10.0.2.1\"},", "{}]}]"),
    (Json, "[", r#"{"name":"s@","address":"1::@","port":1,"method":"l2"},"#, "{}]"),
    (Toml, "", "[[a]]\n", ""),
    (Toml, "", "[[@]]\na=1\n", ""),
    (Toml, "", "[[service]]\n[service.backend.@]\na=1\n", ""),
    (Toml, "", SERVICE, ""),
    (Toml, SERVICE, "[[service.backend]]\naddress = \"10.0.2.1\"\n", ""),
    (Toml, "", "@=1\n", ""),
    (Toml, "", "@.a.a.a.a.a=1\n", ""),
    (Toml, "", "#[log]\nlevel=1\n", ""),
    (Toml, "", "\n", ""),
    (Toml, "", "@\n", ""),
    (Toml, "", "=\n", ""),
    (Toml, "a=[", "1,", "]"),
    (Toml, "a=[", ",", "]"),
    (Toml, "a=[", "[[[1]]],", "]"),
    (Toml, "a=[", "{a=1},", "]"),
    (Toml, "a={", "@,", "}"),
    (Toml, "a=", "[", ""),
    (Toml, "#", "\u{1}", ""),
    (Toml, "[[service]]\nallowed_sources=[", "'',", "]"),
];

fn document((_, start, part, end): Shape<'_>, bytes: usize) -> String {
    let mut text = start.to_owned();
    if !part.contains('@') {
        text += &part.repeat(bytes.div_ceil(part.len()));
    }
    for counter in 0.. {
        if text.len() >= bytes {
            break;
        }
        text += &part.replace('@', &format!("{counter:x}"));
    }
    text + end
}

fn first_error(text: &str, format: DocumentFormat) -> String {
    Validator::default().services(text, format).unwrap_err()[0].to_string()
}

/// With the limit on the estimate, this bounds a document of any size.
#[test]
fn memory_and_work_follow_the_estimate() {
    let mut excessive = Vec::new();
    for &shape in SHAPES {
        let text = document(shape, MAX_RECOVERED_BYTES + 1);
        let estimate = estimate(&text, shape.0).unwrap_or(0);
        let (_, usage) = measure(|| Validator::default().services(&text, shape.0));
        // Copies of the text, and the findings, are not in the estimate.
        let expected = estimate + 8 * text.len();
        if usage.peak > expected * 3 / 2 || usage.total > expected * 20 {
            excessive.push(format!("{shape:?}: estimated {estimate}, {usage:?}"));
        }
    }
    assert!(excessive.is_empty(), "{excessive:#?}");
}

#[test]
fn syntax_errors_of_a_small_document_need_bounded_memory() {
    for shape in [(Toml, "#", "\u{1}", ""), (Toml, "a=[", ",", "]"), (Toml, "", "=\n", "")] {
        let text = document(shape, MAX_RECOVERED_BYTES - 10);
        let (result, usage) = measure(|| Validator::default().services(&text, Toml));
        assert!(result.is_err() && usage.peak < MAX_MEMORY / 2, "{shape:?}: {usage:?}");
    }
}

#[test]
fn excessive_document_is_refused_unparsed() {
    let nested = format!("{{{}a=", "a.".repeat(70));
    for (shape, words) in [
        ((Json, "[", "{\"a\":1},", "{}]"), "too many sections"),
        ((Json, "[", "1,", "1]"), "too many sections"),
        ((Json, "\n{\"", "\\\"", "\":1}"), "line 2: a key or value is longer"),
        ((Toml, "", "[[a]]\n", ""), "too many sections"),
        ((Toml, "", "\n", ""), "too many sections"),
        ((Toml, "\n\na='", "1 ", "'"), "line 3: a key or value is longer"),
        ((Toml, "", "a", "=1"), "a key or value is longer"),
        ((Toml, "a=", &nested, ""), "more than 16 dots"),
    ] {
        let text = document(shape, 16_000_000);
        let (error, usage) = measure(|| first_error(&text, shape.0));
        assert!(error.contains(words) && usage.peak < 1_000_000, "{shape:?}: {error}: {usage:?}");
    }
}

#[test]
fn largest_clusters_are_admitted() {
    let backend = "\n[[service.backend]]\naddress = \"10.0.2.21\"\nweight = 100\n";
    let health = "\n[service.backend.health]\nkind = \"http\"\nport = 8080\npath = \"/\"\nhost = \"example.org\"\n\
        expect_status = [200, 204]\ninterval = \"5s\"\ntimeout = \"2s\"\nrise = 1\nfall = 3\n";
    for backends in [backend.repeat(64), format!("{backend}{health}").repeat(16)] {
        let service = format!("{SERVICE}{backends}");
        let json =
            serde_json::to_string_pretty(&service.parse::<toml::Table>().unwrap()["service"][0]).unwrap();
        for (text, format) in [(service, Toml), (json, Json)] {
            let all = estimate(&text, format).unwrap() * phalanx_forwarder::MAX_XDP_SERVICES;
            assert!(all <= MAX_MEMORY, "{format:?}: {all}");
        }
    }
    assert_eq!(estimate(&backend.repeat(150_000), Toml), Err(Excess::Memory));
}

#[test]
fn reading_stops_after_a_thousand_errors() {
    let work = |count| {
        let text = format!("[{}{{}}]", "{},".repeat(count));
        let (errors, usage) = measure(|| Validator::default().services(&text, Json).unwrap_err());
        assert!(errors[20].message.starts_with("at least 980 more errors"), "{}", errors[20]);
        usage.total
    };
    // Only the parser sees the further services.
    assert!(work(20_000) < work(1000) + 19_000 * 300);
}

#[test]
fn large_document_reports_its_first_syntax_error() {
    let text = format!("{SERVICE}linger = 1m\n#{}\nport: 80", "x".repeat(MAX_RECOVERED_BYTES));
    let errors = Validator::default().services(&text, Toml).unwrap_err();
    assert!(errors.len() == 1 && errors[0].message.contains("write "), "{errors:?}");
}

#[test]
fn lists_whose_items_are_compared_with_each_other_are_limited() {
    let addresses = |range: std::ops::Range<u32>| {
        format!("{:?}", Vec::from_iter(range.map(|n| Ipv4Addr::from_bits(0x0b00_0000 + n).to_string())))
    };
    let pool =
        |name, range| format!("[[kubernetes.pool]]\nname = \"{name}\"\naddresses = {}\n", addresses(range));
    for text in [
        SMALL.replace("[cluster]", &format!("[cluster]\nsites = {}", addresses(0..5000))),
        format!("{SMALL}\n{}{}", pool("a", 0..200), pool("b", 200..4200)),
    ] {
        let errors = parse(&text).unwrap_err();
        assert!(errors.len() == 1 && errors[0].message.contains("at most 4096"), "{errors:?}");
    }
}

#[test]
fn number_of_services_is_limited() {
    let service = r#"{"name":"s@","address":"1::@","port":1,"method":"l2"}"#;
    let services = (0..=crate::MAX_SERVICES).map(|number| service.replace('@', &format!("{number:x}")));
    let error = first_error(&format!("[{}]", Vec::from_iter(services).join(",")), Json);
    assert!(error.contains("more than 32768 services"), "{error}");
}

#[test]
fn long_check_is_not_copied_for_many_backends() {
    let backends = |count: u32| -> String {
        let backend =
            |n| format!("[[service.backend]]\naddress = \"{}\"\n", Ipv4Addr::from_bits(0x0b00_0000 + n));
        let health = format!("[service.health]\nkind = \"http\"\npath = \"/{}\"\n", "x".repeat(100_000));
        [SERVICE.to_owned(), health].into_iter().chain((0..count).map(backend)).collect()
    };
    assert!(Validator::default().services(&backends(10), Toml).is_ok());
    let text = backends(1000);
    let (error, usage) = measure(|| first_error(&text, Toml));
    assert!(error.contains("shorten") && usage.peak < 10_000_000, "{error}: {usage:?}");
}
