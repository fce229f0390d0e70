//! `phalanx apply`: sends a file of services to the daemon, which validates it.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use hyper::{Method, header};
use phalanx_config::{ConfigError, DocumentFormat, Validator, printable};

use super::edit::EditOptions;
use super::host_names::{annotated, resolve_document};
use crate::client::Request;
use crate::output::{EXIT_USAGE, print_error, report_invalid_file};

/// The name of standard input in error messages.
const STDIN: &str = "<stdin>";

/// The arguments of `phalanx apply`.
#[derive(Debug, clap::Args)]
pub struct Apply {
    /// The [[service]] sections, in TOML or JSON. Use - for standard input.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Also remove the applied services that the file lacks. If the file has no services, this needs --force.
    #[arg(long)]
    prune: bool,
    /// Refuse to add, change or remove any service whose `sites` is not just this one. --prune then leaves the others alone, and
    /// `site_addresses` stands only for this site's service.
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    site: Option<String>,
    /// Refuse if the catalog has changed since `phalanx export --etag-file` wrote this entity tag.
    #[arg(long, value_name = "TAG", value_parser = entity_tag)]
    if_match: Option<String>,
    /// Take a new VIP, source prefix or gateway even if another host uses it.
    #[arg(long)]
    take_addresses: bool,
    #[command(flatten)]
    pub(crate) options: EditOptions,
}

pub(crate) async fn apply(
    Apply { file, prune, site, if_match, take_addresses, options }: &Apply,
) -> anyhow::Result<ExitCode> {
    let is_stdin = file == Path::new("-");
    let file = if is_stdin { Path::new(STDIN) } else { file };
    let resolved = match read(file, is_stdin)
        .map_err(|error| vec![error])
        .and_then(|text| resolve_document(file, &text))
    {
        Ok(resolved) => resolved,
        Err(errors) => {
            options
                .print_json_refusal(&errors.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "))?;
            return Ok(report_invalid_file(file, &errors));
        }
    };
    let text = resolved.text.clone();
    let format = format_of(&text);
    // A generator that fails often leaves an empty file, or an empty pipe.
    let is_empty =
        || Validator::default().services(&text, format).is_ok_and(|services| services.value.is_empty());
    if *prune && !options.force && is_empty() {
        let message = format!(
            "{}: has no services, so --prune would remove all applied services: add --force if that is intended.",
            printable(&file.to_string_lossy())
        );
        options.print_json_refusal(&message)?;
        print_error(&message);
        return Ok(ExitCode::from(EXIT_USAGE));
    }
    let media_type = match format {
        DocumentFormat::Toml => "application/toml",
        DocumentFormat::Json => "application/json",
    };
    let request = Request::new(Method::POST, "/v1/services").flag("prune", *prune);
    let mut request = request.flag("take_addresses", *take_addresses).body(media_type, text);
    if let Some(site) = site {
        request = request.parameter("site", site);
    }
    if let Some(tag) = if_match {
        request = request.header(header::IF_MATCH, tag);
    }
    let client = options.daemon.connection.for_action()?;
    options.report(&client, &annotated(options.send(&client, request).await?, &resolved), Some(file))
}

fn read(file: &Path, is_stdin: bool) -> Result<String, ConfigError> {
    if is_stdin {
        phalanx_config::read_text_from(file, std::io::stdin())
    } else {
        phalanx_config::read_text(file)
    }
}

/// Recognises JSON by a beginning that no TOML document has: an object, an array of objects, or a comment in C style.
pub fn format_of(text: &str) -> DocumentFormat {
    let mut characters = text.chars().filter(|character| !character.is_whitespace());
    match (characters.next(), characters.next()) {
        (Some('{'), _) | (Some('['), Some('{' | ']')) | (Some('/'), Some('/' | '*')) => DocumentFormat::Json,
        _ => DocumentFormat::Toml,
    }
}

/// Parses an entity tag with or without its quotes (RFC 9110 §8.8.3), and returns it with them.
fn entity_tag(text: &str) -> Result<String, String> {
    let bare = text.trim().trim_matches('"');
    if bare.is_empty() || bare == "*" || !bare.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'"') {
        return Err("expected the entity tag that `phalanx export --etag-file` wrote".to_owned());
    }
    Ok(format!("\"{bare}\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_is_recognised_by_content() {
        for json in ["{}", "\r\n  {\"service\": []}", "[ {\"name\": \"web\"} ]", "[]", "// web\n{}"] {
            assert_eq!(format_of(json), DocumentFormat::Json, "{json}");
        }
        for toml in ["", "[[service]]", "# {\n", "service = [{ name = \"web\" }]", "[member]"] {
            assert_eq!(format_of(toml), DocumentFormat::Toml, "{toml}");
        }
    }

    #[test]
    fn entity_tag_is_quoted_once_and_never_empty() {
        for text in ["3f2a", "\"3f2a\"", "3f2a\n"] {
            assert_eq!(entity_tag(text).unwrap(), "\"3f2a\"");
        }
        for text in ["", "\"\"", "a b", "a\"b"] {
            assert!(entity_tag(text).is_err(), "{text}");
        }
    }
}
