//! `cargo xtask ebpf`: builds, checks and disassembles the BPF objects.
//!
//! The objects are committed, so a normal build needs only stable cargo. This task needs a separate toolchain: a
//! compiler with the BPF target's core library (Debian: `rustc-web`, `libstd-rust-web-dev-bpf`), `bpf-linker` 0.13
//! (feature `llvm-22`) and `llvm-objcopy` 22.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail};
use clap::Subcommand;
use phalanx_forwarder_xdp::object::{bench_source_digest, source_digest};

/// The little-endian BPF target.
const TARGET: &str = "bpfel-unknown-none";
/// The directory of the crate that contains the objects.
const CRATE: &str = "crates/forwarder-xdp";

/// A BPF object: its name, its workspace below [`CRATE`], and the function that hashes its sources.
struct Object {
    name: &'static str,
    workspace: &'static str,
    digest: fn(&Path) -> std::io::Result<String>,
}

/// The XDP program, and the reference programs of its benchmark.
const OBJECTS: [Object; 2] = [
    Object { name: "phalanx-xdp", workspace: "ebpf", digest: source_digest },
    Object { name: "phalanx-xdp-bench", workspace: "bench", digest: bench_source_digest },
];

/// An operation on the BPF objects.
#[derive(Clone, Copy, Debug, Subcommand)]
pub(crate) enum Task {
    /// Build the objects and replace the committed ones.
    Build,
    /// Build the objects and check that the committed ones are identical.
    Check,
    /// Disassemble the committed objects.
    Disasm,
}

/// Runs the task for every object.
pub(crate) fn run(task: Task, root: &Path) -> Result<()> {
    for object in &OBJECTS {
        run_one(task, root, object)?;
    }
    Ok(())
}

fn run_one(task: Task, root: &Path, object: &Object) -> Result<()> {
    let committed = root.join(CRATE).join(object.name).with_extension("o");
    let sources = committed.with_extension("sources");
    match task {
        Task::Build => {
            fs::write(&committed, build(root, object)?)?;
            fs::write(&sources, (object.digest)(root)?)?;
            println!("wrote {} bytes to {}", fs::metadata(&committed)?.len(), committed.display());
        }
        Task::Check => {
            if fs::read_to_string(&sources)? != (object.digest)(root)? {
                bail!(
                    "the sources of {} have changed since it was built: run cargo xtask ebpf build",
                    object.name
                );
            }
            if fs::read(&committed)? != build(root, object)? {
                bail!(
                    "{} differs from a fresh build of its sources: check the toolchain version, or run cargo xtask ebpf build",
                    object.name
                );
            }
            println!("{} matches its sources", object.name);
        }
        Task::Disasm => {
            let tool = tool("PHALANX_OBJDUMP", "/usr/lib/llvm-22/bin/llvm-objdump", "llvm-objdump");
            let status = Command::new(tool).arg("-d").arg("--no-show-raw-insn").arg(&committed).status()?;
            if !status.success() {
                bail!("llvm-objdump failed with {status}");
            }
        }
    }
    Ok(())
}

/// Finds a tool: by the environment variable, then at its Debian path, then in `PATH`.
fn tool(variable: &str, usual: &str, name: &str) -> PathBuf {
    match std::env::var_os(variable) {
        Some(path) => path.into(),
        None if Path::new(usual).exists() => usual.into(),
        None => name.into(),
    }
}

fn build(root: &Path, object: &Object) -> Result<Vec<u8>> {
    let directory = root.join("target/ebpf");
    let workspace = root.join(CRATE).join(object.workspace);
    let cargo_home = std::env::var_os("CARGO_HOME")
        .map(PathBuf::from)
        .or_else(|| std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".cargo")));
    // Remap paths, so that the object does not depend on the build machine. These flags override those of
    // .cargo/config.toml.
    let registries = registries(cargo_home.as_deref().unwrap_or(Path::new("/")))?;
    let mut flags = vec![
        "-Ctarget-cpu=v3".to_owned(),
        "-Cdebuginfo=2".to_owned(),
        "-Clink-arg=--btf".to_owned(),
        // Without this, memset and memcpy become calls to a function that works byte by byte.
        "-Clink-arg=--disable-expand-memcpy-in-order".to_owned(),
        "-Clinker=bpf-linker".to_owned(),
        format!("--remap-path-prefix={}=.", root.display()),
    ];
    flags.extend(registries.iter().map(|path| format!("--remap-path-prefix={}=registry", path.display())));
    let status = Command::new("cargo")
        .args(["build", "--release", "--locked", "--target", TARGET])
        .current_dir(&workspace)
        .env("RUSTC", tool("PHALANX_BPF_RUSTC", "/usr/bin/rustc", "rustc"))
        .env("RUSTC_WRAPPER", root.join("xtask/bpf-rustc"))
        .env("RUSTC_BOOTSTRAP", "1")
        .env("CARGO_RESOLVER_INCOMPATIBLE_RUST_VERSIONS", "fallback")
        .env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f"))
        .env("CARGO_TARGET_DIR", &directory)
        .env_remove("CARGO_BUILD_BUILD_DIR")
        .env_remove("RUSTUP_TOOLCHAIN")
        .status()
        .context("cannot run cargo")?;
    if !status.success() {
        bail!(
            "cannot build the BPF object ({status}); the toolchain is described in docs/contributing/design/xdp.md"
        );
    }
    let built = directory.join(TARGET).join("release").join(object.name);
    let stripped = directory.join(object.name).with_extension("o");
    // The kernel does not use DWARF, and line information would make up half of the rest.
    let status = Command::new(tool("PHALANX_OBJCOPY", "/usr/lib/llvm-22/bin/llvm-objcopy", "llvm-objcopy"))
        .args(["--strip-debug", "--remove-section=.BTF.ext", "--remove-section=.rel.BTF.ext"])
        .args([&built, &stripped])
        .status()
        .context("cannot run llvm-objcopy")?;
    if !status.success() {
        bail!("llvm-objcopy failed with {status}");
    }
    Ok(fs::read(stripped)?)
}

/// The directories where cargo unpacks crates, one per registry. Their names vary between machines.
fn registries(cargo_home: &Path) -> Result<Vec<PathBuf>> {
    let sources = cargo_home.join("registry/src");
    let entries = fs::read_dir(&sources).with_context(|| format!("cannot read {}", sources.display()))?;
    let mut directories = entries.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    if directories.is_empty() {
        bail!("cargo has not unpacked any crates yet: run cargo fetch");
    }
    directories.sort();
    Ok(directories)
}
