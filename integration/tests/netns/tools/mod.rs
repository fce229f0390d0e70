//! Third-party tools against a running cluster: Prometheus and a generated API client. Needs root, and the tools in
//! `PATH`.

mod cluster_fixture;
mod generated_client;
mod prometheus;
