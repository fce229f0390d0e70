//! The workloads that are compared with DNAT: what they send, and their targets.

use std::time::Duration;

use phalanx_bench::{Layout, Load, Script};

use crate::Options;

/// The time between the packets of a handshake or of a short connection.
pub(crate) const GAP: Duration = Duration::from_millis(10);
/// The rate at which long-lived connections are opened. Every release keeps up with it.
pub(crate) const OPEN_RATE: u32 = 10_000;
/// Busy connections pause while the others have their turns. This much untimed traffic makes them busy again.
const LEAD_IN: Duration = Duration::from_secs(1);
/// The step at which a connection with a lifetime sends its FIN. Four data segments precede it, and an ACK follows.
const FIN: u16 = 6;

/// A workload.
#[derive(Debug)]
pub(crate) struct Traffic {
    pub(crate) title: String,
    pub(crate) layout: Layout,
    /// The first turn.
    load: Load,
    /// Percentages of the connections, each with their lifetime in milliseconds. Without any, `load` has the timing.
    lifetimes: &'static [(u32, u64)],
    /// Whether each turn has new connections, which end. Otherwise it continues the same ones.
    pub(crate) ends: bool,
    pub(crate) settings: &'static [&'static str],
    pub(crate) targets: Targets,
}

/// The highest ratios that a workload should have. The first program is meant to be the previous release.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Targets {
    /// The whole cost, relative to DNAT's.
    pub(crate) dnat: Option<f64>,
    /// The whole cost, relative to the first program's.
    pub(crate) first: Option<f64>,
    /// The daemons' cost, relative to that of the first program's daemons.
    pub(crate) daemons: Option<f64>,
}

impl Targets {
    const NONE: Self = Self { dnat: None, first: None, daemons: None };
    const NO_WORSE: Self = Self { first: Some(1.0), ..Self::NONE };
}

impl Traffic {
    pub(crate) fn short(options: &Options) -> Self {
        let targets = match options.sites {
            None => Targets { dnat: Some(1.15), daemons: Some(1.0), ..Targets::NONE },
            Some(_) => Targets { daemons: Some(1.0), ..Targets::NONE },
        };
        Self { targets, ..Self::with_lifetimes("short", &[(100, 70)], options) }
    }

    pub(crate) fn long(options: &Options) -> Self {
        Self { targets: Targets::NO_WORSE, ..Self::with_lifetimes("long", &[(100, 3000)], options) }
    }

    pub(crate) fn mix(options: &Options) -> Self {
        Self::with_lifetimes("mix", &[(60, 70), (20, 300), (15, 1000), (5, 3000)], options)
    }

    pub(crate) fn http(options: &Options) -> Self {
        let rate = options.rate.unwrap_or(2000);
        let title = format!("http: up to {rate} requests/s from wrk to nginx, without keep-alive");
        Self {
            layout: Layout::Http,
            settings: &["service.reset_linger=1s"],
            ..Self::ending(title, rate, Script::Open, options)
        }
    }

    pub(crate) fn dns(options: &Options) -> Self {
        let settings = &["service.protocol=udp", "service.idle_timeout=1s", "service.half_open_timeout=1s"];
        Self { settings, ..Self::datagrams("dns", options) }
    }

    pub(crate) fn stateless(options: &Options) -> Self {
        Self {
            settings: &["service.protocol=udp", "service.stateless=true"],
            targets: Targets { dnat: Some(0.5), ..Targets::NONE },
            ..Self::datagrams("stateless", options)
        }
    }

    pub(crate) fn busy(options: &Options) -> Self {
        Self::long_lived("busy", options.connections.unwrap_or(2000), 50, options)
    }

    pub(crate) fn idle(options: &Options) -> Self {
        Self::long_lived("idle", options.connections.unwrap_or(60_000), 5000, options)
    }

    fn with_lifetimes(name: &str, lifetimes: &'static [(u32, u64)], options: &Options) -> Self {
        let rate = options.rate.unwrap_or(5000);
        let shares: Vec<_> =
            lifetimes.iter().map(|(percent, ms)| format!("{percent} % in {ms} ms")).collect();
        let title = format!("{name}: {rate} connections/s, each of 8 packets, {}", shares.join(", "));
        Self { lifetimes, ..Self::ending(title, rate, Script::FinAt(FIN), options) }
    }

    fn datagrams(name: &str, options: &Options) -> Self {
        let rate = options.rate.unwrap_or(20_000);
        Self::ending(
            format!("{name}: {rate} UDP flows/s, each of one datagram"),
            rate,
            Script::Datagrams,
            options,
        )
    }

    fn ending(title: String, rate: u32, script: Script, options: &Options) -> Self {
        let connections = 0..rate * u32::from(seconds(options));
        Self {
            title,
            layout: options.layout(),
            load: Load { connections, rate, script, steps: 0..1, gap: GAP },
            lifetimes: &[],
            ends: true,
            settings: &[],
            targets: Targets::NONE,
        }
    }

    fn long_lived(name: &str, count: u32, gap_ms: u32, options: &Options) -> Self {
        let packets = (u32::from(seconds(options)) * 1000).div_ceil(gap_ms) as u16;
        let rate = (u64::from(count) * 1000 / u64::from(gap_ms)) as u32;
        let gap = Duration::from_millis(gap_ms.into());
        Self {
            title: format!("{name}: {count} connections, each with a packet every {gap:?}"),
            layout: options.layout(),
            load: Load { connections: 0..count, rate, script: Script::Open, steps: 3..3 + packets, gap },
            lifetimes: &[],
            ends: false,
            settings: &[],
            targets: Targets::NO_WORSE,
        }
    }

    /// Untimed traffic before the first turn. It resolves next hops, and opens the long-lived connections.
    pub(crate) fn warm_up(&self) -> Load {
        if self.ends {
            let start = self.load.connections.end;
            Load { connections: start..start + self.load.rate / 10, ..self.load.clone() }
        } else {
            Load { rate: OPEN_RATE, steps: 0..self.load.steps.start, gap: GAP, ..self.load.clone() }
        }
    }

    /// Returns a round's untimed lead-in, if it has one, and its timed load.
    pub(crate) fn turn(&self, round: u16) -> (Option<Load>, Load) {
        let Load { connections, steps, gap, .. } = &self.load;
        if self.ends {
            // Leave a gap after each turn's connections. The first one is for the warm-up.
            let start = 2 * connections.end * u32::from(round);
            return (None, Load { connections: start..start + connections.end, ..self.load.clone() });
        }
        let (lead_in, timed) = (LEAD_IN.div_duration_f64(*gap) as u16, steps.len() as u16);
        let start = steps.start + (lead_in + timed) * round;
        let part = |steps| Load { steps, ..self.load.clone() };
        ((lead_in > 0).then(|| part(start..start + lead_in)), part(start + lead_in..start + lead_in + timed))
    }

    /// The time that a turn stands for under continuous traffic. The last connections' lifetimes are not part of it.
    pub(crate) fn period(&self) -> Duration {
        self.load.duration()
    }

    /// Splits a turn's load by lifetime and by step, and returns each part with its delay.
    pub(crate) fn schedule(&self, load: &Load) -> Vec<(Duration, Load)> {
        if self.lifetimes.is_empty() {
            return vec![(Duration::ZERO, load.clone())];
        }
        let (mut parts, mut start) = (Vec::new(), load.connections.start);
        for &(percent, lifetime) in self.lifetimes {
            let connections =
                start..start + (load.connections.len() as u64 * u64::from(percent) / 100) as u32;
            let rate = load.rate * percent / 100;
            start = connections.end;
            // The handshake, the first data segment and the last ACK each take one gap, whatever the lifetime.
            let pause = Duration::from_millis(lifetime).saturating_sub(3 * GAP) / u32::from(FIN - 2);
            let mut delay = Duration::ZERO;
            for step in 0..=FIN + 1 {
                parts.push((
                    delay,
                    Load { connections: connections.clone(), rate, steps: step..step + 1, ..*load },
                ));
                delay += if (2..FIN).contains(&step) { pause } else { GAP };
            }
        }
        parts
    }
}

fn seconds(options: &Options) -> u16 {
    options.seconds.unwrap_or(5)
}
