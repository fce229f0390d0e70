//! Takes apart a URL that was written where a host or a path belongs.

/// Splits `[scheme://][credentials@]host[/path][?query]` into the host and what follows it.
pub(crate) fn split(text: &str) -> (&str, &str) {
    let rest =
        text.split_once("://").filter(|(scheme, _)| !scheme.contains('/')).map_or(text, |(_, rest)| rest);
    let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    (authority.rsplit('@').next().unwrap_or(authority), path)
}
