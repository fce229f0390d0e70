//! Runs the recipe for a DNS service in docs/set-up/dns.md, with Unbound.
//!
//! The resolvers get only queries that they answer by themselves, and the router has no route out of the test's network.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use phalanx_integration::{
    Daemons, KillOnDrop, SMALL_TABLE, SiteDirectory, forwarder, output, program, stdout_of, text, until,
};
use phalanx_lab::member::HASH_SEED;
use phalanx_lab::netns::Netns;

use crate::local_sites::network::Router;

const PAGE: &str = include_str!("../../../docs/set-up/dns.md");

/// The queries that show which resolvers are in use. All reach the same one of two with a probability below 10^-7.
const QUERIES: usize = 25;

/// Returns the page's code block that has `words`.
fn block(words: &str) -> &'static str {
    let mut blocks = PAGE.split("```").skip(1).step_by(2);
    blocks.find(|block| block.contains(words)).and_then(|block| block.split_once('\n')).expect(words).1
}

/// Returns the words of a command after the program's name.
fn arguments(command: &str) -> Vec<&str> {
    command.split_whitespace().skip(1).collect()
}

fn start_resolver(netns: &Netns, name: &str, directory: &Path) -> KillOnDrop {
    let mut setup = Command::new(program());
    setup.args(arguments(block("backend-setup"))).arg("--state-dir").arg(directory.join(name));
    stdout_of(netns, &mut setup);
    start_unbound(netns, name, directory)
}

fn start_unbound(netns: &Netns, name: &str, directory: &Path) -> KillOnDrop {
    let file = directory.join(format!("{name}.conf"));
    let own_settings =
        format!("identity: {name}\nusername: \"\"\nchroot: \"\"\npidfile: \"\"\nuse-syslog: no\n");
    std::fs::write(&file, format!("{}{own_settings}", block("server:"))).expect("write");
    KillOnDrop(netns.spawn(Command::new("unbound").args(["-d", "-c"]).arg(file)).expect("unbound"))
}

/// Starts the members of the quick start, and also returns their hosts.
fn start_members(router: &Router) -> (Daemons, [Arc<Netns>; 2]) {
    let hosts = [11, 12].map(|number| router.add_host(0, 1, number).netns);
    let mut daemons = Daemons::new(hosts.to_vec(), &program(), SiteDirectory::temporary());
    let kind = forwarder().as_str();
    let pins = if forwarder().is_in_kernel() { "pin_dir = ''" } else { "" };
    for id in daemons.ids() {
        let member = daemons.member(id);
        let settings = format!(
            "[member]\nid = {id}\nseeds = ['10.0.1.11', '10.0.1.12']\nanswer_arp = true\n\
             [cluster]\nname = 'dns'\nkey_file = 'cluster.key'\nhash_seed = '{HASH_SEED}'\n\
             [forwarder]\nkind = '{kind}'\n{SMALL_TABLE}\n{pins}\n[admin]\nsocket = '{}'\n",
            member.socket().display()
        );
        member.configure(&member.with_state_dir(&settings)).expect("write");
        daemons.spawn(id);
    }
    daemons.until_settled();
    (daemons, hosts)
}

/// Returns the names of the resolvers that answer. A query without an answer adds dig's error.
fn resolvers_in_use(client: &Netns, transport: &str) -> BTreeSet<String> {
    let words = [transport, "+short", "+time=1", "+tries=1", "@10.0.1.53", "id.server", "CH", "TXT"];
    let ask = |_| text(&output(client, Command::new("dig").args(words)).stdout).trim().replace('"', "");
    (0..QUERIES).map(ask).collect()
}

fn until_in_use(client: &Netns, expected: &[&str]) {
    for transport in ["+notcp", "+tcp"] {
        until(&format!("{expected:?} answer with {transport}"), || {
            resolvers_in_use(client, transport).iter().map(String::as_str).eq(expected.iter().copied())
        });
    }
}

#[test]
fn resolvers_answer_over_both_protocols_and_can_be_drained_or_fail() {
    let router = Router::new();
    let (daemons, _) = start_members(&router);
    let directory = daemons.directory.path();
    let client = router.add_host(0, 9, 2);
    let hosts = [21, 22].map(|number| router.add_host(0, 1, number));
    let _first = start_resolver(&hosts[0].netns, "first", directory);
    let second = start_resolver(&hosts[1].netns, "second", directory);
    let until_health = |expected: [&str; 2]| {
        for id in daemons.ids() {
            (0..2).for_each(|service| daemons.until_health(id, service, expected));
        }
    };

    let file = directory.join("dns.toml");
    std::fs::write(&file, block("[[service]]")).expect("write");
    daemons.run_clean(1, &["apply", &file.to_string_lossy()]);
    until_health(["healthy", "healthy"]);
    until_in_use(&client.netns, &["first", "second"]);
    for command in block("dig +short").lines() {
        assert_eq!(stdout_of(&client.netns, Command::new("dig").args(arguments(command))), "127.0.0.1\n");
    }
    until("there is no problem", || daemons.problem_codes().is_empty());

    let drain = block("phalanx drain");
    daemons.run_ok(1, &arguments(drain));
    until_in_use(&client.netns, &["second"]);
    daemons.run_ok(1, &arguments(&drain.replace("drain", "undrain")));

    drop(second);
    until_health(["healthy", "unhealthy"]);
    until_in_use(&client.netns, &["first"]);
}

#[test]
fn resolvers_on_the_members_answer_until_they_fail() {
    let router = Router::new();
    let (daemons, hosts) = start_members(&router);
    let directory = daemons.directory.path();
    let client = router.add_host(0, 9, 2);
    let _first = start_unbound(&hosts[0], "first", directory);
    let second = start_unbound(&hosts[1], "second", directory);

    let on_members = |line| if str::starts_with(line, "backend =") { block("\"members\"") } else { line };
    let file = directory.join("dns.toml");
    std::fs::write(&file, block("[[service]]").split_inclusive('\n').map(on_members).collect::<String>())
        .expect("write");
    daemons.run_clean(1, &["apply", &file.to_string_lossy()]);
    until_in_use(&client.netns, &["first", "second"]);

    drop(second);
    until_in_use(&client.netns, &["first"]);
}
