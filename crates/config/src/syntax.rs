//! Turns TOML or JSON into fields and values with line numbers, and explains mistakes in them.

pub(crate) mod commented_headers;
pub(crate) mod document;
pub(crate) mod file;
pub(crate) mod format;
pub(crate) mod host_names;
pub(crate) mod json;
pub(crate) mod keepalived_terms;
pub(crate) mod keywords;
pub(crate) mod large_tree;
pub(crate) mod port_range;
pub(crate) mod size_limits;
pub(crate) mod suggestions;
pub(crate) mod syntax_errors;
pub(crate) mod toml_reader;
pub(crate) mod url;
pub(crate) mod values;
