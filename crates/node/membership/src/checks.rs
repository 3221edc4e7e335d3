//! The checks before a membership change, with Docker's error messages. They change nothing.

use std::net::Ipv6Addr;
use std::time::Duration;

use types::last_copy::{self, Deletion, DeletionPermit};
use types::{ErrorCode, Fault};

use super::{Active, Member};
use crate::swarm_dir::SwarmDir;
use crate::{address, udp_ports};

/// Longer than an election.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);

const CLUSTER_EXISTS: &str = "This node is already part of a swarm. Use \"shoal swarm leave\" to \
                              leave this swarm and join another one.";

pub(super) fn check_not_member(active: &Active) -> Result<(), Fault> {
    match active.member.is_some() || active.error.is_some() || active.locked {
        true => Err(Fault::new(ErrorCode::FailedPrecondition, CLUSTER_EXISTS)),
        false => Ok(()),
    }
}

/// Checks that the cluster's UDP ports are free before joining. The data path port comes first.
pub(super) async fn check_joined_ports(ports: &[u16]) -> Result<(), Fault> {
    match ports {
        [path, encryption @ ..] => {
            let ports = udp_ports::of_cluster(*path, encryption);
            udp_ports::check_free(&ports, udp_ports::RELEASE_TIMEOUT).await
        }
        [] => Ok(()),
    }
}

pub(super) async fn check_leave(member: &Member, force: bool) -> Result<(), Fault> {
    let (Some(manager), false) = (&member.manager, force) else { return Ok(()) };
    let voters = manager.store().raft().members().iter().filter(|member| member.voter).count();
    let rest = match voters {
        0 | 1 => "Removing the last manager erases all current state of the swarm. Use `--force` \
                  to ignore this message. "
            .to_owned(),
        all if all - 1 > all / 2 => format!(
            "Removing this node leaves {} managers out of {all}. They keep the quorum only \
             while enough of them are up. Demote it first, or use `--force` to suppress \
             this message.",
            all - 1
        ),
        // Two managers only have a leader while both are up.
        2 if manager.wait_until_ready(QUORUM_TIMEOUT).await => {
            "Removing this node leaves 1 manager out of 2, which keeps the swarm running. Demote \
             this node first, or use `--force` to demote it and leave in one step."
                .to_owned()
        }
        all => format!(
            "Removing this node leaves {} managers out of {all}. Without a Raft quorum your swarm \
             will be inaccessible. The only way to restore a swarm that has lost consensus is to \
             reinitialize it with `--force-new-cluster`. Use `--force` to suppress this message.",
            all - 1
        ),
    };
    let message = format!(
        "You are attempting to leave the swarm on a node that is participating as a manager. {rest}"
    );
    Err(Fault::new(ErrorCode::FailedPrecondition, message))
}

/// A manager that cannot start still has its log, which may be the cluster's only one.
pub(super) fn check_log(dir: &SwarmDir, is_forced: bool) -> Result<DeletionPermit, Fault> {
    let deletion = match dir.has_log() {
        true => Deletion::RaftLog { is_forced, is_replaced: false },
        false => Deletion::NamedByUser,
    };
    last_copy::check(deletion).map_err(|reason| {
        let message = format!(
            "You are attempting to leave the swarm on a node that has a manager's Raft log, and \
             {reason}. Leaving deletes it. Use `--force` to ignore this message."
        );
        Fault::new(ErrorCode::FailedPrecondition, message)
            .hint("`shoal info` shows why the manager is not running")
    })
}

pub(super) fn add_default_ports(remotes: &[String]) -> Result<Vec<String>, Fault> {
    let item = |remote: &String| {
        // An IPv6 address contains colons, with or without brackets.
        let bare = remote.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
        if let Ok(address) = bare.unwrap_or(remote).parse::<Ipv6Addr>() {
            return Ok(format!("[{address}]:{}", address::PORT));
        }
        match remote.rsplit_once(':') {
            Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => {
                Ok(remote.clone())
            }
            None if !remote.is_empty() => Ok(format!("{remote}:{}", address::PORT)),
            _ => {
                let message = format!("`{remote}` is not a valid manager address");
                Err(Fault::invalid("HOST:PORT", message))
            }
        }
    };
    match remotes.is_empty() {
        true => Err(Fault::invalid("HOST:PORT", "a manager's address is required")),
        false => remotes.iter().map(item).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manager_address_gets_the_default_port() {
        for (given, want) in [
            ("10.0.0.1", "10.0.0.1:2377"),
            ("10.0.0.1:99", "10.0.0.1:99"),
            ("manager", "manager:2377"),
            ("::1", "[::1]:2377"),
            ("[fd00::1]", "[fd00::1]:2377"),
            ("[fd00::1]:99", "[fd00::1]:99"),
        ] {
            assert_eq!(add_default_ports(&[given.to_owned()]).unwrap(), [want]);
        }
        for wrong in ["", ":99", "host:", "host:http", "[fd00::1]:"] {
            assert!(add_default_ports(&[wrong.to_owned()]).is_err(), "{wrong}");
        }
    }
}
