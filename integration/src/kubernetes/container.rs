//! Runs the container of a member's pod with bubblewrap: its arguments, environment, mounts, capabilities, probes and
//! preStop hook all come from the Pod. Resources and the seccomp profile are not applied.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx::lab::metrics;
use serde_json::Value;

use super::kubelet::Environment;
use super::{Host, items, spawn, text, volumes};
use crate::{KillOnDrop, program};

/// The image's entry point.
const PROGRAM: &str = "/usr/bin/phalanx";
/// The image has the program, and this machine's libraries.
const IMAGE: &str = "--ro-bind /lib /lib --ro-bind-try /lib64 /lib64 --clearenv --setenv PATH /usr/bin";
/// What a container runtime does for every container.
const RUNTIME: &str = "--die-with-parent --unshare-pid --as-pid-1 --proc /proc --ro-bind /proc/sys /proc/sys --ro-bind /sys /sys --dev /dev";
/// The only address that [`metrics::get`] can probe.
const ADMIN: (&str, u64) = ("127.0.0.1", 7980);

/// A pod whose volumes exist.
pub(super) struct Sandbox {
    node: Arc<Host>,
    container: Value,
    /// The options of `bwrap`.
    options: Vec<String>,
    log: PathBuf,
}

impl Sandbox {
    /// Returns `None` if a volume cannot be created yet.
    pub(super) fn prepare(environment: &Environment, node: &Arc<Host>, pod: &Value) -> Option<Self> {
        let container = pod["spec"]["containers"][0].clone();
        let mut options: Vec<String> =
            IMAGE.split(' ').chain(RUNTIME.split(' ')).map(str::to_owned).collect();
        let mut add = |words: &[&str]| options.extend(words.iter().map(|word| (*word).to_owned()));
        add(&["--ro-bind", program().to_str()?, PROGRAM]);
        for mount in items(&container["volumeMounts"]) {
            let volume =
                items(&pod["spec"]["volumes"]).iter().find(|volume| volume["name"] == mount["name"])?;
            let bind = if mount["readOnly"] == true { "--ro-bind" } else { "--dev-bind" };
            add(&[bind, volumes::create(environment, pod, volume)?.to_str()?, text(&mount["mountPath"])]);
        }
        add(&["--setenv", "KUBERNETES_SERVICE_HOST", &environment.api_address.ip().to_string()]);
        add(&["--setenv", "KUBERNETES_SERVICE_PORT", &environment.api_address.port().to_string()]);
        for variable in items(&container["env"]) {
            add(&["--setenv", text(&variable["name"]), volumes::field(pod, &variable["valueFrom"])]);
        }
        let security = &container["securityContext"];
        for capability in items(&security["capabilities"]["drop"]) {
            add(&["--cap-drop", text(capability)]);
        }
        for capability in items(&security["capabilities"]["add"]) {
            add(&["--cap-add", &format!("CAP_{}", text(capability))]);
        }
        if security["readOnlyRootFilesystem"] == true {
            add(&["--remount-ro", "/"]);
        }
        Some(Self {
            node: node.clone(),
            container,
            options,
            log: environment.logs.join(format!("{}.log", node.name)),
        })
    }

    pub(super) fn start(&self) -> Container<'_> {
        let process = self.execute(Some(PROGRAM), &self.container["args"]);
        let probe = |name: &str| Probe {
            spec: &self.container[name],
            due: Instant::now(),
            failures: 0,
            command: None,
        };
        Container {
            sandbox: self,
            process,
            startup: Some(probe("startupProbe")),
            readiness: probe("readinessProbe"),
            liveness: probe("livenessProbe"),
            is_ready: false,
        }
    }

    fn execute(&self, program: Option<&str>, arguments: &Value) -> KillOnDrop {
        let mut command = Command::new("bwrap");
        command.args(&self.options).args(program).args(items(arguments).iter().map(text));
        spawn(&self.node.netns, &mut command, &self.log)
    }
}

/// A running container, which is killed on drop.
pub(super) struct Container<'a> {
    sandbox: &'a Sandbox,
    process: KillOnDrop,
    /// `None` once it has succeeded.
    startup: Option<Probe<'a>>,
    readiness: Probe<'a>,
    liveness: Probe<'a>,
    is_ready: bool,
}

impl Container<'_> {
    /// Returns the process that `bwrap` has started.
    pub(super) fn pid(&self) -> Option<u32> {
        let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", self.process.0.id()));
        children.ok()?.trim().parse().ok()
    }

    /// Runs the probes that are due. Returns the container's readiness, or the reason to restart it.
    pub(super) fn probe(&mut self) -> Result<bool, String> {
        if let Some(status) = self.process.0.try_wait().unwrap() {
            return Err(format!("the member ended with {status}"));
        }
        if let Some(startup) = &mut self.startup {
            match startup.poll(self.sandbox) {
                Some(true) => self.startup = None,
                Some(false) => return Err("the startup probe failed".to_owned()),
                None => return Ok(false),
            }
        }
        if self.liveness.poll(self.sandbox) == Some(false) {
            return Err("the liveness probe failed".to_owned());
        }
        self.is_ready = self.readiness.poll(self.sandbox).unwrap_or(self.is_ready);
        Ok(self.is_ready)
    }

    /// Runs the preStop hook and sends SIGTERM. Fails unless both end well before `deadline`.
    pub(super) fn terminate(mut self, deadline: Instant) -> Result<(), String> {
        let command = &self.sandbox.container["lifecycle"]["preStop"]["exec"]["command"];
        let hook = wait(&mut self.sandbox.execute(None, command), deadline);
        let pid = self.pid().ok_or("the member ended before SIGTERM")?;
        // SAFETY: kill has no memory effects. The process is the child of a child that has not been reaped.
        unsafe { libc::kill(pid.cast_signed(), libc::SIGTERM) };
        match (hook, wait(&mut self.process, deadline)) {
            (Some(hook), Some(member)) if hook.success() && member.success() => Ok(()),
            (hook, member) => {
                Err(format!("the preStop hook ended with {hook:?}, and the member with {member:?}"))
            }
        }
    }
}

struct Probe<'a> {
    spec: &'a Value,
    due: Instant,
    failures: u64,
    /// The command of an `exec` probe, while it runs.
    command: Option<KillOnDrop>,
}

impl Probe<'_> {
    /// Returns true after a success, and false after `failureThreshold` consecutive failures.
    fn poll(&mut self, sandbox: &Sandbox) -> Option<bool> {
        if Instant::now() < self.due {
            return None;
        }
        let passed = if let Some(http) = self.spec.get("httpGet") {
            assert_eq!((text(&http["host"]), http["port"].as_u64()?), ADMIN);
            matches!(metrics::get(&sandbox.node.netns, text(&http["path"])), Ok((200..400, _)))
        } else {
            let command =
                self.command.get_or_insert_with(|| sandbox.execute(None, &self.spec["exec"]["command"]));
            let status = command.0.try_wait().unwrap()?;
            self.command = None;
            status.success()
        };
        self.due = Instant::now() + Duration::from_secs(self.spec["periodSeconds"].as_u64()?);
        self.failures = if passed { 0 } else { self.failures + 1 };
        (passed || self.failures >= self.spec["failureThreshold"].as_u64()?).then_some(passed)
    }
}

fn wait(process: &mut KillOnDrop, deadline: Instant) -> Option<ExitStatus> {
    loop {
        let status = process.0.try_wait().unwrap();
        if status.is_some() || Instant::now() >= deadline {
            return status;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}
