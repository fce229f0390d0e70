//! The Unix socket that accepts actions. Its file permissions are the access control.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, FileTypeExt as _, MetadataExt as _, PermissionsExt as _};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use socket2::{Domain, SockAddr, Socket, Type};

/// The interval at which the socket's file is looked for. A clean-up of `/run` may delete it.
pub(crate) const CHECK_EVERY: Duration = Duration::from_secs(2);

/// Only the daemon's user and group have access, because any client can make the member leave.
const MODE: u32 = 0o660;

/// The mode of a missing directory, as systemd gives it to `RuntimeDirectory`.
const DIRECTORY_MODE: u32 = 0o755;

/// The `listen(2)` backlog.
const BACKLOG: i32 = 64;

/// The file of a listening socket. It is removed on drop, unless another file has replaced it.
#[derive(Debug)]
pub(crate) struct SocketFile {
    path: PathBuf,
    /// The device and inode numbers of the socket file.
    inode: (u64, u64),
}

/// Listens on `path`, and creates its directory if necessary. Replaces a socket left by a dead daemon, but never a live socket or another kind of file.
pub(crate) fn listen(path: &Path) -> anyhow::Result<(UnixListener, SocketFile)> {
    let address = SockAddr::unix(path)?;
    remove_stale_socket(path, &address)?;
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    if let Some(directory) = path.parent() {
        let created = fs::DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(directory);
        created.with_context(|| format!("cannot create the directory {}", directory.display()))?;
    }
    socket.bind(&address).context("cannot create the socket")?;
    let found = fs::symlink_metadata(path)?;
    let file = SocketFile { path: path.to_owned(), inode: (found.dev(), found.ino()) };
    // No client can connect before `listen`, so the file's initial mode grants no access.
    fs::set_permissions(path, Permissions::from_mode(MODE))?;
    socket.listen(BACKLOG)?;
    socket.set_nonblocking(true)?;
    Ok((socket.into(), file))
}

fn remove_stale_socket(path: &Path, address: &SockAddr) -> anyhow::Result<()> {
    let found = match fs::symlink_metadata(path) {
        Ok(found) => found,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error.into()),
    };
    if !found.file_type().is_socket() {
        bail!("the path exists and is not a socket");
    }
    // Connect without blocking: a daemon that is too busy to accept is still alive, and must not delay this one.
    let caller = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None)?;
    match caller.connect(address) {
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
            fs::remove_file(path).context("cannot remove the stale socket")
        }
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Err(error.into()),
        _ => bail!("another daemon is listening on it"),
    }
}

impl SocketFile {
    /// Listens again if the file was deleted. A failure is left to the next call.
    pub(crate) fn restore(&mut self) -> Option<UnixListener> {
        if !fs::symlink_metadata(&self.path).is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            return None;
        }
        let (listener, file) = listen(&self.path).ok()?;
        tracing::warn!(path = %self.path.display(), "admin socket was deleted; listening again");
        *self = file;
        Some(listener)
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        let is_ours = |found: &fs::Metadata| (found.dev(), found.ino()) == self.inode;
        if fs::symlink_metadata(&self.path).is_ok_and(|found| is_ours(&found)) {
            // If removal fails, the next start replaces the file.
            let _: io::Result<()> = fs::remove_file(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn stale_socket_is_replaced_but_live_socket_is_not() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("admin.sock");
        // Leave the file behind, as SIGKILL would.
        drop(UnixListener::bind(&path).expect("a listener"));
        assert!(path.exists());
        let (_listener, file) = listen(&path).expect("the stale socket is replaced");
        UnixStream::connect(&path).expect("it listens");
        let refused = listen(&path).expect_err("the socket is in use").to_string();
        assert!(refused.contains("another daemon"), "{refused}");
        UnixStream::connect(&path).expect("the socket still listens");
        drop(file);
        assert!(!path.exists());
    }

    #[test]
    fn socket_is_accessible_to_user_and_group_only() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("admin.sock");
        let _held = listen(&path).expect("a socket");
        assert_eq!(fs::metadata(&path).expect("its file").mode() & 0o777, 0o660);
    }

    #[test]
    fn missing_directory_is_created_but_no_regular_file_is_replaced() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("file");
        fs::write(&path, "precious").expect("write");
        assert!(listen(&path).expect_err("a file").to_string().contains("not a socket"));
        assert_eq!(fs::read_to_string(&path).expect("read"), "precious");
        let below_missing = directory.path().join("run/phalanx/admin.sock");
        let _held = listen(&below_missing).expect("the directory is created");
        UnixStream::connect(&below_missing).expect("it listens");
    }

    #[test]
    fn deleted_socket_returns_with_its_directory() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("phalanx/admin.sock");
        let (_deleted, mut file) = listen(&path).expect("a socket");
        assert!(file.restore().is_none());
        fs::remove_dir_all(directory.path().join("phalanx")).expect("remove");
        let _listener = file.restore().expect("a new socket");
        UnixStream::connect(&path).expect("it listens");
        drop(file);
        assert!(!path.exists());
    }

    #[test]
    fn socket_of_another_daemon_is_not_removed() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("admin.sock");
        let (_listener, file) = listen(&path).expect("a socket");
        fs::remove_file(&path).expect("remove");
        // Create the second socket while the first is open, so that it cannot reuse the inode.
        let (_other, _file) = listen(&path).expect("another");
        drop(file);
        assert!(path.exists());
    }
}
