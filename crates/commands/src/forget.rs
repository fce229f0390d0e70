//! `phalanx forget`.

use std::process::ExitCode;

use hyper::Method;
use phalanx_admin::{ForgetOrder, Members};

use crate::actions::print_result;
use crate::client::Request;
use crate::{DaemonArgs, names};

/// The arguments of `phalanx forget`.
#[derive(Clone, Debug, clap::Args)]
pub struct Forget {
    /// The name, the address or the ID of the member, which `phalanx status` lists as lost.
    #[arg(value_name = "MEMBER")]
    member: String,
    #[command(flatten)]
    pub(crate) daemon: DaemonArgs,
}

pub(crate) async fn forget(Forget { member, daemon }: &Forget) -> anyhow::Result<ExitCode> {
    let client = daemon.connection.for_action()?;
    let members: Members = client.call(Request::get("/v1/members")).await?;
    let by_address =
        members.lost.iter().find(|lost| lost.address.is_some_and(|own| member.parse() == Ok(own)));
    let member = match by_address {
        Some(lost) => lost.id,
        None => names::member(&client, member).await?,
    };
    let order = ForgetOrder { member };
    print_result(&client.call(Request::new(Method::POST, "/v1/forget").json(&order)?).await?, daemon.json)
}
