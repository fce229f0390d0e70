//! Reads the command and the user of a script check, a hook or a tracker, and warns if its program is unlikely to run.

use std::path::Path;

use toml::de::DeValue;

use crate::error::ConfigErrorKind as Kind;
use crate::syntax::toml_reader::{At, Section};
use crate::syntax::values::{self, Read};
use crate::{Environment, RunAs, shown};

/// The directories that phalanx.service hides, with `ProtectHome=` and `PrivateTmp=`.
const HIDDEN_BY_UNIT: [&str; 5] = ["/home", "/root", "/run/user", "/tmp", "/var/tmp"];

/// Reads `health.command`. The result starts with the program's absolute path.
pub(crate) fn command(value: &DeValue<'_>) -> Read<Vec<String>> {
    let Some(items) = value.as_array().filter(|items| !items.is_empty()) else {
        let words = value.as_str().into_iter().flat_map(str::split_whitespace);
        let words: Vec<String> = words.map(|word| format!("\"{}\"", shown(word))).collect();
        let instead = (!words.is_empty()).then(|| format!("[{}]", words.join(", ")));
        let expected = "a list with the program and its arguments, because no shell splits them";
        return Err(values::wrong_with_suggestion(expected.to_owned(), value, instead));
    };
    let words = items.iter().map(|item| values::string(item.get_ref()).map(str::to_owned));
    let words = words.collect::<Read<Vec<String>>>()?;
    if !words[0].starts_with('/') {
        let program = crate::shown_program(&words[0]);
        return Err((Kind::Value, format!("expected the program's absolute path first, not \"{program}\"")));
    }
    if words.iter().any(|word| word.contains('\0')) {
        return Err((Kind::Value, "a command cannot contain a NUL character: remove it".to_owned()));
    }
    Ok(words)
}

/// Reads `user` or `group`.
pub(crate) fn account(value: &DeValue<'_>) -> Read<String> {
    /// `LOGIN_NAME_MAX` of Linux.
    const MAX_BYTES: usize = 256;
    if value.is_integer() {
        return values::integer(value, 0..=u32::MAX - 1).map(|id| id.to_string());
    }
    let is_name = |text: &&str| {
        (1..=MAX_BYTES).contains(&text.len())
            && text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b':')
    };
    let name = value.as_str().filter(is_name).map(str::to_owned);
    name.ok_or_else(|| values::wrong("one name or number, such as \"nobody\"".to_owned(), value))
}

/// Combines `user` and `group`, and warns if the daemon cannot run programs with them.
pub(crate) fn run_as(
    section: &mut Section<'_, '_>,
    [user, group]: [Option<At<String>>; 2],
    host: &dyn Environment,
) -> Option<RunAs> {
    if let Some(group) = group.as_ref().filter(|_| section.skip("user").is_none()) {
        section.fail(group.line, "group", Kind::Conflict, "applies only with user: add that, or remove it");
    }
    let At { value: user, line } = user?;
    let run_as = RunAs { user, group: group.map(|at| at.value) };
    if let Some(why) = host.user_problem(&run_as) {
        section.warn(line, "user", format!("the program will not run, because {why}"));
    }
    Some(run_as)
}

/// Reads the `user` and `group` of a section that is not a health check.
pub(crate) fn user_and_group(
    section: &mut Section<'_, '_>,
    host: &dyn Environment,
) -> (Option<String>, Option<String>) {
    let fields = ["user", "group"].map(|key| section.take(key, account));
    run_as(section, fields, host).map_or((None, None), |run_as| (Some(run_as.user), run_as.group))
}

/// Returns a warning if the daemon may be unable to run `program`, or should not.
pub(crate) fn warning(program: &str, host: &dyn Environment) -> Option<String> {
    let path = Path::new(program);
    let hidden = HIDDEN_BY_UNIT.iter().find(|directory| path.starts_with(directory));
    let problem = host.program_problem(path).or_else(|| {
        Some(format!(
            "is in {}, which the systemd unit hides: move it, for example to /usr/local/bin",
            hidden?
        ))
    })?;
    Some(format!("{} {problem}", crate::shown_program(program)))
}
