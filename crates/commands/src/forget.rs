//! `phalanx forget`.

use std::process::ExitCode;

use hyper::Method;
use phalanx_admin::ForgetOrder;

use crate::actions::print_result;
use crate::client::Request;
use crate::{Daemon, names};

/// The arguments of `phalanx forget`.
#[derive(Clone, Debug, clap::Args)]
pub struct Forget {
    /// The name or the ID of the member, which `phalanx status` lists as lost.
    #[arg(value_name = "MEMBER")]
    member: String,
    #[command(flatten)]
    daemon: Daemon,
}

pub(crate) async fn forget(Forget { member, daemon }: &Forget) -> anyhow::Result<ExitCode> {
    let client = daemon.connection.for_action()?;
    let order = ForgetOrder { member: names::member(&client, member).await? };
    print_result(&client.call(Request::new(Method::POST, "/v1/forget").json(&order)?).await?, daemon.json)
}
