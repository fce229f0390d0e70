//! Writes Markdown.

/// Returns a table and a blank line, or nothing if there are no rows.
pub(super) fn table<const N: usize>(
    header: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let cell = |text: String| text.split_whitespace().collect::<Vec<_>>().join(" ").replace('|', "\\|");
    let rows: String = rows.into_iter().map(|row| format!("| {} |\n", row.map(cell).join(" | "))).collect();
    if rows.is_empty() {
        rows
    } else {
        format!("| {} |\n|{}\n{rows}\n", header.join(" | "), "---|".repeat(N))
    }
}

/// Returns the rows that all tables have, in the order of the first.
pub(super) fn common_rows<Row: PartialEq>(tables: impl IntoIterator<Item = Vec<Row>>) -> Vec<Row> {
    let mut tables = tables.into_iter();
    let mut common = tables.next().unwrap_or_default();
    for table in tables {
        common.retain(|row| table.contains(row));
    }
    common
}

/// Returns the items as code, separated by commas.
pub(super) fn code_list(items: impl IntoIterator<Item = impl std::fmt::Display>) -> String {
    items.into_iter().map(|item| format!("`{item}`")).collect::<Vec<_>>().join(", ")
}

/// Returns a link to a heading on the same page.
pub(super) fn link_to(heading: &str) -> String {
    format!("[{heading}](#{})", crate::tidy::links::anchor(heading))
}

/// Ends a text with a full stop, unless it is empty.
pub(super) fn sentence(text: &str) -> String {
    let text = text.trim().trim_end_matches('.');
    if text.is_empty() { String::new() } else { format!("{text}.") }
}

/// Converts a doc comment. Rustdoc's links to items become code.
pub(super) fn from_rustdoc(text: &str) -> String {
    let mut converted = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("[`")
        && let Some((item, after)) = after.split_once("`]")
    {
        converted += &format!("{before}`{item}`");
        rest = after
            .strip_prefix('(')
            .and_then(|target| target.split_once(')'))
            .map_or(after, |(_, after)| after);
    }
    converted + rest
}

/// Converts text that was written for a terminal. Flags become code, and markup outside backticks is escaped.
pub(super) fn from_plain(text: &str) -> String {
    let word = |word: &str| {
        let bare = word.trim_start_matches('(').trim_end_matches([' ', '\n', '.', ',', ':', ';', ')', ']']);
        if bare.starts_with("--") {
            word.replacen(bare, &format!("`{bare}`"), 1)
        } else {
            word.replace('<', "\\<").replace('*', "\\*")
        }
    };
    let spans = text.split('`').enumerate().map(|(index, span)| match index % 2 {
        0 => span.split_inclusive([' ', '\n']).map(word).collect(),
        _ => span.to_owned(),
    });
    spans.collect::<Vec<String>>().join("`")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_cannot_break_the_markup() {
        assert_eq!(table(["a"], [["x|y\nz".to_owned()]]), "| a |\n|---|\n| x\\|y z |\n\n");
        assert_eq!(from_plain("With --show: <a> `--b <c>`"), "With `--show`: \\<a> `--b <c>`");
        assert_eq!(from_rustdoc("[`A`] and [`b`](Self::b)."), "`A` and `b`.");
        assert_eq!(from_plain("[default: that of --a]."), "[default: that of `--a`].");
    }

    #[test]
    fn row_is_common_only_if_every_table_has_it() {
        assert_eq!(common_rows([vec![1, 2, 3], vec![3, 2, 1], vec![1, 3]]), [1, 3]);
        assert_eq!(common_rows([vec![1], vec![]]), [0; 0]);
    }
}
