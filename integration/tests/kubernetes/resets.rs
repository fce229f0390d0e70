//! Connects from the ports of connections that an exiting pod has reset, with and without the relay of resets.

use std::collections::BTreeMap;
use std::fs;
use std::io::{ErrorKind, Write};
use std::net::{IpAddr, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::thread::{scope, sleep};
use std::time::Duration;

use phalanx_integration::SOON;
use phalanx_integration::kubernetes::{Advertising, Cluster, ProxyMode, eventually};
use serde_json::json;

use crate::client::{connect_from, spread};
use crate::workloads::{TRAFFIC, deploy, expose};

const POLICIES: [&str; 2] = ["Local", "Cluster"];
/// The connections to each Service, of which about half reach the pod that exits.
const CONNECTIONS: u16 = 24;
/// A connect has time to repeat a lost SYN. conntrack keeps a reset connection for 10 s, which is longer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// The time that the relay gets, on a busy machine.
const RELAY_TIME: Duration = Duration::from_millis(300);
/// The relay hands the resets to its own member, at the chart's hand-off port.
const BLOCK_RELAY: &str = "add table inet relay; add chain inet relay out { type filter hook output priority 0; }; \
                           add rule inet relay out oif lo udp dport 7948 drop";

#[test]
fn ports_of_reset_connections_work_only_with_the_relay() {
    let mut cluster = Cluster::with_nodes(ProxyMode::Iptables, [0, 1]);
    cluster.install(Advertising::Arp, "");
    deploy(&cluster, "stays", "web", 1, Some("node1"));
    let vips = POLICIES
        .map(|policy| expose(&cluster, &policy.to_lowercase(), &json!({"externalTrafficPolicy": policy})));
    assert_eq!(failures(&cluster, vips, "beside", "node1", 20_000), [0, 0]);
    assert_eq!(failures(&cluster, vips, "alone", "node2", 21_000), [0, 0]);

    for node in &cluster.network.nodes[..2] {
        assert!(
            node.netns.enter(|| Command::new("nft").arg(BLOCK_RELAY).status()).unwrap().unwrap().success()
        );
    }
    assert!(!failures(&cluster, vips, "beside-without-relay", "node1", 22_000).contains(&0));
    // With `Local`, the members close the node's flows as soon as its endpoint is removed.
    assert_ne!(failures(&cluster, vips, "alone-without-relay", "node2", 23_000)[1], 0);
}

/// Lets a second pod on `node` reset its connections, and counts for each policy the connects from their ports that fail.
fn failures(cluster: &Cluster, vips: [IpAddr; 2], name: &str, node: &str, first_port: u16) -> [usize; 2] {
    let client = &cluster.network.client;
    deploy(cluster, name, "web", 1, Some(node));
    let pod = cluster.pods().living("web").pop().unwrap();
    eventually("both pods get connections", || vips.iter().all(|vip| spread(client, *vip, 20).len() == 2));
    let connections = [0, 1].map(|index| {
        let ports = (first_port + index * CONNECTIONS..).take(CONNECTIONS.into());
        let to = (vips[usize::from(index)], TRAFFIC).into();
        ports.map(|port| (port, to, connect_from(client, port, to, SOON).unwrap())).collect::<Vec<_>>()
    });
    // A socket that is closed with unread data sends RST, and no FIN.
    let process = PathBuf::from(format!("/proc/{}", pod.pid().unwrap()));
    pod.signal(libc::SIGSTOP);
    eventually("the pod has stopped", || {
        let mut threads = fs::read_dir(process.join("task")).unwrap().flatten();
        threads.all(|thread| fs::read_to_string(thread.path().join("status")).unwrap().contains("(stopped)"))
    });
    for (.., stream) in connections.iter().flatten() {
        Write::write_all(&mut &*stream, b"?").unwrap();
    }
    // The kubelet kills the pod at the end of its grace period.
    cluster.api.delete(&format!("/apis/apps/v1/namespaces/default/deployments/{name}"));
    eventually("the pod has exited", || !process.exists());
    sleep(RELAY_TIME);
    let is_reset = |stream: &TcpStream| stream.take_error().unwrap().is_some();
    let reconnects = scope(|scope| {
        let threads = connections.map(|connections| {
            let reset = connections.into_iter().filter(|(.., stream)| is_reset(stream));
            let reconnect = |(port, to, old)| {
                drop::<TcpStream>(old);
                scope.spawn(move || {
                    connect_from(client, port, to, CONNECT_TIMEOUT).err().map(|error| error.kind())
                })
            };
            reset.map(reconnect).collect::<Vec<_>>()
        });
        threads.map(|threads| threads.into_iter().map(|thread| thread.join().unwrap()).collect::<Vec<_>>())
    });
    cluster.await_rollout("deployment/stays");
    [0, 1].map(|index| {
        let mut causes = BTreeMap::<ErrorKind, usize>::new();
        for cause in reconnects[index].iter().flatten() {
            *causes.entry(*cause).or_default() += 1;
        }
        let (reset, failed) = (reconnects[index].len(), causes.values().sum());
        println!("{name}, {}: {failed} of {reset} connects failed {causes:?}", POLICIES[index]);
        assert_ne!(reset, 0);
        failed
    })
}
