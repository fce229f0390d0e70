//! HTTP requests at the highest rate that the clients reach, each on a new connection.

use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;

use super::Testbed;
use crate::http::{CLOSE, wrk};
use crate::{Metrics, snmp};

/// The members have removed a closed connection's record and its source by this time after its end.
const REMOVED_WITHIN: Duration = Duration::from_secs(12);

/// The default of wrk. One thread would be the bottleneck, because the kernel forwards its packets within its system calls.
const THREADS: u32 = 2;

/// The totals of one run of wrk.
#[derive(Clone, Copy, Debug)]
pub struct Requests {
    /// The requests that got a response.
    pub completed: f64,
    /// The requests that failed.
    pub errors: f64,
    /// The SYNs that the client has retransmitted, each after a second.
    pub retransmitted_syns: f64,
    /// The CPU time of wrk, of nginx and of all between them.
    pub cpu: Duration,
    /// The part of `cpu` that the members' processes have used.
    pub members_cpu: Duration,
    /// The packets that the members have handed off.
    pub hand_offs: f64,
    /// The records that the members have sent to each other.
    pub replicated: f64,
}

impl Testbed {
    /// Runs wrk for `time`, which is whole seconds, and then waits until the members have removed the records.
    pub fn requests(&self, clients: u32, time: Duration) -> Result<Requests> {
        let metrics_before = self.metrics()?;
        let syns_before = self.retransmitted_syns()?;
        let cpu_before = self.cpu()?;
        let members_before = self.members_cpu()?;
        let report = wrk(self.site.client(), self.target, THREADS, clients, time, CLOSE)?;
        if self.site.pid(1).is_some() {
            sleep(REMOVED_WITHIN);
        }
        let members_cpu = self.members_cpu()? - members_before;
        let cpu = self.cpu()? - cpu_before + report.cpu;
        let metrics = self.metrics()?;
        let increase = |name| metrics.sum(name) - metrics_before.sum(name);
        Ok(Requests {
            completed: report.responses,
            errors: report.errors,
            retransmitted_syns: self.retransmitted_syns()? - syns_before,
            cpu,
            members_cpu,
            hand_offs: increase("phalanx_handoffs_total{direction=\"in\"}"),
            replicated: increase("phalanx_replicated_records_total{direction=\"out\"}"),
        })
    }

    fn metrics(&self) -> Result<Metrics> {
        let running = self.site.ids().filter(|id| self.site.pid(*id).is_some());
        Ok(Metrics(running.map(|id| Ok(self.site.get(id, "/metrics")?.1)).collect::<Result<_>>()?))
    }

    fn retransmitted_syns(&self) -> Result<f64> {
        self.site
            .client()
            .enter(|| snmp::counter("/proc/thread-self/net/netstat", "TcpExt:", "TCPSynRetrans"))?
    }
}
