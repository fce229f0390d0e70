//! An XDP member that cannot start prints one line that names the cause, and exits with status 2. Needs root.

use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use phalanx_integration::{open_directory, program};
use phalanx_lab::netns::Netns;
use phalanx_linux::{Veth, merge_received, prepare_xdp_peer};

/// Numbers of capabilities (`include/uapi/linux/capability.h`).
const CAP_SYS_ADMIN: i32 = 21;
const CAP_SYS_RESOURCE: i32 = 24;
const CAP_BPF: i32 = 39;
/// The exit status of timeout(1) if it had to stop the daemon, which means that the daemon started.
const RAN: Option<i32> = Some(124);

fn configuration(interfaces: &str, more: &str) -> String {
    format!(
        "[member]\nid = 1\naddress = \"127.0.0.1\"\n\n[cluster]\nname = \"refusals\"\nkey_file = \"cluster.key\"\n\
         hash_seed = \"00112233445566778899aabbccddeeff\"\nbootstrap_wait = \"100ms\"\n\n[forwarder]\nkind = \"xdp\"\n\
         interfaces = {interfaces}\nmax_flows = 1024\n{more}\n\n[[service]]\nname = \"web\"\naddress = \"192.0.2.1\"\n\
         port = 80\nmethod = \"ipip\"\n\n[[service.backend]]\naddress = \"127.0.0.3\"\n"
    )
}

/// A host with a pair of veths, eth0 and its peer, both of this MTU and fit for native XDP.
fn host(mtu: u32) -> Netns {
    let netns = Netns::new("host").expect("a namespace");
    let mut netlink = netns.netlink().expect("netlink");
    let veth =
        Veth { name: "eth0", peer: "peer0", peer_netns: None, mtu: Some(mtu), mac: None, peer_mac: None };
    netlink.create_veth(&veth).expect("a veth");
    for name in ["eth0", "peer0"] {
        let index = netlink.link(name).expect("link").index;
        netlink.set_up(index).expect("up");
        netns
            .enter(|| prepare_xdp_peer(name).and_then(|()| merge_received(name)))
            .expect("enter")
            .expect("offloads");
    }
    netns
}

fn index(netns: &Netns, name: &str) -> u32 {
    netns.netlink().expect("netlink").link(name).expect("link").index
}

/// Starts the daemon in the namespace, without some of root's capabilities.
fn start(netns: &Netns, text: &str, without: &'static [i32]) -> Output {
    start_with(netns, text, without, &[])
}

fn start_with(netns: &Netns, text: &str, without: &'static [i32], arguments: &[&str]) -> Output {
    start_by("timeout", netns, text, without, arguments)
}

/// `timeout` is the wrapper command that stops the daemon, including any leading arguments.
fn start_by(timeout: &str, netns: &Netns, text: &str, without: &'static [i32], arguments: &[&str]) -> Output {
    let directory = open_directory();
    let file = directory.path().join("phalanx.toml");
    std::fs::write(&file, text).expect("write");
    phalanx_config::keys::generate(&directory.path().join("cluster.key")).expect("a key");
    let mut words = timeout.split(' ');
    let mut command = Command::new(words.next().expect("a command"));
    command.args(words);
    // Loading the programs takes a second, or several on a busy machine.
    command.arg("10s").arg(program()).args(["run", "--config"]).arg(&file).args(arguments);
    command.env("NO_COLOR", "1").stdout(Stdio::piped()).stderr(Stdio::piped());
    // SAFETY: the closure only makes system calls and does not allocate, so it is safe between fork and exec.
    unsafe {
        command.pre_exec(move || {
            for capability in without {
                if libc::prctl(libc::PR_CAPBSET_DROP, *capability, 0, 0, 0) != 0 {
                    return Err(std::io::Error::last_os_error());
                }
            }
            Ok(())
        });
    }
    netns.spawn(&mut command).expect("spawn").wait_with_output().expect("wait")
}

/// Asserts that the daemon refused to start, and returns its single error line.
fn refusal(output: &Output) -> String {
    let stderr_text = String::from_utf8_lossy(&output.stderr).into_owned();
    println!("{stderr_text}");
    assert_eq!(output.status.code(), Some(2), "{stderr_text}");
    let errors: Vec<&str> = stderr_text
        .lines()
        .filter(|line| line.contains("ERROR") || line.contains("forwarder.kind"))
        .collect();
    assert_eq!(errors.len(), 1, "expected one line: {stderr_text}");
    errors[0].to_owned()
}

fn assert_contains_all(message: &str, words: &[&str]) {
    for word in words {
        assert!(message.contains(word), "{message:?} does not contain {word:?}");
    }
}

#[test]
fn missing_cap_bpf_is_named() {
    let text = configuration("[\"eth0\"]", "pin_dir = \"\"");
    let message = refusal(&start(&host(1500), &text, &[CAP_SYS_ADMIN, CAP_BPF]));
    assert_contains_all(&message, &["forwarder.kind", "no permission for XDP", "CAP_BPF", "rawsock"]);
    // Control: the same configuration starts with CAP_BPF. The systemd unit has no CAP_SYS_ADMIN either.
    assert_eq!(start(&host(1500), &text, &[CAP_SYS_ADMIN]).status.code(), RAN);
}

#[test]
fn low_file_limit_is_raised_or_reported() {
    let text = configuration("[\"eth0\"]", "pin_dir = \"\"");
    let start = |limit: &str| {
        start_by(&format!("prlimit --nofile={limit} timeout"), &host(1500), &text, &[CAP_SYS_RESOURCE], &[])
    };
    assert_eq!(start("64:1024").status.code(), RAN);
    let message = refusal(&start("64:64"));
    assert_contains_all(
        &message,
        &["the limit on open files is 64, but tc and XDP need", "ulimit -n", "LimitNOFILE"],
    );
}

#[test]
fn another_program_is_named_and_never_replaced() {
    let netns = host(1500);
    let eth0 = index(&netns, "eth0");
    let other: OwnedFd =
        netns.enter(|| phalanx_forwarder_xdp::attach_pass(eth0)).expect("enter").expect("attach");
    let text = configuration("[\"eth0\"]", "pin_dir = \"\"");
    let message = refusal(&start(&netns, &text, &[]));
    assert_contains_all(&message, &["interfaces", "eth0", "already has another XDP program", "id "]);
    let still = netns.enter(|| phalanx_forwarder_xdp::attach_pass(eth0)).expect("enter");
    assert!(still.is_err(), "the other program is still there");
    // Control: the same configuration starts once the other program is detached.
    drop(other);
    phalanx_integration::until("the daemon starts", || start(&netns, &text, &[]).status.code() == RAN);
}

#[test]
fn pin_dir_outside_bpffs_is_named() {
    let directory: &Path = Path::new("/tmp/phalanx-no-bpf-file-system");
    let text = configuration("[\"eth0\"]", &format!("pin_dir = \"{}\"", directory.display()));
    let message = refusal(&start(&host(1500), &text, &[]));
    assert_contains_all(&message, &["pin_dir", "/tmp/phalanx-no-bpf-file-system", "mount -t bpf"]);
    assert!(!directory.exists(), "nothing is left behind");
}

#[test]
fn invalid_object_is_named() {
    let text = configuration("[\"eth0\"]", "pin_dir = \"\"\nbpf_object = \"/etc/hostname\"");
    let message = refusal(&start(&host(1500), &text, &[]));
    assert_contains_all(&message, &["BPF object", "/etc/hostname"]);
    // The command line overrides the configuration file.
    let message = refusal(&start_with(&host(1500), &text, &[], &["--bpf-object", "/etc/os-release"]));
    assert_contains_all(&message, &["BPF object", "/etc/os-release"]);
}

#[test]
fn interface_without_native_xdp_gets_tc_and_the_reason() {
    let warning = |netns: &Netns, interface: &str| {
        let output = start(netns, &configuration(&format!("[{interface:?}]"), "pin_dir = \"\""), &[]);
        let stderr_text = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), RAN, "{stderr_text}");
        stderr_text.lines().find(|line| line.contains("uses the tc hook")).unwrap_or_default().to_owned()
    };
    let netns = host(1500);
    assert_eq!(warning(&netns, "eth0"), "", "the control");
    // These two reasons are the kernel's.
    assert_contains_all(&warning(&host(9000), "eth0"), &["WARN", "eth0", "Peer MTU is too large to set XDP"]);
    netns.netlink().expect("netlink").create_bridge("br0").expect("a bridge");
    assert_contains_all(&warning(&netns, "br0"), &["WARN", "br0", "does not support XDP in native mode"]);
    phalanx_integration::ip(&netns, "link add untuned up type veth");
    assert_contains_all(&warning(&netns, "untuned"), &["WARN", "untuned", "transmit checksum offload"]);
}

#[test]
fn incomplete_object_is_refused_with_what_it_lacks() {
    let mut object = phalanx_forwarder_xdp::object::OBJECT.to_vec();
    for name in ["phalanx_tc", "TC_STAGES", "PEER_MACS", "CLIENT_ROUTES"].map(str::as_bytes) {
        while let Some(start) = object.windows(name.len()).position(|bytes| bytes == name) {
            object[start] = b'z';
        }
    }
    let directory = open_directory();
    let path = directory.path().join("incomplete.o");
    std::fs::write(&path, object).expect("write");
    let settings = format!("pin_dir = \"\"\nbpf_object = {path:?}");
    let message = refusal(&start(&host(1500), &configuration("[\"eth0\"]", &settings), &[]));
    assert_contains_all(&message, &["the object has no map PEER_MACS"]);
}

#[test]
fn daemon_starts_on_several_interfaces() {
    let netns = host(1500);
    let output = start(&netns, &configuration("[\"eth0\", \"peer0\"]", "pin_dir = \"\""), &[]);
    let stderr_text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), RAN, "{stderr_text}");
}
