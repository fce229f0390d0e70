//! Real HTTP traffic: wrk in the client's namespace, nginx on each backend, and a new connection for every request.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use phalanx_integration::{KillOnDrop, SOON};
use phalanx_lab::netns::Netns;
use phalanx_lab::network::{Host, SERVICE_PORT, World};
use tempfile::TempDir;

use super::generator::{Load, Tally};
use super::{cpu, snmp};

/// wrk has no rate limit, so each of its connections waits this long on average between the handshake and the request.
const MEAN_DELAY_MS: u32 = 20;
/// Makes wrk open a new connection for each request.
pub(super) const CLOSE: &str = "wrk.headers['Connection'] = 'close'\n";
/// The size in bytes of the file `/large`.
pub(super) const LARGE_BYTES: usize = 1_000_000;
/// Prints the numbers of responses and of errors, and wrk's CPU seconds.
const DONE: &str = r#"
function done(summary)
    local e = summary.errors
    print("RESULT", summary.requests, e.connect + e.read + e.write + e.status + e.timeout, os.clock())
end
"#;

/// The client and the servers of a network that was built for HTTP.
#[derive(Debug)]
pub struct Http {
    client: Netns,
    target: SocketAddr,
    servers: Vec<KillOnDrop>,
    _directory: TempDir,
}

impl Http {
    /// Starts nginx on all backends. Requests will go to `target`.
    pub(super) fn start(world: &World, target: SocketAddr) -> Result<Self> {
        let directory = tempfile::tempdir()?;

        let servers =
            world.backends.iter().map(|host| nginx(host, directory.path())).collect::<Result<_>>()?;
        Ok(Self { client: world.client.try_clone()?, target, servers, _directory: directory })
    }

    /// Sends requests for the duration of `load`, at no more than its rate. The tally's CPU time is all that wrk and
    /// nginx used, and its packets count as lost in proportion to wrk's errors.
    pub(super) fn run(&self, load: &Load) -> Result<Tally> {
        let start = Instant::now();
        let segments = self.segments_sent()?;
        let servers = self.servers_cpu()?;
        let delay =
            format!("function delay() return math.random({MEAN_DELAY_MS} / 2, {MEAN_DELAY_MS} * 3 / 2) end");
        let clients = load.rate * MEAN_DELAY_MS / 1000;
        let Report { responses, errors, cpu } =
            wrk(&self.client, self.target, 1, clients, load.duration(), &format!("{CLOSE}{delay}"))?;
        let sent = self.segments_sent()? - segments;
        Ok(Tally {
            connections: responses as u64,
            sent: sent as u64,
            arrived: (sent * responses / (responses + errors)) as u64,
            cpu: cpu + self.servers_cpu()?.saturating_sub(servers),
            elapsed: start.elapsed(),
            ..Tally::default()
        })
    }

    fn segments_sent(&self) -> Result<f64> {
        self.client.enter(|| snmp::counter("/proc/thread-self/net/snmp", "Tcp:", "OutSegs"))?
    }

    fn servers_cpu(&self) -> Result<Duration> {
        self.servers.iter().map(|server| cpu::of_process(server.0.id())).sum()
    }
}

/// The result of [`wrk`].
pub(super) struct Report {
    pub(super) responses: f64,
    pub(super) errors: f64,
    pub(super) cpu: Duration,
}

/// Runs wrk for `time`, which is whole seconds. `lua` is added to its script.
pub(super) fn wrk(
    netns: &Netns,
    target: SocketAddr,
    threads: u32,
    clients: u32,
    time: Duration,
    lua: &str,
) -> Result<Report> {
    let script = tempfile::NamedTempFile::new()?;
    fs::write(&script, [lua, DONE].concat())?;
    let mut wrk = Command::new("wrk");
    wrk.args(["--threads", &threads.to_string(), "--timeout", "5s"])
        .args(["--connections", &clients.to_string()])
        .args(["--duration", &time.as_secs().max(1).to_string(), "--script"])
        .arg(script.path())
        .arg(format!("http://{target}/"))
        .stdout(Stdio::piped());
    let output = netns.spawn(&mut wrk).context("HTTP needs wrk")?.wait_with_output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let result = text.lines().find_map(|line| line.strip_prefix("RESULT")).unwrap_or_default();
    let numbers: Vec<f64> = result.split_whitespace().map(str::parse).collect::<Result<_, _>>()?;
    let [responses, errors, seconds] =
        numbers.try_into().ok().with_context(|| format!("wrk failed: {text}"))?;
    ensure!(responses > 0.0, "wrk got no response: {text}");
    Ok(Report { responses, errors, cpu: Duration::from_secs_f64(seconds) })
}

/// Starts nginx as a single process, and waits until it listens.
pub(super) fn nginx(host: &Host, directory: &Path) -> Result<KillOnDrop> {
    let file = directory.join(format!("nginx{}.conf", host.number));
    let prefix = file.display();
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path {prefix}.{kind};"))
        .concat();
    fs::write(format!("{prefix}.large"), vec![b'x'; LARGE_BYTES])?;
    // `mirror` makes nginx read a request's body before it responds.
    let text = format!(
        "daemon off; master_process off; pid {prefix}.pid; error_log stderr; events {{ worker_connections 16384; }}\n\
         http {{ access_log off; {temporary} server {{ listen [::]:{SERVICE_PORT} ipv6only=off backlog=4096; \
         location / {{ return 200 ok; }} location = /large {{ alias {prefix}.large; }} \
         location = /upload {{ client_body_buffer_size 2m; mirror /; empty_gif; }} }} }}\n"
    );
    fs::write(&file, text)?;
    let mut command = Command::new("nginx");
    command.args(["-e", "stderr", "-c"]).arg(&file);
    let mut server = KillOnDrop(host.netns.spawn(&mut command).context("HTTP needs nginx")?);
    let start = Instant::now();
    while host.netns.connect(SocketAddr::new(host.v4, SERVICE_PORT), SOON).is_err() {
        ensure!(server.0.try_wait()?.is_none() && start.elapsed() < SOON, "nginx does not listen");
        sleep(Duration::from_millis(20));
    }
    Ok(server)
}
