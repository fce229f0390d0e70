//! Reads the command of a script health check, and warns if its program is unlikely to run.

use std::path::Path;

use toml::de::DeValue;

use crate::error::ConfigErrorKind as Kind;
use crate::syntax::values::{self, Read};
use crate::{Environment, shown};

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
        return Err(values::wrong("the program's absolute path first".to_owned(), items[0].get_ref()));
    }
    if words.iter().any(|word| word.contains('\0')) {
        return Err((Kind::Value, "a command cannot contain a NUL character: remove it".to_owned()));
    }
    Ok(words)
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
    Some(format!("{} {problem}", shown(program)))
}
