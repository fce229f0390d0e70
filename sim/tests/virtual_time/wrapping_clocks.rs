//! Random seeds during which the forwarders' idle timers and the timestamps in hand-offs wrap.

use phalanx_sim::runner::Options;

use crate::random_seeds::assert_no_violations;

#[test]
fn wrapping_clocks_pass_all_checkers() {
    let wraps = Options { wraps: true, ..Options::default() };
    assert_no_violations(0..6, wraps);
    assert_no_violations(6..9, Options { harsh: true, ..wraps });
}
