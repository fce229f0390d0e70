//! Keeps the member's events in the state directory.

use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use phalanx_admin::{ChangeLevel, Event, EventKind, Subject};
use phalanx_status::EventHistory;

use crate::difference;
use crate::store::StateDirectory;

/// The events' file in the state directory.
const FILE: &str = "events";

/// The interval at which new events are written. A crash loses at most those of one interval.
const WRITE_EVERY: Duration = Duration::from_secs(1);

/// The longest that an exiting member waits for the last write, because the disk may hang.
const EXIT_WAIT: Duration = Duration::from_secs(2);

/// The size at which the file's log is merged into the file.
const MAX_LOG_BYTES: usize = 256 << 10;

/// Writes new events in the background, and once more when it is dropped.
pub struct EventStore {
    stop: mpsc::Sender<()>,
    /// Closes when the thread has ended.
    ended: mpsc::Receiver<()>,
}

/// An entry of the log, with the revision of the file that it extends. A crash can leave the log of an earlier one.
/// An entry without events marks an orderly stop.
type Entry = (u64, Vec<Event>);

struct Writer {
    directory: Arc<StateDirectory>,
    history: EventHistory,
    revision: u64,
    /// The number of the last event that was written.
    written: u64,
    /// The size of the log, or `None` if the next write must replace the file.
    log_bytes: Option<usize>,
}

impl EventStore {
    /// Adds the stored events to `history`, and starts the thread that writes its new ones.
    pub fn start(directory: Arc<StateDirectory>, history: EventHistory) -> std::io::Result<Self> {
        let mut writer = Writer::load(directory, history);
        let (stop, stopped) = mpsc::channel();
        let (running, ended) = mpsc::channel();
        std::thread::Builder::new().name("events".to_owned()).spawn(move || {
            while stopped.recv_timeout(WRITE_EVERY) == Err(RecvTimeoutError::Timeout) {
                writer.write();
            }
            writer.finish();
            drop(running);
        })?;
        Ok(Self { stop, ended })
    }
}

impl Drop for EventStore {
    fn drop(&mut self) {
        let _ = self.stop.send(());
        let _ = self.ended.recv_timeout(EXIT_WAIT);
    }
}

impl Writer {
    fn load(directory: Arc<StateDirectory>, history: EventHistory) -> Self {
        let copies = directory.load_of_any_cluster::<Entry>(FILE).into_iter().map(|(copy, _)| copy);
        let (revision, mut events) = copies.max_by_key(|(revision, _)| *revision).unwrap_or_default();
        let mut entries: Vec<Entry> = Vec::new();
        // The log's second copy repeats the first.
        for entry in directory.load_log::<Entry>(FILE) {
            if entry.0 == revision && !entries.contains(&entry) {
                entries.push(entry);
            }
        }
        let has_stopped = entries.last().is_some_and(|(_, events)| events.is_empty());
        events.extend(entries.into_iter().flat_map(|(_, events)| events));
        if !has_stopped && !events.is_empty() {
            let text = "this member is starting after a crash or a power failure";
            history.add(EventKind::Member, ChangeLevel::Warning, Subject::default(), text);
        }
        for event in events.iter_mut().filter(|event| event.kind == EventKind::Catalog) {
            event.text = difference::without_secrets(&event.text);
        }
        history.restore(events);
        Self { directory, history, revision, written: 0, log_bytes: None }
    }

    fn finish(&mut self) {
        self.write();
        if self.log_bytes.is_some() {
            let _ = self.directory.append(FILE, &(self.revision, Vec::<Event>::new()));
        }
    }

    /// Writes what is new. The directory reports a failure, and the next call tries again.
    fn write(&mut self) {
        let (latest, new) = self.history.after(Some(self.written));
        if self.directory.has_lost(FILE) {
            self.log_bytes = None;
        } else if latest == self.written {
            return;
        }
        let (latest, log_bytes) = if let Some(bytes) = self.log_bytes.filter(|bytes| *bytes < MAX_LOG_BYTES) {
            (latest, self.directory.append(FILE, &(self.revision, new)).map(|added| bytes + added))
        } else {
            let (latest, all) = self.history.after(None);
            self.revision += 1;
            (latest, self.directory.save(FILE, &(self.revision, all)).map(|()| 0))
        };
        self.log_bytes = log_bytes.ok();
        if self.log_bytes.is_some() {
            self.written = latest;
        }
    }
}

#[cfg(test)]
mod tests {
    use phalanx_status::Problems;

    use super::*;

    #[test]
    fn each_event_survives_restarts_once() {
        let (path, mut config) = (tempfile::tempdir().unwrap(), phalanx_testkit::config::small(""));
        config.member.state_dir = Some(path.path().to_owned());
        let run = |texts: &[&str]| {
            let history = EventHistory::default();
            let directory = StateDirectory::open(&config, &Problems::default()).unwrap();
            let mut writer = Writer::load(directory, history.clone());
            for text in texts {
                history.add(EventKind::Member, ChangeLevel::Info, Subject::default(), text);
                writer.write();
            }
            if !texts.contains(&"crash") {
                writer.finish();
            }
            history.after(None).1.into_iter().map(|event| event.text).collect::<Vec<_>>()
        };
        run(&["a", "b", "c"]);
        let log = std::fs::read(path.path().join("events.log")).unwrap();
        assert_eq!(run(&["d"]), ["a", "b", "c", "d"]);
        // The daemon crashed after it had replaced the file, and before it removed the log.
        for copy in ["events.log", "events.copy.log"] {
            std::fs::write(path.path().join(copy), &log).unwrap();
        }
        let crashed = "this member is starting after a crash or a power failure";
        assert_eq!(run(&[]), ["a", "b", "c", "d", crashed]);
        run(&["e", "crash"]);
        assert_eq!(run(&[])[4..], [crashed, "e", "crash", crashed]);
    }
}
