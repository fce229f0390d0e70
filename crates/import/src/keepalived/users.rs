//! Finds the user of a script, by `set_default_script_user` in `notify.c`.

use phalanx_config::{Environment, RunAs};

use super::Reader;
use super::statement::Statement;
use crate::notes::Location;

/// keepalived's default, if the host has this user.
const DEFAULT_USER: &str = "keepalived_script";

/// Returns the user of the scripts that name none, or `None` for root.
pub(super) fn default(root: &Statement, host: &dyn Environment, reader: &mut Reader<'_>) -> Option<RunAs> {
    let written = root.all(&["global_defs"]).filter_map(|globals| globals.last(&["script_user"])).last();
    let implied = host.has_user(DEFAULT_USER).then(|| RunAs { user: DEFAULT_USER.to_owned(), group: None });
    let Some(statement) = written else { return implied };
    reader.refuse_if(statement.has_variable(), statement);
    parse(statement.arguments()).unwrap_or(implied)
}

/// Returns the user that the `user` of a block names, or else the default.
pub(super) fn of_block(block: &Statement, reader: &mut Reader<'_>) -> Option<RunAs> {
    let statement = block.last(&["user"]);
    if let Some(statement) = statement {
        reader.refuse_if(statement.has_variable(), statement);
    }
    of_words(statement.map_or(&[], Statement::arguments), &block.location, reader)
}

/// Returns the user that `USER [GROUP]` names, or the default if there are no words.
pub(super) fn of_words(words: &[String], location: &Location, reader: &mut Reader<'_>) -> Option<RunAs> {
    let run_as = parse(words).unwrap_or_else(|| reader.default_user.clone());
    if run_as.is_some() {
        let what = "the script runs as another user than root, which the systemd unit forbids: install the drop-in \
                    /usr/share/phalanx/script-users.conf, or the script never starts";
        reader.notes.review_traffic(location, what);
    }
    run_as
}

/// The inner `None` stands for root.
fn parse(words: &[String]) -> Option<Option<RunAs>> {
    let run_as = RunAs { user: words.first()?.clone(), group: words.get(1).cloned() };
    let is_root = run_as.user == "root" && run_as.group.as_deref().is_none_or(|group| group == "root");
    Some((!is_root).then_some(run_as))
}
