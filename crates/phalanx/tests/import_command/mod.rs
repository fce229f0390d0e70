//! `phalanx import`: its streams, its exit status and its key file. The conversion has its tests in its own crate.

use std::fs::{self, File};
use std::process::Command;

use crate::{Directory, phalanx, show, text};

const KEEPALIVED: &str = "virtual_server 198.51.100.1 80 {
    lb_kind TUN
    quorum_down /bin/page
    protocol TCP
    real_server 203.0.113.21 80 {
    }
}
virtual_server fwmark 1 {
}
";

#[test]
fn output_passes_check_and_notes_go_to_stderr() {
    let directory = Directory::new("import");
    let [input, output, key] =
        ["keepalived.conf", "phalanx.toml", "keys/cluster.key"].map(|name| directory.0.join(name));
    fs::write(&input, KEEPALIVED).expect("write");
    let import = || phalanx(&["import", show(&input), "--key-file", show(&key)]);
    let imported = import();
    let notes = text(&imported.stderr);
    assert!(imported.status.success(), "{notes}");
    assert!(notes.contains(&format!("{}:3: left out: quorum_down", show(&input))), "{notes}");
    assert!(notes.contains("warning: 1 service is left out"), "{notes}");
    fs::write(&output, imported.stdout).expect("write");
    let checked = phalanx(&["check", show(&output)]);
    assert!(checked.status.success(), "{checked:?}");

    let first_key = fs::read(&key).expect("the key");
    assert!(import().status.success());
    assert_eq!(fs::read(&key).expect("the key"), first_key);
}

#[test]
fn standard_input_is_read_and_a_refusal_writes_nothing() {
    let directory = Directory::new("import-stdin");
    let (input, key) = (directory.0.join("rules"), directory.0.join("cluster.key"));
    let import = |rules: &str, options: &[&str]| {
        fs::write(&input, rules).expect("write");
        let mut command = Command::new(env!("CARGO_BIN_EXE_phalanx"));
        command.args(["import", "--key-file", show(&key)]).args(options);
        command.stdin(File::open(&input).expect("open")).output().expect("run")
    };
    let services = import("-A -t 198.51.100.1:80 -s rr\n", &["--services-only"]);
    assert!(text(&services.stdout).starts_with("# From <stdin>:1\n[[service]]"), "{services:?}");
    let refused = import("\n-A -t $VIP:80\n", &[]);
    assert_eq!((refused.status.code(), refused.stdout.len()), (Some(2), 0));
    assert!(text(&refused.stderr).starts_with("<stdin>:2: error: "), "{refused:?}");
    assert!(!key.exists());
}
