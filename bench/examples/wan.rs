//! `cargo xtask bench wan`: what each `owner_site` costs a client whose VIP and backend are at its own site. Needs root.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use phalanx_integration::SOON;
use phalanx_integration::clients::{DOWNLOAD, DOWNLOAD_BYTES, connect};
use phalanx_integration::wan::network::{CUT, SOUND};
use phalanx_integration::wan::{Recipe, Sites};
use phalanx_lab::OwnerSite;
use phalanx_lab::wan::Quality;

/// The time in which the members' first checks and handovers end.
const SETTLE: Duration = Duration::from_secs(15);

/// A client gives up on a connect or a query after this time.
const PATIENCE: Duration = Duration::from_millis(2500);

const SILENCE: Duration = Duration::from_secs(3);

fn main() {
    [OwnerSite::Any, OwnerSite::Entry, OwnerSite::Local].into_iter().for_each(measure);
}

fn measure(owner_site: OwnerSite) {
    let print = |row: &str, result: String| println!("| {owner_site:?} | {row} | {result} |");
    let start = |recipe| {
        let sites = Sites::start(recipe);
        sleep(SETTLE);
        sites
    };
    let recipe = Recipe::two_sites(owner_site);
    let sites = start(recipe);
    print(&format!("handshake with {}", recipe.method), handshake(&sites));
    print("WAN bytes for each downloaded byte", download(&sites));
    print("request after silence", request_after_silence(&sites));
    print("query with loss", query_with_loss(&sites));
    drop(sites);

    let mut sites = start(Recipe { method: "l2", ..recipe });
    print("crash with l2", crash(&mut sites));
    drop(sites);

    let sites = start(Recipe { sizes: &[1, 2], method: "gue", ..recipe });
    print("cut at a single member", cut(&sites));
}

fn handshake(sites: &Sites) -> String {
    let times = clients(sites, 100, |vip| timed(|| TcpStream::connect_timeout(&vip, SOON).is_ok()));
    format!("median {:.2?}", median(&times))
}

fn download(sites: &Sites) -> String {
    const COUNT: usize = 40;
    let before = sites.network.wan.bytes();
    clients(sites, COUNT, |vip| {
        let (mut stream, _) = connect(vip, SOON).unwrap();
        stream.write_all(&[DOWNLOAD]).unwrap();
        stream.read_exact(&mut vec![0; DOWNLOAD_BYTES]).unwrap();
    });
    format!("{:.3}", (sites.network.wan.bytes() - before) as f64 / (COUNT * DOWNLOAD_BYTES) as f64)
}

fn request_after_silence(sites: &Sites) -> String {
    let times = clients(sites, 100, |vip| request_later(&connect(vip, SOON).unwrap().0));
    let slow = times.iter().filter(|time| time.is_none_or(|time| time >= 2 * SOUND.delay)).count();
    format!("{slow} of {} take a WAN round trip", times.len())
}

/// Each query has a socket of its own, as with DNS.
fn query_with_loss(sites: &Sites) -> String {
    sites.network.set_links(0, Quality { loss: 5, ..SOUND });
    let times = clients(sites, 300, |vip| {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
        socket.set_read_timeout(Some(PATIENCE)).unwrap();
        timed(|| socket.send_to(&[0], vip).and_then(|_| socket.recv(&mut [0])).is_ok())
    });
    format!("median {:.2?}, {} lost", median(&times), failed(&times))
}

fn crash(sites: &mut Sites) -> String {
    let connects =
        |sites: &Sites| failed(&clients(sites, 200, |vip| timed(|| connect(vip, PATIENCE).is_ok())));
    let before = connects(sites);
    sites.power_off(1);
    format!("{before} connects fail before, and {} after", connects(sites))
}

/// Cuts the WAN for 20 s, under a pool.
fn cut(sites: &Sites) -> String {
    let times = thread::scope(|scope| {
        scope.spawn(|| {
            sleep(2 * SILENCE);
            sites.network.set_links(0, CUT);
            sleep(Duration::from_secs(20));
            sites.network.set_links(0, SOUND);
        });
        clients(sites, 60, |vip| {
            let (stream, _) = connect(vip, 2 * SOON).unwrap();
            (0..8).try_fold(Duration::ZERO, |longest, _| Some(longest.max(request_later(&stream)?)))
        })
    });
    format!("longest wait {:.2?}, {} break", times.iter().flatten().max().unwrap(), failed(&times))
}

/// Starts 20 clients per second at the first site, and returns their results.
fn clients<T: Send>(sites: &Sites, count: usize, client: impl Fn(SocketAddr) -> T + Sync) -> Vec<T> {
    let host = &sites.network.sites[0].client;
    let vip = sites.recipe.vip(0);
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for _ in 0..count {
            threads.push(scope.spawn(|| {
                host.enter_permanently().unwrap();
                client(vip)
            }));
            sleep(Duration::from_millis(50));
        }
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    })
}

fn request_later(mut stream: &TcpStream) -> Option<Duration> {
    sleep(SILENCE);
    timed(|| stream.write_all(&[0]).and_then(|()| stream.read_exact(&mut [0])).is_ok())
}

/// Returns the time that an attempt took, unless it has failed.
fn timed(attempt: impl FnOnce() -> bool) -> Option<Duration> {
    let began = Instant::now();
    attempt().then(|| began.elapsed())
}

fn median(times: &[Option<Duration>]) -> Duration {
    let mut times: Vec<Duration> = times.iter().flatten().copied().collect();
    times.sort_unstable();
    times[times.len() / 2]
}

fn failed(times: &[Option<Duration>]) -> String {
    format!("{} of {}", times.iter().filter(|time| time.is_none()).count(), times.len())
}
