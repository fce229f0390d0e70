//! Reads a keyword into an enum, by the names that `serde` gives its variants.

use serde::de::value::StrDeserializer;
use serde::de::{DeserializeOwned, Error};
use toml::de::DeValue;

use crate::syntax::values::{self, Read};

/// Reads one of the variants of `T`. An error lists them in the order of their declaration.
pub(crate) fn keyword<T: DeserializeOwned>(value: &DeValue<'_>) -> Read<T> {
    let text = StrDeserializer::<Expected>::new(value.as_str().unwrap_or_default());
    T::deserialize(text).map_err(|Expected(keywords)| values::wrong_keyword(value, keywords))
}

/// A `serde` error that keeps the names of the valid variants.
#[derive(Debug, thiserror::Error)]
#[error("expected one of {0:?}")]
struct Expected(&'static [&'static str]);

impl Error for Expected {
    fn custom<T: std::fmt::Display>(_: T) -> Self {
        Self(&[])
    }

    fn unknown_variant(_: &str, expected: &'static [&'static str]) -> Self {
        Self(expected)
    }
}
