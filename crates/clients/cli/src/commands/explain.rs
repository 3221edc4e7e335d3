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
    /// Type of object to explain
    #[arg(value_enum, value_name = "KIND")]
    pub(crate) kind: ExplainTarget,
    /// Name or ID of the object; a task can be named by its slot, such as web.1
    #[arg(value_name = "NAME")]
    pub(crate) name: String,
}

#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExplainTarget {
    Service,
    Task,
    Node,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Explanation {
    lines: Vec<String>,
}

pub(super) async fn run(daemon: &mut Daemon, args: &Explain) -> Result<(), CliError> {
    let (kind, name) = match args.kind {
        ExplainTarget::Node if args.name == "self" => {
            ("node", daemon.get::<Info>("/info").await?.swarm.node_id)
        }
        ExplainTarget::Node => ("node", args.name.clone()),
        ExplainTarget::Service => ("service", args.name.clone()),
        ExplainTarget::Task => ("task", args.name.clone()),
    };
    let path = format!("/shoal/explain/{kind}/{}", percent_encode(&name));
    let Explanation { lines } = daemon.get(&path).await?;
    lines.iter().try_for_each(print_line)
}
