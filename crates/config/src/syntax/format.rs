//! The syntaxes of a document.

/// The syntax of a document with service definitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DocumentFormat {
    /// The syntax of the configuration file.
    Toml,
    /// The same fields as JSON. A field that is `null` counts as absent.
    Json,
}

/// What a JSON document may be, besides an object.
#[derive(Clone, Copy)]
pub(crate) enum TopLevel {
    /// Nothing else.
    Object,
    /// An array, which stands for an object with this one key.
    ArrayOf(&'static str),
}
