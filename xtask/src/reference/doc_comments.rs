//! Reads the doc comments of a struct's fields or an enum's variants from source that rustfmt has formatted.

use anyhow::{Context as _, Result};

use super::markdown::from_rustdoc;

/// A field or a variant.
pub(super) struct Item {
    /// The item's identifier, followed by its `#[doc(alias = "..")]` attributes.
    pub(super) names: Vec<String>,
    /// The doc comment as Markdown, in one line.
    pub(super) text: String,
}

/// Returns the items of the type that `declaration`, such as `pub struct Config`, begins in `source`.
pub(super) fn items(source: &str, declaration: &str) -> Result<Vec<Item>> {
    let mut lines = source.lines();
    let header = format!("{declaration} {{");
    // A type that a macro declares is indented.
    let margin = lines.find_map(|line| line.strip_suffix(&header).filter(|margin| margin.trim().is_empty()));
    let margin = margin.with_context(|| {
        format!("`{declaration}` has moved or was renamed: update its name in xtask/src/reference")
    })?;
    let (mut items, mut names, mut words) = (Vec::new(), Vec::new(), Vec::new());
    for line in lines.filter_map(|line| line.strip_prefix(margin)).take_while(|line| *line != "}") {
        let Some(line) = line.strip_prefix("    ") else { continue };
        if let Some(comment) = line.strip_prefix("///") {
            words.extend(comment.split_whitespace());
        } else if line.starts_with("#[doc(alias") {
            names.extend(line.split('"').skip(1).step_by(2).map(str::to_owned));
        } else if line.starts_with(char::is_alphabetic) {
            let identifier =
                line.trim_start_matches("pub ").split([':', ',', ' ', '(']).next().unwrap_or(line);
            names.insert(0, identifier.to_owned());
            let text = from_rustdoc(&std::mem::take(&mut words).join(" "));
            items.push(Item { names: std::mem::take(&mut names), text });
        }
    }
    Ok(items)
}

/// Splits a comment at a label such as `Default:`, into the text before it and the text after it.
pub(super) fn split_label<'a>(text: &'a str, label: &str) -> (&'a str, Option<&'a str>) {
    text.split_once(label).map_or((text, None), |(before, after)| (before.trim(), Some(after.trim())))
}
