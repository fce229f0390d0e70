//! Reads the command of a `MISC_CHECK`.

use super::Reader;
use super::statement::Statement;
use crate::ipvs::{self, Probe};

/// The words that only a shell can interpret start with one of these.
const SHELL_OPERATORS: &[&str] = &["|", "&", ";", "<", ">", "2>", "1>"];

/// Runs a `misc_dynamic` script, for which only exit status 1 is a failure.
const DYNAMIC_WRAPPER: [&str; 4] = ["/bin/sh", "-c", "\"$@\"; test $? -ne 1", "sh"];

pub(super) fn probe(checker: &Statement, reader: &mut Reader<'_>) -> Result<Probe, &'static str> {
    let path = checker.last(&["misc_path"]).ok_or("it has no misc_path")?;
    let (text, location) = (path.arguments().join(" "), &path.location);
    reader.refuse_if(ipvs::has_delimited_variable(&text), path);
    let mut command = match path.arguments() {
        [quoted] => shlex::split(quoted).ok_or("its command has an unclosed quote")?,
        words => words.to_vec(),
    };
    let program = command.first().ok_or("its command is empty")?;
    if reader.passwords.in_command(&command) {
        return Err(
            "its command seems to have a password, which is never copied; add the check, and let the script \
                    read the password from a file",
        );
    }
    let is_operator = |word: &String| SHELL_OPERATORS.iter().any(|operator| word.starts_with(operator));
    if !program.starts_with('/') || command.iter().any(is_operator) {
        reader
            .notes
            .changed(location, "the command has a shell operator or no absolute path, so /bin/sh runs it");
        command = vec!["/bin/sh".to_owned(), "-c".to_owned(), text];
    }
    if let Some(dynamic) = checker.last(&["misc_dynamic"]) {
        let what =
            "misc_dynamic: only exit status 1 fails the check, as before, but no status sets the weight";
        reader.notes.changed(&dynamic.location, what);
        command.splice(..0, DYNAMIC_WRAPPER.map(str::to_owned));
    }
    reader.notes.review(
        location,
        "install the script on every member, where it runs with the daemon's user and sandbox",
    );
    Ok(Probe::Script(command))
}
