//! Third-party tools against a running cluster: Prometheus and a generated API client. Needs root, and the tools in
//! `PATH`.

mod generated_client;
mod prometheus;
pub(crate) mod site;
