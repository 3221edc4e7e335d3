//! `shoal swarm replace-tasks`: ends the leader's wait for silent nodes.

use crate::client::Daemon;
use crate::commands::print_line;
use crate::error::CliError;

pub(super) async fn run(daemon: &mut Daemon) -> Result<(), CliError> {
    let hosts: Vec<String> = daemon.post("/shoal/replace-tasks", &()).await?;
    if hosts.is_empty() {
        return print_line("No node's tasks are waiting to be replaced.");
    }
    print_line(format!("Replacing the tasks of {}.", hosts.join(", ")))
}
