//! Upgrades in which no running member keeps the records. Connections with source NAT then survive only if the new daemon
//! takes them from the previous release's pinned tables.

use phalanx_forwarder::ForwarderKind;
use phalanx_integration::program;

use super::cluster::{Clients, Cluster, Recipe};

#[test]
fn lone_member_keeps_its_connections() {
    assert_survive(upgrade_at_once(Recipe::Lone, restart));
}

#[test]
fn pair_that_restarts_at_once_keeps_its_connections() {
    assert_survive(upgrade_at_once(Recipe::Pair, restart));
}

#[test]
fn killed_pair_keeps_its_connections() {
    assert_survive(upgrade_at_once(Recipe::Pair, |cluster| {
        cluster.daemons.kill_all();
        cluster.daemons.ids().for_each(|id| cluster.daemons.spawn(id));
    }));
}

/// The negative control.
#[test]
fn connections_break_without_the_pinned_tables() {
    let (cluster, clients) = upgrade_at_once(Recipe::Lone, |cluster| {
        cluster.daemons.kill(1);
        cluster.daemons.detach(1);
        cluster.daemons.spawn(1);
    });
    cluster.assert_in_force();
    assert_ne!(clients.count_broken(), 0);
}

fn restart(cluster: &mut Cluster) {
    cluster.restart(&Vec::from_iter(cluster.daemons.ids()));
}

/// Installs this version on all hosts of a cluster in use, and lets `replace_daemons` start it.
fn upgrade_at_once(recipe: Recipe, replace_daemons: impl FnOnce(&mut Cluster)) -> (Cluster, Clients) {
    let mut cluster = Cluster::start(recipe, ForwarderKind::Tc);
    let clients = cluster.put_to_use();
    for id in cluster.daemons.ids() {
        cluster.install(id, &program());
    }
    replace_daemons(&mut cluster);
    cluster.until_settled();
    (cluster, clients)
}

/// New connections may fail while no daemon runs.
fn assert_survive((cluster, clients): (Cluster, Clients)) {
    cluster.assert_in_force();
    clients.finish();
}
