//! Finds, reads and decodes input files.

use std::fs::File;
use std::io::{self, Read};
use std::net::{IpAddr, ToSocketAddrs as _};
use std::path::{Path, PathBuf};

use crate::lookup;
use crate::notes::{ImportError, Location};

/// The size of the largest input, in bytes. It is the limit of a configuration file.
pub const MAX_BYTES: usize = 16_000_000;

/// The most files in one import. A site with one file per virtual server has far fewer.
pub(crate) const MAX_FILES: usize = 20_000;

/// The files and the host names that the input refers to.
pub trait Files {
    /// Returns the regular files that match a shell pattern, in alphabetical order.
    fn find(&self, pattern: &str) -> Vec<PathBuf>;
    /// Reads a file.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;
    /// Reads a file that the input names, and not the operator. A FIFO or a terminal is an error, because it may never end.
    fn read_regular(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.read(path)
    }
    /// Returns a path that is the same for all names of a file.
    fn canonical(&self, path: &Path) -> PathBuf {
        path.to_owned()
    }
    /// Returns the addresses of a host name.
    fn resolve(&self, _name: &str) -> io::Result<Vec<IpAddr>> {
        Err(io::ErrorKind::NotFound.into())
    }
    /// Returns the addresses of each host name.
    fn resolve_all(&self, names: Vec<String>) -> Vec<io::Result<Vec<IpAddr>>> {
        names.iter().map(|name| self.resolve(name)).collect()
    }
}

/// The host's file system and resolver.
#[derive(Clone, Copy, Debug)]
pub struct Disk;

impl Files for Disk {
    fn find(&self, pattern: &str) -> Vec<PathBuf> {
        // To glob(3), which keepalived uses, `**` is the same as `*`.
        let mut pattern = pattern.to_owned();
        while pattern.contains("**") {
            pattern = pattern.replace("**", "*");
        }
        let paths = glob::glob(&pattern).into_iter().flatten().flatten();
        // Wildcards do not match hidden files. The crate's option for this panics on names that are not UTF-8.
        let is_hidden = |path: &Path| path.file_name().is_some_and(|name| name.as_encoded_bytes()[0] == b'.');
        let wants_hidden = is_hidden(Path::new(&pattern));
        paths
            .filter(|path| path.is_file() && (wants_hidden || !is_hidden(path)))
            .take(MAX_FILES + 1)
            .collect()
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        read_limited(File::open(path)?)
    }

    fn read_regular(&self, path: &Path) -> io::Result<Vec<u8>> {
        // HAProxy's files name /dev/null for a list that is filled at run time.
        if !path.metadata()?.is_file() && path != Path::new("/dev/null") {
            return Err(io::Error::other("it is not a regular file"));
        }
        self.read(path)
    }

    fn canonical(&self, path: &Path) -> PathBuf {
        path.canonicalize().unwrap_or_else(|_| path.to_owned())
    }

    fn resolve(&self, name: &str) -> io::Result<Vec<IpAddr>> {
        Ok((name, 0).to_socket_addrs()?.map(|socket| socket.ip()).collect())
    }

    fn resolve_all(&self, names: Vec<String>) -> Vec<io::Result<Vec<IpAddr>>> {
        lookup::all(names, |name| Self.resolve(name), lookup::PATIENCE)
    }
}

/// An empty file system, for input that must not cause any file to be read.
#[derive(Clone, Copy, Debug)]
pub struct NoFiles;

impl Files for NoFiles {
    fn find(&self, _: &str) -> Vec<PathBuf> {
        Vec::new()
    }

    fn read(&self, _: &Path) -> io::Result<Vec<u8>> {
        Err(io::ErrorKind::NotFound.into())
    }
}

/// Reads to the end, or just far enough for an import to refuse the input as too large.
pub fn read_limited(reader: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    reader.take(MAX_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Returns the files that HAProxy reads of a directory: those that end in `.cfg` and are not hidden, by name.
pub fn configuration_files(directory: &Path) -> Vec<PathBuf> {
    Disk.find(&format!("{}/*.cfg", glob::Pattern::escape(&directory.to_string_lossy())))
}

/// Returns a file's text, with LF line endings and without colour codes. Bytes that are not UTF-8, as in the comments of old files, become U+FFFD.
pub(crate) fn decode(bytes: &[u8], file: &Location) -> Result<String, ImportError> {
    if bytes.len() > MAX_BYTES {
        let size = MAX_BYTES / 1_000_000;
        return Err(file.refuse(format!("the file is larger than {size} MB: check that the path is correct")));
    }
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        String::from_utf16_lossy(&bytes.as_chunks().0.iter().copied().map(unit).collect::<Vec<_>>())
    };
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => String::from_utf8_lossy(rest).into_owned(),
    };
    let text = without_colours(&text.replace('\r', if text.contains('\n') { "" } else { "\n" }));
    match text.lines().position(|line| line.contains('\0')) {
        Some(index) => Err(file.at_line(index + 1).refuse("found a NUL byte: this is not a text file")),
        None => Ok(text),
    }
}

/// Removes the control sequences SGR and EL (ECMA-48), which `grep`, `bat` or `git` leave in a redirected output.
fn without_colours(text: &str) -> String {
    const INTRODUCER: &str = "\x1b[";
    let mut parts = text.split(INTRODUCER);
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let after_parameters =
            part.trim_start_matches(|next: char| next.is_ascii_digit() || next == ';' || next == ':');
        match after_parameters.strip_prefix(['m', 'K']) {
            Some(rest) => plain += rest,
            None => plain.extend([INTRODUCER, part]),
        }
    }
    plain
}
