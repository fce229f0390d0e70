//! The traffic rates of the last few minutes, for one member and for the cluster.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use phalanx_admin::Rates;
use phalanx_flow::MemberId;
use phalanx_forwarder::Traffic;

use crate::cluster_totals::{WireRates, add_rates, api_rates};

/// The length of one interval of the traffic rate history.
const STEP: Duration = Duration::from_secs(5);

/// The number of intervals in a history, which then spans five minutes.
const STEPS: u32 = 60;

/// One member's traffic totals over time.
#[derive(Debug, Default)]
pub struct Trend(VecDeque<(Instant, Traffic)>);

/// The latest history of each member. That of a member that has gone is kept until it is too old, so that the cluster's
/// past traffic does not shrink.
#[derive(Debug, Default)]
pub struct ClusterTrend(BTreeMap<(MemberId, u64), (Instant, Vec<WireRates>)>);

impl Trend {
    /// Adds a sample of the totals. Call it about once per second.
    pub fn add(&mut self, now: Instant, totals: Traffic) {
        self.0.push_back((now, totals));
        while self.0.front().is_some_and(|(at, _)| now.duration_since(*at) > STEP * (STEPS + 1)) {
            self.0.pop_front();
        }
    }

    /// Returns the rates in each interval, newest first. The first interval ends at the latest sample.
    pub fn history(&self) -> Vec<WireRates> {
        let Some((latest, _)) = self.0.back() else { return Vec::new() };
        // Samples are not exactly a second apart, so a boundary takes the first one that is not much older.
        let boundary = |step: u32| {
            let age = STEP * step + Duration::from_millis(500);
            self.0[self.0.partition_point(|(at, _)| latest.duration_since(*at) > age)]
        };
        let span = self.0.front().map_or(Duration::ZERO, |(at, _)| latest.duration_since(*at));
        let steps = (0..STEPS).take_while(|step| STEP * *step + Duration::from_millis(500) < span);
        let rates = |step| {
            let ((end, new), (start, old)) = (boundary(step), boundary(step + 1));
            let Traffic { packets, bytes, connections } = new - old;
            let seconds = end.duration_since(start).as_secs_f64().max(0.5);
            [connections, packets, bytes].map(|count| count as f64 / seconds)
        };
        steps.map(rates).collect()
    }
}

impl ClusterTrend {
    /// Stores the history that a member with this boot number has just reported.
    pub fn update(&mut self, now: Instant, member: MemberId, boot: u64, history: Vec<WireRates>) {
        self.0.retain(|_, (at, _)| now.duration_since(*at) < STEP * STEPS);
        self.0.insert((member, boot), (now, history));
    }

    /// Returns the sum of the members' rates in each interval, oldest first.
    pub fn history(&self) -> Vec<Rates> {
        let Some(latest) = self.0.values().map(|(at, _)| *at).max() else { return Vec::new() };
        let mut sums: Vec<WireRates> = Vec::new();
        for (at, history) in self.0.values() {
            let missed = latest.duration_since(*at).div_duration_f64(STEP).round() as usize;
            for (step, rates) in (missed..STEPS as usize).zip(history) {
                sums.resize(sums.len().max(step + 1), WireRates::default());
                sums[step] = add_rates(sums[step], *rates);
            }
        }
        sums.into_iter().rev().map(api_rates).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_has_the_rates_of_the_last_five_minutes() {
        let (mut trend, start) = (Trend::default(), Instant::now());
        assert!(trend.history().is_empty());
        // Ten packets per second, and none in the last ten seconds.
        for second in 0..=400 {
            let totals = Traffic { packets: 10 * second.min(390), ..Traffic::default() };
            trend.add(start + Duration::from_secs(second), totals);
            assert_eq!(trend.history().len() as u64, second.div_ceil(5).min(60));
        }
        let packets: Vec<f64> = trend.history().iter().map(|rates| rates[1]).collect();
        assert_eq!((&packets[..2], &packets[2..]), (&[0.0; 2][..], &[10.0; 58][..]));
    }

    #[test]
    fn lost_member_stays_in_the_past_of_the_sum() {
        let (mut trend, start) = (ClusterTrend::default(), Instant::now());
        let packets = |trend: &ClusterTrend| -> Vec<f64> {
            trend.history().iter().map(|rates| rates.packets_per_second).collect()
        };
        trend.update(start, MemberId(1), 1, vec![[1.0; 3]; 2]);
        trend.update(start, MemberId(2), 1, vec![[10.0; 3]; 2]);
        assert_eq!(packets(&trend), [11.0, 11.0]);
        trend.update(start + STEP, MemberId(1), 1, vec![[11.0; 3], [1.0; 3], [1.0; 3]]);
        assert_eq!(packets(&trend), [11.0, 11.0, 11.0]);
        trend.update(start + STEP * STEPS, MemberId(1), 1, vec![[5.0; 3]]);
        assert_eq!(packets(&trend), [5.0]);
    }
}
