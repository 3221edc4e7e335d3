//! `shoal explain`: prints the managers' explanation of an object's state, and what would help.
//! `self` means the node that the CLI is connected to.

use docker_api::object::Info;
use docker_api::percent_encode;
use serde::Deserialize;

use super::print_line;
use crate::client::Daemon;
use crate::error::CliError;

#[derive(clap::Args, Debug)]
pub(crate) struct Explain {
    /// Name or ID of a service, task or node; a task can be named by its slot, such as web.1
    ///
    /// If the name is ambiguous, put service, task or node before it.
    #[arg(value_name = "[KIND] NAME", required = true, num_args = 1..=2)]
    pub(crate) words: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Explanation {
    pub(crate) lines: Vec<String>,
}

pub(super) async fn run(daemon: &mut Daemon, args: &Explain) -> Result<(), CliError> {
    let (kind, name) = match args.words.as_slice() {
        [name] if name == "self" => ("node", name),
        [name] => ("any", name),
        [kind, name] if ["service", "task", "node"].contains(&kind.as_str()) => {
            (kind.as_str(), name)
        }
        _ => return Err(CliError::usage("KIND", "use service, task or node")),
    };
    let name = match (kind, name.as_str()) {
        ("node", "self") => daemon.get::<Info>("/info").await?.swarm.node_id,
        _ => name.clone(),
    };
    let path = format!("/shoal/explain/{kind}/{}", percent_encode(&name));
    let Explanation { lines } = daemon.get(&path).await?;
    lines.iter().try_for_each(print_line)
}
