//! Generates the CLI reference as one Markdown page. The output is deterministic, so it can be
//! checked in and compared.

use std::fmt::Write;

use clap::{Arg, Command, Subcommand};

use crate::args::Global;
use crate::commands::container::Common;
use crate::examples;
use crate::help_groups::{CommandGroup, command_groups};

/// The page for `command` and everything below it.
#[must_use]
pub fn markdown(command: &Command) -> String {
    let mut page = String::from(
        "# Command line reference\n\n\
         This page is generated from the definitions in `crates/clients/cli` by `cargo xtask \
         docs`. Do not edit it.\n\n\
         Exit codes: 0 on success, 1 on failure, 124 if `--wait-timeout` expired, and 125 for an \
         invalid command line. `shoal run` exits with the container's exit code, or with 125 if \
         the container cannot be created or started, 126 if the command cannot be executed, and \
         127 if the command is not found.\n",
    );
    let mut root = command.clone();
    root.build();
    // Writing to a string does not fail.
    let _ = write_command(&mut page, &root, "shoal");
    page
}

fn write_command(page: &mut String, command: &Command, path: &str) -> std::fmt::Result {
    writeln!(page, "\n## {path}\n")?;
    if let Some(about) = command.get_long_about().or(command.get_about()) {
        for paragraph in about.to_string().split("\n\n") {
            writeln!(page, "{}.\n", paragraph.trim_end_matches('.'))?;
        }
    }
    let usage = command.clone().render_usage().to_string();
    let usage = usage.trim_start_matches("Usage:").trim();
    writeln!(
        page,
        "```text\n{}\n```",
        usage.lines().map(str::trim).collect::<Vec<_>>().join("\n")
    )?;
    let children: Vec<&Command> =
        command.get_subcommands().filter(|child| !child.is_hide_set()).collect();
    let mut groups = command_groups(command, path);
    if groups.is_empty() && !children.is_empty() {
        groups.push(CommandGroup { heading: "Command", commands: children.clone() });
    }
    for CommandGroup { heading, commands } in groups {
        writeln!(page, "\n| {heading} | Description |\n| --- | --- |")?;
        for child in commands {
            let about = child.get_about().map(ToString::to_string).unwrap_or_default();
            writeln!(page, "| `{path} {}` | {} |", child.get_name(), escape(&about))?;
        }
    }
    let positionals: Vec<&Arg> =
        command.get_positionals().filter(|arg| !arg.is_hide_set()).collect();
    let options: Vec<&Arg> =
        command.get_arguments().filter(|arg| !arg.is_positional() && !arg.is_hide_set()).collect();
    write_args(page, &positionals, &options, path)?;
    let examples = examples::of(path);
    if !examples.is_empty() {
        writeln!(
            page,
            "\n{}\n\n```text\n{}\n```",
            examples::heading(examples),
            examples.join("\n")
        )?;
    }
    // Most commands for containers are described once, at the top level.
    let is_repeated =
        |child: &Command| path == "shoal container" && Common::has_subcommand(child.get_name());
    for child in children.into_iter().filter(|child| !is_repeated(child)) {
        write_command(page, child, &format!("{path} {}", child.get_name()))?;
    }
    Ok(())
}

fn write_args(
    page: &mut String,
    positionals: &[&Arg],
    options: &[&Arg],
    path: &str,
) -> std::fmt::Result {
    // A global option is described once: at the top level, or at the group that defines it.
    let top_level = <Global as clap::Args>::augment_args(Command::new("shoal"));
    let is_common = |arg: &Arg| {
        let is_top_level = top_level.get_arguments().any(|other| other.get_id() == arg.get_id());
        let depth = if is_top_level { 1 } else { 2 };
        matches!(arg.get_id().as_str(), "help" | "version")
            || (arg.is_global_set() && path.split(' ').count() > depth)
    };
    let mut heading = None;
    for arg in
        positionals.iter().chain(options).filter(|arg| arg.is_positional() || !is_common(arg))
    {
        let own = arg.get_help_heading().unwrap_or("Argument");
        if heading.replace(own) != Some(own) {
            writeln!(page, "\n| {own} | Description |\n| --- | --- |")?;
        }
        let name = if arg.is_positional() { format!("`{}`", names(arg)) } else { spellings(arg) };
        writeln!(page, "| {} | {} |", escape(&name), escape(&help(arg)))?;
    }
    Ok(())
}

/// Lists an option's short and long names. The last one shows the value.
fn spellings(arg: &Arg) -> String {
    let short = arg.get_short().map(|short| format!("-{short}"));
    let long = arg.get_long().map(|long| format!("--{long}"));
    let flags: Vec<String> = short.into_iter().chain(long).collect();

    match arg.get_action().takes_values() {
        true => format!("`{} {}`", flags.join("`, `"), names(arg)),
        false => format!("`{}`", flags.join("`, `")),
    }
}

fn names(arg: &Arg) -> String {
    let names = arg.get_value_names().unwrap_or_default();
    names.iter().map(|name| name.as_str()).collect::<Vec<_>>().join(" ")
}

fn help(arg: &Arg) -> String {
    let mut text = arg.get_help().map(ToString::to_string).unwrap_or_default();
    let values: Vec<String> =
        arg.get_possible_values().iter().map(|value| format!("`{}`", value.get_name())).collect();
    let is_flag = !arg.get_action().takes_values() || values.iter().any(|value| value == "`true`");
    if !values.is_empty() && !is_flag && values.len() < 8 {
        text = format!("{text}: {}", values.join(", "));
    }
    let defaults: Vec<String> = arg
        .get_default_values()
        .iter()
        .map(|value| value.to_string_lossy().into_owned())
        .filter(|value| !value.is_empty())
        .collect();
    if !defaults.is_empty() && !arg.is_hide_default_value_set() && !is_flag {
        text = format!("{text} [default: {}]", defaults.join(" "));
    }
    if let Some(name) = arg.get_env() {
        text = format!("{text} [env: {}]", name.to_string_lossy());
    }
    text
}

fn escape(text: &str) -> String {
    text.replace('|', "\\|").replace('\n', " ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{BuildInfo, command};

    #[test]
    fn every_visible_command_is_described() {
        let page = markdown(&command(BuildInfo { version: "0", commit: "0" }));
        for line in [
            "## shoal service create",
            "## shoal swarm join-token",
            "shoal service scale web=5",
            "| `-f KEY=VALUE` | Short for `--force`, or for `--filter` if followed by a value |",
            "| `--replicas N` | Number of tasks [default: 1] |",
            "| `IMAGE [COMMAND] [ARG...]` | Image to run, optionally followed by a command and its \
             arguments |",
        ] {
            assert!(page.lines().any(|found| found == line), "{line}\n{page}");
        }
        assert!(!page.contains("dial-stdio"));
    }
}
