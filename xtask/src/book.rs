//! `cargo xtask book`: builds the manual as a site with mdBook, and checks the site's links.
//!
//! The pages link to files outside `docs`, such as the changelog. mdBook therefore gets a copy of `docs` that has those
//! files too, in [`OUTSIDE`].

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::tidy::links::links;
use crate::tidy::{all_paths, normalize};

/// The site's directory for the files from outside `docs`.
const OUTSIDE: &str = "repository";

const SUMMARY: &str = "docs/SUMMARY.md";

/// The extensions of the files that a browser displays. Others get `.txt` appended, so that it does not download them.
const DISPLAYED: [&str; 3] = ["md", "png", "svg"];

pub(crate) fn run(root: &Path) -> Result<()> {
    let (source, site) = (crate::target(root).join("book-source"), crate::target(root).join("book"));
    if source.exists() {
        fs::remove_dir_all(&source)?;
    }
    let mut problems = stage(root, &source)?;
    let mut mdbook = Command::new("mdbook");
    mdbook.arg("build").arg(root).arg("--dest-dir").arg(&site).env("MDBOOK_BOOK__SRC", &source);
    crate::execute(&mut mdbook).context("the site needs mdBook 0.5: `cargo install --locked mdbook`")?;
    problems.extend(broken_links(&site)?);
    ensure!(problems.is_empty(), "the site has problems:\n{}", problems.join("\n"));
    println!("the manual is in {}", site.join("index.html").display());
    Ok(())
}

/// Copies `docs` and the files that it links to into `source`. Returns the pages that the summary lacks.
fn stage(root: &Path, source: &Path) -> Result<Vec<String>> {
    let summary = fs::read_to_string(root.join(SUMMARY)).with_context(|| format!("cannot read {SUMMARY}"))?;
    let listed: BTreeSet<PathBuf> =
        links(&summary).iter().filter_map(|(_, target)| resolve(Path::new(SUMMARY), target)).collect();
    let mut known = all_paths(root, Path::new("docs"))?;
    known.retain(|path| root.join(path).is_file());
    let unlisted =
        known.iter().filter(|path| is_page(path) && *path != Path::new(SUMMARY) && !listed.contains(*path));
    let problems = unlisted.map(|path| format!("{SUMMARY}: add a line for {}", path.display())).collect();

    let (mut pending, mut appendix) = (Vec::from_iter(known.clone()), BTreeSet::new());
    while let Some(path) = pending.pop() {
        let copy = source.join(staged(&path));
        fs::create_dir_all(copy.parent().context("no directory")?)?;
        if !is_page(&path) {
            fs::copy(root.join(&path), copy)?;
            continue;
        }
        let mut text = fs::read_to_string(root.join(&path))?;
        for (_, target) in links(&text) {
            let Some(file) = resolve(&path, &target) else { continue };
            if root.join(&file).is_dir() {
                text = unlink(&text, &target);
            } else if root.join(&file).is_file() {
                text =
                    text.replace(&format!("]({target})"), &format!("]({})", relink(&path, &file, &target)));
                pending.extend(known.insert(file.clone()).then_some(file));
            }
        }
        if !path.starts_with("docs") {
            let title = text.lines().find_map(|line| line.strip_prefix("# ")).unwrap_or_default();
            let name = path.file_stem().filter(|stem| *stem == "README").map(|_| path.display().to_string());
            appendix.insert(format!(
                "- [{}]({})\n",
                name.as_deref().unwrap_or(title),
                staged(&path).display()
            ));
        }
        fs::write(copy, text)?;
    }
    let staged_summary = source.join(staged(Path::new(SUMMARY)));
    let summary = fs::read_to_string(&staged_summary)?;
    appendix.retain(|line| !summary.contains(line.rsplit(']').next().unwrap_or_default().trim()));
    if !appendix.is_empty() {
        fs::write(
            staged_summary,
            format!("{summary}\n# From the repository\n\n{}", String::from_iter(appendix)),
        )?;
    }
    Ok(problems)
}

fn is_page(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "md")
}

/// Returns the file that a link in `page` refers to, or `None` for a URL or a link within the page.
fn resolve(page: &Path, target: &str) -> Option<PathBuf> {
    let path = target.split(['#', '?']).next().filter(|path| !path.is_empty() && !path.contains(':'))?;
    normalize(&page.parent()?.join(path))
}

/// Returns the place of a repository's file among the site's sources.
fn staged(path: &Path) -> PathBuf {
    let mut staged = path.strip_prefix("docs").map_or_else(|_| Path::new(OUTSIDE).join(path), Path::to_owned);
    if staged.ends_with("README.md") {
        // mdBook renames such a page itself, but not the links to it.
        staged.set_file_name("index.md");
    } else if !DISPLAYED
        .iter()
        .any(|displayed| path.extension().is_some_and(|extension| extension == *displayed))
    {
        staged.as_mut_os_string().push(".txt");
    }
    staged
}

/// Returns the link from `page` to `file` among the site's sources, with the anchor of `target`.
fn relink(page: &Path, file: &Path, target: &str) -> String {
    let up = "../".repeat(staged(page).components().count() - 1);
    format!("{up}{}{}", staged(file).display(), target.find('#').map_or("", |start| &target[start..]))
}

/// Replaces the links to `target` with their text. A site cannot show a directory.
fn unlink(text: &str, target: &str) -> String {
    let mut text = text.to_owned();
    let ending = format!("]({target})");
    while let Some(end) = text.find(&ending) {
        text.replace_range(end..end + ending.len(), "");
        if let Some(start) = text[..end].rfind('[') {
            text.remove(start);
        }
    }
    text
}

/// Returns the site's links to missing files or anchors.
fn broken_links(site: &Path) -> Result<Vec<String>> {
    let mut pages = BTreeMap::new();
    for path in all_paths(site, Path::new(""))? {
        if path.extension().is_some_and(|extension| extension == "html") {
            pages.insert(path.clone(), fs::read_to_string(site.join(path))?);
        }
    }
    let mut problems = Vec::new();
    // mdBook assembles the page for printing from the others.
    for (page, html) in pages.iter().filter(|(page, _)| *page != Path::new("print.html")) {
        let values = [" href=\"", " src=\""].into_iter().flat_map(|attribute| html.split(attribute).skip(1));
        for target in values.filter_map(|rest| rest.split('"').next()).filter(|target| !target.contains(':'))
        {
            let (path, anchor) = target.split_once('#').unwrap_or((target, ""));
            let file = if ["", "/"].contains(&path) { Some(page.clone()) } else { resolve(page, target) };
            let has_anchor = |html: &String| anchor.is_empty() || html.contains(&format!(" id=\"{anchor}\""));
            if !file.is_some_and(|file| site.join(&file).is_file() && pages.get(&file).is_none_or(has_anchor))
            {
                problems.push(format!("{}: the link {target} is broken", page.display()));
            }
        }
    }
    Ok(problems)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn directory(files: &[(&str, &str)]) -> tempfile::TempDir {
        let directory = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = directory.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        directory
    }

    #[test]
    fn linked_files_are_copied_and_unlisted_pages_are_reported() {
        let root = directory(&[
            (SUMMARY, "- [A](x/a.md)\n"),
            ("docs/x/a.md", "[news](../../NEWS.md#one), [unit](../../etc/unit), [all](../../etc)"),
            ("docs/b.md", ""),
            ("NEWS.md", "# News\n[a](docs/x/a.md)"),
            ("etc/unit", ""),
        ]);
        let source = root.path().join("target");
        assert_eq!(stage(root.path(), &source).unwrap(), ["docs/SUMMARY.md: add a line for docs/b.md"]);
        let read = |name| fs::read_to_string(source.join(name)).unwrap();
        assert_eq!(
            read("x/a.md"),
            "[news](../repository/NEWS.md#one), [unit](../repository/etc/unit.txt), all"
        );
        assert_eq!(read("repository/NEWS.md"), "# News\n[a](../x/a.md)");
        assert_eq!(read("repository/etc/unit.txt"), "");
        assert!(read("SUMMARY.md").ends_with("- [News](repository/NEWS.md)\n"));
    }

    #[test]
    fn missing_file_or_anchor_is_a_broken_link() {
        for (target, broken) in
            [("../b.html#x", 0), ("../b.html#y", 1), ("b.html", 1), ("#x", 1), ("../../b.html", 1)]
        {
            let site =
                directory(&[("x/a.html", &format!("<a href=\"{target}\">")), ("b.html", "<h1 id=\"x\">")]);
            assert_eq!(broken_links(site.path()).unwrap().len(), broken, "{target}");
        }
    }
}
