//! Passive FTP between curl and pyftpdlib, with the services of the manual. Needs Debian's `curl` and `python3-pyftpdlib`.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::process::Command;

use phalanx_integration::{KillOnDrop, SOON, Site, output, text, until};

use super::{SILENCE, Variant};

const CONTROL_PORT: u16 = 21;
const DATA_PORTS: &str = "20000-20100";
const BACKENDS: usize = 3;

test_variants!(passive_ftp_needs_affinity);

fn services(site: &Site, affinity: &str) -> String {
    let lines = format!("affinity = \"{affinity}\"");
    site.service("ftp", CONTROL_PORT, &lines)
        + &site.service_on(0..BACKENDS, "ftp-data", format!("{DATA_PORTS:?}"), &lines)
}

fn passive_ftp_needs_affinity(variant: Variant) {
    let site = variant.site(2, BACKENDS as u32, &[]);
    let _servers: Vec<KillOnDrop> = (0..BACKENDS).map(|backend| start_server(&site, backend)).collect();
    let clients = site.add_clients(1, 20);
    // IPv6 has only EPSV.
    let modes = if variant.ipv6 { &["--epsv"][..] } else { &["--epsv", "--disable-epsv"] };

    variant.deploy(&site, &services(&site, "client"));
    for mode in modes {
        let files: Result<BTreeSet<String>, _> =
            clients.iter().map(|client| download(&site, *client, mode)).collect();
        assert_eq!(files.map(|files| files.len()), Ok(BACKENDS), "{mode}: each backend serves some clients");
    }

    // Two of three data connections now reach a backend that does not expect them.
    variant.deploy(&site, &services(&site, "none"));
    let mode = modes[modes.len() - 1];
    let failure = clients.iter().find_map(|client| download(&site, *client, mode).err());
    assert!(failure.as_ref().is_some_and(|message| message.contains("Failed to connect")), "{failure:?}");
}

/// Starts a server whose file `name` contains the backend's index.
fn start_server(site: &Site, backend: usize) -> KillOnDrop {
    let root = site.directory.path().join(format!("ftp{backend}"));
    std::fs::create_dir(&root).expect("a directory");
    std::fs::write(root.join("name"), backend.to_string()).expect("write");
    let log = std::fs::File::create(root.with_extension("log")).expect("a log");
    let (netns, address) = (&site.world.backends[backend].netns, site.vip(CONTROL_PORT));
    let mut command = Command::new("/usr/bin/python3");
    command.args(["-m", "pyftpdlib", "--range", DATA_PORTS, "--port", &CONTROL_PORT.to_string()]);
    command.args(["--interface", &address.ip().to_string(), "--directory"]).arg(root).stderr(log);
    let server = KillOnDrop(netns.spawn(&mut command).expect("Python"));
    until("the FTP server listens", || netns.connect(address, SILENCE).is_ok());
    server
}

/// Returns the content of the file `name`, or curl's error message.
fn download(site: &Site, client: IpAddr, mode: &str) -> Result<String, String> {
    let mut command = Command::new("curl");
    command.args(["--disable", "--silent", "--show-error", "--globoff", "--noproxy", "*", mode]);
    command.args(["--max-time", &SOON.as_secs().to_string(), "--interface", &format!("host!{client}")]);
    let output = output(site.client(), command.arg(format!("ftp://{}/name", site.vip(CONTROL_PORT))));
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}
