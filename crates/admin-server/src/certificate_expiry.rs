//! Reads the time at which a certificate expires, which rustls does not expose.

/// The position of `validity` in a `TBSCertificate` of version 3, the only one that rustls accepts (RFC 5280 §4.1).
const VALIDITY: usize = 4;

/// Returns the `notAfter` of a certificate in DER, in seconds since the Unix epoch.
pub(crate) fn not_after(certificate: &[u8]) -> Option<u64> {
    let to_be_signed = elements(elements(certificate)?.first()?)?;
    let time = elements(to_be_signed.get(VALIDITY)?)?.pop()?;
    let seconds = yasna::parse_der(&time, |reader| Ok(reader.read_utctime()?.datetime().unix_timestamp()))
        // RFC 5280 §4.1.2.5: dates from 2050 on have another type.
        .or_else(|_| {
            yasna::parse_der(&time, |reader| Ok(reader.read_generalized_time()?.datetime().unix_timestamp()))
        });
    Some(seconds.ok()?.try_into().unwrap_or(0))
}

/// Splits a `SEQUENCE`.
fn elements(der: &[u8]) -> Option<Vec<Vec<u8>>> {
    yasna::parse_der(der, |reader| reader.collect_sequence_of(|element| element.read_der())).ok()
}
