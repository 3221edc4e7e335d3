//! Completes the names of cluster objects in the shell.
//!
//! If the daemon doesn't respond at once, there are no candidates. Completion never blocks, and
//! never prompts for a passphrase.

use std::collections::BTreeSet;
use std::time::Duration;

use clap_complete::engine::{ArgValueCandidates, CompletionCandidate};

use crate::client;
use crate::object_kind::ObjectKind;

const TIMEOUT: Duration = Duration::from_secs(1);

/// Adds name completion to the arguments of the command at `path` and of its subcommands.
pub(crate) fn with_names(command: clap::Command, path: &str) -> clap::Command {
    let named = |arg: clap::Arg| {
        let value = arg.get_value_names().and_then(<[_]>::first);
        // An option called NAME is a host name, an alias or the like.
        let value = value.filter(|value| arg.is_positional() || value.as_str() != "NAME");
        match value.map_or(&[][..], |value| kinds(path, value.as_str())) {
            [] => arg,
            kinds => arg.add(ArgValueCandidates::new(|| names(kinds))),
        }
    };
    crate::flags::label_names::with_label_names(command).mut_args(named).mut_subcommands(|child| {
        let path = format!("{path} {}", child.get_name());
        with_names(child, &path)
    })
}

/// Returns what an argument can name, from its command and the name of its value.
fn kinds(path: &str, value: &str) -> &'static [ObjectKind] {
    use ObjectKind::{
        Alert, AnyVolume, Config, Container, Host, Image, Network, Node, Plugin, Secret, Service,
        Stack, Task, Token, Volume,
    };

    let group = path.split(' ').nth(1).unwrap_or_default();
    let verb = path.rsplit(' ').next().unwrap_or_default();
    match (value, group) {
        ("CONTAINER", _) if matches!(verb, "exec" | "logs" | "top" | "stats" | "kill") => {
            &[Task, Container]
        }
        ("CONTAINER", _) => &[Container],
        ("CONFIG", _) => &[Config],
        ("IMAGE" | "IMAGE [COMMAND] [ARG...]", _) => &[Image],
        ("NETWORK", _) => &[Network],
        ("NODE", _) => &[Node],
        ("PLUGIN", _) => &[Plugin],
        ("SECRET", _) => &[Secret],
        ("SERVICE" | "SERVICE|TASK", _) => &[Service],
        ("STACK", _) => &[Stack],
        ("VOLUME", _) if matches!(verb, "inspect" | "rm" | "update") => &[Volume],
        ("VOLUME", _) => &[AnyVolume],
        ("[KIND] NAME", _) => &[Service, Stack, Node, Host, AnyVolume],
        ("NAME", _) if matches!(verb, "create" | "add") => &[],
        ("NAME", "alert") => &[Alert],
        ("NAME", "config") => &[Config],
        ("NAME", "secret") => &[Secret],
        ("NAME", "token") => &[Token],
        ("NAME", "web") => &[Host],
        _ => &[],
    }
}

fn names(kinds: &[ObjectKind]) -> Vec<CompletionCandidate> {
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else {
        return Vec::new();
    };

    let mut names = Vec::new();
    let collect = async {
        let host = client::Host::parse(&host(std::env::args())).ok()?;
        host.socket()?;
        let mut daemon = client::connect(&host).await.ok()?;
        for kind in kinds {
            names.extend(kind.names(&mut daemon).await.unwrap_or_default());
        }
        Some(())
    };
    // After a timeout, the names so far are better than none.
    let _ = runtime.block_on(async { tokio::time::timeout(TIMEOUT, collect).await });
    without_task_containers(names).into_iter().map(CompletionCandidate::new).collect()
}

/// Drops `web.1.TASK_ID` if `web.1` is offered, which keeps working after a restart.
fn without_task_containers(names: Vec<String>) -> BTreeSet<String> {
    let all = BTreeSet::from_iter(names);
    let is_task_container = |name: &str| {
        let parts = name.rsplit_once('.');
        parts.is_some_and(|(task, id)| {
            id.parse::<types::TaskId>().is_ok() && task.contains('.') && all.contains(task)
        })
    };
    all.iter().filter(|name| !is_task_container(name)).cloned().collect()
}

/// The daemon that the line names, as it would be asked.
fn host(mut words: impl Iterator<Item = String>) -> String {
    while let Some(word) = words.next() {
        match word.strip_prefix("--host=") {
            Some(host) => return host.to_owned(),
            None if word == "-H" || word == "--host" => return words.next().unwrap_or_default(),
            None => {}
        }
    }
    std::env::var("SHOAL_HOST").unwrap_or_else(|_| crate::args::DEFAULT_HOST.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_daemon_is_the_one_that_the_line_names() {
        for (line, expected) in [
            ("shoal -H unix:///a service rm", "unix:///a"),
            ("shoal --host=unix:///b node", "unix:///b"),
        ] {
            assert_eq!(host(line.split(' ').map(str::to_owned)), expected);
        }
    }

    #[test]
    fn arguments_that_name_an_existing_object_are_completed() {
        let root = crate::command(crate::BuildInfo { version: "0", commit: "0" });
        let is_completed = |path: &str| {
            let command = path.split(' ').fold(&root, |it, name| it.find_subcommand(name).unwrap());
            command.get_positionals().next().unwrap().get::<ArgValueCandidates>().is_some()
        };

        let paths = "stack rm,stack status,stack ps,stack deploy,secret rm,secret update,config \
                     inspect,token rm,alert test,web renew,explain,exec,rm,service logs,service \
                     ps,volume backup,volume rm,node drain,network rm,run";
        for path in paths.split(',') {
            assert!(is_completed(path), "{path}");
        }
        assert!(!is_completed("secret create") && !is_completed("token create"));
    }

    #[test]
    fn a_task_is_offered_without_its_id() {
        let container = format!("web.1.{}", "1".repeat(25));
        let names = ["web.1", &container, "db"].map(str::to_owned).to_vec();
        assert_eq!(Vec::from_iter(without_task_containers(names)), ["db", "web.1"]);
    }
}
