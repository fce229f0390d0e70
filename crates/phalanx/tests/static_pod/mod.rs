//! `phalanx static-pod`: its files and its refusals. The Kubernetes tests run the pod.

use std::fs;

use crate::{Directory, phalanx, show, text};

#[test]
fn secrets_are_created_once_and_a_new_configuration_changes_the_pod() {
    let directory = Directory::new("static-pod");
    let write = |more: &str| {
        let common = ["static-pod", "--seeds", "127.0.0.1", "--interfaces", "lo", "--kubernetes-dir"];
        phalanx(&[&common[..], &[show(&directory.0)], &more.split(' ').collect::<Vec<_>>()].concat())
    };
    let names =
        ["phalanx/cluster.key", "phalanx/hash-seed", "phalanx/phalanx.toml", "manifests/phalanx.yaml"];
    let files = || names.map(|name| fs::read_to_string(directory.0.join(name)).ok());

    for (more, reason) in [
        ("--vip 198.51.100.1", "add --first"),
        ("--first --vip 224.0.0.1", "--vip: "),
        ("--first", "--vip and --seeds are needed"),
    ] {
        let refused = write(more);
        assert_eq!(refused.status.code(), Some(2));
        assert!(text(&refused.stderr).contains(reason), "{refused:?}");
        assert_eq!(files(), [None, None, None, None]);
    }

    let written = write("--first --vip 198.51.100.1 --image example.org/phalanx:1");
    assert!(text(&written.stderr).contains("VIP 198.51.100.1 is in no subnet"), "{written:?}");
    assert!(text(&written.stdout).contains("--control-plane-endpoint 198.51.100.1:6443"), "{written:?}");
    assert!(phalanx(&["check", show(&directory.0.join(names[2]))]).status.success());
    let before = files();
    assert!(write("--port 8443").status.success());
    let is_kept: Vec<bool> = before.iter().zip(&files()).map(|(old, new)| old == new).collect();
    assert_eq!(is_kept, [true, true, false, false]);
    let [.., Some(configuration), Some(pod)] = files() else { panic!("a file is missing") };
    assert!(
        configuration.contains("198.51.100.1") && pod.contains("example.org/phalanx:1"),
        "omitted options are kept"
    );
}
