//! `cargo xtask bench bgp`: how long 1,000 VIPs take to reach four routers. Needs root and BIRD.
//!
//! The member's sessions are established, and a reload sets `member.advertise`. The time includes that reload.

use std::time::Instant;

use phalanx_integration::bgp_router::{BgpRouter, Neighbour};
use phalanx_integration::{Site, many_services, until};

const VIPS: u32 = 1000;
const PEERS: u32 = 4;
const ROUNDS: usize = 3;

fn main() {
    let mut site = Site::builder(1).backends(PEERS).build();
    let mut file = many_services::to_toml(VIPS, 1, 0, 0) + "[bgp]\nasn = 65001\n";
    let mut routers = Vec::new();
    // The backends' hosts serve as the routers.
    for host in &site.world.backends {
        routers.push(BgpRouter::bird(&host.netns, &[Neighbour::new(site.host(1).v4)], ""));
        file += &format!("[[bgp.peer]]\naddress = \"{}\"\nasn = 65000\n", host.v4);
    }
    site.file.member_lines = "advertise = false".to_owned();
    site.start(&file);
    until("the sessions are established", || {
        routers.iter().all(|router| router.ask("show protocols").contains("Established"))
    });
    for (advertise, count) in [(true, VIPS), (false, 0)].repeat(ROUNDS) {
        site.file.member_lines = format!("advertise = {advertise}");
        site.configure(1, &file);
        let start = Instant::now();
        assert!(site.command(1, &["reload"]).output().expect("the program").status.success());
        let (reloaded, wanted) = (start.elapsed(), format!("\n{count} of {count} routes"));
        for router in &routers {
            until("the router has the routes", || {
                router.ask("show route table master4 count").contains(&wanted)
            });
        }
        println!(
            "{count} routes at {PEERS} routers after {:.2?}, of which the reload took {reloaded:.2?}",
            start.elapsed()
        );
    }
}
