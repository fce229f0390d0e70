//! Periodically checks for other tc ingress programs that run before this member's, and so can pass its
//! packets to the kernel.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use phalanx_forwarder::Forwarder;

use phalanx_status::{Code, Condition, Impediment, Problems, Severity, condition};

/// The check interval. Other agents reinstall their filters when they start, or every few minutes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Checks at once, and then periodically until the forwarder is dropped.
///
/// On a Kubernetes node, such a program is the pod network's, which would deliver each packet a second time. Elsewhere it may
/// well be harmless.
pub fn watch(forwarder: &Arc<dyn Forwarder>, is_node: bool, problems: &Problems) {
    let severity = if is_node { Severity::NotReady } else { Severity::Warning };
    let reporter = problems.impeding_reporter(Impediment::Host);
    let forwarder = Arc::downgrade(forwarder);
    tokio::spawn(async move {
        while let Ok(Some(others)) = tokio::task::spawn_blocking({
            let forwarder = Weak::clone(&forwarder);
            move || Some(forwarder.upgrade()?.repair_ingress_filters())
        })
        .await
        {
            reporter.report(
                Instant::now(),
                (!others.is_empty()).then(|| runs_first(others.join(", "), severity)),
            );
            phalanx_status::next_tick(CHECK_INTERVAL).await;
        }
    });
}

fn runs_first(programs: String, severity: Severity) -> Condition {
    let detail = format!(
        "{programs} runs before this member's drop filter, so the kernel also handles the packets that it accepts, which \
         duplicates them. Remove it or move it after the drop filter; with CAP_BPF on Linux 6.6 or \
         later, the member puts its filter first automatically"
    );
    condition!(Code::HostSetup, severity, "another tc program runs before the drop filter", detail, programs)
}
