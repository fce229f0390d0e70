//! Reads the command of a `MISC_CHECK`, a `vrrp_script` or a notify script.
//!
//! keepalived unquotes the first argument of `misc_path`, splits the result into words, and runs those without a shell
//! (`misc_path_handler` in `check_misc.c`).

use phalanx_config::HealthDefinition;

use super::statement::Statement;
use super::{Reader, Unconverted, passwords, quoting, users};
use crate::ipvs::{self, Program};

/// A word that starts with one of these was probably written for a shell.
const SHELL_OPERATORS: &[&str] = &["|", "&", ";", "<", ">", "2>", "1>"];

const EMPTY: Unconverted = Unconverted::Ignored("its command is empty");

/// Searches `PATH` for a program, as keepalived does. A Phalanx command starts with an absolute path.
const PATH_SEARCH: &str = "/usr/bin/env";

/// Runs a `misc_dynamic` script. Exit status 1 is a failure, and 2 sets the weight to 0. The shell reports a program that it
/// cannot run by 126 or 127.
const DYNAMIC_WRAPPER: [&str; 4] = ["/bin/sh", "-c", "\"$@\"; case $? in 1|2|126|127) exit 1; esac", "sh"];

pub(super) fn probe(checker: &Statement, reader: &mut Reader<'_>) -> Result<HealthDefinition, Unconverted> {
    let path = checker.last(&["misc_path"]).ok_or(Unconverted::Ignored("it has no misc_path"))?;
    let mut command = command(path, reader)?;
    if let Some(dynamic) = checker.last(&["misc_dynamic"]) {
        let what = "misc_dynamic: no exit status sets the weight, so status 2, which stands for weight 0, fails the check";
        reader.notes.changed(&dynamic.location, what);
        command.splice(..0, DYNAMIC_WRAPPER.map(str::to_owned));
    }
    Ok(Program { command, run_as: users::of_block(checker, reader)? }.into_check())
}

/// Reads the command that is the first argument of `path`.
pub(super) fn command(path: &Statement, reader: &mut Reader<'_>) -> Result<Vec<String>, Unconverted> {
    let is_hook = path.keyword.starts_with("notify");
    let (location, [written, ignored @ ..]) = (&path.location, path.arguments()) else {
        return Err(EMPTY);
    };
    reader.refuse_if(ipvs::has_delimited_variable(written), path);
    let mut command = quoting::unquote(written)
        .and_then(|text| quoting::split(&text))
        .ok_or("its command has an unclosed quote or an invalid escape")?;
    let program = command.first().ok_or(EMPTY)?;
    if reader.passwords.in_command(&command) {
        return Err(Unconverted::Lost(
            "its command seems to have a password, which is never copied: let the script read that from a file, and import \
             again",
        ));
    }
    if passwords::may_have_login(&command) {
        let what = "an argument of the command looks like user:password, and the admin API shows commands: if it is a \
                    credential, let the script read it from a file";
        reader.notes.review(location, what);
    }
    // The words after a notify script name its user and group.
    if ignored.len() > if is_hook { 2 } else { 0 } {
        let why = "keepalived ignores them too, unless the whole command is in quotes";
        reader.notes.left_out(location, format!("the arguments of {}", path.keyword), why);
    }
    reader.sandbox.note(&command, location, reader.notes);
    if let Some(file) = opened_file(&command) {
        // Only bash knows /dev/tcp, which is the usual reason for this form.
        command = ["/bin/bash", "-c", ": <\"$1\"", "bash", file].map(str::to_owned).into();
    } else {
        if command.iter().any(|word| is_shell_syntax(word)) {
            let what = "the command's shell syntax is passed on as plain arguments, as in keepalived 2: if a shell \
                        should run it, write command = [\"/bin/sh\", \"-c\", \"…\"]";
            reader.notes.review(location, what);
        }
        if !program.starts_with('/') {
            command.insert(0, PATH_SEARCH.to_owned());
        }
    }
    if !is_hook {
        let what = "if the program is missing or not executable, the script counts as failed, while keepalived ignores it";
        reader.notes.changed(location, what);
    }
    reader.notes.review(
        location,
        "install the script on every member, where it needs a #! line and runs in the daemon's sandbox",
    );
    Ok(command)
}

/// Returns the path in `</PATH`, which tests whether a file can be opened (`check_script_secure` in `notify.c`).
fn opened_file(command: &[String]) -> Option<&str> {
    let [only] = command else { return None };
    only.strip_prefix('<').map(str::trim_start).filter(|path| path.starts_with('/'))
}

fn is_shell_syntax(word: &str) -> bool {
    let is_expanded = word.starts_with(['$', '`']) || word.ends_with(';');
    // A word with spaces was quoted, typically as the script of `sh -c`.
    SHELL_OPERATORS.iter().any(|operator| word.starts_with(operator)) || is_expanded && !word.contains(' ')
}
