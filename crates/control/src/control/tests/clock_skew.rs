//! Members whose clocks differ.

use super::*;

#[test]
fn members_follow_the_fastest_clock_once_connected() {
    let mut cluster = Cluster::new(&[1, 2]);
    for (id, wall_ms) in [(1, 1_000_000), (2, 1_005_000)] {
        cluster.forwarder(id).engine().set_wall_ms(wall_ms);
    }
    let ahead = cluster.forwarder(2).timestamp();
    assert!(cluster.forwarder(1).timestamp() < ahead);
    for (a, b) in [(1, 2), (2, 1)] {
        cluster.members.get_mut(&a).expect("the member exists").0.handle_connected(cluster.now, MemberId(b));
    }
    cluster.deliver();
    assert_eq!([1, 2].map(|id| cluster.forwarder(id).timestamp()), [ahead; 2]);
}
