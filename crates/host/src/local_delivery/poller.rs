//! A thread that waits for one descriptor and a timer.

use std::io;
use std::os::fd::{AsFd, AsRawFd as _};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

/// The interval of [`Event::Tick`]. It is below TCP's initial retransmission timeout of 1 s, so a fault that a tick
/// repairs costs a new connection one retransmission at most.
const TICK: Duration = Duration::from_millis(250);

/// The reason for a call of the handler.
#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    Readable,
    Tick,
}

/// Ends the thread when dropped. It does not wait for it, because closing a packet socket can take long.
#[derive(Debug)]
pub(super) struct Poller {
    _stop: UnixStream,
}

impl Poller {
    /// Starts the thread. After the handler has failed, `source` is ignored until the next tick, so a broken descriptor
    /// does not cause a busy loop.
    pub(super) fn spawn<S: AsFd + Send + 'static>(
        name: &str,
        source: S,
        mut handle: impl FnMut(&S, Event) -> io::Result<()> + Send + 'static,
    ) -> io::Result<Self> {
        let (stop, stopped) = UnixStream::pair()?;
        std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            let (mut tick, mut has_failed) = (Instant::now(), false);
            loop {
                if tick <= Instant::now() {
                    tick = Instant::now() + TICK;
                    has_failed = handle(&source, Event::Tick).is_err();
                }
                // poll(2) skips negative descriptors.
                let watched = if has_failed { -1 } else { source.as_fd().as_raw_fd() };
                let mut polls = [stopped.as_raw_fd(), watched].map(|fd| libc::pollfd {
                    fd,
                    events: libc::POLLIN,
                    revents: 0,
                });
                let timeout = tick.saturating_duration_since(Instant::now()).as_millis() as libc::c_int + 1;
                // SAFETY: the pointer and the count are those of one live array.
                unsafe { libc::poll(polls.as_mut_ptr(), polls.len() as libc::nfds_t, timeout) };
                if polls[0].revents != 0 {
                    return;
                }
                if polls[1].revents != 0 {
                    has_failed = handle(&source, Event::Readable).is_err();
                }
            }
        })?;
        Ok(Self { _stop: stop })
    }
}
