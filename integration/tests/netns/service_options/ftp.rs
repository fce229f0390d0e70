//! Passive and active FTP between curl and vsftpd, with the services of the manual. Needs Debian's `curl` and `vsftpd`.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use phalanx_integration::{KillOnDrop, SOON, Site, output, text, until};

use super::{SILENCE, Variant};

const CONTROL_PORT: u16 = 21;
const ACTIVE_DATA_PORT: u16 = 20;
const DATA_PORTS: &str = "20000-20100";
const BACKENDS: usize = 3;

test_variants!(ftp_needs_affinity_and_its_data_ports);

fn services(site: &Site, affinity: &str) -> String {
    let lines = format!("affinity = \"{affinity}\"");
    site.service("ftp", CONTROL_PORT, &lines)
        + &site.service_on(0..BACKENDS, "ftp-data", format!("{DATA_PORTS:?}"), &lines)
}

fn ftp_needs_affinity_and_its_data_ports(variant: Variant) {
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

    // The client's packets of an active transfer go to port 20.
    let active = "-P-";
    assert!(download(&site, clients[0], active).is_err(), "negative control");
    let active_data = site.service("ftp-active", ACTIVE_DATA_PORT, "affinity = \"client\"");
    variant.deploy(&site, &(services(&site, "client") + &active_data));
    let files: Result<BTreeSet<String>, _> =
        clients.iter().map(|client| download(&site, *client, active)).collect();
    assert_eq!(files.map(|files| files.len()), Ok(BACKENDS));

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
    // The server enters its directory as the user `ftp`.
    for path in [site.directory.path(), &root, &root.join("name")] {
        std::fs::set_permissions(path, PermissionsExt::from_mode(0o755)).expect("chmod");
    }
    let netns = &site.world.backends[backend].netns;
    let address = site.vip(CONTROL_PORT);
    let (first, last) = DATA_PORTS.split_once('-').expect("a range");
    let listen = if address.is_ipv4() {
        "listen=YES\nlisten_address"
    } else {
        "listen=NO\nlisten_ipv6=YES\nlisten_address6"
    };
    let settings = format!(
        "{listen}={}\nanonymous_enable=YES\nanon_root={}\nconnect_from_port_20=YES\n\
         connect_timeout=2\npasv_min_port={first}\npasv_max_port={last}\nsecure_chroot_dir={1}\nseccomp_sandbox=NO\n",
        address.ip(),
        root.display()
    );
    let file = root.with_extension("conf");
    std::fs::write(&file, settings).expect("write");
    let server = KillOnDrop(netns.spawn(Command::new("/usr/sbin/vsftpd").arg(file)).expect("vsftpd"));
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
