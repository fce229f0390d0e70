//! Parses single values, and suggests corrections for invalid ones.
//!
//! An invalid value is never corrected silently. It is rejected, and the error says what to write.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::time::Duration;

use phalanx_flow::MemberId;
use toml::de::DeValue;

use crate::error::ConfigErrorKind as Kind;
use crate::id_of;
use crate::lookalike_characters::{describe_stray, shown};
use crate::syntax::{keepalived_terms, url};

pub(crate) const MS: Duration = Duration::from_millis(1);
pub(crate) const SECOND: Duration = Duration::from_secs(1);
pub(crate) const MINUTE: Duration = Duration::from_secs(60);
pub(crate) const HOUR: Duration = Duration::from_secs(3600);

/// A placeholder for an address that could not be parsed. The configuration is rejected anyway.
pub(crate) const INVALID_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

pub(crate) type Read<T> = Result<T, (Kind, String)>;

/// Builds the error for a value of the wrong type or form.
pub(crate) fn wrong(expected: String, value: &DeValue<'_>) -> (Kind, String) {
    let lookalike = value.as_str().and_then(describe_stray);
    let lookalike = lookalike.map(|lookalike| format!("; it contains {lookalike}")).unwrap_or_default();
    (Kind::Value, format!("expected {expected}, not {}{lookalike}", show(value)))
}

/// Like [`wrong`], and appends the suggested replacement if there is one.
pub(crate) fn wrong_with_suggestion(
    expected: String,
    value: &DeValue<'_>,
    instead: Option<String>,
) -> (Kind, String) {
    let (kind, message) = wrong(expected, value);
    (kind, message + &instead.map(|text| format!("; write {text}")).unwrap_or_default())
}

/// A short form of the value for a message.
pub(crate) fn show(value: &DeValue<'_>) -> String {
    match value {
        DeValue::String(text) => format!("\"{}\"", shown(text)),
        DeValue::Integer(number) => number.to_string(),
        DeValue::Float(number) => number.to_string(),
        DeValue::Boolean(value) => value.to_string(),
        DeValue::Datetime(value) => value.to_string(),
        DeValue::Array(_) => "a list".to_owned(),
        DeValue::Table(_) => "a section".to_owned(),
    }
}

/// Splits a string into the values that it may have been meant as.
pub(crate) fn items(text: &str) -> impl Iterator<Item = &str> {
    let items = text.split(|character: char| character.is_whitespace() || ",;".contains(character));
    items.filter(|item| !item.is_empty())
}

/// If a string holds several values, returns them as the items of a list: `"a", "b"`.
pub(crate) fn as_items(text: &str) -> Option<String> {
    let items: Vec<String> = items(text).map(|item| format!("\"{}\"", shown(item))).collect();
    (items.len() > 1).then(|| items.join(", "))
}

/// Returns true for a list of several values, or a string with several addresses or several ports.
pub(crate) fn is_several(value: &DeValue<'_>) -> bool {
    let text = value.as_str().unwrap_or_default();
    // Four numbers are more likely an IPv4 address with commas.
    let are_ports = items(text).all(|item| item.parse::<u16>().is_ok_and(|port| port > 0))
        && parse_ip(&text.replace(',', ".")).is_none();
    value.as_array().is_some_and(|list| list.len() > 1)
        || items(text).count() > 1 && (are_ports || items(text).all(|item| parse_ip(item).is_some()))
}

pub(crate) fn string<'a>(value: &'a DeValue<'_>) -> Read<&'a str> {
    value.as_str().ok_or_else(|| wrong("a string in quotes".to_owned(), value))
}

pub(crate) fn boolean(value: &DeValue<'_>) -> Read<bool> {
    value.as_bool().ok_or_else(|| wrong("true or false, without quotes".to_owned(), value))
}

pub(crate) fn integer(value: &DeValue<'_>, range: RangeInclusive<u32>) -> Read<u32> {
    let (low, high) = (*range.start(), *range.end());
    let expected = format!("a whole number from {low} to {high}");
    let Some(number) = value.as_integer() else {
        let written = value.as_str().map(str::to_owned).or_else(|| Some(value.as_float()?.to_string()));
        let number = written.as_deref().and_then(whole_number).filter(|number| range.contains(number));
        return Err(wrong_with_suggestion(
            format!("{expected}, without quotes"),
            value,
            number.map(|number| number.to_string()),
        ));
    };
    match i64::from_str_radix(number.as_str(), number.radix()) {
        Ok(number) if number < i64::from(low) => {
            Err((Kind::Range, format!("{number} is below {low}: expected {expected}")))
        }
        Ok(number) if number > i64::from(high) => {
            Err((Kind::Range, format!("{number} is above {high}: expected {expected}")))
        }
        Ok(number) => Ok(u32::try_from(number).unwrap_or(low)),
        Err(_) => Err((Kind::Range, format!("{} is too large: expected {expected}", shown(&show(value))))),
    }
}

/// Interprets informal numbers such as `1,000,000`, `1 000 000`, `1M`, `64k`, `64Ki` and `1e6`.
pub(crate) fn whole_number(text: &str) -> Option<u32> {
    let text: String =
        text.trim().chars().filter(|character| !" _,'\u{a0}\u{202f}".contains(*character)).collect();
    let text = text.trim_end_matches(['b', 'B']);
    let digits = text.trim_end_matches(|character: char| character.is_ascii_alphabetic());
    let factor = match text[digits.len()..].to_ascii_lowercase().as_str() {
        "" => 1.0,
        "k" => 1e3,
        "m" => 1e6,
        "g" => 1e9,
        "ki" => 1024.0,
        "mi" => 1024.0 * 1024.0,
        "gi" => 1024.0 * 1024.0 * 1024.0,
        _ => return None,
    };
    let number = digits.parse::<f64>().ok()? * factor;
    let whole = number.is_finite() && number.fract() == 0.0 && (0.0..=f64::from(u32::MAX)).contains(&number);
    // The cast is exact: an `f64` represents every `u32`.
    whole.then_some(number as u32)
}

pub(crate) fn port(value: &DeValue<'_>) -> Read<u16> {
    Ok(u16::try_from(integer(value, 1..=65_535)?).unwrap_or(1))
}

/// Parses an IP address. An IPv4-mapped address such as `::ffff:192.0.2.1`, as in server logs, becomes IPv4 (RFC 4291
/// §2.5.5.2).
pub(crate) fn parse_ip(text: &str) -> Option<IpAddr> {
    text.parse::<IpAddr>().ok().map(|address| address.to_canonical())
}

pub(crate) fn address(value: &DeValue<'_>) -> Read<IpAddr> {
    let text = string(value)?;
    parse_ip(text).ok_or_else(|| {
        let expected = "an IP address like \"10.0.1.11\" or \"2001:db8::11\"".to_owned();
        wrong_with_suggestion(expected, value, suggest_address(text))
    })
}

/// Parses `address:port`, a URL with a port, or keepalived's `address port`.
pub(crate) fn address_with_port(text: &str) -> Option<SocketAddr> {
    match text.trim().split_once(' ') {
        Some((address, port)) => Some(SocketAddr::new(parse_ip(address)?, port.trim().parse().ok()?)),
        None => parse_socket(url::split(text).0),
    }
}

/// Suggests the intended address, in quotes, with a note on what to change.
pub(crate) fn suggest_address(text: &str) -> Option<String> {
    let trimmed = text.trim();
    let plain = trimmed.trim_matches(['[', ']', '"', '\'']);
    let found = |address: &str, why: &str| parse_ip(address).map(|address| format!("\"{address}\" ({why})"));
    let octets = || -> Option<String> {
        let octets: Vec<&str> = trimmed.split('.').collect();
        let octets: Vec<u8> = octets.iter().map(|octet| octet.parse().ok()).collect::<Option<_>>()?;
        let octets: [u8; 4] = octets.try_into().ok()?;
        Some(Ipv4Addr::from(octets).to_string())
    };
    found(trimmed, "without the spaces around it")
        .or_else(|| found(plain, "without the brackets or extra quotes"))
        .or_else(|| found(trimmed.split('/').next()?, "without the prefix length"))
        .or_else(|| found(trimmed.split('%').next()?, "without the interface"))
        .or_else(|| found(&address_with_port(trimmed)?.ip().to_string(), "without the port"))
        .or_else(|| found(url::split(trimmed).0.trim_matches(['[', ']']), "not a URL"))
        .or_else(|| found(&trimmed.replace(',', "."), "with dots"))
        .or_else(|| found(&octets()?, "without leading zeros"))
        .or_else(|| {
            let name = trimmed.chars().any(|character| character.is_ascii_alphabetic())
                && trimmed.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte));
            name.then(|| "its IP address: host names are not resolved here".to_owned())
        })
}

/// Parses `address:port`. It also accepts `localhost`, and the form without brackets that logs use:
/// `::ffff:192.0.2.1:80`.
pub fn parse_socket(text: &str) -> Option<SocketAddr> {
    let text = text.trim();
    let parsed = text.parse::<SocketAddr>().ok().or_else(|| {
        // If the whole text is an address, it has no port.
        if text.parse::<IpAddr>().is_ok() {
            return None;
        }
        let (address, port) = text.rsplit_once(':')?;
        let address = match address {
            "localhost" => IpAddr::V4(Ipv4Addr::LOCALHOST),
            // After an embedded IPv4 address, the last number can only be a port.
            _ if address.contains('.') => address.parse().ok()?,
            _ => return None,
        };
        Some(SocketAddr::new(address, port.parse().ok()?))
    })?;
    Some(SocketAddr::new(parsed.ip().to_canonical(), parsed.port()))
}

pub(crate) fn socket(value: &DeValue<'_>) -> Read<SocketAddr> {
    let text = string(value)?;
    parse_socket(text).ok_or_else(|| {
        let bare = url::split(text).0;
        let with_port = || parse_ip(bare.trim_matches(['[', ']'])).map(|ip| SocketAddr::new(ip, 7980));
        let example = parse_socket(bare).or_else(with_port).map(|socket| format!("\"{socket}\""));
        wrong_with_suggestion("an address with a port like \"127.0.0.1:7980\"".to_owned(), value, example)
    })
}

/// Reads a unicast address.
pub(crate) fn unicast(value: &DeValue<'_>) -> Read<IpAddr> {
    let address = address(value)?;
    if is_unicast(address) {
        Ok(address)
    } else {
        Err((Kind::Range, format!("{address} is not a unicast address: use the address of a single host")))
    }
}

/// Returns true if `address` is not in the address family of a VIP that could be parsed.
pub(crate) fn families_differ(address: IpAddr, vip: IpAddr) -> bool {
    vip != INVALID_ADDRESS && address.is_ipv4() != vip.is_ipv4()
}

pub(crate) fn is_unicast(address: IpAddr) -> bool {
    let broadcast = matches!(address, IpAddr::V4(v4) if v4.is_broadcast());
    !(address.is_unspecified() || address.is_multicast() || broadcast)
}

pub(crate) fn duration(value: &DeValue<'_>, range: RangeInclusive<Duration>) -> Read<Duration> {
    let (low, high) = (humantime::format_duration(*range.start()), humantime::format_duration(*range.end()));
    let expected =
        format!("a duration from \"{low}\" to \"{high}\", with its unit, like \"500ms\" or \"15m\"");
    let Some(text) = value.as_str() else {
        let seconds = value.as_integer().map(|number| format!("{number}s"));
        let seconds =
            seconds.filter(|text| humantime::parse_duration(text).is_ok_and(|time| range.contains(&time)));
        return Err(wrong_with_suggestion(
            expected,
            value,
            seconds.map(|text| format!("\"{text}\" for seconds")),
        ));
    };
    let time = humantime::parse_duration(text);
    if let Ok(time) = time
        && range.contains(&time)
    {
        return Ok(time);
    }
    let instead =
        suggest_duration(text, &range).map(|text| format!("; write \"{text}\"")).unwrap_or_default();
    if has_months(text) {
        let message = format!("M means months, and m means minutes: expected {expected}{instead}");
        return Err((Kind::Range, message));
    }
    match time {
        Ok(time) => {
            let side = if time < *range.start() { format!("below {low}") } else { format!("above {high}") };
            Err((Kind::Range, format!("{} is {side}: expected {expected}", shown(text))))
        }
        Err(_) => {
            let (kind, message) = wrong(expected, value);
            Err((kind, message + &instead))
        }
    }
}

/// Returns true if the text uses the unit `M`, which means months.
fn has_months(text: &str) -> bool {
    text.split(|character: char| !character.is_alphabetic()).any(|unit| unit == "M")
}

/// Suggests the intended duration for forms such as `15M`, `10 S`, `1,5s`, `PT15M` and `00:15:00`.
fn suggest_duration(text: &str, range: &RangeInclusive<Duration>) -> Option<String> {
    let lower = text.trim().to_lowercase();
    let clock: Vec<&str> = lower.split(':').collect();
    let clock = match clock.as_slice() {
        [hours, minutes, seconds] => format!("{hours}h {minutes}m {seconds}s"),
        _ => String::new(),
    };
    let iso = lower.strip_prefix("pt").unwrap_or_default().to_owned();
    [
        lower.clone(),
        lower.replace(',', "."),
        lower.trim_end_matches('.').to_owned(),
        iso,
        clock,
        format!("{lower}s"),
    ]
    .into_iter()
    .filter_map(|candidate| humantime::parse_duration(&candidate).ok())
    .find(|time| range.contains(time))
    .map(|time| humantime::format_duration(time).to_string())
}

/// Reads one of the keywords in `choices`. For all variants of an enum, use [`keyword`](super::keywords::keyword).
pub(crate) fn choice<T: Copy>(value: &DeValue<'_>, choices: &[(&str, T)]) -> Read<T> {
    let found = choices.iter().find(|(word, _)| Some(*word) == value.as_str());
    found.map(|(_, choice)| *choice).ok_or_else(|| {
        let keywords: Vec<&str> = choices.iter().map(|(word, _)| *word).collect();
        wrong_keyword(value, &keywords)
    })
}

/// Builds the error for a value that is none of `keywords`, and suggests the intended one.
pub(crate) fn wrong_keyword(value: &DeValue<'_>, keywords: &[&str]) -> (Kind, String) {
    let text = value.as_str().unwrap_or_default();
    let expected = keywords.iter().map(|word| format!("\"{word}\"")).collect::<Vec<_>>().join(" or ");
    if let Some(advice) = keepalived_terms::keyword(text, keywords) {
        let (kind, message) = wrong(expected, value);
        return (kind, format!("{message}; {advice}"));
    }
    let near = nearest(text, keywords.iter().copied());
    wrong_with_suggestion(expected, value, near.map(|word| format!("\"{word}\" if you meant that")))
}

/// Returns the word that is most similar to `text`, if any is similar enough.
pub fn nearest<'a>(text: &str, words: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    /// Below this Jaro-Winkler similarity, a word is not considered a misspelling.
    const MIN_SIMILARITY: f64 = 0.8;
    // Truncate the input: the comparison costs the product of both lengths, and no valid word is this long.
    let text: String = text.trim().chars().take(64).collect();
    let text = text.to_lowercase().replace(['-', ' '], "_");
    words
        .map(|word| (strsim::jaro_winkler(&text, &word.replace('-', "_")), word))
        .filter(|(similarity, _)| *similarity > MIN_SIMILARITY)
        .max_by(|a, b| a.0.total_cmp(&b.0))
        .map(|(_, word)| word)
}

/// Reads a name of 1 to 64 letters, digits, `-`, `_` and `.`. Names appear in metrics and file names.
pub(crate) fn name(value: &DeValue<'_>) -> Read<String> {
    let text = string(value)?;
    if is_name(text) { Ok(text.to_owned()) } else { Err(wrong(NAME.to_owned(), value)) }
}

/// The syntax of a name, for error messages.
pub(crate) const NAME: &str = "1 to 64 letters, digits, '-', '_' or '.'";

/// Returns true if `text` is valid for [`name`].
pub(crate) fn is_name(text: &str) -> bool {
    let plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    plain && (1..=64).contains(&text.len())
}

/// Reads the name of a member or a backend, which may be empty. Commands must be able to tell it from an ID or an address.
pub(crate) fn label(value: &DeValue<'_>) -> Read<String> {
    let text = site(value)?;
    let expected = || wrong("a name that is not a number or an address".to_owned(), value);
    if text.is_empty() || is_label(&text) { Ok(text) } else { Err(expected()) }
}

/// Returns true if `text` is valid for [`label`], and not empty.
pub(crate) fn is_label(text: &str) -> bool {
    is_name(text) && !text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.')
}

/// Reads a site name, which may be empty.
pub(crate) fn site(value: &DeValue<'_>) -> Read<String> {
    if value.as_str() == Some("") { Ok(String::new()) } else { name(value) }
}

/// A member's id: a number, or an IPv4 address in quotes that stands for one.
pub(crate) fn member_id(value: &DeValue<'_>) -> Read<MemberId> {
    match value.as_str() {
        Some(text) => match text.parse::<Ipv4Addr>() {
            Ok(address) => usable_id(id_of(address)).map_err(|message| (Kind::Range, message)),
            Err(_) => {
                let number = whole_number(text).map(|number| number.to_string());
                let expected = "a whole number without quotes, or an IPv4 address in quotes".to_owned();
                Err(wrong_with_suggestion(expected, value, number))
            }
        },
        None => integer(value, 1..=u32::MAX - 1).map(MemberId),
    }
}

/// Rejects the lowest and the highest ID, which mean "no member" in the tables.
pub(crate) fn usable_id(id: MemberId) -> Result<MemberId, String> {
    if id.0 == 0 || id.0 == u32::MAX {
        let address = Ipv4Addr::from(id.0);
        return Err(format!(
            "ID {address} equals {}, which is reserved: use an ID from 1 to {}, or the member's IPv4 address",
            id.0,
            u32::MAX - 1
        ));
    }
    Ok(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `written` as a TOML value and passes it to `read`.
    fn with<T>(written: &str, read: impl FnOnce(&DeValue<'_>) -> Read<T>) -> Result<T, String> {
        let line = format!("x = {written}");
        let table = toml::de::DeTable::parse(&line).unwrap_or_else(|error| panic!("{written}: {error}"));
        let (_, value) = table.get_ref().iter().next().expect("a value");
        read(value.get_ref()).map_err(|(_, message)| message)
    }

    #[test]
    fn ipv4_mapped_address_is_accepted() {
        let v4: IpAddr = "192.0.2.1".parse().unwrap();
        assert_eq!(with("\"::ffff:192.0.2.1\"", unicast), Ok(v4));
        assert_eq!(with("\"::ffff:c000:201\"", unicast), Ok(v4));
        assert_eq!(with("\"2001:db8::1\"", unicast), Ok("2001:db8::1".parse().unwrap()));
        assert!(with("\"::ffff:224.0.0.1\"", unicast).unwrap_err().contains("not a unicast address"));
        assert!(with("\"::ffff:0.0.0.0\"", unicast).unwrap_err().contains("not a unicast address"));
    }

    #[test]
    fn invalid_address_gets_a_suggestion() {
        for (written, words) in [
            ("10.0.1.11/24", "write \"10.0.1.11\" (without the prefix length)"),
            (" 10.0.1.11 ", "write \"10.0.1.11\" (without the spaces"),
            ("[2001:db8::1]", "write \"2001:db8::1\""),
            ("10.0.1.11:80", "write \"10.0.1.11\" (without the port)"),
            ("fe80::1%eth0", "write \"fe80::1\" (without the interface)"),
            ("10,0,1,11", "write \"10.0.1.11\" (with dots)"),
            ("10.0.1.011", "write \"10.0.1.11\" (without leading zeros)"),
            ("web1.example.org", "host names are not resolved"),
            ("10.0.1.11\u{200b}", "zero-width space (U+200B)"),
            ("１0.0.1.11", "write 1"),
        ] {
            let reported = with(&format!("\"{written}\""), address).unwrap_err();
            assert!(reported.contains(words), "{written}: {reported}");
        }
        assert!(!with("\"10.0.1.300\"", address).unwrap_err().contains("write"));
    }

    #[test]
    fn socket_address_is_parsed_leniently() {
        for (written, socket) in [
            ("127.0.0.1:7980", "127.0.0.1:7980"),
            ("localhost:7980", "127.0.0.1:7980"),
            ("[::1]:7980", "[::1]:7980"),
            ("::ffff:198.51.100.7:1234", "198.51.100.7:1234"),
            ("[::ffff:198.51.100.7]:1234", "198.51.100.7:1234"),
        ] {
            assert_eq!(parse_socket(written), Some(socket.parse().unwrap()), "{written}");
        }
        // In these the port is ambiguous or missing, or the host is not an address.
        for written in ["2001:db8::1:80", "::ffff:198.51.100.7", "198.51.100.7", "web:80", ""] {
            assert_eq!(parse_socket(written), None, "{written}");
        }
        assert!(with("\"127.0.0.1\"", socket).unwrap_err().contains("write \"127.0.0.1:7980\""));
    }

    #[test]
    fn invalid_duration_gets_a_suggestion() {
        let read = |written: &str| {
            with(written, |value| duration(value, Duration::from_secs(1)..=Duration::from_secs(7 * 86_400)))
        };
        for (written, seconds) in [
            ("\"15m\"", 900),
            ("\"15 min\"", 900),
            ("\"1h 30m\"", 5400),
            ("\"1.5h\"", 5400),
            ("\"2 minutes\"", 120),
            ("\"7d\"", 7 * 86_400),
        ] {
            assert_eq!(read(written), Ok(Duration::from_secs(seconds)), "{written}");
        }
        for (written, words) in [
            ("\"15M\"", "M means months"),
            ("\"15M\"", "write \"15m\""),
            ("\"1M\"", "months"),
            ("\"10S\"", "write \"10s\""),
            ("\"1,5h\"", "write \"1h 30m\""),
            ("\"PT15M\"", "write \"15m\""),
            ("\"00:15:00\"", "write \"15m\""),
            ("\"90\"", "write \"1m 30s\""),
            ("90", "write \"90s\" for seconds"),
            ("\"8d\"", "8d is above 7days"),
            ("\"10ms\"", "10ms is below 1s"),
            ("\"soon\"", "with its unit"),
        ] {
            let reported = read(written).unwrap_err();
            assert!(reported.contains(words), "{written}: {reported}");
        }
        assert!(!read("\"10S\"").unwrap_err().contains("month"));
    }

    #[test]
    fn invalid_number_gets_a_suggestion() {
        let read = |written: &str| with(written, |value| integer(value, 1024..=67_108_864));
        for written in ["1000000", "1_000_000", "0xf4240", "+1000000"] {
            assert_eq!(read(written), Ok(1_000_000), "{written}");
        }
        for written in
            ["\"1M\"", "\"1,000,000\"", "\"1 000 000\"", "\"1000k\"", "1e6", "1000000.0", "\"1000000\""]
        {
            let reported = read(written).unwrap_err();
            assert!(reported.contains("write 1000000"), "{written}: {reported}");
        }
        assert!(read("\"64Ki\"").unwrap_err().contains("write 65536"));
        for written in ["\"1.5\"", "\"many\"", "1.5", "\"1T\"", "true", "nan", "\"9G\""] {
            let reported = read(written).unwrap_err();
            assert!(
                reported.contains("a whole number from") && !reported.contains("write"),
                "{written}: {reported}"
            );
        }
        assert!(read("99999999999999999999").unwrap_err().contains("too large"));
    }

    #[test]
    fn reserved_member_id_is_rejected_in_both_forms() {
        for written in ["0", "4294967295", "\"0.0.0.0\"", "\"255.255.255.255\""] {
            assert!(with(written, member_id).is_err(), "{written}");
        }
        for (written, id) in [("1", 1), ("4294967294", u32::MAX - 1), ("\"0.0.0.1\"", 1)] {
            assert_eq!(with(written, member_id), Ok(MemberId(id)));
        }
        assert!(with("\"7\"", member_id).unwrap_err().contains("write 7"));
    }

    #[test]
    fn misspelt_keyword_gets_a_suggestion() {
        let choices = [("tcp", 1), ("udp", 2)];
        let read = |written: &str| with(written, |value| choice(value, &choices));
        assert_eq!(read("\"udp\""), Ok(2));
        assert!(read("\"TCP\"").unwrap_err().contains("write \"tcp\" if you meant that"));
        assert!(!read("\"icmp\"").unwrap_err().contains("write"));
        assert!(read("6").unwrap_err().contains("not 6"));
    }
}
