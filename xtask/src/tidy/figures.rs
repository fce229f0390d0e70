//! Checks that each figure in the README's table is in a section that its row links to.

use std::collections::BTreeSet;
use std::path::Path;

use super::links::{anchor, links, prose};
use super::{Problems, Source};

/// The anchor of the README's section with the table.
const TABLE: &str = "figures";

/// Numbers that prose writes as words. "One" is left out, because it is mostly a pronoun.
const NUMBER_WORDS: [&str; 9] = ["two", "three", "four", "five", "six", "seven", "eight", "nine", "ten"];

pub(super) fn check(readme: &str, sources: &[Source]) -> Problems {
    let mut problems = Problems::new();
    // The first two lines are the table's header.
    let rows: Vec<&str> =
        section(readme, TABLE).into_iter().filter(|line| line.starts_with('|')).skip(2).collect();
    if rows.is_empty() {
        problems.push(format!("README.md: the section #{TABLE} has no table"));
    }
    for row in rows {
        let targets: Vec<String> = links(row).into_iter().map(|(_, target)| target).collect();
        let mut evidence = BTreeSet::new();
        for target in &targets {
            let (path, heading) = target.split_once('#').unwrap_or((target, ""));
            let page = sources.iter().find(|source| source.path == Path::new(path));
            let lines = page.map(|page| section(&page.text, heading)).unwrap_or_default();
            evidence.extend(lines.into_iter().flat_map(figures));
        }
        for figure in figures(row).difference(&evidence) {
            problems.push(format!(
                "README.md: the figure {figure} is not in what its row links to ({}): measure it, and write it there",
                targets.join(", ")
            ));
        }
    }
    problems
}

/// Returns the prose under the heading with this anchor, with its subsections. An empty anchor selects the whole page.
fn section<'a>(page: &'a str, heading: &str) -> Vec<&'a str> {
    let level = |line: &str| line.len() - line.trim_start_matches('#').len();
    let mut lines = prose(page).map(|(_, line)| line);
    if heading.is_empty() {
        return lines.collect();
    }
    let Some(title) = lines.find(|line| level(line) > 0 && anchor(&line[level(line)..]) == heading) else {
        return Vec::new();
    };
    lines.take_while(|line| !(1..=level(title)).contains(&level(line))).collect()
}

/// Returns the numbers of a line as they are written, without those in names and in the targets of links.
fn figures(line: &str) -> BTreeSet<String> {
    let mut parts = line.split("](");
    let mut text = parts.next().unwrap_or_default().to_lowercase();
    for part in parts {
        text += " ";
        text += &part.split_once(')').map_or(part, |(_, rest)| rest).to_lowercase();
    }
    text.split(|letter: char| !letter.is_alphanumeric() && !['.', ','].contains(&letter))
        .map(|word| word.trim_end_matches(['.', ',']))
        .filter(|word| {
            word.starts_with(|letter: char| letter.is_ascii_digit()) || NUMBER_WORDS.contains(word)
        })
        .map(str::to_owned)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figure_must_be_in_the_linked_section() {
        let text = "# Page\n## Chaos\nTwo runs.\n### More\n| 0 of 27,158 | 0.61. |\n## Other\n99\n";
        let page = [Source { path: "docs/a1.md".into(), text: text.to_owned() }];
        let count = |row: &str| check(&format!("## Figures\n| a | b |\n|---|---|\n{row}\n"), &page).len();
        for (row, expected) in [
            ("| two [IPv6 runs](docs/a1.md#chaos) | 0 of 27,158, or 0.61 |", 0),
            ("| [runs](docs/a1.md#chaos) | 0 of 150,911 |", 1),
            ("| six [runs](docs/a1.md#chaos) | 0 |", 1),
            ("| [runs](docs/a1.md#chaos) | 27 and 0.6 |", 2),
            ("| [runs](docs/a1.md#chaos) | 99 |", 1),
            ("| [runs](docs/a1.md) | 99 |", 0),
            ("| runs | 99 |", 1),
            ("", 1),
        ] {
            assert_eq!(count(row), expected, "{row}");
        }
    }
}
