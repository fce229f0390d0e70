//! Checks of a body, of DNS, of the backend's own address and by a script, against real servers.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::process::Command;

use phalanx_integration::server::Server;
use phalanx_integration::{Site, stdout_of};
use phalanx_lab::netns::Netns;

/// The MD5 digest of a million times `a`, which is a published test vector.
const MILLION_A: &str = "7707d6ae4e027c70eea2a935c2296f21";

const NOERROR: u8 = 0;
const REFUSED: u8 = 5;

/// Answers with status 203 and a million times `letter`, in chunks.
fn send_page(mut stream: &TcpStream, letter: &str) -> io::Result<()> {
    let _ = stream.read(&mut [0; 1024])?;
    let chunks = format!("3e8\r\n{}\r\n", letter.repeat(1000)).repeat(1000);
    stream.write_all(
        format!("HTTP/1.1 203 OK\r\ntransfer-encoding: chunked\r\n\r\n{chunks}0\r\n\r\n").as_bytes(),
    )
}

/// Answers DNS queries over UDP and TCP with the response code `code`.
fn serve_dns(netns: &Netns, address: SocketAddr, code: u8) {
    let respond = move |query: &[u8]| [&query[..2], &[0x81, code], &query[4..]].concat();
    let socket = netns.enter(|| UdpSocket::bind(address)).expect("enter").expect("bind");
    std::thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut query) {
            // A late response to another query must be ignored.
            let _ = socket.send_to(&[&[!query[0]], &query[1..length]].concat(), client);
            let _ = socket.send_to(&respond(&query[..length]), client);
        }
    });
    Server::start(netns, address, move |mut stream| {
        let mut query = [0; 512];
        let length = stream.read(&mut query)?;
        stream.write_all(&[&query[..2], &respond(&query[2..length])].concat())
    })
    .detach();
}

/// In each service the first backend passes, and the second one fails. Services from the file come first.
fn each_kind_tells_good_from_bad(ipv6: bool) {
    let mut site = Site::builder(1).ipv6(ipv6).build();
    let [good, bad] = [0, 1].map(|index| &site.world.backends[index]);
    for (backend, letter, code) in [(good, "a", NOERROR), (bad, "b", REFUSED)] {
        Server::start(&backend.netns, site.vip(80), move |stream| send_page(stream, letter)).detach();
        serve_dns(&backend.netns, site.vip(53), code);
    }
    serve_dns(&good.netns, SocketAddr::new(good.address(ipv6), 54), NOERROR);
    serve_dns(&bad.netns, site.vip(54), NOERROR);
    let service = |name, port, protocol, lines: &str| {
        let health = format!("[service.health]\ninterval = \"2s\"\ntimeout = \"10s\"\nfall = 1\n{lines}");
        site.service(name, port, &format!("protocol = \"{protocol}\"\n{health}"))
    };
    // The script lists its descriptors. It must inherit only those that any child of the test does.
    let inherited = stdout_of(&good.netns, Command::new("ls").args(["-m", "/proc/self/fd"]));
    let script_reason = format!("script exited with status 1 instead of 0: {}", inherited.trim());
    let script = format!("ls -m /proc/self/fd; test $PHALANX_BACKEND = {}", good.address(ipv6));
    let in_file = service(
        "script",
        1,
        "udp",
        &format!("kind = \"script\"\ncommand = [\"/bin/sh\", \"-c\", \"{script}\"]"),
    );
    let page = "kind = \"http\"\nport = 80\nexpect_status = [404, \"200-299\"]";
    let dns = "kind = \"dns\"\nquery_name = \"example.org\"\nquery_type = \"A\"";
    let refused = "DNS query \"example.org A\" got REFUSED instead of NOERROR";
    let applied = [
        ("digest", 80, "tcp", format!("{page}\nexpect_md5 = \"{MILLION_A}\""), "instead of 7707d6ae"),
        (
            "text",
            81,
            "tcp",
            format!("{page}\nexpect_body = \"aa\""),
            "body lacks \"aa\" (1000000 bytes: \"bbb",
        ),
        ("dns-tcp", 53, "tcp", dns.to_owned(), refused),
        ("dns-udp", 53, "udp", dns.to_owned(), refused),
        ("own-tcp", 54, "tcp", "kind = \"tcp\"\ntarget = \"backend\"".to_owned(), "refused"),
        ("own-udp", 54, "udp", format!("{dns}\ntarget = \"backend\""), "port unreachable"),
    ];
    let definitions: String = applied
        .iter()
        .map(|(name, port, protocol, lines, _)| service(name, *port, protocol, lines))
        .collect();
    let file = site.directory.path().join("services.toml");
    let apply = ["apply", file.to_str().expect("UTF-8")];
    std::fs::write(&file, definitions).expect("write");
    site.start(&in_file);
    site.run_ok(1, &apply);

    let reasons = applied.iter().map(|(name, .., reason)| (*name, *reason));
    for (name, expected) in reasons.chain([("script", script_reason.as_str())]) {
        let services = site.ask(1, "/v1/services");
        let mut services = services["services"].as_array().expect("a list").iter();
        let index = services.position(|service| service["name"] == name).expect("the service");
        site.until_health(1, index, ["healthy", "unhealthy"]);
        let reason = site.backend_status(1, index, 1)["reason"].as_str().expect("a reason").to_owned();
        assert!(
            if name == "script" { reason == expected } else { reason.contains(expected) },
            "{name}: {reason}"
        );
    }

    std::fs::write(&file, site.run_ok(1, &["export"])).expect("write");
    let tag = || site.ask(1, "/v1/services")["catalog"]["etag"].take();
    let before = tag();
    site.run_ok(1, &apply);
    std::fs::write(&file, site.run_ok(1, &["export", "--source", "file"])).expect("write");
    let refusal = site.phalanx(1, &apply);
    assert_eq!(refusal.status.code(), Some(2), "{refusal:?}");
    assert!(
        String::from_utf8_lossy(&refusal.stderr).contains("keep service script in the file"),
        "{refusal:?}"
    );
    assert!(before.is_string() && tag() == before);
}

#[test]
fn each_kind_works() {
    for ipv6 in [false, true] {
        each_kind_tells_good_from_bad(ipv6);
    }
}
