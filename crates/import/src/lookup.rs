//! Looks host names up in parallel, and gives up on a resolver that is silent.

use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant};

/// The most lookups at a time.
const THREADS: usize = 64;

/// The longest wait for the next address. glibc turns to the second name server after 5 s.
pub(crate) const PATIENCE: Duration = Duration::from_secs(8);

pub(crate) type Answer = io::Result<Vec<IpAddr>>;

/// Returns the answer for each name. Once no lookup has succeeded for `patience`, the remaining ones fail.
pub(crate) fn all(names: Vec<String>, resolve: fn(&str) -> Answer, patience: Duration) -> Vec<Answer> {
    let silent = |_| Err(io::Error::new(io::ErrorKind::TimedOut, "the resolver does not reply"));
    let mut answers: Vec<Answer> = names.iter().map(silent).collect();
    let queue = Arc::new(Mutex::new(names.into_iter().enumerate()));
    let (sender, receiver) = mpsc::channel();
    for _ in 0..answers.len().min(THREADS) {
        let queue = Arc::clone(&queue);
        let sender = sender.clone();
        // `getaddrinfo` cannot be cancelled, so nothing waits for these threads.
        thread::spawn(move || {
            while let Some((index, name)) = queue.lock().ok().and_then(|mut queue| queue.next()) {
                if sender.send((index, resolve(&name))).is_err() {
                    return;
                }
            }
        });
    }
    drop(sender);
    let mut last_success = Instant::now();
    while let Ok((index, answer)) = receiver.recv_timeout(patience.saturating_sub(last_success.elapsed())) {
        if answer.is_ok() {
            last_success = Instant::now();
        }
        answers[index] = answer;
    }
    answers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_that_gets_no_reply_holds_up_no_other() {
        let resolve = |name: &str| match name {
            "silent" => loop {
                thread::park();
            },
            "unknown" => Err(io::ErrorKind::NotFound.into()),
            _ => Ok(vec![[10, 0, 1, 21].into()]),
        };
        let names = ["silent", "known", "unknown"].map(str::to_owned).into();
        let answers = all(names, resolve, Duration::from_secs(1));
        let errors: Vec<_> =
            answers.iter().map(|answer| answer.as_ref().err().map(io::Error::kind)).collect();
        assert_eq!(errors, [Some(io::ErrorKind::TimedOut), None, Some(io::ErrorKind::NotFound)]);
    }
}
