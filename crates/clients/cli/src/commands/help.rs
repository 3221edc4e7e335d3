//! `shoal help`: prints the help of a command, or lists the labels from their table.

use std::fmt::Write as _;

use types::labels::{self, Label, LabelSection};

use crate::BuildInfo;
use crate::error::CliError;
use crate::help_groups::{help_width, wrap};
use crate::hints::closest_name;

const LABELS_TOPIC: &str = "labels";
const INDENT: &str = "      ";

#[derive(clap::Args, Debug)]
pub(crate) struct Help {
    /// A command, such as `stack deploy`, or `labels`
    #[arg(value_name = "COMMAND")]
    words: Vec<String>,
}

pub(super) fn run(build: BuildInfo, args: &Help) -> Result<(), CliError> {
    if args.words == [LABELS_TOPIC] {
        return super::print(&label_help(help_width()));
    }

    let mut root = crate::command(build);
    root.build();
    Ok(find(&root, &args.words)?.clone().print_long_help()?)
}

fn find<'a>(root: &'a clap::Command, words: &[String]) -> Result<&'a clap::Command, CliError> {
    let mut command = root;
    for (index, word) in words.iter().enumerate() {
        command = command.find_subcommand(word).ok_or_else(|| {
            let path =
                words[..index].iter().fold("shoal help".to_owned(), |all, it| all + " " + it);
            let children = command.get_subcommands().filter(|child| !child.is_hide_set());
            let topics = (index == 0).then_some(LABELS_TOPIC);
            let hint = match closest_name(word, children.map(clap::Command::get_name).chain(topics))
            {
                Some(name) => format!("did you mean `{path} {name}`?"),
                None => format!("see `{path}`"),
            };
            CliError::usage("help", format!("there is no command {:?}", words.join(" "))).hint(hint)
        })?;
    }
    Ok(command)
}

fn label_help(width: usize) -> String {
    let introduction = "Shoal's features beyond Docker's are set with labels, so they work from \
                        any client. In a Compose file, they need `shoal stack deploy`.";
    let mut text = wrap(introduction, width).join("\n") + "\n";

    // Writing to a string does not fail.
    for (section, heading) in SECTIONS {
        let _ = writeln!(text, "\n{}", wrap(heading, width).join("\n"));
        for label in labels::all().filter(|label| label.section() == section) {
            let help = wrap(label.help(), width - INDENT.len()).join(&format!("\n{INDENT}"));
            let _ = writeln!(text, "  {}{}\n{INDENT}{help}", label.shown_name(), notes(label));
        }
    }
    text
}

/// Says where a label goes if its heading doesn't, and what else sets it.
fn notes(label: &Label) -> String {
    use labels::LabelObject::{Cluster, Node, Service, Volume};

    let mut notes = Vec::new();
    if !matches!(label.objects, [Service | Volume | Node | Cluster]) {
        let nouns = Vec::from_iter(label.objects.iter().map(|object| object.noun()));
        notes.push(format!("on a {}", nouns.join(", ")));
    }
    notes.extend((!label.flag.is_empty()).then(|| label.flag.to_owned()));
    if notes.is_empty() { String::new() } else { format!("  ({})", notes.join("; ")) }
}

/// The labels that only Shoal sets are left out.
const SECTIONS: [(LabelSection, &str); 5] = [
    (
        LabelSection::Services,
        "Services (--label or `deploy.labels`) and their containers (--container-label or \
         `labels`):",
    ),
    (LabelSection::Http, "Sites and HTTPS, on a service (--label or `deploy.labels`):"),
    (LabelSection::Volumes, "Volumes (volume-label= in --mount, or `labels` under `volumes`):"),
    (LabelSection::Nodes, "Nodes (`shoal node update --label-add`):"),
    (LabelSection::Cluster, "The cluster (options of `shoal swarm update`):"),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_label_that_users_can_set_is_listed_with_its_help() {
        let text = label_help(100);
        let words = Vec::from_iter(text.split_whitespace()).join(" ");
        for label in labels::all() {
            let is_listed = text.split_whitespace().any(|word| word == label.shown_name());
            assert_eq!(is_listed, !label.is_reserved(), "{}", label.name);
            assert!(label.is_reserved() || words.contains(label.help()), "{}", label.name);
        }
        assert!(text.lines().all(|line| line.len() <= 100), "{text}");
    }

    #[test]
    fn a_command_is_found_by_its_words_and_a_typo_gets_a_suggestion() {
        let root = crate::command(BuildInfo { version: "0", commit: "0" });
        let find = |line: &str| find(&root, &Vec::from_iter(line.split(' ').map(str::to_owned)));

        let help = find("stack deploy").unwrap().clone().render_long_help().to_string();
        assert!(help.contains("--compose-file") && help.contains("shoal help labels"), "{help}");
        assert_eq!(
            find("stack depoly").unwrap_err().hint,
            "did you mean `shoal help stack deploy`?"
        );
        assert_eq!(find("label").unwrap_err().hint, "did you mean `shoal help labels`?");
    }
}
