//! The features that the previous release lacks, and so need the newest format level.
//!
//! A cluster's level is the lowest that its managers support, and each node also reports its own.
//! Code asks whether a level supports a [`Feature`], and never compares it with a number. Once the
//! previous release has a feature too, it is deleted here. If `apply` asks for it, it becomes a
//! [`crate::replay::Gate`] instead.

/// Something that the previous release can't store, or would treat differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// The cluster may have [`crate::limits::WEB_ROUTES_MAX`] routes.
    ManyRoutes,
    /// The managers remember forced clusters and [`crate::Removals`], so a node stops no task just
    /// because its assignments omit it.
    Removals,
    /// Specs record who shares their data, and tasks which of their bind mounts are files.
    DataSharing,
    /// The managers record which data each slot has.
    SlotData,
    /// A restore can read another volume's backups, a retained volume can move, and a move's target
    /// reports that it is still fetching an image.
    VolumeTransfers,
    /// The managers record periodic runs, and which versions have worked.
    RunOutcomes,
    /// The leader commits a deploy as a whole and stores its result, and a rollback restores a
    /// whole release.
    Releases,
    /// The managers store that a node's disk fails, or is in another machine.
    DiskChecks,
    /// The managers record which backups and backup passwords are outside the cluster.
    BackupRecords,
    /// A published port has a list of sources, or else respects the host's firewall.
    PortAccess,
    /// Several grants, named backup targets, sign-ins, and the client's address in a proposal.
    TeamAccess,
    /// Nodes search logs, and retain those of former tasks. The managers record which nodes do.
    FormerLogs,
    /// A deploy records which fields have come from its variables.
    VariableFields,
}

impl Feature {
    /// `true` if a cluster or a node at this format level has the feature.
    #[must_use]
    pub const fn is_in(self, level: u32) -> bool {
        match self {
            Self::ManyRoutes
            | Self::Removals
            | Self::DataSharing
            | Self::SlotData
            | Self::VolumeTransfers
            | Self::RunOutcomes
            | Self::Releases
            | Self::DiskChecks
            | Self::BackupRecords
            | Self::PortAccess
            | Self::TeamAccess
            | Self::FormerLogs
            | Self::VariableFields => level >= 8,
        }
    }
}

impl crate::Node {
    /// `true` if the node's own release has the feature.
    #[must_use]
    pub const fn supports(&self, feature: Feature) -> bool {
        feature.is_in(self.description.format_level)
    }
}
