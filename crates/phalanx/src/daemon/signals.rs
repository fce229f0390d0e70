//! The daemon's signal handling.

use std::sync::Arc;

use phalanx_admin::ReloadTrigger;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

use super::operator_request::Request;
use super::reloader::Reloader;

/// Blocks SIGHUP until the daemon can handle it. A configuration rollout may signal members that are still starting,
/// and an unhandled SIGHUP kills the process. Call this before any thread is spawned, because threads inherit the
/// signal mask.
pub fn hold_reloads() {
    mask_hangup(libc::SIG_BLOCK);
}

/// Blocks or unblocks SIGHUP for the calling thread.
fn mask_hangup(how: i32) {
    // SAFETY: all-zero bytes are a valid `sigset_t`, `sigemptyset` initializes it, and it outlives the calls that
    // borrow it.
    unsafe {
        let mut hangup: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&raw mut hangup);
        libc::sigaddset(&raw mut hangup, libc::SIGHUP);
        libc::pthread_sigmask(how, &raw const hangup, std::ptr::null_mut());
    }
}

/// Receives SIGTERM and SIGINT. Without a handler, the first process of a container would ignore them.
pub(super) struct Termination(Signal, Signal);

impl Termination {
    pub(super) fn listen() -> std::io::Result<Self> {
        Ok(Self(signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?))
    }

    /// Completes at the next signal. It is cancel-safe.
    pub(super) async fn recv(&mut self) {
        tokio::select! {
            _ = self.0.recv() => {}
            _ = self.1.recv() => {}
        }
    }
}

/// Spawns the signal handlers: SIGHUP reloads, and SIGTERM and SIGINT leave. Parsing a large configuration does not
/// delay a leave.
pub(super) fn spawn(
    reloader: Arc<Reloader>,
    mut termination: Termination,
    requests: mpsc::Sender<Request>,
) -> anyhow::Result<()> {
    let mut hangup = signal(SignalKind::hangup())?;
    mask_hangup(libc::SIG_UNBLOCK);
    tokio::spawn(async move {
        while hangup.recv().await.is_some() && reloader.reload(ReloadTrigger::Signal).await.is_some() {}
    });
    tokio::spawn(async move {
        loop {
            termination.recv().await;
            if requests.send(Request::Leave).await.is_err() {
                return;
            }
        }
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sighup_during_startup_is_handled_once_running() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(async {
            hold_reloads();
            // Signal only this thread. Without `hold_reloads`, the signal would kill the test process.
            // SAFETY: `pthread_self` is the ID of a live thread.
            assert_eq!(unsafe { libc::pthread_kill(libc::pthread_self(), libc::SIGHUP) }, 0);
            let (requests, mut received) = mpsc::channel(1);
            let config =
                phalanx_config::Config { file: "no such file".into(), ..phalanx_testkit::config::small("") };
            spawn(
                Reloader::new(config.into(), requests.clone(), None).expect("a reloader"),
                Termination::listen().expect("signals"),
                requests,
            )
            .expect("signals");
            assert!(matches!(received.recv().await, Some(Request::ReloadRefused(_))));
        });
    }
}
