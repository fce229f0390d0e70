//! The architectures of a release, and their names.

use std::io::Read as _;
use std::path::Path;
use std::{fmt, fs};

use anyhow::{Context as _, Result, bail};

/// Displays as the name that Debian and OCI use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Architecture {
    #[value(alias = "x86_64", alias = "x86-64")]
    Amd64,
    #[value(alias = "aarch64")]
    Arm64,
}

impl Architecture {
    pub(super) fn host() -> Result<Self> {
        match std::env::consts::ARCH {
            "x86_64" => Ok(Self::Amd64),
            "aarch64" => Ok(Self::Arm64),
            other => bail!("there are no packages for {other}"),
        }
    }

    pub(super) fn is_host(self) -> bool {
        self.machine() == std::env::consts::ARCH
    }

    /// Reads the architecture from a program's ELF header.
    pub(super) fn of_program(path: &Path) -> Result<Self> {
        let mut header = Vec::new();
        fs::File::open(path)
            .and_then(|file| file.take(20).read_to_end(&mut header))
            .with_context(|| format!("cannot read {}", path.display()))?;
        // 64 bits, little-endian, and `e_machine` at offset 18: see elf(5).
        match (header.starts_with(b"\x7fELF\x02\x01"), header.get(18..)) {
            (true, Some([62, 0])) => Ok(Self::Amd64),
            (true, Some([183, 0])) => Ok(Self::Arm64),
            _ => bail!("{} is not a program for x86-64 or arm64", path.display()),
        }
    }

    /// The name that the kernel, RPM and compilers use.
    pub(super) fn machine(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64",
            Self::Arm64 => "aarch64",
        }
    }

    pub(super) fn rust_target(self) -> String {
        format!("{}-unknown-linux-gnu", self.machine())
    }

    /// The command that runs `gcc` or one of the binutils for this architecture, and the Debian package that provides it.
    pub(super) fn tool(self, name: &str) -> (String, String) {
        let package = if name == "gcc" { "gcc" } else { "binutils" };
        if self.is_host() {
            return (name.to_owned(), package.to_owned());
        }
        let prefix = format!("{}-linux-gnu", self.machine());
        (format!("{prefix}-{name}"), format!("{package}-{}", prefix.replace('_', "-")))
    }
}

impl fmt::Display for Architecture {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn architecture_is_read_from_the_program() {
        let own = std::env::current_exe().expect("a path");
        assert!(Architecture::of_program(&own).expect("a program").is_host());
        let manifest = Path::new(env!("CARGO_MANIFEST_DIR")).join("Cargo.toml");
        assert!(Architecture::of_program(&manifest).is_err());
    }
}
