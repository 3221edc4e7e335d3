//! What clears each kind of problem, as data that programs and tests can act on.

use std::fmt;

use crate::{Problem, ProblemKind};

/// A command that clears a problem when it is run as it is. One that gives up data never counts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Command {
    /// The words after `shoal`.
    pub words: Vec<String>,
    /// The host name of the node to run it on, or `None` for any manager.
    pub node: Option<String>,
}

impl Command {
    /// No name in `line` may contain a space.
    pub(crate) fn new(line: &str) -> Self {
        Self { words: line.split(' ').map(str::to_owned).collect(), node: None }
    }

    pub(crate) fn on(self, node: &str) -> Self {
        Self { node: Some(node.to_owned()), ..self }
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`shoal {}`", self.words.join(" "))?;
        self.node.iter().try_for_each(|node| write!(f, " on {node}"))
    }
}

impl Problem {
    pub(crate) fn cleared_by(self, command: Command) -> Self {
        debug_assert!(self.hint.contains(&command.to_string()), "{} lacks {command}", self.hint);
        debug_assert_eq!(self.kind.remedy(), Remedy::Command, "{:?}", self.kind);
        Self { command: Some(command), ..self }
    }
}

/// Who can clear a kind of problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// For some causes at least, the problem or its diagnosis has a [`Command`].
    Command,
    /// The hint names several commands, and only the user knows which is right.
    Choice,
    /// The user has to change a service, or its files.
    Edit,
    /// A host, a network or another system has to be repaired.
    Outside,
}

impl ProblemKind {
    #[must_use]
    pub const fn remedy(self) -> Remedy {
        match self {
            Self::Rehearsal
            | Self::ReplacementDelayed
            | Self::NodeDown
            | Self::VolumeUnavailable
            | Self::WritesLost
            | Self::UpdatePaused
            | Self::DataHeld
            | Self::DrainBlocked
            | Self::JobFailed
            | Self::NodeUnhealthy
            | Self::BackupFailed
            | Self::BackupAtRisk
            | Self::CertificateFailed
            | Self::TokenExpiring
            | Self::ExpiryOverdue
            | Self::DeployFailed
            | Self::MaintenanceUnfinished => Remedy::Command,
            Self::NoLeader
            | Self::JobOverdue
            | Self::FirewallBypassed
            | Self::BackupOverdue
            | Self::CertificateExpiring
            | Self::UnknownTasks
            | Self::ImportUnfinished => Remedy::Choice,
            Self::CrashLoop
            | Self::BelowReplicas
            | Self::UpdateRolledBack
            | Self::PortNotListening
            | Self::RequestsFailing
            | Self::Overloaded
            | Self::TiedToNode
            | Self::SyncFailed
            | Self::SetAside => Remedy::Edit,
            Self::QuorumAtRisk
            | Self::ManagerBehind
            | Self::FloatingIpDown
            | Self::ServiceUnreachable
            | Self::DiskNearlyFull
            | Self::SecretUnavailable
            | Self::StandbyStale
            | Self::TagCheckFailed
            | Self::SignInFailing
            | Self::AlertUndelivered => Remedy::Outside,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_lists_each_kind_under_its_remedy() {
        let manual = include_str!("../../../../docs/reference/alerts.md");
        for kind in ProblemKind::ALL {
            let row = match kind.remedy() {
                Remedy::Command => "| Run the command",
                Remedy::Choice => "| Choose",
                Remedy::Edit => "| Change",
                Remedy::Outside => "| Repair",
            };
            let line = manual.lines().find(|line| line.starts_with(row)).unwrap();
            assert!(line.contains(&format!("`{}`", kind.name())), "{kind:?} is not in {line}");
        }
    }
}
