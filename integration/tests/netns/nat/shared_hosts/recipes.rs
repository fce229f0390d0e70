//! The manual's shorter recipes for servers on the members: behind DNAT, behind a TLS proxy, and the control plane's port 8443.
//!
//! The files are those of the pages. Only directories differ, and nginx stands for the applications and the API servers.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use phalanx_integration::builder::{cable, host, prepare_for_xdp};
use phalanx_integration::ip;
use phalanx_integration::network::Family;
use phalanx_integration::{KillOnDrop, nft, output, stdout_of, text, until};
use phalanx_lab::netns::Netns;

use super::super::echo::{Connection, start_server};
use super::{BULK, EACH, Machines, PAGE, SERVER_PORT, assert_alive, block, services, vip};

const CONTROL_PLANE_PAGE: &str = include_str!("../../../../../docs/set-up/control-plane.md");
const CERTIFICATE: &str = "/etc/ssl/private/site.pem";

/// Three machines, and a certificate for the VIP.
struct Site {
    machines: Machines,
    certificate: PathBuf,
}

impl Site {
    fn new() -> Self {
        let machines = Machines::new(3);
        let certificate = machines.daemons.directory.path().join("site.pem");
        let mut openssl = Command::new("openssl");
        openssl
            .args("req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=site".split(' '));
        openssl.arg("-addext").arg(format!("subjectAltName=IP:{}", Family::V4.vip()));
        stdout_of(machines.host(1), openssl.arg("-keyout").arg(&certificate).arg("-out").arg(&certificate));
        Self { machines, certificate }
    }

    /// Writes a file for db1 as machine `id` needs it, and returns its path.
    fn write(&self, id: u32, name: &str, text: &str) -> PathBuf {
        let path = self.machines.daemons.directory.path().join(format!("{id}-{name}"));
        let text = text.replace("10.0.1.11", &Family::V4.member(id).to_string());
        std::fs::write(&path, text.replace(CERTIFICATE, self.certificate.to_str().unwrap())).unwrap();
        path
    }

    fn nginx(&self, id: u32, name: &str, server: &str) -> KillOnDrop {
        let prefix = self.machines.daemons.directory.path().join(format!("{id}-{name}"));
        let prefix = prefix.display();
        let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
            .map(|kind| format!("{kind}_temp_path {prefix}-{kind};"))
            .concat();
        let text = format!(
            "daemon off; master_process off; pid {prefix}.pid; events {{}}\n\
             http {{ access_log off; {temporary}\n{server} }}\n"
        );
        let file = self.write(id, &format!("{name}.conf"), &text);
        self.spawn(id, Command::new("nginx").args(["-e", "stderr", "-c"]).arg(file))
    }

    fn spawn(&self, id: u32, command: &mut Command) -> KillOnDrop {
        KillOnDrop(self.machines.host(id).spawn(command.stdin(Stdio::null())).expect("the server starts"))
    }

    fn apply(&self, services: &str) {
        let file = self.machines.daemons.directory.path().join("services.toml");
        std::fs::write(&file, services).unwrap();
        self.machines.daemons.run_ok(1, &["apply", file.to_str().unwrap()]);
    }

    /// Returns the bodies of 40 requests to the VIP's `port`, each over a new connection. A failure is an empty body.
    fn bodies(&self, client: &Netns, port: u16) -> BTreeSet<String> {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--fail", "--noproxy", "*", "--max-time", "5", "--write-out", "\n"]);
        curl.args(["--header", "connection: close", "--cacert"]).arg(&self.certificate);
        curl.arg(format!("https://{}:{port}/?[1-40]", Family::V4.vip()));
        text(&output(client, &mut curl).stdout).lines().map(str::to_owned).collect()
    }

    /// Waits until exactly the machines `ids` serve `port`, for a client outside and for one on the first of them.
    fn until_served_by(&self, port: u16, ids: &[u32]) {
        let expected: BTreeSet<String> = ids.iter().map(|id| format!("db{id}")).collect();
        for client in [&self.machines.network.client, self.machines.host(ids[0])] {
            until(&format!("{expected:?} serve {}", client.name()), || self.bodies(client, port) == expected);
        }
    }
}

#[test]
fn nginx_and_haproxy_terminate_tls_on_another_port() {
    let mut site = Site::new();
    let _databases = site.machines.serve();
    let mut applications = [1, 2, 3].map(|id| {
        Some(site.nginx(id, "app", &format!("server {{ listen 127.0.0.1:8080; return 200 db{id}; }}")))
    });
    let _nginx = [1, 3].map(|id| site.nginx(id, "proxy", block(PAGE, "proxy_pass")));
    let file = site.write(2, "haproxy.cfg", block(PAGE, "mode http"));
    let _haproxy = site.spawn(2, Command::new("haproxy").args(["-db", "-f"]).arg(file));
    site.machines.start(&services(&[11, 12, 13], ""));
    let (database, _) = Connection::connect(&site.machines.network.client, vip(Family::V4));

    site.apply(block(PAGE, "name = \"https\""));
    site.until_served_by(443, &[1, 2, 3]);
    site.machines.daemons.run_ok(1, &["doctor"]);
    database.assert_echoes(100, "the other port of the VIP");

    // The proxies of these machines keep accepting connections.
    applications[1] = None;
    applications[2] = None;
    site.until_served_by(443, &[1]);
}

#[test]
fn control_plane_keeps_its_endpoint_on_port_8443() {
    let mut site = Site::new();
    let api_server = |site: &Site, id: u32, readiness: u16| {
        let server = format!(
            "server {{ listen 6443 ssl; ssl_certificate {CERTIFICATE}; ssl_certificate_key {CERTIFICATE};\n\
             location = /readyz {{ return {readiness}; }} location / {{ return 200 db{id}; }} }}"
        );
        site.nginx(id, "api", &server)
    };
    let _servers = [(1, 200), (2, 200), (3, 500)].map(|(id, readiness)| api_server(&site, id, readiness));
    site.machines.start("");
    site.apply(block(CONTROL_PLANE_PAGE, "port = 8443"));
    site.until_served_by(8443, &[1, 2]);

    println!("a node loses power");
    site.machines.cut_power(1);
    site.until_served_by(8443, &[2]);

    println!("the remaining members restart");
    for id in [2, 3] {
        site.machines.daemons.kill(id);
        site.machines.daemons.detach(id);
    }
    for id in [2, 3] {
        site.machines.daemons.spawn(id);
    }
    site.until_served_by(8443, &[2]);
}

#[test]
fn servers_behind_dnat_are_served_and_outlive_their_daemon() {
    let mut machines = Machines::new(2);
    let inside = |id: u32| SocketAddr::from(([172, 17, 0, 10 + id as u8], SERVER_PORT));
    let containers = [1, 2].map(|id| {
        let (machine, container) = (machines.host(id), host("container", false));
        cable((machine, "docker0"), (&container, "eth0"), 1500);
        let program = prepare_for_xdp((machine, "docker0"), (&container, "eth0"));
        ip(machine, "address add 172.17.0.1/16 dev docker0");
        ip(&container, &format!("address add {}/16 dev eth0", inside(id).ip()));
        ip(&container, "route add default via 172.17.0.1");
        nft(machine, &block(PAGE, "dnat to").replace(".11", &format!(".1{id}")));
        (start_server(&container, inside(id)), program, container)
    });
    let both = services(&[11, 12], "health = { kind = \"tcp\" }");
    machines.start(&both[..both.rfind("[[service]]").expect("the service for IPv6")]);

    let mut connections = Vec::new();
    for client in [&machines.network.client, machines.host(1), machines.host(2)] {
        let opened: Vec<_> = (0..2 * EACH).map(|_| Connection::connect(client, vip(Family::V4))).collect();
        let reached: BTreeSet<SocketAddr> = opened.iter().map(|(connection, _)| connection.backend).collect();
        assert_eq!(reached, [1, 2].map(inside).into(), "{}", client.name());
        let prefix = Family::V4.address(1, 224)..=Family::V4.address(1, 231);
        assert!(opened.iter().all(|(_, seen)| prefix.contains(&seen.ip())));
        connections.extend(opened.into_iter().map(|(connection, _)| connection));
    }
    assert_alive(&connections[..EACH], BULK, "a transfer");
    machines.daemons.run_ok(1, &["doctor"]);

    machines.daemons.kill(1);
    machines.daemons.detach(1);
    assert_alive(&connections, 100, "a daemon has ended");
    drop(containers);
}
