//! A cluster of real members for synthetic traffic, and what can be measured of it.

use std::fs;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use phalanx_forwarder::ForwarderKind;
use phalanx_integration::{SOON, Site, SiteBuilder};
use phalanx_lab::member::{BackendLine, Member, site_name};
use phalanx_lab::metrics::{self};
use serde_json::Value;
use toml::Table;

use super::generator::Generator;
use super::layout::{Clients, Layout};
use super::{cpu, memory, snmp, throttle};

/// The start of the names of the raw-socket forwarder's threads.
pub(super) const FORWARDING_THREADS: &str = "phalanx-rx-";
/// The time between two polls of the admin API. Shorter ones would add noticeably to a daemon's work.
const POLL: Duration = Duration::from_millis(250);
/// The time limit for forming a cluster. Members join one at a time, which takes longest with the timers for a WAN.
const FORMATION: Duration = Duration::from_secs(120);

/// How to start a [`Cluster`].
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    /// The members' program.
    pub program: PathBuf,
    /// The members' forwarder.
    pub forwarder: ForwarderKind,
    /// The number of members.
    pub members: u32,
    /// Changes to the configuration, in order. Without any there is one TCP service with IP in IP and a linger of 1 s.
    pub settings: Vec<Setting>,
}

/// One field of the configuration, written as `section.field=value`.
#[derive(Clone, Debug)]
pub struct Setting {
    section: String,
    field: String,
    value: toml::Value,
}

impl FromStr for Setting {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let parts =
            text.split_once('=').and_then(|(name, value)| Some((name.trim().split_once('.')?, value.trim())));
        let ((section, field), value) = parts.context("write a setting as section.field=value")?;
        // A string needs no quotes.
        let value = value.parse().unwrap_or_else(|_| value.into());
        Ok(Self { section: section.to_owned(), field: field.to_owned(), value })
    }
}

/// The resources that all members' processes have used since they started.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// CPU seconds of the raw-socket forwarder's threads.
    pub forwarding: f64,
    /// CPU seconds of all other threads.
    pub daemons: f64,
    /// Bytes in the IP packets that the members' hosts sent: replication and gossip, but no client packets.
    pub bytes: f64,
}

impl Usage {
    /// Returns `self + other * factor`.
    #[must_use]
    pub fn plus(self, other: Self, factor: f64) -> Self {
        Self {
            forwarding: self.forwarding + other.forwarding * factor,
            daemons: self.daemons + other.daemons * factor,
            bytes: self.bytes + other.bytes * factor,
        }
    }
}

/// The `/metrics` of all running members.
#[derive(Clone, Debug)]
pub struct Metrics(pub(super) String);

impl Metrics {
    /// Adds the samples of all members. `name` is a metric's name, or its name and labels.
    pub fn sum(&self, name: &str) -> f64 {
        let matches = |sample: &str| {
            sample.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with('{'))
        };
        metrics::samples(&self.0)
            .filter(|(sample, _)| matches(sample))
            .fold(0.0, |sum, (_, value)| sum + value)
    }

    /// The flows that no backup has acknowledged.
    pub fn unprotected(&self) -> f64 {
        self.sum("phalanx_unprotected_flows")
    }

    /// The records of established and closing flows, at owners and at backups.
    pub fn records(&self) -> f64 {
        self.sum("phalanx_flows{state=\"established\"}")
    }
}

/// Member processes in a network of their own. They die with the thread that started them.
#[derive(Debug)]
pub struct Cluster {
    site: Site,
    settings: Vec<Setting>,
}

impl Cluster {
    /// Starts the members, and waits until they are one cluster. Also returns a generator that sends through them.
    pub fn start(options: &ClusterOptions) -> Result<(Self, Generator)> {
        Self::form(options, Layout::Lan, Site::builder(options.members))?.with_generator()
    }

    /// Like [`start`](Self::start), with tables that outlive their daemons unless the forwarder is raw sockets.
    pub fn start_pinned(options: &ClusterOptions) -> Result<(Self, Generator)> {
        Self::form(options, Layout::Lan, Site::builder(options.members).pinned())?.with_generator()
    }

    /// Like [`start`](Self::start), in any layout.
    pub fn start_in(options: &ClusterOptions, layout: Layout) -> Result<(Self, Clients)> {
        let cluster = Self::form(options, layout, Site::builder(options.members))?;
        let clients = layout.clients(&cluster.site.world, false)?;
        Ok((cluster, clients))
    }

    fn with_generator(self) -> Result<(Self, Generator)> {
        let generator = Generator::through_members(&self.site.world, false)?;
        Ok((self, generator))
    }

    fn form(options: &ClusterOptions, layout: Layout, builder: SiteBuilder) -> Result<Self> {
        let world = layout.build(options.members, options.forwarder == ForwarderKind::Xdp)?;
        let mut site = builder.forwarder(options.forwarder).program(&options.program).build_on(world);
        let is_local = matches!(layout, Layout::Sites { local_backends: true, .. });
        let backend = |((address, site), number)| BackendLine {
            number,
            address,
            weight: 100,
            drain: false,
            site: is_local.then_some(site),
        };
        // Real servers would need a tunnel device, which not every kernel has.
        site.file.method = if layout == Layout::Http { "l2" } else { "ipip" }.to_owned();
        site.file.backends = layout.backends(&site.world).into_iter().zip(1..).map(backend).collect();
        if let Layout::Sites { count, .. } = layout {
            let names: Vec<_> = (0..count as usize).map(site_name).collect();
            site.file.cluster_lines = format!("owner_site = \"entry\"\nsites = {names:?}");
            site.file.profile = "wan";
        }
        site.file.service_lines = "linger = \"1s\"".to_owned();
        site.file.forwarder_lines.clear();
        let mut cluster = Self { site, settings: options.settings.clone() };
        cluster.configure()?;
        cluster.site.ids().for_each(|id| cluster.site.spawn(id));
        cluster.wait_for_members()?;
        Ok(cluster)
    }

    /// The process IDs of the running members.
    pub fn pids(&self) -> Vec<u32> {
        self.site.ids().filter_map(|id| self.site.pid(id)).collect()
    }

    /// The directory with the members' configurations and logs.
    pub fn directory(&self) -> &Path {
        self.site.directory.path()
    }

    /// Reads the members' use of resources, without involving them.
    pub fn usage(&self) -> Result<Usage> {
        self.pids().into_iter().try_fold(Usage::default(), |sum, pid| {
            let forwarding = cpu::of_tasks(&cpu::threads(pid, FORWARDING_THREADS)).as_secs_f64();
            let daemons = cpu::of_process(pid)?.as_secs_f64() - forwarding;
            let bytes = snmp::counter(&format!("/proc/{pid}/net/netstat"), "IpExt:", "OutOctets")?;
            Ok(sum.plus(Usage { forwarding, daemons, bytes }, 1.0))
        })
    }

    /// The highest resident set size that any member has had, in bytes.
    pub fn peak_rss(&self) -> Result<u64> {
        self.pids().into_iter().try_fold(0, |peak, pid| Ok(peak.max(memory::peak_resident(pid)?)))
    }

    /// Scrapes all running members. That costs them CPU time, so keep it out of measurements.
    pub fn metrics(&self) -> Result<Metrics> {
        Ok(Metrics(self.get("/metrics")?.concat()))
    }

    /// The CPU seconds that the members use while each answers one request for `path`.
    pub fn cost_of(&self, path: &str) -> Result<f64> {
        let before = self.usage()?;
        self.get(path)?;
        Ok(self.usage()?.daemons - before.daemons)
    }

    /// The `/healthz` of each running member.
    pub fn health(&self) -> Result<Vec<Value>> {
        self.get("/healthz")?.iter().map(|body| Ok(serde_json::from_str(body)?)).collect()
    }

    /// The logs of all members.
    pub fn logs(&self) -> Result<String> {
        Ok(self
            .site
            .ids()
            .map(|id| fs::read_to_string(self.site.member(id).log_path()))
            .collect::<Result<_, _>>()?)
    }

    /// Polls until `done` returns true, and returns how long that took, or `None` after `limit`. Fails if a member exits.
    pub fn wait(
        &mut self,
        limit: Duration,
        mut done: impl FnMut(&Self) -> Result<bool>,
    ) -> Result<Option<Duration>> {
        let start = Instant::now();
        while start.elapsed() < limit {
            for id in self.site.ids() {
                if let Some(exit) = self.site.member_mut(id).poll_exit()? {
                    bail!(exit);
                }
            }
            if done(self)? {
                return Ok(Some(start.elapsed()));
            }
            sleep(POLL);
        }
        Ok(None)
    }

    /// Runs `body` while each daemon gets at most `share` of one CPU, apart from forwarding, gossip and the admin API.
    pub fn throttled<T>(&self, share: Option<f64>, body: impl FnOnce() -> Result<T>) -> Result<T> {
        match share {
            Some(share) => throttle::during(&self.pids(), share, body),
            None => body(),
        }
    }

    /// The CPU time of the threads that [`throttled`](Self::throttled) limits.
    pub fn limited_cpu(&self) -> Duration {
        self.pids().into_iter().map(|pid| cpu::of_tasks(&throttle::limited_threads(pid))).sum()
    }

    /// The first member, which [`kill_one`](Self::kill_one) spares. While it is paused, it is left out of scrapes.
    pub fn first_member(&mut self) -> &mut Member {
        self.site.member_mut(1)
    }

    /// Drains half of the backends by a reload. Their connections then break if their records are lost.
    pub fn drain_half_of_the_backends(&mut self) -> Result<()> {
        self.site.file.backends.iter_mut().step_by(2).for_each(|backend| backend.drain = true);
        self.configure()?;
        self.site.ids().try_for_each(|id| self.site.member(id).reload())?;
        let reloaded = |cluster: &Self| {
            Ok(cluster.metrics()?.sum("phalanx_reloads_total{result=\"done\"}")
                >= cluster.pids().len() as f64)
        };
        self.wait(SOON, reloaded)?.context("the members did not reload")?;
        // If a member is lost within a second of the change, the others still guess by the previous backends.
        sleep(Duration::from_millis(1500));
        Ok(())
    }

    /// Kills the last member, and removes it from the generator's next hops.
    pub fn kill_one(&mut self, generator: &mut Generator) -> Result<()> {
        let last = self.pids().len() as u32;
        self.site.kill(last);
        generator.withdraw(self.site.host(last));
        Ok(())
    }

    /// Kills the last member's daemon, and waits until its peers have confirmed that it is down. It stays a next hop.
    pub fn kill_last_daemon(&mut self) -> Result<()> {
        let last = *self.site.ids().end();
        self.site.kill(last);
        let is_down = |cluster: &Self| {
            Ok(cluster.metrics()?.sum("phalanx_members{state=\"down\"}") >= cluster.pids().len() as f64)
        };
        self.wait(SOON, is_down)?.context("the members did not notice the failure")?;
        Ok(())
    }

    /// Starts the last member's daemon again, and waits until the members are one cluster.
    pub fn restart_last_daemon(&mut self) -> Result<()> {
        let last = *self.site.ids().end();
        self.site.spawn(last);
        self.wait_for_members()
    }

    fn configure(&mut self) -> Result<()> {
        for id in self.site.ids() {
            if self.site.world.wan.is_some() {
                self.site.file.site = site_name(self.site.host(id).site);
            }
            let mut file: Table = (self.site.settings(id) + &self.site.web()).parse()?;
            for Setting { section, field, value } in &self.settings {
                let table = match file.get_mut(section) {
                    Some(toml::Value::Array(services)) => services[0].as_table_mut(),
                    other => other.and_then(toml::Value::as_table_mut),
                };
                let table = table.with_context(|| format!("the configuration has no section {section}"))?;
                table.insert(field.clone(), value.clone());
            }
            self.site.member(id).configure(&file.to_string())?;
        }
        Ok(())
    }

    /// Waits until each running member is ready, sees exactly the running members, and has no change pending.
    fn wait_for_members(&mut self) -> Result<()> {
        let formed = |cluster: &Self| {
            // A member that is starting does not listen yet.
            let (Ok(health), Ok(metrics)) = (cluster.health(), cluster.metrics()) else { return Ok(false) };
            Ok(health.iter().all(|health| health["ready"] == true)
                && metrics.sum("phalanx_members{state=\"alive\"}") == health.len().pow(2) as f64
                && metrics.sum("phalanx_members{state=\"suspect\"}") + metrics.sum("phalanx_change_pending")
                    == 0.0)
        };
        let waited = self.wait(FORMATION, formed)?;
        ensure!(waited.is_some(), "the members did not agree on a view:{}", self.site.member(1).log_tail());
        Ok(())
    }

    /// Returns each running member's response body.
    fn get(&self, path: &str) -> Result<Vec<String>> {
        let get = |id| Ok(self.site.get(id, path).with_context(|| format!("GET {path} of member {id}"))?.1);
        self.site.ids().filter(|id| self.site.member(*id).is_running()).map(get).collect()
    }
}
