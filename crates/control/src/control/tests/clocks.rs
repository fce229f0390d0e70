//! Members whose clocks differ.

use super::*;

#[test]
fn connections_are_born_by_the_clock_that_is_ahead_as_soon_as_members_are_connected() {
    let mut site = Site::new(&[1, 2]);
    for (id, wall_ms) in [(1, 1_000_000), (2, 1_005_000)] {
        site.forwarder(id).engine().set_wall_ms(wall_ms);
    }
    let ahead = site.forwarder(2).timestamp();
    assert!(site.forwarder(1).timestamp() < ahead);
    for (a, b) in [(1, 2), (2, 1)] {
        site.members.get_mut(&a).expect("there").0.handle_connected(site.now, MemberId(b));
    }
    site.deliver();
    assert_eq!([1, 2].map(|id| site.forwarder(id).timestamp()), [ahead; 2]);
}
