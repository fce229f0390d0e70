//! Tests how the lab scrapes the members' metrics.

use std::io::{BufRead as _, BufReader, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

use phalanx_lab::metrics::{ADMIN, Interest, Scraper};
use phalanx_lab::netns::Netns;

/// A fake member that reads `count` when a request arrives, and replies after `delay`.
fn slow_member(count: &Arc<AtomicU32>, delay: Duration) -> Arc<Netns> {
    let netns = Netns::new("member").expect("a namespace: these tests need root");
    let (listener, count) = (netns.listen(ADMIN, 8).expect("listen"), Arc::clone(count));
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            let answer = format!("HTTP/1.1 200 OK\r\n\r\npackets_total {}\n", count.load(Ordering::SeqCst));
            thread::sleep(delay);
            // The client may have timed out.
            let _ = stream.write_all(answer.as_bytes());
        }
    });
    Arc::new(netns)
}

#[test]
fn refresh_gets_final_counters_from_slow_members() {
    for delay_ms in [100, 600] {
        let count = Arc::new(AtomicU32::new(0));
        let members = [(); 2].map(|()| slow_member(&count, Duration::from_millis(delay_ms)));
        let scraper = Scraper::start(members.into_iter()).expect("a thread");
        for member in 0..2 {
            scraper.set_interest(member, Interest::Counters);
        }
        for packets in 1..=2 {
            count.store(packets, Ordering::SeqCst);
            scraper.refresh();
            let total = scraper.totals().get("packets_total").copied();
            assert_eq!(total, Some(f64::from(2 * packets)), "answers after {delay_ms} ms");
        }
    }
}
