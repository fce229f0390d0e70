//! Checks kube-proxy's health port on every node. Kubernetes takes most of a minute to notice that a node is gone.

use std::collections::{BTreeMap, HashMap};
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until, timeout};

use crate::objects::NodeState;

/// The time between two checks of a node, and the time limit of one.
const INTERVAL: Duration = Duration::from_secs(1);
/// The most checks in one [`INTERVAL`]. Every member checks every node, so a larger cluster is checked less often.
const CHECKS_PER_INTERVAL: usize = 50;
/// A node is unusable after this many failed checks in a row.
const FALL: u32 = 3;

/// The nodes that fail their checks, by their first address.
pub(crate) type Failing = BTreeMap<IpAddr, NodeState>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Healthy,
    /// kube-proxy reports that its rules are outdated, or that the node is about to be deleted.
    Unhealthy,
    /// kube-proxy does not run, but the rules that it has installed still work.
    Refused,
    Silent,
}

/// The nodes that have ever answered, each with its number of failures in a row and the last outcome. The others may
/// run no kube-proxy, or hide its port.
#[derive(Debug, Default)]
struct History(HashMap<IpAddr, (u32, Outcome)>);

/// Checks the `nodes` for ever, and passes each result to `update`.
pub(crate) async fn watch(port: u16, nodes: impl Fn() -> Vec<IpAddr>, update: impl Fn(Failing)) {
    let (mut history, mut turn) = (History::default(), 0);
    loop {
        let (next, nodes) = (Instant::now() + INTERVAL, nodes());
        history.0.retain(|address, _| nodes.contains(address));
        // A node that has begun to fail does not wait for its turn.
        let batches = nodes.len().div_ceil(CHECKS_PER_INTERVAL).max(1);
        turn = (turn + 1) % batches;
        let due = nodes
            .iter()
            .enumerate()
            .filter(|(index, node)| index % batches == turn || history.is_doubtful(**node));
        let checks = due.map(|(_, &node)| async move { (node, check(SocketAddr::new(node, port)).await) });
        let outcomes: Vec<_> = stream::iter(checks).buffer_unordered(2 * CHECKS_PER_INTERVAL).collect().await;
        for (node, outcome) in outcomes {
            history.record(node, outcome);
        }
        update(history.failing());
        sleep_until(next).await;
    }
}

impl History {
    fn record(&mut self, node: IpAddr, outcome: Outcome) {
        let failures = match (self.0.get(&node), outcome) {
            (_, Outcome::Healthy) => 0,
            (Some((failures, _)), _) => failures.saturating_add(1),
            // The first result of a starting member counts at once, so that it agrees with the others.
            (None, Outcome::Unhealthy) => FALL,
            (None, Outcome::Refused | Outcome::Silent) => return,
        };
        self.0.insert(node, (failures, outcome));
    }

    fn is_doubtful(&self, node: IpAddr) -> bool {
        self.0.get(&node).is_some_and(|(failures, _)| (1..FALL).contains(failures))
    }

    fn failing(&self) -> Failing {
        let state =
            |outcome| if outcome == Outcome::Silent { NodeState::NotReady } else { NodeState::Impaired };
        let failing = self.0.iter().filter(|(_, (failures, _))| *failures >= FALL);
        failing.map(|(node, (_, outcome))| (*node, state(*outcome))).collect()
    }
}

async fn check(node: SocketAddr) -> Outcome {
    let exchange = async {
        let mut stream = TcpStream::connect(node).await?;
        stream.write_all(b"GET /healthz HTTP/1.0\r\n\r\n").await?;
        // Reading to the end spares kube-proxy a reset.
        let mut response = Vec::new();
        stream.take(1024).read_to_end(&mut response).await.map(|_| response)
    };
    match timeout(INTERVAL, exchange).await {
        Ok(Ok(response)) => match response.split(|byte| *byte == b' ').nth(1) {
            Some(b"200") => Outcome::Healthy,
            Some(b"503") => Outcome::Unhealthy,
            // Another program has the port.
            _ => Outcome::Refused,
        },
        Ok(Err(error))
            if matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset) =>
        {
            Outcome::Refused
        }
        _ => Outcome::Silent,
    }
}

#[cfg(test)]
mod tests {
    use axum::http::StatusCode;
    use tokio::net::TcpListener;

    use super::Outcome::{Healthy, Refused, Silent, Unhealthy};
    use super::*;
    use crate::fixtures::ip;

    #[test]
    fn node_fails_only_if_it_has_ever_answered() {
        for (outcomes, expected) in [
            (&[Silent, Refused, Silent, Silent][..], None),
            (&[Healthy, Silent, Silent], None),
            (&[Healthy, Silent, Silent, Silent], Some(NodeState::NotReady)),
            (&[Healthy, Refused, Refused, Refused], Some(NodeState::Impaired)),
            (&[Unhealthy], Some(NodeState::Impaired)),
            (&[Unhealthy, Healthy], None),
        ] {
            let mut history = History::default();
            for outcome in outcomes {
                history.record(ip("10.0.0.1"), *outcome);
            }
            assert_eq!(history.failing().into_values().next(), expected, "{outcomes:?}");
        }
    }

    #[tokio::test]
    async fn each_reply_has_its_outcome() {
        for (status, expected) in [(200, Healthy), (503, Unhealthy), (404, Refused)] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let router = axum::Router::new().fallback(async move || StatusCode::from_u16(status).unwrap());
            tokio::spawn(axum::serve(listener, router).into_future());
            assert_eq!(check(address).await, expected);
        }
        let hung = TcpListener::bind("127.0.0.1:0").await.unwrap();
        assert_eq!(check(hung.local_addr().unwrap()).await, Silent);
    }
}
