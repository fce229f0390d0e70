//! The manual's quick start works as written without the package. `integration/quick_start.py` follows the page.

use std::process::{Command, Stdio};

use phalanx_integration::builder::{MTU, add_address, bridge, plug};
use phalanx_integration::{KillOnDrop, nft, program};
use phalanx_lab::netns::Netns;

const PAGE: &str = include_str!("../../../docs/start/quick-start.md");
const README: &str = include_str!("../../../README.md");

/// The page's hosts, each with the last byte of its address.
const HOSTS: [(&str, u8); 5] =
    [("lb1", 11), ("lb2", 12), ("backend-1", 21), ("backend-2", 22), ("client", 50)];

#[test]
fn commands_work_and_print_what_the_page_shows() {
    follow(PAGE).unwrap_or_else(|log| panic!("{log}"));
}

#[test]
fn recipe_for_two_sites_works_as_written() {
    let page = include_str!("../../../docs/set-up/sites.md");
    let recipe = page.split("\n## ").find(|section| section.starts_with("Two sites")).expect("the recipe");
    let router = crate::local_sites::network::Router::new();
    let mut hosts = vec![("client".to_owned(), router.add_host(2, 9, 2).process)];
    for (site, city) in [(1, "berlin"), (2, "paris")] {
        for (name, number) in [("1", 11), ("2", 12), ("-web1", 21), ("-web2", 22)] {
            hosts.push((format!("{city}{name}"), router.add_host(site, 0, number).process));
        }
    }
    // The sites pass each other only what the recipe needs. Without pings, `doctor` cannot test the MTU to the other's backends.
    nft(
        &router.0,
        r#"table ip wan { chain c { type filter hook forward priority 0;
            iifname . oifname != { "site1-0" . "site2-0", "site2-0" . "site1-0" } accept; ct state established accept;
            udp dport { 7946, 7947 } accept; tcp dport 80 accept; ip protocol icmp accept; drop; }; }"#,
    );
    let checked = format!("{recipe}\nOn all four members:\n\n```sh\nphalanx doctor\n```\n");
    follow_on(&checked, &hosts).unwrap_or_else(|log| panic!("{log}"));

    let excerpt =
        README.split("\n## ").find(|section| section.starts_with("Several sites")).expect("the section");
    assert!(!input(excerpt).is_empty() && input(excerpt).iter().all(|line| input(recipe).contains(line)));
}

/// Negative control.
#[test]
fn page_with_a_wrong_command_or_output_fails() {
    for (from, to, reported) in [
        ("--answer-arp\n", "--answer-rarp\n", "exit status 2 on lb1"),
        ("\nHello from", "\nGoodbye from", "the page shows other output of: curl"),
    ] {
        assert!(PAGE.contains(from), "the page lacks {from}");
        let error = follow(&PAGE.replace(from, to)).expect_err(to);
        assert!(error.contains(reported), "{error}");
    }
}

#[test]
fn readme_has_the_same_commands() {
    let section = README
        .split("\n## ")
        .find(|section| section.starts_with("Run your own cluster"))
        .expect("the section");
    assert_eq!(differences(section), [""; 0]);
    // Negative control.
    let changed = section.replace("wait --safe", "wait");
    assert_eq!(differences(&changed), ["phalanx wait", "phalanx wait --safe"]);
}

/// Returns the commands and lines of files that only the README's section has, and then those that only the page has. The
/// section may give a command in its prose, and leaves `phalanx status` out.
fn differences(section: &str) -> Vec<&str> {
    let (own, page) = (input(section), input(PAGE));
    let added = own.iter().filter(|line| !page.contains(line));
    let is_missing = |line: &&&str| {
        !own.contains(line) && !section.contains(&format!("`{line}`")) && **line != "phalanx status"
    };
    added.chain(page.iter().filter(is_missing)).copied().collect()
}

/// Returns the lines of a text's code blocks that the reader types.
fn input(text: &str) -> Vec<&str> {
    let blocks = text.split("```").skip(1).step_by(2).filter_map(|block| block.split_once('\n'));
    let typed = blocks.flat_map(|(language, block)| {
        let prompt = if language == "console" { "$ " } else { "" };
        block.lines().filter_map(move |line| line.strip_prefix(prompt))
    });
    typed.collect()
}

/// Follows a page on a new LAN. The error has the daemons' logs, and ends with the step that failed.
fn follow(page: &str) -> Result<(), String> {
    let lan = Netns::new("lan").expect("a namespace");
    bridge((&lan, "lan"), None);
    let hosts = HOSTS.map(|(name, number)| {
        let host = Netns::new(name).expect("a namespace");
        // The process gives the namespace a path.
        let process = KillOnDrop(host.spawn(Command::new("cat").stdin(Stdio::piped())).expect("cat"));
        plug((&lan, "lan"), &format!("port{number}"), (&host, "eth0"), MTU);
        add_address((&host, "eth0"), [10, 0, 1, number].into());
        (name.to_owned(), process)
    });
    follow_on(page, &hosts)
}

/// Follows a page on these hosts, each given by its name and a process in its network namespace.
fn follow_on(page: &str, hosts: &[(String, KillOnDrop)]) -> Result<(), String> {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, page).expect("write");
    let mut command = Command::new("python3");
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/quick_start.py"));
    command.arg(file.path()).arg("--program").arg(program());
    for (name, process) in hosts {
        command.args(["--host", name, &format!("/proc/{}/ns/net", process.0.id())]);
    }
    let output = command.output().expect("python3");
    println!("{}", String::from_utf8_lossy(&output.stdout));
    if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
}
