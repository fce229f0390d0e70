//! The command line of `cargo xtask sim`. See `docs/contributing/testing.md`.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use phalanx_sim::aimed_trials::{FULL_TABLE_TRIALS, SOURCE_NAT_TRIALS, TRIALS, Trial};
use phalanx_sim::faults::Fault;
use phalanx_sim::runner::{self, Options};
use phalanx_sim::schedule::ROUND;
use phalanx_sim::settings::Settings;
use phalanx_sim::shrink_schedule::shrink;
use phalanx_sim::site_incidents::Totals;
use phalanx_sim::world::{Crashes, Report};
use phalanx_sim::{consistency_comparison, double_failure, fault_detection, site_incidents};

mod databases_command;

/// Simulate a cluster in virtual time, deterministically for each seed.
#[derive(Debug, Parser)]
#[command(name = "cargo xtask sim", bin_name = "cargo xtask sim")]
struct Cli {
    /// Number of seeds to run.
    #[arg(long, default_value_t = 300)]
    seeds: u64,
    /// First seed.
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Initial number of members (default: derived from the seed).
    #[arg(long)]
    members: Option<usize>,
    /// Print the event log of this seed.
    #[arg(long)]
    trace: Option<u64>,
    /// Also log every packet of this flow.
    #[arg(long, requires = "trace")]
    flow: Option<usize>,
    /// Apply only the changes before this time, in seconds.
    #[arg(long)]
    until: Option<f64>,
    /// Simulate this many days, with sparse traffic and a change about every 15 minutes.
    #[arg(long)]
    days: Option<f64>,
    /// Apply one change after another for this many minutes, like the lab's chaos mode.
    #[arg(long, value_name = "MINUTES", conflicts_with_all = ["days", "incident", "incidents", "shrink", "until"], value_parser = clap::value_parser!(u32).range(1..))]
    chaos: Option<u32>,
    /// Change the service catalog during crashes, partitions, lost and full disks and wrong clocks, without traffic.
    #[arg(long, conflicts_with_all = ["days", "chaos", "incident", "incidents", "mixed"])]
    catalog: bool,
    /// Set overrides, fail backends and break members' paths to them, so that members must decide together.
    #[arg(long, conflicts_with = "catalog")]
    coordination: bool,
    /// Apply single faults while the router ignores pings or the checks of working servers fail, and let gateways die.
    #[arg(long, conflicts_with_all = ["catalog", "coordination"])]
    surroundings: bool,
    /// Run a database with one writer through switchovers, failing checks, reboots of switches and power cuts.
    #[arg(long, conflicts_with_all = ["catalog", "coordination", "surroundings", "fault", "faults", "shrink"])]
    databases: bool,
    /// With --databases, switch this rule off.
    #[arg(long, requires = "databases")]
    plant: Option<phalanx_sim::databases::Planted>,
    /// The forwarding method. With nat, replies pass an arbitrary member, and drained TCP backends are removed. With snat,
    /// backends have sockets for the translated tuples.
    #[arg(long, default_value = "gue", value_parser = ["gue", "nat", "snat"], conflicts_with_all = ["consistency", "losses", "incidents"])]
    method: String,
    /// With snat, give a third of the servers a SYN proxy, and a third a rule that rejects new connections half of the time.
    #[arg(long)]
    firewalls: bool,
    /// Use client affinity: by address in even seeds, and by prefix in odd ones.
    #[arg(long, conflicts_with_all = ["consistency", "losses", "incidents"])]
    affinity: bool,
    /// Use client affinity with this `affinity_timeout`, in seconds.
    #[arg(long, value_name = "SECONDS", conflicts_with_all = ["consistency", "losses", "incidents"])]
    affinity_timeout: Option<u64>,
    /// Balance the TCP services by least connections.
    #[arg(long, conflicts_with_all = ["consistency", "losses", "incidents", "affinity", "affinity_timeout", "sites"])]
    least_connections: bool,
    /// The services' `slow_start`, in seconds.
    #[arg(long, value_name = "SECONDS", conflicts_with_all = ["consistency", "losses", "incidents", "affinity"], value_parser = clap::value_parser!(u64).range(1..))]
    slow_start: Option<u64>,
    /// Add IPv6 and ICMP errors, and in half of the seeds a member with an outdated backend list.
    #[arg(long)]
    mixed: bool,
    /// Reuse most tuples repeatedly, and apply three times as many changes.
    #[arg(long)]
    harsh: bool,
    /// Make the router balance per packet instead of per connection.
    #[arg(long)]
    sprays: bool,
    /// Start the clocks shortly before the 32-bit idle timers and the 30-bit timestamps wrap.
    #[arg(long)]
    wraps: bool,
    /// Make busy clients pause occasionally for nearly the idle timeout.
    #[arg(long)]
    pauses: bool,
    /// Crash a member long after the last change, while it batches the records of new connections.
    #[arg(long)]
    calm: bool,
    /// Disable cache fill (`cache = "off"`).
    #[arg(long)]
    no_cache_fill: bool,
    /// The members' `cluster.replication_interval`, in milliseconds.
    #[arg(long, value_name = "MS")]
    replication_interval: Option<u64>,
    /// The members' `cluster.replicate_after`, in milliseconds.
    #[arg(long, value_name = "MS", default_value_t = 0)]
    replicate_after: u64,
    /// Run each seed twice and report any that are not deterministic.
    #[arg(long)]
    twice: bool,
    /// Print a digest of each seed's event trace. Equal digests from two builds show that a refactoring changed no behaviour.
    #[arg(long)]
    digests: bool,
    /// Disable replication, as a negative control.
    #[arg(long)]
    no_replication: bool,
    /// Plant this fault.
    #[arg(long, value_parser = |name: &str| Fault::named(name).ok_or("unknown fault"))]
    fault: Option<Fault>,
    /// Plant each fault in turn (or the one given with --fault), and report which checkers catch it.
    #[arg(long)]
    faults: bool,
    /// Print the comparison table of docs/contributing/consistency.md.
    #[arg(long)]
    consistency: bool,
    /// Print the table for simultaneous loss of owner and backup in docs/contributing/consistency.md.
    #[arg(long)]
    losses: bool,
    /// Run each site incident on its own, and count all broken connections, including excused ones.
    #[arg(long, requires = "sites")]
    incidents: bool,
    /// Run only this incident, named as in the output of --incidents.
    #[arg(long, requires = "sites", value_parser = |name: &str| site_incidents::Incident::named(name).ok_or("unknown incident"))]
    incident: Option<site_incidents::Incident>,
    /// Run each aimed trial, and count all broken connections, including excused ones.
    #[arg(long, conflicts_with_all = ["days", "chaos", "catalog", "incident", "incidents"])]
    trials: bool,
    /// Run only this trial, named as in the output of --trials.
    #[arg(long, value_parser = |name: &str| Trial::named(name).ok_or("unknown trial"))]
    trial: Option<Trial>,
    /// Backups per flow, 1 or 2.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=2))]
    backups: u8,
    /// Number of sites. With several, flows are owned at their entry site and routes change.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=15))]
    sites: u8,
    /// Shrink the schedule of this failing seed, and print its event log.
    #[arg(long)]
    shrink: Option<u64>,
    /// Number of threads.
    #[arg(long, default_value_t = 2)]
    threads: usize,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    if cli.databases {
        return match cli.trace {
            Some(seed) => databases_command::trace(seed, cli.plant),
            None => databases_command::run_seeds(cli.from..cli.from + cli.seeds, cli.threads, cli.plant),
        };
    }
    if cli.method == "snat" && cli.sites > 1 {
        eprintln!("source NAT does not work with flows that are owned at their entry site");
        return ExitCode::FAILURE;
    }
    let options = Options {
        members: cli.members,
        sites: cli.sites.into(),
        more_backups: usize::from(cli.backups) - 1,
        catalog: cli.catalog,
        coordination: cli.coordination,
        surroundings: cli.surroundings,
        nat: cli.method == "nat",
        snat: cli.method == "snat",
        firewalls: cli.firewalls,
        affinity: cli.affinity,
        balance: phalanx_sim::settings::Balance {
            least_connections: cli.least_connections,
            slow_start: cli.slow_start.map(Duration::from_secs),
            affinity_timeout: cli.affinity_timeout.map(Duration::from_secs),
        },
        mixed: cli.mixed,
        harsh: cli.harsh,
        sprays: cli.sprays,
        wraps: cli.wraps,
        pauses: cli.pauses,
        calm: cli.calm,
        no_cache_fill: cli.no_cache_fill,
        flush_interval: cli.replication_interval.map(Duration::from_millis),
        replicate_after: Duration::from_millis(cli.replicate_after),
        no_replication: cli.no_replication,
        rounds: cli.days.map(|days| (days * 86_400.0 / ROUND.as_secs_f64()).ceil().max(2.0) as u32),
        chaos: cli.chaos.map(|minutes| Duration::from_secs(60) * minutes),
        fault: cli.fault,
        event_log: cli.trace.is_some(),
        watched: cli.flow,
        until: cli.until,
        twice: cli.twice,
        incident: cli.incident,
        trial: cli.trial,
    };
    if let Some(seed) = cli.trace {
        return trace(seed, options);
    }
    if let Some(seed) = cli.shrink {
        return shrink_seed(seed, options);
    }
    if cli.faults {
        return faults(&cli, options);
    }
    if cli.consistency {
        consistency(&cli);
        return ExitCode::SUCCESS;
    }
    if cli.losses {
        print_losses(&cli);
        return ExitCode::SUCCESS;
    }
    if cli.trials || cli.trial.is_some() {
        print_trials(&cli, options);
        return ExitCode::SUCCESS;
    }
    if cli.incidents {
        print_incidents(&cli);
        return ExitCode::SUCCESS;
    }
    let mut by_checker: BTreeMap<&'static str, (u64, u64)> = BTreeMap::new();
    let (mut errors, mut foreign_segments) = ([0, 0], 0);
    let mut outside_partitions = [0, 0];
    let mut writes = phalanx_sim::world::catalog_history::WriteCounts::default();
    let (mut opened, mut broken, mut lost, mut live, mut off, mut packets, mut hand_offs) =
        (0, 0, 0, 0, 0, 0, 0);
    let mut slowest = Duration::ZERO;
    let (mut changes, mut longest_stall) = (0, (Duration::ZERO, 0));
    let mut failed = Vec::new();
    let mut crashes = Crashes::default();
    runner::run_many(cli.from, cli.seeds, cli.threads, options, |report| {
        opened += report.opened;
        broken += report.broken();
        if cli.digests {
            println!("seed {}: trace {:016x}", report.seed, report.trace);
        }
        lost += report.lost();
        crashes += report.crashes;
        live += report.live;
        off += report.off_hash;
        packets += report.packets;
        hand_offs += report.hand_offs;
        foreign_segments += report.foreign_segments;
        let [avoidable, unavoidable] = report.sources.broken_outside_partitions;
        outside_partitions = [outside_partitions[0] + avoidable, outside_partitions[1] + unavoidable];
        errors = [errors[0] + report.errors[0], errors[1] + report.errors[1]];
        slowest = slowest.max(report.converged_in.unwrap_or_default());
        writes += report.catalog_writes;
        changes += report.schedule.len();
        longest_stall = longest_stall.max((report.longest_stall, report.seed));
        let mut seen = std::collections::BTreeSet::new();
        for violation in &report.violations {
            let (seeds, first) = by_checker.entry(violation.checker).or_insert((0, report.seed));
            if seen.insert(violation.checker) {
                *seeds += 1;
                *first = (*first).min(report.seed);
            }
        }
        if let Some(first) = report.violations.first() {
            println!("seed {}: {} at {:.3?}: {}", report.seed, first.checker, first.at, first.what);
            println!("  cargo xtask sim --trace {}{}", report.seed, replay_arguments(&options));
            failed.push(report.seed);
        }
    });
    println!(
        "{} seeds: {} failed; {opened} connections, {broken} broken, {lost} lost with all holders; {off} of {live} live flows off \
         their hashed backend; {packets} packet decisions, {hand_offs} hand-offs; slowest to converge {slowest:.1?}",
        cli.seeds,
        failed.len()
    );
    println!(
        "  {} crashes, {} of them while batching, with the only record of {} connections",
        crashes.all, crashes.while_batching, crashes.unreplicated
    );
    if options.chaos.is_some() {
        println!(
            "  {changes} changes; the longest stall is {:.1?}, in seed {}",
            longest_stall.0, longest_stall.1
        );
    }
    if options.catalog {
        println!(
            "  {} writes to the catalog, {} acknowledged for a surviving disk; {} reports of an overwritten write",
            writes.accepted, writes.acknowledged, writes.overwritten
        );
    }
    if options.snat {
        println!("  {foreign_segments} segments reached another client");
        let [broken, lost] = outside_partitions;
        println!("  outside partitions: {broken} broken, {lost} lost with all holders");
    }
    if options.mixed {
        println!(
            "  {} ICMP errors reached their connection's backend, {} another backend",
            errors[0], errors[1]
        );
    }
    for (checker, (seeds, first)) in &by_checker {
        println!("  {checker:12} in {seeds} seeds, first {first}");
    }
    if failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn trace(seed: u64, options: Options) -> ExitCode {
    let settings = options.settings(seed);
    println!("{settings:#?}");
    for (at, change) in options.schedule(&settings) {
        println!("{:>9.3} {change}", at.as_secs_f64());
    }
    let report = runner::run(seed, options);
    for (at, line) in &report.event_log {
        println!("{:>9.3} {line}", at.as_secs_f64());
    }
    println!("broken: {:?}; converged in {:?}", report.broken_by, report.converged_in);
    for violation in &report.violations {
        println!("{:>9.3} {}: {}", violation.at.as_secs_f64(), violation.checker, violation.what);
    }
    if report.violations.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Returns the command-line arguments that reproduce a run with these options.
fn replay_arguments(options: &Options) -> String {
    let mut words = String::new();
    if let Some(members) = options.members {
        words += &format!(" --members {members}");
    }
    if options.sites > 1 {
        words += &format!(" --sites {}", options.sites);
    }
    if let Some(incident) = options.incident {
        words += &format!(" --incident {incident}");
    }
    if let Some(trial) = options.trial {
        words += &format!(" --trial {}", trial.name);
    }
    if options.more_backups > 0 {
        words += &format!(" --backups {}", 1 + options.more_backups);
    }
    if let Some(rounds) = options.rounds {
        words += &format!(" --days {}", (ROUND * rounds).as_secs_f64() / 86_400.0);
    }
    if let Some(length) = options.chaos {
        words += &format!(" --chaos {}", length.as_secs() / 60);
    }
    if let Some(interval) = options.flush_interval {
        words += &format!(" --replication-interval {}", interval.as_millis());
    }
    if !options.replicate_after.is_zero() {
        words += &format!(" --replicate-after {}", options.replicate_after.as_millis());
    }
    for (time, flag) in
        [(options.balance.slow_start, "slow-start"), (options.balance.affinity_timeout, "affinity-timeout")]
    {
        if let Some(time) = time {
            words += &format!(" --{flag} {}", time.as_secs());
        }
    }
    if options.mixed {
        words += " --mixed";
    }
    for (given, word) in [
        (options.catalog, " --catalog"),
        (options.coordination, " --coordination"),
        (options.surroundings, " --surroundings"),
        (options.nat, " --method nat"),
        (options.snat, " --method snat"),
        (options.firewalls, " --firewalls"),
        (options.affinity, " --affinity"),
        (options.balance.least_connections, " --least-connections"),
        (options.harsh, " --harsh"),
        (options.sprays, " --sprays"),
        (options.wraps, " --wraps"),
        (options.pauses, " --pauses"),
        (options.calm, " --calm"),
        (options.no_cache_fill, " --no-cache-fill"),
    ] {
        if given {
            words += word;
        }
    }
    if options.no_replication {
        words += " --no-replication";
    }
    if let Some(fault) = options.fault {
        words += &format!(" --fault {}", fault.name());
    }
    words
}

fn shrink_seed(seed: u64, options: Options) -> ExitCode {
    let settings = options.settings(seed);
    let report = runner::run(seed, options);
    let Some(first) = report.violations.first() else {
        println!("seed {seed} does not fail");
        return ExitCode::SUCCESS;
    };
    let schedule = shrink(&settings, options.schedule(&settings), first.checker);
    for (at, change) in &schedule {
        println!("{:>9.3} {change}", at.as_secs_f64());
    }
    println!("-- event log:");
    let report = phalanx_sim::world::run_schedule(settings, schedule, true);
    for (at, line) in &report.event_log {
        println!("{:>9.3} {line}", at.as_secs_f64());
    }
    ExitCode::FAILURE
}

fn faults(cli: &Cli, options: Options) -> ExitCode {
    println!(
        "| fault | caught by (checker, and seeds out of {}) | first caught after |\n|---|---|---|",
        cli.seeds
    );
    let mut missed = false;
    let all: &[Fault] = match options {
        Options { catalog: true, .. } => &Fault::CATALOG,
        Options { coordination: true, .. } => &Fault::COORDINATION,
        Options { surroundings: true, .. } => &Fault::SURROUNDINGS,
        Options { nat: true, .. } => &Fault::NAT,
        Options { snat: true, .. } => &Fault::SOURCE_NAT,
        Options { affinity: true, .. } => &[Fault::AffinityIgnored],
        _ => &Fault::ALL,
    };
    let faults = cli.fault.map_or_else(|| all.to_vec(), |fault| vec![fault]);
    let options = Options { fault: None, ..options };
    fault_detection::table(&faults, cli.from, cli.seeds, cli.threads, options, |row| {
        let words: Vec<String> =
            row.caught.iter().map(|(checker, seeds)| format!("*{checker}* {seeds}")).collect();
        let words = if words.is_empty() { "none".to_owned() } else { words.join(", ") };
        let first = match row.first {
            Some((1, took)) => format!("1 seed, {:.1} s", took.as_secs_f64()),
            Some((seeds, took)) => format!("{seeds} seeds, {:.1} s", took.as_secs_f64()),
            None => "never".to_owned(),
        };
        missed |= row.first.is_none();
        println!("| {} | {words} | {first} |", row.fault.name());
    });
    if missed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

fn consistency(cli: &Cli) {
    let table = consistency_comparison::table(cli.from, cli.seeds);
    print!("| change |");
    for (_, name) in consistency_comparison::BALANCERS {
        print!(" {name} |");
    }
    println!("\n|---|---|---|---|");
    for (row, (kind, _)) in consistency_comparison::KINDS.iter().enumerate() {
        print!("| {kind} |");
        for column in 0..consistency_comparison::BALANCERS.len() {
            let cell = table.get(&(row, column)).copied().unwrap_or_default();
            print!(
                " {} of {} ({:.1} %) |",
                cell.broken,
                cell.open,
                100.0 * cell.broken as f64 / cell.open.max(1) as f64
            );
        }
        println!();
    }
}

fn print_losses(cli: &Cli) {
    println!(
        "| configuration | open | owner and backup lost | of which saved | total broken |\n|---|---|---|---|---|"
    );
    for case in double_failure::CASES {
        let loss = double_failure::loss(case, cli.from, cli.seeds);
        let saved = loss.orphans - loss.broken_orphans;
        println!(
            "| {} | {} | {} | {saved} ({:.0} %) | {} |",
            case.0,
            loss.open,
            loss.orphans,
            100.0 * saved as f64 / loss.orphans.max(1) as f64,
            loss.broken
        );
    }
}

fn print_trials(cli: &Cli, options: Options) {
    println!("| trial | broken | longest stall | hand-offs per packet | seeds |\n|---|---|---|---|---|");
    let own: &[Trial] = if options.snat { &SOURCE_NAT_TRIALS } else { &FULL_TABLE_TRIALS };
    let all = TRIALS.into_iter().chain(own.iter().copied());
    for trial in cli.trial.map_or_else(|| all.collect(), |trial| vec![trial]) {
        let mut reports = Vec::new();
        let options = Options { trial: Some(trial), ..options };
        runner::run_many(cli.from, cli.seeds, cli.threads, options, |report| reports.push(report));
        reports.sort_by_key(|report| report.seed);

        let sum = |count: fn(&Report) -> u64| reports.iter().map(count).sum::<u64>();
        let (broken, opened) =
            (sum(|report| report.broken_since(Duration::ZERO)), sum(|report| report.opened));
        let hand_offs =
            sum(|report| report.hand_offs) as f64 / sum(|report| report.packets - report.hand_offs) as f64;
        let stall = reports.iter().map(|report| report.longest_stall).max().unwrap_or_default();
        let seeds: Vec<u64> =
            reports.iter().filter(|report| !report.broken_at.is_empty()).map(|report| report.seed).collect();
        println!("| {} | {broken} of {opened} | {stall:.1?} | {hand_offs:.2} | {seeds:?} |", trial.name);
        if options.snat {
            println!(
                "| | {} refused, {} late, {} hanging; {} of {} closed ones linger | | | |",
                sum(|report| report.sources.refused),
                sum(|report| report.sources.late),
                sum(|report| report.sources.hanging),
                sum(|report| report.sources.lingering),
                sum(|report| report.sources.closed)
            );
            println!(
                "| | {} of {} colliding segments passed; {} own replies dropped, {} silenced | | | |",
                sum(|report| report.foreign_segments),
                sum(|report| report.sources.collisions),
                sum(|report| report.sources.dropped_replies),
                sum(|report| report.sources.silenced)
            );
        }
    }
}

fn print_incidents(cli: &Cli) {
    let settings =
        || (cli.from..cli.from + cli.seeds).map(|seed| site_incidents::settings(seed, cli.sites.into()));
    let print = |name: &str, run: &dyn Fn(Settings) -> Report| {
        let Totals { opened, broken, longest_stall, neighbours_suspected, undecided } =
            site_incidents::totals(cli.sites.into(), settings().map(run));
        println!(
            "| {name} | {broken} of {opened} | {longest_stall:.1?} | {neighbours_suspected} | {undecided} |"
        );
    };
    println!("| incident | broken | longest stall | neighbours suspected | packets dropped as not_joined |");
    println!("|---|---|---|---|---|");
    for incident in site_incidents::Incident::all() {
        print(&incident.to_string(), &|settings| incident.run(settings));
    }
    for (near, backends) in [(true, "backends with a site"), (false, "backends without")] {
        print(&format!("every SYN is retransmitted through another site, {backends}"), &|settings| {
            site_incidents::detour(settings, near)
        });
    }
}
