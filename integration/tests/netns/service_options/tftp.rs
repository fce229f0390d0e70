//! TFTP between curl and tftpd-hpa, with the service of the manual. Needs Debian's `curl` and `tftpd-hpa`.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::process::Command;

use phalanx_integration::{KillOnDrop, Site, output, text, until};

use super::Variant;

const PORT: u16 = 69;
const BACKENDS: usize = 2;
/// The file has several blocks, so that the server waits for the client's acknowledgements.
const FILE_BYTES: usize = 2000;

test_variants!(tftp_needs_all_ports_and_affinity);

fn tftp_needs_all_ports_and_affinity(variant: Variant) {
    let site = variant.site(2, BACKENDS as u32, &[]);
    let servers: Vec<KillOnDrop> = (0..BACKENDS).map(|backend| start_server(&site, backend)).collect();
    let clients = site.add_clients(1, 20);
    let deploy = |port: &str, affinity: &str| {
        let lines = format!(
            "protocol = \"udp\"\naffinity = \"{affinity}\"\nhealth = {{ kind = \"udp\", port = {PORT} }}"
        );
        variant.deploy(&site, &site.service_on(0..BACKENDS, "tftp", port, &lines));
        site.ids().for_each(|member| site.until_health(member, 0, ["healthy"; 2]));
    };

    deploy("\"all\"", "client");
    until("the servers answer", || download(&site, clients[0]).is_ok());
    let files: Result<BTreeSet<String>, _> = clients.iter().map(|client| download(&site, *client)).collect();
    assert_eq!(files, Ok((0..BACKENDS).map(content).collect()));

    for (port, affinity) in [("\"all\"", "none"), ("69", "client")] {
        deploy(port, affinity);
        assert!(clients.iter().any(|client| download(&site, *client).is_err()), "{port} {affinity}");
    }

    // The failed downloads have left transfers behind, each in a process of its own.
    assert!(count_processes(&site) > 2 * BACKENDS, "only the servers and their `unshare` run");
    drop(servers);
    until("the servers' processes have ended", || count_processes(&site) == 0);
}

/// Counts the processes whose command line has the directory of one of the site's servers.
fn count_processes(site: &Site) -> usize {
    let found =
        Command::new("pgrep").arg("--full").arg(site.directory.path().join("tftp")).output().expect("pgrep");
    text(&found.stdout).lines().count()
}

fn content(backend: usize) -> String {
    backend.to_string().repeat(FILE_BYTES)
}

fn start_server(site: &Site, backend: usize) -> KillOnDrop {
    let root = site.directory.path().join(format!("tftp{backend}"));
    std::fs::create_dir(&root).expect("a directory");
    std::fs::write(root.join("name"), content(backend)).expect("write");
    // The process of a transfer changes its user, and outlives the server. A PID namespace ends it with the server.
    let mut command = Command::new("unshare");
    command.args(["--pid", "--kill-child", "/usr/sbin/in.tftpd", "--foreground"]);
    command.args(["--address", &site.vip(PORT).to_string(), "--secure"]);
    KillOnDrop(site.world.backends[backend].netns.spawn(command.arg(root)).expect("tftpd-hpa"))
}

/// Returns the content of the file `name`, or curl's error message.
fn download(site: &Site, client: IpAddr) -> Result<String, String> {
    let mut command = Command::new("curl");
    command.args([
        "--disable",
        "--silent",
        "--show-error",
        "--globoff",
        "--noproxy",
        "*",
        "--tftp-no-options",
    ]);
    command.args(["--max-time", "3", "--interface", &format!("host!{client}")]);
    let output = output(site.client(), command.arg(format!("tftp://{}/name", site.vip(PORT))));
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}
