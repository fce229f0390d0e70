//! The thread on which all health checks run.
//!
//! On a single thread, a reply reaches its check without waking another thread. However many checks there are, they
//! also never occupy the runtime that carries replication.

use std::io;
use std::sync::Arc;

use phalanx_linux::PacketSocket;
use tokio::io::unix::AsyncFd;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;

use super::ports::Ports;
use super::tap;

/// A thread with its own runtime. Dropping the value ends all its tasks, and waits for that.
#[derive(Debug)]
pub(super) struct CheckThread {
    pub(super) runtime: Handle,
    /// The thread, and the sender that stops it by being dropped.
    running: Option<(std::thread::JoinHandle<()>, oneshot::Sender<()>)>,
}

impl CheckThread {
    /// Starts the thread, in the caller's network namespace. It delivers the packets from `sockets` to `ports`.
    pub(super) fn start(sockets: Vec<PacketSocket>, ports: Arc<Ports>) -> io::Result<Self> {
        let (stop, stopped) = oneshot::channel();
        let (report, started) = std::sync::mpsc::channel();
        // The thread builds the runtime itself, because the caller's async context must not drop one.
        let run = move || match receiving_runtime(sockets, &ports) {
            Ok(runtime) => {
                let _ = report.send(Ok(runtime.handle().clone()));
                let _ = runtime.block_on(stopped);
            }
            Err(error) => drop(report.send(Err(error))),
        };
        let thread = std::thread::Builder::new().name("phalanx-health".to_owned()).spawn(run)?;
        Ok(Self { runtime: started.recv().map_err(io::Error::other)??, running: Some((thread, stop)) })
    }

    /// Uses the test's own runtime, and receives no replies.
    #[cfg(test)]
    pub(super) fn current() -> Self {
        Self { runtime: Handle::current(), running: None }
    }
}

impl Drop for CheckThread {
    fn drop(&mut self) {
        if let Some((thread, stop)) = self.running.take() {
            drop(stop);
            let _ = thread.join();
        }
    }
}

fn receiving_runtime(sockets: Vec<PacketSocket>, ports: &Arc<Ports>) -> io::Result<Runtime> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    for socket in sockets {
        let _context = runtime.enter();
        // SAFETY: a `PacketSocket` keeps the same descriptor open until it is dropped, and the `AsyncFd` owns the socket.
        let socket = unsafe { AsyncFd::register(socket) }?;
        runtime.spawn(tap::receive_replies(socket, Arc::clone(ports)));
    }
    Ok(runtime)
}
