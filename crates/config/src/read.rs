//! Builds the model from a document's fields, with one reader for each section, and reports all errors at once.

pub(crate) mod admin;
mod balance;
pub(crate) mod bgp;
pub(crate) mod client_settings;
pub(crate) mod dns_check;
pub(crate) mod exchange_check;
pub(crate) mod from_toml;
pub(crate) mod gateway;
pub(crate) mod hash_seed;
pub(crate) mod health_check;
pub(crate) mod hook;
pub(crate) mod http_check;
pub(crate) mod kubernetes;
pub(crate) mod member;
pub(crate) mod on_members;
pub(crate) mod purpose;
pub(crate) mod response_check;
pub(crate) mod script_check;
pub(crate) mod service;
pub(crate) mod service_fields;
pub(crate) mod service_rules;
mod service_sites;
pub(crate) mod source_prefix;
pub(crate) mod takeover;
pub(crate) mod tracker;
pub(crate) mod validator;
pub(crate) mod vip_interface;
