//! HTTP traffic from wrk and a slow download against nginx. Every response body is verified.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use phalanx_integration::{KillOnDrop, at, site, start_members};
use phalanx_lab::netns::Netns;
use phalanx_lab::{Lab, LabAction, LabOptions};
use serde_json::Value;

/// The size of the file that wrk fetches: more than one TCP window.
const SMALL_BYTES: usize = 40_000;
/// The size of the slow download, which exceeds all buffers on the path.
const LARGE_BYTES: usize = 24 << 20;
const WRK_CONNECTIONS: u32 = 100;
const WRK_DURATION: Duration = Duration::from_secs(10);
/// Compares every body with the file and prints the counts as JSON. Each connection sends a request about every 0.1 s,
/// so that the clients do not saturate the machine.
const WRK_SCRIPT: &str = r#"
local threads = {}
function setup(thread) table.insert(threads, thread) end
function init(args)
    local file = io.open(args[1], "rb")
    expected = file:read("*a")
    file:close()
    good = 0
    bad = 0
end
function delay() return math.random(50, 150) end
function response(status, headers, body)
    if status == 200 and body == expected then good = good + 1 else bad = bad + 1 end
end
function done(summary, latency, requests)
    local good, bad = 0, 0
    for _, thread in ipairs(threads) do
        good = good + thread:get("good")
        bad = bad + thread:get("bad")
    end
    local e = summary.errors
    io.write(string.format(
        '\nRESULT {"good":%d,"bad":%d,"connect":%d,"read":%d,"write":%d,"status":%d,"timeout":%d}\n',
        good, bad, e.connect, e.read, e.write, e.status, e.timeout))
end
"#;

/// Generates content in which no two ranges are equal, so that misplaced bytes are detected.
fn body(length: usize) -> Vec<u8> {
    (0..length.div_ceil(8) as u64)
        .flat_map(|word| word.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29).to_le_bytes())
        .take(length)
        .collect()
}

fn start_nginx(netns: &Netns, number: u32, directory: &Path, target: SocketAddr) -> KillOnDrop {
    let d = directory.display();
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path {d}/nginx{number}-{kind};"))
        .join(" ");
    let text = format!(
        "daemon off; master_process off; pid {d}/nginx{number}.pid; error_log {d}/nginx{number}.log;\n\
         events {{ worker_connections 4096; }}\n\
         http {{ access_log off; {temporary} keepalive_requests 1000000; default_type application/octet-stream;\n\
         server {{ listen {target}; root {d}/www; }} }}\n"
    );
    let file = directory.join(format!("nginx{number}.conf"));
    fs::write(&file, text).expect("write");
    let mut command = Command::new("nginx");
    command.arg("-c").arg(&file).arg("-e").arg(directory.join(format!("nginx{number}.log")));
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let mut process = KillOnDrop(netns.spawn(&mut command).expect("nginx: apt-get install nginx-light"));
    let start = Instant::now();
    while netns.connect(target, Duration::from_millis(200)).is_err() {
        if let Some(status) = process.0.try_wait().expect("wait") {
            let log = fs::read_to_string(directory.join(format!("nginx{number}.log"))).unwrap_or_default();
            panic!("nginx {number} ended with {status}: {log}");
        }
        assert!(start.elapsed() < Duration::from_secs(5), "nginx {number} does not listen");
        sleep(Duration::from_millis(20));
    }
    process
}

/// The results of wrk and of the slow download.
struct Outcome {
    wrk: Value,
    /// `Ok` if the slow download matched the file.
    download: Result<(), String>,
}

impl Outcome {
    fn count(&self, what: &str) -> u64 {
        self.wrk[what].as_u64().expect("a number")
    }

    fn errors(&self) -> u64 {
        ["bad", "connect", "read", "write", "status", "timeout"].iter().map(|what| self.count(what)).sum()
    }
}

/// Downloads `path` slowly, over about `at_least`, and compares it with the file.
fn download(client: &Netns, target: SocketAddr, path: &Path, at_least: Duration) -> Result<(), String> {
    let describe = |error: std::io::Error| error.to_string();
    let expected = fs::read(path).map_err(describe)?;
    let mut stream = client.connect(target, Duration::from_secs(5)).map_err(|error| format!("{error:#}"))?;
    stream.set_read_timeout(Some(Duration::from_secs(30))).map_err(describe)?;
    let name = path.file_name().unwrap_or_default().display();
    write!(stream, "GET /{name} HTTP/1.1\r\nHost: phalanx\r\nConnection: close\r\n\r\n").map_err(describe)?;
    let mut answer = Vec::with_capacity(expected.len() + 1024);
    let mut buffer = vec![0; 256 << 10];
    let pause = at_least / (expected.len() / buffer.len()) as u32;
    loop {
        let count = stream.read(&mut buffer).map_err(describe)?;
        if count == 0 {
            break;
        }
        answer.extend_from_slice(&buffer[..count]);
        sleep(pause.mul_f64(count as f64 / buffer.len() as f64));
    }
    let head = answer.windows(4).position(|end| end == b"\r\n\r\n").ok_or("no end of the header")?;
    if !answer.starts_with(b"HTTP/1.1 200 ") {
        return Err(String::from_utf8_lossy(&answer[..head]).into_owned());
    }
    let body = &answer[head + 4..];
    if body == expected {
        Ok(())
    } else {
        Err(format!("{} bytes of {} or others", body.len(), expected.len()))
    }
}

fn run(options: LabOptions) -> Outcome {
    let directory = tempfile::tempdir().expect("a directory");
    let www = directory.path().join("www");
    fs::create_dir(&www).expect("a directory");
    let small = www.join("small.bin");
    let large = www.join("large.bin");
    fs::write(&small, body(SMALL_BYTES)).expect("write");
    fs::write(&large, body(LARGE_BYTES)).expect("write");
    let script = directory.path().join("compare.lua");
    fs::write(&script, WRK_SCRIPT).expect("write");

    let mut lab = Lab::new(LabOptions { traffic: false, ..options }).expect("a site");
    let target = lab.world().target();
    let servers: Vec<KillOnDrop> = lab
        .world()
        .backends
        .iter()
        .map(|host| start_nginx(&host.netns, host.number, directory.path(), target))
        .collect();
    start_members(&mut lab);

    let mut command = Command::new("wrk");
    command
        .args(["--threads", "1", "--connections", &WRK_CONNECTIONS.to_string()])
        .args(["--duration", &format!("{}s", WRK_DURATION.as_secs()), "--timeout", "5s", "--script"])
        .arg(&script)
        .arg(format!("http://{target}/small.bin"))
        .arg("--")
        .arg(&small);
    command.stdin(Stdio::null()).stdout(Stdio::piped());
    let wrk = lab.world().client.spawn(&mut command).expect("wrk: apt-get install wrk");
    let mut wrk = KillOnDrop(wrk);

    let mut events = lab.options().events.clone();
    events.sort_by_key(|event| event.at);
    // The thread gets its own handle to the client's namespace.
    let download = lab
        .world()
        .client
        .try_clone()
        .map(|client| {
            std::thread::spawn(move || download(&client, target, &large, WRK_DURATION.mul_f64(0.8)))
        })
        .expect("a thread");
    let start = Instant::now();
    let mut events = events.into_iter().peekable();
    while wrk.0.try_wait().expect("wait").is_none() {
        while let Some(event) = events.next_if(|event| event.at <= start.elapsed()) {
            lab.carry_out(event.action).expect("done");
        }
        lab.poll().expect("poll");
        assert!(start.elapsed() < 4 * WRK_DURATION, "wrk does not end");
        sleep(Duration::from_millis(10));
    }
    assert!(events.next().is_none(), "all was done while wrk ran");
    let mut text = String::new();
    wrk.0.stdout.take().expect("a pipe").read_to_string(&mut text).expect("text");
    println!("{text}");
    let result = text.lines().find_map(|line| line.strip_prefix("RESULT ")).expect("a result");
    let outcome = Outcome {
        wrk: serde_json::from_str(result).expect("JSON"),
        download: download.join().expect("the download's thread"),
    };
    println!("slow download: {:?}", outcome.download);
    assert_eq!(lab.problems(), [""; 0]);
    drop(servers);
    outcome
}

fn killed() -> LabOptions {
    site(
        0,
        &[
            at(2.0, LabAction::AddBackend(None)),
            at(2.1, LabAction::AddBackend(None)),
            at(2.2, LabAction::DrainBackend(1)),
            at(4.0, LabAction::Kill(2)),
        ],
    )
}

fn assert_no_errors(outcome: &Outcome) {
    assert_eq!(outcome.errors(), 0, "{}", outcome.wrk);
    // Each connection makes about ten requests per second. Require half of that.
    let expected = WRK_DURATION.as_secs() * u64::from(WRK_CONNECTIONS) * 10;
    assert!(outcome.count("good") > expected / 2, "only {} bodies", outcome.count("good"));
    assert_eq!(outcome.download, Ok(()));
}

#[test]
fn nginx_and_wrk_are_unaffected_by_a_kill() {
    assert_no_errors(&run(killed()));
}

#[test]
fn wrk_sees_errors_without_replication() {
    let outcome = run(LabOptions { replication: false, ..killed() });
    assert!(outcome.errors() > 0, "nothing broke: the other tests prove nothing: {}", outcome.wrk);
}
