//! Medians, targets and tables of results.

/// Returns the median of at least one value.
pub(crate) fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values: Vec<_> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    f64::midpoint(values[(values.len() - 1) / 2], values[values.len() / 2])
}

/// Formats a figure, with its upper limit if it has one.
pub(crate) fn at_most(value: f64, target: Option<f64>) -> String {
    match target {
        Some(target) => format!("{value:.2} (≤ {target}: {})", verdict(value <= target)),
        None => format!("{value:.2}"),
    }
}

pub(crate) const fn verdict(met: bool) -> &'static str {
    if met { "met" } else { "missed" }
}

/// Prints a Markdown table with aligned columns. Short rows are padded with empty cells.
pub(crate) fn print(title: &str, head: &[&str], rows: &[Vec<String>]) {
    let cell = |row: &[String], column: usize| row.get(column).cloned().unwrap_or_default();
    let width = |column| rows.iter().map(|row| cell(row, column).chars().count()).max().unwrap_or(0);
    let widths: Vec<_> =
        head.iter().enumerate().map(|(at, name)| width(at).max(name.chars().count())).collect();
    let line = |cell: &dyn Fn(usize) -> String| {
        let cells: Vec<_> =
            widths.iter().enumerate().map(|(at, &width)| format!("{:width$}", cell(at))).collect();
        println!("| {} |", cells.join(" | "));
    };
    println!("\n{title}\n");
    line(&|at| head[at].to_owned());
    line(&|at| "-".repeat(widths[at]));
    rows.iter().for_each(|row| line(&|at| cell(row, at)));
    println!();
}
