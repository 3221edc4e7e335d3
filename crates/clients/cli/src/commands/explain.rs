//! `shoal explain`: prints the managers' explanation of an object's state, and what would help.
//! `self` means the node that the CLI is connected to.

use docker_api::object::{Explanation, Info};
use docker_api::percent_encode;
use serde_json::json;

use super::{print_line, print_one};
use crate::args::ReportFormat;
use crate::client::Daemon;
use crate::error::CliError;
use crate::output::printable;

const KINDS: [&str; 6] = ["service", "task", "node", "stack", "volume", "host"];

#[derive(clap::Args, Debug)]
pub(crate) struct Explain {
    #[command(flatten)]
    format: ReportFormat,
    /// A service, a task such as web.1, a node, a stack, a volume or a host name
    ///
    /// If the name is ambiguous, put service, task, node, stack, volume or host before it.
    #[arg(value_name = "[KIND] NAME", required = true, num_args = 1..=2)]
    words: Vec<String>,
}

pub(super) async fn run(daemon: &mut Daemon, args: &Explain) -> Result<(), CliError> {
    let (kind, name) = match args.words.as_slice() {
        [name] if name == "self" => ("node", name),
        [name] => ("any", name),
        [kind, name] if KINDS.contains(&kind.as_str()) => (kind.as_str(), name),
        _ => return Err(CliError::usage("KIND", "use service, task, node, stack, volume or host")),
    };
    let name = match (kind, name.as_str()) {
        ("node", "self") => daemon.get::<Info>("/info").await?.swarm.node_id,
        _ => name.clone(),
    };

    let path = format!("/shoal/explain/{kind}/{}", percent_encode(&name));
    let explanation: Explanation = daemon.get(&path).await?;
    match &args.format.format {
        Some(format) => print_one(format, &json!(explanation)),
        None => explanation.lines.iter().map(|line| printable(line)).try_for_each(print_line),
    }
}
