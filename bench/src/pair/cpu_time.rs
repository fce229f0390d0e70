//! Measures the CPU time that the balancers' machines spend on a unit of work, their kernels' included.
//!
//! One CPU runs the balancers' processes and receives their packets (RPS). Another runs the clients, the servers and the
//! switch. A thread of the lowest priority spins on the first, and counts the time in which it does not run.

use std::net::SocketAddr;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use phalanx_integration::postgresql::pgbench;
use phalanx_integration::stdout_of;
use phalanx_lab::netns::Netns;
use phalanx_lab::network::SERVICE_PORT;

use super::{OTHER_PORT, Pair};
use crate::http::{CLOSE, LARGE_BYTES, wrk};

const OTHERS_CPU: u32 = 0;
const BALANCERS_CPU: u32 = 1;

/// The spinner reads the clock far more often than this, unless something else has its CPU.
const LONGEST_STEP: Duration = Duration::from_nanos(400);

/// The time after a turn of short connections in which the members remove their records, which stay for `reset_linger`.
const CLEAN_UP: Duration = Duration::from_secs(9);

/// A unit of work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// An HTTP request on one of this many open connections.
    Request(u32),
    /// A download of 1 MB.
    Download,
    /// An upload of 1 MB.
    Upload,
    /// A connection with one request.
    Connection,
    /// The same to the first machine's own address, where [`super::Variant::ufw`] runs a program.
    OtherConnection,
    /// A read-only transaction of `pgbench`, which needs [`super::Variant::database`].
    Transaction,
}

/// The result of a turn.
#[derive(Clone, Copy, Debug)]
pub struct Cost {
    /// The CPU time for each unit, in microseconds.
    pub microseconds: f64,
    /// The units per second.
    pub rate: f64,
}

/// Moves this process, and so all that it starts, to the CPU of the clients and the servers.
pub fn keep_off_the_balancers_cpu() -> Result<()> {
    ensure!(thread::available_parallelism()?.get() > 1, "this workload needs two CPUs");
    pin(std::process::id(), OTHERS_CPU)
}

/// Returns the share of the balancers' CPU that is in use without any work.
pub fn cpu_at_rest(time: Duration) -> Result<f64> {
    Ok(spin_during(|| thread::sleep(time))?.1.div_duration_f64(time))
}

impl Pair {
    /// Moves the balancers' processes and packets to their CPU, and all other packets away from it.
    pub fn separate_cpus(&self) -> Result<()> {
        let site = &self.site;
        let members = site.ids().filter_map(|id| site.pid(id));
        members
            .chain(self.haproxy.iter().map(|child| child.0.id()))
            .try_for_each(|pid| pin(pid, BALANCERS_CPU))?;
        site.ids().for_each(|id| steer(&site.host(id).netns, BALANCERS_CPU));
        let backends = site.world.backends.iter().map(|backend| &*backend.netns);
        backends.chain([&site.world.router, site.client()]).for_each(|host| steer(host, OTHERS_CPU));
        Ok(())
    }

    /// Does as much work as fits into `time`, which is whole seconds. `at_rest` is from [`cpu_at_rest`].
    pub fn cost(&self, work: Work, time: Duration, at_rest: f64) -> Result<Cost> {
        let start = Instant::now();
        let (units, used) = spin_during(|| {
            let units = self.run(work, time);
            if work == Work::Connection && self.site.pid(1).is_some() {
                thread::sleep(CLEAN_UP);
            }
            units
        })?;
        let units = units?;
        let seconds = used.as_secs_f64() - at_rest * start.elapsed().as_secs_f64();
        Ok(Cost { microseconds: seconds * 1e6 / units, rate: units / time.as_secs_f64() })
    }

    /// Does as much work as fits into `time`, and returns the number of units.
    pub fn run(&self, work: Work, time: Duration) -> Result<f64> {
        let client = self.site.client();
        client.sysctl(&[("net/ipv4/tcp_tw_reuse", "1"), ("net/ipv4/ip_local_port_range", "2000 65000")])?;
        let mut target = self.site.vip(SERVICE_PORT);
        let (connections, lua) = match work {
            Work::Request(connections) => (connections, String::new()),
            Work::Download => (4, "wrk.path = '/large'".to_owned()),
            Work::Upload => (4, format!("wrk.path = '/upload'\nwrk.body = string.rep('x', {LARGE_BYTES})")),
            Work::Connection => (32, CLOSE.to_owned()),
            Work::OtherConnection => {
                target = SocketAddr::new(self.site.host(1).address(target.is_ipv6()), OTHER_PORT);
                (32, CLOSE.to_owned())
            }
            Work::Transaction => {
                let time = format!("--time={}", time.as_secs());
                let report = stdout_of(
                    client,
                    &mut pgbench(target.ip(), &["--select-only", "--no-vacuum", "--client=8", &time]),
                );
                let count =
                    report.lines().find_map(|line| line.split_once("actually processed: ")?.1.parse().ok());
                return count.with_context(|| format!("pgbench reported no count: {report}"));
            }
        };
        let report = wrk(client, target, 1, connections, time, &lua)?;
        ensure!(
            report.errors * 1_000.0 <= report.responses,
            "{} requests have failed, and {} not",
            report.errors,
            report.responses
        );
        Ok(report.responses)
    }
}

/// Calls `action`, and also returns the time for which anything else has had the balancers' CPU meanwhile.
fn spin_during<T>(action: impl FnOnce() -> T) -> Result<(T, Duration)> {
    /// Ends the spinner, also if `action` panics.
    struct Stop<'a>(&'a AtomicBool);
    impl Drop for Stop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let spinner = scope.spawn(|| spin(&is_done));
        let stop = Stop(&is_done);
        let result = action();
        drop(stop);
        Ok((result, spinner.join().expect("the spinner")?))
    })
}

fn spin(is_done: &AtomicBool) -> Result<Duration> {
    // SAFETY: both structures are valid when zeroed, and outlive the calls, which change only this thread.
    let is_set = unsafe {
        let mut cpus: libc::cpu_set_t = std::mem::zeroed();
        libc::CPU_SET(BALANCERS_CPU as usize, &mut cpus);
        libc::sched_setaffinity(0, size_of_val(&cpus), &raw const cpus) == 0
            && libc::sched_setscheduler(0, libc::SCHED_IDLE, &std::mem::zeroed()) == 0
    };
    ensure!(is_set, "cannot schedule the spinner: {}", std::io::Error::last_os_error());
    let mut lost = Duration::ZERO;
    let mut last = Instant::now();
    while !is_done.load(Ordering::Relaxed) {
        let now = Instant::now();
        if now - last > LONGEST_STEP {
            lost += now - last;
        }
        last = now;
    }
    Ok(lost)
}

fn pin(pid: u32, cpu: u32) -> Result<()> {
    let output = Command::new("taskset")
        .args(["--all-tasks", "--cpu-list", "--pid", &cpu.to_string(), &pid.to_string()])
        .output()?;
    ensure!(output.status.success(), "taskset failed: {output:?}");
    Ok(())
}

/// Has one CPU receive the packets of a host's interfaces.
fn steer(host: &Netns, cpu: u32) {
    let script = format!(
        "mount -t sysfs sysfs /sys && for queue in /sys/class/net/*/queues/rx-*; do echo {} >$queue/rps_cpus; done",
        1 << cpu
    );
    stdout_of(host, Command::new("unshare").args(["--mount", "sh", "-c", &script]));
}
