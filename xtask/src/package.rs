//! `cargo xtask package`: builds the packages for installing without a checkout.
//!
//! All packages contain the same files: [`FILES`], the binary, and generated man pages, completions and licences. They
//! are staged once:
//!
//! ```text
//!  cargo build --release ─► target/package/root/ ─┬─ dpkg-deb ─► phalanx_VERSION_ARCH.deb
//!  packaging/, docs/     ─►                       ├─ rpmbuild ─► phalanx-VERSION-1.ARCH.rpm
//!                                                 └─ as it is ─► container/
//! ```
//! The task then compares each package's file list with the staged one: names, modes, owners and configuration flags.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail};
use clap::CommandFactory as _;
use clap_complete::Shell;
use phalanx::cli::{Cli, completions};

pub(crate) use self::manifest::metadata;

use self::manifest::Manifest;
use super::{cargo, execute, target};

mod deb;
mod licences;
mod manifest;
mod rpm;

/// The files that packages take from the repository, with their installed paths and modes.
const FILES: &[(&str, &str, u32)] = &[
    ("packaging/phalanx.service", "/usr/lib/systemd/system/phalanx.service", 0o644),
    // The configuration file is not world-readable, because it contains the hash seed.
    ("packaging/phalanx.toml", "/etc/phalanx/phalanx.toml", 0o640),
    ("docs/reference/phalanx.toml", "/usr/share/doc/phalanx/phalanx.toml", 0o644),
    ("docs/reference/configuration.md", "/usr/share/doc/phalanx/configuration.md", 0o644),
    ("packaging/monitoring/alerts.yml", "/usr/share/phalanx/alerts.yml", 0o644),
    ("packaging/monitoring/dashboard.json", "/usr/share/phalanx/dashboard.json", 0o644),
    ("LICENSE", "/usr/share/doc/phalanx/copyright", 0o644),
];

/// The cargo arguments for the features that packages have beyond the default ones.
pub(crate) const FEATURES: [&str; 2] = ["--features", "phalanx/kubernetes"];

const PROGRAM: &str = "/usr/bin/phalanx";
const MAN: &str = "/usr/share/man/man1";
/// The path of each shell's completions. Debian's zsh uses a different directory from other distributions.
const COMPLETIONS: &[(Shell, &str)] = &[
    (Shell::Bash, "/usr/share/bash-completion/completions/phalanx"),
    (Shell::Fish, "/usr/share/fish/vendor_completions.d/phalanx.fish"),
    (Shell::Zsh, "/usr/share/zsh/site-functions/_phalanx"),
    (Shell::Zsh, "/usr/share/zsh/vendor-completions/_phalanx"),
];
const LICENCES: &str = "/usr/share/doc/phalanx/licences-of-dependencies.gz";

/// Files below this directory are configuration, which the operator may edit.
const CONFIGURATION: &str = "/etc/";

/// A file in a package.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    path: String,
    /// The file's mode as `ls -l` shows it.
    mode: String,
    /// The file's owner, as `user/group`.
    owner: String,
    /// Whether an upgrade keeps the operator's changes to the file.
    is_configuration: bool,
}

/// Builds the packages. `program` is the binary to package; the default is a new release build.
pub(crate) fn run(root: &Path, program: Option<&Path>) -> Result<()> {
    let program = match program {
        Some(program) => program.to_owned(),
        None => {
            execute(cargo(root, &["build", "--release", "--locked", "--bin", "phalanx"]).args(FEATURES))?;
            target(root).join("release/phalanx")
        }
    };
    let manifest = Manifest::read(root)?;
    let output = target(root).join("package");
    if output.exists() {
        fs::remove_dir_all(&output).with_context(|| format!("cannot empty {}", output.display()))?;
    }
    fs::create_dir_all(&output).with_context(|| format!("cannot create {}", output.display()))?;
    let tree = output.join("root");
    let mut staged = stage(root, &program, &tree)?;
    staged.sort();

    let deb = deb::build(root, &manifest, &output, &staged)?;
    compare(&deb, &deb::entries(&deb)?, &staged)?;
    let rpm = rpm::build(root, &manifest, &output, &staged)?;
    compare(&rpm, &rpm::entries(&rpm)?, &staged)?;
    let container = output.join("container");
    fs::create_dir(&container)?;
    fs::copy(root.join("packaging/Containerfile"), container.join("Containerfile"))?;
    fs::rename(&tree, container.join("root"))?;
    for made in [deb, rpm, container] {
        println!("{}", made.display());
    }
    Ok(())
}

/// Writes all files below `tree` as they will be installed, and returns their list.
fn stage(root: &Path, program: &Path, tree: &Path) -> Result<Vec<Entry>> {
    let mut staged = Vec::new();
    let mut put = |path: &str, bytes: &[u8], mode: u32| -> Result<()> {
        write(tree, path, bytes, mode)?;
        staged.push(Entry::new(path, mode));
        Ok(())
    };
    put(PROGRAM, &strip(program, tree)?, 0o755)?;
    for (source, path, mode) in FILES {
        put(path, &fs::read(root.join(source)).with_context(|| format!("cannot read {source}"))?, *mode)?;
    }
    for (shell, path) in COMPLETIONS {
        put(path, completions(*shell).as_bytes(), 0o644)?;
    }
    for (name, page) in man_pages()? {
        put(&format!("{MAN}/{name}.gz"), &gzip(&page)?, 0o644)?;
    }
    put(LICENCES, &gzip(licences::collect(root)?.as_bytes())?, 0o644)?;
    Ok(staged)
}

impl Entry {
    fn new(path: &str, mode: u32) -> Self {
        let is_configuration = path.starts_with(CONFIGURATION);
        Self {
            path: path.to_owned(),
            mode: format_mode(mode),
            owner: "root/root".to_owned(),
            is_configuration,
        }
    }
}

/// Formats a regular file's mode as `ls -l` does.
fn format_mode(mode: u32) -> String {
    let bits = (0..9).rev().zip("rwxrwxrwx".chars());
    std::iter::once('-')
        .chain(bits.map(|(bit, letter)| if mode >> bit & 1 == 1 { letter } else { '-' }))
        .collect()
}

fn write(tree: &Path, path: &str, bytes: &[u8], mode: u32) -> Result<()> {
    let file = tree.join(path.trim_start_matches('/'));
    let written = || -> std::io::Result<()> {
        let mut directory = tree.to_owned();
        fs::create_dir_all(&directory)?;
        for name in Path::new(path).parent().into_iter().flat_map(Path::components).skip(1) {
            directory.push(name);
            if !directory.exists() {
                fs::create_dir(&directory)?;
            }
            // Set the mode explicitly, so that the umask has no effect.
            fs::set_permissions(&directory, PermissionsExt::from_mode(0o755))?;
        }
        fs::write(&file, bytes)?;
        fs::set_permissions(&file, PermissionsExt::from_mode(mode))
    };
    written().with_context(|| format!("cannot write {}", file.display()))
}

/// Returns the binary without its symbols, which are most of its size. Uses a temporary file next to `tree`.
fn strip(program: &Path, tree: &Path) -> Result<Vec<u8>> {
    let stripped = tree.with_extension("stripped");
    output(Command::new("strip").arg("--strip-all").arg("-o").arg(&stripped).arg(program), "binutils")?;
    let bytes = fs::read(&stripped)?;
    fs::remove_file(&stripped)?;
    Ok(bytes)
}

/// The file names and contents of the man pages: one for the program, and one for each subcommand.
fn man_pages() -> Result<Vec<(String, Vec<u8>)>> {
    let mut command = Cli::command().disable_help_subcommand(true);
    command.build();
    let mut commands = vec![command];
    let mut pages = Vec::new();
    while let Some(command) = commands.pop() {
        commands.extend(command.get_subcommands().cloned());
        let man = clap_mangen::Man::new(command);
        let mut page = Vec::new();
        man.render(&mut page)?;
        pages.push((man.get_filename(), page));
    }
    Ok(pages)
}

fn gzip(bytes: &[u8]) -> Result<Vec<u8>> {
    // Omit the name and timestamp, to keep the packages reproducible.
    let mut child = Command::new("gzip")
        .args(["-9", "--no-name"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .context("cannot start gzip")?;
    let mut input = child.stdin.take().context("cannot open gzip's stdin")?;
    std::thread::scope(|scope| {
        let writer = scope.spawn(move || input.write_all(bytes));
        let packed = child.wait_with_output()?;
        writer.join().map_err(|_| anyhow::anyhow!("the thread that feeds gzip panicked"))??;
        if !packed.status.success() {
            bail!("gzip: {}", packed.status);
        }
        Ok(packed.stdout)
    })
}

/// Runs a command and returns its standard output. `package` is the Debian package that provides the command.
fn output(command: &mut Command, package: &str) -> Result<Vec<u8>> {
    let name = command.get_program().display().to_string();
    let done = command
        .stderr(Stdio::inherit())
        .output()
        .with_context(|| format!("cannot start {name}: install it (Debian: {package})"))?;
    if !done.status.success() {
        bail!("{name}: {}", done.status);
    }
    Ok(done.stdout)
}

fn text(command: &mut Command, package: &str) -> Result<String> {
    Ok(String::from_utf8(output(command, package)?)?)
}

/// Fails unless the package has exactly the files that were staged.
fn compare(package: &Path, found: &[Entry], staged: &[Entry]) -> Result<()> {
    let problems = differences(found, staged);
    for problem in &problems {
        eprintln!("{}: {problem}", package.display());
    }
    if !problems.is_empty() {
        bail!("{} does not have the expected contents", package.display());
    }
    Ok(())
}

fn differences(found: &[Entry], staged: &[Entry]) -> Vec<String> {
    let (found, staged): (BTreeSet<_>, BTreeSet<_>) = (found.iter().collect(), staged.iter().collect());
    let missing = staged.difference(&found).map(|entry| format!("missing {entry:?}"));
    missing.chain(found.difference(&staged).map(|entry| format!("unexpected {entry:?}"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_mode_or_configuration_flag_is_reported() {
        let staged = [Entry::new(PROGRAM, 0o755), Entry::new("/etc/phalanx/phalanx.toml", 0o640)];
        assert_eq!((staged[0].mode.as_str(), staged[1].mode.as_str()), ("-rwxr-xr-x", "-rw-r-----"));
        assert_eq!(differences(&staged, &staged), [""; 0]);
        let mut found = staged.clone();
        found[1].is_configuration = false;
        assert_eq!(differences(&found, &staged).len(), 2);
        assert_eq!(differences(&[], &staged).len(), 2);
        assert_eq!(differences(&[Entry::new(PROGRAM, 0o777), staged[1].clone()], &staged).len(), 2);
    }

    #[test]
    fn every_command_has_a_man_page() {
        let pages = man_pages().expect("pages");
        for (name, words) in [
            ("phalanx.1", "load balancer"),
            ("phalanx-backend-setup.1", "reboot"),
            ("phalanx-run.1", "phalanx.toml"),
            ("phalanx-lab.1", "members"),
            ("phalanx-backend-remove.1", "connections"),
        ] {
            let page = pages.iter().find(|(page, _)| page == name).unwrap_or_else(|| panic!("no {name}"));
            assert!(String::from_utf8_lossy(&page.1).contains(words), "{name}");
        }
    }

    #[test]
    fn unit_uses_installed_binary_and_configuration() {
        let unit = include_str!("../../packaging/phalanx.service");
        let value = |name: &str| unit.lines().filter_map(|line| line.strip_prefix(name)).collect::<Vec<_>>();
        assert_eq!(value("ExecStart="), [format!("{PROGRAM} run")]);
        let configuration =
            FILES.iter().find(|(source, ..)| *source == "packaging/phalanx.toml").expect("it").1;
        assert_eq!(value("ExecReload=")[0], format!("{PROGRAM} check --config {configuration}"));
        // `phalanx run` must read the installed file by default.
        let command = Cli::command();
        let run = command.find_subcommand("run").expect("a command");
        let file = run.get_arguments().find(|argument| argument.get_id() == "config").expect("an argument");
        assert_eq!(file.get_default_values(), [configuration]);
    }
}
