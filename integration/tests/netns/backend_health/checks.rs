//! Checks of backends that lack the VIP or have unusual certificates, and from members with a firewall.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use phalanx_integration::server::Server;
use phalanx_integration::{KillOnDrop, SOON, Site, stdout_of, until};
use phalanx_linux::Address;

#[test]
fn backend_without_the_vip_is_told_from_a_dead_one() {
    let mut site = Site::builder(1).build();
    let lacking = &site.world.backends[0];
    let _server = lacking.netns.listen(SocketAddr::new(lacking.v4, 80), 128).expect("a listener");
    let mut netlink = lacking.netns.netlink().expect("netlink");
    let index = netlink.link("lo").expect("lo").index;
    netlink.delete_address(&Address { index, address: site.world.service(), prefix: 32 }).expect("delete");
    site.world.backends[1].cut().expect("link down");
    let started_ms = SystemTime::UNIX_EPOCH.elapsed().expect("the time").as_millis() as u64;
    site.start(&site.service(
        "web",
        80,
        "[service.health]\nkind = \"tcp\"\ninterval = \"200ms\"\ntimeout = \"1s\"",
    ));
    site.until_health(1, 0, ["unhealthy"; 2]);
    let reason =
        |backend| site.backend_status(1, 0, backend)["reason"].as_str().expect("a reason").to_owned();
    until("the reason names the VIP", || reason(0).contains("lacks the VIP, run `phalanx backend-setup`"));
    assert!(!reason(1).contains("VIP"), "negative control: {}", reason(1));
    assert!(site.backend_status(1, 0, 0)["down_since_ms"].as_u64() > Some(started_ms));
}

/// Answers a request in two parts, so that a RST in response to any earlier packet loses the second.
fn respond_slowly(mut stream: &TcpStream) -> std::io::Result<()> {
    let _ = stream.read(&mut [0; 1024])?;
    stream.write_all(b"HTTP/1.1 200 OK\r\n")?;
    std::thread::sleep(Duration::from_millis(50));
    stream.write_all(b"content-length: 0\r\n\r\n")
}

#[test]
fn firewall_that_rejects_with_rst_fails_no_check() {
    for (ipv6, first_rule) in [(false, ""), (true, "ct state invalid drop;")] {
        let mut site = Site::builder(1).ipv6(ipv6).build();
        for backend in 0..2 {
            let listener = site.listen(backend, site.vip(80));
            Server::on(listener, respond_slowly).detach();
        }
        let netns = site.host(1).netns.clone();
        let nft = |command: &str| phalanx_integration::nft(&netns, command);
        site.start(&site.service(
            "web",
            80,
            "[service.health]\nkind = \"http\"\ninterval = \"100ms\"\ntimeout = \"2s\"",
        ));
        site.until_health(1, 0, ["healthy"; 2]);
        assert_eq!(nft("list tables"), "", "a host without a firewall gets no table");

        let count = |result| site.metric(1, "phalanx_health_checks_total", result);
        let failed = count("bad");
        nft(&format!(
            "table inet host {{ chain input {{ type filter hook input priority 0; iif lo accept; \
             meta l4proto != tcp accept; ct state established,related accept; {first_rule} \
             counter reject with tcp reset; }}; }}"
        ));
        until("a check is interrupted", || nft("list tables").contains("phalanx_checks"));
        let passed = count("good");
        until("checks pass again", || count("good") >= passed + 10.0);
        assert!(count("bad") <= failed);
        // Negative control: the firewall did reject replies, and still rejects other connections.
        assert!(!nft("list table inet host").contains("packets 0 "));
        let member = SocketAddr::new(site.host(1).address(ipv6), u16::MAX);
        let refusal = site.world.backends[0].netns.connect(member, SOON).expect_err("no connection");
        assert!(format!("{refusal:#}").contains("refused"), "{refusal:#}");

        site.kill(1);
        until("the table ends with the process", || !nft("list tables").contains("phalanx_checks"));
    }
}

#[test]
fn https_check_accepts_every_type_of_certificate() {
    const BOTH: &[&str] = &["-tls1_2", "-tls1_3"];
    let mut site = Site::builder(1).build();
    let netns = &site.world.backends[0].netns;
    let openssl = |arguments: &str| {
        let mut command = Command::new("openssl");
        command.args(arguments.split(' ')).current_dir(site.directory.path());
        command
    };
    let (mut servers, mut services, mut cases) = (Vec::new(), String::new(), Vec::new());
    for (key, versions) in [
        ("ec -pkeyopt ec_paramgen_curve:P-521", BOTH),
        ("ec -pkeyopt ec_paramgen_curve:brainpoolP256r1", &["-tls1_2"]),
        // Ed448 is missing because the `s_server` of OpenSSL 3.0.19 fails with it, even for `s_client`.
        ("ed25519", BOTH),
        ("rsa:1024", BOTH),
        ("rsa-pss -pkeyopt rsa_keygen_bits:1024", &["-tls1_3"]),
    ] {
        // Without extensions, `x509 -req` makes a version 1 certificate up to OpenSSL 3.1.
        let name = cases.len();
        stdout_of(
            netns,
            &mut openssl(&format!(
                "req -new -nodes -subj /CN=test -newkey {key} -keyout {name}.key -out {name}.csr"
            )),
        );
        stdout_of(
            netns,
            &mut openssl(&format!("x509 -req -in {name}.csr -signkey {name}.key -out {name}.crt")),
        );
        for version in versions {
            let port = 4430 + cases.len() as u16;
            let mut server = openssl(&format!(
                "s_server -4 -accept {port} -www {version} -cipher DEFAULT@SECLEVEL=0 -key {name}.key -cert {name}.crt"
            ));
            servers.push(KillOnDrop(
                netns.spawn(server.stdout(Stdio::null()).stderr(Stdio::null())).expect("openssl"),
            ));
            services += &site.service(
                &format!("port{port}"),
                port,
                "[service.health]\nkind = \"https\"\ntimeout = \"5s\"",
            );
            cases.push(format!("{key} {version}"));
        }
    }
    site.start(&services);
    for (service, case) in cases.iter().enumerate() {
        println!("{case}");
        // Negative control: the second backend has no server.
        site.until_health(1, service, ["healthy", "unhealthy"]);
    }
}
