//! The commands and their options, from the definition of the command line.

use clap::{Arg, Command, CommandFactory as _};
use phalanx::cli::Cli;

use super::Parts;
use super::markdown::{code_list, from_plain, link_to, sentence, table};

/// The heading in `--help` of the options that all commands share which talk to a daemon. The page lists them once.
const CONNECTION: &str = "Connection";

pub(super) fn parts() -> Parts {
    let mut program = Cli::command();
    program.build();
    let commands = leaves(&program);
    let index = commands.iter().map(|command| [link_to(&heading(command)), text(command.get_about())]);
    let connection =
        commands.iter().map(|command| options(command, Some(CONNECTION))).find(|table| !table.is_empty());
    Parts::from([
        ("index".to_owned(), table(["command", "purpose"], index)),
        ("connection".to_owned(), connection.unwrap_or_default()),
        ("commands".to_owned(), commands.iter().map(|command| section(command)).collect()),
    ])
}

/// Returns the commands below `command` that have no subcommands, in the order of `--help`.
fn leaves(command: &Command) -> Vec<&Command> {
    let visible =
        command.get_subcommands().filter(|command| !command.is_hide_set() && command.get_name() != "help");
    visible
        .flat_map(|command| if command.has_subcommands() { leaves(command) } else { vec![command] })
        .collect()
}

fn heading(command: &Command) -> String {
    format!("`{}`", command.get_bin_name().unwrap_or(command.get_name()))
}

fn text(help: Option<&impl ToString>) -> String {
    sentence(&from_plain(&help.map(ToString::to_string).unwrap_or_default()))
}

fn section(command: &Command) -> String {
    let usage = command.clone().render_usage().to_string();
    let usage: Vec<&str> = usage.trim_start_matches("Usage:").lines().map(str::trim).collect();
    let mut section = format!(
        "## {}\n\n{}\n\n```text\n{}\n```\n\n{}",
        heading(command),
        text(command.get_long_about().or(command.get_about())),
        usage.join("\n"),
        options(command, None)
    );
    let mut groups: Vec<&str> = Vec::new();
    for group in command.get_arguments().filter_map(Arg::get_help_heading) {
        if !groups.contains(&group) {
            groups.push(group);
        }
    }
    for group in groups {
        section += &match group {
            CONNECTION => "It also takes the [connection options](#connection-options).\n\n".to_owned(),
            _ => format!("{group}:\n\n{}", options(command, Some(group))),
        };
    }
    if let Some(after) = command.get_after_long_help().or(command.get_after_help()) {
        section += &format!("{}\n\n", text(Some(after)));
    }
    section
}

/// Returns the table of the arguments under one heading of `--help`.
fn options(command: &Command, group: Option<&str>) -> String {
    let arguments = command.get_arguments().filter(|argument| {
        argument.get_help_heading() == group
            && !argument.is_hide_set()
            && !["help", "version"].contains(&argument.get_id().as_str())
    });
    table(["argument", "description"], arguments.map(|argument| [syntax(argument), description(argument)]))
}

fn syntax(argument: &Arg) -> String {
    let short = argument.get_short().filter(|_| argument.get_long().is_some());
    code_list(short.map(|short| format!("-{short}")).into_iter().chain([argument.to_string()]))
}

fn description(argument: &Arg) -> String {
    let mut sentences = vec![text(argument.get_long_help().or(argument.get_help()))];
    if argument.get_action().takes_values() {
        let values: Vec<_> =
            argument.get_possible_values().into_iter().filter(|value| !value.is_hide_set()).collect();
        if values.iter().any(|value| value.get_help().is_some()) {
            sentences.extend(
                values.iter().map(|value| format!("`{}`: {}", value.get_name(), text(value.get_help()))),
            );
        } else if !values.is_empty() {
            sentences.push(format!("One of {}.", code_list(values.iter().map(|value| value.get_name()))));
        }
        let defaults = argument.get_default_values();
        if defaults.iter().any(|default| !default.is_empty()) {
            sentences
                .push(format!("Default: {}.", code_list(defaults.iter().map(|default| default.display()))));
        }
    }
    sentences.extend(argument.get_env().map(|name| format!("Environment variable: `{}`.", name.display())));
    sentences.join(" ")
}
