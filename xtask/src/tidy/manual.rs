//! Checks of the manual: the files and tests that it names exist, and samples match real output.

use std::collections::BTreeSet;
use std::path::Path;

use phalanx::lab::report::{EventReport, FailoverReport, Report};

use super::{Problems, Source, links};

/// The page that shows the lab's output.
pub(super) const LAB_PAGE: &str = "docs/start/lab.md";

/// The maximum number of lines between a `#[test]` attribute and its function.
const REACH: usize = 6;

fn pages(sources: &[Source]) -> impl Iterator<Item = &Source> {
    sources.iter().filter(|source| source.has_extension("md"))
}

/// Checks that every source file and test that a page names exists.
pub(super) fn named(sources: &[Source]) -> Problems {
    let mut problems = Problems::new();
    for page in pages(sources) {
        for (number, line) in links::prose(&page.text) {
            let at = format!("{}:{number}", page.path.display());
            for (path, name) in tests_named(line) {
                if !is_test(path, name, sources) {
                    problems.push(format!("{at}: there is no test {path}::{name}"));
                }
            }
            for path in line.split('`').skip(1).step_by(2) {
                let is_file = path.ends_with(".rs") && path.contains('/');
                if is_file && !sources.iter().any(|source| source.path.ends_with(path)) {
                    problems.push(format!("{at}: {path} does not exist"));
                }
            }
        }
    }
    problems
}

/// Finds every reference to a test, written as `path.rs::name` between backticks, in a line of the manual.
pub(super) fn tests_named(line: &str) -> impl Iterator<Item = (&str, &str)> {
    line.split('`').skip(1).step_by(2).filter_map(|code| {
        let (path, name) = code.rsplit_once("::")?;
        path.ends_with(".rs").then_some((path, name))
    })
}

fn is_test(path: &str, name: &str, sources: &[Source]) -> bool {
    let Some(source) = sources.iter().find(|source| source.path == Path::new(path)) else { return false };
    let lines: Vec<_> = source.text.lines().collect();
    lines.iter().enumerate().any(|(index, line)| {
        line.contains(&format!("fn {name}("))
            && lines
                .iter()
                .take(index)
                .skip(index.saturating_sub(REACH))
                .any(|above| above.trim() == "#[test]" || above.trim().starts_with("#[tokio::test"))
    })
}

/// Checks that the lab prints every line of the manual's sample output, ignoring the numbers.
pub(super) fn sample(page: &str) -> Problems {
    let Some(sample) = page.split("```text\n").nth(1).and_then(|rest| rest.split("```").next()) else {
        return vec![format!("{LAB_PAGE}: the lab's output is missing")];
    };
    let printed = report();
    let printed: BTreeSet<String> = printed.lines().map(shape).collect();
    sample
        .lines()
        .filter(|line| !printed.contains(&shape(line)))
        .map(|line| format!("{LAB_PAGE}: the lab prints no such line: {line}"))
        .collect()
}

/// The lab's output for a run like the manual's.
fn report() -> String {
    let measured = |what: &str| EventReport {
        what: what.to_owned(),
        deviating_share: Some(0.5),
        stall_p99_ms: Some(1.5),
        stall_max_ms: Some(1.5),
        connect_p99_ms: Some(1.5),
        connect_max_ms: Some(1.5),
        ..EventReport::default()
    };
    let run = Report {
        method: "l2".to_owned(),
        forwarder: "rawsock".to_owned(),
        replication: true,
        deviating_share: Some(0.5),
        events: ["start", "add a backend", "drain backend 1", "kill 2"].map(measured).into(),
        failovers: vec![FailoverReport { resumed_after_ms: Some(1), ..FailoverReport::default() }],
        ..Report::default()
    };
    run.to_string()
}

/// Normalises a line: one space between words, and 0 for every number.
fn shape(line: &str) -> String {
    let mut shape = String::new();
    for word in line.split_whitespace() {
        let mut digits = false;
        for letter in word.chars() {
            let digit = letter.is_ascii_digit() || (digits && letter == '.');
            if !digit || !digits {
                shape.push(if digit { '0' } else { letter });
            }
            digits = digit;
        }
        shape.push(' ');
    }
    shape
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(path: &str, text: &str) -> Source {
        Source { path: path.into(), text: text.to_owned() }
    }

    #[test]
    fn missing_test_or_file_is_reported() {
        let code = "    #[test]\n    fn shown() {}\n\n\n\n\n\n\n\n    fn helper() {}\n";
        let found = |text: &str| named(&[page("a/b.rs", code), page("docs/x.md", text)]).len();
        assert_eq!(found("`a/b.rs::shown`, `a/b.rs`, `b.rs`, `b.rs::x` here: `gone.rs`"), 1);
        assert_eq!(found("`a/b.rs::shown`"), 0);
        for bad in ["`a/b.rs::hidden`", "`a/b.rs::helper`", "`a/c.rs::shown`", "`a/gone.rs`"] {
            assert_eq!(found(bad), 1, "{bad}");
        }
    }

    #[test]
    fn sample_must_match_report_except_for_numbers() {
        let page = |sample: &str| format!("```sh\nx\n```\n```text\n{sample}\n```\n");
        let good = "connections broken:    0\n  9.1 s  kill 2   1999  61.3 %  412.0 ms 415.5 ms 300 1020.1 ms 1024.0 ms 0";
        assert_eq!(sample(&page(good)), [""; 0]);
        assert_eq!(sample(&page("connections lost: 0")).len(), 1);
        assert_eq!(sample("").len(), 1);
    }
}
