//! The steps of `docs/operate/upgrade.md` under traffic: each member in turn is upgraded, and then each goes back.

use phalanx_integration::{forwarder, program};

use super::cluster::{Cluster, Recipe};
use super::previous;

#[test]
fn pair_is_upgraded_and_goes_back() {
    upgrade_and_go_back(Recipe::Pair);
}

#[test]
fn members_with_bgp_are_upgraded_and_go_back() {
    upgrade_and_go_back(Recipe::Bgp);
}

#[test]
fn local_sites_are_upgraded_and_go_back() {
    upgrade_and_go_back(Recipe::LocalSites);
}

/// A lone member has no peer that could send it the services, the drain and the block again. Going back does not keep its
/// connections.
#[test]
fn each_release_reads_the_state_directory_of_the_other() {
    let mut cluster = Cluster::start(Recipe::Lone, forwarder());
    drop(cluster.put_to_use());
    for program in [program(), previous()] {
        // The running release writes both the catalog and the overrides.
        cluster.assert_takes_changes(1);
        cluster.run(1, &["block", "10.1.9.3", "--for", "1h"]);
        let services = cluster.run(1, &["export"]);
        cluster.install(1, &program);
        cluster.restart(&[1]);
        cluster.until_settled();
        assert_eq!(cluster.run(1, &["export"]), services);
        cluster.assert_in_force();
    }
}

fn upgrade_and_go_back(recipe: Recipe) {
    let mut cluster = Cluster::start(recipe, forwarder());
    let clients = cluster.put_to_use();
    let last = *cluster.daemons.ids().end();
    for program in [program(), previous()] {
        for id in 1..=last {
            println!("member {id} changes to {}", program.display());
            cluster.install(id, &program);
            cluster.stop(id);
            if id == 1 {
                // The member must join although its stored services differ from those of the other release's members.
                cluster.assert_takes_changes(last);
            }
            cluster.daemons.spawn(id);
            cluster.until_settled();
            clients.assert_alive();
            if id == 1 {
                // The first and the last member now run different releases.
                cluster.assert_takes_changes(1);
                cluster.assert_takes_changes(last);
            }
            cluster.assert_in_force();
        }
    }
    assert_eq!(clients.finish(), 0, "new connections have failed");
}
