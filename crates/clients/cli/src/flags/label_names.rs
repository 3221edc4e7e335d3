//! Completes the names of Shoal's labels in the shell, from the table of labels.

use clap_complete::engine::{ArgValueCandidates, CompletionCandidate};
use types::labels::{self, Label, LabelObject};

/// Adds completion to the label options below a command such as `service` or `node`.
pub(crate) fn with_label_names(command: clap::Command) -> clap::Command {
    let own = match command.get_name() {
        "service" => LabelObject::Service,
        "node" => LabelObject::Node,
        "volume" => LabelObject::Volume,
        "network" => LabelObject::Network,
        "secret" => LabelObject::Secret,
        "config" => LabelObject::Config,
        _ => return command,
    };
    let complete = |arg: clap::Arg| {
        let object = match arg.get_long() {
            Some("label" | "label-add") => own,
            Some("container-label" | "container-label-add") => LabelObject::TaskContainer,
            _ => return arg,
        };
        arg.add(ArgValueCandidates::new(move || candidates(object)))
    };
    command.mut_subcommands(|command| command.mut_args(complete))
}

fn candidates(object: LabelObject) -> Vec<CompletionCandidate> {
    let candidate = |label: &Label| {
        let text = format!("{}{}", label.name, if label.is_prefix() { "" } else { "=" });
        CompletionCandidate::new(text).help(Some(label.help().into()))
    };
    labels::settable_on(object).map(candidate).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_label_option_offers_the_labels_of_its_object() {
        for (line, expected) in [
            ("shoal node update --label-add shoal.w", "shoal.web="),
            ("shoal service create --label shoal.can", "shoal.canary="),
            ("shoal service create --container-label shoal.s", "shoal.secret-env."),
        ] {
            let mut command = crate::command(crate::BuildInfo { version: "0", commit: "0" });
            let words = line.split(' ').map(Into::into).collect();
            let found = clap_complete::engine::complete(&mut command, words, 4, None).unwrap();
            assert_eq!(found.iter().map(|it| it.get_value()).collect::<Vec<_>>(), [expected]);
        }
    }
}
