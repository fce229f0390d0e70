//! Asks the running daemon, on behalf of `phalanx check`, whether all members support a configuration.

use std::time::Duration;

use phalanx_admin::Members;
use phalanx_config::{Config, unsupported_setting};

use crate::client::{Client, Request, Transport};

/// `phalanx check` must not hang on a daemon that does not respond.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the reason why the daemon at the configuration's `admin.socket` would refuse to reload it because another
/// member is too old. Returns `None` also if no daemon answers.
pub fn refusal_for_old_members(config: &Config) -> Option<String> {
    config.services.iter().find_map(|service| service.new_features().next())?;
    let client = Client::new(String::new(), Transport::Unix(config.admin.socket.clone()?), None);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
    let answer: Members = runtime.block_on(client.call(Request::get("/v1/members").timeout(TIMEOUT))).ok()?;
    let names = answer.names();
    unsupported_setting(
        &config.services,
        answer.members.iter().map(|member| (names.label(member.id), member.address, &*member.version)),
    )
}
