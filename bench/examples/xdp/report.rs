//! Prints the results as a table or as JSON.

use crate::{Case, Measured, Result};

/// The results of all rounds.
pub(crate) struct Report {
    cases: Vec<Case>,
    rounds: Vec<Vec<f64>>,
    /// The times per packet including the fixed cost of each call, by round and case.
    calls: Vec<Vec<f64>>,
}

/// The median and the quartiles.
#[derive(Clone, Copy, Debug)]
struct Spread {
    median: f64,
    low: f64,
    high: f64,
}

impl Spread {
    fn of(values: impl Iterator<Item = f64>) -> Self {
        let mut values: Vec<f64> = values.collect();
        values.sort_by(f64::total_cmp);
        let at = |share: usize| values.get(values.len() * share / 4).copied().unwrap_or(f64::NAN);
        Self { median: at(2), low: at(1), high: at(3) }
    }

    fn show(self, digits: usize) -> String {
        format!("{:.digits$} ({:.digits$} to {:.digits$})", self.median, self.low, self.high)
    }

    fn json(self) -> serde_json::Value {
        serde_json::json!({ "median": self.median, "lower_quartile": self.low, "upper_quartile": self.high })
    }
}

impl Report {
    pub(crate) fn new(cases: Vec<Case>) -> Self {
        Self { cases, rounds: Vec::new(), calls: Vec::new() }
    }

    pub(crate) fn add(&mut self, measured: &[Measured]) {
        self.rounds.push(measured.iter().map(|measured| measured.packet).collect());
        self.calls.push(measured.iter().map(|measured| measured.call).collect());
    }

    fn index(&self, name: &str, flows: u32, live: bool) -> usize {
        let found =
            self.cases.iter().position(|case| case.name == name && case.flows == flows && case.live == live);
        found.expect("the reference is among the cases")
    }

    fn gross(&self, index: usize) -> Spread {
        Spread::of(self.rounds.iter().map(|round| round[index]))
    }

    /// Returns the index of the case that measures the harness alone, with an empty program.
    fn harness(&self, case: &Case) -> usize {
        self.index(if case.handed_off() { "harness alone, handed off" } else { "harness alone" }, 0, false)
    }

    fn net(&self, index: usize) -> Spread {
        let harness = self.harness(&self.cases[index]);
        Spread::of(self.rounds.iter().map(|round| round[index] - round[harness]))
    }

    /// Returns the case's time relative to its reference, with and without the cost of the harness. With live frames it
    /// returns only the ratio of the packet rates.
    fn ratios(&self, index: usize) -> Option<(Spread, Option<Spread>)> {
        let case = &self.cases[index];
        let (name, flows, _) = case.reference?;
        let reference = self.index(name, flows, case.live);
        if case.live {
            return Some((Spread::of(self.rounds.iter().map(|round| round[reference] / round[index])), None));
        }
        let (own, its) = (self.harness(case), self.harness(&self.cases[reference]));
        let gross = Spread::of(self.rounds.iter().map(|round| round[index] / round[reference]));
        let net = Spread::of(
            self.rounds.iter().map(|round| (round[index] - round[own]) / (round[reference] - round[its])),
        );
        Some((gross, Some(net)))
    }

    /// Returns two packet rate ratios for live frames: to the reference, including the fixed cost of the call, and to
    /// the minimal program with the same number of flows.
    fn live_ratios(&self, index: usize) -> (String, String) {
        let case = &self.cases[index];
        let ratio = |rounds: &[Vec<f64>], reference: usize| {
            Spread::of(rounds.iter().map(|round| round[reference] / round[index])).show(2)
        };
        let whole = case
            .reference
            .map_or(String::new(), |(name, flows, _)| ratio(&self.calls, self.index(name, flows, true)));
        let minimal = self.cases.iter().position(|other| {
            other.live && other.flows == case.flows && other.name == "minimal" && case.name != "minimal"
        });
        (whole, minimal.map_or(String::new(), |minimal| ratio(&self.rounds, minimal)))
    }

    pub(crate) fn print(&self) {
        println!(
            "{} rounds, each case once per round; medians, and lower to upper quartile.\n\
             Test runs: ns per packet, gross (with the kernel's loop and the harness) and net (less \"harness alone\" of the same round).\n\
             Ratios are computed per round. Targets apply to the gross ratio.\n",
            self.rounds.len()
        );
        println!("| test run | flows | ns gross | ns net | reference | ratio gross | ratio net | target |");
        println!("|---|---|---|---|---|---|---|---|");
        for (index, case) in self.cases.iter().enumerate().filter(|(_, case)| !case.live) {
            let (beside, gross, net, target) = match (case.reference, self.ratios(index)) {
                (Some((name, flows, target)), Some((gross, net))) => (
                    format!("{name}, {}", count(flows)),
                    gross.show(2),
                    net.map_or(String::new(), |net| net.show(2)),
                    verdict(target, |target| gross.median <= target, "at most"),
                ),
                _ => Default::default(),
            };
            println!(
                "| {} | {} | {} | {} | {beside} | {gross} | {net} | {target} |",
                case.name,
                count(case.flows),
                self.gross(index).show(0),
                self.net(index).show(0),
            );
        }
        println!(
            "\n| live frames | flows | M packets/s | reference | ratio | ratio with the calls | ratio to minimal | target |"
        );
        println!("|---|---|---|---|---|---|---|---|");
        for (index, case) in self.cases.iter().enumerate().filter(|(_, case)| case.live) {
            let rate = Spread::of(self.rounds.iter().map(|round| 1e3 / round[index]));
            let (beside, ratio, target) = match (case.reference, self.ratios(index)) {
                (Some((name, flows, target)), Some((ratio, _))) => (
                    format!("{name}, {}", count(flows)),
                    ratio.show(2),
                    verdict(target, |target| ratio.median >= target, "at least"),
                ),
                _ => Default::default(),
            };
            let (whole, minimal) = self.live_ratios(index);
            println!(
                "| {} | {} | {} | {beside} | {ratio} | {whole} | {minimal} | {target} |",
                case.name,
                count(case.flows),
                rate.show(2)
            );
        }
    }

    pub(crate) fn print_json(&self) -> Result<()> {
        let cases: Vec<_> = self
            .cases
            .iter()
            .enumerate()
            .map(|(index, case)| {
                let mut value = serde_json::json!({
                    "name": case.name,
                    "subject": format!("{:?}", case.subject),
                    "flows": 1_u32 << case.flows,
                    "live_frames": case.live,
                    "gross_ns": self.gross(index).json(),
                });
                if !case.live {
                    value["net_ns"] = self.net(index).json();
                }
                if let (Some((name, flows, target)), Some((gross, net))) =
                    (case.reference, self.ratios(index))
                {
                    value["reference"] = serde_json::json!({ "name": name, "flows": 1_u32 << flows });
                    value["ratio"] = gross.json();
                    value["net_ratio"] = net.map_or(serde_json::Value::Null, Spread::json);
                    value["target"] = serde_json::json!(target);
                }
                value
            })
            .collect();
        let rounds: Vec<_> = self.rounds.iter().map(|round| serde_json::json!(round)).collect();
        let all = serde_json::json!({ "rounds": rounds.len(), "cases": cases, "gross_ns_by_round": rounds });
        println!("{}", serde_json::to_string_pretty(&all)?);
        Ok(())
    }
}

fn verdict(target: Option<f64>, met: impl Fn(f64) -> bool, word: &str) -> String {
    target.map_or(String::new(), |target| {
        format!("{word} {target}: {}", if met(target) { "met" } else { "missed" })
    })
}

/// Formats a number of flows that is given as an exponent of two.
fn count(power: u32) -> String {
    match power {
        0 => "1".to_owned(),
        12 => "4 K".to_owned(),
        16 => "64 K".to_owned(),
        19 => "512 K".to_owned(),
        20 => "1 M".to_owned(),
        24 => "16 M".to_owned(),
        other => format!("2^{other}"),
    }
}
