//! Other people's tools on a running cluster: Prometheus, and a client that a generator makes. Needs root, and the tools in `PATH`.

mod generated_client;
mod prometheus;
mod site;
