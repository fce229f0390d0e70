//! `cargo xtask reference`: writes the pages of `docs/reference`, and the lab's options, from the program.
//!
//! A page has an introduction that is edited in place, and generated parts. Each part lies between the lines
//! `<!-- generated: NAME -->` and `<!-- end -->`.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};

mod commands;
mod configuration;
mod doc_comments;
mod log_events;
mod markdown;
mod metrics;
mod problems;
mod rest;
#[path = "../../crates/phalanx/tests/surface/source_scan.rs"]
mod source_scan;

/// The generated parts of a page, by name.
type Parts = BTreeMap<String, String>;

const END: &str = "<!-- end -->\n";

/// Writes the pages. With `check`, it writes nothing, and fails if a page would change.
pub(crate) fn run(root: &Path, check: bool) -> Result<()> {
    let crates = root.join("crates");
    let pages = [
        ("reference/commands", Ok(commands::parts())),
        ("reference/configuration", configuration::parts(&crates)),
        ("reference/rest", rest::parts(&crates)),
        ("reference/metrics", metrics::parts(&crates)),
        ("reference/problems", Ok(problems::parts())),
        ("reference/log-events", log_events::parts(&crates)),
        ("contributing/lab", Ok(commands::lab_parts())),
    ];
    let mut failures = 0;
    for (name, parts) in pages {
        let page = format!("docs/{name}.md");
        match parts.and_then(|parts| update(&root.join(&page), parts, check)) {
            Ok(()) => println!("ok   {page}"),
            Err(error) => {
                eprintln!("FAIL {page}\n     {}", format!("{error:#}").replace('\n', "\n     "));
                failures += 1;
            }
        }
    }
    ensure!(failures == 0, "{failures} of the reference's pages failed");
    Ok(())
}

fn update(path: &Path, parts: Parts, check: bool) -> Result<()> {
    let old = std::fs::read_to_string(path).context("cannot read the page")?;
    let new = fill(&old, parts)?;
    if new == old {
        return Ok(());
    }
    if check {
        let line = old.lines().zip(new.lines()).take_while(|(old, new)| old == new).count() + 1;
        bail!("out of date from line {line}: run `cargo xtask reference`, and commit the result");
    }
    std::fs::write(path, new).context("cannot write the page")
}

/// Replaces the generated parts of `page`.
fn fill(page: &str, mut parts: Parts) -> Result<String> {
    let mut filled = String::new();
    let mut lines = page.split_inclusive('\n');
    while let Some(line) = lines.next() {
        filled += line;
        let name = line.strip_prefix("<!-- generated: ").and_then(|rest| rest.strip_suffix(" -->\n"));
        if let Some(name) = name {
            let part = parts
                .remove(name)
                .with_context(|| format!("nothing generates `{name}`: remove that part"))?;
            ensure!(lines.any(|line| line == END), "the part `{name}` lacks its last line, {}", END.trim());
            filled += &format!("\n{}\n\n{END}", part.trim());
        }
    }
    if let Some(name) = parts.keys().next() {
        bail!("add the lines `<!-- generated: {name} -->` and `{}` where that part belongs", END.trim());
    }
    Ok(filled)
}

/// Returns `parts`, or an error with one line for each problem.
fn unless(problems: &[String], parts: Parts) -> Result<Parts> {
    ensure!(problems.is_empty(), "{}", problems.join("\n"));
    Ok(parts)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: &str = "intro\n<!-- generated: a -->\nold\n<!-- end -->\nrest\n";

    fn parts(names: &[&str]) -> Parts {
        names.iter().map(|name| ((*name).to_owned(), "new".to_owned())).collect()
    }

    #[test]
    fn check_fails_until_the_page_is_written() {
        let page = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&page, PAGE).unwrap();
        let text = || std::fs::read_to_string(&page).unwrap();
        assert!(update(page.path(), parts(&["a"]), true).is_err());
        assert_eq!(text(), PAGE);
        update(page.path(), parts(&["a"]), false).unwrap();
        assert_eq!(text(), PAGE.replace("old", "\nnew\n"));
        update(page.path(), parts(&["a"]), true).unwrap();
    }

    #[test]
    fn parts_and_markers_must_match() {
        assert!(fill(PAGE, parts(&[])).is_err());
        assert!(fill(PAGE, parts(&["a", "b"])).is_err());
        assert!(fill(&PAGE.replace(END, ""), parts(&["a"])).is_err());
    }
}
