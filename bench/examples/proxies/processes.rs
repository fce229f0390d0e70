//! keepalived with HAProxy on one machine, for comparison. keepalived has its default timers, and tracks HAProxy's process.

use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use phalanx_lab::netns::Netns;

/// A process group, which is killed on drop.
pub(super) struct Group(Child);

impl Group {
    fn spawn(host: &Netns, command: &mut Command) -> Self {
        Self(host.spawn(command.process_group(0).stdout(Stdio::null()).stderr(Stdio::null())).unwrap())
    }

    pub(super) fn signal(&self, signal: libc::c_int) {
        // SAFETY: `kill` takes no pointers. The child has not been waited for, so the group is still its own.
        unsafe { libc::kill(-self.0.id().cast_signed(), signal) };
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        self.signal(libc::SIGKILL);
        let _ = self.0.wait();
    }
}

/// The processes of one machine.
#[derive(Default)]
pub(super) struct Proxy {
    pub(super) haproxy: Option<Group>,
    pub(super) keepalived: Option<Group>,
}

impl Proxy {
    /// Starts those that do not run.
    pub(super) fn start(&mut self, host: &Netns, directory: &Path, id: u32, [vip, backend]: [SocketAddr; 2]) {
        let file = |name: &str| directory.join(format!("{name}{id}"));
        let (address, port, pid_file) = (vip.ip(), vip.port(), file("haproxy-pid"));
        if self.haproxy.is_none() {
            let text = format!(
                "defaults\n mode tcp\n timeout connect 5s\n timeout client 30m\n timeout server 30m\n\
                 listen service\n bind :{port}\n server one {backend} check\n"
            );
            std::fs::write(file("haproxy"), text).unwrap();
            let haproxy =
                Group::spawn(host, Command::new("haproxy").args(["-db", "-f"]).arg(file("haproxy")));
            std::fs::write(&pid_file, haproxy.0.id().to_string()).unwrap();
            self.haproxy = Some(haproxy);
        }
        if self.keepalived.is_none() {
            // All machines share one process table, so the script cannot look for HAProxy by its name.
            let text = format!(
                "global_defs {{\n script_user root\n}}\nvrrp_script haproxy {{\n script \"/usr/bin/pkill -0 -F {}\"\n interval 1\n}}\n\
                 vrrp_instance one {{\n interface eth0\n virtual_router_id 7\n priority {}\n\
                 virtual_ipaddress {{\n {address}/24\n}}\n track_script {{\n haproxy\n}}\n}}\n",
                pid_file.display(),
                120 - 10 * id,
            );
            std::fs::write(file("keepalived"), text).unwrap();
            let mut command = Command::new("keepalived");
            command.args(["--dont-fork", "--vrrp", "--no-syslog"]).arg("--use-file").arg(file("keepalived"));
            for (option, name) in [("--pid", "keepalived-pid"), ("--vrrp_pid", "vrrp-pid")] {
                let _ = std::fs::remove_file(file(name));
                command.arg(option).arg(file(name));
            }
            self.keepalived = Some(Group::spawn(host, &mut command));
        }
    }

    pub(super) fn signal(&self, signal: libc::c_int) {
        self.haproxy.iter().chain(&self.keepalived).for_each(|group| group.signal(signal));
    }
}
