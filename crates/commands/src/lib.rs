//! The commands that talk to a daemon, such as `phalanx status`, `drain` and `apply`, and their client of the admin API.
//!
//! The program flattens [`OperatorCommand`] into its command line. Each command turns its [`Connection`] options into a client,
//! sends requests, and prints the responses with the module `text`.
//!
//! Invariant: this crate knows a daemon only through the admin API.

use std::process::ExitCode;

mod actions;
mod block;
mod catalog;
mod client;
mod cluster_support;
mod connection;
mod doctor;
mod drain_progress;
mod drain_wait;
mod forget;
mod list_connections;
pub mod messages;
mod names;
mod on_call;
pub mod output;
mod query;
mod rebalance;
mod text;
mod undrain_wait;
mod wait;
mod wait_for_exit;

pub use catalog::{format_of, resolve_document};
pub use cluster_support::refusal_for_old_members;
pub use connection::{Connection, DaemonArgs};

/// The subcommands of `phalanx` that talk to a daemon.
#[derive(Debug, clap::Subcommand)]
pub enum OperatorCommand {
    /// Show readiness, members, VIPs, unhealthy backends, overrides and the cluster's problems on one screen.
    Status(DaemonArgs),
    /// List what is wrong in the whole cluster, each problem with its cause and remedy.
    ///
    /// Exit status: 0 if there is no problem, 3 if there is one or a member could not be asked, 1 if the daemon did not
    /// respond.
    Problems(DaemonArgs),
    /// List what has happened in the whole cluster, with a summary of each failover. The history survives restarts.
    Events(on_call::EventsArgs),
    /// Test the network and the hosts that the cluster depends on, from every member, without disturbing traffic.
    ///
    /// Exit status: 0 if all tests passed, 3 if one failed, 4 if none failed but something could not be tested, 1 if the
    /// daemon did not respond.
    Doctor(doctor::Doctor),
    /// List the cluster's members, as the daemon sees them.
    Members(DaemonArgs),
    /// List the services, their sources and their backends, as the daemon sees them.
    Services(query::ServicesArgs),
    /// List the connections of the whole cluster, each with its client, service, backend, state, owner and backup.
    Connections(list_connections::ConnectionsArgs),
    /// List the clients or prefixes with the most connections in the whole cluster.
    Top(on_call::Top),
    /// Explain how a flow is handled: its row, owner, backup and backend, and the members that store its record.
    Explain(query::ExplainArgs),
    /// Create or update the services of a file on the whole cluster.
    ///
    /// Each service in the file replaces the applied service with the same VIP, protocol and port. Backends that the file
    /// lacks are removed, and keep their connections. Applying the same file again changes nothing. A backend's address
    /// may be a host name, which this command resolves once.
    #[command(after_long_help = catalog::EXIT_STATUS)]
    Apply(catalog::Apply),
    /// Add or remove one service on the whole cluster.
    #[command(subcommand)]
    Service(catalog::ServiceCommand),
    /// Add or remove one backend of an applied service on the whole cluster.
    #[command(subcommand)]
    Backend(catalog::BackendCommand),
    /// Print the services in the form that `phalanx apply` accepts.
    Export(catalog::Export),
    /// List the latest changes to the applied services, each with its revision, time, author and difference.
    History(catalog::ListHistory),
    /// Restore the applied services as they were at a revision, on the whole cluster. That is a new revision.
    #[command(after_long_help = catalog::EXIT_STATUS)]
    Rollback(catalog::Rollback),
    /// Stop reporting the changes that the other side of a partition has overwritten. No service changes.
    Acknowledge(DaemonArgs),
    /// Make the daemon reload its configuration file, and report the result.
    ///
    /// Exit status: 0 if the file was applied, 2 if it was refused and nothing changed, 1 if the daemon did not respond.
    Reload(DaemonArgs),
    /// Drain a backend, a host in all services, or a member across the cluster, without breaking its connections.
    Drain(actions::Drain),
    /// Clear a runtime drain or weight override, so that the configured values apply again.
    Undrain(actions::Undrain),
    /// Override the weight of a backend or a member across the cluster.
    Weight(actions::Weight),
    /// End just enough connections of a service for its backends to be even, or move its UDP flows.
    ///
    /// Both ends of a TCP connection get a reset, and the client's next connection goes to the emptiest backend. The command
    /// shows the progress. The members continue if you interrupt it.
    Rebalance(rebalance::RebalanceArgs),
    /// Drop the packets of a client or prefix across the cluster, also those of its open connections.
    ///
    /// `phalanx top` finds the prefix, and `phalanx status` lists the blocks. They survive restarts.
    Block(block::BlockArgs),
    /// Clear a block, given the same prefix and service.
    Unblock(block::ClientArgs),
    /// Make the member hand over its connections, leave the cluster and exit.
    Leave(actions::Leave),
    /// Stop listing a member that has failed and will not return, which ends its problem and its alert.
    Forget(forget::Forget),
    /// Wait until the member is ready for traffic, for example between the steps of a rolling restart.
    Wait(wait::WaitArgs),
}

impl OperatorCommand {
    /// Runs the command, prints its output and errors, and returns its exit status.
    pub fn run(self) -> ExitCode {
        let prints_json = self.action_options().is_some_and(|daemon| daemon.json);
        let result = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime.block_on(self.dispatch()),
            Err(error) => Err(error.into()),
        };
        result.unwrap_or_else(|error| {
            if prints_json {
                let _ = output::print_json(&client::failure_as_json(&error));
            }
            output::fail(&messages::causes(&error))
        })
    }

    /// The common options of a command that changes something. `None` for a query.
    fn action_options(&self) -> Option<&DaemonArgs> {
        use catalog::{BackendCommand, ServiceCommand};
        Some(match self {
            Self::Apply(args) => &args.options.daemon,
            Self::Service(ServiceCommand::Add(args)) => &args.options.daemon,
            Self::Service(ServiceCommand::Remove(args)) => &args.options.daemon,
            Self::Backend(BackendCommand::Add(args)) => &args.options.daemon,
            Self::Backend(BackendCommand::Remove(args)) => &args.options.daemon,
            Self::Rollback(args) => &args.options.daemon,
            Self::Acknowledge(daemon) | Self::Reload(daemon) => daemon,
            Self::Drain(args) => &args.bounds.daemon,
            Self::Undrain(args) => &args.daemon,
            Self::Weight(args) => &args.bounds.daemon,
            Self::Rebalance(args) => &args.daemon,
            Self::Block(args) => &args.clients.daemon,
            Self::Unblock(args) => &args.daemon,
            Self::Forget(args) => &args.daemon,
            Self::Leave(args) => &args.daemon,
            Self::Status(_)
            | Self::Problems(_)
            | Self::Events(_)
            | Self::Doctor(_)
            | Self::Members(_)
            | Self::Services(_)
            | Self::Connections(_)
            | Self::Top(_)
            | Self::Explain(_)
            | Self::Export(_)
            | Self::History(_)
            | Self::Wait(_) => return None,
        })
    }

    async fn dispatch(self) -> anyhow::Result<ExitCode> {
        match self {
            Self::Status(daemon) => query::status(&daemon).await,
            Self::Problems(daemon) => on_call::problems(&daemon).await,
            Self::Events(args) => on_call::events(&args).await,
            Self::Top(args) => on_call::top(&args).await,
            Self::Doctor(args) => doctor::doctor(&args).await,
            Self::Members(daemon) => query::members(&daemon).await,
            Self::Services(args) => query::services(&args).await,
            Self::Connections(args) => list_connections::connections(&args).await,
            Self::Explain(args) => query::explain(&args).await,
            Self::Apply(args) => catalog::apply(&args).await,
            Self::Service(command) => catalog::service(&command).await,
            Self::Backend(command) => catalog::backend(&command).await,
            Self::Export(args) => catalog::export(&args).await,
            Self::History(args) => catalog::history(&args).await,
            Self::Rollback(args) => catalog::rollback(&args).await,
            Self::Acknowledge(daemon) => catalog::acknowledge(&daemon).await,
            Self::Reload(daemon) => actions::reload(&daemon).await,
            Self::Drain(args) => actions::drain(args).await,
            Self::Undrain(args) => actions::undrain(args).await,
            Self::Weight(args) => actions::weight(args).await,
            Self::Rebalance(args) => rebalance::rebalance(args).await,
            Self::Block(args) => block::block(args).await,
            Self::Unblock(args) => block::unblock(args).await,
            Self::Forget(args) => forget::forget(&args).await,
            Self::Leave(args) => actions::leave(&args).await,
            Self::Wait(args) => wait::wait(&args).await,
        }
    }
}
