//! Measures a download and `pgbench` on three machines that run both the load balancer and the server, beside HAProxy.

use std::time::Duration;

use anyhow::{Context as _, Result};
use phalanx_bench::streams::{Balancer, Direction, Placement, Servers, Testbed};

use crate::table::{self, median};
use crate::{Candidate, Options};

const PLACEMENTS: [(&str, Placement); 2] =
    [("with the VIP", Placement::OnMember(1)), ("without the VIP", Placement::OnMember(2))];

/// Measures the candidates of one forwarder.
pub(crate) fn run(options: &Options, candidates: &[Candidate]) -> Result<()> {
    let time = Duration::from_secs(options.seconds.unwrap_or(2).into());
    let forwarder = candidates[0].forwarder;
    let mut balancers = vec![("HAProxy".to_owned(), &candidates[0].program, Balancer::Haproxy)];
    for Candidate { name, program, .. } in candidates {
        balancers.push((format!("{name}, snat"), program, Balancer::Phalanx { method: "snat", logs: false }));
    }
    let mut rows = Vec::new();
    for (machine, placement) in PLACEMENTS {
        let mut testbeds = Vec::new();
        for (name, program, balancer) in &balancers {
            let testbed = Testbed::start(forwarder, program, *balancer, Servers::Streams, placement);
            testbeds.push(testbed.context(name.clone())?);
        }
        let mut rounds = Vec::new();
        for _ in 0..options.rounds {
            rounds.push(testbeds.iter().map(|testbed| turn(testbed, time)).collect::<Result<Vec<_>>>()?);
        }
        for (at, (name, ..)) in balancers.iter().enumerate() {
            let mut row = vec![machine.to_owned(), name.clone()];
            for (figure, digits) in [(0, 1), (1, 0)] {
                let rate = median(rounds.iter().map(|round| round[at][figure]));
                let ratio = median(rounds.iter().map(|round| round[at][figure] / round[0][figure]));
                row.extend([format!("{rate:.digits$}"), format!("{ratio:.2}")]);
            }
            rows.push(row);
        }
    }
    let head = ["server's machine", "", "download, Gbit/s", "÷ HAProxy", "pgbench, 1 client", "÷ HAProxy"];
    let title =
        format!("streams: the server on one of three members, in the network for {}", forwarder.as_str());
    table::print(&title, &head, &rows);
    Ok(())
}

/// Returns the gigabits per second of a download, and the transactions per second of one client.
fn turn(testbed: &Testbed, time: Duration) -> Result<[f64; 2]> {
    let (bits_per_second, _) = testbed.transfer(Direction::Download, time)?;
    Ok([bits_per_second / 1e9, testbed.pgbench(1, time)?])
}
