//! Reads the request and the expected response of `HTTP_GET` and `SSL_GET`.

use regex_syntax::hir::HirKind;

use super::Reader;
use super::statement::{Scope, Statement};
use crate::ipvs::{self, HttpProbe, Probe};

/// The statuses that keepalived accepts by default.
const SUCCESS: (u16, u16) = (200, 299);

/// Reads the checker that is innermost in `scope`.
pub(super) fn probe(scope: Scope<'_>, reader: &mut Reader<'_>) -> Probe {
    let checker = scope.0[0];
    let mut urls = checker.all(&["url"]);
    // Without a `url` block, its settings are sometimes written directly in the checker.
    let url = urls.next().unwrap_or_else(|| {
        reader.notes.review(&checker.location, "there is no url block, so keepalived ignores this check");
        checker
    });
    for other in urls {
        reader.leave_out(other, "a check requests only the first URL; a script check can request several");
    }
    let path = url.last(&["path"]);
    if let Some(statement) =
        path.filter(|path| path.argument(0).is_some_and(|text| reader.passwords.in_url(text)))
    {
        let what = "the URL seems to have a password, which is never copied, so the check only connects";
        reader.notes.changed(&statement.location, what);
        url.dismiss();
        return Probe::Tcp;
    }
    let path =
        reader.value(path, "a path", |text| (!ipvs::has_delimited_variable(text)).then(|| text.to_owned()));
    let path = path.map_or_else(
        || "/".to_owned(),
        |at| {
            if at.value.starts_with('/') {
                return at.value;
            }
            reader.notes.changed(&at.location, "added the slash at the start of the path");
            format!("/{}", at.value)
        },
    );
    let digest = reader.value(url.last(&["digest"]), "32 hexadecimal digits", |word| {
        (word.len() == 32 && word.bytes().all(|byte| byte.is_ascii_hexdigit())).then(|| word.to_owned())
    });
    Probe::Http(HttpProbe {
        tls: checker.keyword == "ssl_get",
        path,
        host: reader
            .name(url.last(&["virtualhost"]).or_else(|| scope.get(&["virtualhost"])))
            .map(|at| at.value),
        statuses: statuses(url, reader),
        body: body(url, reader),
        md5: digest.map(|at| at.value),
    })
}

fn statuses(url: &Statement, reader: &mut Reader<'_>) -> Vec<(u16, u16)> {
    let status = |text: &str| text.parse().ok().filter(|status| (100..=599).contains(status));
    let range = |word: &String| {
        let (first, last) = word.split_once('-').unwrap_or((word, word));
        status(first).zip(status(last)).filter(|(first, last)| first <= last)
    };
    let mut ranges = Vec::new();
    for statement in url.all(&["status_code"]) {
        let (words, before) = (statement.arguments(), ranges.len());
        ranges.extend(words.iter().filter_map(range));
        if words.is_empty() || ranges.len() - before < words.len() {
            reader.leave_out(statement, "the words that are not a status or a range such as 200-299");
        }
    }
    if ranges.is_empty() { vec![SUCCESS] } else { ranges }
}

/// Returns the text that `regex` searches for, if the expression is plain text.
fn body(url: &Statement, reader: &mut Reader<'_>) -> Option<String> {
    let regex = url.last(&["regex"])?;
    let is_modified = |child: &Statement| ["regex_no_match", "regex_options"].contains(&&*child.keyword);
    let text = regex.argument(0).filter(|_| !url.children().iter().any(is_modified)).and_then(|pattern| {
        let HirKind::Literal(literal) = regex_syntax::parse(pattern).ok()?.into_kind() else { return None };
        String::from_utf8(literal.0.into()).ok().filter(|text| !text.contains(char::REPLACEMENT_CHARACTER))
    });
    if text.is_none() {
        let why = "expect_body takes only plain text that must occur, so the body is not checked";
        reader.notes.left_out(&regex.location, "regex", why);
    }
    text
}
