//! What a configuration is: its types, the rules that hold between them, their digests and their written form.

pub(crate) mod balance;
pub(crate) mod bgp;
pub(crate) mod check_load;
pub(crate) mod claims;
pub(crate) mod definition;
pub(crate) mod dns_query;
pub(crate) mod effective_config;
pub(crate) mod effective_services;
pub(crate) mod exchange;
pub(crate) mod expected_response;
pub(crate) mod forwarder_limits;
pub(crate) mod hook;
pub(crate) mod kubernetes;
pub(crate) mod notation;
pub(crate) mod old_members;
pub(crate) mod on_members;
pub(crate) mod placement;
pub(crate) mod restart_required;
pub(crate) mod row_rules;
pub(crate) mod run_as;
pub(crate) mod server_name;
pub(crate) mod service_spec;
pub(crate) mod settings;
pub(crate) mod settings_digest;
pub(crate) mod to_definition;
pub(crate) mod tracker;
