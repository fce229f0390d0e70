//! Finds the user of a script, by `set_default_script_user` in `notify.c`.

use phalanx_config::{Environment, RunAs};

use super::statement::Statement;
use super::{Reader, Unconverted};
use crate::notes::Location;

/// keepalived's default, if the host has this user.
const DEFAULT_USER: &str = "keepalived_script";

/// The user of a script, which is `None` for root, or why keepalived does not run the script.
pub(super) type User = Result<Option<RunAs>, Unconverted>;

/// Returns the user of the scripts that name none.
pub(super) fn default(root: &Statement, host: &dyn Environment, reader: &mut Reader<'_>) -> User {
    let globals = || root.all(&["global_defs"]);
    let is_secure =
        globals().flat_map(Statement::children).any(|one| one.keyword == "enable_script_security");
    let implied = if host.has_user(DEFAULT_USER) {
        Ok(Some(RunAs { user: DEFAULT_USER.to_owned(), group: None }))
    } else if is_secure {
        Err(Unconverted::Ignored(
            "keepalived does not run it either, because of enable_script_security: it names no user, and this host has \
             no user keepalived_script; if it should run, set script_user and import again",
        ))
    } else {
        Ok(None)
    };
    let written = globals().filter_map(|globals| globals.last(&["script_user"])).last();
    let Some(statement) = written else { return implied };
    reader.refuse_if(statement.has_variable(), statement);
    parse(statement.arguments()).map_or(implied, Ok)
}

/// Returns the user that the `user` of a block names, or else the default.
pub(super) fn of_block(block: &Statement, reader: &mut Reader<'_>) -> User {
    let statement = block.last(&["user"]);
    if let Some(statement) = statement {
        reader.refuse_if(statement.has_variable(), statement);
    }
    of_words(statement.map_or(&[], Statement::arguments), &block.location, reader)
}

/// Returns the user that `USER [GROUP]` names, or the default if there are no words.
pub(super) fn of_words(words: &[String], location: &Location, reader: &mut Reader<'_>) -> User {
    let run_as = parse(words).map_or_else(|| reader.default_user.clone(), Ok)?;
    if run_as.is_some() {
        let what = "the script runs as another user than root, which the systemd unit forbids: install the drop-in \
                    /usr/share/phalanx/script-users.conf, or the script never starts";
        reader.notes.review_traffic(location, what);
    }
    Ok(run_as)
}

/// The inner `None` stands for root.
fn parse(words: &[String]) -> Option<Option<RunAs>> {
    let run_as = RunAs { user: words.first()?.clone(), group: words.get(1).cloned() };
    let is_root = run_as.user == "root" && run_as.group.as_deref().is_none_or(|group| group == "root");
    Some((!is_root).then_some(run_as))
}
