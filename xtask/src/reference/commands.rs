//! The commands and their options, from the definition of the command line.
//!
//! The page lists the options that several commands share once, and each of those commands links to them.

use clap::{Arg, Command, CommandFactory as _};
use phalanx::cli::Cli;

use super::Parts;
use super::markdown::{code_list, common_rows, from_plain, link_to, sentence, table};

/// The heading in `--help` of the options that all commands share which talk to a daemon.
const CONNECTION: &str = "Connection";

/// The command whose options are on the contributors' page.
const LAB: &str = "lab";

/// An argument's syntax and description.
type Row = [String; 2];

/// What the page lists once for several commands.
struct Shared {
    connection: Vec<Row>,
    json: Vec<Row>,
    /// The further options of all commands that change the catalog.
    catalog: Vec<Row>,
    catalog_exit_status: String,
}

pub(super) fn parts() -> Parts {
    let program = program();
    let commands = leaves(&program);
    let shared = Shared::of(&program);
    let index: Vec<String> = commands.iter().map(|command| link_to(&heading(command))).collect();
    Parts::from([
        ("index".to_owned(), index.join(", ")),
        ("commands".to_owned(), commands.iter().map(|command| section(command, &shared)).collect()),
        ("connection".to_owned(), options(shared.connection)),
        ("json".to_owned(), options(shared.json)),
        ("catalog".to_owned(), options(shared.catalog) + &shared.catalog_exit_status),
    ])
}

/// Returns the generated part of the lab's page.
pub(super) fn lab_parts() -> Parts {
    let program = program();
    let lab = program.find_subcommand(LAB).map(|lab| own_options(lab, &[]));
    Parts::from([("options".to_owned(), lab.unwrap_or_default())])
}

impl Shared {
    /// Takes `status` as the model of a command that talks to a daemon, and `apply` of one that changes the catalog.
    fn of(program: &Command) -> Self {
        let status = program.find_subcommand("status");
        let connection = status.map(|status| rows(status, Some(CONNECTION))).unwrap_or_default();
        let mut json = status.map(|status| rows(status, None)).unwrap_or_default();
        json.retain(|[syntax, _]| syntax == "`--json`");

        let catalog_exit_status = program.find_subcommand("apply").map(after_help).unwrap_or_default();
        let changes =
            leaves(program).into_iter().filter(|command| after_help(command) == catalog_exit_status);
        let mut catalog = common_rows(changes.map(|command| rows(command, None)));
        catalog.retain(|row| !json.contains(row));
        Self { connection, json, catalog, catalog_exit_status }
    }

    /// Returns the sets of options that `command` has whole, each with a link to its table.
    fn sets_of(&self, command: &Command) -> Vec<(&'static str, &[Row])> {
        let all = [rows(command, None), rows(command, Some(CONNECTION))].concat();
        let mut sets = vec![
            ("[catalog](#catalog-changes)", self.catalog.as_slice()),
            ("[`--json`](#json-output)", self.json.as_slice()),
            ("[connection](#connection-options)", self.connection.as_slice()),
        ];
        sets.retain(|(_, set)| !set.is_empty() && set.iter().all(|row| all.contains(row)));
        sets
    }
}

fn program() -> Command {
    let mut program = Cli::command();
    program.build();
    program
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

fn after_help(command: &Command) -> String {
    text(command.get_after_long_help().or(command.get_after_help()))
}

fn section(command: &Command, shared: &Shared) -> String {
    let usage = command.clone().render_usage().to_string();
    let usage = usage.trim_start_matches("Usage:").lines().map(str::trim).collect::<Vec<_>>().join("\n");
    let about = text(command.get_long_about().or(command.get_about()));
    let mut section = format!("## {}\n\n{about}\n\n", heading(command));
    // The heading is enough for a command without required or positional arguments.
    if usage != format!("{} [OPTIONS]", heading(command).trim_matches('`')) {
        section += &format!("```text\n{usage}\n```\n\n");
    }
    if command.get_name() == LAB {
        return section + "The contributors' page has [its options](../contributing/lab.md#options).\n\n";
    }
    let (links, sets): (Vec<&str>, Vec<&[Row]>) = shared.sets_of(command).into_iter().unzip();
    section += &own_options(command, &sets.concat());
    if !links.is_empty() {
        section += &format!("Shared options: {}.\n\n", links.join(", "));
    }
    match after_help(command) {
        after if after.is_empty() => section,
        after if after == shared.catalog_exit_status => {
            section + "Exit status: see [catalog changes](#catalog-changes).\n\n"
        }
        after => format!("{section}{after}\n\n"),
    }
}

/// Returns a table for each heading of `--help`, without the `shared` rows.
fn own_options(command: &Command, shared: &[Row]) -> String {
    let mut groups = vec![None];
    for group in command.get_arguments().map(Arg::get_help_heading) {
        if !groups.contains(&group) {
            groups.push(group);
        }
    }
    let mut tables = String::new();
    for group in groups {
        let mut own = rows(command, group);
        own.retain(|row| !shared.contains(row));
        if let Some(group) = group
            && !own.is_empty()
        {
            tables += &format!("{group}:\n\n");
        }
        tables += &options(own);
    }
    tables
}

fn options(rows: Vec<Row>) -> String {
    table(["argument", "description"], rows)
}

/// Returns the arguments under one heading of `--help`.
fn rows(command: &Command, group: Option<&str>) -> Vec<Row> {
    let arguments = command.get_arguments().filter(|argument| {
        argument.get_help_heading() == group
            && !argument.is_hide_set()
            && !["help", "version"].contains(&argument.get_id().as_str())
    });
    arguments.map(|argument| [syntax(argument), description(argument)]).collect()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_option_is_in_its_section_or_in_a_table_that_the_section_links_to() {
        let program = program();
        let shared = Shared::of(&program);
        let mut tables = parts();
        tables.extend(lab_parts());
        for command in leaves(&program) {
            let mut findable = section(command, &shared);
            for (link, part) in [
                ("#catalog-changes", "catalog"),
                ("#json-output", "json"),
                ("#connection-options", "connection"),
                ("lab.md#options", "options"),
            ] {
                if findable.contains(link) {
                    findable += &tables[part];
                }
            }
            for row in [rows(command, None), rows(command, Some(CONNECTION))].concat() {
                let listed = options(vec![row]);
                let line = listed.trim_end().lines().last().unwrap();
                assert!(findable.contains(line), "{} lacks {line}", heading(command));
            }
            assert!(findable.contains(&after_help(command)), "{}", heading(command));
        }
    }

    #[test]
    fn shared_options_and_those_of_the_lab_are_not_repeated() {
        let commands = &parts()["commands"];
        for text in ["--admin <", "Print the API response", "some members lag", "--topology <"] {
            assert!(!commands.contains(text), "{text}");
        }
        // These have the name of a shared option, but another meaning.
        for text in ["print JSON instead of TOML", "Leave even if"] {
            assert!(commands.contains(text), "{text}");
        }
    }
}
