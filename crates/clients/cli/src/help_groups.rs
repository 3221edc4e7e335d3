//! Sorts long lists of commands and options under headings, for `--help` and the CLI reference.
//!
//! clap has no headings for subcommands, so their list is rendered here.

use std::fmt::Write as _;

use clap::{Arg, Command};

/// A heading, and the names below it, separated by spaces.
type Group = (&'static str, &'static str);

const WIDTH_MAX: usize = 100;
const WIDTH_MIN: usize = 60;

const COMMANDS: &[(&str, &[Group])] = &[
    (
        "shoal",
        &[
            (
                "Everyday commands",
                "status explain ui stack service node web secret config volume help",
            ),
            ("Look inside a service or container", "logs exec cp port-forward top stats"),
            ("Set up the cluster", "swarm network alert plugin"),
            ("Access", "auth token audit"),
            ("This node", "daemon doctor info version events inspect system completion"),
            (
                "Images",
                "build images pull push login logout search tag rmi save load import history image \
                 builder",
            ),
            (
                "Containers on this node",
                "compose run ps create start stop restart kill pause unpause wait attach rename \
                 update rm port diff export commit container",
            ),
        ],
    ),
    (
        "shoal swarm",
        &[
            ("Membership", "init join join-token leave set-address confirm-host rejoin"),
            ("Settings and upgrades", "inspect update upgrade import"),
            ("Keys", "ca unlock unlock-key rotate-network-key"),
            ("Backup and recovery", "backup restore unknown replace-tasks"),
        ],
    ),
    (
        "shoal service",
        &[
            ("Look at services", "ls ps logs inspect stats history"),
            ("Deploy", "create update scale rollback promote rm"),
            ("Operate", "restart stop start run rebalance accept-data adopt"),
        ],
    ),
    (
        "shoal stack",
        &[
            ("Deploy", "deploy diff check rollback rm"),
            ("Look at stacks", "ls status history services ps logs config"),
            ("Deploy from Git", "follow sync unfollow"),
        ],
    ),
    (
        "shoal volume",
        &[
            ("Manage volumes", "create ls inspect update rm prune"),
            ("Moves and failover", "move start use dismiss-loss"),
            ("Backups", "backup backups verify restore target"),
        ],
    ),
];

/// A name also stands for its forms with `-add` and `-rm`, and `name-*` for all that start with it.
/// The most common options are in no group, and so come first.
const SERVICE_OPTIONS: &[Group] = &[
    ("Environment and storage", "env env-file secret config mount"),
    ("Ports and networks", "publish port-allow http network endpoint-mode hostname host dns dns-*"),
    (
        "Placement and scaling",
        "constraint placement-pref replicas-max-per-node scale sleep-after rebalance \
         isolation-stop",
    ),
    (
        "Resources",
        "limit-* reserve-* generic-resource gpus cpu-shares cpuset-* memory-* shm-size \
         oom-score-adj ulimit storage-opt",
    ),
    ("Health checks and restarts", "health-* no-healthcheck restart-* depends-on stop-*"),
    ("Updates", "update-* pre-deploy canary blue-green http-preview follow-tag"),
    ("Rollbacks", "rollback-*"),
    ("Jobs", "schedule timezone max-concurrent"),
    ("Process", "entrypoint workdir user group init tty container-label log-*"),
    (
        "Privileges and isolation",
        "read-only cap-* privileged security-opt sysctl device device-cgroup-rule pid ipc uts \
         isolation",
    ),
];

const CLUSTER_OPTIONS: &[Group] = &[
    ("API and dashboard", "api-name dashboard"),
    ("HTTPS certificates", "acme-*"),
    ("Traefik's labels", "traefik-*"),
    ("Security", "autolock cert-expiry external-ca worker-images"),
    ("Nodes and tasks", "remove-down-nodes dispatcher-heartbeat task-history-limit log-*"),
    ("Raft", "snapshot-interval max-snapshots"),
];

const OPTIONS: &[(&str, &[Group])] = &[
    ("shoal service create", SERVICE_OPTIONS),
    ("shoal service update", SERVICE_OPTIONS),
    ("shoal swarm init", CLUSTER_OPTIONS),
    ("shoal swarm update", CLUSTER_OPTIONS),
];

/// The commands below one heading.
pub(crate) struct CommandGroup<'a> {
    pub(crate) heading: &'static str,
    pub(crate) commands: Vec<&'a Command>,
}

/// Returns the groups of the subcommands at `path`, or none if they are a plain list.
pub(crate) fn command_groups<'a>(command: &'a Command, path: &str) -> Vec<CommandGroup<'a>> {
    let group = |&(heading, names): &Group| {
        let commands = names.split(' ').filter_map(|name| command.find_subcommand(name));
        CommandGroup { heading, commands: commands.collect() }
    };
    groups_of(COMMANDS, path).iter().map(group).collect()
}

/// Adds the headings to the help of the command at `path` and of its subcommands.
pub(crate) fn with_groups(mut command: Command, path: &str) -> Command {
    for (heading, names) in groups_of(OPTIONS, path) {
        command = with_option_group(command, heading, names);
    }
    if let Some(template) = help_template(&command, path) {
        command = command.help_template(template);
    }

    command.mut_subcommands(|child| {
        let path = format!("{path} {}", child.get_name());
        with_groups(child, &path)
    })
}

fn groups_of(table: &[(&str, &'static [Group])], path: &str) -> &'static [Group] {
    table.iter().find(|(command, _)| *command == path).map_or(&[], |(_, groups)| groups)
}

/// `mut_arg` moves an option to the end, which puts the headings in the order of the table.
fn with_option_group(mut command: Command, heading: &'static str, names: &str) -> Command {
    for (place, name) in names.split(' ').enumerate() {
        let members = command.get_arguments().filter(|arg| is_named(arg, name));
        for id in Vec::from_iter(members.map(|arg| arg.get_id().clone())) {
            command = command.mut_arg(id, |arg| {
                let order = place * 1_000 + arg.get_display_order();
                arg.help_heading(heading).display_order(order)
            });
        }
    }
    command
}

fn is_named(arg: &Arg, name: &str) -> bool {
    let Some(long) = arg.get_long().filter(|_| arg.get_help_heading().is_none()) else {
        return false;
    };
    match name.strip_suffix('*') {
        Some(prefix) => long.starts_with(prefix),
        None => long.strip_prefix(name).is_some_and(|rest| matches!(rest, "" | "-add" | "-rm")),
    }
}

fn help_template(command: &Command, path: &str) -> Option<String> {
    let groups = command_groups(command, path);
    let commands = groups.iter().flat_map(|group| &group.commands);
    let name_width = commands.map(|child| child.get_name().len()).max()?;
    let width = help_width();
    let header = command.get_styles().get_header();
    let literal = command.get_styles().get_literal();
    let indent = " ".repeat(name_width + 4);

    // Writing to a string does not fail.
    let mut text = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for CommandGroup { heading, commands } in groups {
        let _ = writeln!(text, "\n{header}{heading}:{header:#}");
        for child in commands {
            let name = child.get_name();
            let about = wrap(&summary(child), width - indent.len()).join(&format!("\n{indent}"));
            let _ = writeln!(text, "  {literal}{name:name_width$}{literal:#}  {about}");
        }
    }
    let _ = write!(text, "\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    Some(text)
}

fn summary(command: &Command) -> String {
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    match command.get_visible_aliases().collect::<Vec<_>>().join(", ") {
        aliases if aliases.is_empty() => about,
        aliases => format!("{about} [aliases: {aliases}]"),
    }
}

pub(crate) fn help_width() -> usize {
    let columns = console::Term::stdout().size_checked().map(|(_, columns)| usize::from(columns));
    columns.unwrap_or(WIDTH_MAX).clamp(WIDTH_MIN, WIDTH_MAX)
}

pub(crate) fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ') {
        match lines.last_mut().filter(|line| line.len() + word.len() < width) {
            Some(line) => line.extend([" ", word]),
            None => lines.push(word.to_owned()),
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command_at(path: &str) -> Command {
        let root = crate::command(crate::BuildInfo { version: "0", commit: "0" });
        path.split(' ').skip(1).fold(root, |it, name| it.find_subcommand(name).unwrap().clone())
    }

    #[test]
    fn every_command_is_in_exactly_one_group() {
        for (path, groups) in COMMANDS {
            let command = command_at(path);
            let visible = command.get_subcommands().filter(|child| !child.is_hide_set());
            let mut expected: Vec<&str> = visible.map(Command::get_name).collect();
            let mut listed: Vec<&str> = groups.iter().flat_map(|it| it.1.split(' ')).collect();
            expected.sort_unstable();
            listed.sort_unstable();
            assert_eq!(listed, expected, "{path}");
        }
    }

    #[test]
    fn the_help_starts_with_the_everyday_commands() {
        let help = command_at("shoal").render_help().to_string();
        let (_, list) = help.split_once("Everyday commands:\n").unwrap();
        assert!(list.starts_with("  status ") && list.contains("\n  -H, --host"), "{help}");
        assert!(help.lines().all(|line| line.len() <= WIDTH_MAX), "{help}");
    }

    #[test]
    fn only_a_few_options_are_outside_the_groups() {
        for (path, groups) in OPTIONS {
            let mut command = command_at(path);
            let plain = command.get_arguments().filter(|arg| arg.get_help_heading().is_none());
            let plain: Vec<String> = plain.map(|arg| arg.get_id().to_string()).collect();
            assert!(plain.len() <= 16, "{path}: {plain:?}");

            let help = command.render_help().to_string();
            let places = groups.iter().map(|it| help.find(&format!("\n{}:\n", it.0)).unwrap());
            assert!(places.is_sorted(), "{help}");
        }
    }
}
