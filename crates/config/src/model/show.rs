//! Serializes the values that `phalanx check --show` prints in another form than `serde` would.

use std::path::Path;
use std::time::Duration;

use phalanx_flow::{FlowSeed, MemberId, Method};
use serde::{Serialize, Serializer};

use crate::model::settings_digest::seed_digest;
use crate::{PinDir, duration_text, method_name};

pub(super) fn duration<S: Serializer>(time: &Duration, out: S) -> Result<S::Ok, S::Error> {
    out.serialize_str(&duration_text(*time))
}

pub(super) fn texts<S: Serializer>(items: &[impl ToString], out: S) -> Result<S::Ok, S::Error> {
    out.collect_seq(items.iter().map(ToString::to_string))
}

/// Writes `None` as the empty string, which turns the setting off.
pub(super) fn or_empty<S: Serializer>(value: &Option<impl Serialize>, out: S) -> Result<S::Ok, S::Error> {
    match value {
        Some(value) => value.serialize(out),
        None => out.serialize_str(""),
    }
}

/// Unlike `serde`, this accepts a path that is not UTF-8.
pub(super) fn path<S: Serializer>(path: &Path, out: S) -> Result<S::Ok, S::Error> {
    out.collect_str(&path.display())
}

/// The caller has replaced [`PinDir::Usual`] with its path.
pub(super) fn pin_dir<S: Serializer>(pin_dir: &PinDir, out: S) -> Result<S::Ok, S::Error> {
    match pin_dir {
        PinDir::At(directory) => path(directory, out),
        PinDir::Usual | PinDir::Off => out.serialize_str(""),
    }
}

pub(super) fn member_id<S: Serializer>(id: &MemberId, out: S) -> Result<S::Ok, S::Error> {
    out.serialize_u32(id.0)
}

pub(super) fn method<S: Serializer>(method: &Method, out: S) -> Result<S::Ok, S::Error> {
    out.serialize_str(method_name(*method))
}

/// The seed is a secret. Its digest lets operators compare members.
pub(super) fn hash_seed<S: Serializer>(seed: &FlowSeed, out: S) -> Result<S::Ok, S::Error> {
    out.serialize_str(&format!("(not shown; digest {:016x})", seed_digest(seed)))
}
