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

#[test]
fn haproxy_directory_is_read_in_order_and_the_password_goes_to_a_file() {
    use std::os::unix::fs::PermissionsExt as _;
    let directory = Directory::new("import-haproxy");
    let path = |name: &str| directory.0.join(name);
    let section = "listen cache\nbind :6379\ntcp-check send AUTH\\ hunter2\\r\\n\ntcp-check expect string +OK\n\
                   option tcp-check\nserver a 203.0.113.21 check\n";
    for (name, text) in
        [("2.cfg", section), ("1.cfg", "defaults\nretries 7\n"), ("3.bak", "{{"), (".4.cfg", "{{")]
    {
        fs::write(path(name), text).expect("write");
    }
    let key = path("cluster.key");
    let options = ["--vip", "198.51.100.1", "--source", "203.0.113.224/29", "--key-file", show(&key)];
    let imported = phalanx(&[&["import", show(&directory.0)], &options[..]].concat());
    assert!(text(&imported.stdout).contains("retries = 7"), "{imported:?}");
    assert_eq!(fs::read(path("cache.request")).expect("the request"), b"AUTH hunter2\r\n");
    assert_eq!(fs::metadata(path("cache.request")).expect("the request").permissions().mode() & 0o777, 0o600);
    fs::write(path("phalanx.toml"), &imported.stdout).expect("write");
    let checked = phalanx(&["check", "--show", show(&path("phalanx.toml"))]);
    assert!(checked.status.success() && text(&checked.stdout).contains("send_file"), "{checked:?}");
    assert!(!format!("{imported:?} {checked:?}").contains("hunter2"));

    fs::write(path("2.cfg"), section.replace("hunter2", "hunter3")).expect("write");
    let changed = phalanx(&[&["import", show(&directory.0)], &options[..]].concat());
    assert_eq!(changed.status.code(), Some(2), "{changed:?}");
    let without_length = phalanx(&["import", show(&directory.0), "--source", "203.0.113.224"]);
    assert!(text(&without_length.stderr).contains("prefix length"), "{without_length:?}");
}
