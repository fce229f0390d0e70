//! Member processes: writes their configuration files, and starts, signals and stops them.

use std::fmt::Write as _;
use std::fs::{self, File, OpenOptions};
use std::io::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use phalanx_forwarder::ForwarderKind;
use rustix::process::{Pid, Signal, kill_process};

use super::metrics::ADMIN;
use super::netns::Netns;
use super::services::nat_port;
use super::signal_setup::await_hangup_handling;
use super::topology::{SERVICE_PORT, nat_gateway};

/// The settings from which the members' configuration files are generated.
#[derive(Clone, Debug)]
pub struct ClusterFile {
    /// The seed addresses through which members find the cluster.
    pub seeds: Vec<IpAddr>,
    /// The value of `cluster.replication`.
    pub replication: bool,
    /// The value of `cluster.scoring`: "rendezvous" or one of the CRC-8 variants.
    pub scoring: String,
    /// The value of `member.cache`.
    pub cache: String,
    /// The forwarding method to backends: "l2", "ipip", "gue", "nat" or "snat".
    pub method: String,
    /// The service's VIP.
    pub service: IpAddr,
    /// The name of the service on that VIP.
    pub name: String,
    /// The names and addresses of further services, which have the same settings and backends.
    pub added_services: Vec<(&'static str, SocketAddr)>,
    /// The service's backends.
    pub backends: Vec<BackendLine>,
    /// The member's site.
    pub site: String,
    /// The gossip timing profile.
    pub profile: &'static str,
    /// Extra lines for the `[member]` section.
    pub member_lines: String,
    /// Extra lines for the `[[service]]` section.
    pub service_lines: String,
    /// Extra lines for the `[cluster]` section.
    pub cluster_lines: String,
    /// The members' forwarder.
    pub forwarder: ForwarderKind,
    /// The value of `forwarder.interfaces`.
    pub interfaces: &'static [&'static str],
    /// Extra lines for the `[forwarder]` section.
    pub forwarder_lines: String,
    /// The directory in which the member pins its BPF programs and maps.
    pub pin_dir: Option<PathBuf>,
    /// The service's protocol: "tcp" or "udp".
    pub protocol: &'static str,
    /// The value of `log.level`.
    pub log_level: String,
}

/// One backend in a lab member's configuration file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackendLine {
    /// The backend's number in the lab.
    pub number: u32,
    /// The backend's address.
    pub address: IpAddr,
    /// The backend's weight.
    pub weight: u32,
    /// A drained backend gets no new flows.
    pub drain: bool,
    /// The index of the backend's site, if members prefer local backends.
    pub site: Option<usize>,
}

impl BackendLine {
    /// Renders the fields of the backend's section. Only a NAT backend has a port.
    pub fn to_toml(self, port: Option<u16>) -> String {
        let Self { address, weight, drain, site, .. } = self;
        let site = site.map(|site| format!("site = \"{}\"\n", site_name(site))).unwrap_or_default();
        let port = port.map(|port| format!("port = {port}\n")).unwrap_or_default();
        format!("address = \"{address}\"\n{port}weight = {weight}\ndrain = {drain}\n{site}")
    }
}

/// The site name in a lab with a single site.
pub const SITE: &str = "lab";

/// Returns the name of the site with this index, in a lab with several sites.
pub fn site_name(site: usize) -> String {
    format!("site{}", site + 1)
}

/// The `[member]` line that makes members answer ARP and NDP for VIPs and NAT gateways.
pub const ANSWER_ARP: &str = "answer_arp = true\n";

/// The lab's default for `member.cache`.
pub const CACHE: &str = "learned";

/// The seed of the flow hash. It is fixed so that runs are comparable.
pub const HASH_SEED: &str = "00112233445566778899aabbccddeeff";

/// Returns false on a kernel on which a member starts only if it bypasses the firewall. The lab needs none.
fn can_ask_firewall() -> bool {
    static CAN_ASK: std::sync::LazyLock<bool> = std::sync::LazyLock::new(|| {
        !phalanx_linux::InputDetour::check_support("phalanx-test").is_err_and(|error| !error.is_permission())
    });
    *CAN_ASK
}

impl ClusterFile {
    /// Renders one member's configuration file.
    pub fn to_toml(&self, id: u32, address: IpAddr, weight: u32, key_file: &Path) -> String {
        self.settings_toml(id, address, weight, key_file) + &self.services_toml()
    }

    /// Renders one member's configuration file without the services.
    pub fn settings_toml(&self, id: u32, address: IpAddr, weight: u32, key_file: &Path) -> String {
        let pin_dir = self
            .pin_dir
            .as_ref()
            .filter(|_| !self.forwarder_lines.contains("pin_dir"))
            .map(|directory| format!("pin_dir = \"{}\"\n", directory.display()))
            .unwrap_or_default();
        let bypass = if can_ask_firewall() { "" } else { "bypass_firewall = true\n" };
        // A file that leaves the default out also tests that default.
        let cache = if self.cache == CACHE { String::new() } else { format!("cache = \"{}\"\n", self.cache) };
        let seeds: Vec<String> = self.seeds.iter().map(|seed| format!("\"{seed}\"")).collect();
        let mut text = format!(
            "[member]\nid = {id}\naddress = \"{address}\"\nweight = {weight}\nsite = \"{}\"\n{cache}\
             seeds = [{}]\n{}\n",
            self.site,
            seeds.join(", "),
            self.member_lines
        );
        // Writing to a String cannot fail.
        let _ = write!(
            text,
            "[cluster]\nname = \"lab\"\nkey_file = \"{}\"\nhash_seed = \"{HASH_SEED}\"\nscoring = \"{}\"\n\
             profile = \"{}\"\nreplication = {}\n{}\n\n\
             [forwarder]\nkind = \"{}\"\ninterfaces = {:?}\n{pin_dir}{bypass}{}\n\n\
             [admin]\nlisten = \"{ADMIN}\"\n\n[log]\nlevel = \"{}\"\n",
            key_file.display(),
            self.scoring,
            self.profile,
            self.replication,
            self.cluster_lines,
            self.forwarder.as_str(),
            self.interfaces,
            self.forwarder_lines,
            self.log_level,
        );
        text
    }

    /// Renders the `[[service]]` sections.
    pub fn services_toml(&self) -> String {
        let mut text = String::new();
        self.write_service(&mut text, &self.name, SocketAddr::new(self.service, SERVICE_PORT));
        for (name, address) in &self.added_services {
            self.write_service(&mut text, name, *address);
        }
        text
    }

    fn write_service(&self, text: &mut String, name: &str, address: SocketAddr) {
        let port = self.method.ends_with("nat").then(|| nat_port(address));
        let gateway =
            (self.method == "nat").then(|| format!("gateway = \"{}\"\n", nat_gateway(address.is_ipv6())));
        let _ = write!(
            text,
            "\n[[service]]\nname = \"{name}\"\naddress = \"{}\"\nport = {}\nprotocol = \"{}\"\nmethod = \"{}\"\n{}{}\n",
            address.ip(),
            address.port(),
            self.protocol,
            self.method,
            gateway.unwrap_or_default(),
            self.service_lines,
        );
        for backend in &self.backends {
            let _ = write!(text, "\n[[service.backend]]\n{}", backend.to_toml(port));
        }
    }
}

/// The state of a member's process.
#[derive(Debug)]
pub enum ProcessState {
    /// The member's process has not been started, or is dead.
    Down,
    /// The member's process is running.
    Running(Child),
    /// The member's process is stopped by SIGSTOP.
    Paused(Child),
    /// Sent SIGTERM, and not yet exited.
    Leaving(Child),
}

/// One member: its host and its process.
#[derive(Debug)]
pub struct Member {
    /// The member's ID.
    pub id: u32,
    /// The state of the member's process.
    pub process_state: ProcessState,
    netns: Arc<Netns>,
    program: PathBuf,
    config: PathBuf,
    log: PathBuf,
    started: Option<Instant>,
}

/// The maximum length of a Unix socket path, in bytes (unix(7)).
const SOCKET_PATH: usize = 107;

impl Member {
    /// Creates a member that is not running. Its files go in `directory`.
    pub fn new(id: u32, netns: Arc<Netns>, program: &Path, directory: &Path) -> Self {
        Self {
            id,
            process_state: ProcessState::Down,
            netns,
            program: program.to_owned(),
            config: directory.join(format!("member{id}.toml")),
            log: directory.join(format!("member{id}.log")),
            started: None,
        }
    }

    /// The path of the admin socket that [`with_socket`](Self::with_socket) configures.
    pub fn socket(&self) -> PathBuf {
        std::path::absolute(self.config.with_extension("sock")).unwrap_or_default()
    }

    /// Adds an admin socket next to the member's files to a configuration, so that the member never uses the socket of
    /// a production daemon on this machine.
    pub fn with_socket(&self, text: &str) -> String {
        let path = self.socket();
        let path = path.to_str().filter(|path| path.len() <= SOCKET_PATH).unwrap_or_default();
        text.replacen("[admin]\n", &format!("[admin]\nsocket = \"{path}\"\n"), 1)
    }

    /// The directory that [`with_state_dir`](Self::with_state_dir) configures.
    pub fn state_dir(&self) -> PathBuf {
        self.socket().with_extension("state")
    }

    /// Adds a `member.state_dir` next to the member's files to a configuration.
    pub fn with_state_dir(&self, text: &str) -> String {
        text.replacen("[member]\n", &format!("[member]\nstate_dir = \"{}\"\n", self.state_dir().display()), 1)
    }

    /// The path of the member's log.
    pub fn log_path(&self) -> &Path {
        &self.log
    }

    /// Sets the binary for the next start.
    pub fn set_program(&mut self, program: &Path) {
        program.clone_into(&mut self.program);
    }

    /// Replaces the member's configuration file atomically.
    pub fn configure(&self, text: &str) -> Result<()> {
        let draft = self.config.with_extension("new");
        fs::write(&draft, text)
            .and_then(|()| fs::rename(&draft, &self.config))
            .with_context(|| format!("cannot write {}", self.config.display()))
    }

    /// Starts the process. Call this from a thread that lives as long as the lab.
    pub fn start(&mut self) -> Result<()> {
        let log = OpenOptions::new().create(true).append(true).open(&self.log)?;
        let mut command = Command::new(&self.program);
        command.arg("run").arg("--config").arg(&self.config);
        // The lab may itself run as a service, whose state directory the members must not use.
        command.env_remove("STATE_DIRECTORY");
        // The log goes to a file that the lab quotes in its messages, so it must have no colour codes.
        command.env("NO_COLOR", "1").stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        self.process_state = ProcessState::Running(self.netns.spawn(&mut command)?);
        self.started = Some(Instant::now());
        Ok(())
    }

    /// Returns true if the process runs and is neither paused nor leaving.
    pub const fn is_running(&self) -> bool {
        matches!(self.process_state, ProcessState::Running(_))
    }

    /// Returns true if the process exists, in any state.
    pub const fn has_process(&self) -> bool {
        !matches!(self.process_state, ProcessState::Down)
    }

    /// The process's ID, if it exists.
    pub(crate) fn pid(&self) -> Option<u32> {
        self.child().map(Child::id)
    }

    const fn child(&self) -> Option<&Child> {
        match &self.process_state {
            ProcessState::Running(child) | ProcessState::Paused(child) | ProcessState::Leaving(child) => {
                Some(child)
            }
            ProcessState::Down => None,
        }
    }

    /// The time since the latest start.
    pub(crate) fn uptime(&self) -> Option<Duration> {
        self.started.map(|at| at.elapsed())
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) -> Result<()> {
        if let ProcessState::Running(mut child)
        | ProcessState::Paused(mut child)
        | ProcessState::Leaving(mut child) = std::mem::replace(&mut self.process_state, ProcessState::Down)
        {
            child.kill()?;
            child.wait()?;
        }
        Ok(())
    }

    /// Pauses the member's process with SIGSTOP.
    pub fn pause(&mut self) -> Result<()> {
        self.signal(Signal::STOP)?;
        self.process_state = match std::mem::replace(&mut self.process_state, ProcessState::Down) {
            ProcessState::Running(child) => ProcessState::Paused(child),
            other => other,
        };
        Ok(())
    }

    /// Resumes the member's process with SIGCONT.
    pub fn resume(&mut self) -> Result<()> {
        self.signal(Signal::CONT)?;
        self.process_state = match std::mem::replace(&mut self.process_state, ProcessState::Down) {
            ProcessState::Paused(child) => ProcessState::Running(child),
            other => other,
        };
        Ok(())
    }

    /// Sends SIGTERM, which starts a graceful leave. Does not wait for it.
    pub fn leave(&mut self) -> Result<()> {
        self.signal(Signal::TERM)?;
        self.process_state = match std::mem::replace(&mut self.process_state, ProcessState::Down) {
            ProcessState::Running(child) | ProcessState::Paused(child) => ProcessState::Leaving(child),
            other => other,
        };
        Ok(())
    }

    /// Sends SIGHUP to reload the configuration. If the process has just started, waits for its signal handlers first.
    pub fn reload(&self) -> Result<()> {
        if let Some((pid, started)) = self.pid().zip(self.started) {
            await_hangup_handling(pid, started);
        }
        self.signal(Signal::HUP)
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        let Some(child) = self.child() else { return Ok(()) };
        // The child has not been reaped, so its PID has not been reused.
        kill_process(Pid::from_child(child), signal)
            .with_context(|| format!("cannot send signal {} to member {}", signal.as_raw(), self.id))
    }

    /// Checks whether the process has exited. Returns a description of the exit, unless it was a successful graceful
    /// leave.
    pub fn poll_exit(&mut self) -> Result<Option<String>> {
        let (child, leaving) = match &mut self.process_state {
            ProcessState::Running(child) | ProcessState::Paused(child) => (child, false),
            ProcessState::Leaving(child) => (child, true),
            ProcessState::Down => return Ok(None),
        };
        let Some(status) = child.try_wait()? else { return Ok(None) };
        self.process_state = ProcessState::Down;
        if leaving && status.success() {
            return Ok(None);
        }
        let how = match (status.code(), status.signal()) {
            (Some(code), _) => format!("exit status {code}"),
            (None, Some(signal)) => format!("signal {signal}"),
            (None, None) => "an unknown status".to_owned(),
        };
        Ok(Some(format!("member {} exited with {how}{}", self.id, self.log_tail())))
    }

    /// Returns the last lines of the member's log, for use in a message.
    pub fn log_tail(&self) -> String {
        let text = fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = text.lines().rev().take(3).collect();
        lines.iter().rev().fold(String::new(), |text, line| text + "\n    " + line)
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        // If killing fails, the member's process still dies with the lab's thread.
        let _ = self.kill();
    }
}

/// Writes a new cluster key to a file that only its owner can read.
pub fn write_key(path: &Path) -> Result<()> {
    let mut key = [0; 32];
    File::open("/dev/urandom").and_then(|mut file| std::io::Read::read_exact(&mut file, &mut key))?;
    let text = key.iter().fold(String::new(), |text, byte| text + &format!("{byte:02x}"));
    let mut file = OpenOptions::new().create_new(true).write(true).mode(0o600).open(path)?;
    writeln!(file, "{text}").with_context(|| format!("cannot write the cluster key {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example() -> ClusterFile {
        ClusterFile {
            seeds: vec!["10.0.1.11".parse().unwrap(), "10.0.1.12".parse().unwrap()],
            replication: false,
            scoring: "rendezvous".to_owned(),
            cache: "off".to_owned(),
            method: "l2".to_owned(),
            service: "192.0.2.1".parse().unwrap(),
            name: "web".to_owned(),
            added_services: vec![("other", "192.0.2.2:81".parse().unwrap())],
            backends: vec![BackendLine {
                number: 1,
                address: "10.0.1.101".parse().unwrap(),
                weight: 100,
                drain: true,
                site: None,
            }],
            site: SITE.to_owned(),
            profile: "lan",
            member_lines: "route_table = 100\n".to_owned(),
            service_lines: "idle_timeout = \"10s\"".to_owned(),
            cluster_lines: String::new(),
            forwarder: ForwarderKind::Rawsock,
            interfaces: &["eth0", "eth1"],
            forwarder_lines: "max_flows = 100".to_owned(),
            pin_dir: None,
            protocol: "udp",
            log_level: "info".to_owned(),
        }
    }

    #[test]
    fn configuration_is_valid_toml_with_the_given_settings() {
        let text = example().to_toml(2, "10.0.1.12".parse().unwrap(), 50, Path::new("/tmp/key"));
        let file: toml::Table = text.parse().unwrap();
        assert_eq!(file["member"]["id"].as_integer(), Some(2));
        assert_eq!(file["member"]["seeds"].as_array().map(Vec::len), Some(2));
        assert_eq!(file["member"]["route_table"].as_integer(), Some(100));
        assert_eq!(file["cluster"]["replication"].as_bool(), Some(false));
        assert_eq!(file["forwarder"]["max_flows"].as_integer(), Some(100));
        assert_eq!(file["service"][0]["protocol"].as_str(), Some("udp"));
        assert_eq!(file["service"][0]["idle_timeout"].as_str(), Some("10s"));
        assert_eq!(file["service"][0]["backend"][0]["drain"].as_bool(), Some(true));
        assert_eq!(file["forwarder"]["interfaces"][1].as_str(), Some("eth1"));
        assert_eq!(file["service"][1]["port"].as_integer(), Some(81));
        assert_eq!(file["service"][1]["backend"], file["service"][0]["backend"]);
    }

    #[test]
    fn nat_services_share_the_gateway_but_not_the_backend_port() {
        let added_services = vec![("other", "192.0.2.2:80".parse().unwrap())];
        let text = ClusterFile { method: "nat".to_owned(), added_services, ..example() }.services_toml();
        let file: toml::Table = text.parse().unwrap();
        for (service, port) in [(0, 8080), (1, 8081)] {
            assert_eq!(file["service"][service]["gateway"].as_str(), Some("10.0.1.254"));
            assert_eq!(file["service"][service]["backend"][0]["port"].as_integer(), Some(port));
        }
    }
}
