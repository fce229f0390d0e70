//! The fuzzer's property, on damaged fixtures: an import refuses its input, or prints a valid configuration.

use proptest::prelude::*;
use proptest::sample::{Index, select};

use super::*;

/// Replacements for a word.
const WORDS: &str = "{ } \" ' # $A $A=1 ${A} @lb1 ~SEQ(A,2) \\ 0 -1 65536 1e99 é ::1 127.0.0.1 10.0.1.100 0.0.0.0 \
    224.0.0.1 10.0.1.11 fe80::1 include group fwmark real_server sorry_server virtual_server MISC_CHECK misc_path \
    DNS_CHECK regex \\x url path TUN NAT UDP sh -m -r -t";

proptest! {
    #[test]
    fn damaged_input_is_refused_or_gives_a_valid_configuration(
        fixture in select(&[DIRECT_ROUTING, NAT, IPVSADM][..]),
        edits in prop::collection::vec((any::<Index>(), any::<Index>(), 0..4), 1..8),
    ) {
        let replacements: Vec<&str> = WORDS.split(' ').collect();
        let text = fixture.replace('\n', " \n ");
        let mut words: Vec<&str> = text.split(' ').filter(|word| !word.is_empty()).collect();
        for (place, source, kind) in edits {
            let place = place.index(words.len());
            match kind {
                0 => drop(words.remove(place)),
                1 => words[place] = *source.get(&words),
                2 => words[place] = *source.get(&replacements),
                _ => words.insert(place, *source.get(&replacements)),
            }
        }
        let outcome = outcome(words.join(" ").as_bytes(), &options());
        if outcome.result.is_ok() {
            prop_assert!(!Accepted::on(outcome, &FakeHost).config.services.is_empty());
        }
    }
}
