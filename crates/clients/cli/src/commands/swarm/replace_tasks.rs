//! `shoal swarm replace-tasks`: ends the leader's wait for silent nodes.

use docker_api::object::Swarm;
use types::limits::OLDEST_PEER_LEVEL;

use crate::client::Daemon;
use crate::commands::print_line;
use crate::error::CliError;

pub(super) async fn run(daemon: &mut Daemon) -> Result<(), CliError> {
    // The level may rise as soon as the leader has given up.
    let swarm: Swarm = daemon.get("/swarm").await?;
    let hosts: Vec<String> = daemon.post("/shoal/replace-tasks", &()).await?;
    match (swarm.format_level < OLDEST_PEER_LEVEL, hosts.join(", ").as_str()) {
        (false, "") => print_line("No node's tasks are waiting to be replaced."),
        (false, hosts) => print_line(format!("Replacing the tasks of {hosts}.")),
        (true, "") => Err(CliError::failed("the leader has found no node that is lost")
            .hint("upgrade the nodes that `shoal status` names")),
        (true, hosts) => print_line(format!("No longer waiting for the upgrade of {hosts}.")),
    }
}
