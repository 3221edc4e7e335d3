//! Completes the names of cluster objects in the shell.
//!
//! If the daemon doesn't respond at once, there are no candidates. Completion never blocks, and
//! never prompts for a passphrase.

use std::time::Duration;

use clap_complete::engine::{ArgValueCandidates, CompletionCandidate};
use serde_json::Value as Json;

use crate::client::{self, Host};

/// An argument's value name, the path that lists its objects, and where their names are.
const KINDS: &[(&str, &str, &str)] = &[
    ("CONTAINER", "/containers/json?all=1", "/Names/0"),
    ("IMAGE", "/images/json", "/RepoTags/0"),
    ("IMAGE [COMMAND] [ARG...]", "/images/json", "/RepoTags/0"),
    ("NETWORK", "/networks", "/Name"),
    ("NODE", "/nodes", "/Description/Hostname"),
    ("SERVICE", "/services", "/Spec/Name"),
    ("SERVICE|TASK", "/services", "/Spec/Name"),
    ("VOLUME", "/volumes", "/Name"),
];

const TIMEOUT: Duration = Duration::from_secs(1);

/// Adds name completion to the commands' arguments.
pub(crate) fn with_names(command: clap::Command) -> clap::Command {
    let named = |arg: clap::Arg| {
        let value = arg.get_value_names().and_then(<[_]>::first).map(ToString::to_string);
        let kind = KINDS.iter().find(|(name, ..)| value.as_deref() == Some(name));
        match kind {
            Some((_, path, name)) => arg.add(ArgValueCandidates::new(|| names(path, name))),
            None => arg,
        }
    };
    crate::flags::label_names::with_label_names(command).mut_args(named).mut_subcommands(with_names)
}

fn names(path: &str, name: &str) -> Vec<CompletionCandidate> {
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else {
        return Vec::new();
    };
    let found = runtime.block_on(async {
        let host = Host::parse(&host(std::env::args())).ok()?;
        host.socket()?;
        let requested = async { client::connect(&host).await.ok()?.get_raw(path).await.ok() };
        tokio::time::timeout(TIMEOUT, requested).await.ok()?
    });
    // Volumes are nested one level deeper than other lists.
    let found = found.as_ref().map(|found| found.get("Volumes").unwrap_or(found));
    let list = found.and_then(Json::as_array).into_iter().flatten();
    let names = list.filter_map(|object| object.pointer(name)?.as_str());
    names.map(|name| CompletionCandidate::new(name.trim_start_matches('/'))).collect()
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
    fn every_kind_is_an_argument_of_some_command() {
        fn values(command: &clap::Command, all: &mut Vec<String>) {
            let names = command.get_arguments().filter_map(|arg| arg.get_value_names());
            all.extend(names.flatten().map(ToString::to_string));
            command.get_subcommands().for_each(|command| values(command, all));
        }
        let mut all = Vec::new();
        values(&crate::command(crate::BuildInfo { version: "0", commit: "0" }), &mut all);
        for (name, ..) in KINDS {
            assert!(all.iter().any(|value| value == name), "{name}");
        }
    }
}
