//! Reads what a Service requests: addresses, a pool, a sharing key and source ranges.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use phalanx_config::shown;

use super::{Family, parse_address};

// Each setting has our annotation, followed by MetalLB's present and former ones. The first that is set counts.
const ADDRESSES: [&str; 3] =
    ["phalanx/addresses", "metallb.io/loadBalancerIPs", "metallb.universe.tf/loadBalancerIPs"];
const POOL: [&str; 3] = ["phalanx/pool", "metallb.io/address-pool", "metallb.universe.tf/address-pool"];
const SHARING_KEY: [&str; 3] =
    ["phalanx/sharing-key", "metallb.io/allow-shared-ip", "metallb.universe.tf/allow-shared-ip"];

/// The predecessor of `spec.loadBalancerSourceRanges`.
const SOURCE_RANGES: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

pub(super) type Annotations = BTreeMap<String, String>;

/// A Service's constraints on its addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Request {
    /// At most one address of each of the Service's families.
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) pool: Option<String>,
}

/// Reads the requested addresses and pool. `field` is `spec.loadBalancerIP`.
pub(super) fn request(
    annotations: &Annotations,
    field: Option<&str>,
    families: &[Family],
) -> Result<Request, String> {
    let annotated = first(annotations, &ADDRESSES).map(|(name, text)| addresses(name, text, families));
    let field =
        field.filter(|text| !text.is_empty()).map(|text| addresses("spec.loadBalancerIP", text, families));
    let addresses = match (annotated.transpose()?, field.transpose()?) {
        (Some(annotated), Some(field)) if field.iter().any(|address| !annotated.contains(address)) => {
            return Err(
                "spec.loadBalancerIP and the annotation request different addresses: remove one".to_owned()
            );
        }
        (annotated, field) => annotated.or(field).unwrap_or_default(),
    };
    Ok(Request { addresses, pool: first(annotations, &POOL).map(|(_, pool)| pool.to_owned()) })
}

pub(super) fn sharing_key(annotations: &Annotations) -> Option<String> {
    first(annotations, &SHARING_KEY).map(|(_, key)| key.to_owned())
}

/// Returns the valid source ranges, or `None` if the Service sets none, and a message if any is invalid. `field` is
/// `spec.loadBalancerSourceRanges`.
pub(super) fn source_ranges(
    annotations: &Annotations,
    field: &[String],
) -> (Option<Vec<IpNet>>, Option<String>) {
    let texts: Vec<&str> = match first(annotations, &[SOURCE_RANGES]) {
        _ if !field.is_empty() => field.iter().map(String::as_str).collect(),
        Some((_, list)) => list.split(',').collect(),
        None => return (None, None),
    };
    let parse = |text: &str| text.trim().parse::<IpNet>().ok();
    let invalid = texts.iter().find(|text| parse(text).is_none()).map(|text| {
        format!("source range \"{}\" matches no client: write a prefix like 10.0.0.0/8", shown(text))
    });
    (Some(IpNet::aggregate(&texts.into_iter().filter_map(parse).collect())), invalid)
}

/// Returns the name and value of the first of these annotations that is not empty.
fn first<'a>(annotations: &'a Annotations, names: &[&'static str]) -> Option<(&'static str, &'a str)> {
    let mut present = names.iter().filter_map(|name| Some((*name, annotations.get(*name)?.trim())));
    present.find(|(_, value)| !value.is_empty())
}

fn addresses(source: &str, list: &str, families: &[Family]) -> Result<Vec<IpAddr>, String> {
    let mut addresses = Vec::new();
    for text in list.split(',') {
        let address = parse_address(text).ok_or_else(|| {
            format!("{source} has \"{}\": write unicast IP addresses, separated by a comma", shown(text))
        })?;
        let family = Family::of(address);
        if !families.contains(&family) {
            return Err(format!("{source} has {address}, but spec.ipFamilies lacks {family}: change one"));
        }
        if family.first_in(&addresses).is_some() {
            return Err(format!("{source} has two {family} addresses: remove one"));
        }
        addresses.push(address);
    }
    Ok(addresses)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::ip;

    fn annotations(pairs: &[(&str, &str)]) -> Annotations {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn own_annotations_precede_those_of_metallb() {
        let both = annotations(&[
            ("metallb.universe.tf/loadBalancerIPs", "192.0.2.1, 2001:db8::1"),
            ("metallb.io/address-pool", "old"),
            ("phalanx/pool", "new"),
            ("phalanx/sharing-key", ""),
            ("metallb.io/allow-shared-ip", "dns"),
        ]);
        let expected =
            Request { addresses: vec![ip("192.0.2.1"), ip("2001:db8::1")], pool: Some("new".into()) };
        assert_eq!(request(&both, Some("192.0.2.1"), &[Family::V4, Family::V6]), Ok(expected));
        assert_eq!(sharing_key(&both).as_deref(), Some("dns"));
    }

    #[test]
    fn invalid_request_names_its_fault() {
        for (list, field, words) in [
            ("192.0.2.1/32", None, "phalanx/addresses has \"192.0.2.1/32\""),
            ("224.0.0.1", None, "unicast"),
            ("192.0.2.1,192.0.2.2", None, "two IPv4 addresses"),
            ("2001:db8::1", None, "lacks IPv6"),
            ("192.0.2.1", Some("192.0.2.2"), "different addresses"),
            ("", Some("web"), "spec.loadBalancerIP has \"web\""),
        ] {
            let error =
                request(&annotations(&[("phalanx/addresses", list)]), field, &[Family::V4]).unwrap_err();
            assert!(error.contains(words), "{error}");
        }
    }

    #[test]
    fn source_ranges_come_from_the_field_or_else_the_annotation() {
        let prefixes = |text: &str| Some(vec![text.parse::<IpNet>().unwrap()]);
        let legacy = annotations(&[(SOURCE_RANGES, "10.1.0.0/16, 10.1.2.0/24")]);
        assert_eq!(source_ranges(&legacy, &[]), (prefixes("10.1.0.0/16"), None));
        assert_eq!(source_ranges(&legacy, &[" 10.2.3.4/16 ".into()]), (prefixes("10.2.0.0/16"), None));
        assert_eq!(source_ranges(&Annotations::new(), &[]), (None, None));
    }

    #[test]
    fn invalid_source_range_admits_nobody() {
        let (ranges, message) = source_ranges(&annotations(&[(SOURCE_RANGES, "office")]), &[]);
        assert_eq!(ranges, Some(Vec::new()));
        assert!(message.unwrap().contains("\"office\""));
    }
}
