//! Reads the seed of the flow hash, from `cluster.hash_seed` or `cluster.hash_seed_file`.

use std::collections::BTreeSet;
use std::path::Path;

use phalanx_flow::FlowSeed;

use crate::error::ConfigErrorKind as Kind;
use crate::lookalike_characters::{describe_stray, shown};
use crate::syntax::toml_reader::Section;
use crate::syntax::values::{self, Read};

/// Returns the seed, or zero after an error.
pub(crate) fn hash_seed(section: &mut Section<'_, '_>, file: &Path) -> FlowSeed {
    let (field, seed) = if section.skip("hash_seed_file").is_some() {
        if let Some(line) = section.skip("hash_seed") {
            section.fail(line, "hash_seed", Kind::Conflict, "cluster.hash_seed_file is set too: remove one");
        }
        let read = |written| from_file(&crate::syntax::file::beside(file, Path::new(written)));
        ("hash_seed_file", section.take("hash_seed_file", |value| read(values::string(value)?)))
    } else {
        (
            "hash_seed",
            section
                .require("hash_seed", "\"<32 hexadecimal digits>\"", |value| parse(values::string(value)?)),
        )
    };
    if let Some(at) = &seed
        && is_guessable(at.value)
    {
        let message = "this seed is easy to guess, which lets an attacker direct flows at one member: generate one \
            with `phalanx keygen` (all members must change it at once, and every flow is rehashed)";
        section.warn(at.line, field, message);
    }
    seed.map_or(FlowSeed([0; 2]), |at| at.value)
}

fn from_file(path: &Path) -> Read<FlowSeed> {
    let text = crate::syntax::file::read(path).map_err(|error| (Kind::Environment, error.message));
    let seed = text.and_then(|text| parse(text.trim()));
    seed.map_err(|(kind, message)| (kind, format!("{}: {message}", shown(&path.to_string_lossy()))))
}

fn parse(text: &str) -> Read<FlowSeed> {
    let plain = text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let number = plain.then(|| u128::from_str_radix(text, 16).ok()).flatten();
    number.map(|number| FlowSeed([(number >> 64) as u64, number as u64])).ok_or_else(|| {
        // Do not quote the value: it is close to the secret seed, and errors are logged.
        let non_hex = text.chars().filter(|character| !character.is_ascii_hexdigit()).count();
        let (digits, lookalike) = (text.chars().count() - non_hex, describe_stray(text));
        let lookalike = lookalike.map(|lookalike| format!("; it contains {lookalike}")).unwrap_or_default();
        let message = format!(
            "expected exactly 32 hexadecimal digits, the same on all members, but found {digits} digits and \
             {non_hex} other characters{lookalike}"
        );
        (Kind::Value, message)
    })
}

/// Returns true if a seed is clearly not random: its bytes rise in equal steps, as in the manual's example, or few are
/// distinct.
fn is_guessable(seed: FlowSeed) -> bool {
    let bytes: Vec<u8> = seed.0.iter().flat_map(|half| half.to_be_bytes()).collect();
    let steps: BTreeSet<u8> = bytes.windows(2).map(|pair| pair[1].wrapping_sub(pair[0])).collect();
    let different: BTreeSet<&u8> = bytes.iter().collect();
    // 16 random bytes nearly always have 15 or 16 distinct values. The chance of 8 or fewer is one in 30 million.
    steps.len() == 1 || different.len() <= 8
}
