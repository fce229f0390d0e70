//! The image's base layer: a C library for the program, and shells and utilities for script checks.
//!
//! It is unpacked from the packages that the host's apt sources offer. Nothing in them is run, so it needs neither root
//! nor an emulator.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use super::Release;
use super::architecture::Architecture;
use super::contents::{self, File};
use super::tools::{file_names, output, text};

/// apt adds their dependencies.
const PACKAGES: [&str; 6] = ["base-files", "bash", "busybox", "libc6", "libgcc-s1", "mawk"];

/// The commands that BusyBox provides. `ip` is left out, because `phalanx backend-setup` would take it for iproute2's.
const APPLETS: &str = "[ awk base64 basename cat chmod cmp cp cut date dd diff dirname echo env expr false find grep gzip \
    head hostname id kill ln ls md5sum mkdir mktemp mv nc nslookup od ping ping6 printf ps readlink rm sed seq sh \
    sha256sum sleep sort stat tail tar tee test timeout touch tr true uname uniq wc wget xargs";

/// Directories that nothing in the image reads. The packages' copyright files stay.
const UNUSED: [&str; 6] = [
    "*/gconv",
    "./usr/share/info",
    "./usr/share/lintian",
    "./usr/share/locale",
    "./usr/share/man",
    "*/changelog*",
];

pub(super) struct Base {
    pub(super) tree: PathBuf,
    /// The distribution's `ID` in os-release(5).
    pub(super) distribution: String,
    /// Its `VERSION_ID`, which rolling releases lack.
    pub(super) distribution_version: Option<String>,
    pub(super) packages: Vec<Package>,
}

pub(super) struct Package {
    pub(super) name: String,
    pub(super) version: String,
    /// The name of the source package, by which security advisories refer to it.
    pub(super) source: String,
}

/// Downloads and unpacks the packages.
pub(super) fn assemble(release: &Release, architecture: Architecture) -> Result<Base> {
    println!("Downloading the image's base for {architecture}");
    let work = release.scratch()?;
    let (apt, tree) = (work.join("apt"), work.join("root"));
    let mut download = Command::new(release.root.join("packaging/private-apt"));
    download.arg(architecture.to_string()).arg(&apt);
    download.args(["apt-get", "install", "-qq", "--download-only", "--no-install-recommends"]);
    output(download.args(PACKAGES), "apt").with_context(|| {
        format!("cannot download packages for {architecture} from this host's apt sources")
    })?;

    // /usr is merged, as on an installed system.
    for name in ["bin", "lib", "lib64", "sbin"] {
        let directory = Path::new("usr").join(name);
        contents::create_directory(&tree, &directory)?;
        symlink(directory, tree.join(name))?;
    }
    let archives = apt.join("cache/archives");
    let files = file_names(&archives)?.into_iter().map(|name| archives.join(name));
    let debs = files.filter(|path| path.extension().is_some_and(|extension| extension == "deb"));
    let packages = debs.map(|deb| unpack(&deb, &tree)).collect::<Result<_>>()?;
    for applet in APPLETS.split_whitespace() {
        symlink("busybox", tree.join("usr/bin").join(applet))
            .with_context(|| format!("cannot link {applet} to busybox"))?;
    }
    let accounts = [
        File::new("/etc/passwd", "root:x:0:0:root:/root:/bin/sh\n", 0o644),
        File::new("/etc/group", "root:x:0:\n", 0o644),
    ];
    contents::write(&tree, &accounts)?;

    let os_release =
        fs::read_to_string(tree.join("usr/lib/os-release")).context("the base has no os-release")?;
    let value = |name| field(&os_release, name).map(|value| value.trim_matches('"').to_owned());
    let distribution = value("ID=").context("the base's os-release has no ID")?;
    Ok(Base { tree, distribution, distribution_version: value("VERSION_ID="), packages })
}

fn unpack(deb: &Path, tree: &Path) -> Result<Package> {
    let data = deb.with_extension("tar");
    fs::write(&data, output(Command::new("dpkg-deb").arg("--fsys-tarfile").arg(deb), "dpkg")?)?;
    let mut tar = Command::new("tar");
    tar.args(["--extract", "--keep-directory-symlink", "--same-permissions", "--no-same-owner"]);
    tar.args(UNUSED.map(|pattern| format!("--exclude={pattern}")));
    output(tar.arg("--file").arg(&data).arg("--directory").arg(tree), "tar")?;

    let control = text(Command::new("dpkg-deb").arg("--field").arg(deb), "dpkg")?;
    let name = field(&control, "Package: ").context("a package has no name")?;
    let version = field(&control, "Version: ").context("a package has no version")?;
    let source = field(&control, "Source: ").and_then(|source| source.split(' ').next()).unwrap_or(name);
    // Vulnerability scanners look here for the packages of an image without dpkg.
    contents::write(tree, &[File::new(&format!("/var/lib/dpkg/status.d/{name}"), control.as_str(), 0o644)])?;
    Ok(Package { name: name.to_owned(), version: version.to_owned(), source: source.to_owned() })
}

/// The rest of the first line that starts with `prefix`.
fn field<'a>(text: &'a str, prefix: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(prefix))
}
