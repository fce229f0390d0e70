//! Takes apart a URL that was written where a host or a path belongs.

/// Splits `[scheme://]authority[/path][?query]` into the authority and what follows it.
pub(crate) fn split(text: &str) -> (&str, &str) {
    let rest =
        text.split_once("://").filter(|(scheme, _)| !scheme.contains('/')).map_or(text, |(_, rest)| rest);
    rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()))
}
