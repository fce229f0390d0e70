//! Prints the progress of a run to stderr.

use std::io::{self, IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

use super::super::print_error;
use super::Lab;

/// How often progress is shown on a terminal. Other outputs use [`LOG_PROGRESS_PERIOD`].
const PROGRESS_PERIOD: Duration = Duration::from_secs(1);
const LOG_PROGRESS_PERIOD: Duration = Duration::from_secs(5);

impl Lab {
    /// Prints a line with a timestamp.
    pub(super) fn print_progress(&self, text: &str) {
        if self.options.progress {
            self.clear_line();
            print_error(&format!("{:>6.1} s  {text}", self.start.elapsed().as_secs_f64()));
        }
    }

    pub(super) fn clear_line(&self) {
        if self.options.progress && io::stderr().is_terminal() {
            let _ = io::stderr().write_all(b"\r\x1b[2K");
        }
    }

    /// Prints the connection counts if the progress period has passed.
    pub(super) fn show(&mut self) {
        if !self.options.progress {
            return;
        }
        let terminal = io::stderr().is_terminal();
        let period = if terminal { PROGRESS_PERIOD } else { LOG_PROGRESS_PERIOD };
        if self.shown.is_some_and(|shown| shown.elapsed() < period) {
            return;
        }
        self.shown = Some(Instant::now());
        let counts = self.counts();
        let running = (0..self.members.len()).filter(|index| self.scraper.is_ready(*index)).count();
        let handed_off: f64 = self
            .scraper
            .totals()
            .iter()
            .filter(|(name, _)| name.starts_with("phalanx_handoffs_total") && name.contains("\"out\""))
            .map(|(_, value)| value)
            .sum();
        let line = format!(
            "{:>6.1} s  members {running}  connections {} live, {} opened, {} completed, {} broken  handed off {}{}{}",
            self.start.elapsed().as_secs_f64(),
            counts.live,
            counts.opened,
            counts.completed,
            counts.broken,
            handed_off as u64,
            if self.last_event.is_empty() { "" } else { "  last: " },
            self.last_event,
        );
        if terminal {
            let _ = io::stderr().write_all(format!("\r\x1b[2K{line}").as_bytes());
        } else {
            print_error(&line);
        }
    }
}
