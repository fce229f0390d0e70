//! A thread that waits for one descriptor and a timer.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// The interval of [`Event::Tick`]. It is below TCP's initial retransmission timeout of 1 s, so a fault that a tick
/// repairs costs a new connection one retransmission at most.
const TICK: Duration = Duration::from_millis(250);

/// The reason for a call of the handler.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Event {
    Readable,
    Tick,
}

/// Ends the thread when dropped. It does not wait for it, because closing a packet socket can take long.
#[derive(Debug)]
pub(crate) struct Poller {
    _stop: UnixStream,
}

impl Poller {
    /// Starts the thread. After the handler has failed, `source` is ignored until the next tick, so a broken descriptor
    /// does not cause a busy loop.
    pub(crate) fn spawn<S: AsFd + Send + 'static>(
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
                let mut polls = [PollFd::new(&stopped, PollFlags::IN), PollFd::new(&source, PollFlags::IN)];
                let watched = if has_failed { &mut polls[..1] } else { &mut polls[..] };
                let timeout = Timespec::try_from(tick.saturating_duration_since(Instant::now()));
                let _ = poll(watched, timeout.as_ref().ok());
                if !polls[0].revents().is_empty() {
                    return;
                }
                if !polls[1].revents().is_empty() {
                    has_failed = handle(&source, Event::Readable).is_err();
                }
            }
        })?;
        Ok(Self { _stop: stop })
    }
}
