//! The members' firewalls, which the previous release bypasses.

#[test]
fn port_that_was_never_opened_stops_the_upgrade_without_an_outage() {
    crate::firewall::closed_ports::upgrade_behind_a_rule_for_the_lan(&super::previous());
}
