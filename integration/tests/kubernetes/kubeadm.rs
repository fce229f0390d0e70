//! The manual's steps for a control plane VIP, with the real kubeadm.

use phalanx_integration::kubernetes::{KubeadmNodes, eventually};
use phalanx_integration::text;

const VIP: &str = "192.0.2.100";

#[test]
fn kubeadm_initialises_joins_and_resets_behind_the_vip() {
    let cluster = KubeadmNodes::start(2, &format!("{VIP}:6443"));
    let run = |index, line: &str| {
        let output = cluster.shell(index, line);
        assert!(output.status.success(), "{line}: {}{}", text(&output.stdout), text(&output.stderr));
    };
    let first = cluster.home(0).join("etc/kubernetes");
    let first = first.display();
    let await_nodes = |index, count: usize| {
        let line =
            format!("kubectl --kubeconfig {first}/admin.conf --request-timeout 5s get nodes --output name");
        eventually(&format!("node {index} sees {count} nodes through the VIP"), || {
            text(&cluster.shell(index, &line).stdout).lines().count() == count
        });
    };
    let join = || {
        run(1, &format!("mkdir -p /etc/kubernetes/manifests; cp -rp {first}/phalanx /etc/kubernetes/"));
        run(1, &format!("cp -p {first}/manifests/phalanx.yaml /etc/kubernetes/manifests/"));
        run(1, "kubeadm join --config join.yaml");
        eventually("both API servers are healthy backends", || {
            let metrics = cluster.shell(0, "curl -qsf http://127.0.0.1:7981/metrics");
            let is_up = |line: &&str| line.starts_with("phalanx_backend_healthy{") && line.ends_with(" 1");
            text(&metrics.stdout).lines().filter(is_up).count() == 2
        });
        await_nodes(1, 2);
    };

    run(0, &format!("phalanx static-pod --first --vip {VIP} --seeds 192.0.2.11,192.0.2.12"));
    run(0, "kubeadm init --config init.yaml --upload-certs");
    await_nodes(0, 1);
    join();

    run(1, "kubeadm reset --force");
    await_nodes(0, 2);
    run(0, "kubectl --kubeconfig /etc/kubernetes/admin.conf delete node node2");
    // The killed pod has left the VIP on this node's `lo`, where it must expire.
    await_nodes(1, 1);
    join();
}
