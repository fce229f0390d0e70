//! The measurements of one event, and the number formats that all reports share.

use std::time::Duration;

use serde::Serialize;

use super::traffic::{Window, percentile};

/// The connection measurements from one event of a lab scenario to the next.
#[derive(Clone, Debug, Default, Serialize)]
pub struct EventReport {
    /// Seconds since all long-lived connections were open. Negative while they were being opened.
    pub at_s: f64,
    /// A description of the event, or "start" for the time before the first event.
    pub what: String,
    /// Open connections at the time of the event.
    pub live: u64,
    /// The share of connections that were not on their hashed backend just before the event. See
    /// [`Report::deviating_share`](crate::Report::deviating_share).
    pub deviating_share: Option<f64>,
    /// The 99th percentile of the connections' longest stalls, in milliseconds.
    pub stall_p99_ms: Option<f64>,
    /// The longest stall of any connection, in milliseconds.
    pub stall_max_ms: Option<f64>,
    /// The number of connections established.
    pub connects: u64,
    /// Median time to connect, in milliseconds.
    pub connect_p50_ms: Option<f64>,
    /// 99th percentile of the time to connect, in milliseconds.
    pub connect_p99_ms: Option<f64>,
    /// The longest time to connect, in milliseconds.
    pub connect_max_ms: Option<f64>,
    /// With BGP, the time until the router stopped using the members that the event took out, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub withdrawn_ms: Option<f64>,
    /// The number of connections that broke after this event.
    pub broken: u64,
}

impl EventReport {
    /// Fills in the measurements from the period between this event and the next.
    pub fn measure(&mut self, window: &Window) {
        let ms = |duration: Option<Duration>| {
            duration.map(|duration| (duration.as_secs_f64() * 1e6).round() / 1e3)
        };
        self.stall_p99_ms = ms(percentile(&window.stalls, 0.99));
        self.stall_max_ms = ms(window.stalls.last().copied());
        self.connects = window.connects.len() as u64;
        self.connect_p50_ms = ms(percentile(&window.connects, 0.5));
        self.connect_p99_ms = ms(percentile(&window.connects, 0.99));
        self.connect_max_ms = ms(window.connects.last().copied());
        self.broken = window.broken;
    }
}

pub(super) fn share(value: Option<f64>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| format!("{:.1} %", value * 100.0))
}

pub(super) fn millis(value: Option<f64>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| format!("{value:.1}"))
}
