//! Development tasks that cargo does not cover: repository checks, benchmarks, simulations and packaging.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context as _, Result, bail};
use clap::{Parser, Subcommand, ValueEnum};

mod book;
mod ebpf;
mod membership;
mod readme_chart;
mod reference;
mod release;
mod sim;
mod tidy;
mod upgrade;
mod web_ui;

/// Development tasks for Phalanx.
#[derive(Debug, Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
struct Cli {
    #[command(subcommand)]
    task: Task,
}

#[derive(Debug, Subcommand)]
enum Task {
    /// Check the repository: crate layering, links, claims, ignored tests and feature combinations.
    Tidy {
        /// Skip the feature combinations, which need compiling.
        #[arg(long)]
        no_features: bool,
    },
    /// Check that every combination of features compiles.
    Features,
    /// Write the pages of docs/reference from the program.
    Reference {
        /// Write nothing, and fail if a page is out of date.
        #[arg(long)]
        check: bool,
    },
    /// Build the manual as a site in target/book, and check its links. Needs mdbook.
    Book,
    /// Measure failure detection time and false positives in virtual time, and compare them with the targets.
    Membership {
        /// Also simulate 100 members for an hour, and the WAN profile. Takes about 40 minutes.
        #[arg(long)]
        long: bool,
    },
    /// Simulate a whole site in virtual time from random seeds, and check its invariants. See
    /// `cargo xtask sim -- --help`.
    Sim {
        /// Arguments for the simulator: --seeds, --from, --members, --trace, ...
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Build, check or disassemble the BPF objects.
    Ebpf {
        /// The operation.
        #[command(subcommand)]
        task: ebpf::Task,
    },
    /// Upgrade clusters from the previous release and back, under traffic and with each forwarder. Needs root and
    /// cargo-nextest.
    Upgrade(upgrade::Options),
    /// Write a release into one folder: tarballs, packages, an image, man pages, completions, bills of materials and
    /// checksums, for x86-64 and arm64. Needs Debian; see docs/contributing/releasing.md.
    Release(release::Options),
    /// Build only this host's .deb and .rpm, and a container context, in target/package.
    Package {
        /// Package this binary instead of building one.
        #[arg(long, value_name = "FILE")]
        program: Option<PathBuf>,
    },
    /// Type-check and test the members' web page. Needs node and tsc (Debian: node-typescript).
    Page {
        /// Also test the page in Chromium against a lab cluster. Needs root, and takes two minutes or more.
        #[arg(long, value_name = "WHAT", num_args = 0..=1, default_missing_value = "all")]
        browser: Option<web_ui::Browser>,
        /// Save screenshots in this directory.
        #[arg(long, requires = "browser", value_name = "DIR")]
        pictures: Option<PathBuf>,
    },
    /// Run a benchmark.
    Bench {
        /// The benchmark to run.
        #[arg(value_enum)]
        which: Bench,
        /// Arguments for the benchmark.
        #[arg(trailing_var_arg = true)]
        arguments: Vec<String>,
    },
    /// Draw docs/images/lab.svg from two reports of `phalanx lab --json`. Without files, run the lab twice first.
    Picture {
        /// The report of a run with replication.
        #[arg(long, requires = "twin")]
        run: Option<PathBuf>,
        /// The report of the negative control: the same run with --no-replication.
        #[arg(long, requires = "run")]
        twin: Option<PathBuf>,
    },
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Bench {
    /// CPU time of a cluster's packet path and daemons beside nftables DNAT, its capacity, and its recovery from
    /// overload. Needs root and nft. See `cargo xtask bench cluster -- --help`.
    Cluster,
    /// Per-packet cost of the XDP program, compared with a reflector and a minimal program. Needs root. Add `-- --json`
    /// for JSON.
    Xdp,
    /// CPU time and memory of a daemon's health checks, beside HAProxy's. Needs root and HAProxy. See `-- --help`.
    Checks,
    /// CPU time of a daemon with many services for its start, a drain and a reload, and how long its control task
    /// stalls. Needs root. See `cargo xtask bench services -- --help`.
    Services,
    /// Time until a change in Kubernetes is in force, and a member's memory, with 500 Services. Needs root and the
    /// programs that `.ci/release kubernetes` installs.
    Kubernetes,
    /// Stalls of keepalived with HAProxy under the faults of the README's pair. Needs root, nft and both programs.
    Proxies,
    /// The share of SYNs that find no free source at the capacity of source NAT, with one and with ten backends.
    Sources,
    /// What each `owner_site` costs a client whose VIP and backend are at its own site. Needs root.
    Wan,
}

fn main() -> ExitCode {
    match run(&Cli::parse().task) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("xtask: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(task: &Task) -> Result<()> {
    let root = root()?;
    match task {
        Task::Tidy { no_features } => {
            tidy::run(&root)?;
            if *no_features { Ok(()) } else { features(&root) }
        }
        Task::Features => features(&root),
        Task::Reference { check } => reference::run(&root, *check),
        Task::Book => book::run(&root),
        Task::Ebpf { task } => ebpf::run(*task, &root),
        Task::Package { program } => release::package(&root, program.as_deref()),
        Task::Release(options) => release::run(&root, options),
        Task::Membership { long } => membership::run(&root, *long),
        Task::Sim { arguments } => sim::run(&root, arguments),
        Task::Upgrade(options) => upgrade::run(&root, options),
        Task::Page { browser, pictures } => web_ui::run(&root, *browser, pictures.as_deref()),
        Task::Bench { which, arguments } => bench(&root, *which, arguments),
        Task::Picture { run, twin } => readme_chart::run(&root, run.as_deref().zip(twin.as_deref())),
    }
}

/// The workspace's root directory, which is the parent of this package's.
fn root() -> Result<PathBuf> {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    Ok(package.parent().context("xtask is not in a workspace")?.to_owned())
}

/// Cargo's target directory.
fn target(root: &Path) -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root.join("target"), PathBuf::from)
}

/// A cargo command with these arguments that runs in the workspace.
fn cargo(root: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.current_dir(root).args(arguments);
    command
}

/// Prints a command and runs it. Fails if the command fails.
fn execute(command: &mut Command) -> Result<()> {
    let words: Vec<_> = std::iter::once(command.get_program())
        .map(|program| Path::new(program).file_name().unwrap_or(program))
        .chain(command.get_args())
        .map(|word| word.to_string_lossy().into_owned())
        .collect();
    let line = words.join(" ");
    println!("$ {line}");
    let status = command.status().with_context(|| format!("cannot start {line}"))?;
    if !status.success() {
        bail!("{line}: {status}");
    }
    Ok(())
}

/// Checks that every supported combination of features compiles.
fn features(root: &Path) -> Result<()> {
    const COMBINATIONS: &[&[&str]] = &[
        &["-p", "phalanx-flow", "--no-default-features"],
        &["-p", "phalanx-flow", "--no-default-features", "--features", "alloc"],
        &["-p", "phalanx", "--no-default-features"],
        &["-p", "phalanx", "--no-default-features", "--features", "rawsock"],
        &["-p", "phalanx", "--no-default-features", "--features", "rawsock,lab"],
        &["-p", "phalanx", "--no-default-features", "--features", "rawsock,kubernetes"],
        &["-p", "phalanx", "--all-features"],
    ];
    for combination in COMBINATIONS {
        execute(cargo(root, &["check", "--quiet"]).args(*combination))?;
    }
    println!("features: {} combinations compile", COMBINATIONS.len());
    Ok(())
}

fn bench(root: &Path, which: Bench, arguments: &[String]) -> Result<()> {
    let example = match which {
        Bench::Cluster => "cluster",
        Bench::Xdp => "xdp",
        Bench::Checks => "checks",
        Bench::Services => "services",
        Bench::Kubernetes => "kubernetes_scale",
        Bench::Proxies => "proxies",
        Bench::Sources => "sources",
        Bench::Wan => "wan",
    };
    let starts_daemons = !matches!(which, Bench::Proxies | Bench::Sources | Bench::Xdp);
    if starts_daemons && !arguments.iter().any(|argument| argument.starts_with("--program")) {
        let features = if matches!(which, Bench::Kubernetes) { &release::FEATURES[..] } else { &[] };
        execute(cargo(root, &["build", "--release", "-p", "phalanx", "--bin", "phalanx"]).args(features))?;
    }
    if matches!(which, Bench::Kubernetes) {
        execute(&mut cargo(
            root,
            &["build", "--release", "-p", "phalanx-integration", "--bin", "kubernetes-pod"],
        ))?;
    }
    let program = target(root).join("release/phalanx");
    let mut run = cargo(root, &["run", "--release", "-p", "phalanx-bench", "--example", example, "--"]);
    execute(run.args(arguments).env("PHALANX_PROGRAM", program))
}
