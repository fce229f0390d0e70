//! Parses JSON into the tree that the TOML parser produces, so that one field reader validates both formats.
//!
//! `serde_json` does not report the positions of values, so it reads through a [`Cursor`] that shows its progress. It
//! also limits the nesting depth.

use std::cell::Cell;
use std::collections::HashSet;
use std::{fmt, io};

use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use toml::Spanned;
use toml::de::{DeArray, DeTable, DeValue};

use crate::lookalike_characters::shown;
use crate::syntax::format::TopLevel;

/// Returns the document's top-level table, or the line number and the message of a syntax error.
pub(crate) fn parse(text: &str, top_level: TopLevel) -> Result<DeTable<'_>, (usize, String)> {
    let offset = Cell::new(0);
    let cursor = Cursor { text, offset: &offset };
    let mut parser = serde_json::Deserializer::from_reader(cursor);
    let parsed = cursor.deserialize(&mut parser).and_then(|value| parser.end().map(|()| value));
    let error = match (parsed.map(|value| value.map(Spanned::into_inner)), top_level) {
        (Ok(Some(DeValue::Table(table))), _) => return Ok(table),
        (Ok(Some(array @ DeValue::Array(_))), TopLevel::ArrayOf(key)) => {
            return Ok([(Spanned::new(0..0, key.into()), Spanned::new(0..0, array))].into_iter().collect());
        }
        (Ok(_), _) => (1, "expected a JSON object".to_owned()),
        (Err(_), _) if text.trim().is_empty() => {
            (1, "the document is empty: expected a JSON object".to_owned())
        }
        (Err(error), _) => (error.line().max(1), format!("invalid JSON: {error}")),
    };
    Err(error)
}

/// The JSON text, and the number of its bytes that the parser has read.
#[derive(Clone, Copy)]
struct Cursor<'i, 'c> {
    text: &'i str,
    offset: &'c Cell<usize>,
}

/// A JSON value, or `None` for `null`.
type Value<'i> = Option<Spanned<DeValue<'i>>>;

impl<'i> Cursor<'i, '_> {
    /// Gives `value` the position of the byte that was read last.
    fn here<T>(self, value: T) -> Spanned<T> {
        Spanned::new(self.offset.get().saturating_sub(1)..self.offset.get(), value)
    }

    /// Converts the number that was read last. Only TOML's parser can construct its numbers, and it accepts JSON's.
    fn number<E: Error>(self) -> Result<Value<'i>, E> {
        // The parser has also read the byte after the number, unless the text ends there.
        let read = &self.text.as_bytes()[..self.offset.get()];
        let end = read.iter().rposition(u8::is_ascii_digit).map_or(0, |last| last + 1);
        let length = read[..end].iter().rev().take_while(|byte| b"0123456789+-.eE".contains(byte)).count();
        let number =
            DeValue::parse(&self.text[end - length..end]).map_err(|_| E::custom("invalid number"))?;
        Ok(Some(self.here(number.into_inner())))
    }
}

impl io::Read for Cursor<'_, '_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        // One byte at a time, so that the offset is exact.
        let (Some(to), Some(byte)) = (buffer.first_mut(), self.text.as_bytes().get(self.offset.get())) else {
            return Ok(0);
        };
        *to = *byte;
        self.offset.set(self.offset.get() + 1);
        Ok(1)
    }
}

impl<'de, 'i> DeserializeSeed<'de> for Cursor<'i, '_> {
    type Value = Value<'i>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de, 'i> Visitor<'de> for Cursor<'i, '_> {
    type Value = Value<'i>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E: Error>(self) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Self::Value, E> {
        Ok(Some(self.here(DeValue::Boolean(value))))
    }

    fn visit_u64<E: Error>(self, _: u64) -> Result<Self::Value, E> {
        self.number()
    }

    fn visit_i64<E: Error>(self, _: i64) -> Result<Self::Value, E> {
        self.number()
    }

    fn visit_f64<E: Error>(self, _: f64) -> Result<Self::Value, E> {
        self.number()
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Self::Value, E> {
        Ok(Some(self.here(DeValue::String(text.to_owned().into()))))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self::Value, A::Error> {
        let (span, mut array) = (self.here(()).span(), DeArray::new());
        while let Some(item) = items.next_element_seed(self)? {
            array.push(item.ok_or_else(|| A::Error::custom("a list contains null"))?);
        }
        Ok(Some(Spanned::new(span, DeValue::Array(array))))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Self::Value, A::Error> {
        let (span, mut table, mut nulls) = (self.here(()).span(), DeTable::new(), HashSet::new());
        while let Some(key) = fields.next_key::<String>()? {
            if table.contains_key(key.as_str()) || nulls.contains(&key) {
                return Err(A::Error::custom(format!("an object repeats the field \"{}\"", shown(&key))));
            }
            let key_span = self.here(()).span();
            if let Some(value) = fields.next_value_seed(self)? {
                table.insert(Spanned::new(key_span, key.into()), value);
            } else {
                nulls.insert(key);
            }
        }
        Ok(Some(Spanned::new(span, DeValue::Table(table))))
    }
}
