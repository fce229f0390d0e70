//! Tests that the released commands, flags, environment variables and exit codes still work.

use std::net::SocketAddr;
use std::process::Command;

use clap::{CommandFactory as _, Parser as _};
use phalanx::cli::Cli;
use socket2::{Domain, Socket, Type};

use super::configuration::directory;
use super::inventory::{assert_kept, columns, ensure};

/// Whether this build has `phalanx lab` with all of its flags.
const HAS_FULL_LAB: bool = cfg!(all(feature = "lab", feature = "rawsock", feature = "xdp"));

/// Entries are command lines, which this test parses but does not run.
#[test]
fn released_commands_and_flags_are_accepted() {
    assert_kept("commands", &["no-such-command", "run --no-such-flag", "decap --kind other"], |entry| {
        if !HAS_FULL_LAB && entry.starts_with("lab") {
            return Ok(());
        }
        match Cli::try_parse_from(["phalanx"].into_iter().chain(entry.split(' '))) {
            Ok(_) => Ok(()),
            // clap also returns the help and the version as errors.
            Err(error) => ensure(error.exit_code() == 0, error.to_string()),
        }
    });
}

/// Entries are `COMMAND FLAG default VALUE` or `COMMAND FLAG env VARIABLE`. A nested
/// command is written as `service/add`.
#[test]
fn released_flags_keep_their_defaults_and_environment_variables() {
    let cli = Cli::command();
    let controls = ["run --config default /other", "members --admin env OTHER", "run --other default 1"];
    assert_kept("options", &controls, |entry| {
        let [command, flag, property, value] = columns(entry);
        if !HAS_FULL_LAB && command == "lab" {
            return Ok(());
        }
        let command = command.split('/').try_fold(&cli, clap::Command::find_subcommand);
        let mut arguments = command.ok_or("no such command")?.get_arguments();
        let argument = arguments
            .find(|argument| argument.get_long() == flag.strip_prefix("--"))
            .ok_or("no such flag")?;
        let found = match property {
            "env" => argument.get_env(),
            _ => argument.get_default_values().first().map(|default| default.as_os_str()),
        };
        ensure(found.is_some_and(|found| found == value), format!("found {found:?}"))
    });
}

/// Entries are `STATUS ARGUMENTS`. They run in a [`directory`] and reach no daemon. None may start one.
#[test]
fn released_exit_codes_are_unchanged() {
    let directory = directory();
    // A socket that is bound but does not listen reserves a port that refuses connections.
    let closed = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
    closed.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).expect("bind");
    let admin = closed.local_addr().expect("an address").as_socket().expect("an IP address");
    assert_kept("exit-codes", &["1 check invalid.toml", "0 no-such-command"], |entry| {
        let [status, arguments] = columns(entry);
        let output = Command::new(env!("CARGO_BIN_EXE_phalanx"))
            .args(arguments.split(' '))
            .current_dir(directory.path())
            .env("PHALANX_ADMIN", admin.to_string())
            .env("PHALANX_SOCKET", directory.path().join("missing.sock"))
            .output()
            .expect("run");
        ensure(output.status.code() == Some(status.parse().expect("a status")), format!("{output:?}"))
    });
}
