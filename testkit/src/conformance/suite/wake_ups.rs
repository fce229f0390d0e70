//! The forwarder wakes the daemon for the events that it waits for.

use std::sync::{Arc, mpsc};
use std::task::{Wake, Waker};
use std::time::Duration;

use phalanx_forwarder::WakeOn;

use super::{ACK, FIN, SYN, begin, one, take_events};
use crate::conformance::Start;
use crate::conformance::world::World;

struct Notifier(mpsc::Sender<()>);

impl Wake for Notifier {
    fn wake(self: Arc<Self>) {
        let _ = self.0.send(());
    }
}

pub(super) fn by_kind(start: &mut Start<'_>) {
    let mut harness = begin(start, &World { backend: 1, ..World::default() });
    let (sender, woken) = mpsc::channel();
    let waker = Waker::from(Arc::new(Notifier(sender)));
    let assert_sleeps = |why: &str| assert!(woken.recv_timeout(Duration::from_millis(100)).is_err(), "{why}");
    let assert_wakes = || woken.recv_timeout(Duration::from_secs(10)).expect("a wake-up");

    assert!(harness.forwarder().poll_ready(WakeOn::AnyEvent, &waker).is_pending());
    one(&mut *harness, SYN);
    assert_sleeps("a half-open flow is not reported");
    one(&mut *harness, ACK);
    assert_wakes();
    one(&mut *harness, FIN);
    assert_sleeps("the daemon has not asked again");
    assert!(harness.forwarder().poll_ready(WakeOn::AnyEvent, &waker).is_ready());
    assert_eq!(take_events(harness.forwarder()).len(), 2, "the check takes no event");

    assert!(harness.forwarder().poll_ready(WakeOn::FailedSyn, &waker).is_pending());
    one(&mut *harness, ACK);
    assert_sleeps("the daemon waits for another kind");
    assert!(harness.forwarder().poll_ready(WakeOn::AnyEvent, &waker).is_ready(), "the event came first");
    take_events(harness.forwarder());

    assert!(harness.forwarder().poll_ready(WakeOn::AnyEvent, &waker).is_pending());
    one(&mut *harness, FIN);
    assert_wakes();
}
