//! What to do when the daemon refuses a command. Its messages are mostly Docker's, which scripts
//! match, and which only give the cause.

use types::ErrorCode::{self, Conflict, FailedPrecondition, Invalid};

use super::CommandLine;
use crate::error::CliError;

struct Refusal {
    /// The start of the commands that this applies to, separated by commas.
    commands: &'static str,
    code: ErrorCode,
    /// The field that the error names, if any.
    field: &'static str,
    hint: &'static str,
}

const REFUSALS: &[Refusal] = &[
    Refusal {
        commands: "service, stack deploy",
        code: Conflict,
        field: "--publish",
        hint: "publish another port, or free this one with `shoal service update --publish-rm \
               TARGET_PORT SERVICE`",
    },
    Refusal {
        commands: "secret rm",
        code: Invalid,
        field: "",
        hint: "to remove it from a service, use `shoal service update --secret-rm`; to change \
               its content, use `shoal secret update`",
    },
    Refusal {
        commands: "config rm",
        code: Invalid,
        field: "",
        hint: "to remove it from a service, use `shoal service update --config-rm`; to change \
               its content, use `shoal config update`",
    },
    Refusal {
        commands: "secret, config",
        code: Invalid,
        field: "Data",
        hint: "check the file or the pipe that the content comes from; large files belong in the \
               image or in a volume",
    },
    Refusal {
        commands: "network rm",
        code: FailedPrecondition,
        field: "",
        hint: "first disconnect its services and containers, with `shoal service update \
               --network-rm` or `shoal network disconnect`",
    },
    Refusal {
        commands: "network create",
        code: Conflict,
        field: "name",
        hint: "choose another name, or remove that network with `shoal network rm`",
    },
    Refusal {
        commands: "network create",
        code: Conflict,
        field: "--subnet",
        hint: "choose another range, or leave out --subnet to get a free one",
    },
    Refusal {
        commands: "volume rm",
        code: Conflict,
        field: "",
        hint: "remove it from its service with `shoal service update --mount-rm`, and then remove \
               the containers that `shoal ps -a --filter volume=NAME` lists, even stopped ones",
    },
];

pub(super) fn hint(error: &CliError, line: &CommandLine) -> Option<String> {
    let command = line.names.join(" ");
    let applies = |refusal: &&Refusal| {
        error.code == Some(refusal.code)
            && error.field == refusal.field
            && refusal.commands.split(", ").any(|start| command.starts_with(start))
    };
    REFUSALS.iter().find(applies).map(|refusal| refusal.hint.to_owned())
}
