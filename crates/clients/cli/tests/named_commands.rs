//! Checks that messages in the daemon and the CLI only mention commands and flags that exist,
//! and that Docker's swarm-mode flags do.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::Command;

fn sources(dir: &Path, found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            sources(&path, found);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
}

fn flags(command: &Command, all: &mut BTreeSet<String>) {
    all.extend(command.get_arguments().filter_map(|arg| Some(format!("--{}", arg.get_long()?))));
    command.get_subcommands().for_each(|command| flags(command, all));
}

/// The texts of a source file, each in one piece, with backticks around what is quoted.
fn texts(source: &str) -> String {
    let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let lines = code.lines().filter(|line| !line.trim_start().starts_with("//"));
    let whole = lines.fold(String::new(), |text, line| match text.strip_suffix('\\') {
        Some(started) => format!("{started}{}", line.trim_start()),
        None => format!("{text}\n{line}"),
    });
    whole.replace("\\\"", "`").replace(": shoal ", "`shoal ")
}

/// The first word that is no command where one is due, or no flag of the command.
fn unknown(root: &Command, words: &str) -> Option<String> {
    let mut command = root;
    for word in words.split_whitespace() {
        if let Some(next) = command.find_subcommand(word) {
            command = next;
            continue;
        }
        let plain = word.chars().all(|c| c.is_ascii_lowercase() || c == '-');
        let known = match word.strip_prefix("--") {
            Some(flag) => command.get_arguments().any(|arg| arg.get_long() == Some(flag)),
            None => !plain || word.starts_with('-') || !command.has_subcommands(),
        };
        if !known && word != "--help" {
            return Some(word.to_owned());
        }
    }
    None
}

#[test]
fn commands_and_flags_in_messages_exist() {
    let root = cli::command(cli::BuildInfo { version: "0", commit: "0" });
    let mut all = BTreeSet::from(["--help".to_owned()]);
    flags(&root, &mut all);
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut files = Vec::new();
    sources(&crates, &mut files);
    files.retain(|path| !["test", "xtask"].iter().any(|dir| path.starts_with(crates.join(dir))));
    let mut wrong = Vec::new();
    let mut seen = 0;
    for path in
        files.iter().filter(|path| !path.components().any(|part| part.as_os_str() == "tests"))
    {
        let text = texts(&std::fs::read_to_string(path).unwrap());
        let mut complain = |what: &str| wrong.push(format!("{}: {what}", path.display()));
        for (at, mark) in text.match_indices("`shoal ") {
            let words = text[at + mark.len()..].split(['`', '"']).next().unwrap();
            unknown(&root, words).iter().for_each(|word| complain(&format!("{words}: {word}")));
            seen += 1;
        }
        for (at, _) in text.match_indices("`--") {
            let flag = text[at + 1..].split(['`', ' ', '=', ':', '"']).next().unwrap();
            if !flag.contains('{') && !all.contains(flag) {
                complain(flag);
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(seen > 10, "only {seen} commands were found: are texts written in another way?");
}

#[test]
fn every_swarm_mode_flag_of_docker_exists_or_is_listed_as_unsupported() {
    let root = cli::command(cli::BuildInfo { version: "0", commit: "0" });
    let manual = include_str!("../../../../docs/explanation/differences-from-swarm.md");
    let unsupported = manual.split_once("## Not supported").unwrap().1;

    for line in include_str!("docker_swarm_flags.txt").lines().filter(|it| !it.starts_with('#')) {
        let (name, listed) = line.split_once(':').unwrap();
        let command = name.split(' ').try_fold(&root, |parent, word| parent.find_subcommand(word));
        assert!(command.is_some() || listed.contains('!'), "{name} is missing");

        let mut known = BTreeSet::new();
        for arg in command.into_iter().flat_map(Command::get_arguments) {
            known.extend(arg.get_long().map(|long| format!("--{long}")));
            known.extend(arg.get_short().map(|short| format!("-{short}")));
        }
        for flag in listed.split([' ', '/']).filter(|flag| !flag.is_empty()) {
            if let Some(flag) = flag.strip_prefix('!') {
                assert!(!known.contains(flag), "{name} {flag} exists: remove its mark");
                assert!(unsupported.contains(&format!("`{flag}`")), "the manual omits {flag}");
            } else {
                assert!(known.contains(flag), "{name} {flag} is missing");
            }
        }
    }
}
