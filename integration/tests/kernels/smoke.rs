//! The fixture itself: it carries traffic with a member, and none without.

use crate::network_fixture::{GuestSite, MEMBER, NEIGHBOUR4, NEIGHBOUR6, VIP4, VIP6, service};

#[test]
fn site_carries_uploads_only_while_a_member_runs() {
    let site = GuestSite::with_veth();
    let services = service(VIP4, "l2", &[NEIGHBOUR4]) + &service(VIP6, "l2", &[NEIGHBOUR6]);
    let mut member = site.start(&site.member, &site.config(MEMBER, "rawsock", &["eth0"], &services));
    for vip in [VIP4, VIP6] {
        site.client.upload(vip, 300_000, 20).unwrap_or_else(|error| panic!("upload to {vip}: {error}"));
    }
    member.process.kill().expect("kill the member");
    assert!(site.client.upload(VIP4, 1_000, 1).is_err());
}
