//! The `settings!` macro, which declares the fields of a service, a backend or a health check once.
//!
//! Each of the three has two structs. The *definition* has the fields as an operator writes them, and its doc comments are
//! the configuration reference. The *spec* has the validated values that the daemon uses.
//!
//! A *plain* setting is one field of the same name in both. Its whole declaration is:
//!
//! ```text
//! /// The description for operators.
//! ///
//! /// Default: `"1m"`.
//! pub linger: Option<String> => Duration { default: MINUTE, read: duration(SECOND..=HOUR), since: V0_10 },
//! ```
//!
//! - The type before `=>` is the definition's, and the type after it is the spec's.
//! - `default` may use the spec's other fields, except plain settings that are declared later.
//! - `read` parses the value and checks its range. Rules between fields are in the section's reader, in `crate::read`.
//! - `since` is the release that introduces the setting. While a member of the previous release runs, only the default is
//!   accepted. Settings that version 0.9 has need none.
//!
//! A field without `=>` has another form in the spec. The section's reader and `to_definition.rs` convert it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use toml::de::DeValue;

use crate::model::notation::duration_text;
use crate::syntax::values::{self, Read};
use crate::{CheckProtocol, ForwardingMethod, ServicePorts};

/// Declares a definition and its spec. The spec lists only the fields that are not plain settings, each with its initial
/// value. The name after `as` is the one by which a `default` refers to the spec.
macro_rules! settings {
    (
        $(#[$definition_attribute:meta])*
        pub struct $Definition:ident {
            $(
                $(#[$attribute:meta])*
                pub $name:ident: $Written:ty
                $(=> $Value:ty { default: $default:expr, read: $read:expr $(, since: $release:ident)? $(,)? })?,
            )*
        }

        $(#[$spec_attribute:meta])*
        pub struct $Spec:ident as $spec:ident {
            $($(#[$other_attribute:meta])* pub $other:ident: $Other:ty = $initial:expr,)*
        }
    ) => {
        $(#[$definition_attribute])*
        #[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize, utoipa::ToSchema)]
        pub struct $Definition {
            $(
                $(#[$attribute])*
                #[serde(skip_serializing_if = "crate::model::declaration::Field::is_absent")]
                pub $name: $Written,
            )*
        }

        $(#[$spec_attribute])*
        #[derive(Clone, Debug, PartialEq)]
        pub struct $Spec {
            $($(#[$other_attribute])* pub $other: $Other,)*
            $($(
                #[doc = concat!("See [`", stringify!($Definition), "::", stringify!($name), "`].")]
                pub $name: $Value,
            )?)*
        }

        impl $Spec {
            /// Returns the initial values. The plain settings still need `with_defaults` or `with_plain_settings`.
            pub(crate) fn blank() -> Self {
                Self { $($other: $initial,)* $($($name: <$Value>::default(),)?)* }
            }

            /// Sets each plain setting to its default.
            fn with_defaults(self) -> Self {
                let mut $spec = self;
                $($($spec.$name = $default;)?)*
                $spec
            }

            /// Reads each plain setting from `section`. One that is absent or invalid gets its default.
            pub(crate) fn with_plain_settings(
                self,
                section: &mut crate::syntax::toml_reader::Section<'_, '_>,
            ) -> Self {
                let mut $spec = self;
                $($($spec.$name = section.take(stringify!($name), $read).map_or($default, |at| at.value);)?)*
                $spec
            }

            /// Writes each plain setting to `definition`.
            pub(crate) fn write_plain_settings(
                &self,
                definition: &mut $Definition,
                defaults: crate::model::to_definition::Defaults,
            ) {
                let $spec = self;
                $($(
                    let default: $Value = $default;
                    let value = defaults.field(&$spec.$name, &default);
                    definition.$name = value.and_then(crate::model::declaration::Written::written);
                )?)*
            }

            /// Returns the plain settings with a `since` that differ from their defaults.
            pub(crate) fn recent_settings(&self) -> Vec<(phalanx_membership::Release, &'static str)> {
                let $spec = self;
                let settings: &[(phalanx_membership::Release, &'static str, fn(&Self) -> bool)] = &[
                    $($($((phalanx_membership::Release::$release, stringify!($name), |$spec| $spec.$name != $default),)?)?)*
                ];
                let in_use = settings.iter().filter(|(_, _, is_used)| is_used($spec));
                in_use.map(|(release, name, _)| (*release, *name)).collect()
            }
        }
    };
}
pub(crate) use settings;

/// Reads a whole number in `range`.
pub(crate) fn integer(range: RangeInclusive<u32>) -> impl FnOnce(&DeValue<'_>) -> Read<u32> {
    move |value| values::integer(value, range)
}

/// Reads a duration in `range`.
pub(crate) fn duration(range: RangeInclusive<Duration>) -> impl FnOnce(&DeValue<'_>) -> Read<Duration> {
    move |value| values::duration(value, range)
}

/// Reads a setting whose default is `None`.
pub(crate) fn optional<T>(
    read: impl FnOnce(&DeValue<'_>) -> Read<T>,
) -> impl FnOnce(&DeValue<'_>) -> Read<Option<T>> {
    move |value| read(value).map(Some)
}

/// Converts a plain setting from the spec's type to `T`, of which the definition has an `Option`.
pub(crate) trait Written<T> {
    fn written(&self) -> Option<T>;
}

impl<T: Clone> Written<T> for T {
    fn written(&self) -> Option<T> {
        Some(self.clone())
    }
}

impl<T: Clone> Written<T> for Option<T> {
    fn written(&self) -> Option<T> {
        self.clone()
    }
}

impl Written<String> for Duration {
    fn written(&self) -> Option<String> {
        Some(duration_text(*self))
    }
}

impl Written<String> for Option<Duration> {
    fn written(&self) -> Option<String> {
        self.map(duration_text)
    }
}

/// The type of a definition's field. An absent field is not serialized.
pub(crate) trait Field {
    fn is_absent(&self) -> bool {
        false
    }
}

// The types of the required fields.
impl Field for IpAddr {}
impl Field for ServicePorts {}
impl Field for ForwardingMethod {}
impl Field for CheckProtocol {}

impl<T> Field for Option<T> {
    fn is_absent(&self) -> bool {
        self.is_none()
    }
}

impl<T> Field for Vec<T> {
    fn is_absent(&self) -> bool {
        self.is_empty()
    }
}

impl<K, V> Field for BTreeMap<K, V> {
    fn is_absent(&self) -> bool {
        self.is_empty()
    }
}
