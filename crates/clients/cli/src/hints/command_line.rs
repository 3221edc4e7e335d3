//! What the user has typed, together with the definitions of the commands.

use std::ffi::OsString;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};

pub(crate) struct CommandLine {
    pub(super) root: Command,
    /// The subcommands that were recognized, such as `service` and `create`.
    pub(super) names: Vec<String>,
    /// The words after the last of those.
    pub(super) rest: Vec<String>,
    /// `None` if the line isn't valid.
    matches: Option<ArgMatches>,
}

impl CommandLine {
    pub(crate) fn new(root: Command, words: &[OsString]) -> Self {
        let matches = root.clone().try_get_matches_from(words).ok();
        let words: Vec<String> = words.iter().map(|it| it.to_string_lossy().into_owned()).collect();

        let mut command = &root;
        let mut names = Vec::new();
        let mut recognized = 1;
        for (index, word) in words.iter().enumerate().skip(1) {
            let may_be_option = word.starts_with('-') || words[index - 1].starts_with('-');
            match command.find_subcommand(word) {
                Some(child) => {
                    command = child;
                    names.push(child.get_name().to_owned());
                    recognized = index + 1;
                }
                None if may_be_option => {}
                None => break,
            }
        }

        let rest = words.into_iter().skip(recognized).collect();
        Self { root, names, rest, matches }
    }

    /// Such as `shoal service create`.
    pub(super) fn path(&self) -> String {
        self.names.iter().fold("shoal".to_owned(), |path, name| format!("{path} {name}"))
    }

    /// The last subcommand, such as `create`.
    pub(super) fn verb(&self) -> &str {
        self.names.last().map_or("", String::as_str)
    }

    pub(super) fn command(&self) -> &Command {
        self.find(self.names.iter().map(String::as_str)).unwrap_or(&self.root)
    }

    pub(super) fn find<'a>(&self, names: impl IntoIterator<Item = &'a str>) -> Option<&Command> {
        names.into_iter().try_fold(&self.root, |command, name| command.find_subcommand(name))
    }

    /// The value that the user has given to the argument with this ID.
    pub(super) fn value(&self, id: &str) -> Option<&str> {
        let all = std::iter::successors(self.matches.as_ref(), |it| Some(it.subcommand()?.1));
        let matches = all.last()?;
        let value = matches.try_get_raw(id).ok()??.next_back()?.to_str();
        value.filter(|_| matches.value_source(id) == Some(ValueSource::CommandLine))
    }
}

/// Finds an option by its spelling, such as `-e` or `--env`.
pub(super) fn find_option<'a>(command: &'a Command, flag: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|arg| match flag.strip_prefix("--") {
        Some(long) => arg.get_long() == Some(long),
        None => arg.get_short().is_some_and(|short| flag == format!("-{short}")),
    })
}
