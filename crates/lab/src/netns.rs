//! Anonymous network namespaces. Each is held by a file descriptor and disappears with the process that holds it.

use std::fs::{self, File};
use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use phalanx_linux::Netlink;

/// A network namespace that this process created.
#[derive(Debug)]
pub struct Netns {
    name: String,
    fd: OwnedFd,
}

impl Netns {
    /// Creates a namespace. `name` is used only in messages and in names of threads, interfaces and files.
    pub fn new(name: &str) -> Result<Self> {
        let make = || -> io::Result<OwnedFd> {
            // SAFETY: unshare changes only the namespaces of this thread, which ends right after.
            if unsafe { libc::unshare(libc::CLONE_NEWNET) } != 0 {
                return Err(io::Error::last_os_error());
            }
            File::open("/proc/thread-self/ns/net").map(OwnedFd::from)
        };
        let fd = thread::scope(|scope| scope.spawn(make).join())
            .map_err(|_| anyhow!("the thread that creates a network namespace panicked"))?
            .with_context(|| {
                format!("cannot create the network namespace {name}: run as root, or allow user namespaces")
            })?;
        let netns = Self { name: name.to_owned(), fd };
        let mut netlink = netns.netlink()?;
        let loopback = netlink.link("lo")?.index;
        netlink.set_up(loopback)?;
        Ok(netns)
    }

    /// The namespace's name within the lab.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns another handle to the namespace, for use by another thread.
    pub fn try_clone(&self) -> io::Result<Self> {
        Ok(Self { name: self.name.clone(), fd: self.fd.try_clone()? })
    }

    /// Moves the calling thread into the namespace permanently.
    pub fn enter_permanently(&self) -> io::Result<()> {
        set_namespace(self.fd.as_raw_fd())
    }

    /// Runs `body` on a temporary thread in the namespace. Sockets that it opens stay in the namespace.
    pub fn enter<T: Send>(&self, body: impl FnOnce() -> T + Send) -> Result<T> {
        thread::scope(|scope| scope.spawn(|| self.enter_permanently().map(|()| body())).join())
            .map_err(|_| anyhow!("a thread in the network namespace {} panicked", self.name))?
            .with_context(|| format!("cannot enter the network namespace {}", self.name))
    }

    /// Starts a thread in the namespace.
    pub fn spawn_thread<T: Send + 'static>(
        &self,
        body: impl FnOnce() -> T + Send + 'static,
    ) -> Result<JoinHandle<io::Result<T>>> {
        let fd = self.fd.try_clone()?;
        Ok(thread::Builder::new().name(self.name.clone()).spawn(move || {
            set_namespace(fd.as_raw_fd())?;
            Ok(body())
        })?)
    }

    /// Starts a process in the namespace. It is killed when the calling *thread* exits, so call this from a thread that
    /// lives as long as the lab.
    pub fn spawn(&self, command: &mut Command) -> Result<Child> {
        let fd = self.fd.as_raw_fd();
        let parent = std::process::id().cast_signed();
        // SAFETY: the closure makes system calls only, and allocates nothing: it is safe between fork and exec.
        unsafe {
            command.pre_exec(move || {
                set_namespace(fd)?;
                if libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) != 0 {
                    return Err(io::Error::last_os_error());
                }
                // The parent may have died before the call above.
                if libc::getppid() != parent {
                    return Err(io::Error::from_raw_os_error(libc::ESRCH));
                }
                Ok(())
            });
        }
        command.spawn().with_context(|| {
            format!("cannot start {} in the namespace {}", command.get_program().display(), self.name)
        })
    }

    /// Opens a netlink socket in the namespace. Any thread can use it.
    pub fn netlink(&self) -> Result<Netlink> {
        Ok(self.enter(Netlink::open)??)
    }

    /// Writes sysctls, given as paths under `/proc/sys`.
    pub fn sysctl(&self, settings: &[(&str, &str)]) -> Result<()> {
        self.enter(|| {
            settings.iter().try_for_each(|(path, value)| {
                fs::write(format!("/proc/sys/{path}"), value)
                    .with_context(|| format!("cannot set {path} to {value} in the namespace {}", self.name))
            })
        })?
    }

    /// Opens a non-blocking TCP listener in the namespace.
    pub fn listen(&self, address: SocketAddr, backlog: i32) -> Result<TcpListener> {
        self.enter(|| listen(address, backlog))?
            .with_context(|| format!("cannot listen on {address} in the namespace {}", self.name))
    }

    /// Opens a TCP connection from the namespace.
    pub fn connect(&self, address: SocketAddr, timeout: Duration) -> Result<TcpStream> {
        Ok(self.enter(|| TcpStream::connect_timeout(&address, timeout))??)
    }
}

impl AsFd for Netns {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

fn set_namespace(fd: i32) -> io::Result<()> {
    // SAFETY: setns changes only the calling thread; a bad descriptor is an error.
    if unsafe { libc::setns(fd, libc::CLONE_NEWNET) } == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

fn listen(address: SocketAddr, backlog: i32) -> io::Result<TcpListener> {
    let socket = socket2::Socket::new(socket2::Domain::for_address(address), socket2::Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    socket.listen(backlog)?;
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}
