//! Runs the control task on the calling thread, with one timer that wakes that thread alone.
//!
//! The task wakes many times per second, and may scan tables for a long time. A timer of the shared runtime would wake a
//! worker thread first. Tokio's timer wheel also wakes twice for most sleeps, at each multiple of 64 ms and at the deadline.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Instant;

/// The earliest deadline that the latest poll of the task has waited for.
#[derive(Default)]
pub(super) struct Alarm(Cell<Option<Instant>>);

impl Alarm {
    /// Runs `task` to its end.
    pub(super) fn block_on<T>(&self, task: impl Future<Output = T>) -> T {
        let mut task = pin!(task);
        let unparker = Arc::new(Unparker { thread: thread::current(), is_woken: AtomicBool::new(false) });
        let waker = Waker::from(Arc::clone(&unparker));
        loop {
            unparker.is_woken.swap(false, Ordering::AcqRel);
            if let Poll::Ready(result) = task.as_mut().poll(&mut Context::from_waker(&waker)) {
                return result;
            }
            match self.0.take() {
                _ if unparker.is_woken.load(Ordering::Acquire) => {}
                Some(deadline) => thread::park_timeout(deadline.saturating_duration_since(Instant::now())),
                None => thread::park(),
            }
        }
    }

    /// Completes at `deadline`. Only the task of [`Self::block_on`] may await it, and it must poll it on every wake-up.
    pub(super) async fn sleep_until(&self, deadline: Instant) {
        poll_fn(|_| {
            if deadline <= Instant::now() {
                return Poll::Ready(());
            }
            self.0.set(Some(self.0.get().map_or(deadline, |other| other.min(deadline))));
            Poll::Pending
        })
        .await;
    }
}

struct Unparker {
    thread: Thread,
    /// The thread's own token is not enough, because a blocking call in the task may consume it.
    is_woken: AtomicBool,
}

impl Wake for Unparker {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        self.thread.unpark();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn task_wakes_for_its_earliest_deadline_and_for_other_threads() {
        let alarm = Alarm::default();
        let soon = Instant::now() + Duration::from_millis(20);
        let never = soon + Duration::from_secs(3600);
        let (sender, receiver) = tokio::sync::oneshot::channel();
        alarm.block_on(async {
            tokio::select! {
                biased;
                () = alarm.sleep_until(soon) => assert!(Instant::now() >= soon),
                () = alarm.sleep_until(never) => panic!("the later deadline came first"),
            }
            thread::spawn(move || sender.send(7));
            tokio::select! {
                () = alarm.sleep_until(never) => panic!("the deadline came before the message"),
                message = receiver => assert_eq!(message, Ok(7)),
            }
        });
    }

    #[test]
    fn wake_up_survives_a_task_that_parks_its_thread() {
        let alarm = Alarm::default();
        let limit = Instant::now() + Duration::from_secs(60);
        let mut is_first = true;
        let task = poll_fn(|context| {
            if !std::mem::take(&mut is_first) {
                return Poll::Ready(());
            }
            context.waker().wake_by_ref();
            thread::park_timeout(Duration::ZERO);
            Poll::Pending
        });
        alarm.block_on(async {
            tokio::select! {
                biased;
                () = alarm.sleep_until(limit) => panic!("the wake-up was lost"),
                () = task => {}
            }
        });
    }
}
